# cython: language_level=3
"""Estimates how long one more proposal would wait, and refuses the proposal if the wait is too long.

The GIL protects the struct Admission. So all callers must hold the GIL. Only the engine writes `distance`.

The expected wait is the amount of unfinished work at this node, divided by the rate at which the node finishes work
(Little's law). The wait is calculated twice: from the number of values, and from their size in bytes. The shorter of
these two waits is used, because a mix of large and small values can make the longer one far too long.

The rate is measured in windows of 100 ms. There are two cases:

- The node was busy. When the window ended, the node had at least as much unfinished work as it had finished during the
  window. The new rate is the rate of this window or 90 % of the old rate, whichever is higher.
- The node had little to do. Such a window does not show how fast the node can work. So the rate of this window is used
  only if it is higher than a rate measured earlier.

A measured rate may be out of date. Therefore proposals are refused only after the oldest pending proposal has waited
for a quarter of `max_wait`. While no proposal is finished, for example because there is no leader, the rates do not
change. The old rates still limit the number of admitted proposals.

The time that a proposal spends in transit on idle links, the *distance*, does not count as waiting. Each window is extended by
twice the distance. Otherwise the proposals that are merely in flight would make the node seem busy.
"""
from libc.stdint cimport int64_t, uint64_t
from paxos.native.engine._histogram cimport shared_get

cdef enum:
    ADMISSION_WINDOW_NS = 100000000  # length of a measurement window, in ns

cdef struct Rate:
    uint64_t waiting                # unfinished values or bytes
    uint64_t done                   # values or bytes finished since Admission.since
    double rate                     # values or bytes finished per ns; 0: not measured yet

cdef struct Admission:
    int64_t max_wait                # longest allowed wait of a proposal, in ns; 0: no limit
    int64_t distance                # copy of GroupStatus.distance; use shared_get and shared_set
    int64_t since                   # time when the present measurement window began
    int64_t taken_at                # time when the newest proposal was admitted
    Rate values
    Rate bytes


cdef inline double admission_wait(const Rate *r) noexcept nogil:
    return r.waiting / r.rate if r.rate != 0 else 0


cdef inline int64_t admission_refuses(const Admission *a, int64_t now, int64_t oldest) noexcept nogil:
    """Returns the expected wait of one more proposal if the wait is too long, or 0 if the proposal is admitted.

    `oldest` says how long the oldest pending proposal has waited. All times are in ns.
    """
    cdef double wait
    cdef int64_t distance = shared_get(&a.distance)
    if a.max_wait == 0 or oldest - distance < a.max_wait // 4:
        return 0
    wait = min(admission_wait(&a.values), admission_wait(&a.bytes)) - <double>distance
    if now - a.since > a.max_wait and now - a.taken_at > a.max_wait:
        return 0                    # no proposal was finished or admitted for a long time: admit one as a test
    return <int64_t>min(wait, 1e18) if wait > a.max_wait else 0


cdef inline void admission_begin(Admission *a, int64_t now) noexcept nogil:
    """Starts a new measurement window. Call this when a proposal arrives and no other proposal is pending.

    Without this call, the idle time before the proposal would lower the rates.
    """
    a.since = now
    a.values.done = 0
    a.bytes.done = 0


cdef inline void admission_take(Admission *a, int64_t now, uint64_t values, uint64_t bytes) noexcept nogil:
    a.taken_at = now
    a.values.waiting += values
    a.bytes.waiting += bytes


cdef inline void admission_settled(Admission *a, uint64_t values, uint64_t bytes) noexcept nogil:
    a.values.waiting -= values
    a.bytes.waiting -= bytes


cdef inline void admission_measure(Rate *r, int64_t time) noexcept nogil:
    cdef double rate = <double>r.done / time
    if r.waiting >= r.done:
        r.rate = max(rate, r.rate * 0.9)
    elif r.rate != 0:
        r.rate = max(rate, r.rate)
    r.done = 0


cdef inline void admission_done(Admission *a, int64_t now, uint64_t values, uint64_t bytes) noexcept nogil:
    if values == 0:
        return                      # a write set; it may be for the proposals of other nodes
    a.values.done += values
    a.bytes.done += bytes
    if now - a.since >= ADMISSION_WINDOW_NS + 2 * shared_get(&a.distance):
        admission_measure(&a.values, now - a.since)
        admission_measure(&a.bytes, now - a.since)
        a.since = now
