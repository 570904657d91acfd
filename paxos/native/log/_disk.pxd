# cython: language_level=3
"""The disk functions that the log and the checkpoints use. A Disk is a table of functions for one directory.

The real disk uses system calls. It retries interrupted calls, and it continues after short reads and writes. The simulated disk
can lose unsynced data, tear writes and return errors. All functions return 0 or an errno, unless a comment says otherwise.
"""
from libc.stdint cimport int64_t, uint8_t, uint64_t

cdef enum DiskFlag:
    DISK_WRITE = 1                  # opens the file for reading and writing; without this flag, for reading only
    DISK_CREATE = 2                 # creates the file if it does not exist
    DISK_NEW = 4                    # with DISK_CREATE: opening fails if the file exists
    DISK_DIRECT = 8                 # each write is durable when it returns; opening fails with EINVAL if unsupported

cdef struct Disk:
    void *context
    int directory                   # descriptor of the directory; -1 on a simulated disk
    int (*open)(Disk *d, const char *name, int flags, int *fd) noexcept nogil
    int (*close)(Disk *d, int fd) noexcept nogil
    # Writes all bytes. `direct` is true if the file was opened with DISK_DIRECT. Then the address of the data, the size
    # and the offset must be multiples of BLOCK_BYTES. On a real disk, `write` returns ENOENT if the file was deleted.
    int (*write)(Disk *d, int fd, const uint8_t *data, size_t size, uint64_t offset, bint direct) noexcept nogil
    # Makes the file `size` bytes long, and reserves space for them. The new bytes are zeros, but they are not written.
    # Returns EOPNOTSUPP if the file system cannot do this.
    int (*allocate)(Disk *d, int fd, uint64_t size) noexcept nogil
    # Reads all bytes. Returns EBADMSG if the file ends before offset + size.
    int (*read)(Disk *d, int fd, uint8_t *out, size_t size, uint64_t offset) noexcept nogil
    int (*size)(Disk *d, int fd, uint64_t *out) noexcept nogil
    int (*sync)(Disk *d, int fd) noexcept nogil
    int (*sync_directory)(Disk *d) noexcept nogil
    int (*rename)(Disk *d, const char *old, const char *new) noexcept nogil
    int (*unlink)(Disk *d, const char *name) noexcept nogil
    void (*uncache)(Disk *d, int fd) noexcept nogil         # hint for the page cache: the file will not be read soon
    int64_t (*now)(Disk *d) noexcept nogil                  # current time in ns, for counters

cdef void disk_real(Disk *d, int directory) noexcept nogil
