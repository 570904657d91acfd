# cython: language_level=3
"""A disk in memory that can lose unsynced data, and the data directory on this disk."""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from paxos.native.log._disk cimport Disk
from paxos.native.log._data_dir cimport DataDir

cdef enum:
    SECTOR_BYTES = 512              # a disk writes each sector completely or not at all
    NAME_BYTES = 48
    MAX_OPEN_FILES = 64

cdef enum Trouble:
    TROUBLE_SYNC = 1                # a write or a sync failed
    TROUBLE_READ = 2
    TROUBLE_FULL = 4                # the disk had no space
    TROUBLE_CRASH = 8               # the process was ended, perhaps during a call

cdef struct Unsynced:               # a write that a loss of power may still undo
    uint64_t offset
    uint64_t size
    uint64_t old_size               # size of the file before this write
    uint8_t *old                    # the bytes that the write replaced; zeros where the file was shorter
    bint lost                       # true after a failed sync; the write then never becomes durable

cdef struct SimFile:
    char name[48]
    bint linked                     # true while the directory lists the file
    uint8_t *data
    uint64_t size
    uint64_t capacity
    uint64_t synced_size            # the file has at least this size after a loss of power
    Unsynced *unsynced
    size_t unsynced_count           # number of unsynced writes

cdef enum ChangeKind:
    CHANGE_CREATE = 0
    CHANGE_RENAME = 1
    CHANGE_UNLINK = 2

cdef struct Change:                 # a change of the directory that a loss of power may still undo
    int kind
    SimFile *file
    SimFile *replaced               # the file that a rename has replaced, or NULL
    char old[48]                    # for a rename: the old name

cdef struct SimDisk:
    Disk disk
    uint64_t random
    const int64_t *now
    SimFile **files
    size_t file_count
    SimFile *open[64]
    uint32_t ended_runs             # number of processes that have ended; each file descriptor contains this number
    bint direct[64]                 # for each open file: whether it was opened with O_DIRECT
    Change *changes
    size_t change_count
    bint refuses_direct             # true if the file system does not support O_DIRECT
    # faults
    int64_t dies_in                 # the process ends after this many more changes of the disk; -1: it does not end
    bint dead                       # true after the process has ended during a call to the disk
    bint loses_power                # true if a loss of power will end the process; unsynced data may then be lost
    bint fails                      # true: the next sync of a file, or the next direct write, fails
    bint directory_fails            # true: the next sync of the directory fails
    bint full                       # true: the disk is full, except for `free_bytes`
    uint64_t free_bytes             # number of bytes that a full disk can still store
    bint read_fails                 # true: the next read fails
    int trouble                     # the faults that have made calls of this process fail: bits of Trouble
    int ended_with                  # the Trouble bits of the last process that ended
    # counters
    uint64_t synced                 # number of writes that became durable
    uint64_t torn                   # number of interrupted writes; the disk kept only some of their sectors
    uint64_t dropped                # number of unsynced writes that a loss of power has undone completely or in part
    # The disk calls this function when bytes of a file have become durable.
    void (*persisted)(void *context, const char *name, uint64_t offset, const uint8_t *data, size_t size) noexcept nogil
    void *context
    bint rewritten                  # true after SimDataDir.replace(): `persisted` is not called until a new log begins

cdef void simdisk_init(SimDisk *d, uint64_t seed, const int64_t *now) noexcept nogil
cdef void simdisk_free(SimDisk *d) noexcept nogil
cdef void simdisk_process_ended(SimDisk *d, bint power) noexcept nogil
# Flips one bit of a segment. `which` is the number of the bit in the byte at `offset`. Returns 0, or -1 if the segment
# does not have this byte.
cdef int simdisk_flip(SimDisk *d, uint64_t segment, uint64_t offset, int which) noexcept nogil

cdef void simdisk_wipe(SimDisk *d) noexcept nogil       # removes all files
# Creates a file whose content is durable.
cdef void simdisk_put(SimDisk *d, const char *name, const uint8_t *data, uint64_t size) noexcept nogil

cdef class SimDataDir(DataDir):
    cdef SimDisk *sim               # the disk that contains this directory; `owner` keeps the disk alive
    cdef object owner
    cdef SimFile *file(self, name) except NULL
