# cython: language_level=3
"""Finds the groups that have something to do, without a loop over all groups.

A group is *busy* from any step of its replica until the end of the round in which nothing is left to do. All other groups have a
timer, which expires when their replica must handle its next timeout. The first group is always busy.
"""
from libc.stdint cimport int64_t, uint32_t
from paxos.native.engine._state cimport Host, HostedGroup

# Adds a group to Host.groups, and makes the group busy.
cdef void busy_add(Host *h, HostedGroup *g) noexcept nogil
cdef void busy_remove(Host *h, HostedGroup *g) noexcept nogil
# Makes a group busy. Loops over Host.busy may call it for the group at hand, because that group is busy already.
cdef void busy_wake(Host *h, HostedGroup *g) noexcept nogil
# Makes every group whose timer has expired busy.
cdef void busy_due(Host *h) noexcept nogil
# Marks group Host.busy[at] as idle until `due`. The last busy group moves to index `at`.
cdef void busy_rest(Host *h, uint32_t at, int64_t due) noexcept nogil
# Notes that the log has records of this group that need a seal.
cdef void busy_unsealed(Host *h, HostedGroup *g) noexcept nogil
# Delays the election of a group, so that the elections of many groups are staggered. When a node dies, thousands of
# groups may lose their leader. If all elections began at once, each would take longer than its timeout, and none would end.
cdef void busy_delay_election(Host *h, HostedGroup *g) noexcept nogil
