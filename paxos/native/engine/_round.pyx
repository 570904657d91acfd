# cython: language_level=3
"""The steps of one round of a node. They run without the GIL, and use the network only through the Host.

First the engine (or the simulator) passes on the frames that have arrived, and reports connections that were made or
lost. Then it calls these functions in order:

    round_steps      takes submissions from Python, handles timeouts, lets the replicas propose, and sends frames
    round_writes     starts a background write, or returns that the engine must call round_write now
    round_write      writes the log or waits for the background write, then sends the frames that depend on the new records
    round_end        gives Python its events, and sends peers the values that they missed
    round_deadline   returns the time of the next round, which begins earlier if a frame or submission arrives

Accept frames are sent before the log write, so the network and the disk work at the same time. Frames and submissions
that arrive during a write share the next write. This is group commit without a timer.

**Background writes (rule 93).** While the disk is quick, the engine writes the log itself, because waking another thread would
cost more than it gains. Otherwise the store's executor writes, and the rounds go on: reads and heartbeats need not wait for the
disk. The engine calls round_write before the first round after that write, or when round_awaits_write says so.
etcd calls this "asynchronous storage writes".

The replicas and the bootstrap make all decisions. This module makes sure that everything happens in the right order:

- The effects of a step are carried out before the next step.
- A frame that depends on log records waits until they are durable.
- Python gets each instance once and in order. If Python has fallen behind, the instances come from the log.

Terms:

- The *first group* (id 0) exists on every node, and its members are those of the cluster. The others are *named* groups.
- A round visits only the *busy* groups, which may have something to do (_busy).
- An *incarnation* is the random id of a node's log, and a *run* is one start of its process (_old_copies).
- A *seal* is an extra write at the end of an idle log. It proves to recovery that the previous write was durable.
"""
from libc.errno cimport ENOENT
from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport free
from libc.string cimport memcpy, memset, strerror
from paxos.native.protocol._bootstrap cimport (
    REFUSE_BEHIND, REFUSE_NONE, REFUSE_OTHER_INCARNATION, STATE_BOOTSTRAPPED, STATE_EMPTY, bootstrap_admits,
    bootstrap_durable, bootstrap_outside, bootstrap_receive, bootstrap_restore, bootstrap_start, bootstrap_tick,
)
from paxos.native.protocol._codec cimport out_free
from paxos._core cimport (
    replica_deadline, replica_durable, replica_peer, replica_pump, replica_receive,
    replica_restore_base, replica_seal, replica_tick,
)
from paxos.native.engine._alive cimport alive_deadline, alive_check, alive_receive
from paxos.native.engine._busy cimport busy_due, busy_rest, busy_delay_election, busy_unsealed
from paxos.native.engine._queues cimport (
    ALARM_DISK_FULL, ALARM_LOG_LOST, ALARM_OLD_COPY, EVENT_CHOSEN, EVENT_READ_INDEX, Event, GroupStatus, Status,
    Submission, clock_now, queues_add, queues_alarm, queues_have_space, queues_log, queues_oldest, queues_peer_message,
    queues_ping, queues_publish, queues_take, queues_tell,
)
from paxos.native.engine._effects cimport (
    begin, execute_effects, expire, group_member_index, held_free, held_release, make_replica, members_changed, restore_record,
    submit, tell_lease,
)
from paxos.native.engine._groups cimport (
    group_stamp, group_stand, groups_add, groups_ask, groups_dropped, groups_free, groups_stop_voting, groups_log,
    groups_restore, groups_stand,
)
from paxos.native.engine._histogram cimport histogram_add, shared_get, shared_set
from paxos.native.engine._orders cimport handle_orders
from paxos.native.engine._chosen_cache cimport cache_awaits_write, cache_behind, cache_free, cache_refill, cache_serve
from paxos.native.protocol._leadership cimport leadership_best
from paxos.native.engine._member_gossip cimport members_claimed, members_join, members_rival_alive
from paxos.native.protocol._proposer cimport proposer_crowded, proposer_distance
from paxos.native.engine._old_copies cimport copies_hello, copies_log, copies_restore, copies_tell, copies_told
from paxos.native.engine._prune cimport prune_full, prune_idle_groups, prune_next, prune_rotates
from paxos.native.engine._stalls cimport stalls_host_is_busy
from paxos.native.engine._state cimport (
    PEER_BACKLOG_BYTES, Host, HostedGroup, LinkStatistics, arrays_ahead, busy_ahead, group_ahead, group_of, shows_life,
)
from paxos.native.protocol._links cimport LANE_BULK, LinkState
from paxos.native.protocol._replica cimport ROLE_LEADER, Replica, slack_of_voters
from paxos.native.protocol._requests cimport requests_wait
from paxos.native.protocol._starts cimport starts_newest, starts_observe
from paxos.native.log._log_writer cimport (
    STORE_NO_SPACE_CODE, store_finish, store_flush, store_full, store_may_start, store_pending, store_recycle, store_rotate,
    store_start,
)
from paxos.native.protocol._types cimport (
    FRAME_ALIVE, FRAME_JOIN, FRAME_LEARN, FRAME_LEARNED, FRAME_LOG_TRUNCATED, FRAME_PEER_MESSAGE,
    FRAME_PREVOTE, FRAME_READ_INDEX_REPLY, FRAME_STARTS, Frame, GROUP_ID_MAX, Membership, NO_ROW, PeerMessage,
    RECORD_BASE, RECORD_BOOTSTRAP, RECORD_BOOTSTRAPPED, RECORD_DROPPED, RECORD_IDENTITY, RECORD_STARTS, Value, bit,
    value_new, value_unref,
)
from paxos.native.engine._log_backlog cimport (
    backlog_free, fits_log, log_backlog, log_takes, log_takes_queue, log_too_small,
)
from paxos.native.protocol._membership cimport membership_has, membership_index, votes

cdef enum:
    SECOND = 1000000000
    MILLISECOND = 1000000
    BOOTSTRAP_TICK_MS = 100         # ms between two calls of bootstrap_tick()
    QUICK_WRITE_NS = 400000         # the engine writes the log itself while a write takes less than this on average
    SEAL_AFTER_MS = 100             # the log is sealed after this many ms without a write
    LEADER_STAYS_MS = 500           # maximum ms that a stopping leader waits for a new leader, plus round trips
    NOTICE_NS_PER_GROUP = 200000    # ns per busy group by which the notices of named groups may be delayed
    PING_AFTER_SECONDS = 1          # after this many s without a drain(), the engine asks Python to call drain()
    GAP_SECONDS = 3                 # A longer pause between two rounds means that the whole process was probably
                                    # stopped. Python does not count as stuck because of such a pause


# ---- frames and connections ----

cdef void receive_peer_message(Host *h, const Frame *frame) noexcept nogil:
    """Queues bytes from another node for Python.

    While the queue is full, the bytes are dropped. The other node resends its message if it needs an answer.
    """
    cdef size_t before = sizeof(Frame) + sizeof(PeerMessage)
    cdef Value *bytes
    if not queues_have_space(&h.queues):
        return
    bytes = value_new(0, 0, <uint32_t>(frame.length - before))
    memcpy(bytes.data, <const uint8_t *>frame + before, frame.length - before)
    queues_peer_message(&h.queues, frame.group, frame.sender, bytes)
    value_unref(bytes)


cdef void stop_voting_if_old_copy(Host *h) noexcept nogil:
    """Stops voting if the data directory has turned out to be an old copy.

    Votes cast in this round are still waiting for their log write, so they are never sent.
    """
    cdef char text[768]
    if h.old_copy_reason[0] and not h.stopped_voting:
        snprintf(text, sizeof(text), "%s. This node has lost promises, so it stops voting. Restart it: it then sets "
                 "its log aside, and fetches its data from the other nodes", h.old_copy_reason)
        queues_alarm(&h.queues, ALARM_OLD_COPY, 50, text)
        groups_stop_voting(h)


cdef bint _superseded(const Host *h, const HostedGroup *g, uint32_t node, uint64_t inc_hi, uint64_t inc_lo) noexcept nogil:
    """Whether a named group still lists an incarnation of a node that the first group has already replaced."""
    cdef const Membership *cluster = &h.bootstrap.members
    cdef uint32_t member_index = membership_index(cluster, node)
    if member_index == NO_ROW or (cluster.members[member_index].inc_hi == inc_hi and cluster.members[member_index].inc_lo == inc_lo):
        return False
    return ((cluster.members[member_index].inc_hi != 0 or cluster.members[member_index].inc_lo != 0)
            and membership_has(&g.replica.members, node, inc_hi, inc_lo))


cdef void _alarm_log_lost(Host *h) noexcept nogil:
    cdef char text[256]
    snprintf(text, sizeof(text),
             "this node has started without a log, but it had one in this cluster before. "
             "It asks to join again as node %u, and does not vote until it has caught up",
             h.options.node)
    queues_alarm(&h.queues, ALARM_LOG_LOST, 50, text)


cdef void _check_earlier_log(Host *h) noexcept nogil:
    """Raises the alarm log-lost if this node started empty, but the membership lists another incarnation of it.

    A newly added node raises no alarm, because its row has no incarnation yet. The member that sent the WELCOME may be behind, so
    the check is repeated until this node is a member.
    """
    cdef const Membership *members = &h.bootstrap.members
    if not h.met_bootstrapped or h.bootstrap.state != STATE_BOOTSTRAPPED:
        return
    if h.bootstrap.lost or not bootstrap_outside(&h.bootstrap):     # if `lost`, round_hello has already raised the alarm
        h.met_bootstrapped = 0
    elif not membership_has(members, h.options.node, 0, 0):
        h.met_bootstrapped = 0
        _alarm_log_lost(h)


cdef int round_frame(Host *h, const Frame *frame) noexcept nogil:
    cdef HostedGroup *g
    _check_earlier_log(h)           # before this frame can change the members
    if h.stopped_voting and frame.type != FRAME_PEER_MESSAGE:
        return ROUND_TAKEN
    if frame.type == FRAME_ALIVE:
        if starts_newest(&h.bootstrap.starts, frame):
            alive_receive(h, frame)
        return ROUND_TAKEN
    if frame.type == FRAME_STARTS:
        if bootstrap_admits(&h.bootstrap, frame):
            copies_told(h, frame)
        return ROUND_TAKEN
    if frame.type < FRAME_PREVOTE:  # the frames of the bootstrap, and of joining
        bootstrap_receive(&h.bootstrap, h.now, frame)
        execute_effects(h, &h.bootstrap.out, NULL)
        _check_earlier_log(h)
        if frame.type == FRAME_JOIN and frame.cluster_token != 0 and bootstrap_admits(&h.bootstrap, frame):
            members_join(h, frame)
        return ROUND_TAKEN
    if h.bootstrap.state != STATE_BOOTSTRAPPED or h.bootstrap.durable < h.bootstrap.record:
        return ROUND_TAKEN          # no reply may name the cluster until its bootstrap record is durable (rule 9)
    if not bootstrap_admits(&h.bootstrap, frame):
        return ROUND_NOT_ADMITTED
    g = group_of(h, frame.group)
    if g == NULL:
        return ROUND_NO_GROUP
    if not fits_log(h, frame):
        log_too_small(h, frame.sender)
        return ROUND_TOO_LARGE
    if not starts_newest(&h.bootstrap.starts, frame):
        return ROUND_TAKEN          # ignore the frame until the sender's run answers at the address of the member (rule 31)
    starts_observe(&h.bootstrap.starts, &h.bootstrap.members, frame)
    if shows_life(frame):
        alive_receive(h, frame)
    if frame.type == FRAME_PEER_MESSAGE:
        receive_peer_message(h, frame)
        return ROUND_TAKEN
    if (frame.type != FRAME_LEARN and frame.type != FRAME_READ_INDEX_REPLY
            and (g.abstains or not log_takes(h, frame.length))):
        # Without space in the log, this node must not promise or accept anything. The node still sends chosen values to
        # nodes that ask for them, and still handles the answers to its own reads.
        return ROUND_TAKEN
    if (frame.group != 0 and frame.type != FRAME_LEARN and frame.type != FRAME_LEARNED and frame.type != FRAME_LOG_TRUNCATED
            and (_superseded(h, g, frame.sender, frame.inc_hi, frame.inc_lo)
                 or _superseded(h, g, h.options.node, h.bootstrap.inc_hi, h.bootstrap.inc_lo))):
        # Ignore the frame. The nodes track only the log of the new incarnation, so they could not detect that the replaced one
        # runs on an old copy (rules 10 and 31). Chosen values may still be learned from the replaced incarnation.
        return ROUND_TAKEN
    replica_receive(g.replica, h.now, frame)
    execute_effects(h, &g.replica.out, g)
    return ROUND_TAKEN


cdef int round_hello(Host *h, const Frame *frame) noexcept nogil:
    cdef int reason = bootstrap_receive(&h.bootstrap, h.now, frame)
    execute_effects(h, &h.bootstrap.out, NULL)
    if reason == REFUSE_BEHIND:
        members_claimed(h, frame.sender)
    if reason == REFUSE_NONE and members_rival_alive(h, frame):
        return REFUSE_OTHER_INCARNATION
    if reason == REFUSE_NONE:
        reason = copies_hello(h, frame)
    if h.bootstrap.state == STATE_EMPTY and h.bootstrap.met_bootstrapped and not h.met_bootstrapped:
        h.met_bootstrapped = h.bootstrap.met_bootstrapped
        if h.bootstrap.lost:
            _alarm_log_lost(h)
        else:
            queues_log(&h.queues, 30, "this node has an empty data directory, and asks to join the cluster of the others")
    return reason


cdef void round_peer(Host *h, uint32_t index, bint up) noexcept nogil:
    cdef uint32_t k, member_index
    cdef HostedGroup *g
    for k in range(h.group_count):
        g = h.groups[k]
        if g.replica == NULL:
            continue
        member_index = group_member_index(g, index)
        if member_index != NO_ROW:
            replica_peer(g.replica, h.now, member_index, up)
            execute_effects(h, &g.replica.out, g)


cdef void watch_python(Host *h) noexcept nogil:
    """Checks that Python is draining the chosen values. A leader whose Python side is stuck steps down."""
    cdef char text[320]
    cdef int64_t last = h.queues.seen_drain
    if h.stuck_since:
        if not h.queues.seen_signalled or last > h.stuck_since:
            h.stuck_since = 0
            queues_log(&h.queues, 30, "the Python side takes chosen values again")
            groups_stand(h)
        else:
            group_stand(h, h.groups[0])     # its call may have passed its time limit. round_steps checks the other groups
        return
    if not h.queues.seen_signalled:
        if h.now - last >= PING_AFTER_SECONDS * <int64_t>SECOND:
            queues_ping(&h.queues)
        return
    if last < h.awake:
        last = h.awake
    if h.now - last < h.stuck_limit:
        return
    h.stuck_since = h.now
    snprintf(text, sizeof(text), "the Python side has taken nothing for %.1f s (stuck_limit): this node gives up the "
             "leadership, and does not stand for election until Python continues. It keeps a typed group that runs its "
             "timer, or a command within its time_limit", <double>(h.now - last) / SECOND)
    queues_log(&h.queues, 40, text)
    groups_stand(h)


cdef void log_failed(Host *h, int error) noexcept nogil:
    cdef const char *what = "writing the log failed"
    if error == ENOENT:
        what = "the data directory was deleted while this node was running"
    h.hooks.fatal(h, what, error)


cdef void watch_disk(Host *h) noexcept nogil:
    """Checks that the disk has space for the next segment. A node whose disk has no space must not lead.

    Such a node still votes and writes its log until its spare segments are nearly full. After that, it ignores frames
    that need log records, until the disk has space again. The rest of the space is for records that delete old segments.
    """
    cdef char text[768]
    cdef int error
    cdef bint silent
    if h.store.disk.directory >= 0 and h.now - h.log_checked_at >= SECOND:
        h.log_checked_at = h.now
        # Probe with a zero-length write, which only checks that the file still exists.
        if h.store.disk.write(h.store.disk, h.store.current, h.store.block, 0, 0, False) == ENOENT:
            log_failed(h, ENOENT)
    if h.backlog.count:
        log_backlog(h)
    error = store_full(h.store)
    if error and not h.disk_full:
        h.disk_full = True
        h.pruning = h.pruning or h.group_count > 1
        snprintf(text, sizeof(text), "the log in %.400s has no space for another segment of %llu bytes (%s): this node "
                 "gives up the leadership and takes no writes. It continues by itself when there is space. Until "
                 "then it votes as long as its spare segments last",
                 h.store.where, <unsigned long long>h.store.spares.least, strerror(error))
        queues_alarm(&h.queues, ALARM_DISK_FULL, 40, text)
        groups_stand(h)
    elif h.disk_full and not error:
        h.disk_full = False
        h.pruning = True
        snprintf(text, sizeof(text), "the disk of %.400s has space again", h.store.where)
        queues_log(&h.queues, 40, text)
        groups_stand(h)
    silent = (h.disk_full or h.backlog.count > 0) and not log_takes(h, 0)
    if silent and not h.silent:
        snprintf(text, sizeof(text), "the log in %.400s has no space for another record: this node does not even vote "
                 "until there is space", h.store.where)
        queues_alarm(&h.queues, ALARM_DISK_FULL, 40, text)
    h.silent = silent


# ---- the status for Python ----

cdef inline bint holds_requests(const Replica *r) noexcept nogil:
    """Whether a leader makes requests wait, or would make the next one wait because its window is full."""
    return r.role == ROLE_LEADER and (r.requests.head != NULL or r.next_instance >= r.chosen + r.options.window)


cdef void fill_group(const Host *h, const HostedGroup *g, GroupStatus *s) noexcept nogil:
    memset(s, 0, sizeof(GroupStatus))
    s.delivered = g.cursor
    if g.replica != NULL:
        s.role = g.replica.role
        s.leader = g.replica.leader
        s.leader_round = g.replica.leader_ballot.round
        s.established = g.replica.leader_settled
        s.distance = proposer_distance(g.replica)
        s.chosen = g.replica.chosen
        s.reported_chosen = max(g.replica.reported_chosen, g.replica.chosen)
        s.chain = g.replica.chain
        s.chosen_values = g.replica.counters.chosen_values
        s.rounds = g.replica.counters.rounds
        s.proposed_values = g.replica.counters.proposed_values
        s.elections = g.replica.counters.elections
        s.core_refused = g.replica.counters.refused_frames
        s.read_rounds = g.replica.counters.read_rounds
        s.first_instance = g.replica.first_instance
        s.outsider = g.replica.outsider
        s.votes = votes(g.replica) and not h.stopped_voting
        s.replaced = g.replica.outsider and g.replica.was_member
        s.holds_requests = holds_requests(g.replica)
        s.others_full = proposer_crowded(g.replica)


cdef void fill_node(Host *h, Status *s) noexcept nogil:
    cdef uint32_t i
    memset(s, 0, sizeof(Status))
    s.bootstrapped = h.bootstrap.state == STATE_BOOTSTRAPPED
    s.token_hi = h.bootstrap.token_hi
    s.token_lo = h.bootstrap.token_lo
    s.writes = h.store.writes
    s.log_bytes = h.store.bytes
    s.log_records = h.store.records
    s.log_time = h.store.time
    s.segments = h.store.writer.segment - h.store.writer.oldest + 1
    s.log_size = h.store.size
    s.segment = h.store.writer.segment
    s.segment_used = h.store.writer.durable % h.store.writer.segment_size
    s.disk_full = h.disk_full
    s.log_pinned = h.log_pinned
    s.oldest_log_user = h.oldest_log_user
    s.members = h.bootstrap.members.count         # a free row has node id 0
    for i in range(s.members):
        s.nodes[i] = h.bootstrap.members.members[i].node
    s.connected = h.link.connected(h.link.context)
    h.link.report(h.link.context, s)


cdef void publish_groups(Host *h) noexcept nogil:
    cdef GroupStatus s
    cdef uint32_t i
    for i in range(h.busy_count):
        if h.busy[i].id != 0 and h.busy[i].status_changed:
            h.busy[i].status_changed = False
            fill_group(h, h.busy[i], &s)
            queues_tell(&h.queues, h.busy[i].id, &s)


cdef void publish_links(Host *h) noexcept nogil:
    cdef const LinkState *link
    cdef LinkStatistics *statistics
    cdef uint32_t i
    for i in range(h.bootstrap.members.count):
        link, statistics = &h.links[i], &h.timings.links[i]
        shared_set(&statistics.round_trip, link.round_trip)
        shared_set(&statistics.queued, link.waiting[0] + link.waiting[1] + link.in_flight)
        shared_set(&statistics.bulk_received, link.bulk_received)
        shared_set(&statistics.bulk_arriving, link.backlog[<int>LANE_BULK])
        shared_set(&statistics.log_write, link.log_write)


cdef void publish_restored(Host *h) noexcept nogil:
    """Call this at the end of recovery. Python may ask for the state of a group before the first round ends."""
    h.queues.status.bootstrapped = h.bootstrap.state == STATE_BOOTSTRAPPED
    h.queues.status.token_hi = h.bootstrap.token_hi
    h.queues.status.token_lo = h.bootstrap.token_lo
    publish_groups(h)


cdef inline void stamp_events(Host *h) noexcept nogil:
    """Timestamps each event that a waiting call needs (a chosen value or a read index); see `Meter.unpack`.

    A moment packs two numbers: the time and the total duration of all log writes, each in units of about 16 us.
    """
    cdef Event *e
    cdef size_t i
    if h.queues.fresh_count == h.queues.unawaited:      # no call waits for these events
        return
    cdef int64_t now = clock_now(&h.queues.clock)
    cdef int64_t write_micros = h.timings.log_write.micros + ((now - h.writing_since) // 1000 if h.writing_since else 0)
    cdef uint64_t moment = ((<uint64_t>now >> 14) & 0xFFFFFFFFU) << 32 | (<uint64_t>write_micros >> 4) & 0xFFFFFFFFU
    for i in range(h.queues.fresh_count):
        e = &h.queues.fresh[i]
        if e.type == EVENT_CHOSEN:
            e.b = moment if e.b else 0  # cache_chosen sets `b` for a value that was queued without delay
        elif e.type == EVENT_READ_INDEX and group_of(h, e.group) != NULL and group_of(h, e.group).cursor >= e.instance:
            e.b = moment


cdef void publish(Host *h, bint blocked) noexcept nogil:
    """Gives Python the events of this round, and the present state of the node and of all busy groups."""
    cdef Status s
    stamp_events(h)
    publish_groups(h)
    fill_node(h, &s)
    fill_group(h, h.groups[0], &s.group)
    queues_publish(&h.queues, &s, blocked)


# ---- the log ----

cdef void measure_round_trip(Host *h, HostedGroup *g, uint64_t before) noexcept nogil:
    """Measures a leader's time from proposing to choosing, one instance at a time. Instances from `before` on are new."""
    cdef const Replica *r = g.replica
    if r.role != ROLE_LEADER:
        g.trip_end = 0
        return
    if g.trip_end and r.chosen >= g.trip_end:
        histogram_add(&h.timings.round_trip, h.now - g.trip_begun)
        g.trip_end = 0
    if g.trip_end == 0 and r.next_instance > before:
        g.trip_end = r.next_instance
        g.trip_begun = h.now


cdef void pump(Host *h) noexcept nogil:
    """Lets each busy replica propose its queued values. First tells the replica whether it must hold them back."""
    cdef uint32_t i
    cdef uint64_t before
    cdef HostedGroup *g
    cdef int64_t wait = min(h.active_before * <int64_t>NOTICE_NS_PER_GROUP, 4 * h.options.heartbeat)
    for i in range(h.busy_count):
        busy_ahead(h, i)
        g = h.busy[i]
        if g.replica != NULL:
            g.replica.throttled = ((h.awaits_checkpoint and prune_full(h)) or proposer_crowded(g.replica)
                                   or not log_takes_queue(h, g.replica) or not group_stamp(h, g))
            g.replica.notice_wait = wait if g.id != 0 else 0
            if requests_wait(g.replica):
                g.replica.python_paused = not g.delivers
                g.replica.python_works = shared_get(&h.queues.working) == <int64_t>g.id + 1
                g.replica.host_is_busy = stalls_host_is_busy(&h.queues.stalls, h.now)
            if g.sharing != NULL:
                h.sharing.pump(h, g)
            before = g.replica.next_instance
            replica_pump(g.replica, h.now)
            if holds_requests(g.replica):
                g.status_changed = True     # Python's own requests must wait, too
            measure_round_trip(h, g, before)
            execute_effects(h, &g.replica.out, g)


cdef void close_records(Host *h) noexcept nogil:
    """Adds the node's own records to the pending write, and notes how far this write makes each group durable."""
    cdef uint32_t i
    copies_log(h)
    groups_log(h)
    for i in range(h.busy_count):
        h.busy[i].closed = h.busy[i].appended
    h.bootstrap_closed = h.bootstrap_appended


cdef int write_pending(Host *h) noexcept nogil:
    """Makes the pending write durable on the engine's thread. Also changes the segments, if that is due."""
    cdef int error
    close_records(h)
    cdef uint64_t oldest = prune_next(h)
    if prune_rotates(h):
        error = store_rotate(h.store, 0)
    elif oldest:
        queues_oldest(&h.queues, oldest + 1)
        error = store_recycle(h.store, oldest)
    else:
        error = store_flush(h.store)
    if error == STORE_NO_SPACE_CODE:
        h.pruning = False           # the log has no space to record the deletion, so the segment stays for now
        queues_oldest(&h.queues, h.store.writer.oldest)
        error = store_flush(h.store)
    return error


cdef bint start_background_write(Host *h) noexcept nogil:
    """Returns False if the engine must make this write itself."""
    if h.log_write < QUICK_WRITE_NS:
        return False
    close_records(h)
    if prune_next(h) or prune_rotates(h) or not store_pending(h.store) or not store_may_start(h.store):
        return False
    h.writing_since = clock_now(&h.queues.clock)
    shared_set(&h.timings.round_at, -h.writing_since)
    cdef int error = store_start(h.store)
    if error:
        log_failed(h, error)
    return True


cdef bint round_awaits_write(const Host *h) noexcept nogil:
    # An engine that waits sends nothing, so a disk that hangs costs its node the lead. It also reads no frames and takes no
    # submissions, so only a limited number of bytes wait for the next write.
    return h.writing_since != 0 and (h.now - h.writing_since >= h.options.election_min or not store_may_start(h.store))


cdef void flush(Host *h) noexcept nogil:
    """Completes one log write. Then runs the steps that depend on its records."""
    cdef uint32_t i
    cdef HostedGroup *g
    cdef int64_t begun = -h.timings.round_at if h.timings.round_at < 0 else h.now      # see round_writes
    cdef uint64_t writes = h.store.writes
    cdef int error = store_finish(h.store) if h.writing_since else write_pending(h)
    if error:
        log_failed(h, error)
    if h.bootstrap.starts.own_count:
        h.bootstrap.starts.own[h.bootstrap.starts.own_count - 1].position = h.store.told
    h.now = clock_now(&h.queues.clock)
    shared_set(&h.timings.round_at, h.now)
    if h.writing_since or h.store.writes != writes:
        histogram_add(&h.timings.log_write, h.now - begun)
        shared_set(&h.log_write, h.log_write + (h.now - begun - h.log_write) // 4)
        if h.bootstrap.self != NO_ROW:
            h.links[h.bootstrap.self].log_write = h.log_write
    h.writing_since = 0
    for i in range(h.busy_count):
        busy_ahead(h, i)
        g = h.busy[i]
        if g.replica != NULL and g.closed > g.reported:
            g.reported = g.closed
            replica_durable(g.replica, h.now, g.reported)
            held_release(h, &g.held, g.replica.durable)
            execute_effects(h, &g.replica.out, g)
    if h.bootstrap_closed > h.bootstrap_reported:
        h.bootstrap_reported = h.bootstrap_closed
        bootstrap_durable(&h.bootstrap, h.now, h.bootstrap_reported)
        held_release(h, &h.bootstrap_held, h.bootstrap_reported)
        execute_effects(h, &h.bootstrap.out, NULL)


cdef void seal(Host *h) noexcept nogil:
    """Adds a last write to an idle or closing log. This write proves that the previous write is durable (rule 13)."""
    cdef HostedGroup *g = h.unsealed
    h.seal_due = 0
    h.unsealed = NULL
    while g != NULL:
        replica_seal(g.replica)
        execute_effects(h, &g.replica.out, g)
        g.unsealed = False          # all records after this point need a new seal
        g = g.next_unsealed
    h.sealing = store_pending(h.store)


cdef bint round_writes(Host *h) noexcept nogil:
    if h.writing_since:
        return False
    prune_idle_groups(h)
    # Before a segment is deleted, the new beginning of the log must be written, even if there are no other records.
    if not store_pending(h.store) and not prune_next(h) and not prune_rotates(h):
        return False
    if start_background_write(h):
        return False
    if h.queues.fresh_count:
        # Python can handle these events during the write. It also gets a status that is not older than the events.
        publish(h, False)
    # Publish the negated start time of this write. Python needs it to time calls that begin or fail during a long write.
    shared_set(&h.timings.round_at, -clock_now(&h.queues.clock))
    return True


cdef void round_write(Host *h) noexcept nogil:
    flush(h)
    # Other records may have joined the same write after seal(). Those records need a seal of their own.
    if not h.sealing or h.unsealed != NULL:
        h.seal_due = h.now + SEAL_AFTER_MS * <int64_t>MILLISECOND
    h.sealing = False
    pump(h)
    h.link.flush(h.link.context, h.now)


# ---- the round ----

cdef void round_begin(Host *h, int64_t now) noexcept nogil:
    if now - h.now > GAP_SECONDS * <int64_t>SECOND:
        h.awake = now
    h.now = now


cdef void begin_stop(Host *h) noexcept nogil:
    """Begins to stop this node. A leader first hands over to the most suitable node, so that there is no long election.

    The old leader keeps running until the new one leads, because the election may need the vote of the old leader.
    After that, the old leader runs a little longer, to refuse proposals that still arrive. Without a refusal, the
    outcome of these proposals would be unknown.
    """
    cdef uint32_t i
    cdef const Replica *r
    h.stop_at = h.now
    for i in range(h.group_count):
        r = h.groups[i].replica
        if r == NULL:
            continue
        # Python begins the hand-over of a typed group earlier.
        if h.now < r.hand_until or (r.role == ROLE_LEADER and r.leader_settled and (r.asleep or leadership_best(r) != NO_ROW)):
            h.stop_at = max(h.stop_at, h.now + min(h.options.election_min, LEADER_STAYS_MS * <int64_t>MILLISECOND) + slack_of_voters(r))
        elif r.share_index != 0:    # the leader must learn that this node gives its share of the lease back (rule 96)
            h.stop_at = max(h.stop_at, h.now + h.options.heartbeat)
    h.may_lead = False
    groups_stand(h)


cdef bint may_stop_now(Host *h) noexcept nogil:
    """Whether `stop_at` has come. Brings that time forward once other nodes lead all groups."""
    cdef const Replica *r
    cdef uint32_t i
    cdef bint succeeded = True
    for i in range(0 if h.succeeded else h.group_count):
        r = h.groups[i].replica
        succeeded = succeeded and r != NULL and r.leader not in (0, h.options.node) and r.leader_settled
    if succeeded and not h.succeeded:
        h.succeeded = True
        h.stop_at = min(h.stop_at, h.now + h.options.heartbeat)
    return h.now >= h.stop_at


cdef bint round_steps(Host *h) noexcept nogil:
    cdef Submission *taken = NULL
    cdef HostedGroup *g
    cdef bint stop = False
    cdef size_t n, submitted
    cdef uint32_t k
    submitted = queues_take(&h.queues, &taken, &stop)
    if h.queues.seen_orders:
        handle_orders(h)
    for n in range(submitted):
        if n + 2 < submitted:
            group_ahead(group_of(h, taken[n + 2].group))
            arrays_ahead(group_of(h, taken[n + 1].group))
        submit(h, &taken[n])
    if stop and h.stop_at == 0:
        begin_stop(h)
    if h.stop_at != 0 and may_stop_now(h):
        h.link.flush(h.link.context, h.now)
        if h.writing_since:
            round_write(h)
        if h.seal_due:
            seal(h)
            if store_pending(h.store):
                round_write(h)
        return True
    watch_python(h)
    watch_disk(h)
    stop_voting_if_old_copy(h)
    expire(h)
    if (h.bootstrap.state != STATE_BOOTSTRAPPED or bootstrap_outside(&h.bootstrap)) and h.now >= h.bootstrap_due:
        h.bootstrap_due = h.now + BOOTSTRAP_TICK_MS * <int64_t>MILLISECOND
        bootstrap_tick(&h.bootstrap, h.now)
        execute_effects(h, &h.bootstrap.out, NULL)
    busy_due(h)
    h.elections_begun = 0
    for k in range(h.busy_count):
        busy_ahead(h, k)
        g = h.busy[k]
        if g.replica == NULL:
            continue
        if g.id != 0:
            group_stand(h, g)   # this node may have lost its membership. A change of the members makes all groups busy
        busy_delay_election(h, g)
        if h.now >= _due(g):
            replica_tick(g.replica, h.now)
            execute_effects(h, &g.replica.out, g)
            g.status_changed = True  # heartbeats also change status fields that no event reports
    pump(h)
    copies_tell(h)
    groups_ask(h)
    alive_check(h)
    h.link.flush(h.link.context, h.now)
    if h.seal_due != 0 and h.now >= h.seal_due and not h.writing_since and not store_pending(h.store):
        seal(h)
    return False


cdef bint quiet(const HostedGroup *g) noexcept nogil:
    """Returns whether a group has nothing to do until its next timeout, frame or order."""
    cdef const Replica *r = g.replica
    cdef bint is_held_up = r.throttled and (r.queue_head != NULL or r.requests.head != NULL)
    return not (r.logged != g.reported or is_held_up or cache_behind(g) or g.tail_count or g.reading)


cdef inline int64_t _due(HostedGroup *g) noexcept nogil:
    """Returns the time of the replica's next timeout.

    A replica that abstains has no timers. If it asked for values, a leader could take it for a learner that has caught up.
    """
    return INT64_MAX if g.abstains else replica_deadline(g.replica)


cdef void rest_quiet_groups(Host *h) noexcept nogil:
    """Removes the quiet groups from the busy list. Frees memory that a group does not need while it sleeps."""
    cdef HostedGroup *g
    cdef uint32_t k = h.busy_count
    while k:
        k -= 1
        g = h.busy[k]
        if g.id != 0 and quiet(g):
            busy_rest(h, k, _due(g))
            if g.replica.asleep:
                cache_free(g)
                held_free(&g.held)
                out_free(&g.replica.out)


cdef void round_end(Host *h) noexcept nogil:
    cdef HostedGroup *g
    cdef bint blocked = False
    cdef uint32_t k, member
    for k in range(h.busy_count):
        busy_ahead(h, k)
        g = h.busy[k]
        if g.replica == NULL:
            continue
        if g.delivers and g.cursor < g.replica.chosen:
            cache_refill(h, g)
            if g.cursor < g.replica.chosen and not cache_awaits_write(h, g, g.cursor):
                blocked = True
        for member in range(h.bootstrap.members.count if g.reading else 0):
            if g.reading & bit(member) and cache_serve(h, g, member):
                h.link.flush(h.link.context, h.now)
                break               # one frame per round is enough: a peer that catches up must not delay other work
        if g.replica.members.lease:
            tell_lease(h, g)        # the lease may have been extended
    publish_links(h)
    publish(h, blocked)
    for k in range(h.busy_count if h.sharing != NULL else 0):
        g = h.busy[k]
        if g.leased and g.patient and g.replica != NULL:
            tell_lease(h, g)        # Python can get the new instances now
    if not h.writing_since:         # the health checks must notice a write that hangs
        shared_set(&h.timings.round_at, h.now)
    shared_set(&h.timings.stuck_since, h.stuck_since)
    rest_quiet_groups(h)


cdef int64_t round_deadline(Host *h) noexcept nogil:
    cdef int64_t when = h.now + PING_AFTER_SECONDS * <int64_t>SECOND
    cdef uint32_t i, k
    cdef size_t n
    cdef HostedGroup *g
    if not h.writing_since:         # otherwise the executor wakes the engine when the next write can begin
        if store_pending(h.store) or ((h.pruning or prune_rotates(h)) and h.backlog.count == 0):
            return h.now
        if h.seal_due:
            when = min(when, h.seal_due)
    if h.bootstrap.state != STATE_BOOTSTRAPPED or bootstrap_outside(&h.bootstrap):
        when = min(when, h.bootstrap_due)
    if h.bootstrap.starts.untold and not h.stopped_voting:
        when = min(when, h.tell_due)
    if h.queues.seen_due:
        when = min(when, h.queues.seen_due)
    if h.queues.wake_due:
        when = min(when, h.queues.wake_due)
    if h.stop_at:
        when = min(when, h.stop_at)
    for n in range(h.waiting_count):
        when = min(when, h.waiting[n].deadline)
    if h.timer_count:
        when = min(when, h.timers[0].due)
    if h.outside:
        when = min(when, h.ask_due)
    when = min(when, alive_deadline(h))
    for i in range(h.busy_count):
        g = h.busy[i]
        if g.replica == NULL:
            continue
        when = min(when, _due(g))
        if cache_behind(g) and queues_have_space(&h.queues) and not cache_awaits_write(h, g, g.cursor):
            return h.now
        for k in range(h.bootstrap.members.count if g.reading else 0):
            if (g.reading & bit(k) and h.links[k].waiting[<int>LANE_BULK] <= PEER_BACKLOG_BYTES
                    and not cache_awaits_write(h, g, g.reads[k].next)):
                return h.now
    return when


# ---- start and end ----

cdef int host_restore_first(Host *h, uint8_t type, uint32_t group, uint64_t instance, const uint8_t *body,
                            uint32_t size, uint64_t position, bint newest) noexcept nogil:
    """Restores a record of the bootstrap. With `newest`, restores instead the newest RECORD_BASE of each group, and the
    ids of dropped groups.

    Ignores all other records.
    """
    cdef HostedGroup *g
    cdef Membership none            # empty: a named group gets its initial members from its RECORD_BASE
    cdef uint64_t segment = position / h.store.writer.segment_size
    if not newest:
        if type != RECORD_BOOTSTRAP and type != RECORD_BOOTSTRAPPED:
            return 0
        if type == RECORD_BOOTSTRAPPED and h.bootstrap.state == STATE_EMPTY and h.store.writer.oldest > 1:
            return 0                # the matching RECORD_BOOTSTRAP was deleted; newer copies of both records follow
        h.bootstrap_segment = segment
        return bootstrap_restore(&h.bootstrap, type, body, size)
    if type == RECORD_DROPPED:
        return groups_restore(h, body, size, segment)
    if type != RECORD_BASE or groups_dropped(h, group):
        return 0
    if group > GROUP_ID_MAX or h.bootstrap.state != STATE_BOOTSTRAPPED:
        return -1
    g = group_of(h, group)
    if g == NULL:
        queues_add(&h.queues, group)
        g = groups_add(h, group)
    if g.replica != NULL:
        return 0
    memset(&none, 0, sizeof(Membership))
    make_replica(h, g, &h.bootstrap.first if group == 0 else &none)
    g.base_segment = segment
    h.pruning = True                # a crash may have prevented the deletion of old segments
    return replica_restore_base(g.replica, instance, body, size)


cdef int host_restore(Host *h, uint8_t type, uint32_t group, uint64_t instance, const uint8_t *body, uint32_t size,
                      uint64_t position) noexcept nogil:
    cdef HostedGroup *g
    if type == RECORD_IDENTITY:
        return 0                    # the log has checked this record, and the replicas do not need it
    if type == RECORD_BOOTSTRAP or type == RECORD_BOOTSTRAPPED or type == RECORD_DROPPED or groups_dropped(h, group):
        return 0                    # host_restore_first has restored these records
    if type == RECORD_STARTS:
        return copies_restore(h, body, size, position / h.store.writer.segment_size)
    g = group_of(h, group)
    if g == NULL or h.bootstrap.state != STATE_BOOTSTRAPPED:
        return -1
    if g.replica == NULL:
        make_replica(h, g, &h.bootstrap.first)
    return restore_record(g, type, instance, body, size, position, position / h.store.writer.segment_size)


cdef void host_restored(Host *h) noexcept nogil:
    cdef uint32_t i
    if h.bootstrap.state == STATE_BOOTSTRAPPED:
        if h.groups[0].replica == NULL:
            make_replica(h, h.groups[0], &h.bootstrap.first)
        for i in range(h.group_count):
            members_changed(h, h.groups[i])
    publish_restored(h)             # also for an empty log: the status may still describe a log that was set aside


cdef void round_start(Host *h, int64_t now) noexcept nogil:
    cdef uint32_t k
    h.now = now
    h.awake = now
    shared_set(&h.timings.round_at, now)
    h.bootstrap_due = now + BOOTSTRAP_TICK_MS * <int64_t>MILLISECOND
    h.queues.seen_drain = now
    h.seal_due = now + SEAL_AFTER_MS * <int64_t>MILLISECOND    # the records written during the start need a seal
    bootstrap_start(&h.bootstrap, now)
    execute_effects(h, &h.bootstrap.out, NULL)
    for k in range(h.group_count):
        if h.groups[k].replica != NULL:
            begin(h, h.groups[k])
    if h.groups[0].replica != NULL:
        busy_unsealed(h, h.groups[0])


cdef void host_free(Host *h) noexcept nogil:
    cdef size_t n
    groups_free(h)
    backlog_free(h)
    value_unref(h.former_members)
    h.former_members = NULL
    held_free(&h.bootstrap_held)
    out_free(&h.bootstrap.out)
    for n in range(h.waiting_count):
        value_unref(h.waiting[n].chunk)
    free(h.waiting)
    h.waiting = NULL
    h.waiting_count = 0
    free(h.scratch)
    h.scratch = NULL
