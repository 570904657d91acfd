"""One Paxos group on one node: it takes calls, applies the chosen values in order, and answers. Read `group_runtime.py` first.

The engine chooses the values; see `_core.pyx`. `GroupRuntime` hands the events of the engine to these parts:

    calls         holds proposals and reads until they have their answers; its `_run_queue` gives the groups of a node their turns
    applying      applies the chosen instances, and recovers the state after a restart or after corruption
    system        holds the library's own replicated state, and routes each value to its state machine
    life_cycle    tracks whether the group runs, recovers, has failed, has diverged or was dropped
    members       tracks the members and the leader; `leader_calls.py` has the calls that only the leader answers
    checkpoints   saves the state, so that old log can be deleted, and fetches the checkpoints of other nodes
    checks        compares the values, results and states of the nodes
    events        stores the events that commands emit, and sends them to subscribers
    backups       defines the format of a backup
    tasks         runs long jobs, and sends messages to other nodes

**How a proposal gets its result.** Most values skip `GroupRuntime.handle`: see the fast path in `native/engine/_receiver.pyx`.

    the group                                                        the engine
    Proposals.submit stores the future     |-- the value --------->| a quorum logs it as instance 42
    GroupRuntime.handle                    |<--------- Chosen 42 --|
    Applier.apply runs the state machines  |                       |
    Proposals.answer_all sets the result   |                       |
"""
