# cython: language_level=3
"""The common base class of the engine and a simulated node."""
from libc.stdint cimport int64_t, uint32_t, uint64_t
from paxos.log._data_dir cimport DataDir
from paxos.log._log cimport RecordRef
from paxos.log._segments cimport LogStore
from paxos.engine._state cimport Host
from paxos.protocol._types cimport Membership, Value

cdef class NodeBase:
    # A *view* is a NodeBase for a group other than the first one. It uses the Host of its owner.
    cdef NodeBase owner             # the node that has this group; None: this object is the node
    cdef uint32_t id                # id of the group
    cdef Host *host                 # the subclass allocates and frees the Host
    cdef LogStore log
    cdef bint stopped
    cdef str log_mode
    cdef str directory
    cdef uint64_t segment_bytes
    cdef uint64_t least_segment     # length of the shortest segments, in bytes
    cdef str quarantined            # path to which recover() has moved a damaged log, or None
    cdef readonly set poked         # ids of the groups that have called poke() since drain()
    cdef str damage                 # reason why recover() has moved the log there, or None

    cdef NodeBase node(self)
    cdef void members(self, Membership *m) noexcept
    # Raises NodeClosed if the node was closed, or if the group was dropped.
    cdef int ensure_open(self) except -1
    # Raises NodeClosed if the process of the node has ended, or if this is a forked child of it.
    cdef int ensure_process(self) except -1
    # Called when Python takes events. Returns False if the events belong to another process.
    cdef bint drains(self) except -1
    # Gives an order to the engine. Returns False if it was dropped: see queues_order.
    cdef bint order(self, int type, uint32_t node, uint64_t instance, uint32_t chain, Value *value) noexcept
    # Opens the log in `directory` (a path or a DataDir), and replays the log into the host. There are two cases if the
    # log is damaged:
    # - If `quarantine` is set and the cluster has other nodes, the log is moved into the quarantine. A new log begins.
    # - Otherwise the function raises DamagedLog.
    cdef int recover(self, object directory, object segment_size, bint direct, bint quarantine, uint64_t seed,
                     uint64_t fresh_hi, uint64_t fresh_lo) except -1
    cdef int close_old_copy(self) except -1
    cdef int refuse_outgrown(self) except -1
    cdef int put_aside(self, DataDir folder, str why) except -1
    cdef int open_log(self, object directory, object segment_size, bint direct) except -1
    cdef int replay(self, uint64_t seed, uint64_t fresh_hi, uint64_t fresh_lo) except -1
    cdef int log_is_gone(self) except -1
    cdef int restore_one(self, size_t n, const RecordRef *r, int go) except -1
    # Stores the last instance that the state machine has applied (-1: none). Returns the chain checksum after this
    # instance.
    cdef object set_applied(self, int64_t applied)
    cdef void release(self) noexcept
