# The parts of sqlite3.h that the VFS needs. SQLite never changes them, so the build needs no SQLite header.
from libc.stdint cimport int64_t

cdef enum:
    OK = 0
    BUSY = 5
    NOMEM = 7
    IOERR = 10
    CORRUPT = 11
    FULL = 13
    NOTFOUND = 12
    CANTOPEN = 14
    MISMATCH = 20
    IOERR_SHORT_READ = 522

    OPEN_READWRITE = 0x2
    OPEN_CREATE = 0x4
    OPEN_DELETEONCLOSE = 0x8
    OPEN_EXCLUSIVE = 0x10
    OPEN_MAIN_DB = 0x100
    OPEN_MAIN_JOURNAL = 0x800
    OPEN_TEMP_JOURNAL = 0x1000
    OPEN_SUPER_JOURNAL = 0x4000
    OPEN_WAL = 0x80000

    LOCK_NONE = 0
    LOCK_SHARED = 1
    LOCK_RESERVED = 2

    FCNTL_PRAGMA = 14
    FCNTL_MMAP_SIZE = 18
    FCNTL_SYNC = 21
    FCNTL_COMMIT_PHASETWO = 22
    FCNTL_PDB = 30
    DBCONFIG_ENABLE_FKEY = 1002
    IOCAP_POWERSAFE_OVERWRITE = 0x1000

    MUTEX_STATIC_MAIN = 2
    MUTEX_STATIC_VFS1 = 11

cdef struct Methods:    # sqlite3_io_methods, version 2
    int version
    int (*close)(void *file) noexcept nogil
    int (*read)(void *file, char *into, int amount, int64_t offset) noexcept nogil
    int (*write)(void *file, const char *data, int amount, int64_t offset) noexcept nogil
    int (*truncate)(void *file, int64_t size) noexcept nogil
    int (*sync)(void *file, int flags) noexcept nogil
    int (*size)(void *file, int64_t *size) noexcept nogil
    int (*lock)(void *file, int level) noexcept nogil
    int (*unlock)(void *file, int level) noexcept nogil
    int (*reserved)(void *file, int *answer) noexcept nogil
    int (*control)(void *file, int operation, void *argument) noexcept nogil
    int (*sector)(void *file) noexcept nogil
    int (*device)(void *file) noexcept nogil
    int (*map)(void *file, int region, int size, int extend, void **address) noexcept nogil
    int (*lock_index)(void *file, int first, int count, int flags) noexcept nogil
    void (*barrier)(void *file) noexcept nogil
    int (*unmap)(void *file, int delete) noexcept nogil

cdef struct Vfs:        # sqlite3_vfs, version 2
    int version
    int file_size
    int longest_path
    Vfs *next
    const char *name
    void *data
    int (*open)(Vfs *vfs, const char *name, void *file, int flags, int *opened) noexcept nogil
    int (*delete)(Vfs *vfs, const char *name, int sync) noexcept nogil
    int (*access)(Vfs *vfs, const char *name, int flags, int *answer) noexcept nogil
    int (*full_path)(Vfs *vfs, const char *name, int size, char *path) noexcept nogil
    void *libraries[4]
    void *randomness
    int (*sleep)(Vfs *vfs, int microseconds) noexcept nogil
    void *time_and_errors[3]

cdef struct Api:        # from sqlite3_api_routines; ROUTINES in _vfs.pyx has their indexes
    char *(*mprintf)(const char *format, ...) noexcept nogil
    void *(*mutex_alloc)(int kind) noexcept nogil
    void (*mutex_leave)(void *mutex) noexcept nogil
    int (*mutex_try)(void *mutex) noexcept nogil
    Vfs *(*vfs_find)(const char *name) noexcept nogil
    int (*vfs_register)(Vfs *vfs, int default) noexcept nogil
    const char *(*db_filename)(void *db, const char *schema) noexcept nogil
    const char *(*errstr)(int code) noexcept nogil
    const char *(*uri_parameter)(const char *name, const char *key) noexcept nogil
    int64_t (*last_insert_rowid)(void *db) noexcept nogil
    void (*set_last_insert_rowid)(void *db, int64_t rowid) noexcept nogil
    int (*db_config)(void *db, int option, ...) noexcept nogil
    int (*set_authorizer)(void *db, void *callback, void *argument) noexcept nogil
    void *(*update_hook)(void *db, void *callback, void *argument) noexcept nogil
