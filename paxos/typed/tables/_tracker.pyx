# cython: language_level=3
"""Records what a query reads, and compares it with the marks of later instances (rule 95). See the stub _tracker.pyi."""
cimport cython
from libc.stdint cimport int64_t, uint8_t, uint32_t
from libc.stdlib cimport free, realloc
from libc.string cimport memcmp, memcpy, memset
from posix.fcntl cimport F_GETLK, F_UNLCK, F_WRLCK, fcntl, flock
from posix.unistd cimport close
from paxos.native._syscalls cimport boottime
from paxos.native.engine._board cimport ALL, PREFIX_BYTES, RING_MARKS, Board, Mark, cut_key, fence, hash_of, load
from paxos.typed.tables._arena cimport SharedMemory

from bisect import bisect_left, insort
from types import GenericAlias

from paxos.syscalls import clock_name

cdef enum:
    MOST_RANGES = 256               # beyond this number, spans grow instead
    LEASE_ATTEMPTS = 100            # to read the lease while the engine changes it
    WALL_NS = 1000000000            # an older offset of the wall clocks is not used

cdef struct Span:
    uint32_t section
    uint32_t key                    # the hash of its only key, or ALL
    uint8_t low[PREFIX_BYTES]       # both ends belong to it
    uint8_t high[PREFIX_BYTES]


def section_id(bytes name not None):
    return hash_of(name, len(name))


cdef inline bint _overlaps(const Span *span, const uint8_t *low, const uint8_t *high) noexcept:
    """Whether a span has any key from `low` to `high`."""
    return memcmp(span.low, high, PREFIX_BYTES) <= 0 and memcmp(low, span.high, PREFIX_BYTES) <= 0


cdef void _widen(Span *span, const Span *other) noexcept:
    span.key = ALL
    if memcmp(other.low, span.low, PREFIX_BYTES) < 0:
        memcpy(span.low, other.low, PREFIX_BYTES)
    if memcmp(other.high, span.high, PREFIX_BYTES) > 0:
        memcpy(span.high, other.high, PREFIX_BYTES)


cdef int _add(Tracker tracker, const Span *span) except -1:
    """Returns the index of the span that has these keys now."""
    cdef int at
    for at in range(tracker.count - 1 if tracker.count >= MOST_RANGES else -1, -1, -1):
        if tracker.spans[at].section == span.section:
            _widen(&tracker.spans[at], span)
            return at
    if tracker.count == tracker.capacity:
        spans = <Span *>realloc(tracker.spans, (2 * tracker.count + 2) * sizeof(Span))
        if spans == NULL:
            raise MemoryError
        tracker.spans, tracker.capacity = spans, 2 * tracker.count + 2
    tracker.spans[tracker.count] = span[0]
    tracker.count += 1
    return tracker.count - 1


cdef bint _has_read(Tracker tracker, const Mark *mark) noexcept:
    cdef const Span *span
    cdef int at
    for at in range(tracker.count):
        span = &tracker.spans[at]
        if span.section == mark.section and (
                mark.key == ALL or (mark.key == span.key if span.key != ALL else _overlaps(span, mark.prefix, mark.prefix))):
            return True
    return mark.section == ALL


@cython.final
cdef class Tracker:
    """See the stub _tracker.pyi."""

    def __dealloc__(self):
        free(self.spans)

    cpdef void begin(self, bint records) noexcept:
        self.records, self.reads_context, self.needs_node, self.times = records, False, False, None
        self.count = self.last_range = 0

    def note_context(self, times=None, bint needs_node=False):
        self.reads_context, self.times, self.needs_node = True, times or self.times, needs_node or self.needs_node

    cpdef int note_key(self, uint32_t section, bytes key) except -1:
        cdef Span span
        if self.records:
            span.section, span.key = section, hash_of(key, len(key))
            cut_key(span.low, key, len(key))
            memcpy(span.high, span.low, PREFIX_BYTES)
            _add(self, &span)
        return 0

    cpdef int note_range(self, uint32_t section, bytes low, bytes high) except -1:
        cdef Span span
        if not self.records:
            return 0
        span.section, span.key, low = section, ALL, low or b""
        cut_key(span.low, low, len(low))
        if high is None:
            memset(span.high, 0xFF, PREFIX_BYTES)
        else:
            cut_key(span.high, high, len(high))
        cdef Span *last = &self.spans[self.last_range] if self.count else NULL
        if last != NULL and last.section == section and _overlaps(last, span.low, span.high):
            _widen(last, &span)
        else:
            self.last_range = _add(self, &span)
        return 0


cdef object _number(const uint8_t *prefix):
    return int.from_bytes(prefix[:PREFIX_BYTES])


@cython.final
cdef class Readers:
    """See the stub _tracker.pyi.

    The ranges are in a centered interval tree. The *level* of a range is the highest bit in which its ends differ. Ranges with
    equal higher bits share a node, and all contain its middle. So those that contain a key are at one end of its sorted list.
    """

    cdef dict sections      # section -> level -> higher bits -> the sorted (end, number, reader). Level -1 has keys by their hash
    cdef dict places        # by the reader: its (section, level, node, ends)
    cdef int64_t number

    __class_getitem__ = classmethod(GenericAlias)

    def __cinit__(self):
        self.sections, self.places = {}, {}

    def add(self, reader, Tracker tracker not None):
        cdef const Span *span
        self.remove(reader)
        places = self.places[reader] = []
        for at in range(tracker.count):
            span, self.number = &tracker.spans[at], self.number + 1
            if span.key == ALL:
                low, high = sorted([_number(span.low), _number(span.high)])
                level = (low ^ high).bit_length()
                node, ends = low >> level, [(low, self.number, reader), (high, -self.number, reader)]
            else:
                level, node, ends = -1, span.key, [(0, self.number, reader)]
            places.append((span.section, level, node, ends))
            for end in ends:
                insort(self.sections.setdefault(span.section, {}).setdefault(level, {}).setdefault(node, []), end)

    cpdef remove(self, reader):
        for section, level, node, ends in self.places.pop(reader, ()):
            nodes = self.sections[section][level]
            for end in ends:
                del nodes[node][bisect_left(nodes[node], end)]
            if not nodes[node]:
                del nodes[node]
            if not nodes:
                del self.sections[section][level]

    def take(self, changes):
        cdef dict levels = None, nodes, found = {}
        cdef uint8_t prefix[PREFIX_BYTES]
        cdef bytes key
        cdef int level
        for kind, key, _ in changes:
            if kind == "select":
                levels = self.sections.get(hash_of(key, len(key)))
            elif levels and kind not in ("call", "timer", "event"):
                number = None
                for level, nodes in levels.items():
                    if kind != "put" and kind != "delete":      # it concerns the whole section
                        ends = [end for each in nodes.values() for end in each]
                    elif level < 0:
                        ends = nodes.get(hash_of(key, len(key)))
                    else:
                        if number is None:
                            cut_key(prefix, key, len(key))
                            number = _number(prefix)
                        if (ends := nodes.get(number >> level)) and level:
                            is_high = number >> (level - 1) & 1
                            ends = ends[bisect_left(ends, (number,)):] if is_high else ends[:bisect_left(ends, (number + 1,))]
                    if ends:
                        found.update([(end[2], None) for end in ends])
                while found:    # at once, so that the next keys do not find them again
                    reader = found.popitem()[0]
                    self.remove(reader)
                    yield reader


@cython.final
cdef class BoardView:
    """See the stub _tracker.pyi."""

    cdef SharedMemory memory        # a forked child lacks it
    cdef Board *board
    cdef int descriptor
    cdef object clock
    cdef bint has_same_clock

    def __cinit__(self, int descriptor, clock=None):
        self.descriptor, self.clock = descriptor, clock
        self.memory = SharedMemory(descriptor, sizeof(Board), False)
        self.board = <Board *>self.memory.start
        self.has_same_clock = b"" != clock_name() == <bytes>self.board.clock

    def __dealloc__(self):
        close(self.descriptor)

    cdef int64_t now(self) except? -1:
        return boottime() if self.clock is None else self.clock()

    @property
    def chosen(self):
        return 0 if self.memory.is_forked() else load(&self.board.chosen)

    def leased(self):
        cdef int64_t turn, need, until
        cdef flock lock
        memset(&lock, 0, sizeof(lock))
        lock.l_type, lock.l_len = F_WRLCK, 1
        for _ in range(LEASE_ATTEMPTS if self.has_same_clock and not self.memory.is_forked() else 0):
            turn = load(&self.board.lease_turn)
            need, until = load(&self.board.lease_need), load(&self.board.lease_until)
            if turn % 2 == 0 and turn == load(&self.board.lease_turn):
                # The next process of a node may choose values before the lease of a dead one has ended.
                is_valid = self.now() < until and fcntl(self.descriptor, F_GETLK, &lock) == 0 and lock.l_type != F_UNLCK
                return need if is_valid else -1
        return -1

    def clocks(self):
        if not self.has_same_clock or self.memory.is_forked():
            return None
        cdef int64_t now = self.now(), offset = load(&self.board.wall_offset)
        return (now, offset and now + offset) if now - load(&self.board.wall_at) < WALL_NS else None

    def allows(self, Tracker tracker not None, int64_t applied, int64_t need, bint is_leased):
        cdef const Mark *mark
        if applied >= need:
            return True
        if self.memory.is_forked() or (need > load(&self.board.chosen) and not is_leased):      # a chosen value may still arrive
            return False
        if not tracker.records or tracker.reads_context or applied < load(&self.board.known_from):
            return False
        cdef int64_t at = load(&self.board.head), first = max(at - RING_MARKS, 0)
        while at > first:
            at -= 1
            mark = &self.board.marks[at % RING_MARKS]
            if mark.top <= applied:
                break
            if applied <= mark.instance < need and _has_read(tracker, mark):
                return False
        fence()
        return load(&self.board.head) - at < RING_MARKS     # otherwise the engine has overwritten marks that may count
