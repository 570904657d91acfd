# cython: language_level=3, overflowcheck=False
"""Publishes versions of a group's rows in an arena, and lets a worker pin one (rule 99). See the stub _versions.pyi.

    Head.version --> a tree with two rows --> LAYOUTS: the layout of each state machine
         ^                                    STATE:   a Summary, a Section for each section, and the facts
    the page of each seat                                              `--> the root of its rows

A pin is a hazard pointer (Michael, 2004). The worker stores the version's address in its page, and then checks that the version
is still the newest. The node first replaces the version, and then reads the pages. It only compares what it finds there.
"""
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.time cimport monotonic_ns
from libc.errno cimport EAGAIN, errno
from libc.string cimport memcpy
from paxos.typed.tables._arena cimport Arena, Era
from paxos.typed.tables._rows cimport TreeNode

import os

import msgspec

from paxos.errors import NotAvailable
from paxos.typed.tables.stored import NO_STATE

cdef extern from "<sys/socket.h>":
    """
    #define px_load(at) __atomic_load_n(at, __ATOMIC_SEQ_CST)
    #define px_store(at, value) __atomic_store_n(at, value, __ATOMIC_SEQ_CST)
    """
    uint64_t load "px_load"(uint64_t *at)
    void store "px_store"(uint64_t *at, uint64_t value)
    Py_ssize_t recv(int fd, void *buffer, size_t size, int flags)
    int MSG_DONTWAIT

cdef enum:
    ARENA_FORMAT = 3                # raise it with each change of these structs, of Piece, of TreeNode, or of the entries
    CHECK_NS = 100_000_000          # between two checks of a worker that its node lives

cdef int64_t SILENT_NS = 3_000_000_000
cdef bytes LAYOUTS = b"layouts", STATE = b"state"
PAGE_BYTES = sizeof(uint64_t)       # a seat's page has only its pin

cdef struct Head:                   # the first bytes of an arena
    uint64_t format, base           # all addresses are the node's, which has the arena at `base`
    uint64_t version                # 0: the node answers no query now
    uint64_t number                 # rises after each change of `version`, since an address may be used again
    uint64_t pulse, is_retired

cdef struct Summary:
    uint64_t applied, layout_changes

cdef struct Section:                # its zones follow
    uint64_t root, count, size, checksum


cpdef bint move_rows(dict states, Arena arena, Py_ssize_t most_bytes) except -1:
    arena.step_bytes = most_bytes
    for state in states.values():
        for rows in (<dict?>state.sections).values():
            if not (<Rows?>rows).move(arena):
                return False
    return True


@cython.final
cdef class RowVersions:
    cdef Arena arena
    cdef Head *head
    cdef dict states
    cdef list pages
    cdef Rows version
    cdef uint64_t layout_changes

    def __init__(self, Arena arena not None, dict states not None):
        self.arena, self.head, self.states = arena, <Head *>arena.memory.start, states
        self.pages, self.version = [], Rows()
        self.head.format, self.head.base = ARENA_FORMAT, arena.start

    def add(self, SharedMemory page not None):
        self.pages.append(page)

    def remove(self, page):
        self.pages.remove(page)
        self.free()

    def publish(self, uint64_t applied, bytes facts not None):
        cdef Summary summary = Summary(applied, 0)
        cdef Py_ssize_t size = sizeof(Summary) + len(facts)
        cdef list sections = []
        cdef Rows rows
        if self.head.is_retired or not move_rows(self.states, self.arena, 0):
            raise RuntimeError("the rows are not in this arena")
        for state in self.states.values():
            summary.layout_changes += <uint64_t>state.layout_changes
            for rows in (<dict?>state.sections).values():
                sections.append(rows)
                size += sizeof(Section) + len(rows.zones) * sizeof(int64_t)
        if summary.layout_changes != self.layout_changes:
            self.version.swap(LAYOUTS, msgspec.msgpack.encode({id_: each.present().layout() for id_, each in self.states.items()}))
            self.layout_changes = summary.layout_changes
        cdef bytes data = PyBytes_FromStringAndSize(NULL, size)
        cdef char *at = _put(PyBytes_AS_STRING(data), &summary, sizeof(Summary))
        cdef Section section
        cdef int64_t zone
        for rows in sections:
            section = Section(<size_t>rows.root, rows.count, rows.size, rows.checksum)
            at = _put(at, &section, sizeof(Section))
            for zone in rows.zones:
                at = _put(at, &zone, sizeof(zone))
        _put(at, <char *>facts, len(facts))
        self.version.swap(STATE, data)
        self.arena.step_bytes = self.arena.capacity
        self.version.move(self.arena)
        self.arena.begin_era(<size_t>self.version.root)
        self.replace(<size_t>self.version.root)

    def withdraw(self):
        self.replace(0)

    cdef replace(self, uint64_t version):
        store(&self.head.version, version)
        store(&self.head.number, self.head.number + 1)
        self.free()

    cdef free(self):
        cdef uint64_t version
        cdef Py_ssize_t index
        for index in range(len(self.arena.eras) - 1, -1, -1):
            version = (<Era>self.arena.eras[index]).address
            if version != self.head.version and not self.is_pinned(version):
                self.arena.end_era(index)

    cdef bint is_pinned(self, uint64_t version) except -1:
        for page in self.pages:
            if load(<uint64_t *>(<SharedMemory?>page).start) == version:
                return True
        return False

    def beat(self):
        store(&self.head.pulse, self.head.pulse + 1)
        self.free()

    def retire(self):
        self.arena.is_retired = True
        store(&self.head.is_retired, True)
        self.pages, self.version = [], Rows()
        self.replace(0)


cdef inline char *_put(char *at, const void *data, size_t size) noexcept:
    return <char *>memcpy(at, data, size) + size


cdef inline const char *_get(const char *at, void *data, size_t size) noexcept:
    memcpy(data, at, size)
    return at + size


@cython.final
@cython.no_gc_clear     # the guard must end before the mapping
cdef class RowSeat:
    def __init__(self, sock, int arena, int page):
        self.sock, self.fd, self.guard = sock, sock.fileno(), Pin()
        self.arena, self.page = SharedMemory(arena, os.fstat(arena).st_size, False), SharedMemory(page, PAGE_BYTES, True)
        if (<Head *>self.arena.start).format != ARENA_FORMAT:
            raise NotAvailable("the node has another release of paxos, whose rows this one cannot map")
        self.guard.is_foreign = True
        self.version = _follow(Rows(), self)
        self.pulse = ~<uint64_t>0

    def __dealloc__(self):
        if self.guard is not None:      # rows may outlive their mapping
            self.guard.serial = 0

    @property
    def is_over(self):
        return self.has_ended or self.guard.is_forked() or load(&(<Head *>self.arena.start).is_retired) != 0

    def fileno(self):
        return self.fd

    cpdef bint pin(self) except -1:
        if self.has_ended or self.guard.serial or self.guard.is_forked() or not self.hears_node():
            return False
        cdef Head *head = <Head *>self.arena.start
        cdef uint64_t number, address
        while True:
            number, address = load(&head.number), load(&head.version)
            store(<uint64_t *>self.page.start, address)
            if load(&head.version) == address and load(&head.number) == number:
                break
        if address == 0:
            return False
        self.pins += 1
        self.guard.serial = self.pins
        if address != self.shown_at or number != self.shown_number:
            self.shown_at = 0
            try:
                self.show(address)
            except BaseException:       # some rows may still refer to an older version
                self.has_ended = True
                self.unpin()
                raise
            self.shown_at, self.shown_number = address, number
        return True

    cpdef unpin(self):
        self.guard.serial = 0
        if self.page is not None and not self.guard.is_forked():
            store(<uint64_t *>self.page.start, 0)
        if self.is_closing:
            self.close()

    def close(self):
        self.has_ended = self.is_closing = True
        if self.guard.serial == 0 or self.guard.is_forked():
            self.arena = self.page = None       # first, because the node takes the end of the socket for that of the mapping
            self.sock.close()

    cdef bint hears_node(self) noexcept:
        """A node that is dead or frozen cannot withdraw its version. Only this process's clock is used."""
        cdef char byte
        cdef int64_t now = monotonic_ns()
        if now - self.checked_at >= CHECK_NS:
            self.checked_at = now
            self.has_ended = recv(self.fd, &byte, 1, MSG_DONTWAIT) >= 0 or errno != EAGAIN
            if self.pulse != load(&(<Head *>self.arena.start).pulse):
                self.pulse, self.pulse_at = load(&(<Head *>self.arena.start).pulse), now
        return not self.has_ended and now - self.pulse_at < SILENT_NS

    cdef int show(self, uint64_t address) except -1:
        """Lets all rows refer to the pinned version."""
        cdef Summary summary
        cdef Section section
        cdef Rows rows
        _point(self.version, address)
        cdef bytes data = self.version.get(STATE)
        cdef const char *at = _get(<char *>data, &summary, sizeof(Summary))
        if summary.layout_changes != self.layout_changes:
            self.lay_out()
        for rows in self.all_rows:
            at = _get(at, &section, sizeof(Section))
            _point(rows, section.root)
            rows.count, rows.size, rows.checksum = section.count, section.size, section.checksum
            if rows.zones:
                rows.zones = tuple([(<const int64_t *>at)[zone] for zone in range(len(rows.zones))])
                at += len(rows.zones) * sizeof(int64_t)
        self.applied, self.layout_changes = summary.applied, summary.layout_changes
        self.facts = data[at - <const char *>data:]
        return 0

    cdef int lay_out(self) except -1:
        cdef Rows rows
        for rows in self.all_rows or ():
            rows.serial = self.pins - 1         # they keep the version of an earlier pin
        self.states = {id_: NO_STATE.laid_out(each) for id_, each in msgspec.msgpack.decode(self.version.get(LAYOUTS)).items()}
        self.sections = {id_: state.sections() for id_, state in self.states.items()}
        self.all_rows = [_follow(rows, self) for sections in self.sections.values() for rows in sections.values()]
        return 0


cdef Rows _follow(Rows rows, RowSeat seat):
    rows.pin, rows.path.shift = seat.guard, <size_t>seat.arena.start - (<Head *>seat.arena.start).base
    return rows


cdef inline void _point(Rows rows, uint64_t address) noexcept:
    rows.root, rows.last_key = <TreeNode *>(address + rows.path.shift) if address else NULL, None
