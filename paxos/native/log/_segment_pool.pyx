# cython: language_level=3
"""The pool of spare segment files.

A spare already has its full length, and its disk space is allocated. It contains zeros, or the old bytes of a recycled segment.

A short write is fastest if it overwrites existing bytes, because the file system then has no metadata to update. So the pool
usually fills a spare with zeros. But if writes are long, the zeros would take half of the disk's bandwidth. The pool then only
preallocates the space, and the spare is "bare". When the writes become short again, the preparer thread replaces the bare spares.

The first segments are short, so that an idle node uses little space. New segments get longer as the log grows, so that a busy
node seldom rotates segments. Each spare has space for the largest record.

A new file gets the name of a spare only after all its syncs have succeeded. Otherwise the next start could use a file
whose sync had failed.

A preparer thread keeps some spares ready. The mutex guards the fields of the pool. No thread holds it during a system
call.

If the disk has no space for a long spare, the pool makes shorter ones. If the disk is full, no spare can be made, but no data is
lost. The pool removes the unfinished file, so that the file does not use up the remaining space. The pool retries after one
second. Until an attempt succeeds, the log uses the spares that are ready. A leader steps down before the last spare is used.
Without a spare, the node stops logging.
"""
from libc.errno cimport EDQUOT, ENOSPC, EOPNOTSUPP
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdio cimport snprintf
from libc.string cimport memset

from paxos.native._syscalls cimport cond_init, cond_wait_until, monotonic
from paxos.native.log._disk cimport DISK_CREATE, DISK_NEW, DISK_WRITE, Disk
from paxos.native.log._log_format cimport log_blocks
from paxos.native.protocol._types cimport BLOCK_BYTES

cdef enum:
    PACE_NS = 2000000               # ns that the preparer thread waits after each write, so that the engine can write
    FIRST_SEGMENT_BYTES = 1048576   # length of the first segment of a new log, unless `least` is shorter
    LONG_WRITE_BYTES = 32768        # spares are only preallocated from this mean write size on, until it falls to half of this
    MEAN_OF_WRITES = 64             # the moving average of the write size covers about this many writes
    SEGMENTS_PER_LOG = 8            # a log consists of about this many segments, until they have their full length

cdef uint8_t[ZEROS_BYTES] ZEROS


cdef void segment_name(char *out, uint64_t number) noexcept nogil:
    snprintf(out, NAME_BYTES, "%016llx.seg", <unsigned long long>number)


cdef void spare_name(char *out, uint64_t number) noexcept nogil:
    snprintf(out, NAME_BYTES, "spare-%llu.tmp", <unsigned long long>number)


cdef void making_name(char *out, uint64_t number) noexcept nogil:
    snprintf(out, NAME_BYTES, "making-%llu.tmp", <unsigned long long>number)


# ---- spares ----

cdef void pool_init(SegmentPool *f, Disk *disk, uint64_t limit, uint64_t least) noexcept nogil:
    memset(f, 0, sizeof(SegmentPool))
    f.disk = disk
    f.limit = f.longest = limit
    f.least = least
    f.length = min(<uint64_t>FIRST_SEGMENT_BYTES, least)
    pthread_mutex_init(&f.mutex, NULL)      # cannot fail without attributes
    cond_init(&f.wake)


cdef void pool_stop(SegmentPool *f) noexcept nogil:
    pthread_mutex_lock(&f.mutex)
    f.stopping = True
    pthread_cond_signal(&f.wake)
    pthread_mutex_unlock(&f.mutex)


cdef void pool_free(SegmentPool *f) noexcept nogil:
    pthread_cond_destroy(&f.wake)
    pthread_mutex_destroy(&f.mutex)


cdef bint _pause(SegmentPool *f) noexcept nogil:
    """Waits for a short time, so that the engine can use the disk. Returns whether the thread must stop.

    The wait ends early when the engine takes a spare.
    """
    cdef bint stop
    pthread_mutex_lock(&f.mutex)
    if not f.stopping:
        cond_wait_until(&f.wake, &f.mutex, monotonic() + PACE_NS)
    stop = f.stopping
    pthread_mutex_unlock(&f.mutex)
    return stop


cdef void pool_written(SegmentPool *f, uint64_t size) noexcept nogil:
    # Cap `size`, so that one huge write does not dominate the moving average.
    f.mean_write = (f.mean_write * (MEAN_OF_WRITES - 1) + min(size, <uint64_t>8 * LONG_WRITE_BYTES)) // MEAN_OF_WRITES
    # Switch the mode with hysteresis: to long writes at LONG_WRITE_BYTES, and back below half of that.
    if f.mean_write < LONG_WRITE_BYTES // 2 if f.long_writes else f.mean_write >= LONG_WRITE_BYTES:
        pthread_mutex_lock(&f.mutex)
        f.long_writes = not f.long_writes
        pthread_cond_signal(&f.wake)
        pthread_mutex_unlock(&f.mutex)


cdef bint _long_writes(SegmentPool *f) noexcept nogil:
    pthread_mutex_lock(&f.mutex)
    cdef bint long_writes = f.long_writes
    pthread_mutex_unlock(&f.mutex)
    return long_writes


cdef int _make(SegmentPool *f, Spare *spare, bint paced) noexcept nogil:
    """Makes a spare. The file gets the name of a spare only after all its syncs have succeeded (rule 11).

    Returns 0, an errno, or -1 if the pool must stop.
    """
    cdef char name[NAME_BYTES]
    cdef char whole[NAME_BYTES]
    cdef int fd = -1, error, other
    cdef uint64_t done = 0
    cdef size_t size
    cdef Disk *d = f.disk
    making_name(name, spare.number)
    spare_name(whole, spare.number)
    error = d.open(d, name, DISK_WRITE | DISK_CREATE | DISK_NEW, &fd)
    if error:
        return error
    spare.bare = False
    while error == 0 and done < spare.length:
        if _long_writes(f):
            error = d.allocate(d, fd, spare.length)
            if error != EOPNOTSUPP:
                error = error or d.sync(d, fd)
                spare.bare = True
                break
        size = <size_t>min(<uint64_t>ZEROS_BYTES, spare.length - done)
        error = d.write(d, fd, ZEROS, size, done, False)
        if error == 0:
            error = d.sync(d, fd)
        done += size
        if error == 0 and paced and _pause(f):
            error = -1
        elif error == 0 and not paced and f.between != NULL:
            f.between(f.context)
    if error == 0:
        d.uncache(d, fd)            # nothing will read these zeros
    other = d.close(d, fd)
    if error == 0:
        error = other
    if error == 0:
        error = d.rename(d, name, whole)
    if error:
        d.unlink(d, name)           # if this fails, the next start removes the file
    return error


cdef int _shortest(const SegmentPool *f, uint64_t need) noexcept nogil:
    """Returns the index of the shortest spare that has at least `need` bytes, or -1. The caller holds the mutex."""
    cdef int i, best = -1
    for i in range(f.ready):
        if f.spares[i].length >= need and (best < 0 or f.spares[i].length <= f.spares[best].length):
            best = i
    return best


cdef Spare _remove_spare(SegmentPool *f, int index) noexcept nogil:
    """Removes a spare from the pool and returns it. The caller holds the mutex."""
    cdef Spare spare = f.spares[index]
    f.ready -= 1
    f.spares[index] = f.spares[f.ready]
    return spare


cdef bint _enough(const SegmentPool *f) noexcept nogil:
    """Returns whether the pool has enough spares that hold the largest record. The caller holds the mutex."""
    cdef int i, count = 0
    for i in range(f.ready):
        count += f.spares[i].length >= f.least
    return count >= SPARES_WANTED


cdef void _delete(SegmentPool *f, uint64_t number) noexcept nogil:
    """Deletes a spare that is not in the pool. The caller holds the mutex, which this function releases meanwhile."""
    cdef char name[NAME_BYTES]
    spare_name(name, number)
    pthread_mutex_unlock(&f.mutex)
    f.disk.unlink(f.disk, name)     # if this fails, the next start finds the file
    pthread_mutex_lock(&f.mutex)


cdef void _add_spare(SegmentPool *f, uint64_t number, uint64_t length, bint bare) noexcept nogil:
    """Adds a spare to the pool. A full pool deletes its shortest spare. The caller holds the mutex.

    When the pool has enough spares, it no longer reports a full disk.
    """
    cdef Spare spare = Spare(number, length, bare)
    cdef int at = _shortest(f, 0)
    cdef bint fits = f.ready < SPARES_MAX
    if fits:
        f.spares[f.ready] = spare
        f.ready += 1
    elif f.spares[at].length < length:
        number = f.spares[at].number
        f.spares[at] = spare
    if _enough(f):
        f.full = 0
    if not fits:
        _delete(f, number)


cdef void pool_adopt(SegmentPool *f, uint64_t number, uint64_t length) noexcept nogil:
    pthread_mutex_lock(&f.mutex)
    f.next_spare = max(f.next_spare, number + 1)
    _add_spare(f, number, length, False)
    pthread_mutex_unlock(&f.mutex)


cdef void pool_purge(SegmentPool *f, uint64_t segment) noexcept nogil:
    f.purging = segment
    pthread_mutex_lock(&f.mutex)
    while f.ready:
        _delete(f, _remove_spare(f, 0).number)
    pthread_cond_signal(&f.wake)
    pthread_mutex_unlock(&f.mutex)


cdef uint64_t _doubled_length(const SegmentPool *f, uint64_t length, uint64_t need) noexcept nogil:
    """Doubles a length until it is at least `need`. The result exceeds the limit only if `need` does."""
    while length < need:
        length *= 2
    return min(length, max(need, f.limit))


cdef void pool_grow(SegmentPool *f, uint64_t size) noexcept nogil:
    pthread_mutex_lock(&f.mutex)
    f.length = max(f.least, min(f.longest, _doubled_length(f, f.least, size // SEGMENTS_PER_LOG)))
    pthread_mutex_unlock(&f.mutex)


cdef void _handle_no_space(SegmentPool *f, Spare *spare, uint64_t least, int error) noexcept nogil:
    """Makes the next spares shorter, or reports that the disk is full. The caller holds the mutex."""
    if spare.length > least and (error == ENOSPC or error == EDQUOT):
        spare.length = max(least, <uint64_t>log_blocks(spare.length // 2))
        f.longest = f.length = max(f.least, spare.length)
    else:
        f.full = error


cdef bint pool_wanted(SegmentPool *f) noexcept nogil:
    cdef bint wanted
    pthread_mutex_lock(&f.mutex)
    wanted = not f.stopping and not _enough(f) and f.preparer_error == 0
    pthread_mutex_unlock(&f.mutex)
    return wanted


cdef int pool_full(SegmentPool *f) noexcept nogil:
    cdef int full
    pthread_mutex_lock(&f.mutex)
    full = f.full
    pthread_mutex_unlock(&f.mutex)
    return full


cdef bint pool_make(SegmentPool *f, bint paced) noexcept nogil:
    cdef Spare spare
    cdef int error
    pthread_mutex_lock(&f.mutex)
    if f.stopping or _enough(f) or f.preparer_error:
        # After an error, this function does nothing until the engine takes a spare. If no spare is ready at that time,
        # the engine makes one itself. If the error persists, the engine gets it, too.
        pthread_mutex_unlock(&f.mutex)
        return False
    if f.ready == SPARES_MAX:
        _delete(f, _remove_spare(f, _shortest(f, 0)).number)    # this spare is too short for the largest record
    spare.number = f.next_spare
    spare.length = f.length
    f.next_spare += 1
    pthread_mutex_unlock(&f.mutex)
    error = _make(f, &spare, paced)
    pthread_mutex_lock(&f.mutex)
    if error == 0:
        f.full = 0
        _add_spare(f, spare.number, spare.length, spare.bare)
    elif pool_no_space(error):
        _handle_no_space(f, &spare, f.least, error)
        if _enough(f):
            f.full = 0              # the engine has recycled a segment meanwhile, so no retry would clear `full`
    elif error > 0:
        f.preparer_error = error
        f.full = 0                  # this error does not tell whether the disk is still full
    pthread_mutex_unlock(&f.mutex)
    return error == 0


cdef bint _replace_bare(SegmentPool *f) noexcept nogil:
    """Replaces a bare (preallocated) spare with a zero-filled one if log writes are short. Returns whether it tried.

    The bare spare stays until its replacement is ready, because the disk may be full. The caller holds the mutex.
    """
    cdef int i = 0, error
    while i < f.ready and not f.spares[i].bare:
        i += 1
    if i == f.ready or f.long_writes or f.preparer_error or not _enough(f):
        return False
    cdef uint64_t old = f.spares[i].number
    cdef Spare spare = Spare(f.next_spare, f.spares[i].length, False)
    f.spares[i].bare = False        # try to replace each spare only once
    f.next_spare += 1
    pthread_mutex_unlock(&f.mutex)
    error = _make(f, &spare, True)
    pthread_mutex_lock(&f.mutex)
    if error:
        if error > 0 and not pool_no_space(error):
            f.preparer_error = error
        return True                 # the bare spare still works
    for i in range(f.ready):
        if f.spares[i].number == old:
            f.spares[i] = spare
            _delete(f, old)
            return True
    _add_spare(f, spare.number, spare.length, spare.bare)          # the log has taken the bare spare meanwhile
    return True


cdef void pool_prepare(SegmentPool *f) noexcept nogil:
    cdef int64_t until = 0
    cdef bint failed = False
    pthread_mutex_lock(&f.mutex)
    while not f.stopping:
        if _replace_bare(f):
            continue
        if _enough(f) or f.preparer_error:
            pthread_cond_wait(&f.wake, &f.mutex)
            continue
        if failed and f.full and not cond_wait_until(&f.wake, &f.mutex, until):
            continue                # the wait ended early: a spare was taken or added, or the thread must stop
        pthread_mutex_unlock(&f.mutex)
        failed = not pool_make(f, True)
        until = monotonic() + POOL_RETRY_NS
        pthread_mutex_lock(&f.mutex)
    pthread_mutex_unlock(&f.mutex)


cdef int pool_take(SegmentPool *f, uint64_t need, Spare *out, uint64_t *made_here) noexcept nogil:
    cdef int at, error
    cdef bint again = True
    pthread_mutex_lock(&f.mutex)
    if need > f.least:
        f.least = _doubled_length(f, f.least, need)     # from now on, each new spare holds a record of this size
        f.length = max(f.length, f.least)
    at = _shortest(f, need)
    if at < 0 and f.full:
        error = f.full
        pthread_mutex_unlock(&f.mutex)
        return error
    if at >= 0:
        out[0] = _remove_spare(f, at)
    else:
        out.number = f.next_spare
        out.length = f.least        # the engine's thread waits for this spare, so it must not be longer than necessary
        f.next_spare += 1
    f.preparer_error = 0
    pthread_cond_signal(&f.wake)
    pthread_mutex_unlock(&f.mutex)
    if at >= 0:
        return 0
    made_here[0] += 1
    while again:
        error = _make(f, out, False)
        again = pool_no_space(error)
        if again:
            pthread_mutex_lock(&f.mutex)
            _handle_no_space(f, out, max(need, f.least), error)
            again = f.full == 0
            pthread_cond_signal(&f.wake)
            pthread_mutex_unlock(&f.mutex)
    return error


cdef bint pool_supply(SegmentPool *f, uint64_t need, uint64_t *made_here) noexcept nogil:
    cdef Spare spare
    cdef int error
    cdef bint ready
    pthread_mutex_lock(&f.mutex)
    ready = _shortest(f, need) >= 0
    pthread_mutex_unlock(&f.mutex)
    if ready:
        return True
    error = pool_take(f, need, &spare, made_here)
    if error == 0:
        pthread_mutex_lock(&f.mutex)
        _add_spare(f, spare.number, spare.length, spare.bare)
        pthread_mutex_unlock(&f.mutex)
    return not pool_no_space(error)             # the next segment rotation reports any other error


cdef void pool_lost(SegmentPool *f, uint64_t number, int error) noexcept nogil:
    pthread_mutex_lock(&f.mutex)
    _delete(f, number)
    if not _enough(f):
        f.full = error              # the preparer thread makes another spare, and so finds out when there is space
    pthread_cond_signal(&f.wake)
    pthread_mutex_unlock(&f.mutex)


cdef int pool_give(SegmentPool *f, uint64_t segment, uint64_t length) noexcept nogil:
    cdef char old[NAME_BYTES]
    cdef char name[NAME_BYTES]
    cdef uint64_t number
    cdef bint keep
    cdef int error
    cdef Disk *d = f.disk
    segment_name(old, segment)
    pthread_mutex_lock(&f.mutex)
    # A short spare is worth keeping only while the disk has no space for another one.
    keep = f.ready < SPARES_MAX and (length >= f.least or f.full != 0) and length % BLOCK_BYTES == 0 and segment > f.purging
    number = f.next_spare
    f.next_spare += 1
    pthread_mutex_unlock(&f.mutex)
    spare_name(name, number)
    error = d.rename(d, old, name) if keep else d.unlink(d, old)
    if error == 0:
        error = d.sync_directory(d)
    if error:
        return error
    pthread_mutex_lock(&f.mutex)
    if keep:
        _add_spare(f, number, length, False)
    elif segment == f.purging:
        f.purged = segment
    pthread_mutex_unlock(&f.mutex)
    return 0
