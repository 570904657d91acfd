# cython: language_level=3, binding=False, auto_pickle=False
"""The work that is done for each local read (rules 95 and 100). See local_reads.py, and the stub _local_reads.pyi.

    begin --> get its need --> run on a pinned version --+-- no conflict --> done
                   ^                                     |
                   +------ wait for a newer version -----+          each step may leave the read to a node

An outcome is encoded as at the node, and decoded as by any client. So the caller gets the same copies and exceptions.
"""
cimport cython
from libc.stdint cimport int64_t
from paxos.machine._calls cimport Query
from paxos.typed.tables._tracker cimport Tracker
from paxos.typed.tables._versions cimport RowSeat
from posix.time cimport clock_gettime, timespec

from collections import deque

from paxos.alarm import ends_process
from paxos.errors import NotAvailable, PaxosError
from paxos.group.tasks._pending import SEEN
from paxos.group.tasks.completion import complete, complete_raised, complete_with
from paxos.machine.calls import BUILT_IN_MARK, WITHHELD_MARK, Permitted
from paxos.remote.client.failures import GRACE_SECONDS
from paxos.remote.client.seat_line import NO_INDEX, WAIT_SECONDS
from paxos.syscalls import BOOT_CLOCK
from paxos.typed.tables.pins import ScanConsistency

#: Reads that need not wait let the event loop run after so many seconds.
cdef double HOLD_SECONDS = 0.001
#: A larger read would block its worker for long, and only the node can tell whether it fits into a request and a reply.
cdef Py_ssize_t MOST_QUERIES = 256, MOST_BYTES = 4 << 20
cdef int CLOCK = BOOT_CLOCK


cdef inline double boottime() noexcept:
    cdef timespec time
    clock_gettime(CLOCK, &time)
    return time.tv_sec + time.tv_nsec / 1e9


cdef class ReaderUse:
    """See the stub _local_reads.pyi."""

    cdef public RowSeat seat
    cdef public Tracker key_tracker
    cdef public object line, facts
    cdef public dict machines
    cdef public bint is_taken, is_used
    cdef bint is_retired

    def retire(self):
        self.is_retired = True
        if not self.is_taken:
            self.close()

    cpdef give_back(self):
        self.is_taken = False
        if self.is_retired:
            self.close()


@cython.final
cdef class ScanPin:
    """Keeps the version of a reader pinned, for as long as a scan refers to this object."""

    cdef ReaderUse reader
    cdef object path, group     # the path forgets a group that only this scan uses

    def __del__(self):
        self.reader.seat.unpin()
        self.reader.give_back()

    @property
    def is_over(self):
        return self.reader.seat.is_over


cdef class LocalReadPath:
    """See the stub _local_reads.pyi."""

    cdef public object link, loop, clock
    cdef public dict groups, counts
    cdef public bint is_ticking
    cdef double yield_at        # until then, reads that need not wait end at once
    cdef double spent           # the seconds that resumed reads have run since the last `drain`
    cdef object backlog         # the reads that have their need, and wait for a later turn of the loop

    def __cinit__(self):
        self.groups, self.counts, self.backlog = {}, {}, deque()

    def drain(self):
        self.spent = 0
        while self.backlog and self.spent < HOLD_SECONDS:
            read, need = self.backlog.popleft()
            (<LocalRead>read).go_on(need)
        if self.backlog:
            self.loop.call_soon(self.drain)

    cdef bint count(self, str outcome) except -1:
        self.counts[outcome] = self.counts.get(outcome, 0) + 1
        if not self.is_ticking:
            self.begin_ticks()
        return False

    def read(self, calls, done, tuple queries, bint single, consistency, max_staleness, timeout, machine,
             bint with_cursor):
        cdef Py_ssize_t size = 0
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
        target = calls._target
        read.path, read.target, read.calls, read.done, read.queries, read.single = self, target, calls, done, queries, single
        read.consistency, read.max_staleness, read.machine_id = consistency, max_staleness, machine
        read.begun = boottime()
        read.deadline = read.begun + <double>timeout
        read.group = self.groups.get(target.name) or self.new_group(target.name)
        read.begin()
        return True


@cython.final
@cython.freelist(16)
cdef class LocalRead:
    cdef LocalReadPath path
    cdef ReaderUse reader
    cdef object target, calls, done, consistency, max_staleness, machine_id, group, machine, timer
    cdef tuple queries
    cdef double begun, deadline
    cdef bint single, has_waited, has_asked

    cdef begin(self):
        cdef ReaderUse reader
        cdef ScanPin pin
        if type(self.consistency) is ScanConsistency and (self.consistency != "stale" or self.consistency.pin is not None):
            if self.consistency != "stale" or type(self.consistency.pin) is not ScanPin:
                return self.leave("needs_node")
            pin = self.consistency.pin
            if pin.path is not self.path:       # this is a forked child
                return self.leave("not_mapped")
            self.reader, self.group = pin.reader, pin.group
            return self.run(0, False, True) if self.finds_machine() else None
        for reader in <list>self.group.readers:
            if not reader.is_taken:
                break
        else:
            return self.leave(self.path.without_reader(self.group))
        self.reader, reader.is_taken, reader.is_used = reader, True, True
        try:
            if self.finds_machine():
                self.find_need()
        finally:
            self.let_go()

    cdef let_go(self):
        if not (type(self.consistency) is ScanConsistency and type(self.consistency.pin) is ScanPin):
            self.reader.give_back()

    cdef bint finds_machine(self) except -1:
        """Returns whether the reader has the group of the handle, and a class for all queries. Otherwise leaves the read."""
        cdef Query query
        group, target, link = self.group, self.target, self.path.link
        is_other_group = target.id and (target.id != group.id or target.moves != group.moves)
        if is_other_group or group.moves != link.cluster_identity.moves or link.closed:
            return self.leave("not_mapped")
        for query in self.queries:
            machine = self.reader.machines.get((query.method.owner_name, self.machine_id))
            if machine is None or (self.machine is not None and machine is not self.machine):
                return self.leave("other_build")
            if query.method.name not in <frozenset>machine.local_queries:
                return self.leave("not_declared")
            self.machine = machine
        return True

    cdef find_need(self):
        cdef int64_t need
        if self.consistency == "stale" and (self.max_staleness is None or self.begun - self.group.fresh_at <= self.max_staleness):
            seen = self.path.link.router.route(self.target.name).seen
            if seen is None or seen[:2] != (self.group.moves, self.group.id):
                return self.leave("node_behind") if seen is not None or self.consistency is SEEN else self.run(0, False, False)
            return self.run(seen[2], False, False)
        if self.consistency == "lease" and (need := self.reader.line.board.leased()) >= 0:
            return self.run(need, True, False)
        self.has_asked = True
        self.wait(NO_INDEX)

    cdef wait(self, int64_t need):
        """Goes on when the read has its need, or when a version has this one. A node gets at least half of the timeout."""
        line, seconds = self.reader.line, (self.begun + self.deadline) / 2 - boottime()
        if self.path.loop is None:
            need = line.confirm(seconds) if need < 0 else line.wait_for(need, seconds)
            return self.leave("node_behind") if need < 0 else self.run(need, False, False)
        if not (line.ask(self.resume) if need < 0 else line.want(need, self.resume)):
            return self.leave("node_behind")
        if seconds < WAIT_SECONDS and self.timer is None:
            self.timer = self.path.loop.call_later(seconds, self.resume, NO_INDEX)

    def resume(self, int64_t need):
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
        if self.path.spent < HOLD_SECONDS and not self.path.backlog:
            return self.go_on(need)
        if not self.path.backlog:
            self.path.loop.call_soon(self.path.drain)
        self.path.backlog.append((self, need))

    cdef go_on(self, int64_t need):
        """Several reads go on in a row, so each error goes to its caller."""
        cdef double resumed = boottime()
        done, self.has_waited = self.done, True
        if done is None or done.done():
            return
        try:
            if need < 0 or self.reader.is_taken:
                return self.leave("node_behind" if need < 0 else "not_mapped")
            self.reader.is_taken = True
            try:
                self.run(need, False, False)
            finally:
                self.let_go()
        except BaseException as error:
            if ends_process(error):
                raise
            complete_raised(done, error)
        finally:
            self.path.spent += <double>boottime() - resumed

    cdef run(self, int64_t need, bint is_leased, bint is_pinned):
        seat, tracker = self.reader.seat, self.reader.key_tracker
        if not (is_pinned or seat.pin()):
            return self.leave("node_behind")
        cdef int64_t applied = seat.applied
        cdef ScanPin pin
        try:
            self.reader.facts.data = seat.facts
            tracker.begin(applied < need)
            outcomes = self.outcomes(seat, is_pinned)
            is_good = applied >= need or self.reader.line.board.allows(tracker, applied, need, is_leased)
            if is_good and outcomes and type(self.consistency) is ScanConsistency and not is_pinned:
                pin = ScanPin.__new__(ScanPin)
                pin.reader, pin.path, pin.group = self.reader, self.path, self.group
                self.consistency.pin, is_pinned = pin, True
        finally:
            if not is_pinned:
                seat.unpin()
        if outcomes is None:
            return self.leave("needs_node")
        if not outcomes:
            late = NotAvailable("the read did not end within its timeout, in this process. Give a slow query local=False")
            return complete_with(self.done, late)
        if is_good:
            return self.finish(outcomes, applied if is_leased else max(applied, need))
        if self.consistency == "stale" and self.consistency is not SEEN and not self.has_asked:
            return self.leave("node_behind")    # a wait may need the leader, which a stale read must not
        self.wait(need)

    cdef list outcomes(self, seat, bint is_pinned):
        """Returns the encoded outcome of each query, or None if the node must give them. After the timeout, there are none."""
        cdef Query query
        cdef list outcomes = []
        cdef Py_ssize_t size = 0
        cdef double left = self.deadline + <double>GRACE_SECONDS - boottime()
        machine = self.machine
        try:
            if machine.layout_changes != seat.layout_changes or machine.checksum != machine.attributes.checksum:
                machine.follow(seat)
            for query in self.queries:
                machine.limit.enforce(self.path.clock, min(left, <double>machine.time_limit))
                call = Permitted(query.data) if query.data.startswith(BUILT_IN_MARK) else query.data
                outcome = <bytes?>machine.answer(machine.root, (call,))[0]
                size += len(outcome)
                if (left := self.deadline + <double>GRACE_SECONDS - boottime()) <= 0:
                    return []
                needs_node = size > MOST_BYTES or self.reader.key_tracker.needs_node or outcome.find(WITHHELD_MARK) >= 0
                if needs_node and not is_pinned:        # no node has the rows that a scan has pinned here
                    return None
                outcomes.append(outcome)
        except PaxosError:      # a refusal; the exception of a query is an outcome. Another node may do better
            return None
        return outcomes

    cdef finish(self, list outcomes, int64_t instances):
        cdef LocalReadPath path = self.path
        group, route = self.group, path.link.router.route(self.target.name)
        position = group.moves, group.id, instances
        if route.seen is None or route.seen < position:
            route.seen = position
        if self.has_asked:
            group.fresh_at = max(<double>group.fresh_at, self.begun)
        self.target.id, self.target.moves = group.id, group.moves
        path.count("local")
        if path.loop is None or self.has_waited or self.begun < path.yield_at:
            self.answer(outcomes)
        else:
            path.loop.call_soon(self.answer, outcomes)
        if self.has_waited or self.begun >= path.yield_at:
            path.yield_at = <double>boottime() + HOLD_SECONDS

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
        if type(self.consistency) is ScanConsistency and self.consistency.pin is None:
            self.consistency.pin = False        # the node pins the rows of this scan
        left = max(self.deadline - <double>boottime(), 0) if self.has_waited or self.has_asked else self.deadline - self.begun
        self.path.count(reason)
        self.calls.read(done, self.queries, self.single, self.consistency, self.max_staleness, left, self.machine_id, False, True)
        return False
