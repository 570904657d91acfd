# cython: language_level=3
"""Writes records to the log. While the disk is full, keeps them in memory.

If a record needs a new segment while the disk is full, the record waits in the backlog. All later records wait as
well, because the order of records must not change (rule 25).

The replica treats a waiting record like a slow log write. The record is not durable. So messages that depend on the
record are not sent, and a vote in the record does not count (rules 1 and 2). A crash loses the record, like any record
whose write was not finished.

The number of waiting records is limited. A node with a full disk does not lead (_round.watch_disk). A node with
waiting records ignores frames that could create more records (_round.round_frame). A node also ignores a frame whose records
would use the space that a checkpoint needs to free old segments. So only these records can wait:

- The records of the step during which the log became full. Such a step writes a ballot, a seal, the values of one
  LEARNED frame, the values that a follower has kept (rule 5) or, on a leader, one window of values. The kept values and the
  window are in memory anyway, and the size of a LEARNED frame is limited.
- A ballot or a seal that was due in the same round.
- The records of the bootstrap. There are at most two while the process runs.
- For each checkpoint made while the disk was full: a RECORD_BASE, and the records of the bootstrap that follow it.
  There are few such checkpoints, because a full disk seldom has space for a checkpoint.

A *seal* is an extra write at the end of an idle log. It proves to recovery that the previous write was durable (rule 13).
"""
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport free
from libc.string cimport memcpy, memset

from paxos.native.engine._busy cimport busy_unsealed, busy_wake
from paxos.native.engine._queues cimport ALARM_TOO_LARGE, queues_alarm
from paxos.native.engine._state cimport BacklogRecord, LogBacklog, group_of
from paxos.native.log._log_format cimport log_body_crc
from paxos.native.log._log_writer cimport STORE_NO_SPACE_CODE, highs_note, index_set, store_append, store_takes
from paxos.native.protocol._codec cimport CRC_JOIN_BYTES, crc32c, crc_with_value, value_at
from paxos.native.protocol._types cimport (
    BLOCK_BYTES, ChunkHead, FRAME_FORWARD, FRAME_LEARNED, Forward, Learned, RECORD_ACCEPT, RECORD_LEARN, Value, ValueHead,
    value_ref, value_unref, xalloc, xrealloc,
)


cdef uint64_t _append(Host *h, HostedGroup *g, uint8_t type, uint32_t group, uint64_t instance, const uint8_t *head,
                      size_t size, Value *value) noexcept nogil:
    """Appends a record to the log. Returns the position of the record, or 0 if the log has no space."""
    cdef int error = 0
    cdef uint64_t position = store_append(h.store, type, group, instance, head, size,
                                          value.data if value != NULL else NULL,
                                          value.size if value != NULL else 0, &error)
    if position == 0:
        if error != STORE_NO_SPACE_CODE:
            h.hooks.fatal(h, "writing the log failed", error)
        return 0
    if value != NULL and value.size >= CRC_JOIN_BYTES:
        log_body_crc(&h.store.writer, position, crc_with_value(crc32c(0, head, size), value))
    if g == NULL:
        h.bootstrap_appended += 1
        return position
    g.appended += 1
    busy_unsealed(h, g)
    busy_wake(h, g)                 # the replica must be told when this record is durable
    if type == RECORD_ACCEPT or type == RECORD_LEARN:
        index_set(&g.index, instance, position)
        highs_note(&g.highs, position / h.store.writer.segment_size, instance)
    return position


cdef void _add_to_backlog(Host *h, HostedGroup *g, const Effect *e, const uint8_t *head, uint32_t group) noexcept nogil:
    cdef LogBacklog *q = &h.backlog
    cdef BacklogRecord *u
    if q.count == q.capacity:
        q.capacity = q.capacity * 2 if q.capacity else 16
        q.items = <BacklogRecord *>xrealloc(q.items, q.capacity * sizeof(BacklogRecord))
    u = &q.items[q.count]
    q.count += 1
    u.type = <uint8_t>e.code
    u.bootstrap = g == NULL
    u.group = group
    u.instance = e.instance
    u.size = e.head_size
    u.head = <uint8_t *>xalloc(e.head_size)
    memcpy(u.head, head, e.head_size)
    u.value = value_ref(e.value)
    if g != NULL and (u.type == RECORD_ACCEPT or u.type == RECORD_LEARN):
        index_set(&g.index, u.instance, NOT_LOGGED)


cdef void log_record(Host *h, uint32_t group, const Effect *e, const uint8_t *head, HostedGroup *g) noexcept nogil:
    if h.backlog.count or _append(h, g, <uint8_t>e.code, group, e.instance, head, e.head_size, e.value) == 0:
        _add_to_backlog(h, g, e, head, group)


cdef bint log_takes(Host *h, size_t size) noexcept nogil:
    return h.backlog.count == 0 and store_takes(h.store, size)


cdef bint log_takes_queue(Host *h, const Replica *r) noexcept nogil:
    cdef uint64_t most = <uint64_t>r.options.window * r.options.batch_bytes
    if r.queue_head == NULL:
        return True
    return log_takes(h, <size_t>min(r.queue_bytes, max(most, <uint64_t>r.queue_head.bytes.size)))


cdef void log_backlog(Host *h) noexcept nogil:
    cdef LogBacklog *q = &h.backlog
    cdef BacklogRecord *u
    cdef HostedGroup *g
    while q.first < q.count:
        u = &q.items[q.first]
        g = NULL if u.bootstrap else group_of(h, u.group)
        # A record of a group that was dropped is not needed any more.
        if (u.bootstrap or g != NULL) and _append(h, g, u.type, u.group, u.instance, u.head, u.size, u.value) == 0:
            return
        value_unref(u.value)
        free(u.head)
        q.first += 1
    q.first = 0
    q.count = 0


cdef void backlog_free(Host *h) noexcept nogil:
    cdef LogBacklog *q = &h.backlog
    cdef size_t i
    for i in range(q.first, q.count):
        value_unref(q.items[i].value)
        free(q.items[i].head)
    free(q.items)
    memset(q, 0, sizeof(LogBacklog))


cdef void log_too_small(Host *h, uint32_t sender) noexcept nogil:
    cdef char text[512]
    if h.too_large:
        return
    h.too_large = True
    snprintf(text, sizeof(text), "node %u has sent a value that does not fit into this node's log, which has segments "
             "of %llu bytes. This node can learn no more values, but it still votes. "
             "Keep it running, and let a node with a new id take its place: `paxos member replace`. Keep its data "
             "directory until the new node votes", sender, <unsigned long long>h.store.writer.segment_size)
    queues_alarm(&h.queues, ALARM_TOO_LARGE, 40, text)


cdef bint fits_log(const Host *h, const Frame *frame) noexcept nogil:
    cdef size_t most_bytes = h.store.writer.segment_size - 4 * BLOCK_BYTES
    cdef const uint8_t *data = <const uint8_t *>frame
    cdef size_t at = sizeof(Frame)
    cdef ValueHead head
    cdef ChunkHead chunk
    if frame.length <= most_bytes:
        return True
    if value_at(frame.type, data + at, &head) != 0:
        return head.size <= most_bytes
    if frame.type == FRAME_LEARNED:
        at += sizeof(Learned)
        while at < frame.length:
            memcpy(&head, data + at, sizeof(ValueHead))
            if head.size > most_bytes:
                return False
            at += sizeof(ValueHead) + head.size
    elif frame.type == FRAME_FORWARD:
        at += sizeof(Forward)
        while at < frame.length:
            memcpy(&chunk, data + at, sizeof(ChunkHead))
            if sizeof(ChunkHead) + chunk.size > most_bytes:
                return False
            at += sizeof(ChunkHead) + chunk.size
    return True
