# cython: language_level=3
"""The safety checker of the simulation. It checks every step of every node against the rules that _checker.pyx lists.

Each group has its own checker. Unless a function says otherwise, its argument `c` is the checker of the group concerned.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdio cimport snprintf
from paxos.native.engine._state cimport Host
from paxos.native.protocol._replica cimport Replica
from paxos.native.protocol._types cimport Ballot, Frame, Record, Value

cdef struct Vote:                   # what the disk of one node holds for one instance
    Ballot ballot                   # highest ballot under which the node has durably accepted a value; round 0: none
    uint32_t crc                    # checksum of the value on disk
    bint there                      # true if the disk holds a value for the instance

cdef struct Tally:                  # the nodes that have ever durably accepted one value for one instance under one ballot
    Ballot ballot
    uint32_t crc
    uint32_t nodes
    Tally *next                     # another tally of the same instance

cdef struct Ledger:                 # what the checker knows about one node and its part in the group
    Ballot promised                 # highest durable promise
    bint lost                       # true once the node has lost its log; rule 10 says when the node may vote again
    uint64_t gone_hi                # newest lost incarnation of the node
    uint64_t gone_lo
    Ballot promised_before          # highest promise that any lost incarnation of the node has made
    bint named                      # true once the membership contains an incarnation of the node
    uint64_t inc_hi                 # incarnation of the node that the membership contains
    uint64_t inc_lo
    uint64_t since                  # first instance at which a new incarnation of the node votes; 0: none yet
    Ballot prepared                 # highest ballot that the node has used as candidate or leader
    uint32_t prepared_run           # number of the process (SimNode.run_number) that used `prepared`
    uint64_t at                     # newest instance that the node knows to be chosen
    bint ahead                      # true if `at` comes from a checkpoint, which may contain a newer leadership
    Vote *votes                     # one Vote for each instance
    size_t vote_count
    bint dropped                    # true once the node has durably dropped the group
    # The durable state of the node's own log. Only the checker of the first group uses these fields:
    uint64_t end                    # position after the newest log write; recovery may write earlier positions again
    bint sealed                     # true if the newest write only seals the log
    uint64_t own_hi                 # incarnation
    uint64_t own_lo
    uint32_t restart_count          # number of the newest run
    uint64_t durable                # position up to which the log is durable, in the form sent to other nodes
    uint64_t token_hi               # cluster token in the bootstrap record; 0: the log has no such record
    uint64_t token_lo

cdef struct Named:                  # the Accept frame with the highest ballot for one instance
    Ballot ballot
    uint32_t crc

cdef struct Reign:                  # the leadership that is in force after an instance
    uint64_t version
    uint64_t lease
    uint32_t leader

cdef struct Chosen:                 # a chosen instance
    Value *value
    uint32_t chain                  # the chain checksum after the instance
    Reign reign

cdef struct Epoch:                  # a range of instances with the same voters
    uint64_t first                  # first instance of the range
    uint32_t voters                 # mask of the voters' indices

cdef struct SafetyChecker:
    uint32_t group                  # id of the group
    SafetyChecker *main             # the checker of the first group
    SafetyChecker **others          # only in `main`: the checkers of the other groups by id; NULL: nothing is known
    size_t other_count
    uint32_t nodes
    uint32_t first                  # mask of the first members, as a durable bootstrap record names them
    uint32_t recorded               # mask of the nodes that have, or once had, a durable bootstrap record
    uint64_t token_hi               # cluster token in these records
    uint64_t token_lo
    uint32_t changes                # version of the membership: the number of chosen changes that took effect
    uint32_t alpha                  # the alpha in the group's first log record
    bint leases                     # true once the group has chosen a non-zero lease length; in group 0: once any group has
    Epoch *epochs                   # ranges of instances with their voters, in ascending order
    size_t epoch_count
    uint64_t ballots                # number of ballots with which nodes stood for election
    Ledger ledgers[31]
    Chosen *chosen                  # one entry for each chosen instance
    size_t chosen_count
    Named *named                    # for each instance, the Accept with the highest ballot
    size_t named_count
    Tally **tallies                 # for each instance, a list
    size_t tally_count
    # Only in `main`:
    bint failed                     # true once a checker has found a broken rule
    bint off                        # true in scenarios that break the rules on purpose; the checkers then report nothing
    char why[512]                   # describes the first broken rule

cdef inline void checker_found(SafetyChecker *c, const char *what, uint32_t index, uint64_t instance) noexcept nogil:
    """Reports a broken rule. The checkers keep only the first report."""
    cdef char group[32]
    if c.main.failed or c.main.off:
        return
    c.main.failed = True
    group[0] = 0
    if c.group:
        snprintf(group, sizeof(group), "group %u, ", c.group)
    snprintf(c.main.why, sizeof(c.main.why), "%s (%snode %u, instance %llu)", what, group, <uint32_t>(index + 1),
             <unsigned long long>instance)


cdef void checker_init(SafetyChecker *c, uint32_t nodes, uint32_t voters) noexcept nogil  # voters: mask of node indices
# Returns the checker of a group. `main` is the checker of the first group.
cdef SafetyChecker *checker_of(SafetyChecker *main, uint32_t group) noexcept nogil
# Returns a mask of the nodes that have a vote at an instance.
cdef uint32_t checker_voters(const SafetyChecker *c, uint64_t instance) noexcept nogil
cdef void checker_free(SafetyChecker *c) noexcept nogil
# Tells all checkers that bytes of a node's log have become durable. `position` says where these bytes are in the log:
# segment << 32 | offset.
cdef void checker_persisted(SafetyChecker *main, uint32_t index, uint64_t position, const uint8_t *data,
                            size_t size) noexcept nogil
# Tells the checker that one record has become durable. `again`: recovery has written it a second time.
cdef void checker_record(SafetyChecker *c, uint32_t index, bint again, const Record *r,
                         const uint8_t *body) noexcept nogil
# Tells the checkers that a node sends a frame. `run_number` is the number of times that the node's process has started.
cdef void checker_sent(SafetyChecker *main, uint32_t index, uint32_t run_number, const uint8_t *frame, size_t head,
                       Value *value) noexcept nogil
# Tells the checker that a node treats `value` as chosen. `chain` is the node's chain checksum after this instance.
# `r` is the node's replica at the end of the step.
cdef void checker_chosen(SafetyChecker *c, uint32_t index, const Replica *r, uint64_t instance, uint32_t chain,
                         Value *value) noexcept nogil
# Checks a node that holds a lease. Its readers see the instances below `visible`. `second`: another node holds one, too.
cdef void checker_lease(SafetyChecker *c, uint32_t index, uint64_t visible, bint second) noexcept nogil
# Checks a frame that such a node sends.
cdef void checker_sent_under_lease(SafetyChecker *c, uint32_t index, uint64_t visible,
                                   const Frame *frame) noexcept nogil
# Tells all checkers that a node has restored its groups from its log.
cdef void checker_restored(SafetyChecker *main, uint32_t index, const Host *h) noexcept nogil
# Checks one restored replica. `r` is NULL if the node has none.
cdef void checker_replica(SafetyChecker *c, uint32_t index, const Replica *r) noexcept nogil
# Tells all checkers that a node has lost its log, with all promises and acceptances, and starts as a new incarnation.
# `inc_hi` and `inc_lo` identify the lost incarnation.
cdef void checker_lost(SafetyChecker *main, uint32_t index, uint64_t inc_hi, uint64_t inc_lo) noexcept nogil
# Tells the checker that a node installs a checkpoint. The checkpoint covers all instances below `instance`.
cdef void checker_installed(SafetyChecker *c, uint32_t index, uint64_t instance, uint32_t chain) noexcept nogil
# Checks the leader, the version of the leadership and the length of leases that a node reports. All three must agree
# with the newest instance that the node knows to be chosen.
cdef void checker_leadership(SafetyChecker *c, uint32_t index, uint32_t leader, uint64_t version,
                             uint64_t lease) noexcept nogil
# Tells the checker that a client has got the result of a value. The value was chosen at `instance`.
cdef void checker_acknowledged(SafetyChecker *c, uint64_t instance) noexcept nogil
