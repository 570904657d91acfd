# cython: language_level=3
from libc.stdint cimport uint32_t
from paxos.native.protocol._replica cimport Replica
from paxos.native.protocol._types cimport Frame, Sleep

# Called before each heartbeat of a leader. Returns True if the group sleeps now. Then no heartbeat is needed.
cdef bint sleep_due(Replica *r) noexcept nogil
# Handles a SLEEP from the member at `index`.
cdef void sleep_asked(Replica *r, uint32_t index, const Frame *frame, const Sleep *body) noexcept nogil
# Called before each step that gives this replica something to do. A sleeping replica resumes where it stopped.
cdef void sleep_end(Replica *r) noexcept nogil
# Whether a frame ends the sleep.
cdef bint sleep_ends(const Replica *r, const Frame *frame) noexcept nogil
# Whether this replica must poll the other members if it has no leader. The others may sleep, and a replica that never
# stands for election would not wake them.
cdef bint sleep_asks(const Replica *r) noexcept nogil
# Whether the sleep ends because the connection to a member is `up` again, or is lost.
cdef bint sleep_disturbed(const Replica *r, uint32_t index, bint up) noexcept nogil
