# cython: language_level=3, overflowcheck=False
"""Encoded rows in the order of their encoded keys. See the stub _rows.pyi.

An *entry* holds the key length, the row length, the key and the row. A *block* is a bytes object with one or more entries.
Blocks hide the rows from the garbage collector, and a growing table never moves all rows at once. Checksums wrap on purpose.
"""
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.list cimport PyList_GET_ITEM
from cpython.object cimport PyObject
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcmp, memcpy
from paxos.machine._checksums cimport checksum_of_bytes

cdef extern from "Python.h":
    Py_ssize_t references "Py_REFCNT"(PyObject *value)
    char *content_of "PyBytes_AS_STRING"(PyObject *data)
    void prefetch "__builtin_prefetch"(const void *address)
    uint64_t swapped "__builtin_bswap64"(uint64_t word)

cdef enum:
    BLOCK_BYTES = 2048  # a larger block is split
    CACHE_LINE_BYTES = 64
    PIECE_BYTES = 0x40000  # bytes that are verified at once, while this thread has the GIL

#: Stands for the block of a table without rows.
cdef bytes EMPTY = b""


cdef inline const uint8_t *_start(bytes data) noexcept:
    return <const uint8_t *>PyBytes_AS_STRING(data)


cdef inline const uint8_t *_end(bytes data) noexcept:
    return _start(data) + PyBytes_GET_SIZE(data)


cdef inline bytes _between(const uint8_t *start, const uint8_t *end):
    return PyBytes_FromStringAndSize(<const char *>start, end - start)


cdef inline uint8_t *_write(uint8_t *at, const uint8_t *start, const uint8_t *end) noexcept:
    memcpy(at, start, <size_t>(end - start))
    return at + (end - start)


cdef inline bint _parse(Entry *entry, const uint8_t *start, const uint8_t *end) noexcept:
    """Reads the entry at `start`. If no whole entry is there, it returns False, and `entry` is empty."""
    cdef const uint8_t *at = start
    cdef Py_ssize_t key_size = read_length(&at, end)
    cdef Py_ssize_t row_size = read_length(&at, end)
    if key_size < 0 or row_size < 0 or key_size + row_size > end - at:
        entry[0] = Entry(start, start, start, start)
        return False
    entry[0] = Entry(start, at, at + key_size, at + key_size + row_size)
    return True


cdef inline Py_ssize_t _compare(const Entry *entry, const uint8_t *key, const uint8_t *end) noexcept:
    cdef Py_ssize_t size = entry.row - entry.key, other = end - key
    cdef int order = memcmp(entry.key, key, <size_t>min(size, other))
    return order if order else size - other


cdef inline uint64_t _rank(const uint8_t *key, const uint8_t *key_end, const uint8_t *readable_end) noexcept:
    """Returns the first 8 bytes of a key as a number. Two keys with different ranks have the order of their ranks."""
    cdef uint64_t word = 0
    if readable_end - key >= 8:     # a fixed size needs no call
        memcpy(&word, key, 8)
    else:
        memcpy(&word, key, <size_t>(key_end - key))
    return swapped(word if key_end - key >= 8 else word & ~(~<uint64_t>0 << 8 * (key_end - key)))


cdef inline uint64_t _checksum(const uint8_t *start, const uint8_t *end) noexcept:
    return checksum_of_bytes(start, <size_t>(end - start)) if start < end else 0


@cython.final
@cython.internal
cdef class Walk:
    """A position in a list of blocks."""

    cdef list blocks
    cdef bytes block        # None: the end
    cdef Py_ssize_t index, offset
    cdef Entry entry

    def __cinit__(self, list blocks):
        self.blocks = blocks
        self.enter(0)

    cdef enter(self, Py_ssize_t index):
        self.index, self.offset = index, 0
        self.block = self.blocks[index] if index < len(self.blocks) else None

    cdef pass_shared(self, Walk other):
        """Moves both walks past the blocks that they share. It compares only addresses, as few blocks are in the CPU cache."""
        cdef Py_ssize_t count = 0, most = min(len(self.blocks) - self.index, len(other.blocks) - other.index)
        while count < most:
            if PyList_GET_ITEM(self.blocks, self.index + count) != PyList_GET_ITEM(other.blocks, other.index + count):
                break
            count += 1
        self.enter(self.index + count)
        other.enter(other.index + count)

    cdef read(self):
        if self.block is not None and not _parse(&self.entry, _start(self.block) + self.offset, _end(self.block)):
            raise SystemError("a block of rows is damaged")

    cdef step(self):
        self.offset = self.entry.end - _start(self.block)
        if self.offset == len(self.block):
            self.enter(self.index + 1)


@cython.final
cdef class Rows:
    """See the stub _rows.pyi."""

    def __init__(self, pieces=()):
        cdef bytearray waiting = bytearray()
        cdef const uint8_t *start
        cdef const uint8_t *at
        cdef Entry entry
        cdef bytes last = None
        self.blocks, self.zones = [], ()
        for piece in pieces:
            waiting += piece
            start = waiting
            at = entry.end = start
            while _parse(&entry, entry.end, start + len(waiting)):
                if entry.row == entry.end or (last is not None and _compare(&entry, _start(last), _end(last)) <= 0):
                    raise ValueError(f"row {self.count} is empty, or its key is out of order")      # a loop might never end
                last = _between(entry.key, entry.row)
                self.count += 1
                self.size += entry.end - entry.start
                self.checksum += _checksum(entry.start, entry.end)
                if entry.end - at > BLOCK_BYTES and entry.start > at:
                    self.blocks.append(_between(at, entry.start))
                    at = entry.start
            if entry.end > at:
                self.blocks.append(_between(at, entry.end))
            del waiting[:entry.end - start]
        if waiting:
            raise ValueError("the last row ends early")

    def copy(self):
        cdef Rows other = Rows()
        other.become(self)
        other.zones = self.zones
        return other

    cpdef become(self, Rows other):
        self.count, self.size, self.checksum = other.count, other.size, other.checksum
        self.blocks, self.ranks, self.last_key = other.blocks, None, None

    def changes_since(self, Rows earlier not None):
        cdef Walk old = Walk(earlier.blocks), new = Walk(self.blocks)
        cdef Py_ssize_t order
        if old.blocks is new.blocks:
            return
        while old.block is not None or new.block is not None:
            if old.block is new.block:
                old.pass_shared(new)
                continue
            old.read()
            new.read()
            order = 1 if old.block is None else -1 if new.block is None else _compare(&old.entry, new.entry.key, new.entry.row)
            if order < 0:
                yield _between(old.entry.key, old.entry.row), None
            elif order > 0 or _between(old.entry.row, old.entry.end) != _between(new.entry.row, new.entry.end):
                yield _between(new.entry.key, new.entry.row), _between(new.entry.row, new.entry.end)
            if order <= 0:
                old.step()
            if order >= 0:
                new.step()

    def shares(self):
        for start in range(0, len(self.blocks), PIECE_BYTES // BLOCK_BYTES):
            yield self.blocks[start:start + PIECE_BYTES // BLOCK_BYTES]

    def pieces(self):
        cdef uint64_t total = 0, expected = self.checksum
        cdef Py_ssize_t size = 0
        cdef Entry entry
        cdef list waiting = []
        for block in self.blocks:
            entry.end = _start(block)
            while _parse(&entry, entry.end, _end(block)):
                total += _checksum(entry.start, entry.end)
            waiting.append(block)
            size += len(block)
            if size >= PIECE_BYTES:
                yield b"".join(waiting)
                waiting, size = [], 0
        if total != expected:
            raise ValueError("the rows do not have their checksum")
        yield b"".join(waiting)

    cdef Py_ssize_t block_for(self, bytes key, uint64_t rank) except -1:
        """Returns the index of the block for a key. The rank of a deleted first key still separates two blocks."""
        cdef Py_ssize_t low = 0, high = len(self.blocks), middle
        cdef PyObject *block
        cdef Entry first
        cdef bint is_before
        cdef uint64_t *ranks = <uint64_t *><char *>self.ranks
        while high - low > 1:
            middle = (low + high) // 2
            is_before = ranks[middle] < rank
            if ranks[middle] == 0 or ranks[middle] == rank:
                # Prefetch both blocks that the next step may probe, because few blocks are in the CPU cache.
                prefetch(content_of(PyList_GET_ITEM(self.blocks, (low + middle) // 2)))
                prefetch(content_of(PyList_GET_ITEM(self.blocks, (middle + high) // 2)))
                block = PyList_GET_ITEM(self.blocks, middle)
                _parse(&first, _start(<bytes>block), _end(<bytes>block))
                ranks[middle] = _rank(first.key, first.row, first.end)
                is_before = _compare(&first, _start(key), _end(key)) <= 0
            low, high = middle if is_before else low, high if is_before else middle
        return low

    cdef bint find(self, bytes key, Entry *entry) except -1:
        """Returns whether a key exists, and caches its position. If it is missing, `entry` is empty, at the insertion point."""
        cdef Py_ssize_t order = -1, line
        cdef uint64_t rank = _rank(_start(key), _end(key), _end(key))
        if self.ranks is None or len(self.ranks) != 8 * len(self.blocks):
            self.ranks = bytearray(8 * len(self.blocks))
        if key is not self.last_key:
            self.last_block, self.last_start = self.block_for(key, rank), 0
        cdef bytes block = self.blocks[self.last_block] if self.blocks else EMPTY
        if self.last_start == 0:
            for line in range(min(len(block), <Py_ssize_t>BLOCK_BYTES) // CACHE_LINE_BYTES):
                prefetch(_start(block) + line * CACHE_LINE_BYTES)
        entry.end = _start(block) + self.last_start
        while order < 0 and _parse(entry, entry.end, _end(block)):
            if _rank(entry.key, entry.row, _end(block)) >= rank:
                order = _compare(entry, _start(key), _end(key))
        if order > 0:
            entry.end = entry.start
        self.last_key, self.last_start = key, entry.start - _start(block)
        return order == 0

    cpdef bytes get(self, bytes key):
        cdef Entry entry
        return _between(entry.row, entry.end) if self.find(key, &entry) else None

    cpdef bytes swap(self, bytes key, bytes row):
        cdef Entry entry
        cdef uint8_t head[20]
        cdef uint8_t *head_end = head
        cdef uint8_t *at
        if references(<PyObject *>self.blocks) > 1:
            self.blocks = self.blocks.copy()
        cdef bytes old = _between(entry.row, entry.end) if self.find(key, &entry) else None
        cdef Py_ssize_t index = self.last_block, size = 0
        cdef bytes block = self.blocks[index] if self.blocks else EMPTY
        if old == row:
            return old
        if row is not None:
            head_end = write_length(write_length(head, len(key)), len(row))
            size = head_end - head + len(key) + len(row)
        cdef Py_ssize_t offset = entry.start - _start(block), growth = size - (entry.end - entry.start)
        cdef bytes changed = block
        cdef bint is_shared = references(<PyObject *>block) > 3     # 3 = the list and two variables
        if growth or is_shared:
            changed = PyBytes_FromStringAndSize(NULL, len(block) + growth)
            at = _write(<uint8_t *>_start(changed), _start(block), entry.start)
            _write(at + size, entry.end, _end(block))
        self.checksum -= _checksum(entry.start, entry.end)
        if row is not None:
            at = <uint8_t *>_start(changed) + offset
            _write(_write(_write(at, head, head_end), _start(key), _end(key)), _start(row), _end(row))
            self.checksum += _checksum(at, at + size)
        self.count += <int>(old is None) - <int>(row is None)
        self.size += growth
        self.unshared += len(changed) if is_shared else growth
        self.last_key = None
        if not block:
            self.blocks.append(changed)
        elif not changed:
            del self.blocks[index], self.ranks[8 * index:8 * index + 8]
        elif changed is not block:
            self.blocks[index] = changed
            try:
                self.split(index)
            except MemoryError:     # the row is stored, so the caller must not fail. The next change splits the block
                pass
        return old

    cdef int split(self, Py_ssize_t index) except -1:
        """Halves a block that is too large. A large row ends up alone, so a change of its neighbour does not copy it."""
        cdef bytes block = self.blocks[index]
        cdef Entry entry
        if len(block) <= BLOCK_BYTES:
            return 0
        entry.end = _start(block)
        while _parse(&entry, entry.end, _end(block)):
            if entry.end - _start(block) > len(block) // 2:
                break
        cdef const uint8_t *cut = entry.start if entry.start > _start(block) else entry.end
        if _start(block) < cut < _end(block):
            self.blocks[index:index + 1] = _between(_start(block), cut), _between(cut, _end(block))
            self.ranks[8 * index + 8:8 * index + 8] = bytes(8)
            self.last_key = None
            self.split(index + 1)
            self.split(index)
        return 0

    cpdef tuple after(self, bytes key, bint inclusive):
        cdef Entry entry
        cdef bytes block
        self.find(key, &entry)
        cdef Py_ssize_t index = self.last_block, offset = self.last_start + (0 if inclusive else entry.end - entry.start)
        while index < len(self.blocks):
            block = self.blocks[index]
            if _parse(&entry, _start(block) + offset, _end(block)):
                key = _between(entry.key, entry.row)
                self.last_key, self.last_block, self.last_start = key, index, offset
                return key, _between(entry.row, entry.end)
            index, offset = index + 1, 0
        return None

    cpdef tuple before(self, bytes key):
        cdef Entry entry
        cdef Py_ssize_t index = len(self.blocks), offset = 0
        if key is not None:
            self.find(key, &entry)
            index, offset = self.last_block, self.last_start
        if offset == 0:
            if index == 0:
                return None
            index, offset = index - 1, len(self.blocks[index - 1])
        cdef bytes block = self.blocks[index]
        entry.end = _start(block)
        while _parse(&entry, entry.end, _end(block)) and entry.end < _start(block) + offset:
            pass
        key = _between(entry.key, entry.row)
        self.last_key, self.last_block, self.last_start = key, index, entry.start - _start(block)
        return key, _between(entry.row, entry.end)
