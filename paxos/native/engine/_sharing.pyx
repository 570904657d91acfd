# cython: language_level=3
"""The engine's part in the reads that workers run themselves (rule 95). See the stub _sharing.pyi.

The engine keeps the board of a shared group up to date (_board), and answers its *seats*. A seat is the socket of one thread of a
worker. Each message on it is a ticket and a number of instances:

    from the worker      from the engine
    (ticket, 0)          (ticket, read index), once the watermark has reached that index. It answers all earlier tickets, too
                         (ticket, -1), as soon as the node knows no leader
    (0, need)            (0, applied), once the node has published a version with at least `need` instances

One *question* to the leader covers the tickets that have arrived before it. A seat has a fixed size, and a round reads it at most
once, so no worker can exhaust the engine. The engine reaches this module only through hooks, because few nodes need it.
"""
import os
import socket

cimport cython
from libc.errno cimport EAGAIN, EINTR, errno
from libc.stdint cimport INT64_MAX, int64_t, uint32_t, uint64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport free
from libc.string cimport memset
from posix.fcntl cimport F_WRLCK
from posix.mman cimport MAP_FAILED, MAP_SHARED, PROT_READ, PROT_WRITE, mmap, munmap
from posix.unistd cimport close

from paxos._core cimport replica_read
from paxos.native._syscalls cimport READABLE, hide_from_forks, lock_range, poller_add, poller_remove
from paxos.native._syscalls_maps cimport open_again
from paxos.native.engine._board cimport Board, load, store
from paxos.native.engine._busy cimport busy_wake
from paxos.native.engine._key_marks cimport mark_value
from paxos.native.engine._node_engine cimport GroupEngine
from paxos.native.engine._queues cimport ORDER_SHARING, Order
from paxos.native.engine._state cimport Host, HostedGroup, SharingHooks, group_of, next_read_token
from paxos.native.protocol._membership cimport remote_leader
from paxos.native.protocol._replica cimport Slot, slack, slack_of_voters, slot_of
from paxos.native.protocol._types cimport (
    EFFECT_INSTALLED, EFFECT_LOG, EFFECT_READ_INDEX, NO_ROW, RECORD_ACCEPT, RECORD_LEARN, Effect, Outbox, Value, value_new,
    value_ref, value_unref, xzalloc,
)

from paxos.syscalls import clock_name

cdef extern from "<sys/socket.h>" nogil:
    int MSG_DONTWAIT, MSG_NOSIGNAL, SHUT_RDWR
    ssize_t send(int fd, const void *data, size_t size, int flags)
    ssize_t recv(int fd, void *data, size_t size, int flags)
    int shutdown(int fd, int how)

cdef enum:
    MOST_ROUNDS = 8                 # the questions in flight, and the next one
    MESSAGES_AT_ONCE = 16
    FAR_NS = 1500000                # with more slack, which is three round trips, a question does not wait for the one before

cdef enum Request:                  # Order.node
    START, ADD_SEAT, LOOK, DELAY, END

BOARD_BYTES = sizeof(Board)

cdef struct Message:
    int64_t ticket
    int64_t instances

cdef struct Seat:
    Seat *next
    HostedGroup *group
    int fd
    int64_t need                    # of the version for which it waits; 0: none
    int64_t tickets[MOST_ROUNDS]    # by question: the newest ticket that it covers; 0: none

cdef struct Sharing:                # the content of a Value, to which the SharedGroup and the engine refer
    int64_t applied                 # of the newest version; INT64_MAX: there is none. Only Python writes it
    int64_t awaited                 # the lowest `need` of a seat, or INT64_MAX. Python uses no field below this one
    Board *board
    Seat *seats
    bint has_tickets                # for the next question
    uint64_t asked, confirmed, answered     # numbers of questions
    uint64_t tokens[MOST_ROUNDS]
    int64_t indexes[MOST_ROUNDS]


cdef inline Sharing *_sharing(const HostedGroup *g) noexcept nogil:
    return <Sharing *>g.sharing.data


# ---- seats ----

cdef void _tell(Seat *seat, int64_t ticket, int64_t instances) noexcept nogil:
    cdef Message message = Message(ticket, instances)
    if send(seat.fd, &message, sizeof(Message), MSG_DONTWAIT | MSG_NOSIGNAL) != sizeof(Message):
        shutdown(seat.fd, SHUT_RDWR)    # the worker reads no answers. `_listen` then removes the seat


cdef void _remove(Host *h, Seat *seat) noexcept nogil:
    cdef Seat **link = &_sharing(seat.group).seats
    while link[0] != seat:
        link = &link[0].next
    link[0] = seat.next
    if h.poller != NULL:
        poller_remove(h.poller, seat.fd)
    shutdown(seat.fd, SHUT_RDWR)        # a child process may still have the descriptor
    close(seat.fd)
    free(seat)


cdef void _add_seat(Host *h, HostedGroup *g, int fd) noexcept nogil:
    cdef Seat *seat = <Seat *>xzalloc(sizeof(Seat))
    seat.next, seat.group, seat.fd = _sharing(g).seats, g, fd
    _sharing(g).seats = seat
    if h.poller != NULL and poller_add(h.poller, fd, READABLE, <char *>seat + 1) != 0:      # see net_poll
        _remove(h, seat)


cdef void _listen(Host *h, void *readable) noexcept nogil:
    cdef Seat *seat = <Seat *>readable
    cdef Sharing *s = _sharing(seat.group)
    cdef Message messages[MESSAGES_AT_ONCE]
    cdef ssize_t i, size = recv(seat.fd, messages, sizeof(messages), MSG_DONTWAIT)
    if size < 0 and errno in (EAGAIN, EINTR):
        return
    if size <= 0 or size % sizeof(Message):
        _remove(h, seat)
        return
    for i in range(size // sizeof(Message)):
        if messages[i].ticket:
            seat.tickets[s.asked % MOST_ROUNDS], s.has_tickets = messages[i].ticket, True
        elif 0 < messages[i].instances < INT64_MAX:
            seat.need = messages[i].instances
            store(&s.awaited, min(s.awaited, seat.need))
            h.queues.wake_due = h.now   # Python may be putting off the instances, because no call of its own waits for them
    busy_wake(h, seat.group)


cdef void _answer_question(Sharing *s, uint64_t at, int64_t index) noexcept nogil:
    cdef Seat *seat = s.seats
    while seat != NULL:
        if seat.tickets[at]:
            _tell(seat, seat.tickets[at], index)
            seat.tickets[at] = 0
        seat = seat.next


cdef void _answer_tickets(Sharing *s) noexcept nogil:
    # The marks of an instance are complete only when it is chosen here. An accepted value may not be the chosen one.
    while s.answered < s.confirmed and s.indexes[s.answered % MOST_ROUNDS] <= s.board.chosen:
        _answer_question(s, s.answered % MOST_ROUNDS, s.indexes[s.answered % MOST_ROUNDS])
        s.answered += 1


cdef void _refuse_tickets(const HostedGroup *g) noexcept nogil:
    """A node without a leader may be cut off, so the workers should ask another one."""
    cdef uint64_t at
    for at in range(0 if g.replica.leader else MOST_ROUNDS):
        _answer_question(_sharing(g), at, -1)


cdef void _answer_needs(Sharing *s) noexcept nogil:
    """The engine stores `awaited` and then loads `applied`. Python does the opposite, so one of them sees that a wait is over."""
    cdef Seat *seat
    cdef int64_t applied, awaited
    while s.awaited <= (applied := load(&s.applied)) and s.awaited != INT64_MAX:
        seat, awaited = s.seats, INT64_MAX
        while seat != NULL:
            if seat.need > applied:
                awaited = min(awaited, seat.need)
            elif seat.need:
                _tell(seat, 0, applied)
                seat.need = 0
            seat = seat.next
        store(&s.awaited, awaited)


# ---- the other hooks ----

cdef void _step(HostedGroup *g, const Outbox *out) noexcept nogil:
    cdef Sharing *s = _sharing(g)
    cdef const Effect *e
    cdef size_t i
    for i in range(out.count):
        e = &out.effects[i]
        if e.type == EFFECT_LOG and e.code in (RECORD_ACCEPT, RECORD_LEARN):
            mark_value(s.board, e.instance, e.value)
        elif e.type == EFFECT_INSTALLED:
            store(&s.board.known_from, e.instance)
        elif e.type == EFFECT_READ_INDEX:
            while s.confirmed < s.asked and s.tokens[s.confirmed % MOST_ROUNDS] <= e.after:
                s.indexes[s.confirmed % MOST_ROUNDS] = e.instance
                s.confirmed += 1
    store(&s.board.chosen, g.replica.chosen)
    _answer_tickets(s)
    _refuse_tickets(g)


cdef void _lease(HostedGroup *g, uint64_t need, int64_t until) noexcept nogil:
    cdef Board *board = _sharing(g).board
    store(&board.lease_turn, board.lease_turn + 1)
    store(&board.lease_need, need)
    store(&board.lease_until, until)
    store(&board.lease_turn, board.lease_turn + 1)


cdef void _pump(Host *h, HostedGroup *g) noexcept nogil:
    cdef Sharing *s = _sharing(g)
    cdef Seat *seat = s.seats if h.poller == NULL else NULL     # the simulator does not poll
    cdef Seat *readable
    while seat != NULL:
        readable, seat = seat, seat.next
        _listen(h, readable)
    store(&s.board.wall_offset, h.peer_clocks[<int>NO_ROW].offset)
    store(&s.board.wall_at, h.now)
    _answer_needs(s)
    _refuse_tickets(g)
    if s.has_tickets and s.asked - s.answered < MOST_ROUNDS - 1 and (
            s.confirmed == s.asked or max(slack(g.replica, remote_leader(g.replica)), slack_of_voters(g.replica)) > FAR_NS):
        g.own_token = s.tokens[s.asked % MOST_ROUNDS] = next_read_token(h)
        s.asked, s.has_tickets = s.asked + 1, False
        replica_read(g.replica, h.now, g.own_token)


cdef void _delay(Host *h, HostedGroup *g, bint allowed) noexcept nogil:
    if not g.has_marks:             # otherwise ORDER_MARKS decides
        g.patient, h.queues.wake_due = allowed, h.now


cdef void _end(Host *h, HostedGroup *g) noexcept nogil:
    cdef Sharing *s = _sharing(g)
    _delay(h, g, False)
    _lease(g, 0, 0)
    while s.seats != NULL:
        _remove(h, s.seats)
    munmap(s.board, sizeof(Board))
    value_unref(g.sharing)
    g.sharing = NULL


cdef void _start(Host *h, HostedGroup *g, Value *sharing) noexcept nogil:
    cdef uint64_t instance
    cdef Slot *slot
    if g.sharing != NULL:
        _end(h, g)
    g.sharing = value_ref(sharing)
    cdef Board *board = _sharing(g).board
    for instance in range(g.replica.chosen, g.replica.chosen + g.replica.slot_capacity):
        if (slot := slot_of(g.replica, instance)) != NULL and slot.value != NULL:
            mark_value(board, instance, slot.value)
    store(&board.known_from, g.replica.chosen)
    store(&board.chosen, g.replica.chosen)


cdef void _order(Host *h, const Order *o) noexcept nogil:
    cdef HostedGroup *g = group_of(h, o.group)
    if o.node == START and g != NULL and g.replica != NULL:
        _start(h, g, o.value)
    if g == NULL or g.sharing != o.value:       # the group was dropped, or has another board by now
        if o.node == START:
            munmap((<Sharing *>o.value.data).board, sizeof(Board))
        elif o.node == ADD_SEAT:
            close(<int>o.instance)
        return
    if o.node == ADD_SEAT:
        _add_seat(h, g, <int>o.instance)
    elif o.node == DELAY:
        _delay(h, g, o.instance != 0)
    elif o.node == END:
        _end(h, g)
    busy_wake(h, g)


cdef SharingHooks HOOKS = SharingHooks(_order, _listen, _step, _lease, _pump, _end)


cdef Board *_map_board(int descriptor) except NULL:
    """The mapping holds a lock on the file, and no child inherits it. So workers can tell whether this process lives."""
    cdef void *board = MAP_FAILED
    cdef int own = open_again(descriptor)
    if own >= 0 and lock_range(own, F_WRLCK, 0, 1) == 0:
        board = mmap(NULL, sizeof(Board), PROT_READ | PROT_WRITE, MAP_SHARED, own, 0)
    cdef int code = errno
    close(own)
    if board == MAP_FAILED:
        raise OSError(code, f"the board of a group cannot be mapped: {os.strerror(code)}")
    hide_from_forks(board, sizeof(Board))
    return <Board *>board


@cython.final
cdef class SharedGroup:
    """See the stub _sharing.pyi."""

    cdef GroupEngine engine
    cdef Value *value
    cdef Sharing *sharing

    def __cinit__(self, GroupEngine engine not None, int descriptor):
        cdef bytes clock = clock_name()
        engine.ensure_open()
        self.engine, self.value = engine, value_new(0, 0, sizeof(Sharing))
        self.sharing = <Sharing *>memset(self.value.data, 0, sizeof(Sharing))
        self.sharing.board = _map_board(descriptor)
        self.sharing.applied = self.sharing.awaited = self.sharing.board.known_from = INT64_MAX
        snprintf(self.sharing.board.clock, sizeof(self.sharing.board.clock), "%s", <const char *>clock)
        engine.host.sharing = &HOOKS
        self.order(START, 0)

    def __dealloc__(self):
        value_unref(self.value)

    cdef bint order(self, uint32_t request, uint64_t number) noexcept:
        return not self.engine.node.stopped and self.engine.order(ORDER_SHARING, request, number, 0, value_ref(self.value))

    def add_seat(self):
        own, other = socket.socketpair()
        with own:
            if self.order(ADD_SEAT, own.fileno()):
                own.detach()
        return other

    def published(self, applied):
        store(&self.sharing.applied, INT64_MAX if applied is None else <int64_t>applied)
        if self.sharing.applied >= load(&self.sharing.awaited) != INT64_MAX:
            self.wake()

    def wake(self):
        self.order(LOOK, 0)

    def allow_delay(self, bint allowed):
        self.order(DELAY, allowed)

    def close(self):
        self.order(END, 0)
