"""A replicated key-value service that speaks the Redis protocol.

Any Redis client can use this service. Commands that change data go through the log. Read-only commands do not write to
the log. Clients get linearizable results at every node, unless the server was made with ``reads="stale"``::

    node = await paxos.Node.open("data/1", node_id=1, cluster=..., state_machine=KvStateMachine)
    server = KvServer(node)
    await server.start("127.0.0.1", 6379)
    await offer_memory(node)  # so that writes are refused before this node has no memory left
"""

# server, connection, client_state      accept clients, and keep the commands of each in order
# command_table, values, resp_replies   check commands, encode them for the log, and encode the replies
# batcher, transactions                 pass the commands to the node
# machine, snapshot_format              the replicated dictionary, and its checkpoints

from __future__ import annotations

from paxos.kv.machine import KvStateMachine, UnsupportedValue
from paxos.kv.memory import offer_memory
from paxos.kv.resp_replies import OK, ErrorReply, Map, Reply, Status
from paxos.kv.server import KvServer
from paxos.kv.snapshot_format import MalformedSnapshot, UnsupportedSnapshot

__all__ = [
    "OK",
    "ErrorReply",
    "KvServer",
    "KvStateMachine",
    "MalformedSnapshot",
    "Map",
    "Reply",
    "Status",
    "UnsupportedSnapshot",
    "UnsupportedValue",
    "offer_memory",
]
