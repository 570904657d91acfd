# cython: language_level=3
"""Uses the spare segments of a log, and the reserve of descriptors, from all threads of a node at once.

test_thread_races.py builds a program without an interpreter from this file; see queue_threads.pyx. The threads:

- preparer: makes spares.
- engine: takes a spare for each new segment, and gives old segments back.
- files (two threads): open and close other files, as for checkpoints, and ask for the state of the pool.
- grower: only sets the length of the spares. No other lock orders this call, so each schedule shows a missing one.
"""
from libc.errno cimport ENOSPC
from libc.stdint cimport uint64_t
from libc.stdio cimport fprintf, printf, stderr
from libc.stdlib cimport atoi, exit
from libc.string cimport strncmp
from paxos.native.log._disk cimport DISK_CREATE, DISK_WRITE, Disk, disk_real
from paxos.native.log._log_format cimport SEGMENT_MIN_BYTES
from paxos.native.log._reserve cimport RESERVED_DESCRIPTORS, reserve_close, reserve_open
from paxos.native.log._segment_pool cimport (
    NAME_BYTES, SegmentPool, Spare, pool_free, pool_full, pool_give, pool_grow, pool_init, pool_prepare, pool_stop, pool_supply,
    pool_take, pool_wanted, pool_written, segment_name, spare_name,
)

cdef extern from "<pthread.h>" nogil:
    ctypedef unsigned long pthread_t
    int pthread_create(pthread_t *thread, const void *attributes, void *(*run)(void *) noexcept nogil, void *context)
    int pthread_join(pthread_t thread, void **result)

cdef extern from "<fcntl.h>" nogil:
    int O_RDONLY
    int open(const char *path, int flags, ...)

cdef extern from "<sys/resource.h>" nogil:
    int RLIMIT_NOFILE
    struct rlimit:
        unsigned long rlim_cur
        unsigned long rlim_max
    int setrlimit(int resource, const rlimit *limit)

cdef enum:
    SEGMENTS = 150
    KEPT = 3                        # number of segments in the log
    FULL = 40                       # the disk has no room for the spare with this number

cdef Disk disk
cdef SegmentPool pool
cdef int (*open_file)(Disk *d, const char *name, int flags, int *fd) noexcept nogil


cdef void right(int error, const char *what) noexcept nogil:
    if error:
        fprintf(stderr, "%s: errno %d\n", what, error)
        exit(1)


cdef int open_or_full(Disk *d, const char *name, int flags, int *fd) noexcept nogil:
    if strncmp(name, "making-", 7) == 0 and atoi(name + 7) == FULL:
        return ENOSPC
    return open_file(d, name, flags, fd)


cdef void *preparer(void *context) noexcept nogil:
    pool_prepare(&pool)
    return NULL


cdef void *engine(void *context) noexcept nogil:
    cdef char old[NAME_BYTES]
    cdef char new[NAME_BYTES]
    cdef uint64_t lengths[KEPT]
    cdef uint64_t segment, _, made_here = 0
    cdef Spare spare
    for segment in range(1, SEGMENTS + 1):
        pool_grow(&pool, segment * SEGMENT_MIN_BYTES)
        for _ in range(50):         # long and short writes take turns, so that bare spares come and go
            pool_written(&pool, 4096 if segment % 10 else 1 << 20)
        while pool_full(&pool) or not pool_supply(&pool, SEGMENT_MIN_BYTES, &made_here):
            pass                    # until the preparer finds out that the disk has room again
        right(pool_take(&pool, SEGMENT_MIN_BYTES, &spare, &made_here), "taking a spare")
        spare_name(old, spare.number)
        segment_name(new, segment)
        right(disk.rename(&disk, old, new), "naming a segment")
        if segment > KEPT:
            right(pool_give(&pool, segment - KEPT, lengths[segment % KEPT]), "giving a segment back")
        lengths[segment % KEPT] = spare.length
    return NULL


cdef void *files(void *name) noexcept nogil:
    cdef int fd = -1, _
    for _ in range(20 * SEGMENTS):
        right(disk.open(&disk, <const char *>name, DISK_WRITE | DISK_CREATE, &fd), "opening a file")
        right(disk.close(&disk, fd), "closing a file")
        pool_wanted(&pool)
        pool_full(&pool)
    return NULL


cdef void *grower(void *context) noexcept nogil:
    pool_grow(&pool, SEGMENT_MIN_BYTES)
    return NULL


cdef public int main() noexcept nogil:
    global open_file
    cdef pthread_t threads[5]
    cdef rlimit limit
    cdef int i
    disk_real(&disk, open(".", O_RDONLY))
    # Only one thread at a time can open a file without the reserve.
    limit.rlim_cur = limit.rlim_max = <unsigned long>(disk.directory + 1 + RESERVED_DESCRIPTORS + 1)
    right(setrlimit(RLIMIT_NOFILE, &limit), "limiting the descriptors")
    open_file = disk.open
    disk.open = open_or_full
    reserve_open()
    pool_init(&pool, &disk, 8 * SEGMENT_MIN_BYTES, SEGMENT_MIN_BYTES)
    pthread_create(&threads[0], NULL, preparer, NULL)
    pthread_create(&threads[1], NULL, engine, NULL)
    pthread_create(&threads[2], NULL, files, <void *><const char *>"one")
    pthread_create(&threads[3], NULL, files, <void *><const char *>"two")
    pthread_create(&threads[4], NULL, grower, NULL)
    for i in range(1, 5):
        pthread_join(threads[i], NULL)
    pool_stop(&pool)
    pthread_join(threads[0], NULL)
    pool_free(&pool)
    reserve_close()
    printf("%d segments\n", <int>SEGMENTS)
    return 0
