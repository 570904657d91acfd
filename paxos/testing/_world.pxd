# cython: language_level=3
"""The part of the simulated world that runs without Python: time, network, disks and nodes.

The whole world runs in one thread. Every random choice follows from one seed.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from paxos.native.engine._state cimport Host
from paxos.native.protocol._replica cimport Replica
from paxos.native.protocol._types cimport Effect, Frame
from paxos.testing._checker cimport SafetyChecker
from paxos.testing._simdisk cimport SimDisk
from paxos.testing._wires cimport Wire

cdef extern from *:
    """
    #include <setjmp.h>
    typedef struct { jmp_buf jump; } px_exit;
    /* Runs f, and returns 0 when f returns. If the simulated process ends while f runs, f never returns and its stack
       is lost. px_live then returns 1. */
    static __attribute__((noinline, unused)) int px_live(px_exit *e, void (*f)(void *), void *argument) {
        if (_setjmp(e->jump)) return 1;
        f(argument);
        return 0;
    }
    static __attribute__((unused)) void px_end(px_exit *e) { _longjmp(e->jump, 1); }
    """
    ctypedef struct Exit "px_exit":
        pass
    int process_live "px_live"(Exit *e, void (*f)(void *) noexcept nogil, void *argument) noexcept nogil
    void process_end "px_end"(Exit *e) noexcept nogil

cdef enum EventKind:
    EVENT_FRAME = 0                 # a frame arrives at `node` from `other`
    EVENT_TIMER = 1
    EVENT_ROUND = 2                 # the next round of the node begins
    EVENT_WRITTEN = 3               # a log write has ended
    EVENT_PYTHON = 4                # the Python side of the node handles its events
    EVENT_DIAL = 5                  # `node` tries to connect to the node with the id `other` + 1
    EVENT_DOWN = 6                  # the connection from `node` to the node with the id `other` + 1 has broken
    EVENT_RESUME = 7                # the pause of the node ends
    EVENT_CALL = 8                  # a callback from World.call_at is due
    EVENT_SPARE = 9                 # the node prepares a spare segment for its log
    EVENT_CLOSED = 10               # with links: the connection from the node with the id `other` + 1 to `node` has ended

cdef enum RunEnd:                   # why world_run returned
    RUN_UNTIL = 0                   # the given time has been reached
    RUN_PYTHON = 1                  # the Python side of a node has work
    RUN_CALL = 2                    # a callback is due
    RUN_ENDED = 3                   # the process of a node has ended
    RUN_FAILED = 4                  # the checker has found a broken rule

cdef struct Event:
    int64_t at
    uint64_t order                  # number of the event; events with the same time happen in this order
    int kind
    uint32_t node
    uint32_t other
    uint32_t run_number             # SimNode.run_number of the process that must get the event; 0: any process of `node`
    int64_t since                   # time when the event was scheduled; for a frame: when it was sent
    uint8_t *data
    size_t size                     # size of `data`; EVENT_CALL: number of the callback; EVENT_DOWN: 1 after a refusal

cdef struct TimelineEntry:
    int64_t since                   # begin
    int64_t at                      # end
    int kind                        # an EventKind or TimelineKind
    uint32_t node
    uint32_t other
    uint64_t a                      # EVENT_FRAME: type of the frame; EVENT_WRITTEN: bytes; else: see TimelineKind
    uint64_t b                      # EVENT_FRAME: size of the frame; EVENT_WRITTEN: records; else: see TimelineKind

cdef enum TimelineKind:
    TIMELINE_LEADER = 100           # a: id of the leader that the node knows (0: none), b: round of the leader's ballot
    TIMELINE_CHOSEN = 101           # a: number of the chosen instance, b: number of values in this instance

cdef struct World

cdef struct Inbox:                  # events that wait for the next round of a node
    Event *items
    size_t count

cdef struct SimNode:                # one process and its machine. World.nodes lists the members first, then their copies
    World *world
    uint32_t index
    uint32_t id                     # node id of the process. A copy has the id of the node that it was copied from
    bint copy                       # true if this machine runs a copy of a member. The checker ignores a copy's own actions
    Host *host                      # NULL while the process does not run
    SimDisk disk
    Exit exit
    uint32_t run_number             # number of starts of the process
    uint64_t inc_hi                 # incarnation of the node at its last start
    uint64_t inc_lo
    bint writing                    # true while the engine waits for a log write; frames wait, too
    bint has_write                  # true from the start of a background write until its calls to the disk
    bint paused                     # true while the whole process is stopped
    bint python_paused              # true while only the Python side is stopped
    bint python_waits               # true if the event loop has callbacks that wait for the Python side
    int64_t busy_until              # time at which the Python side ends its slow work; see World.take_time
    int64_t busy_group              # Queues.working during that work
    int64_t held_until              # the engine takes no submissions before this time; 0 after it has taken them
    bint in_engine                  # true while the engine runs, and not the Python side
    bint python_due                 # true while an EVENT_PYTHON is scheduled
    bint round_due                  # true while an EVENT_ROUND is scheduled
    bint stopped                    # true after the node has stopped on request
    const char *failure             # why the newest process of the node has ended itself; NULL: it has not
    bint write_came                 # true if the log write ended during the present pause
    bint spare_due                  # true while an EVENT_SPARE is scheduled
    int64_t short_since             # local time when the disk ran out of space for spare segments; 0: the disk has space
    bint was_silent                 # true if the log had no space for a record when the round began
    int64_t write_since             # time when the log write began
    int64_t timer_at                # time of the next EVENT_TIMER; 0: none
    Inbox inbox
    uint32_t book[2][31]            # by node id - 1: index of the machine at the address in the membership, and of the
                                    # one at the address in cluster=. A node tries both in turn
    uint32_t configured             # bit (node id - 1) is set if cluster= of the running process names that node
    uint32_t second                 # bit (node id - 1) is set if the next dial uses that node's address in cluster=
    bint newer                      # true if the node runs a newer release, which also speaks a newer wire version
    bint only_newer                 # true if the newer release no longer speaks the current wire version
    uint32_t connected              # bit (node id - 1) is set if this node can send to that node
    uint32_t targets[31]            # by node id - 1: index of the process to which the connection leads
    uint32_t accepted               # mask of the processes from which this node accepts frames
    uint32_t rows[31]               # row of each other node in the newest membership that this node knows
    uint64_t received               # bytes of the frames that have arrived, in a world without links
    Wire *wires                     # by node id - 1: the links from this machine; NULL in a world without links
    int64_t clock_base              # local time = clock_base + (now - clock_since) * (1 + ppm / 1e6)
    int64_t clock_since
    int64_t clock_ppm
    int64_t disk_low                # shortest duration of a log write, in ns
    int64_t disk_high               # longest duration of a log write, in ns
    int64_t disk_hangs_until        # no log write ends before this time
    uint64_t last_write             # position of the newest durable write in the log: segment << 32 | offset

cdef struct World:
    int64_t now
    uint64_t order
    Event *heap
    size_t heap_count
    uint32_t node_count
    uint32_t process_count          # number of all machines, including those for copies
    uint32_t first                  # number of nodes that bootstrap the cluster; the other nodes may join later
    SimNode nodes[31]
    SafetyChecker checker
    uint64_t random                 # state of the random generator for the network
    int64_t delay_low               # shortest delay of a frame, in ns
    int64_t delay_high              # longest delay of a frame, in ns
    double loss                     # share of frames that are lost
    double duplicate                # share of frames that arrive twice
    double corrupt                  # share of frames that are corrupted
    double picky[32]                # for each type of frame: share of frames that are lost
    double late                     # share of frames that take up to late_ns longer
    int64_t late_ns
    double sleepy                   # share of rounds that begin up to sleepy_ns late
    int64_t sleepy_ns
    uint32_t cut[31]                # bit b of cut[a]: frames from a to b are dropped
    uint64_t hash                   # hash of all events so far
    uint64_t events                 # number of events so far
    uint64_t lost                   # number of lost frames
    uint64_t duplicated             # number of duplicated frames
    uint64_t corrupted              # number of corrupted frames
    uint64_t refused                # number of frames that the receiver refused
    uint64_t astray                 # number of connections to a process that was not the wanted node
    uint64_t late_count             # number of frames that were delayed by `late`
    uint64_t leased                 # number of events after which some node held a lease
    uint64_t silenced               # number of times that a node began to wait for space in its log
    uint64_t overlapped             # number of rounds during a background write
    uint64_t unasked                # number of PREPARE frames that were not caused by a hand-over
    bint recording                  # true while the timeline is recorded
    TimelineEntry *timeline
    size_t timeline_count

cdef void world_init(World *w, uint32_t nodes, uint64_t seed, uint32_t first) noexcept nogil
cdef void world_free(World *w) noexcept nogil
cdef void world_addresses(SimNode *n) noexcept nogil            # gives a node the right addresses of all members
cdef void world_ended(SimNode *n, bint power) noexcept nogil    # cleans up after a process has ended
# Schedules an event for the time `at`, or for now if `at` is in the past. After this call, the caller must neither use
# nor free `data`.
cdef void heap_push(World *w, int64_t at, int kind, uint32_t node, uint32_t other, uint32_t run_number, uint8_t *data,
                    size_t size) noexcept nogil
# Runs events up to the time `until` (ns), or until an event needs Python. Returns why it has stopped (a RunEnd). Stores
# the index of the node, or the number of the callback, in `which`.
cdef int world_run(World *w, int64_t until, uint64_t *which) noexcept nogil
cdef void world_host(SimNode *n, Host *h) noexcept nogil        # connects a Host to the simulated world
cdef int world_start(SimNode *n) noexcept nogil                 # starts a node whose Host is ready; returns a RunEnd
cdef void world_wake(SimNode *n) noexcept nogil                 # schedules a round
# Call this after Python code has run. Schedules a round for each engine that was woken. As in production, only the queues wake an
# engine, so a lost wake-up delays the node.
cdef void world_woken(World *w) noexcept nogil
# Makes the node stand for election in a group now, as if all other nodes had agreed. Safety must not depend on their
# agreement. Returns a RunEnd.
cdef int world_stand(SimNode *n, uint32_t group) noexcept nogil
# Writes to `out` the HELLO that `n` sends to the node with the id `node`.
cdef void world_hello(SimNode *n, uint32_t node, uint8_t *out) noexcept nogil

cdef struct Observer:               # looks at the replicas of all worlds, and changes nothing; each field may be NULL
    void (*start)(const Replica *r) noexcept nogil                                      # after recovery
    void (*frame)(const Replica *r, int64_t now, const Frame *frame) noexcept nogil     # before the step
    void (*effect)(const Replica *r, const Effect *e) noexcept nogil                    # after the step

cdef Observer observer              # the library's own tests count rare states with it
cdef bint invariants_ignored        # true while a mutant tests the checker, which must find the bug by itself

cdef inline int64_t world_local_at(const SimNode *n, int64_t at) noexcept nogil:
    """Returns what the clock of the node shows at the time `at`."""
    cdef int64_t gone = at - n.clock_since
    return n.clock_base + gone + gone // 1000 * n.clock_ppm // 1000

cdef inline int64_t world_local(const SimNode *n) noexcept nogil:
    """Returns the time on the clock of the node."""
    return world_local_at(n, n.world.now)

cdef inline bint python_blocked(const SimNode *n) noexcept nogil:
    return n.paused or n.python_paused or n.world.now < n.busy_until
