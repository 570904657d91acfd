# cython: language_level=3
"""Which run of each member this node has seen last, and how far the log of that member reached (rule 31).

A `Start` identifies one run of a node's process by the restart count from the log and a random number. Frames name the
position up to which the sender's log is durable. If the log of a node later ends below a position that others have
seen, the directory is an old copy. The node has then lost promises and must not vote.
"""
from libc.stdint cimport uint32_t, uint64_t
from paxos.native.protocol._types cimport Frame, Membership, Start

cdef enum:
    MAX_STARTS = 32                # largest number of other nodes in the table
    MAX_OWN_STARTS = 8                    # number of this node's newest runs that it remembers
    MAX_RUNS = 40                   # largest number of runs in a record or a frame
    STARTS_FRAME_BYTES = 1984       # largest size of a STARTS frame in bytes

cdef struct Starts:
    Start own[8]                    # the newest runs of this node, oldest first; the last one is the present run
    uint32_t own_count
    Start entries[32]               # the newest known run of each other node
    Start met[32]                   # per entry: the run that has last answered at the address of the node
    uint64_t greeted[32]            # per entry: number of the run whose HELLO this node accepted last
    uint32_t count
    bint unlogged                   # true while this table has changes that are not in the log yet
    bint untold                     # true while this table has changes that the other members may not know

# Whether `next` is a valid successor of the run `known` of the same incarnation. If not, the log of `next` is an old copy, or the
# two runs overlapped in time.
cdef bint start_follows(const Start *known, const Start *next) noexcept nogil
# Returns the entry of a node's incarnation, or NULL.
cdef Start *starts_find(Starts *s, uint32_t node, uint64_t inc_hi, uint64_t inc_lo) noexcept nogil
# Merges a report about another node's run into the table. The entry of an incarnation only moves forward. If `members` is given,
# an incarnation is ignored unless it has an entry or is a member. During recovery, `members` is NULL.
cdef void starts_learn(Starts *s, const Membership *members, const Start *next) noexcept nogil
# Notes the run that answers at the address of a node. The run is added to `entries` as soon as its incarnation is a member.
cdef void starts_met(Starts *s, const Membership *members, const Start *start) noexcept nogil
# Returns the run that has last answered at the address of a node, or NULL.
cdef const Start *starts_answered(const Starts *s, uint32_t node) noexcept nogil
# Adds a run of this node from the log, or the present run.
cdef void starts_own(Starts *s, const Start *start) noexcept nogil
# Notes that this node has accepted the HELLO of a run. From then on, the log positions in its frames are recorded.
cdef void starts_greeted(Starts *s, const Membership *members, const Start *start) noexcept nogil
# Whether the process that answers at the address of a node has also connected to this node. Reports about runs are trusted only
# in that case: a copy of the node that runs elsewhere would report the runs of other copies.
cdef bint starts_proved(const Starts *s, uint32_t node) noexcept nogil
# Whether a frame comes from the newest known run of its sender. Otherwise the sender may be a copy that runs elsewhere,
# and perhaps chooses values together with other copies.
cdef bint starts_newest(const Starts *s, const Frame *frame) noexcept nogil
# Notes the log position in the header of a frame.
cdef void starts_observe(Starts *s, const Membership *members, const Frame *frame) noexcept nogil
# Whether `claim`, another node's record of this incarnation, proves that the log of this node is an old copy.
cdef bint starts_copied(const Starts *s, const Start *claim) noexcept nogil
# Writes all runs to `out`, which has space for MAX_RUNS. Returns their size in bytes.
cdef size_t starts_write(const Starts *s, Start *out) noexcept nogil
