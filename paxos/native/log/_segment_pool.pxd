# cython: language_level=3
"""The pool of spare segment files. These functions need no GIL."""
from libc.errno cimport EDQUOT, EMFILE, ENFILE, ENOSPC
from libc.stdint cimport uint64_t
from paxos.native.log._disk cimport Disk

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_mutex_t:
        pass
    ctypedef struct pthread_cond_t:
        pass
    int pthread_mutex_lock(pthread_mutex_t *mutex)
    int pthread_mutex_unlock(pthread_mutex_t *mutex)
    int pthread_mutex_init(pthread_mutex_t *mutex, const void *attributes)
    int pthread_mutex_destroy(pthread_mutex_t *mutex)
    int pthread_cond_destroy(pthread_cond_t *cond)
    int pthread_cond_wait(pthread_cond_t *cond, pthread_mutex_t *mutex)
    int pthread_cond_signal(pthread_cond_t *cond)

cdef enum:
    SPARES_WANTED = 2               # spares to keep ready: one for the next segment, one in case the disk is full
    SPARES_MAX = 4                  # maximum number of spares; if the pool is full, recycled segments are deleted
    ZEROS_BYTES = 1048576           # bytes of zeros in one write of the preparer thread
    NAME_BYTES = 48                 # size of a buffer for a file name, in bytes
    POOL_RETRY_NS = 1000000000      # ns between two attempts to make a spare on a full disk

cdef struct Spare:
    uint64_t number                 # number in the name of the file
    uint64_t length                 # length of the file, in bytes
    bint bare                       # true if the file's space is only preallocated, not filled with zeros

cdef struct SegmentPool:            # the spares of one log
    Disk *disk
    uint64_t limit                  # segments do not grow beyond this length, unless a record needs more
    void (*between)(void *context) noexcept nogil   # see Store.between; called while pool_take makes a spare itself
    void *context
    uint64_t least                  # minimum length of a usable spare; only the engine's thread changes this
    uint64_t mean_write             # moving average of the size of log writes; only the engine's thread uses this
    uint64_t purging                # the segments up to this one never become spares; only the engine's thread uses this
    # the mutex guards all fields below
    pthread_mutex_t mutex
    pthread_cond_t wake
    uint64_t length                 # length of the next new spare
    uint64_t longest                # limit of `length`; lower than `limit` if the disk had no space for more
    Spare spares[4]                 # the spares that are ready
    int ready                       # number of spares that are ready
    uint64_t next_spare             # number for the file name of the next new spare
    uint64_t purged                 # `purging`, once all these segments are durably deleted
    bint stopping
    bint long_writes                # true while new spares are only preallocated; only the engine's thread changes this
    int preparer_error              # errno if the preparer thread failed to make a spare, else 0
    int full                        # errno if the last attempt found no space, else 0; see pool_no_space()

# Functions return 0 or an errno, unless a comment says otherwise.
cdef void segment_name(char *out, uint64_t number) noexcept nogil
cdef void spare_name(char *out, uint64_t number) noexcept nogil
# `least` is the length of a segment that holds the largest record that this node expects.
cdef void pool_init(SegmentPool *f, Disk *disk, uint64_t limit, uint64_t least) noexcept nogil
cdef void pool_stop(SegmentPool *f) noexcept nogil         # makes pool_prepare return soon
cdef void pool_free(SegmentPool *f) noexcept nogil         # call this only after pool_prepare has returned
# The loop of the preparer thread. It returns after pool_stop.
cdef void pool_prepare(SegmentPool *f) noexcept nogil
# Chooses the length of new spares for a log of `size` bytes: the larger the log, the longer its segments.
cdef void pool_grow(SegmentPool *f, uint64_t size) noexcept nogil
# Call this after each write of the log. The size of the writes decides whether new spares are filled with zeros.
cdef void pool_written(SegmentPool *f, uint64_t size) noexcept nogil
# Makes one spare if the pool has too few. Returns whether it made a spare. With `paced`, the function pauses after each
# write, so that the engine can use the disk. Simulations call this function themselves, because they have no preparer
# thread.
cdef bint pool_make(SegmentPool *f, bint paced) noexcept nogil
# Returns whether pool_make would try to make a spare. If the disk is full, callers should call pool_make only once
# every POOL_RETRY_NS.
cdef bint pool_wanted(SegmentPool *f) noexcept nogil
# Returns the errno if the last attempt to make a spare found no space, else 0; see pool_no_space().
cdef int pool_full(SegmentPool *f) noexcept nogil
cdef inline bint pool_no_space(int error) noexcept nogil:
    # A process that has too many open files is treated like a full disk: the log waits, and tries again.
    return error == ENOSPC or error == EDQUOT or error == EMFILE or error == ENFILE
# Deletes a spare that was taken but could not be opened because of `error`, and reports that there is no space.
cdef void pool_lost(SegmentPool *f, uint64_t number, int error) noexcept nogil
# Makes sure that a spare of at least `need` bytes is ready. Returns False if the disk has no space for one.
cdef bint pool_supply(SegmentPool *f, uint64_t need, uint64_t *made_here) noexcept nogil
# Takes a spare of at least `need` bytes from the pool. If no such spare is ready, this function makes one and adds 1 to
# *made_here. If the previous attempt to make a spare found the disk full, this function makes none and returns the same
# error, because each attempt would use up the remaining space.
cdef int pool_take(SegmentPool *f, uint64_t need, Spare *out, uint64_t *made_here) noexcept nogil
# Removes a segment from the log, durably. The pool keeps the file as a spare, or deletes it if the pool is full. The
# file has `length` bytes.
cdef int pool_give(SegmentPool *f, uint64_t segment, uint64_t length) noexcept nogil
# Deletes all spares, because they may have old records. Later, pool_give deletes the segments up to `segment` (rule 105).
cdef void pool_purge(SegmentPool *f, uint64_t segment) noexcept nogil
# Adds a file with the name of a spare to the pool. A full pool deletes its shortest spare.
cdef void pool_adopt(SegmentPool *f, uint64_t number, uint64_t length) noexcept nogil
