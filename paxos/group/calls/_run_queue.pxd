from libc.stdint cimport int64_t


cdef class QueuedWork:
    cdef readonly bint is_queued
    cdef int64_t used_ns


cdef class RunQueue:
    cdef readonly list waiting          # a heap of (used ns, arrival, QueuedWork)
    cdef dict _with_leases
    cdef int64_t busy_at                # a request that came before this time has waited behind at least two full turns
    cdef readonly int64_t overrun_ns, used_ns
    cdef object _now, _later, _wake
    cdef int64_t _arrivals, _floor_ns, _overran_at
    cdef bint _pauses
    cdef bint has_many_queries          # queries must wait for their turn
    cdef int64_t _even_at               # at this time, the recent queries will have had half of the thread

    cdef add(self, QueuedWork work, bint may_have_leases)
    cdef int64_t _run_leases(self, int64_t now, int64_t until) except -1
    cdef _note_overrun(self, int64_t begun, int64_t now)
    cdef int note_queries(self, int64_t begun, int64_t now, int64_t burst_ns) except -1
    cdef _pause_after(self, int64_t turn_ns)
