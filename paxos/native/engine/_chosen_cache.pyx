# cython: language_level=3
"""Delivers chosen values to Python, and to peers that missed them.

The newest chosen values stay in memory until they are queued for Python. If Python falls far behind, it gets the older
values from the log. A peer that missed values always gets them from the log. The index of instances contains the
position of each value in the log.

For each group, `cursor` is the next instance for Python, and `tail` is the ring of the values in memory. A *chunk* is the part
of a value that one call has proposed; its head names the process that has submitted it.

Each record is verified when it is read from the log. If the record has changed since it was written, the process ends,
as after a failed write.
"""
from libc.errno cimport EBADMSG, EINVAL
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy, memset
from paxos.native.protocol._codec cimport crc32c, value_check, value_copy
from paxos.native.engine._queues cimport EVENT_AHEAD, queues_chosen, queues_event, queues_have_space
from paxos.native.engine._state cimport PEER_BACKLOG_BYTES, TAIL_VALUES, ReadJob
from paxos.native.protocol._links cimport LANE_BULK
from paxos.native.protocol._replica cimport ROLE_LEADER
from paxos.native.log._segment_pool cimport pool_no_space
from paxos.native.log._log_writer cimport index_chain, index_get, store_read
from paxos.native.protocol._types cimport (
    WIRE_VERSION, FRAME_LEARNED, FRAME_MAGIC, RECORD_ACCEPT, RECORD_LEARN, ChunkHead, Frame, Learned, Record,
    RecordAccept, RecordLearn, VALUE_BATCH, Value, ValueHead, bit, incarnation_tag_of, value_ref, value_unref, xalloc,
    xrealloc,
)
from paxos.native.engine._log_backlog cimport NOT_LOGGED

cdef extern from "<unistd.h>" nogil:
    int usleep(unsigned int microseconds)

cdef enum:
    LEARNED_BYTES = 1048576         # maximum bytes of values in a LEARNED frame. A single value may be larger
    SCRATCH_RETAINED_BYTES = 4194304    # a scratch buffer with more bytes than this is freed after use
    REFILL_INSTANCES = 256          # maximum number of instances that one round reads from the log for Python
    REFILL_BYTES = 4194304          # after reading this many bytes for Python, a round reads no more instances
    TAIL_BYTES = 16777216           # maximum bytes of chosen values in memory for Python


cdef void frame_head(Host *h, Frame *f, uint8_t type, size_t length) noexcept nogil:
    memset(f, 0, sizeof(Frame))
    f.magic = FRAME_MAGIC
    f.length = <uint32_t>length
    f.version = WIRE_VERSION
    f.type = type
    f.sender = h.options.node
    f.cluster_token = h.bootstrap.token_lo
    f.inc_hi = h.bootstrap.inc_hi
    f.inc_lo = h.bootstrap.inc_lo


# ---- to Python ----

cdef void tail_pop(HostedGroup *g) noexcept nogil:
    cdef Value *v = g.tail[g.tail_first & (TAIL_VALUES - 1)]
    g.tail_bytes -= v.size
    g.tail_first += 1
    g.tail_count -= 1
    value_unref(v)


cdef inline bint may_deliver(Host *h, const HostedGroup *g) noexcept nogil:
    """Whether Python may get the next instance now. After a crash, a state that is ahead of its log may have to be set aside."""
    return queues_have_space(&h.queues) and not (g.has_marks and cache_awaits_write(h, g, g.cursor))


cdef void deliver(Host *h, HostedGroup *g) noexcept nogil:
    while g.tail_count:
        if g.tail_first > g.cursor:
            return                  # the next instance is no longer in memory: cache_refill() reads it from the log
        if g.tail_first == g.cursor:
            if not may_deliver(h, g):
                return
            queues_chosen(&h.queues, g.id, g.cursor, index_chain(&g.index, g.cursor), g.tail[g.tail_first & (TAIL_VALUES - 1)])
            g.cursor += 1
        tail_pop(g)


cdef void cache_jump(Host *h, HostedGroup *g, uint64_t instance) noexcept nogil:
    g.cursor = instance
    # The instances in memory must have no gap. So all instances below the new cursor are dropped.
    while g.tail_count and g.tail_first < instance:
        tail_pop(g)


cdef bint has_own_chunk(const Host *h, const Value *value) noexcept nogil:
    """Returns whether the value contains a chunk that this process has submitted."""
    cdef ChunkHead head
    cdef size_t at = 0
    while at < value.size:
        memcpy(&head, value.data + at, sizeof(ChunkHead))
        if (head.origin == h.options.node and head.restart_count == h.restart_count
                and head.incarnation_tag == incarnation_tag_of(h.bootstrap.inc_lo)):
            return True
        at += sizeof(ChunkHead) + head.size
    return False


cdef bint awaited(const HostedGroup *g, uint64_t instance) noexcept nogil:
    """Returns whether a proposal or a read at this node may be waiting for an instance that was chosen just now.

    Reads under a lease bypass the engine, so the result is True while this node holds the lease. The exception is a patient
    follower with workers. A read of its Python fetches the instances itself; see tell_lease.
    """
    cdef bint may_read = g.leased and not (g.patient and g.sharing != NULL and g.replica.role != ROLE_LEADER)
    return g.replica.pending_first < g.replica.pending_end or instance < g.read_index or may_read


cdef void cache_chosen(Host *h, HostedGroup *g, uint64_t instance, Value *value) noexcept nogil:
    if not g.delivers:
        return                      # Python gets this instance from the log later
    if instance < g.cursor:
        # The state machine claims that it applied this instance before this process started. If the instance contains
        # a chunk that this process submitted, the claim is wrong. An event then reports this to Python.
        if value.kind == VALUE_BATCH and has_own_chunk(h, value):
            queues_event(&h.queues, EVENT_AHEAD, g.id).instance = instance
        return
    if instance == g.cursor and may_deliver(h, g):
        queues_chosen(&h.queues, g.id, instance, index_chain(&g.index, instance), value)
        h.queues.fresh[h.queues.fresh_count - 1].b = 1      # the value did not wait for space in the queue; see stamp_events
        if not awaited(g, instance):
            h.queues.unawaited += 1
            h.queues.patient += g.patient and g.replica.leader != h.options.node
        g.cursor += 1
        return
    if g.tail == NULL:
        g.tail = <Value **>xalloc(TAIL_VALUES * sizeof(Value *))
    if g.tail_count == 0:
        g.tail_first = instance
    if instance != g.tail_first + g.tail_count:
        h.hooks.fatal(h, "a chosen instance does not follow the previous one", EINVAL)
    while g.tail_count == TAIL_VALUES or (g.tail_count and g.tail_bytes + value.size > TAIL_BYTES):
        tail_pop(g)
        if g.tail_count == 0:
            g.tail_first = instance
    g.tail[instance & (TAIL_VALUES - 1)] = value_ref(value)
    g.tail_count += 1
    g.tail_bytes += value.size
    deliver(h, g)


cdef bint value_in(const uint8_t *record, uint32_t size, uint32_t group, uint64_t instance, ValueHead *head,
                   const uint8_t **data) noexcept nogil:
    cdef const Record *r = <const Record *>record
    cdef const uint8_t *body = record + sizeof(Record)
    cdef size_t before = sizeof(Record)
    if size < sizeof(Record) or r.group != group or r.instance != instance:
        return False
    if r.type == RECORD_ACCEPT and size >= sizeof(Record) + sizeof(RecordAccept):
        head[0] = (<const RecordAccept *>body).value
        before += sizeof(RecordAccept)
    elif r.type == RECORD_LEARN and size >= sizeof(Record) + sizeof(RecordLearn):
        head[0] = (<const RecordLearn *>body).value
        before += sizeof(RecordLearn)
    else:
        return False
    data[0] = record + before
    return value_check(head, data[0], size - before) == 0


cdef uint8_t *read_value(Host *h, HostedGroup *g, uint64_t instance, uint64_t position, ValueHead *head,
                         const uint8_t **data) noexcept nogil:
    """Reads and verifies the record that holds the value of an instance, and points *data at the value.

    Returns the record, which the caller must free. Returns NULL if this process has too many open files: try again in
    the next round. If the record cannot be read for another reason, the process ends.
    """
    cdef uint32_t size = 0
    cdef int error = 0
    cdef uint8_t *record = store_read(h.store, position, &size, &error)
    if record == NULL and pool_no_space(error):
        usleep(1000)                # back off: the next round retries at once, and would otherwise spin
        return NULL
    if record == NULL:
        h.hooks.fatal(h, "reading the log failed", error)
    if not value_in(record, size, g.id, instance, head, data):
        h.hooks.fatal(h, "a record in the log is not the one that was written", EBADMSG)
    return record


cdef bint cache_behind(const HostedGroup *g) noexcept nogil:
    """Returns whether the next instance for Python must be read from the log.

    This is necessary if the instance is chosen, but is no longer in memory. The function returns False for two kinds of
    instances that the log does not hold:

    - The instance was deleted from the log. Python can get it only with a checkpoint.
    - The instance waits for space in the log. Python gets it after it has been written to the log.
    """
    return (g.replica != NULL and g.delivers and g.replica.first_instance <= g.cursor < g.replica.chosen
            and (g.tail_count == 0 or g.cursor < g.tail_first) and index_get(&g.index, g.cursor) != NOT_LOGGED)


cdef bint cache_awaits_write(const Host *h, const HostedGroup *g, uint64_t instance) noexcept nogil:
    return h.store.writer.durable <= index_get(&g.index, instance) < NOT_LOGGED


cdef void cache_refill(Host *h, HostedGroup *g) noexcept nogil:
    cdef uint64_t position
    cdef ValueHead head
    cdef const uint8_t *data = NULL
    cdef uint8_t *record
    cdef Value *value
    cdef int _
    cdef size_t read = 0
    for _ in range(REFILL_INSTANCES):
        if not cache_behind(g) or not queues_have_space(&h.queues) or read > REFILL_BYTES:
            break
        position = index_get(&g.index, g.cursor)
        if position == 0:
            h.hooks.fatal(h, "a chosen value is missing in the log", EBADMSG)
        if position >= h.store.writer.durable:
            break                   # the record is not durable yet; the next log write makes it durable
        record = read_value(h, g, g.cursor, position, &head, &data)
        if record == NULL:
            break
        value = value_copy(&head, data)
        free(record)
        queues_chosen(&h.queues, g.id, g.cursor, index_chain(&g.index, g.cursor), value)
        value_unref(value)
        read += head.size
        g.cursor += 1
        g.status_changed = True
    deliver(h, g)


# ---- to peers ----

cdef bint cache_serve(Host *h, HostedGroup *g, uint32_t index) noexcept nogil:
    cdef ReadJob *job = &g.reads[index]
    cdef uint64_t limit = job.left if job.left < LEARNED_BYTES else <uint64_t>LEARNED_BYTES
    cdef uint64_t position
    cdef uint64_t first = job.next
    cdef uint8_t out[80]
    cdef Frame f
    cdef Learned body
    cdef ValueHead head
    cdef const uint8_t *data = NULL
    cdef uint8_t *record
    cdef size_t used = 0
    cdef size_t size
    cdef Value *payload
    memset(&body, 0, sizeof(body))
    if not h.link.connected(h.link.context) & bit(index):
        g.reading &= ~bit(index)    # the peer asks again after it has reconnected
        return False
    if h.links[index].waiting[<int>LANE_BULK] > PEER_BACKLOG_BYTES:
        return False
    while job.next < job.end:
        position = index_get(&g.index, job.next)
        if position == 0 or position == NOT_LOGGED:
            # The value was deleted, or is not in the log yet. The request ends here, and the peer asks again later.
            job.end = job.next
            break
        if position >= h.store.writer.durable:
            break                   # the record is not durable yet; the next log write makes it durable
        record = read_value(h, g, job.next, position, &head, &data)
        if record == NULL:
            break
        size = sizeof(ValueHead) + head.size
        if used + size > limit and (used or job.begun):
            free(record)
            if used == 0 or job.left < used + size:
                job.end = job.next  # the next value no longer fits into the number of bytes that the peer asked for
            break
        if used + size > h.scratch_size:
            h.scratch_size = max((used + size), <size_t>2 * LEARNED_BYTES)
            h.scratch = <uint8_t *>xrealloc(h.scratch, h.scratch_size)
        memcpy(h.scratch + used, &head, sizeof(ValueHead))
        memcpy(h.scratch + used + sizeof(ValueHead), data, head.size)
        free(record)
        used += size
        body.count += 1
        job.next += 1
    if body.count:
        body.first = first
        payload = value_from(h.scratch, used)
        frame_head(h, &f, FRAME_LEARNED, sizeof(out) + used)
        f.group = g.id
        f.cluster_token = g.replica.cluster_token
        f.chosen = g.replica.chosen
        f.chain = g.replica.chain
        memcpy(out, &f, sizeof(Frame))
        memcpy(out + sizeof(Frame), &body, sizeof(Learned))
        f.crc = crc32c(crc32c(0, out + 12, sizeof(out) - 12), payload.data, used)
        memcpy(out, &f, sizeof(Frame))
        h.link.send(h.link.context, bit(index), out, sizeof(out), payload)
        value_unref(payload)
        if h.scratch_size > SCRATCH_RETAINED_BYTES:
            free(h.scratch)
            h.scratch = NULL
            h.scratch_size = 0
        job.begun = True
        job.left = job.left - used if job.left > used else 0
    if job.next >= job.end or job.left == 0:
        g.reading &= ~bit(index)
    return body.count > 0


cdef Value *value_from(const uint8_t *data, size_t size) noexcept nogil:
    cdef ValueHead head
    memset(&head, 0, sizeof(head))
    head.size = <uint32_t>size
    return value_copy(&head, data)


cdef void cache_free(HostedGroup *g) noexcept nogil:
    while g.tail_count:
        tail_pop(g)
    free(g.tail)
    g.tail = NULL
