"""The code that runs on the native thread of a node, without the GIL. Begin with ``paxos/_core.pyx``.

    protocol/   Paxos as pure functions: elections, votes, leases, and changes of the members
    log/        the write-ahead log. ``_log_writer`` writes and syncs it, and ``_recovery`` checks it at startup
    engine/     runs all groups of a node in rounds, and has the queues to Python
    network/    the connections between nodes, and the thread itself. The simulator replaces this folder

**One round** (``engine/_round``). One write to the log serves all groups.

    frames of peers   --+             +--> records --> log --> frames that had to wait for the disk
    proposals, orders --+--> _core ---+--> other frames, at once
    timeouts          --+             +--> chosen values --> Python
"""
