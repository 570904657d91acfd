# cython: language_level=3
"""The node's side of `paxos init` (rule 66). node/bootstrap.py sends the requests."""
from libc.stdint cimport uint32_t
from libc.stdio cimport snprintf, sscanf

from paxos.native.engine._effects cimport execute_effects
from paxos.native.protocol._bootstrap cimport Bootstrap, STATE_EMPTY, STATE_LOST, bootstrap_try
from paxos.native.protocol._types cimport bit


cdef size_t init_asked(Host *h, const char *question, char *out) noexcept nogil:
    cdef Bootstrap *f = &h.bootstrap
    cdef unsigned long long high = 0, low = 0, named = 0, present = 0
    cdef uint32_t i
    cdef int size
    for i in range(f.members.count):
        present ^= f.members.members[i].inc_hi
    if sscanf(question, "init/%16llx%16llx/%16llx", &high, &low, &named) == 3 and named == present and not f.fresh_lo:
        f.fresh_hi, f.fresh_lo = high, low
        bootstrap_try(f)
        f.fresh_hi = f.fresh_lo = 0     # the permission to bootstrap a cluster applies only to this attempt
        execute_effects(h, &f.out, NULL)
    # The answer reveals only half of the incarnation and of the cluster token, so it cannot be used to forge frames (rule 32).
    size = snprintf(out, INIT_ANSWER_BYTES, '[%u,%d,%llu,"%016llx",[', f.node,
                    <int>STATE_LOST if f.state == STATE_EMPTY and not f.empty & bit(f.self) else f.state,
                    <unsigned long long>f.inc_hi, <unsigned long long>f.token_hi)
    for i in range(f.members.count):
        size += snprintf(out + size, INIT_ANSWER_BYTES - size, "%u,", f.members.members[i].node)
    return size - 1 + snprintf(out + size - 1, INIT_ANSWER_BYTES - size, "]]")
