# cython: language_level=3, binding=False, auto_pickle=False
"""The work that is done for each local read (rules 95 and 100). See local_reads.py, and the stub _local_reads.pyi.

    begin --> get its need --> run on a pinned version --+-- no conflict --> done
                   ^                                     |
                   +------ wait for a newer version -----+          each step may leave the read to a node

An outcome is encoded as at the node, and decoded as by any client. So the caller gets the same copies and exceptions.
"""
cimport cython
from libc.math cimport INFINITY
from libc.stdint cimport int64_t, uint64_t
from paxos.machine._calls cimport Query
from paxos.typed._call_limit cimport CallLimit
from paxos.typed.tables._rows cimport Rows
from paxos.typed.tables._tracker cimport Tracker
from paxos.typed.tables._versions cimport RowSeat
from posix.time cimport clock_gettime, timespec

from paxos.alarm import ends_process
from paxos.errors import NotAvailable, PaxosError
from paxos.group.tasks._pending import SEEN
from paxos.group.tasks.completion import complete, complete_raised, complete_with
from paxos.machine.calls import BUILT_IN_MARK, WITHHELD_MARK, Permitted, calls_of
from paxos.machine.context import attach
from paxos.machine.statemachine import check_consistency
from paxos.remote.client._seat_line import HOLD_SECONDS, NO_INDEX, WAIT_SECONDS, SeatLine
from paxos.remote.client.failures import GRACE_SECONDS
from paxos.syscalls import BOOT_CLOCK
from paxos.typed.bookkeeping import bookkeeping_of
from paxos.typed.local_classes import local_queries
from paxos.typed.tables._journal import ATTRIBUTES
from paxos.typed.tables.loading import show
from paxos.typed.tables.pins import ScanConsistency
from paxos.typed.tables.tracking import VersionFacts, track

cdef extern from "<string.h>":
    void *memmem(const char *data, size_t size, const char *part, size_t part_size)

#: A larger read would block its worker for long, and only the node can tell whether it fits into a request and a reply.
cdef Py_ssize_t MOST_QUERIES = 256, MOST_BYTES = 4 << 20
cdef double GRACE = GRACE_SECONDS, HOLD = HOLD_SECONDS
cdef bytes BUILT_IN = BUILT_IN_MARK, WITHHELD = WITHHELD_MARK
cdef int CLOCK = BOOT_CLOCK


cdef inline double boottime() noexcept:
    cdef timespec time
    clock_gettime(CLOCK, &time)
    return time.tv_sec + time.tv_nsec / 1e9


@cython.final
@cython.internal
cdef class LocalMachine:
    """An object of a user's class in a client. It shows the state machine `id` in the versions that one seat pins."""

    cdef object root, id, answer, shown
    cdef frozenset queries
    cdef CallLimit limit
    cdef double time_limit
    cdef Rows attributes
    cdef dict assigned
    cdef object layout_changes, checksum        # of the layout and of the attributes that it shows; or None

    def __init__(self, cls, id_, contexts, context, clock):
        self.root, self.id = object.__new__(cls), id_       # its __init__ does not run
        attach(self.root, context)
        books = bookkeeping_of(self.root)
        books.transaction.has_node, books.transaction.contexts, books.answerer.is_at_caller = True, contexts, True
        self.answer, self.limit = books.answerer.answer, books.transaction.limit
        self.limit.clock = clock
        self.queries, self.time_limit = local_queries(cls), cls.time_limit or INFINITY

    cdef follow(self, RowSeat seat, Tracker tracker):
        """Shows the layout and the attributes of the pinned version. The rows follow by themselves."""
        if self.layout_changes is None or <uint64_t>self.layout_changes != seat.layout_changes:
            sections, self.checksum = seat.sections[self.id], None
            self.shown, self.assigned = show(self.root, seat.states[self.id]), {}
            track(self.root, sections, tracker)
            self.attributes, self.layout_changes = sections[ATTRIBUTES], seat.layout_changes
        if self.checksum is None or <uint64_t>self.checksum != self.attributes.checksum:
            assigned, found, self.checksum = dict.fromkeys(self.assigned), self.attributes.after(b"", True), None
            while found is not None:
                assigned[found[0]], found = found[1], self.attributes.after(found[0], False)
            for name, data in assigned.items():
                if data != self.assigned.get(name):
                    self.shown.update(name.decode(), data)
                    self.assigned[name] = data
            self.checksum = self.attributes.checksum


@cython.final
cdef class LocalReader:
    cdef readonly object socket, id, moves
    cdef dict machines          # by the name of a query's class, and the argument `machine` if it is given
    cdef RowSeat seat
    cdef Tracker tracker
    cdef object line, board, facts
    cdef double fresh_at        # the client has seen all that was chosen before this time
    cdef double idle_seconds
    cdef bint is_taken, is_retired

    def __init__(self, LocalReadPath path not None, RowSeat seat not None, int board, socket, node, dict classes not None):
        self.seat, self.socket, self.line, self.tracker = seat, socket, SeatLine(board, socket, path.loop), Tracker()
        self.id, self.moves, self.fresh_at = node.group_id, path.link.cluster_identity.moves, -INFINITY
        self.board, self.machines = self.line.board, {}
        self.facts = VersionFacts(self.tracker, self.board)
        for id_, cls in classes.items():
            machine = LocalMachine(cls, id_, node.contexts(), self.facts.context, path.clock)
            for name in calls_of(cls).accepted_names:
                self.machines[name, id_] = machine
        self.machines |= {name: self.machines.get((name, id_)) for name, id_ in node.chosen.items() if id_ in classes}

    def is_of_use(self, double seconds, double most_idle):
        self.idle_seconds += seconds
        return not (self.seat.is_over or self.line.is_closed) and self.idle_seconds < most_idle

    def retire(self):
        self.is_retired = True
        if not self.is_taken:
            self.give_back()

    cdef give_back(self):
        self.is_taken = False
        if self.is_retired:
            self.seat.close()
            self.line.close()


@cython.final
@cython.internal
cdef class ScanPin:
    """Keeps the version of a reader pinned, for as long as a scan refers to this object."""

    cdef LocalReader reader
    cdef object path

    def __del__(self):
        self.reader.seat.unpin()
        self.reader.give_back()

    @property
    def is_over(self):
        return self.reader.seat.is_over


cdef class LocalReadPath:
    cdef public object link, loop, clock
    cdef public dict groups, counts
    cdef public bint is_ticking
    cdef double yield_at        # until then, reads that need not wait end at once

    cdef bint count(self, str outcome) except -1:
        self.counts[outcome] = self.counts.get(outcome, 0) + 1
        if not self.is_ticking:
            self.begin_ticks()
        return False

    def read(self, calls, done, tuple queries, bint single, consistency, max_staleness, timeout, machine,
             bint with_cursor):
        cdef Py_ssize_t size = 0
        cdef bint is_linearizable = consistency == "linearizable", by_lease = not is_linearizable and consistency == "lease"
        if max_staleness is not None or not (is_linearizable or by_lease or consistency == "stale"):
            check_consistency(consistency, max_staleness)
        for query in queries:
            if type(query) is not Query:
                return False
            if not (<Query>query).method.is_local:
                return self.count("not_declared")
            size += len((<Query>query).data)
        is_usual = timeout > 0 and (machine is None or type(machine) is int)
        if with_cursor or len(queries) > MOST_QUERIES or size > MOST_BYTES or not is_usual:
            return self.count("needs_node")
        cdef LocalRead read = LocalRead.__new__(LocalRead)
        read.path, read.target, read.calls, read.done, read.queries, read.single = self, calls._target, calls, done, queries, single
        read.consistency, read.max_staleness, read.machine_id = consistency, max_staleness, machine
        read.is_stale, read.by_lease, read.is_scan = not (is_linearizable or by_lease), by_lease, type(consistency) is ScanConsistency
        read.name, read.begun = read.target.name, boottime()
        read.deadline = read.begun + <double>timeout
        read.begin()
        return True


@cython.final
@cython.internal
@cython.freelist(16)
cdef class LocalRead:
    cdef LocalReadPath path
    cdef LocalReader reader
    cdef LocalMachine machine
    cdef object target, name, route, calls, done, consistency, max_staleness, machine_id, timer
    cdef tuple queries
    cdef double begun, deadline
    cdef bint single, is_stale, by_lease, is_scan, is_pinned, has_waited, has_asked

    cdef begin(self):
        cdef LocalReader reader
        if self.is_scan and (not self.is_stale or self.consistency.pin is not None):
            if type(pin := self.consistency.pin) is not ScanPin:
                return self.leave("needs_node")
            if (<ScanPin>pin).path is not self.path:        # this is a forked child
                return self.leave("not_mapped")
            self.reader, self.is_pinned = (<ScanPin>pin).reader, True
            return self.run(0, False) if self.finds_machine() else None
        group = self.path.groups.get(self.name)
        for reader in [] if group is None else <list>group.readers:
            if not reader.is_taken:
                break
        else:
            return self.leave(self.path.without_reader(self.name))
        self.reader, reader.is_taken, reader.idle_seconds = reader, True, 0
        try:
            if self.finds_machine():
                self.find_need()
        finally:
            if not self.is_pinned:
                reader.give_back()

    cdef bint finds_machine(self) except -1:
        """Returns whether the reader has the group of the handle, and a class for all queries. Otherwise leaves the read."""
        cdef Query query
        cdef LocalMachine machine
        reader, target, link = self.reader, self.target, self.path.link
        is_other_group = (id_ := target.id) and (id_ != reader.id or target.moves != reader.moves)
        if is_other_group or reader.moves != link.cluster_identity.moves or link.closed:
            return self.leave("not_mapped")
        for query in self.queries:
            owner = query.method.owner_name
            machine = reader.machines.get(owner if self.machine_id is None else (owner, self.machine_id))
            if machine is None or (self.machine is not None and machine is not self.machine):
                return self.leave("other_build")
            if query.method.name not in machine.queries:
                return self.leave("not_declared")
            self.machine = machine
        return True

    cdef find_need(self):
        cdef int64_t need
        cdef tuple seen
        if self.is_stale and (self.max_staleness is None or self.begun - self.reader.fresh_at <= self.max_staleness):
            self.route = self.path.link.router.route(self.name)
            if (seen := self.route.seen) is None or seen[0] != self.reader.moves or seen[1] != self.reader.id:
                return self.leave("node_behind") if seen is not None or self.consistency is SEEN else self.run(0, False)
            return self.run(seen[2], False)
        if self.by_lease and (need := self.reader.board.leased()) >= 0:
            return self.run(need, True)
        self.has_asked = True
        self.wait(-1)

    cdef wait(self, int64_t need):
        """Goes on when the read has its need, or when a version has this one. A node gets at least half of the timeout."""
        cdef double seconds = (self.begun + self.deadline) / 2 - boottime()
        self.route = None       # the router may forget it meanwhile
        if self.path.loop is None:
            need = self.reader.line.confirm(seconds, need)
            return self.leave("node_behind") if need < 0 else self.run(need, False)
        if not self.reader.line.ask(self.resume, need):
            return self.leave("node_behind")
        if seconds < <double>WAIT_SECONDS and self.timer is None:
            self.timer = self.path.loop.call_later(seconds, self.resume, NO_INDEX)

    def resume(self, int64_t need):
        """Several reads go on in a row, so each error goes to its caller."""
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
        done, self.has_waited = self.done, True
        if done is None or done.done():
            return
        try:
            if need < 0 or self.reader.is_taken:
                return self.leave("node_behind" if need < 0 else "not_mapped")
            self.reader.is_taken = True
            try:
                self.run(need, False)
            finally:
                if not self.is_pinned:
                    self.reader.give_back()
        except BaseException as error:
            if ends_process(error):
                raise
            complete_raised(done, error)

    cdef run(self, int64_t need, bint is_leased):
        seat, tracker = self.reader.seat, self.reader.tracker
        if not (self.is_pinned or seat.pin()):
            return self.leave("node_behind")
        cdef int64_t applied = seat.applied
        cdef ScanPin pin
        try:
            self.reader.facts.data = seat.facts
            tracker.begin(applied < need)
            outcomes = self.outcomes()
            is_good = applied >= need or self.reader.board.allows(tracker, applied, need, is_leased)
            if is_good and outcomes and self.is_scan and not self.is_pinned:
                pin = ScanPin.__new__(ScanPin)
                pin.reader, pin.path, self.is_pinned = self.reader, self.path, True
                self.consistency.pin = pin
        finally:
            if not self.is_pinned:
                seat.unpin()
        if outcomes is None:
            return self.leave("needs_node")
        if not outcomes:
            late = NotAvailable("the read did not end within its timeout, in this process. Give a slow query local=False")
            return complete_with(self.done, late)
        if is_good:
            return self.finish(outcomes, applied if is_leased else max(applied, need))
        if self.is_stale and self.consistency is not SEEN and not self.has_asked:
            return self.leave("node_behind")    # a wait may need the leader, which a stale read must not
        self.wait(need)

    cdef list outcomes(self):
        """Returns the encoded outcome of each query, or None if the node must give them. After the timeout, there are none."""
        cdef Query query
        cdef list outcomes = []
        cdef Py_ssize_t size = 0
        cdef double left = self.deadline + GRACE - boottime()
        cdef LocalMachine machine = self.machine
        try:
            machine.follow(self.reader.seat, self.reader.tracker)
            for query in self.queries:
                machine.limit.seconds = min(left, machine.time_limit)
                call = Permitted(query.data) if query.data.startswith(BUILT_IN) else query.data
                outcome = <bytes?>(<list?>machine.answer(machine.root, (call,)))[0]
                size += len(outcome)
                if (left := self.deadline + GRACE - boottime()) <= 0:
                    return []
                if size > MOST_BYTES or self.reader.tracker.needs_node or memmem(outcome, len(outcome), WITHHELD, len(WITHHELD)):
                    if not self.is_pinned:      # no node has the rows that a scan has pinned here
                        return None
                outcomes.append(outcome)
        except PaxosError:      # a refusal; the exception of a query is an outcome. Another node may do better
            return None
        return outcomes

    cdef finish(self, list outcomes, int64_t instances):
        cdef LocalReadPath path = self.path
        route = path.link.router.route(self.name) if self.route is None else self.route
        position = self.reader.moves, self.reader.id, instances
        if (seen := route.seen) is None or seen < position:
            route.seen = position
        if self.has_asked:
            self.reader.fresh_at = max(self.reader.fresh_at, self.begun)
        self.target.id, self.target.moves = self.reader.id, self.reader.moves
        path.count("local")
        if path.loop is None or self.has_waited or self.begun < path.yield_at:
            self.answer(outcomes)
        else:
            path.loop.call_soon(self.answer, outcomes)
        if self.has_waited or self.begun >= path.yield_at:
            path.yield_at = boottime() + HOLD

    cpdef answer(self, list outcomes):
        cdef Py_ssize_t at
        try:
            for at in range(len(outcomes)):
                outcomes[at] = (<Query>self.queries[at]).method.result(outcomes[at])
        except BaseException as error:
            if ends_process(error):
                raise
            return complete_raised(self.done, error)
        complete(self.done, outcomes[0] if self.single else outcomes)

    cdef bint leave(self, str reason) except -1:
        """Gives the read to a node. Returns False."""
        done, self.done = self.done, None
        if self.is_scan and self.consistency.pin is None:
            self.consistency.pin = False        # the node pins the rows of this scan
        left = max(self.deadline - boottime(), 0) if self.has_waited or self.has_asked else self.deadline - self.begun
        self.path.count(reason)
        self.calls.read(done, self.queries, self.single, self.consistency, self.max_staleness, left, self.machine_id, False, True)
        return False
