# cython: language_level=3
"""The debug log of a group. It has a message for each change of ballots, votes, roles, leases and memberships."""
from libc.stdint cimport uint64_t
from paxos.native.engine._queues cimport Step
from paxos.native.engine._state cimport Host, HostedGroup

# -- engine's thread
# Switches the debug log on or off.
cdef void step_log_switch(Host *h, bint on) noexcept nogil
# Logs the changes that one step has made. Call this only while host.step_log is set, and before the effects of the step
# are carried out.
cdef void step_log(Host *h, HostedGroup *g) noexcept nogil

# -- Python's threads
# Returns the text of a message. `lost` is the number of messages that were dropped before this message.
cdef str step_text(const Step *s, uint64_t lost)
