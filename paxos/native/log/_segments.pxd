# cython: language_level=3
"""The log of a data directory, as a Python object.

Only the engine's thread may use a log. A preparer thread makes spare segments at the same time. The C functions come
from _log_writer. Other modules cimport them from here.
"""
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from paxos.native.log._data_dir cimport DataDir
from paxos.native.log._log_format cimport RecordRef
from paxos.native.log._recovery cimport RecoveredLog
from paxos.native.log._log_writer cimport (
    Index, Store, index_free, index_get, index_set, index_trim, store_append, store_flush, store_pending, store_read,
    store_recycle,
)
from paxos.native.protocol._types cimport Start

cdef class LogStore:
    """Opens or creates the log of a data directory and recovers it. The log stays open and locked until close()."""
    cdef Store *store
    cdef RecordRef *records         # records found by recovery, in log order; NULL after release_replay()
    cdef size_t record_count
    cdef readonly uint64_t incarnation_hi
    cdef readonly uint64_t incarnation_lo
    cdef readonly uint32_t restart_count    # number of this run of the node; already durable in the log
    cdef Start start                # this run of the node; already durable in the log
    cdef readonly str mode          # describes how writes become durable
    cdef readonly str directory
    cdef DataDir _folder
    cdef bytes _where               # store.where points to these bytes
    cdef RecoveredLog _recovered       # None after release_replay()
    cdef object _thread             # the preparer thread; None in simulations

    cdef _open(self, uint32_t node_id, uint64_t segment_size, uint64_t longest, uint64_t least, bint direct)
    cdef _allocate(self, uint32_t node_id, uint64_t segment_size, uint64_t longest, uint64_t least, RecoveredLog found)
    cdef _check(self, int error, str what)
    cdef _probe(self, bint direct)
    cdef _adopt_spares(self, names)
    cdef _overwrite(self, uint64_t segment, uint64_t offset, uint64_t length, const uint8_t *data)
    cdef _repair(self, RecoveredLog found)
    cdef _identify(self, RecoveredLog found)
    cdef _close_files(self)
    cdef Store *_opened(self) except NULL
