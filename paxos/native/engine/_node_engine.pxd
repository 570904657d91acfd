# cython: language_level=3
"""The calls from Python to the engine: NodeEngine for the whole node, and GroupEngine for one group."""
cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t
from paxos.native.log._data_dir cimport DataDir
from paxos.native.log._log_format cimport RecordRef
from paxos.native.log._segments cimport LogStore
from paxos.native.engine._queues cimport Status
from paxos.native.engine._state cimport Host
from paxos.native.protocol._types cimport Membership, Value

cdef Value *value_of(bytes data) except NULL

cdef class NodeEngine:
    cdef Host *host                 # the subclass allocates and frees the Host
    cdef LogStore log
    cdef bint stopped
    cdef str log_mode
    cdef str directory
    cdef readonly uint64_t segment_bytes
    cdef uint64_t least_segment     # length of the shortest segments, in bytes
    cdef str quarantined            # path to which recover() has moved a corrupt log, or None
    cdef str corruption             # reason why recover() has moved the log there, or None
    cdef readonly set poked         # ids of the groups that have called poke() since drain()

    cdef int ensure_open(self) except -1        # raises NodeClosed if the node was closed
    cpdef ensure_process(self)
    cdef int read_status(self, Status *s) except -1
    cdef int poke_group(self, uint32_t id) except -1
    # Called when Python takes events. Returns False if the events belong to another process.
    cdef bint drains(self) except -1
    # Opens the log in `directory` (a path or a DataDir), and replays the log into the host. There are two cases if the
    # log is corrupt:
    # - If `quarantine` is set and the cluster has other nodes, the log is moved into the quarantine. A new log begins.
    # - Otherwise the function raises CorruptLog.
    cdef int recover(self, object directory, object segment_size, bint direct, bint quarantine, uint64_t seed,
                     uint64_t fresh_hi, uint64_t fresh_lo) except -1
    cdef int close_old_copy(self) except -1
    cdef int refuse_outgrown(self) except -1
    cdef int put_aside(self, DataDir folder, str why) except -1
    cdef int open_log(self, object directory, object segment_size, bint direct) except -1
    cdef int replay(self, uint64_t seed, uint64_t fresh_hi, uint64_t fresh_lo) except -1
    cdef int log_is_gone(self) except -1
    cdef int restore_one(self, size_t n, const RecordRef *r, int reading) except -1
    # Stores the last instance that the state machine has applied (-1: none). Returns the chain checksum after this
    # instance.
    cdef object set_applied(self, int64_t applied)
    cdef void release(self) noexcept

@cython.final
cdef class GroupEngine:
    cdef readonly NodeEngine node
    cdef readonly uint32_t id
    cdef Host *host                 # the Host of `node`

    cdef int ensure_open(self) except -1        # raises NodeClosed if the node was closed, or if the group was dropped
    # Gives an order to the engine. Returns False if the order was dropped: see queues_order.
    cdef bint order(self, int type, uint32_t node, uint64_t instance, uint32_t chain, Value *value) noexcept
    cdef void members(self, Membership *m) noexcept
    cdef int read_status(self, Status *s) except -1
