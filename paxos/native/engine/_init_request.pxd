# cython: language_level=3
from paxos.native.engine._state cimport Host

cdef enum:
    INIT_ANSWER_BYTES = 512         # maximum size of the answer, in bytes

# Handles a request from `paxos init`; see docs/internals/wire-format.md. Writes the answer to `out`, and returns its size.
cdef size_t init_asked(Host *h, const char *question, char *out) noexcept nogil
