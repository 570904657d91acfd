"""The classes that users call. Import them from ``paxos``.

    group, admin, events   the methods. They are the same at a node and at a client
    node, sync, client     open and close a node for asyncio, a node for threads, and a client
    leading                the group through which the job of a leader writes
    waiting                derives each class for threads from its class for asyncio

**A call** passes a future to a backend, and waits for it.

    Group.execute --> backend --+--> node/calls/local_group        a node in this process
                                +--> remote/client/remote    a node in another process
"""
