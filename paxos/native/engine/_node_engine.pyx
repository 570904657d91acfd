# cython: language_level=3
"""The calls from Python to the engine: NodeEngine for the whole node, and GroupEngine for one group.

NodeEngine also checks the options, opens the log, and replays the log. The real and the simulated engine derive from it.

The engine has its own thread, so most methods only queue a *chunk* (the values of one call) or an *order* (any other request),
or read the status that the engine has published; see _queues. OrderType in _queues.pxd explains the arguments of each order.
Group 0, the *first group*, exists on every node. _node_engine.pyi describes the methods.
"""
import logging

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset
from paxos.native.engine._groups cimport groups_add
from paxos.native.engine._histogram cimport shared_get, shared_set
from paxos.native.engine._ids cimport Ids
from paxos.native.engine._meter cimport Meter, histogram_read
from paxos.native.engine._queues cimport (
    GroupQueue, GroupStatus, ORDER_ABSTAIN, ORDER_ALLOW_LEADING, ORDER_CHAIN, ORDER_CHANGE, ORDER_CHECKPOINT,
    ORDER_CORRUPT_SEGMENT, ORDER_DELIVER, ORDER_FORMER_MEMBERS, ORDER_GROUP_DROP, ORDER_GROUP_MAKE, ORDER_INSTALL,
    ORDER_LEASE, ORDER_MEMBERS, ORDER_OFFER, ORDER_MARKS, ORDER_PEER_MESSAGE, ORDER_PROMOTE_ONLY, ORDER_READ,
    ORDER_STOP_VOTING, ORDER_TIMESTAMPS, ORDER_TRANSFER, ORDER_TRIM_LOG, ORDER_WALL, REASON_COUNT, Status, clock_now,
    queues_add, queues_alive, queues_disk_full, queues_forget, queues_gather, queues_group, queues_leased, queues_members,
    queues_membership, queues_order, queues_poke, queues_note_turn, queues_remove, queues_share_lease, queues_status,
)
from paxos.native.protocol._bootstrap cimport STATE_BOOTSTRAPPED, STATE_EMPTY, bootstrap_init
from paxos.native.log._log_format cimport SEGMENT_FOR_ANY_BYTES, SEGMENT_MAX_BYTES, SEGMENT_MIN_BYTES, RecordRef
from paxos.native.protocol._membership cimport MEMBERSHIP_MAX_BYTES, membership_index, membership_read, membership_rows
from paxos.native.engine._round cimport host_free, host_restore, host_restore_first, host_restored
from paxos.native.log._data_dir cimport DataDir
from paxos.native.log._segments cimport LogStore
from paxos.native.engine._receiver cimport Callers, receive_events
from paxos.native.engine._state cimport Host, HostedGroup, LinkStatistics, next_read_token
from paxos.native.log._log_writer cimport index_chain
from paxos.native.protocol._starts cimport starts_own
from paxos.native.engine._pending_proposals cimport (
    proposals_admit, proposals_drain, proposals_queue, proposals_submit, proposals_submit_one,
    proposals_submit_write_set,
)
from paxos.native.protocol._types cimport (
    ALPHA, WINDOW_CHUNKS, ChunkHead, GROUP_ID_MAX, MAX_MEMBERS, Membership, MembershipHead, NO_ROW, ROUND_MAX, Value,
    REQUEST_ID, RequestHead, popcount, value_new, xalloc,
)

from paxos.native.engine.engine_status import EngineLink, EngineStatus, Recovered
from paxos.native.engine._replay import voters_in
from paxos.native.engine.known_members import Others, decide, newest, others_of, save
from paxos.native.log.quarantine_mark import NO_WRONG_INSTANCE, distrusted, mark, set_aside
from paxos.native.log._log_tail import LogTail
from paxos.native.log._scrub import SegmentScrub
from paxos.errors import ConfigError, CorruptLog, DiskFull, NodeClosed, NotAvailable, Overloaded, StorageError

logger = logging.getLogger("paxos")

cdef tuple ROLES = ("follower", "pre-candidate", "preparing", "leader")
cdef tuple REASON_NAMES = (
    "magic", "version", "length", "crc", "type", "body", "not_for_me", "other_cluster", "not_member",
    "other_incarnation", "other_config", "no_common_version", "old_copy", "no_hello", "sender", "not_admitted",
    "direction", "group", "too_many", "piece", "tls",
)
if len(REASON_NAMES) != REASON_COUNT:
    raise ImportError("paxos: the number of refusal reasons differs from the number of their names")

cdef enum:
    VALUE_MAX_BYTES = 67108864      # maximum bytes of a value. The option max_value of a node may be lower
    FRAME_OVERHEAD_BYTES = 1114112  # a frame may exceed the largest value by this much: 1 MiB of values, and headers
    PEER_MESSAGE_MAX_BYTES = 1110016  # maximum bytes in one call of send(). Every node accepts a frame of this size
    RECORD_OVERHEAD_BYTES = 65536   # a segment is larger than the largest record by at least this many bytes


cdef int in_bounds(str name, object value, object low, object high) except -1:
    if not isinstance(value, int) or isinstance(value, bool) or not low <= value <= high:
        raise ConfigError(f"{name} must be a whole number from {low} to {high}, not {value!r}")
    return 0


cdef Value *value_of(bytes data) except NULL:
    cdef Value *value = value_new(0, 0, <uint32_t>len(data))
    memcpy(value.data, <const char *>data, len(data))
    return value


cdef str hex_id(uint64_t high, uint64_t low):
    return f"{high:016x}{low:016x}"


cdef dict peers_in(const Status *s, uint32_t own):
    cdef uint32_t i
    return {s.nodes[i]: bool(s.connected >> i & 1) for i in range(s.members) if s.nodes[i] not in (0, own)}


cdef class NodeEngine:
    """See the stub _node_engine.pyi for a description of the methods."""

    def __cinit__(self):
        self.poked = set()

    def _configure(self, node_id, nodes, *, window=8, batch_bytes=1 << 20, batch_values=4096, heartbeat_ns=50_000_000,
                   election_min_ns=300_000_000, election_max_ns=600_000_000, stuck_limit_ns=15_000_000_000,
                   max_value=10 << 20, segment_size=16 << 20, least_segment=1 << 20, max_pending=16384,
                   max_pending_bytes=128 << 20,
                   log_budget=1 << 30, log_hold=0, priority=1, max_wait_ns=0, follow=()):
        """Checks the options and copies them into the host. Raises ConfigError if an option is not valid."""
        cdef Host *h = self.host
        cdef uint64_t largest
        in_bounds("node_id", node_id, 1, 0xFFFFFFFE)
        in_bounds("window", window, 1, ALPHA)
        in_bounds("batch_bytes", batch_bytes, 1, 1 << 30)
        in_bounds("batch_values", batch_values, 1, 1 << 24)
        in_bounds("heartbeat_ns", heartbeat_ns, 1_000_000, 60_000_000_000)
        in_bounds("election_min_ns", election_min_ns, 2 * heartbeat_ns, 600_000_000_000)
        in_bounds("election_max_ns", election_max_ns, election_min_ns + 1, 1_200_000_000_000)
        in_bounds("stuck_limit_ns", stuck_limit_ns, 100_000_000, 1 << 62)
        in_bounds("max_value", max_value, 1, VALUE_MAX_BYTES)
        in_bounds("max_pending", max_pending, 1, WINDOW_CHUNKS - 2)
        in_bounds("max_pending_bytes", max_pending_bytes, 1, 1 << 40)
        in_bounds("log_budget", log_budget, 1, 1 << 62)
        in_bounds("log_hold", log_hold, 0, 1 << 62)
        h.budget = log_budget
        h.hold = log_hold
        if not 1 <= len(nodes) <= MAX_MEMBERS:
            raise ConfigError(f"a cluster has 1 to {MAX_MEMBERS} nodes, not {len(nodes)}")
        if node_id not in nodes:
            raise ConfigError(f"cluster= does not name node {node_id} itself, only {sorted(nodes)}")
        largest = max(batch_bytes, max_value + 4) + sizeof(ChunkHead)
        in_bounds("segment_size", segment_size, SEGMENT_MIN_BYTES, SEGMENT_MAX_BYTES)
        in_bounds("least_segment", least_segment, 0, 1 << 40)
        self.least_segment = max(min(least_segment, segment_size), largest + RECORD_OVERHEAD_BYTES)
        memset(&self.host.configured, 0, sizeof(Membership))
        for node in sorted(nodes):
            in_bounds("a node id", node, 1, 0xFFFFFFFE)
            self.host.configured.members[self.host.configured.count].node = node
            self.host.configured.count += 1
        h.options.node = node_id
        h.options.window = window
        h.options.batch_bytes = batch_bytes
        h.options.batch_values = batch_values
        h.options.heartbeat = heartbeat_ns
        h.options.election_min = election_min_ns
        h.options.election_max = election_max_ns
        h.options.resend = 2 * heartbeat_ns
        h.options.priority = priority + 1 if priority else 0        # shifted by one: 1 is reserved for a troubled node
        for node in follow:
            h.options.follow[h.options.follow_count] = node
            h.options.follow_count += 1
        h.options.queue_bytes = max_pending_bytes
        # max_value and batch_bytes limit only what is proposed at this node. The other nodes may have higher limits, and
        # this node must learn their values, too.
        h.options.max_frame = <uint32_t>(VALUE_MAX_BYTES + 4 + sizeof(ChunkHead) + FRAME_OVERHEAD_BYTES)
        h.queues.node = node_id
        h.queues.max_pending = max_pending
        h.queues.max_pending_bytes = max_pending_bytes
        h.queues.max_value = max_value
        h.queues.max_chunk = largest - sizeof(ChunkHead)
        h.queues.first.admission.max_wait = max_wait_ns
        h.stuck_limit = stuck_limit_ns
        h.may_lead = True

    cdef int recover(self, object directory, object segment_size, bint direct, bint quarantine, uint64_t seed,
                     uint64_t fresh_hi, uint64_t fresh_lo) except -1:
        """Opens and replays the log. Moves a corrupt or distrusted log to the quarantine, and begins an empty one.

        It raises CorruptLog instead if `quarantine` is off, or if the other voters could not readmit this node without its vote.
        """
        cdef Host *h = self.host
        cdef bint unused = False        # true if the log belongs to no cluster, and so holds no data
        folder = directory if isinstance(directory, DataDir) else DataDir(directory)
        try:
            self.open_log(folder, segment_size, direct)
            marked = distrusted(self.log.files())
            if marked is not None:
                self.replay(seed, fresh_hi, fresh_lo)
                unused = h.bootstrap.state == STATE_EMPTY
                raise CorruptLog(marked[1])
            self.replay(seed, fresh_hi, fresh_lo)
            return 0
        except CorruptLog as error:
            why = str(error)
            if self.log is not None:
                self.log.close()
                self.log = None
            h.store = NULL
            host_free(h)
            h.pruning = False
            h.bootstrap_segment = h.starts_segment = 0
            try:
                others = others_of(folder, h.options.node)
            finally:
                folder.close()
            if others is not Others.MAJORITY and not unused:
                raise CorruptLog(f"{why}. Nothing was changed on disk: {others.value}") from error
            if not quarantine:
                raise CorruptLog(f"{why}. Nothing was changed on disk; with the option self_repair=True the node sets the "
                                 "log aside, and recovers from the other nodes") from error
        try:
            self.put_aside(folder, why)
        except OSError as error:
            raise StorageError(f"{why}. The log could not be set aside: {error}") from error
        self.corruption = why
        self.open_log(folder, segment_size, direct)
        self.replay(seed, fresh_hi, fresh_lo)
        return 0

    cdef int close_old_copy(self) except -1:
        """Marks the log as an old copy and closes it (rule 31). The next call of recover() sets the log aside."""
        cdef Host *h = self.host
        # An old copy is stale, not wrong: all values in its log were chosen, so its checkpoints stay valid.
        mark(self.log.files(), NO_WRONG_INSTANCE, h.old_copy_reason.decode())
        self.release()
        h.old_copy_reason[0] = 0
        h.greeted_by = 0
        h.pruning = False
        h.bootstrap_segment = h.starts_segment = 0
        return 0

    cdef int refuse_outgrown(self) except -1:
        """Refuses to start if the cluster has grown without this data directory (rule 31).

        The node that reported newer members may itself run on a copy. Only an operator can tell, so nothing changes on disk.
        """
        if self.host.outgrown:
            raise CorruptLog(
                f"{self.directory} names this node as the only voter, but node {self.host.outgrown} has newer members of the "
                "same cluster. So this data directory is an old copy from before the cluster grew, and this node would "
                "take writes that the others never get. Nothing was changed on disk. If the other nodes are your cluster, "
                "let a node with a new id take the place of this one: `paxos member replace`. If they are only copies, or "
                "do not work without this node, remove them from cluster=. Keep this directory in both cases")
        return 0

    cdef int put_aside(self, DataDir folder, str why) except -1:
        """Moves the corrupt log into the quarantine. Then removes the marker that distrust() has written.

        Saves the members first: the log may hold the only copy, and the next start needs them even if the quarantine is gone.
        """
        folder.open()
        try:
            save(folder)
            self.quarantined = folder.quarantine(why)
            set_aside(folder.files())
        finally:
            folder.close()
        return 0

    cdef int open_log(self, object directory, object segment_size, bint direct) except -1:
        cdef uint64_t largest = self.host.queues.max_chunk + sizeof(ChunkHead) + RECORD_OVERHEAD_BYTES
        # The option segment_size limits only how far segments grow. Other nodes may have higher limits, and this log must hold
        # their values, too.
        self.log = LogStore(directory, self.host.options.node, segment_size=max(segment_size, SEGMENT_FOR_ANY_BYTES),
                            longest=max(segment_size, largest), least=self.least_segment, direct=direct)
        present_size = self.log.store.writer.segment_size
        if present_size < largest:
            # Only a tool can create segments this small. Refuse them: a record too large for a segment would terminate this
            # process, and every other node that receives the record and has segments of this size.
            raise ConfigError(f"the log in {directory} has segments of {present_size} bytes, and this size cannot change. Such "
                              f"segments hold values of {present_size - RECORD_OVERHEAD_BYTES - sizeof(ChunkHead) - 4} "
                              "bytes at most: "
                              "lower max_value and tuning.batch_bytes to this number")
        self.log_mode = self.log.mode
        self.directory = self.log.directory
        self.segment_bytes = present_size
        return 0

    cdef int replay(self, uint64_t seed, uint64_t fresh_hi, uint64_t fresh_lo) except -1:
        cdef Host *h = self.host
        cdef HostedGroup *g
        cdef size_t n
        h.store = self.log.store
        h.restart_count = self.log.restart_count
        h.queues.oldest_segment = h.store.writer.oldest
        h.queues.restart_count = self.log.restart_count
        h.queues.inc_hi = self.log.incarnation_hi
        h.queues.inc_lo = self.log.incarnation_lo
        h.seed = seed
        queues_forget(&h.queues)        # a log that was set aside may have had other groups, and belonged to a cluster
        h.queues.status.bootstrapped = False
        groups_add(h, 0).delivers = True
        bootstrap_init(&h.bootstrap, h.options.node, self.log.incarnation_hi, self.log.incarnation_lo, h.restart_count,
                       &self.host.configured, fresh_hi, fresh_lo, self.log._folder.lived())
        # Read the log three times: for the bootstrap, for the newest RECORD_BASE of each group, and for all records.
        for n in range(self.log.record_count):
            self.restore_one(n, &self.log.records[n], 0)
        for n in range(self.log.record_count):
            self.restore_one(self.log.record_count - 1 - n, &self.log.records[self.log.record_count - 1 - n], 1)
        for n in range(self.log.record_count):
            self.restore_one(n, &self.log.records[n], 2)
        self.log.release_replay()
        if h.bootstrap.state == STATE_EMPTY and h.bootstrap.lost:
            self.log_is_gone()
            bootstrap_init(&h.bootstrap, h.options.node, self.log.incarnation_hi, self.log.incarnation_lo,
                           h.restart_count, &self.host.configured, fresh_hi, fresh_lo, True)
        starts_own(&h.bootstrap.starts, &self.log.start)
        h.starts_segment = h.store.writer.segment
        h.bootstrap.starts.unlogged = True
        host_restored(h)
        for n in range(h.group_count):
            g = h.groups[n]
            if g.replica != NULL and g.replica.promised.round > ROUND_MAX:
                # This promise is binding, so the node can vote again only as a new incarnation (rule 10).
                raise CorruptLog(f"the log in {self.log.directory} has promised a ballot of round "
                                 f"{g.replica.promised.round}. No cluster ever reaches this round: a forged message or "
                                 "corrupt memory has caused it")
        if h.bootstrap.state == STATE_BOOTSTRAPPED:
            self.host.configured = h.bootstrap.members       # the members in the log replace the members in the options
        return 0

    cdef int log_is_gone(self) except -1:
        """Handles a data directory that contains traces of an earlier run, but no log (rule 9).

        If the other nodes can readmit this node, it dials their last known addresses, because ``cluster=`` may not list those
        nodes.
        """
        cdef Membership m
        cdef uint32_t i
        cdef bytes table = newest(self.log._folder)
        others = decide(self.host.options.node, None if table is None else voters_in(table)[1])
        if others is Others.UNKNOWN and self.host.configured.count > 1:
            # This node will not bootstrap a new cluster, so it is safe to dial the nodes in cluster=.
            logger.warning("the log in %s is gone. This node asks the other nodes in cluster= to take it in again. If "
                           "they do not know it: %s", self.log.directory, others.value)
            return 0
        if others is not Others.MAJORITY:
            raise StorageError(f"the log in {self.log.directory} is gone, but other files of this node are there. "
                               f"The node bootstraps no new cluster: {others.value}")
        memset(&m, 0, sizeof(Membership))
        membership_read(&m, <const uint8_t *><const char *>table, len(table))
        if membership_index(&m, self.host.options.node) == NO_ROW:
            return 0                    # this node was removed, and only cluster= can say where it belongs now
        memset(&self.host.configured, 0, sizeof(Membership))
        for i in range(m.count):
            if m.members[i].node != 0:
                self.host.configured.members[self.host.configured.count].node = m.members[i].node
                memcpy(self.host.configured.address[self.host.configured.count], m.address[i], sizeof(m.address[i]))
                self.host.configured.count += 1
        return 0

    cdef int restore_one(self, size_t n, const RecordRef *r, int reading) except -1:
        """Restores one record. `reading` is the pass of replay(): 0 bootstrap, 1 newest RECORD_BASE, 2 all other records."""
        cdef int bad
        if reading == 2:
            bad = host_restore(self.host, r.type, r.group, r.instance, r.body, r.size, r.position)
        else:
            bad = host_restore_first(self.host, r.type, r.group, r.instance, r.body, r.size, r.position, reading == 1)
        if bad:
            raise CorruptLog(
                f"the log in {self.log.directory} contradicts itself: the record at position {r.position} "
                f"(type {r.type}, instance {r.instance}) does not fit the records before it")
        return 0

    cdef object set_applied(self, int64_t applied):
        if applied < -1:
            raise ValueError("applied must be -1, or the last instance that the state machine has applied")
        self.host.queues.last_drain = clock_now(&self.host.queues.clock)
        self.host.groups[0].cursor = <uint64_t>(applied + 1)
        return index_chain(&self.host.groups[0].index, <uint64_t>applied) if applied >= 0 else 0

    cdef void release(self) noexcept:
        host_free(self.host)
        if self.log is not None:
            log = self.log
            self.log = None
            self.host.store = NULL
            log.close()

    def __reduce__(self):
        raise TypeError("an Engine cannot be copied or pickled: it is a thread, sockets and a log")

    def now(self):
        return clock_now(&self.host.queues.clock)

    cdef int ensure_open(self) except -1:
        if self.stopped:
            raise NodeClosed("this node has been closed")
        return 0

    cpdef ensure_process(self):
        pass

    # -- groups

    def group(self, uint32_t id):
        cdef GroupEngine group
        if queues_group(&self.host.queues, id) == NULL:
            raise ConfigError(f"this node has no group {id}")
        group = GroupEngine.__new__(GroupEngine)
        group.node = self
        group.id = id
        group.host = self.host
        return group

    def group_ids(self):
        cdef const Ids *ids = &self.host.queues.others
        return sorted([ids.ids[i] for i in range(ids.capacity) if ids.ids[i] != 0])

    def make_group(self, uint32_t id, bytes membership not None):
        cdef Membership m
        cdef Status s
        cdef uint32_t i
        cdef uint8_t *table
        self.ensure_open()
        in_bounds("the id of a group", id, 1, GROUP_ID_MAX)
        queues_status(&self.host.queues, 0, &s)
        if not s.bootstrapped:
            raise NotAvailable(f"group {id} cannot be made here before the cluster is bootstrapped")
        memset(&m, 0, sizeof(Membership))
        # In a first membership all members vote, and the log has not chosen any change or leader yet.
        if (membership_read(&m, <const uint8_t *><const char *>membership, len(membership)) != 0 or m.version != 1
                or m.voters != m.present or m.before != m.voters or m.in_force or m.as_of or m.leader_as_of):
            raise ConfigError(f"these bytes are not the first membership of group {id}")
        for i in range(m.count):
            if m.members[i].inc_hi == 0 and m.members[i].inc_lo == 0:
                raise ConfigError(f"the first membership of group {id} lacks the incarnation of a node")
        if queues_add(&self.host.queues, id):
            table = <uint8_t *>xalloc(len(membership))
            memcpy(table, <const char *>membership, len(membership))
            queues_members(&self.host.queues, id, table, len(membership))
            queues_order(&self.host.queues, id, ORDER_GROUP_MAKE, 0, 0, 0, value_of(membership))

    def drop_group(self, uint32_t id):
        self.ensure_open()
        in_bounds("the id of a group", id, 1, GROUP_ID_MAX)
        queues_remove(&self.host.queues, id)
        queues_order(&self.host.queues, id, ORDER_GROUP_DROP, 0, 0, 0, NULL)

    def dropped_up_to(self):
        return self.host.dropped[0].last if self.host.dropped_count and self.host.dropped[0].first == 1 else 0

    # -- events

    cdef bint drains(self) except -1:
        return True

    def drain(self, Py_ssize_t max_values):
        return proposals_drain(&self.host.queues, max_values) if self.drains() else []

    def drain_groups(self, Py_ssize_t max_values, dict parts not None, dict receivers not None, dict applied not None,
                     int64_t until):
        if self.drains():
            receive_events(&self.host.queues, max_values, parts, receivers, applied, until)

    def gather(self, bint begin):
        if not self.stopped:            # a task may fork during a burst, and the child may inherit a locked mutex
            queues_gather(&self.host.queues, begin)

    def report_alive(self):
        queues_alive(&self.host.queues)

    def note_turn(self):
        queues_note_turn(&self.host.queues)

    cdef int poke_group(self, uint32_t id) except -1:
        self.poked.add(id)
        queues_poke(&self.host.queues)
        return 0

    # -- orders for all groups

    def stop_voting(self):
        if not self.stopped:
            queues_order(&self.host.queues, 0, ORDER_STOP_VOTING, 0, 0, 0, NULL)

    def set_former_members(self, nodes not None):
        if not self.stopped:
            ids = b"".join([node.to_bytes(4, "little") for node in nodes])
            queues_order(&self.host.queues, 0, ORDER_FORMER_MEMBERS, 0, 0, 0, value_of(ids))

    def set_wall_clock(self, int64_t offset):
        if not self.stopped:
            queues_order(&self.host.queues, 0, ORDER_WALL, 0, <uint64_t>offset, 0, NULL)

    def next_read_token(self):
        return next_read_token(self.host)

    def majority_wall_offset(self):
        return 0 if self.stopped else shared_get(&self.host.peer_clocks[<int>NO_ROW].offset)

    # -- the log

    def log_used(self):
        cdef Status s
        queues_status(&self.host.queues, 0, &s)
        return s.log_size

    def log_written(self):
        cdef Status s
        self.read_status(&s)
        return s.log_bytes

    def log_capacity(self):
        return self.log_used() + self.log.free()

    def log_span(self):
        cdef Status s
        queues_status(&self.host.queues, 0, &s)
        return s.oldest, s.segment, s.segment_used

    def scrub(self, uint64_t segment):
        cdef LogStore log = self.log
        return SegmentScrub(log._folder, segment, self.host.options.node, (log.incarnation_hi, log.incarnation_lo))

    def tail(self, start_of):
        cdef LogStore log = self.log
        incarnation = log.incarnation_hi, log.incarnation_lo
        return LogTail(log._folder, self.log_span()[0], self.host.options.node, incarnation, start_of)

    def report_corrupt_segment(self, uint64_t segment):
        if not self.stopped:
            queues_order(&self.host.queues, 0, ORDER_CORRUPT_SEGMENT, 0, segment, 0, NULL)

    def purged_segment(self):
        self.ensure_open()
        return self.log.purged()

    def oldest_log_user(self):
        cdef Status s
        self.read_status(&s)
        return s.oldest_log_user if s.log_pinned else None

    # -- the state of the node

    @property
    def node_id(self):
        return self.host.options.node

    @property
    def incarnation(self):
        return hex_id(self.host.queues.inc_hi, self.host.queues.inc_lo)

    @property
    def restart_count(self):
        return self.host.restart_count

    cdef int read_status(self, Status *s) except -1:
        self.ensure_process()
        queues_status(&self.host.queues, 0, s)
        return 0

    def knows_cluster(self):
        return bool(self.host.bootstrap.lost)       # constant since startup

    def bootstrapped(self):
        cdef Status s
        self.read_status(&s)
        return bool(s.bootstrapped)

    def cluster_token(self):
        cdef Status s
        self.read_status(&s)
        return hex_id(s.token_hi, s.token_lo)

    def peers(self):
        cdef Status s
        self.read_status(&s)
        return peers_in(&s, self.host.options.node)

    def links(self):
        cdef Status s
        cdef LinkStatistics *link
        cdef uint32_t i
        self.read_status(&s)
        links = {}
        for i in range(s.members):
            if s.nodes[i] not in (0, self.host.options.node):
                link = &self.host.timings.links[i]
                links[s.nodes[i]] = EngineLink(
                    connected=bool(s.connected >> i & 1), round_trip=shared_get(&link.round_trip),
                    queued=shared_get(&link.queued), bulk_received=shared_get(&link.bulk_received),
                    bulk_arriving=bool(shared_get(&link.bulk_arriving)), log_write=shared_get(&link.log_write),
                )
        return links

    def log_write(self):
        return shared_get(&self.host.log_write)

    def new_meter(self):
        cdef Meter meter = Meter()
        meter.engine, meter.clock, meter.timings = self, self.host.queues.clock, &self.host.timings
        meter.stalls = &self.host.queues.stalls
        meter.command_timer, meter.query_timer = meter.new_command_timer(), meter.new_command_timer()
        return meter

    def histograms(self):
        return histogram_read(&self.host.timings.log_write), histogram_read(&self.host.timings.round_trip)

    def stuck(self):
        ended = abs(shared_get(&self.host.timings.round_at))
        return (ended != 0 and clock_now(&self.host.queues.clock) - ended > max(self.host.stuck_limit, 2_000_000_000),
                shared_get(&self.host.timings.stuck_since) != 0)


cdef int64_t SHORTEST_REQUEST_NS = 10_000_000       # the engine leaves this much time even to a chunk with timeout=0


@cython.final
@cython.no_gc_clear                 # `host` is valid only as long as `node` exists
cdef class GroupEngine:
    """See the stub _node_engine.pyi for a description of the methods."""

    def __init__(self):
        raise TypeError("only NodeEngine.group() makes a GroupEngine")

    def __reduce__(self):
        return self.node.__reduce__()

    def now(self):
        return clock_now(&self.host.queues.clock)

    def poke(self):
        self.node.poke_group(self.id)

    cdef int ensure_open(self) except -1:
        self.node.ensure_open()
        proposals_queue(&self.host.queues, self.id)
        return 0

    cdef bint order(self, int type, uint32_t node, uint64_t instance, uint32_t chain, Value *value) noexcept:
        return queues_order(&self.host.queues, self.id, type, node, instance, chain, value)

    # -- proposals and their delivery

    def submit(self, uint32_t machine, values not None, int64_t deadline_ns, bint is_admitted=False):
        cdef bint others = False        # set to whether the disks of too many other voters are full
        self.ensure_open()
        if queues_disk_full(&self.host.queues, self.id, &others):
            raise DiskFull(f"the disk of {self.node.directory} is full: this node takes no writes until there is "
                           "space. Free some space outside this directory, or write at another node")
        if others:
            raise DiskFull("the disks of too many nodes are full, so a new value would find no majority: free some space on "
                           "the nodes whose status says disk_full")
        return proposals_submit(&self.host.queues, self.id, machine, values, deadline_ns, is_admitted)

    def submit_one(self, Callers callers not None, completion, value, double timeout, machine):
        cdef const GroupQueue *q = queues_group(&self.host.queues, self.id)
        cdef bint others = False
        cdef int64_t now, deadline
        # This is the fast path for one value. In each unusual case it returns False, and the caller takes the general path.
        if (type(value) is not bytes or len(value) > callers.fast_limit or machine != callers.machine
                or not timeout < 1e8 or q == NULL or self.node.stopped or not Callers.may_skip_queue(callers, timeout * 1e9)
                or queues_disk_full(&self.host.queues, self.id, &others) or others):
            return False
        now = clock_now(&self.host.queues.clock)
        deadline = now + <int64_t>(timeout * 1e9)
        entry = (completion, deadline, callers.meter.call_begins(now), 1)
        # From the submission on, this thread keeps the GIL until the caller is in `waiting`. So the applying thread cannot miss
        # the caller. No object that the garbage collector tracks may be allocated in between: a collection could release the GIL.
        callers.waiting[proposals_submit_one(&self.host.queues, self.id, callers.machine, value, now, deadline)] = entry
        callers.in_flight += 1
        return True

    def submit_request(self, uint32_t into, values not None, int64_t deadline_ns, bint is_admitted=False):
        self.ensure_open()
        cdef const GroupQueue *q = proposals_queue(&self.host.queues, self.id)
        if q.next_seq - q.oldest >= WINDOW_CHUNKS // 2:     # the other numbers are left to the write sets
            raise Overloaded(f"{q.pending_chunks} writes are waiting already: try again later, or write less at once")
        if not values:
            raise ValueError("a request holds at least one value")
        cdef RequestHead head = RequestHead(into, max(deadline_ns, clock_now(&self.host.queues.clock) + SHORTEST_REQUEST_NS))
        return self.submit(REQUEST_ID, [(<const char *>&head)[:sizeof(RequestHead)], *values], deadline_ns, is_admitted)

    def submit_write_set(self, bytes record not None, receipts not None, int64_t deadline_ns):
        cdef bytes joined = b"".join(receipts)
        self.ensure_open()
        if len(record) + len(joined) > VALUE_MAX_BYTES:
            raise ValueError(f"a write set of {len(record) + len(joined)} bytes does not fit into a frame: submit it in parts")
        return proposals_submit_write_set(&self.host.queues, self.id, record, joined, deadline_ns)

    def set_working(self, bint works):
        if not works:
            queues_alive(&self.host.queues)     # first, or a long command would cost the leadership just as it ends
        shared_set(&self.host.queues.working, <int64_t>self.id + 1 if works else 0)

    def offer_takeover(self):
        if not self.node.stopped:
            self.order(ORDER_OFFER, 0, 0, 0, NULL)

    def distance(self):
        cdef const GroupQueue *q = queues_group(&self.host.queues, self.id)
        return 0 if q == NULL else shared_get(&q.admission.distance)

    def admit(self):
        proposals_admit(&self.host.queues, self.id, clock_now(&self.host.queues.clock))

    def start(self, int64_t applied):
        if self.id == 0:
            return self.node.start(applied)
        self.ensure_open()
        self.deliver_after(applied)
        return 0

    def pause_delivery(self):
        if not self.node.stopped:
            self.order(ORDER_DELIVER, 1, 0, 0, NULL)

    def deliver_after(self, int64_t applied):
        if not self.node.stopped:
            self.order(ORDER_DELIVER, 0, <uint64_t>(applied + 1), 0, NULL)

    def deliver_to_disk(self, bint patient):
        if not self.node.stopped:
            self.order(ORDER_MARKS, patient, 0, 0, NULL)

    def set_timestamps(self, uint32_t version, bint wait):
        if not self.node.stopped:
            self.order(ORDER_TIMESTAMPS, wait, 0, version, NULL)

    # -- reads and the leadership

    def ask_read(self, uint64_t token):
        if not self.node.stopped:
            self.order(ORDER_READ, 0, token, 0, NULL)

    def lease(self):
        return queues_leased(&self.host.queues, self.id)

    def share_lease(self, int descriptor):
        if code := queues_share_lease(&self.host.queues, self.id, descriptor):
            raise OSError(code, "the file cannot be mapped")

    def transfer(self, uint32_t node, bint any_priority=True):
        self.ensure_open()
        self.order(ORDER_TRANSFER, node, 0, any_priority, NULL)

    def set_lease(self, uint64_t lease_ns):
        self.ensure_open()
        self.order(ORDER_LEASE, 0, lease_ns, 0, NULL)

    def allow_leading(self, bint may_lead):
        self.ensure_open()
        self.order(ORDER_ALLOW_LEADING, may_lead, 0, 0, NULL)

    def abstain(self, bint abstains):
        if not self.node.stopped:
            self.order(ORDER_ABSTAIN, abstains, 0, 0, NULL)

    # -- checkpoints and the log

    def recovered(self):
        cdef Status s
        cdef const Host *h = self.host
        if self.id == 0 and h.groups[0].replica != NULL:        # the engine's thread is not running yet
            return Recovered(h.bootstrap.state == STATE_BOOTSTRAPPED,
                             hex_id(h.bootstrap.token_hi, h.bootstrap.token_lo),
                             h.groups[0].replica.first_instance, h.groups[0].replica.chosen)
        queues_status(&self.host.queues, self.id, &s)
        return Recovered(bool(s.bootstrapped), hex_id(s.token_hi, s.token_lo), s.group.first_instance, s.group.chosen)

    def files(self):
        files = self.node.log.files()
        return files if self.id == 0 else files.part(f"g{self.id}-")

    def trim_log_below(self, uint64_t instance):
        self.ensure_open()
        self.order(ORDER_TRIM_LOG, 0, instance, 0, NULL)

    def report_checkpoint(self, bint wait, uint32_t rank, uint64_t budget=0):
        if not self.node.stopped:
            self.order(ORDER_CHECKPOINT, rank, budget, wait, NULL)

    def install(self, uint64_t instance, uint32_t chain, bytes membership not None):
        cdef Membership m
        memset(&m, 0, sizeof(Membership))
        self.ensure_open()
        if membership_read(&m, <const uint8_t *><const char *>membership, len(membership)) != 0:
            raise StorageError(f"the membership in the checkpoint of instance {instance} is malformed")
        self.order(ORDER_INSTALL, 0, instance, chain, value_of(membership))

    def ask_chain(self, uint64_t instance):
        if not self.node.stopped:
            self.order(ORDER_CHAIN, 0, instance, 0, NULL)

    def distrust(self, uint64_t first, str why not None):
        mark(self.files(), first, why)
        if self.id != 0:                # the groups share a log, so the next start must set all of it aside
            mark(self.node.log.files(), NO_WRONG_INSTANCE, why)

    # -- members

    cdef void members(self, Membership *m) noexcept:
        """Reads the present membership. All fields are 0 if it is not known yet."""
        cdef uint8_t table[MEMBERSHIP_MAX_BYTES]
        cdef size_t size = queues_membership(&self.host.queues, self.id, table)
        memset(m, 0, sizeof(Membership))
        if size:
            membership_read(m, table, size)

    def membership(self):
        cdef uint8_t table[MEMBERSHIP_MAX_BYTES]
        cdef size_t size = queues_membership(&self.host.queues, self.id, table)
        if size == 0:                   # not known yet
            size = sizeof(MembershipHead)
            memset(table, 0, size)
        return (<const char *>table)[:size]

    @property
    def alone(self):
        cdef Membership m
        if self.id == 0:                # the members of this group are known even before the cluster is bootstrapped
            return popcount(self.host.bootstrap.members.present) == 1
        self.members(&m)
        return popcount(m.present) == 1 and membership_index(&m, self.host.options.node) != NO_ROW

    def change_members(self, bytes table not None):
        cdef Membership m
        memset(&m, 0, sizeof(Membership))
        self.ensure_open()
        if membership_rows(&m, <const uint8_t *><const char *>table, len(table)) != 0:
            raise ConfigError("these bytes are not a table of members")
        self.order(ORDER_CHANGE, 0, 0, 0, value_of(table))

    def learn_members(self, bytes membership not None):
        cdef Membership m
        memset(&m, 0, sizeof(Membership))
        self.ensure_open()
        if membership_read(&m, <const uint8_t *><const char *>membership, len(membership)) != 0:
            raise ConfigError("these bytes are not a membership")
        self.order(ORDER_MEMBERS, 0, 0, 0, value_of(membership))

    def promote_only(self, uint32_t node):
        if not self.node.stopped:
            self.order(ORDER_PROMOTE_ONLY, node, 0, 0, NULL)

    def send(self, uint32_t node, const uint8_t[::1] data not None):
        cdef Value *value
        cdef size_t size = data.shape[0]
        self.ensure_open()
        if size > PEER_MESSAGE_MAX_BYTES:
            raise ValueError(f"{size} bytes are too many for one call: at most {PEER_MESSAGE_MAX_BYTES} can be sent at once")
        value = value_new(0, 0, <uint32_t>size)
        if size:
            memcpy(value.data, &data[0], size)
        return bool(self.order(ORDER_PEER_MESSAGE, node, 0, 0, value))

    # -- the state of the group

    cdef int read_status(self, Status *s) except -1:
        self.node.ensure_process()
        proposals_queue(&self.host.queues, self.id)
        queues_status(&self.host.queues, self.id, s)
        return 0

    def chosen(self):
        cdef Status s
        self.read_status(&s)
        return s.group.chosen

    def first_instance(self):
        cdef Status s
        self.read_status(&s)
        return s.group.first_instance

    def leader_id(self):
        cdef Status s
        self.read_status(&s)
        return s.group.leader

    def replaced(self):
        cdef Status s
        self.read_status(&s)
        return bool(s.group.replaced)

    def backlog(self):
        cdef Status s
        cdef const GroupQueue *q = queues_group(&self.host.queues, self.id)
        if q == NULL:
            return 0, 0, 0
        queues_status(&self.host.queues, self.id, &s)
        chunks = q.pending_chunks
        size = q.pending_bytes
        return s.group.reported_chosen, chunks, size

    def submitted(self):
        cdef const GroupQueue *q = queues_group(&self.host.queues, self.id)
        return 0 if q == NULL else q.next_seq - 1

    def status(self):
        cdef Status s
        cdef const GroupStatus *g = &s.group
        cdef Membership m
        cdef NodeEngine node = self.node
        cdef Host *h = self.host
        cdef GroupQueue q
        cdef uint32_t i
        self.read_status(&s)
        q = proposals_queue(&h.queues, self.id)[0]
        self.members(&m)
        return EngineStatus(
            group=self.id, role=ROLES[g.role], leader_id=g.leader, leader_round=g.leader_round,
            established=bool(g.established), chosen=g.chosen, reported_chosen=g.reported_chosen, chain=g.chain,
            delivered=g.delivered, first_instance=g.first_instance, outsider=bool(g.outsider), votes=bool(g.votes),
            replaced=bool(g.replaced), membership_version=m.version, leadership=(m.leader, m.leadership),
            lease_ns=m.lease, commits=g.chosen_values, core_refused=g.core_refused, read_rounds=g.read_rounds,
            rounds=g.rounds, proposed_values=g.proposed_values, elections=g.elections,
            pending_chunks=q.pending_chunks, pending_bytes=q.pending_bytes,
            node_id=h.options.node, restart_count=h.restart_count, incarnation=node.incarnation,
            cluster_token=hex_id(s.token_hi, s.token_lo), bootstrapped=bool(s.bootstrapped),
            peers=peers_in(&s, h.options.node),
            frames_sent=s.frames_sent, frames_received=s.frames_received, bytes_sent=s.bytes_sent,
            bytes_received=s.bytes_received, frames_dropped=s.frames_dropped,
            frames_refused={REASON_NAMES[i]: s.refused[i] for i in range(REASON_COUNT)},
            log_segments=s.segments, log_size=s.log_size, disk_full=bool(s.disk_full), log_mode=node.log_mode,
            log_writes=s.writes, log_bytes=s.log_bytes, log_records=s.log_records, log_ns=s.log_time,
            quarantined=node.quarantined, corruption=node.corruption,
        )
