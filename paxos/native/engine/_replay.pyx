# cython: language_level=3
"""Replays the log of a stopped node. The stub _replay.pyi describes the class."""
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memset

from paxos._core cimport replica_free, replica_new, replica_restore, replica_restore_base
from paxos.native.protocol._bootstrap cimport Bootstrap, bootstrap_init, bootstrap_restore
from paxos.native.protocol._codec cimport out_clear
from paxos.native.protocol._membership cimport MEMBERSHIP_MAX_BYTES, membership_read, membership_size, membership_write
from paxos.native.protocol._replica cimport Options, Replica, slot_of
from paxos.native.protocol._types cimport Membership, RECORD_BOOTSTRAP, RING_INSTANCES, bit


def voters_in(bytes membership not None):
    cdef Membership m
    cdef uint32_t i
    memset(&m, 0, sizeof(Membership))
    if membership_read(&m, <const uint8_t *><const char *>membership, len(membership)) != 0:
        return None
    return (m.version, m.as_of), [m.members[i].node for i in range(m.count) if m.voters & bit(i)]


cdef class Replay:
    cdef Replica *replica

    def __cinit__(self, uint32_t node, incarnation, uint32_t restart_count, bytes bootstrap not None, uint32_t group):
        cdef Bootstrap f
        cdef Membership alone
        cdef Options options
        memset(&alone, 0, sizeof(Membership))
        memset(&options, 0, sizeof(Options))
        alone.count = 1
        alone.members[0].node = options.node = node
        bootstrap_init(&f, node, incarnation[0], incarnation[1], restart_count, &alone, 0, 0, False)
        if bootstrap_restore(&f, RECORD_BOOTSTRAP, bootstrap, <uint32_t>len(bootstrap)) != 0:
            raise ValueError(f"this is not the bootstrap record of a cluster with node {node}")
        if group != 0:
            # The group's members are in its RECORD_BASE. Clear the cluster's members: on a late joiner they would look newer.
            memset(&f.first, 0, sizeof(Membership))
        self.replica = replica_new(&options, &f.first, f.token_lo, f.inc_hi, f.inc_lo, restart_count, 1)

    def __dealloc__(self):
        if self.replica != NULL:
            replica_free(self.replica)

    def restore_base(self, uint64_t first, bytes body not None):
        return replica_restore_base(self.replica, first, body, <uint32_t>len(body)) == 0

    def restore(self, uint8_t type, uint64_t instance, bytes body not None):
        cdef int result = replica_restore(self.replica, type, instance, body, <uint32_t>len(body))
        out_clear(&self.replica.out)        # the effects only report the chosen values
        if self.replica.broken != NULL:
            raise AssertionError(f"the invariant {self.replica.broken.decode()} is broken at instance {instance}. Report this")
        return result == 0

    def membership(self):
        cdef uint8_t out[MEMBERSHIP_MAX_BYTES]
        membership_write(&self.replica.members, out)
        return (<const char *>out)[:membership_size(&self.replica.members)]

    def state(self):
        cdef const Replica *r = self.replica
        cdef uint64_t i
        return {
            "promised": (r.promised.round, r.promised.node, r.promised.inc_hi, r.promised.inc_lo),
            "chosen": r.chosen, "chain": r.chain, "first_instance": r.first_instance, "outsider": bool(r.outsider),
            "accepted": sum([slot_of(self.replica, i) != NULL for i in range(r.chosen, r.chosen + RING_INSTANCES)]),
        }
