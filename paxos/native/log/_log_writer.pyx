# cython: language_level=3
"""The store of a running log; see _log_writer.pxd.

The store makes one aligned write at a time. After a write or sync has failed, all later writes fail with the same errno
(rule 11). After such an error, the contents of the file are unknown. Only recovery at the next start can check them.

Appended records collect in a buffer, the *pending write*, until store_flush or store_start. The latter makes a *background
write*, during which the next records collect. When a segment is full, the log continues in a *spare*: a file that was prepared in
advance (_segment_pool).

Each group also has two tables in memory: an `Index` of the position of each instance's value, and `Highs` with the highest
instance in each segment, which shows if the segment is still needed.
"""
from libc.errno cimport EBADMSG, EINVAL, EMSGSIZE, ENOENT, EOVERFLOW
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy, memmove, memset

from paxos.native.log._disk cimport DISK_DIRECT, DISK_WRITE
from paxos.native.log._log_format cimport (
    LOG_END_FLAG, RECORD_HEAD_BYTES, log_append, log_begin, log_close_write, log_crc_right,
    log_counts, log_fits, log_known, log_least, log_memory, log_next_write, log_seed, log_segment_header, log_writer_at,
    log_written,
)
from paxos.native.log._segment_pool cimport (
    NAME_BYTES, Spare, pool_no_space, segment_name, spare_name, pool_full, pool_give, pool_grow, pool_lost, pool_supply,
    pool_take, pool_written,
)
from paxos.native.protocol._types cimport BLOCK_BYTES, Record, xalloc, xrealloc

cdef enum:
    INDEX_GAP_INSTANCES = 16777216  # largest gap between two instances in the index; see index_set()
    PIECE_BYTES = 2097152           # a slow disk with 50 MB/s writes this many bytes in 40 ms; a multiple of BLOCK_BYTES


# ---- durable writes ----

cdef int _write_and_sync(const Store *s, int fd, const uint8_t *data, size_t size, uint64_t offset, int64_t *time) noexcept nogil:
    cdef int64_t begin = s.disk.now(s.disk)
    cdef int error = s.disk.write(s.disk, fd, data, size, offset, s.direct)
    if error == 0 and not s.direct:
        error = s.disk.sync(s.disk, fd)
    time[0] = s.disk.now(s.disk) - begin
    return error


cdef int _note_result(Store *s, int error, size_t size, int64_t time) noexcept nogil:
    if error:
        s.failed = error
        return error
    s.time += time
    s.writes += 1
    s.bytes += size
    return 0


cdef int store_write(Store *s, int fd, const uint8_t *data, size_t size, uint64_t offset) noexcept nogil:
    """Makes one durable write. After a write or sync has failed, this function never writes again (rule 11)."""
    cdef int64_t time = 0
    if s.failed:
        return s.failed
    cdef int error = _write_and_sync(s, fd, data, size, offset, &time)
    return _note_result(s, error, size, time)


cdef int store_open_segment(Store *s, const char *name, int *fd) noexcept nogil:
    return s.disk.open(s.disk, name, DISK_WRITE | (DISK_DIRECT if s.direct else 0), fd)


cdef void _pause(Store *s, size_t size) noexcept nogil:
    """Lets the engine send signs of life during a large write; see long_write_pause in engine/_alive."""
    if s.between != NULL and size > PIECE_BYTES and s.failed == 0:  # after an error, no message may be sent (rule 11)
        s.between(s.context)


cdef int _write_pending(Store *s, size_t length) noexcept nogil:
    """Makes the pending write durable.

    A crash between two pieces leaves the same bytes as a crash during a single write: the beginning of the write.
    """
    cdef size_t piece = <size_t>PIECE_BYTES if s.between != NULL and length > PIECE_BYTES else length
    cdef size_t done = 0
    cdef int error = 0
    _pause(s, length)
    while error == 0 and done < length:
        error = store_write(s, s.current, s.writer.buffer + done, min(piece, length - done), s.writer.offset + done)
        done += piece
        _pause(s, length)
    return error


cdef int _open_spare(Store *s, uint64_t need, Spare *spare, int *fd) noexcept nogil:
    """Takes a spare of at least `need` bytes, and opens it."""
    cdef char name[NAME_BYTES]
    cdef int error = pool_take(&s.spares, need, spare, &s.made_here)
    if error:
        return error
    spare_name(name, spare.number)
    error = store_open_segment(s, name, fd)
    if pool_no_space(error):
        pool_lost(&s.spares, spare.number, error)
    return error


cdef int store_begin_segment(Store *s) noexcept nogil:
    cdef Spare spare
    cdef int error = _open_spare(s, 0, &spare, &s.current)
    if error == 0:
        error = _become_segment(s, &spare, 1, &s.current)
    if error == 0:
        s.writer.length = spare.length
        store_added(s, 1, spare.length)
    return error


cdef uint64_t store_length(const Store *s, uint64_t segment) noexcept nogil:
    return s.lengths[segment % s.lengths_capacity]


cdef uint64_t store_newest(const Store *s, uint64_t size) noexcept nogil:
    cdef uint64_t segment = s.writer.segment + 1
    while segment > s.writer.oldest and store_length(s, segment - 1) <= size:
        segment -= 1
        size -= store_length(s, segment)
    return segment


cdef void store_added(Store *s, uint64_t segment, uint64_t length) noexcept nogil:
    cdef uint64_t capacity = s.lengths_capacity, i
    cdef uint64_t *lengths
    if segment - s.writer.oldest >= capacity:
        capacity = max(<uint64_t>16, 2 * capacity)
        lengths = <uint64_t *>xalloc(capacity * sizeof(uint64_t))
        for i in range(s.writer.oldest, segment):
            lengths[i % capacity] = store_length(s, i)
        free(s.lengths)
        s.lengths = lengths
        s.lengths_capacity = capacity
    s.lengths[segment % capacity] = length
    s.size += length
    pool_grow(&s.spares, s.size)


cdef int _become_segment(Store *s, const Spare *spare, uint64_t number, int *fd) noexcept nogil:
    """Turns an open spare into segment `number`. Returns 0 or an errno.

    The order of the steps matters (rule 14): write the header durably, rename the file, sync the directory.
    """
    cdef char spare_file[NAME_BYTES]
    cdef char name[NAME_BYTES]
    cdef int error
    spare_name(spare_file, spare.number)
    segment_name(name, number)
    log_segment_header(s.block, &s.writer, number, spare.length, s.node)
    error = store_write(s, fd[0], s.block, BLOCK_BYTES, 0)
    if error == 0:
        error = s.disk.rename(s.disk, spare_file, name)
    if error == 0:
        error = s.disk.sync_directory(s.disk)
    if error:
        s.disk.close(s.disk, fd[0])               # errors of close are ignored: the caller gets the first error
        fd[0] = -1
    return error


cdef uint32_t _next_write(Store *s) noexcept nogil:
    """Empties the buffer. Returns the number of records that it had."""
    cdef uint32_t records = s.writer.records
    pool_written(&s.spares, s.writer.used)
    log_next_write(&s.writer)
    return records


cdef void _written(Store *s, uint32_t records, bint counts) noexcept nogil:
    """Call this when the write before the pending one has become durable."""
    s.records += records
    log_written(&s.writer)
    if counts:                      # the position that peers learn advances only after a promise or a value; see log_counts
        s.told = s.writer.durable


cdef int store_rotate(Store *s, uint64_t need) noexcept nogil:
    """Ends the current segment with the pending write, and continues in the next segment.

    _recovery.pyx explains the order of the steps.
    """
    cdef uint64_t number = s.writer.segment + 1
    cdef Spare spare
    cdef size_t length
    cdef int fd = -1, error
    if store_finish(s):
        return s.failed
    # Open the spare first, so that running out of descriptors cannot interrupt the steps below.
    error = _open_spare(s, need, &spare, &fd)
    if pool_no_space(error):
        return STORE_NO_SPACE_CODE  # nothing has changed: the pending write still fits into this segment
    if error:
        s.failed = error
        return error
    log_begin(&s.writer)
    s.writer.flags |= LOG_END_FLAG
    length = log_close_write(&s.writer)
    error = _become_segment(s, &spare, number, &fd)
    if error == 0:
        error = _write_pending(s, length)
        if error:
            s.disk.close(s.disk, fd)
    if error:
        s.failed = error            # the write cannot be retried, because log_close_write() has changed the crc chain
        return error
    _written(s, _next_write(s), s.counts)
    error = s.disk.close(s.disk, s.current)
    s.current = fd
    log_writer_at(&s.writer, number, spare.length, BLOCK_BYTES, s.writer.previous, number * s.writer.segment_size + BLOCK_BYTES)
    store_added(s, number, spare.length)
    if error:
        s.failed = error
    return error


cdef uint64_t store_append(Store *s, uint8_t type, uint32_t group, uint64_t instance, const void *head,
                           size_t head_size, const void *rest, size_t rest_size, int *error) noexcept nogil:
    cdef size_t size = head_size + rest_size
    error[0] = s.failed
    if error[0]:
        return 0
    if size > s.writer.segment_size or log_least(size) > s.writer.segment_size:
        error[0] = EMSGSIZE         # too large for any segment
        return 0
    if not log_fits(&s.writer, size):
        error[0] = store_rotate(s, log_least(size))
        if error[0]:
            return 0
    _pause(s, size)                 # copying a large record and computing its checksum take time, too
    s.counts = s.counts or log_counts(type)
    return log_append(&s.writer, type, group, instance, head, head_size, rest, rest_size)


cdef size_t _close_pending(Store *s) noexcept nogil:
    """Returns the length of the write. Returns 0 if there is nothing to write, or if the store has failed."""
    if store_finish(s):
        return 0
    cdef size_t length = log_close_write(&s.writer)
    if length and s.writer.offset + length + BLOCK_BYTES > s.writer.length:
        s.failed = EOVERFLOW        # the last block is reserved for LOG_END_FLAG: see log_fits()
        return 0
    return length


cdef int store_flush(Store *s) noexcept nogil:
    cdef size_t length = _close_pending(s)
    if length and _write_pending(s, length) == 0:
        _written(s, _next_write(s), s.counts)
    return s.failed


cdef bint store_pending(const Store *s) noexcept nogil:
    return s.writer.used > 0


cdef bint store_may_start(const Store *s) noexcept nogil:
    return s.writer.used <= PIECE_BYTES


cdef int store_start(Store *s) noexcept nogil:
    cdef BackgroundWrite *w = &s.background
    w.length = _close_pending(s)
    if w.length == 0:
        return s.failed
    if w.capacity < w.length:
        free(w.data)
        w.capacity = max(w.length, min(2 * w.capacity, <size_t>PIECE_BYTES))
        w.data = log_memory(w.capacity)
    memcpy(w.data, s.writer.buffer, w.length)       # a swap of the buffers would keep two of the largest size
    w.offset, w.counts = s.writer.offset, s.counts
    w.records = _next_write(s)
    s.executor.start(s.executor.context)
    return 0


cdef void store_execute(Store *s) noexcept nogil:
    cdef BackgroundWrite *w = &s.background
    w.error = _write_and_sync(s, s.current, w.data, w.length, w.offset, &w.time)


cdef int store_finish(Store *s) noexcept nogil:
    cdef BackgroundWrite *w = &s.background
    if w.length:
        s.executor.wait(s.executor.context)
        if _note_result(s, w.error, w.length, w.time) == 0:
            _written(s, w.records, w.counts)
        w.length = 0
    return s.failed


cdef int store_full(Store *s) noexcept nogil:
    return pool_full(&s.spares)


cdef bint store_takes(Store *s, size_t size) noexcept nogil:
    # `least` is enough for the largest record. Several records may continue in further segments.
    return (log_fits(&s.writer, size + RESERVE_BYTES)
            or pool_supply(&s.spares, min(log_least(size + RESERVE_BYTES), s.spares.least), &s.made_here))


# ---- reading back ----

cdef int _cached(Store *s, uint64_t segment, int *fd) noexcept nogil:
    """Sets *fd to an open descriptor for reading a segment through the page cache. Returns 0 or an errno."""
    cdef char name[NAME_BYTES]
    cdef Cached *oldest = &s.cache[0]
    cdef int i, error
    s.uses += 1
    for i in range(CACHED_SEGMENTS):
        if s.cache[i].segment == segment:
            s.cache[i].used = s.uses
            fd[0] = s.cache[i].fd
            return 0
        if s.cache[i].used < oldest.used:
            oldest = &s.cache[i]
    segment_name(name, segment)
    error = s.disk.open(s.disk, name, 0, fd)
    if pool_no_space(error):
        for i in range(CACHED_SEGMENTS):          # out of descriptors: close the other cached segments, and retry
            store_forget(s, s.cache[i].segment)
        error = s.disk.open(s.disk, name, 0, fd)
    if error:
        return error
    if oldest.segment:
        s.disk.close(s.disk, oldest.fd)           # errors are ignored: the file was only read
    oldest.segment = segment
    oldest.used = s.uses
    oldest.fd = fd[0]
    return 0


cdef void store_forget(Store *s, uint64_t segment) noexcept nogil:
    cdef int i
    for i in range(CACHED_SEGMENTS):
        if s.cache[i].segment == segment and segment:
            s.disk.close(s.disk, s.cache[i].fd)
            s.cache[i].segment = 0
            s.cache[i].used = 0


cdef uint8_t *store_read(Store *s, uint64_t position, uint32_t *size, int *error) noexcept nogil:
    cdef uint64_t segment = position / s.writer.segment_size
    cdef uint64_t offset = position % s.writer.segment_size
    cdef uint64_t end                               # offset where the written part of the segment ends
    cdef const uint8_t *pending = NULL              # the record, if it is still in the write buffer
    cdef size_t first = 0, whole
    cdef uint8_t near[BLOCK_BYTES]
    cdef Record r
    cdef uint8_t *out
    cdef int fd = -1
    error[0] = ENOENT
    if segment < s.writer.oldest or segment > s.writer.segment or offset < BLOCK_BYTES or offset % 8 != 0:
        return NULL
    end = store_length(s, segment)
    if segment == s.writer.segment:
        end = s.writer.offset
        if offset >= end:
            pending = s.writer.buffer + (offset - end)
            end += s.writer.used
    # A wrong position may be so close to the end that no record header fits.
    if offset + RECORD_HEAD_BYTES > end:
        return NULL
    if pending != NULL:
        memcpy(&r, pending, RECORD_HEAD_BYTES)
    else:
        first = <size_t>min(<uint64_t>BLOCK_BYTES, end - offset)
        error[0] = _cached(s, segment, &fd)
        if error[0] == 0:
            error[0] = s.disk.read(s.disk, fd, near, first, offset)
        if error[0]:
            return NULL
        memcpy(&r, near, RECORD_HEAD_BYTES)
    error[0] = EBADMSG
    if not log_known(&r) or r.size > end - offset - RECORD_HEAD_BYTES:
        return NULL
    whole = RECORD_HEAD_BYTES + <size_t>r.size
    out = <uint8_t *>xalloc(whole)
    error[0] = 0
    if pending != NULL:
        memcpy(out, pending, whole)
    else:
        memcpy(out, near, min(whole, first))
        if whole > first:
            error[0] = s.disk.read(s.disk, fd, out + first, whole - first, offset + first)
        if error[0] == 0 and not log_crc_right(out, whole, log_seed(s.writer.inc_hi, s.writer.inc_lo, segment), &r):
            error[0] = EBADMSG
    if error[0]:
        free(out)
        return NULL
    size[0] = <uint32_t>whole
    return out


cdef int store_recycle(Store *s, uint64_t segment) noexcept nogil:
    cdef uint64_t length
    cdef int error
    if s.failed:
        return s.failed
    if segment != s.writer.oldest or segment >= s.writer.segment:
        return EINVAL
    # The write below records that the segment was recycled. Otherwise recovery would report the segment as lost (rule 14).
    length = store_length(s, segment)
    s.writer.oldest = segment + 1
    if s.writer.used == 0 and s.writer.offset + 2 * BLOCK_BYTES > s.writer.length:
        error = store_rotate(s, 0)
    else:
        log_begin(&s.writer)
        error = store_flush(s)
    if error == STORE_NO_SPACE_CODE:
        s.writer.oldest = segment   # roll back: no durable write contains the new value of `oldest`
    if error:
        return error
    s.size -= length
    store_forget(s, segment)
    return pool_give(&s.spares, segment, length)


# ---- index ----

cdef void index_set(Index *x, uint64_t instance, uint64_t position) noexcept nogil:
    cdef uint64_t need, capacity, shift
    if x.count == 0:
        x.first = instance
    if instance < x.first:
        # Accepted values arrive almost in order. An instance far below all others is not added, because the gap in the
        # index would take too much memory.
        shift = x.first - instance
        if shift > INDEX_GAP_INSTANCES:
            return
    else:
        shift = 0
        if instance - x.first > x.count and instance - x.first - x.count > INDEX_GAP_INSTANCES:
            x.first = instance      # the node has installed a checkpoint, so it does not need the older instances
            x.count = 0
    need = x.count + shift if shift else max(x.count, instance - x.first + 1)
    if need > x.capacity:
        capacity = x.capacity if x.capacity else 16
        while capacity < need:
            capacity *= 2
        x.positions = <uint64_t *>xrealloc(x.positions, capacity * sizeof(uint64_t))
        x.chains = <uint32_t *>xrealloc(x.chains, capacity * sizeof(uint32_t))
        x.capacity = capacity
    if shift:
        memmove(x.positions + shift, x.positions, x.count * sizeof(uint64_t))
        memset(x.positions, 0, shift * sizeof(uint64_t))
        memmove(x.chains + shift, x.chains, x.count * sizeof(uint32_t))
        memset(x.chains, 0, shift * sizeof(uint32_t))
        x.first = instance
    elif need > x.count:
        memset(x.positions + x.count, 0, (need - x.count) * sizeof(uint64_t))
        memset(x.chains + x.count, 0, (need - x.count) * sizeof(uint32_t))
    x.count = need
    x.positions[instance - x.first] = position


cdef uint64_t index_get(const Index *x, uint64_t instance) noexcept nogil:
    if instance < x.first or instance - x.first >= x.count:
        return 0
    return x.positions[instance - x.first]


cdef void index_set_chain(Index *x, uint64_t instance, uint32_t chain) noexcept nogil:
    if instance >= x.first and instance - x.first < x.count:
        x.chains[instance - x.first] = chain


cdef uint32_t index_chain(const Index *x, uint64_t instance) noexcept nogil:
    if instance < x.first or instance - x.first >= x.count:
        return 0
    return x.chains[instance - x.first]


cdef void index_trim(Index *x, uint64_t first) noexcept nogil:
    cdef uint64_t gone
    if first <= x.first:
        return
    gone = min(first - x.first, x.count)
    x.count -= gone
    if x.count:                     # an empty index may have no arrays
        memmove(x.positions, x.positions + gone, x.count * sizeof(uint64_t))
        memmove(x.chains, x.chains + gone, x.count * sizeof(uint32_t))
    x.first = first


cdef void index_free(Index *x) noexcept nogil:
    free(x.positions)
    free(x.chains)
    memset(x, 0, sizeof(Index))


# ---- the highest instance of each segment ----

cdef void highs_note(Highs *x, uint64_t segment, uint64_t instance) noexcept nogil:
    cdef uint64_t at
    if x.count == 0:
        x.first = segment
    at = segment - x.first          # segments are written in order
    if at >= x.capacity:
        x.capacity = max(<size_t>16, 2 * <size_t>at)
        x.highs = <uint64_t *>xrealloc(x.highs, x.capacity * sizeof(uint64_t))
    if at >= x.count:
        memset(x.highs + x.count, 0, (at + 1 - x.count) * sizeof(uint64_t))
        x.count = at + 1
    x.highs[at] = max(x.highs[at], instance + 1)


cdef bint highs_below(Highs *x, uint64_t segment, uint64_t first) noexcept nogil:
    while x.count and x.first < segment:
        x.count -= 1
        memmove(x.highs, x.highs + 1, x.count * sizeof(uint64_t))
        x.first += 1
    return x.count == 0 or x.first > segment or x.highs[0] <= first


cdef uint64_t highs_at(const Highs *x, uint64_t segment) noexcept nogil:
    return x.highs[segment - x.first] if segment >= x.first and segment - x.first < x.count else 0


cdef void highs_free(Highs *x) noexcept nogil:
    free(x.highs)
    memset(x, 0, sizeof(Highs))
