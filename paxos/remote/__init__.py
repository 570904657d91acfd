"""Other processes: the clients of a node, and the ports that serve them. Nodes talk through ``native/network`` instead.

    rpc/       what both sides share: addresses, calls, replies and rights
    client/    connects to one of several nodes, reconnects, and retries writes. It loads no engine
    server/    the port ``serve=``: authentication, budgets, and the handlers of calls
    metrics/   the HTTP port: metrics, health checks and the status page

**A write of a client.** If its connection breaks, the client sends the same batch again. The cluster applies it once.

    paxos.Client --> client/writes --> client/link --> a session ==socket==> server/server --> node/calls --> the group
"""
