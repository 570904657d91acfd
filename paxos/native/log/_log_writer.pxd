# cython: language_level=3
"""The store of a running log. It appends records, makes them durable, reads them back and recycles segments.

This module also contains the index that maps each instance to the log position of its value. Only one thread may use a store,
except for store_execute. The functions need no GIL.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from paxos.native.log._disk cimport Disk
from paxos.native.log._log_format cimport LogWriter
from paxos.native.log._segment_pool cimport SegmentPool

cdef enum:
    CACHED_SEGMENTS = 8             # number of old segments whose files stay open for reading
    RESERVE_BYTES = 32768           # see store_takes()
    STORE_NO_SPACE_CODE = -1        # returned instead of an errno if the disk has no space for a new segment

cdef struct Cached:
    uint64_t segment                # number of the segment; 0: this entry is free
    uint64_t used
    int fd

cdef struct Index:                  # maps each instance to the position of the record with its value; 0: no record
    uint64_t first                  # instance of positions[0]
    uint64_t count
    uint64_t capacity
    uint64_t *positions
    uint32_t *chains                # chain checksum after each chosen instance; 0: not known

cdef struct Highs:                  # maps each segment to the highest instance with a value in this segment, plus one
    uint64_t first                  # segment of highs[0]
    size_t count
    size_t capacity
    uint64_t *highs

cdef struct Executor:               # calls store_execute for each background write: a thread (_log_thread), or the simulator
    void (*start)(void *context) noexcept nogil
    void (*wait)(void *context) noexcept nogil      # returns after store_execute has returned
    void *context

cdef struct BackgroundWrite:        # from store_start to store_finish, only the executor may change it
    uint8_t *data                   # the address is a multiple of BLOCK_BYTES
    size_t capacity
    size_t length                   # 0: no write is in flight
    uint64_t offset
    uint32_t records
    bint counts                     # Store.counts when the write began
    int error                       # the result: 0 or an errno
    int64_t time                    # ns that the write took

cdef struct Store:
    LogWriter writer
    uint64_t size                   # length of all segment files of the log together, in bytes
    uint64_t *lengths               # length of each segment file; segment n is at index n % lengths_capacity
    uint64_t lengths_capacity
    Disk *disk                      # disk functions for the directory with the segments
    int current                     # descriptor of the segment that is being written
    bint direct                     # true: writes use O_DIRECT and O_DSYNC; false: pwrite and fdatasync
    uint32_t node
    const char *where               # path of the data directory, for messages
    bint counts                     # true after this process has appended a promise or a value: see log_counts()
    uint64_t told                   # the durable position that this node reports to other nodes (rule 31)
    # counters
    uint64_t writes
    uint64_t bytes
    uint64_t records
    int64_t time                    # ns spent in durable writes
    uint64_t made_here              # how often no spare was ready when one was needed
    # If `between` is not NULL, large writes are divided into pieces. Before and after each piece, and before a large
    # record is added, between(context) is called.
    void (*between)(void *context) noexcept nogil
    void *context
    Executor executor
    # private data
    BackgroundWrite background
    int failed                      # errno of the first failed durable write, else 0
    uint8_t *block                  # memory for one segment header; the address is a multiple of BLOCK_BYTES
    uint64_t uses
    Cached cache[8]
    SegmentPool spares

# Appends a record to the pending write and returns the position of the record. If the segment is full, this function
# first makes the pending write durable, and continues the log in a spare.
# Returns 0 after an error, and sets *error to its errno. STORE_NO_SPACE_CODE in *error means that no spare is available. The
# caller may then try again later.
cdef uint64_t store_append(Store *s, uint8_t type, uint32_t group, uint64_t instance, const void *head,
                           size_t head_size, const void *rest, size_t rest_size, int *error) noexcept nogil
# Makes all appended records durable, with one aligned write and one sync. Returns 0 or an errno. After an error, the
# node must not send any message (rule 11).
cdef int store_flush(Store *s) noexcept nogil
cdef bint store_pending(const Store *s) noexcept nogil

# A background write does the work of store_flush in three steps. Meanwhile, the caller may use all other functions. Those that
# write to the log call store_finish first, so only one write is in flight at a time.
# Returns whether the pending write is small enough for the background. A larger one needs pauses; see Store.between.
cdef bint store_may_start(const Store *s) noexcept nogil
# Gives the pending write to the executor. Returns 0 or an errno.
cdef int store_start(Store *s) noexcept nogil
# Makes the system calls. Only the executor calls this function, on any thread.
cdef void store_execute(Store *s) noexcept nogil
# Waits for the write in flight, if there is one. Returns 0 if all writes so far are durable, else an errno.
cdef int store_finish(Store *s) noexcept nogil

# Returns the errno if the latest attempt to make a spare found no space, else 0; see pool_no_space().
cdef int store_full(Store *s) noexcept nogil
# Returns whether the log has space for records of `size` bytes in total. The last RESERVE_BYTES are excluded: they are kept for
# the records that free old segments. If a spare is needed and none is ready, this function makes one.
cdef bint store_takes(Store *s, size_t size) noexcept nogil
# Reads and verifies the record at a position. Returns a copy of its header and body, and sets *size to the size of the
# copy. The caller must free the copy. Returns NULL if there is no valid record, and sets *error to an errno. EBADMSG
# means that the record is corrupt. The record must not be in a write that is in flight.
cdef uint8_t *store_read(Store *s, uint64_t position, uint32_t *size, int *error) noexcept nogil
# Recycles the oldest segment: its file becomes a spare, or is removed. Before that, a durable write says that the log
# now begins after this segment. This write also makes all pending records durable.
# Returns 0, an errno, or STORE_NO_SPACE_CODE if there is no space for the new segment that this write needs. Returns EINVAL if
# `segment` is not the oldest segment, or if it is the current one.
cdef int store_recycle(Store *s, uint64_t segment) noexcept nogil

# Ends the current segment with the pending write, and continues in the next segment. The file of that segment has at
# least `need` bytes. Returns 0, an errno or STORE_NO_SPACE_CODE. After STORE_NO_SPACE_CODE nothing has changed, and store_flush()
# can still write the pending records.
cdef int store_rotate(Store *s, uint64_t need) noexcept nogil
# Returns the length of a segment's file in bytes. The segment must be part of the log.
cdef uint64_t store_length(const Store *s, uint64_t segment) noexcept nogil
# Returns the oldest segment such that this segment and all newer ones together take at most `size` bytes. Returns the current
# segment number plus one if the current segment alone exceeds `size`.
cdef uint64_t store_newest(const Store *s, uint64_t size) noexcept nogil

cdef void index_set(Index *x, uint64_t instance, uint64_t position) noexcept nogil
cdef uint64_t index_get(const Index *x, uint64_t instance) noexcept nogil
# index_set_chain stores the chain checksum after an instance, unless the index does not contain the instance.
# index_chain returns this checksum, or 0 if it is not known.
cdef void index_set_chain(Index *x, uint64_t instance, uint32_t chain) noexcept nogil
cdef uint32_t index_chain(const Index *x, uint64_t instance) noexcept nogil
cdef void index_trim(Index *x, uint64_t first) noexcept nogil      # removes all instances below `first`
cdef void index_free(Index *x) noexcept nogil

cdef void highs_note(Highs *x, uint64_t segment, uint64_t instance) noexcept nogil
# Returns whether all values in a segment belong to instances below `first`. Also removes the entries of all earlier
# segments from the table.
cdef bint highs_below(Highs *x, uint64_t segment, uint64_t first) noexcept nogil
# Returns the highest instance that has a value in a segment, plus one. Returns 0 if no value is known.
cdef uint64_t highs_at(const Highs *x, uint64_t segment) noexcept nogil
cdef void highs_free(Highs *x) noexcept nogil

# LogStore uses these functions:
# - store_write makes one durable write to an open segment.
# - store_open_segment opens a file for writing, with direct I/O if the store uses it.
# - store_begin_segment turns a spare into the first segment of a new log.
# - store_added registers the newest segment of the log, whose file has `length` bytes.
# - store_forget closes the file of an old segment if the store keeps it open for reading.
cdef int store_write(Store *s, int fd, const uint8_t *data, size_t size, uint64_t offset) noexcept nogil
cdef int store_open_segment(Store *s, const char *name, int *fd) noexcept nogil
cdef int store_begin_segment(Store *s) noexcept nogil
cdef void store_added(Store *s, uint64_t segment, uint64_t length) noexcept nogil
cdef void store_forget(Store *s, uint64_t segment) noexcept nogil
