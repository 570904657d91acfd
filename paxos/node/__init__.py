"""A node: it runs groups that share one log, one set of connections and one applying thread. Read `node_runtime.py` first.

`open_node.py` opens a real node. `assemble.py` builds the parts of real and simulated nodes; `platform.py` has their differences.
Each part exists once in a node. The parts that exist once in each group are in `paxos.group`.

    cluster       acts on the cluster-wide state: the table of groups, their members, and the versions of the code
    calls         handles the calls of this process, and ensures that each write is applied exactly once
    checkpoints   decides when each group makes a checkpoint, and how much of the disk it may take
    checks        decides when each group compares its checksums with other nodes
    backups       sends a backup or an excerpt to a tool
    archive       uploads values and checkpoints to a folder or a bucket
    status        collects the facts for `paxos status`, the metrics and the health checks

**The life of a node.** Its owner is a `Node`, a `SyncNode` or the simulator.

    the owner                                        NodeRuntime
    opens the node          |-- start ------------>| GroupRuntime.start restores the first group, whose table names the others
    the engine has events   |-- drain ------------>| GroupRuntime.handle, for each group that has events
    a second has passed     |-- do_regular_work -->| times out calls; `maintenance.py` limits the time for work that can wait
    closes the node         |-- close ------------>| GroupRuntime.close ends the calls that still wait
"""
