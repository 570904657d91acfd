# cython: language_level=3
"""Linux-only system calls for memory-mapped files. They are separate from _syscalls.pxd because few modules need them."""

cdef extern from * nogil:
    """
    #include <errno.h>
    #if defined(__linux__)
    #include <fcntl.h>
    #include <stdio.h>
    #include <sys/mman.h>
    #include <sys/syscall.h>
    #include <sys/uio.h>
    #include <unistd.h>
    static inline int px_open_again(int fd) {
        char path[32];
        snprintf(path, sizeof(path), "/proc/self/fd/%d", fd);
        return open(path, O_RDWR | O_CLOEXEC);
    }
    static inline int px_store_in_map(void *map, void *data, size_t size) {
        struct iovec to = {map, size}, from = {data, size};
        return syscall(SYS_process_vm_readv, (long)getpid(), &to, 1L, &from, 1L, 0L) == (long)size;
    }
    #define px_keep_from_forks(map, size) (madvise(map, size, MADV_DONTFORK) | madvise(map, size, MADV_DONTDUMP))
    #define px_populate(map, size) madvise(map, size, 23)     /* MADV_POPULATE_WRITE, which older headers lack */
    #else
    #define px_keep_from_forks(map, size) (errno = ENOSYS, -1)
    #define px_populate(map, size) (errno = ENOSYS, -1)
    #define px_open_again(fd) (errno = ENOSYS, -1)
    #define px_store_in_map(map, data, size) (errno = ENOSYS, 0)
    #endif
    """
    # Returns a descriptor of the same file that shares no locks with `fd`, or -1.
    int open_again "px_open_again"(int fd)
    # Copies bytes into a mapping through the kernel. Where memcpy would get SIGBUS, returns False and sets errno.
    bint store_in_map "px_store_in_map"(void *map, void *data, size_t size)
    # Leaves a mapping out of each forked child, and out of core dumps, which would allocate all its pages. Returns 0 or -1.
    int keep_from_forks "px_keep_from_forks"(void *map, size_t size)
    # Allocates the pages of a mapping. Where a write would get SIGBUS, returns -1.
    int populate "px_populate"(void *map, size_t size)
