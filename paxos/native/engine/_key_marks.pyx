# cython: language_level=3
"""Finds the keys that a value of a typed group changes, without Python (rule 95). A value that it cannot parse marks everything.

docs/internals/value-format.md describes write sets and their changes.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy
from paxos.native.engine._board cimport ALL, RING_MARKS, Board, Mark, cut_key, fence, hash_of, store
from paxos.native.protocol._batch_timestamps cimport stamp_at
from paxos.native.protocol._types cimport RECEIPT_KIND, VALUE_BATCH, WRITE_SETS_ID, ChunkHead, Value

cdef enum:
    MOST_MARKS = 256                # of one value
    LARGEST_VALUE_BYTES = 262144
    # The first bytes of records; see group/system/records.py.
    PART_KIND = 0x0501
    WRITE_SET_KIND = 0x1901
    GIVE_BACK_KIND = 0x1A01

cdef enum ChangeCode:               # as in typed/tables/_journal.pxd
    CALL = 1
    TIMER = 2
    SELECT = 3
    PUT = 4
    DELETE = 5
    CLEAR = 6
    ZONES = 7
    EVENT = 8

cdef struct Bytes:                  # those that are still to be read
    const uint8_t *at
    uint64_t size


cdef void _add(Board *board, int64_t instance, uint32_t section, const Bytes *key) noexcept nogil:
    cdef Mark *mark = &board.marks[board.head % RING_MARKS]
    fence()                         # a worker that sees a part of this mark also sees the `head` that makes it doubt the slot
    mark.top = max(instance + 1, board.marks[(board.head + RING_MARKS - 1) % RING_MARKS].top)
    mark.instance, mark.section, mark.key = instance, section, ALL
    if key != NULL:
        mark.key = hash_of(key.at, key.size)
        cut_key(mark.prefix, key.at, key.size)
    store(&board.head, board.head + 1)


cdef bint _take(Bytes *data, uint64_t size, Bytes *part) noexcept nogil:
    if size > data.size:
        return False
    part[0] = Bytes(data.at, size)
    data[0] = Bytes(data.at + size, data.size - size)
    return True


cdef bint _take_sized(Bytes *data, Bytes *part) noexcept nogil:
    """Takes a length of up to three bytes, and so many bytes."""
    cdef uint64_t size = 0
    cdef int i
    for i in range(3):
        if not _take(data, 1, part):
            break
        size |= <uint64_t>(part.at[0] & 0x7F) << 7 * i
        if part.at[0] < 0x80:
            return _take(data, size, part)
    return False


cdef int64_t _take_object(Bytes *data, Bytes *content) noexcept nogil:
    """Takes an object of MessagePack without the objects in it. Returns their number, or -1."""
    if not _take(data, 1, content):
        return -1
    cdef uint8_t kind = content.at[0]
    cdef int64_t count = 0
    cdef uint64_t i, width = 0
    cdef bint is_bytes = 0xC4 <= kind <= 0xC6, is_text = 0xD9 <= kind <= 0xDB
    cdef bint is_array = 0xDC <= kind <= 0xDD, is_map = 0xDE <= kind <= 0xDF
    if 0x80 <= kind <= 0x9F:                            # a short map or array
        return 2 * (kind & 15) if kind < 0x90 else kind & 15
    if 0xA0 <= kind <= 0xBF:                            # a short text
        width = kind & 31
    elif 0xCA <= kind <= 0xD3:                          # a number
        width = 1 << (kind & 3)
    elif is_bytes or is_text:                           # a length of 1, 2 or 4 bytes follows
        width = 1 << (kind - (0xC4 if is_bytes else 0xD9))
    elif is_array or is_map:
        width = 2 << (kind & 1)
    elif 0xC7 <= kind <= 0xD8 or kind == 0xC1:          # an extension
        return -1
    if not _take(data, width, content):
        return -1
    if not (is_bytes or is_text or is_array or is_map):
        return 0
    for i in range(width):
        count = count << 8 | content.at[i]
    if is_array or is_map:
        return 2 * count if is_map else count
    return 0 if _take(data, count, content) else -1


cdef bint _skip(Bytes *data, int64_t objects) noexcept nogil:
    cdef Bytes content
    cdef int64_t inner = 0
    while objects and inner >= 0:
        inner = _take_object(data, &content)
        objects += inner - 1
    return inner >= 0


cdef bint _mark_changes(Board *board, int64_t instance, Bytes changes, int64_t last_head) noexcept nogil:
    cdef Bytes kind, key, row
    cdef uint32_t section = ALL
    while _take(&changes, 1, &kind):
        if not (_take_sized(&changes, &key) and _take_sized(&changes, &row)) or board.head >= last_head:
            return False
        if kind.at[0] == SELECT:
            section = hash_of(key.at, key.size)
        elif kind.at[0] in (PUT, DELETE):
            _add(board, instance, section, &key)
        elif kind.at[0] in (CLEAR, ZONES):
            _add(board, instance, section, NULL)
        elif kind.at[0] not in (CALL, TIMER, EVENT):    # such as a layout
            return False
    return True


cdef bint _mark_write_set(Board *board, int64_t instance, Bytes data, int64_t last_head) noexcept nogil:
    cdef Bytes changes
    cdef int64_t objects = -1, _
    if _take_object(&data, &changes) == 10 and _skip(&data, 6):     # the fields before `changes`
        objects = _take_object(&data, &changes)
    for _ in range(objects // 2):
        if not (_skip(&data, 1) and _take_object(&data, &changes) == 0 and _mark_changes(board, instance, changes, last_head)):
            return False
    # The field after `pauses` is None, unless the write set has a step of a schema change.
    return objects >= 0 and _skip(&data, 1) and data.size > 0 and data.at[0] == 0xC0


cdef bint _mark_batch(Board *board, int64_t instance, const Value *value) noexcept nogil:
    cdef Bytes chunks = Bytes(&value.data[0], value.size), chunk, record, part
    cdef ChunkHead head
    cdef uint32_t word
    cdef int64_t last_head = board.head + MOST_MARKS
    while not stamp_at(value, value.size - chunks.size) and _take(&chunks, sizeof(ChunkHead), &part):
        memcpy(&head, part.at, sizeof(ChunkHead))
        if head.machine != WRITE_SETS_ID or not _take(&chunks, head.size, &chunk):
            return False
        while _take(&chunk, 4, &part):
            memcpy(&word, part.at, 4)
            if not (_take(&chunk, word, &record) and _take(&record, 4, &part)):
                return False
            memcpy(&word, part.at, 4)
            if word == WRITE_SET_KIND:
                if not _mark_write_set(board, instance, record, last_head):
                    return False
            elif word not in (RECEIPT_KIND, GIVE_BACK_KIND, PART_KIND):     # only the record that joins parts changes rows
                return False
    return True


cdef void mark_value(Board *board, int64_t instance, const Value *value) noexcept nogil:
    if value.kind == VALUE_BATCH and (value.size > LARGEST_VALUE_BYTES or not _mark_batch(board, instance, value)):
        _add(board, instance, ALL, NULL)
