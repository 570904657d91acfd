# cython: language_level=3
"""The simulated world for Python. _sim.pyi documents the methods."""
cimport cython
from libc.stdint cimport UINT32_MAX, UINT64_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memset

from paxos.native.engine._queues cimport queues_free, queues_init, queues_stop
from paxos.native.engine._old_copies cimport copies_answer, copies_hello
from paxos.native.protocol._bootstrap cimport (
    Bootstrap, HELLO_FRAME_BYTES, REFUSE_NONE, STATE_BOOTSTRAPPED, bootstrap_answered,
)
from paxos.native.engine._node_engine cimport NodeEngine
from paxos.native.protocol._membership cimport membership_alone, membership_index, votes
from paxos.native.log._log_writer cimport store_length
from paxos.native.engine._state cimport Host
from paxos.native.protocol._starts cimport starts_find
from paxos.native.protocol._types cimport Frame, NO_ROW, Start, bit, xzalloc
from paxos.testing._checker cimport Ledger, checker_acknowledged, checker_lost, checker_of
from paxos.testing._random cimport random_between, random_next
from paxos.testing._simdisk cimport (
    SimDataDir, TROUBLE_CRASH, TROUBLE_FULL, TROUBLE_READ, TROUBLE_SYNC, simdisk_flip, simdisk_put, simdisk_wipe,
)
from paxos.testing._wires cimport Wire
from paxos.testing._world cimport (
    EVENT_CALL, EVENT_DOWN, EVENT_RESUME, RUN_CALL, RUN_ENDED, RUN_FAILED, RUN_PYTHON, RUN_UNTIL, SimNode,
    World as CWorld, heap_push, python_blocked, world_addresses, world_ended, world_free, world_hello, world_host, world_init,
    world_local, world_run, world_stand, world_start, world_wake, world_woken,
)

from paxos.errors import NodeClosed

FRAME_NAMES = {
    1: "HELLO", 2: "REFUSE", 3: "BOOTSTRAP", 4: "BOOTSTRAP_OK", 5: "BOOTSTRAPPED", 16: "PREVOTE", 17: "PREVOTE_REPLY",
    18: "PREPARE", 19: "PROMISE_VALUE", 20: "PROMISE", 21: "REJECT", 22: "ACCEPT", 23: "ACCEPTED",
    24: "HEARTBEAT", 25: "HEARTBEAT_REPLY",
    26: "LEARN", 27: "LEARNED", 28: "FORWARD", 29: "FORWARD_REFUSED", 30: "LOG_TRUNCATED", 31: "PEER_MESSAGE", 7: "JOIN",
    8: "WELCOME", 9: "MEMBERS", 10: "STARTS", 11: "ALIVE", 12: "PROBE", 13: "RECEIPT", 36: "SLEEP",
    37: "ASK_SHARE", 38: "SHARE",
}

TROUBLES = (
    ("sync-fails", TROUBLE_SYNC), ("read-fails", TROUBLE_READ), ("disk-full", TROUBLE_FULL), ("kill", TROUBLE_CRASH),
)


class Violation(AssertionError):
    """A node has broken a rule that must always hold."""


cdef bint linked(CWorld *w, uint32_t index, uint32_t other) noexcept nogil:
    """Whether a node that starts now can exchange frames with another node."""
    return (w.nodes[other].host != NULL and not w.nodes[other].paused
            and not w.cut[other] & bit(index) and not w.cut[index] & bit(other))


cdef bint warned(CWorld *w, uint32_t index, uint32_t other) noexcept nogil:
    """Whether a member that starts now learns what another member knows about its log (see SimEngine.ask)."""
    cdef SimNode *a = &w.nodes[index]
    cdef SimNode *b = &w.nodes[other]
    return (linked(w, index, other) and not b.only_newer and (a.book[0][other] == other or a.book[1][other] == other)
            and (b.book[0][index] == index or b.book[1][index] == index))


cdef class World:
    def __cinit__(self, nodes, seed, first=None):
        if not 1 <= nodes <= 31:
            raise ValueError(f"a simulated cluster has 1 to 31 nodes, not {nodes}")
        if first is None:
            first = nodes
        if not 1 <= first <= nodes:
            raise ValueError(f"a cluster of {nodes} nodes cannot be bootstrapped by {first} of them")
        self.w = <CWorld *>xzalloc(sizeof(CWorld))
        world_init(self.w, nodes, seed & 0xFFFFFFFFFFFFFFFF, first)
        self.handles = [None] * self.w.process_count
        self.calls = {}
        self.configured = list(range(1, first + 1))

    def __dealloc__(self):
        if self.w != NULL:
            world_free(self.w)
            free(self.w)

    def close(self):
        for handle in self.handles:
            if handle is not None:
                (<SimEngine>handle).leave()
        for index in range(self.w.process_count):
            self.handles[index] = None
            simdisk_wipe(&self.w.nodes[index].disk)
        self.calls.clear()
        self.on_python = self.on_ended = None

    cdef SimNode *node(self, index) except NULL:
        if not 0 <= index < self.w.process_count:
            raise IndexError(f"there is no node with index {index} among {self.w.node_count}")
        return &self.w.nodes[index]

    # -- time

    @property
    def now(self):
        return self.w.now

    def call_at(self, int64_t at, call):
        self.next_call += 1
        self.calls[self.next_call] = call
        heap_push(self.w, at, EVENT_CALL, 0, 0, 0, NULL, self.next_call)

    def run(self, int64_t until, stop=None):
        cdef uint64_t which = 0
        cdef int end
        cdef CWorld *w = self.w
        while stop is None or not stop():
            world_woken(w)
            with nogil:
                end = world_run(w, until, &which)
            if end == RUN_UNTIL:
                return False
            if end == RUN_FAILED:
                raise Violation(self.w.checker.why.decode())
            if end == RUN_PYTHON:
                self.on_python(which)
                if self.w.nodes[which].host != NULL and self.w.nodes[which].disk.dead:
                    self.ended(which)       # the process ended while its Python code used the disk
            elif end == RUN_CALL:
                call = self.calls.pop(which, None)
                if call is not None:
                    call()
            else:
                self.ended(which)
        return True

    # -- nodes

    cdef ended(self, index):
        """Frees the memory of an ended process. After a loss of power, the disk also loses unsynced data."""
        cdef SimNode *n = self.node(index)
        handle = self.handles[index]
        self.handles[index] = None
        (<SimEngine>handle).leave()
        world_ended(n, n.disk.dead and n.disk.loses_power)
        self.on_ended(index)

    def crash(self, index, *, bint power=False, int64_t within=-1):
        cdef SimNode *n = self.node(index)
        n.disk.loses_power = power
        if within >= 0:
            n.disk.dies_in = within
            return
        n.disk.dead = True
        if self.handles[index] is not None:
            self.ended(index)

    def votes(self, index):
        cdef SimNode *n = self.node(index)
        return n.host != NULL and n.host.groups[0].replica != NULL and votes(n.host.groups[0].replica)

    def incarnation(self, index):
        return self.node(index).inc_hi, self.node(index).inc_lo

    def end(self, index):
        cdef SimNode *n = self.node(index)
        why = None if n.failure == NULL else n.failure.decode()
        return why, tuple([kind for kind, trouble in TROUBLES if n.disk.ended_with & trouble])

    def run_number(self, index):
        return self.node(index).run_number

    def pause(self, index, int64_t duration):
        cdef SimNode *n = self.node(index)
        if n.host != NULL and not n.paused:
            n.paused = True
            heap_push(self.w, self.w.now + duration, EVENT_RESUME, index, 0, n.run_number, NULL, 0)

    def pause_python(self, index, bint paused):
        cdef SimNode *n = self.node(index)
        n.python_paused = paused
        world_wake(n)

    def take_time(self, index, int64_t duration):
        cdef SimNode *n = self.node(index)
        if n.host == NULL:
            return
        n.busy_until = max(n.busy_until, self.w.now) + duration
        n.busy_group = n.host.queues.working
        if n.held_until == 0 or self.w.now < n.held_until:      # else the proposals of earlier work are overdue
            n.held_until = n.busy_until
        world_wake(n)

    def must_wait(self, index):
        cdef SimNode *n = self.node(index)
        if python_blocked(n):
            n.python_waits = True
        return n.python_waits

    def stand(self, index, uint32_t group=0):
        if world_stand(self.node(index), group) == RUN_ENDED:
            self.ended(index)

    def clock(self, index, *, ppm=None, int64_t jump=0):
        cdef SimNode *n = self.node(index)
        if jump < 0:
            raise ValueError("the clock of a node never goes back")
        n.clock_base = world_local(n) + jump
        n.clock_since = self.w.now
        if ppm is not None:
            n.clock_ppm = ppm
        n.timer_at = 0
        world_wake(n)

    def disk(self, index, *, low=None, high=None, hang=None, fails=None, full=None, free_bytes=0, direct=None,
             read_fails=None, directory_fails=None):
        cdef SimNode *n = self.node(index)
        if low is not None:
            n.disk_low = low
        if high is not None:
            n.disk_high = high
        if hang is not None:
            n.disk_hangs_until = self.w.now + hang
        if fails is not None:
            n.disk.fails = fails
        if directory_fails is not None:
            n.disk.directory_fails = directory_fails
        if full is not None:
            n.disk.full, n.disk.free_bytes = full, free_bytes
        if read_fails is not None:
            n.disk.read_fails = read_fails
        if direct is not None:
            n.disk.refuses_direct = not direct

    def flip(self, index, uint64_t within=0):
        cdef SimNode *n = self.node(index)
        cdef uint64_t last = n.last_write >> 32, end = n.last_write & 0xFFFFFFFF
        cdef uint64_t segment, offset
        if last == 0 or n.host == NULL or n.host.store.writer.segment != last:
            return None
        segment = within if within else <uint64_t>random_between(&n.disk.random, 1, <int64_t>last)
        if segment < n.host.store.writer.oldest:
            return None
        if segment < last:
            end = store_length(n.host.store, segment)
        offset = <uint64_t>random_between(&n.disk.random, 0, <int64_t>end - 1)
        if simdisk_flip(&n.disk, segment, offset, <int>(random_next(&n.disk.random) % 8)) != 0:
            return None
        return segment, offset

    def spare(self, index):
        cdef SimEngine handle = self.handles[index]
        if handle is not None and not self.node(index).writing:
            handle.log.make_spare()

    # -- the network

    def link(self, source, target, int64_t delay, int64_t rate, double loss):
        cdef uint32_t i, peer = self.node(target).id - 1
        cdef SimNode *n
        for i in range(self.w.process_count):
            n = &self.w.nodes[i]
            if n.wires == NULL:
                n.wires = <Wire *>xzalloc(self.w.node_count * sizeof(Wire))
            if n.id == source + 1:
                n.wires[peer].delay, n.wires[peer].rate, n.wires[peer].loss = delay, rate, loss

    def carried(self, source, target):
        cdef SimNode *n = self.node(source)
        return 0 if n.wires == NULL else n.wires[self.node(target).id - 1].carried

    def picky(self, shares):
        cdef int i
        memset(self.w.picky, 0, sizeof(self.w.picky))
        for i, share in shares.items():
            self.w.picky[i & 31] = share

    def reset(self, source, target):
        cdef SimNode *n = self.node(source)
        self.node(target)
        heap_push(self.w, self.w.now, EVENT_DOWN, source, target, n.run_number, NULL, 0)

    def disable_checker(self):
        self.w.checker.off = True

    def sleepy(self, double share, int64_t longest):
        self.w.sleepy, self.w.sleepy_ns = share, longest

    def wipe(self, index):
        cdef SimNode *n = self.node(index)
        if n.host != NULL:
            raise RuntimeError("the disk of a running node cannot be taken away")
        simdisk_wipe(&n.disk)

    def network(self, *, delay=None, loss=None, duplicate=None, corrupt=None, late=None):
        if delay is not None:
            self.w.delay_low, self.w.delay_high = delay
        if loss is not None:
            self.w.loss = loss
        if duplicate is not None:
            self.w.duplicate = duplicate
        if corrupt is not None:
            self.w.corrupt = corrupt
        if late is not None:
            self.w.late, self.w.late_ns = late

    def snapshot(self, index):
        cdef SimNode *n = self.node(index)
        cdef size_t i
        cdef const Ledger *l = &self.w.checker.ledgers[n.index]
        if n.host == NULL:
            raise RuntimeError(f"node {index + 1} does not run")
        return n.host.store.writer.durable, [
            (n.disk.files[i].name.decode(), (<const char *>n.disk.files[i].data)[:n.disk.files[i].size])
            for i in range(n.disk.file_count) if n.disk.files[i].linked], (
                l.own_hi, l.own_lo, l.token_hi, l.token_lo)

    def restore(self, index, snapshot):
        cdef Ledger *l = &self.w.checker.ledgers[index]
        self.wipe(index)
        if not self.node(index).copy and (l.own_hi, l.own_lo, l.token_hi, l.token_lo) != snapshot[2]:
            # The snapshot is from an earlier incarnation of this node, or from before the node joined the cluster. Other nodes
            # may have seen higher restart counts and log positions than this disk holds, so the checker must ignore both.
            l.own_hi, l.own_lo, l.token_hi, l.token_lo = snapshot[2]
            l.restart_count, l.durable = UINT32_MAX, UINT64_MAX
        for name, data in snapshot[1]:
            simdisk_put(&self.node(index).disk, name.encode(), data, len(data))

    def known_position(self, index, members):
        cdef SimNode *n = self.node(index)
        cdef SimNode *other
        cdef const Start *row
        cdef uint32_t i
        cdef uint64_t highest = 0
        for i in range(self.w.node_count):
            other = &self.w.nodes[i]
            if i != n.index and i + 1 in members and warned(self.w, n.index, i):
                row = starts_find(&other.host.bootstrap.starts, n.index + 1, n.inc_hi, n.inc_lo)
                if row != NULL:
                    highest = max(highest, row.position)
        return highest

    def folder(self, index):
        cdef SimNode *n = self.node(index)
        cdef SimDataDir folder = SimDataDir.__new__(SimDataDir)
        if n.host != NULL:
            raise RuntimeError(f"node {index + 1} runs, so its disk is in use")
        folder.sim = &n.disk
        folder.owner = self
        folder.__init__(f"node{index + 1}")
        return folder

    def addresses(self, index, wrong=None, *, bint members=True):
        cdef SimNode *n = self.node(index)
        cdef SimNode *target
        world_addresses(n)
        for node, machine in (wrong or {}).items():
            target = self.node(machine)
            n.book[1][node - 1] = target.index
            if not members:
                n.book[0][node - 1] = target.index

    def release(self, index, *, bint newer, bint only):
        cdef SimNode *n = self.node(index)
        n.newer, n.only_newer = newer, only

    def cut(self, source, target):
        self.node(source)
        self.node(target)
        self.w.cut[source] |= bit(target)

    def heal(self):
        memset(self.w.cut, 0, sizeof(self.w.cut))

    def cuts(self):
        cdef uint32_t i
        return sum([(<object>self.w.cut[i]).bit_count() for i in range(self.w.node_count)])

    # -- results of the run

    def acknowledged(self, uint64_t instance, uint32_t group=0):
        checker_acknowledged(checker_of(&self.w.checker, group), instance)

    @property
    def chosen(self):
        return self.w.checker.chosen_count

    @property
    def ballots(self):
        return self.w.checker.ballots

    @property
    def hash(self):
        return self.w.hash

    def counts(self):
        cdef uint32_t i
        return {
            "events": self.w.events,
            "lost": self.w.lost, "duplicated": self.w.duplicated, "corrupted": self.w.corrupted,
            "late": self.w.late_count, "silenced": self.w.silenced, "leased": self.w.leased,
            "refused": self.w.refused, "astray": self.w.astray, "unasked": self.w.unasked, "overlapped": self.w.overlapped,
            "syncs": sum([self.w.nodes[i].disk.synced for i in range(self.w.node_count)]),
            "torn": sum([self.w.nodes[i].disk.torn for i in range(self.w.node_count)]),
            "dropped": sum([self.w.nodes[i].disk.dropped for i in range(self.w.node_count)]),
        }

    def record(self):
        self.w.recording = True

    def timeline(self):
        cdef size_t i
        return [(self.w.timeline[i].since, self.w.timeline[i].at, self.w.timeline[i].kind, self.w.timeline[i].node,
                 self.w.timeline[i].other, self.w.timeline[i].a, self.w.timeline[i].b)
                for i in range(self.w.timeline_count)]


@cython.no_gc_clear                 # keeps the world alive until the log on its disk is closed
cdef class SimEngine(NodeEngine):
    def __cinit__(self):
        self.host = <Host *>xzalloc(sizeof(Host))
        if queues_init(&self.host.queues, False) != 0:
            raise OSError("cannot create a mutex")

    def __init__(self, World world not None, index, *, batch_bytes=1 << 16, max_value=1 << 16, segment_size=1 << 18,
                 log_budget=1 << 22, quarantine=True, bint auto_init=True, **options):
        cdef SimNode *n = world.node(index)
        folder = world.folder(index)
        self.world = world
        n.configured = sum([bit(node - 1) for node in {*world.configured} - {n.id}])
        world_host(n, self.host)
        self._configure(n.id, {*world.configured, n.id}, batch_bytes=batch_bytes, max_value=max_value,
                        segment_size=segment_size, log_budget=log_budget, **options)
        try:
            self.recover(folder, segment_size, True, bool(quarantine), random_next(&world.w.random),
                         random_next(&world.w.random), random_next(&world.w.random) * <uint64_t>auto_init)
            self.ask(n)
            self.refuse_outgrown()
            if self.host.old_copy_reason[0]:
                self.close_old_copy()
                self.recover(folder, segment_size, True, bool(quarantine), random_next(&world.w.random),
                             random_next(&world.w.random), random_next(&world.w.random) * <uint64_t>auto_init)
            if n.inc_hi != self.log.incarnation_hi or n.inc_lo != self.log.incarnation_lo:
                if (n.inc_hi or n.inc_lo) and not n.copy:
                    checker_lost(&world.w.checker, n.index, n.inc_hi, n.inc_lo)
                n.inc_hi, n.inc_lo = self.log.incarnation_hi, self.log.incarnation_lo
        except BaseException:
            self.leave()
            world_ended(n, n.disk.dead and n.disk.loses_power)
            raise
        self.sim = n

    def free_at(self):
        return max(self.world.w.now, 0 if self.sim == NULL else self.sim.busy_until)

    cdef void ask(self, SimNode *n) noexcept:
        """Gets the HELLO of all members that this node can reach, as native_ask does in production.

        If this node is the only voter, it also asks the non-members that are listed in cluster=.
        """
        cdef uint8_t hello[HELLO_FRAME_BYTES]
        cdef Bootstrap *f = &self.host.bootstrap
        cdef bint non_member
        cdef CWorld *w = self.world.w
        cdef SimNode *other
        cdef uint32_t i, which
        if self.host.restart_count == 1:
            return
        for i in range(w.node_count):
            non_member = membership_index(&f.members, i + 1) == NO_ROW
            if non_member and (f.state != STATE_BOOTSTRAPPED or not membership_alone(self.host.groups[0].replica)
                             or not n.configured & bit(i)):
                continue
            for which in range(2):
                other = &w.nodes[n.book[which][i]]
                if i == n.id - 1 or not linked(w, n.index, other.index) or (which and n.book[0][i] == other.index):
                    continue
                world_hello(other, n.id, hello)
                if (<const Frame *>hello).sender != i + 1 or bootstrap_answered(
                        &self.host.bootstrap, <const Frame *>hello) != REFUSE_NONE:
                    continue                # another node answers at this address, or a release without a common version
                copies_answer(self.host, <const Frame *>hello)
                if not non_member and (other.book[0][n.id - 1] == n.index or other.book[1][n.id - 1] == n.index):
                    copies_hello(self.host, <const Frame *>hello)

    def __dealloc__(self):
        if self.host != NULL:
            self.release()
            queues_free(&self.host.queues)
            free(self.host)
            self.host = NULL

    def start(self, int64_t applied):
        cdef int end
        if self.sim == NULL or self.sim.host != NULL:
            raise RuntimeError("a node can be started only once")
        chain = self.set_applied(applied)
        self.sim.host = self.host
        self.world.handles[self.sim.index] = self
        end = world_start(self.sim)
        if end == RUN_ENDED:
            self.world.ended(self.sim.index)
        return chain

    def leave(self):
        """Frees the memory of the ended process."""
        if self.sim != NULL:
            self.sim.host = NULL
        self.stopped = True
        self.sim = NULL
        self.release()

    def stop(self):
        if self.sim != NULL and not self.stopped:
            queues_stop(&self.host.queues)

    cpdef ensure_process(self):
        if self.stopped:
            raise NodeClosed("the process of this node has ended")
