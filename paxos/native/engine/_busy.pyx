# cython: language_level=3
"""Finds the groups that have something to do, so that a round need not visit thousands of idle groups.

A round visits only the *busy* groups. Each other group waits in a heap of timers, until its next timeout or its next step.
The .pxd file describes the functions.
"""
from libc.stdint cimport int64_t, uint32_t
from paxos.native.engine._ids cimport ids_put, ids_remove
from paxos.native.engine._state cimport Host, HostedGroup
from paxos.native.protocol._replica cimport ROLE_LEADER, Replica
from paxos.native.protocol._types cimport xrealloc

cdef enum:
    ELECTION_GAP_NS = 200000                # ns between the elections of two groups
    ELECTIONS_AT_ONCE = 16          # maximum number of elections that begin in one round


# ---- the heap of timers ----

cdef inline void _put(Host *h, HostedGroup *g, uint32_t at) noexcept nogil:
    h.timers[at] = g
    g.timer = at + 1


cdef void _sift(Host *h, HostedGroup *g, uint32_t at) noexcept nogil:
    """Moves a group from index `at` of the heap to the index where its timer belongs."""
    cdef uint32_t next
    while at > 0 and g.due < h.timers[(at - 1) // 2].due:
        _put(h, h.timers[(at - 1) // 2], at)
        at = (at - 1) // 2
    while 2 * at + 1 < h.timer_count:
        next = 2 * at + 1
        if next + 1 < h.timer_count and h.timers[next + 1].due < h.timers[next].due:
            next += 1
        if g.due <= h.timers[next].due:
            break
        _put(h, h.timers[next], at)
        at = next
    _put(h, g, at)


cdef void _stop_timer(Host *h, HostedGroup *g) noexcept nogil:
    cdef uint32_t at
    if g.timer != 0:
        at = <uint32_t>g.timer - 1
        g.timer = 0
        h.timer_count -= 1
        if at < h.timer_count:
            _sift(h, h.timers[h.timer_count], at)


# ---- groups ----

cdef void busy_add(Host *h, HostedGroup *g) noexcept nogil:
    if h.group_count == h.group_capacity:
        h.group_capacity = max(<uint32_t>4, 2 * h.group_capacity)
        h.groups = <HostedGroup **>xrealloc(h.groups, h.group_capacity * sizeof(HostedGroup *))
        h.busy = <HostedGroup **>xrealloc(h.busy, h.group_capacity * sizeof(HostedGroup *))
        h.timers = <HostedGroup **>xrealloc(h.timers, h.group_capacity * sizeof(HostedGroup *))
    h.groups[h.group_count] = g
    h.group_count += 1
    g.status_changed = True
    if g.id != 0:
        ids_put(&h.ids, g.id, g)
    busy_wake(h, g)


cdef void busy_remove(Host *h, HostedGroup *g) noexcept nogil:
    cdef HostedGroup **link = &h.unsealed
    cdef uint32_t i
    _stop_timer(h, g)
    for i in range(h.busy_count):
        if h.busy[i] == g:
            h.busy_count -= 1
            h.busy[i] = h.busy[h.busy_count]
            break
    while link[0] != NULL:
        if link[0] == g:
            link[0] = g.next_unsealed
            break
        link = &link[0].next_unsealed
    for i in range(h.group_count):
        if h.groups[i] == g:
            h.group_count -= 1
            h.groups[i] = h.groups[h.group_count]
            break
    ids_remove(&h.ids, g.id)


cdef void busy_wake(Host *h, HostedGroup *g) noexcept nogil:
    if not g.busy:
        g.busy = True
        h.busy[h.busy_count] = g
        h.busy_count += 1
    if g.period != h.period:
        g.period = h.period
        h.active += 1


cdef void busy_due(Host *h) noexcept nogil:
    cdef HostedGroup *g
    if h.now >= h.period_end:
        h.period_end = h.now + h.options.heartbeat
        h.period += 1
        h.active_before = h.active
        h.active = 0
    while h.timer_count and h.timers[0].due <= h.now:
        g = h.timers[0]
        _stop_timer(h, g)
        busy_wake(h, g)


cdef void busy_rest(Host *h, uint32_t at, int64_t due) noexcept nogil:
    cdef HostedGroup *g = h.busy[at]
    h.busy_count -= 1
    h.busy[at] = h.busy[h.busy_count]
    g.busy = False
    # The new deadline is usually later than the old one. Then keep the old timer: it only causes one early wakeup.
    if g.timer != 0 and g.due <= due:
        return
    g.due = due
    if g.timer == 0:
        h.timer_count += 1
        g.timer = h.timer_count
    _sift(h, g, <uint32_t>g.timer - 1)


cdef void busy_unsealed(Host *h, HostedGroup *g) noexcept nogil:
    if not g.unsealed:
        g.unsealed = True
        g.next_unsealed = h.unsealed
        h.unsealed = g


cdef void busy_delay_election(Host *h, HostedGroup *g) noexcept nogil:
    cdef Replica *r = g.replica
    if g.id == 0 or r.asleep or r.role == ROLE_LEADER or h.now < r.election_deadline:
        return
    if g.election_at + h.options.election_min < h.now:     # no election is scheduled, or the group has missed its turn
        g.election_at = h.next_election_at = max(h.next_election_at, h.now)
        h.next_election_at += ELECTION_GAP_NS
    if h.now < g.election_at:
        r.election_deadline = g.election_at
    elif h.elections_begun == ELECTIONS_AT_ONCE:
        r.election_deadline = h.now + 1     # retry next round. A loaded node has long rounds, so it starts fewer elections
    else:
        h.elections_begun += 1
        g.election_at = 0
