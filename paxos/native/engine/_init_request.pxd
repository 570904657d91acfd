# cython: language_level=3
from paxos.native.engine._state cimport Host

cdef enum:
    INIT_ANSWER = 512               # bytes that the answer needs at most

# Handles a question of `paxos init`; see docs/internals/wire-format.md. Writes the answer to `out`, and returns its size.
cdef size_t init_asked(Host *h, const char *question, char *out) noexcept nogil
