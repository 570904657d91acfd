# cython: language_level=3
"""Finds data directories that are old copies (rule 31): after a snapshot or a backup was restored, or after a directory was
copied while its node was running. The detection logic is in _starts."""
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from paxos.native.engine._state cimport Host
from paxos.native.protocol._types cimport Frame

# Handles a HELLO that a node has sent on its own connection. Returns a RefuseReason.
cdef int copies_hello(Host *h, const Frame *frame) noexcept nogil
# Handles the HELLO with which a dialled node has answered. Only the process that answers at a member's address is accepted as
# that member's newest run, never a copy that runs elsewhere.
cdef void copies_answer(Host *h, const Frame *frame) noexcept nogil
# Handles a STARTS frame.
cdef void copies_told(Host *h, const Frame *frame) noexcept nogil
# Sends the known runs and log positions to the other members if they have changed. Rate-limited.
cdef void copies_tell(Host *h) noexcept nogil
# Adds the known runs and log positions to the pending log write if they have changed.
cdef void copies_log(Host *h) noexcept nogil
# Recovery: restores a RECORD_STARTS. Returns 0, or -1 if it is malformed.
cdef int copies_restore(Host *h, const uint8_t *body, uint32_t size, uint64_t segment) noexcept nogil
