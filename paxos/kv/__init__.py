"""A replicated key-value service that speaks the Redis protocol. ``paxos run`` offers it. All its names are private.

Any Redis client can use this service. Commands that change data go through the log. Read-only commands do not write to
the log. Clients get linearizable results at every node, unless the server was made with ``reads="stale"``.
"""

# server, connection, client_state      accept clients, and keep the commands of each in order
# command_table, values, resp_replies   check commands, encode them for the log, and encode the replies
# batcher, transactions                 pass the commands to the node
# machine, snapshot_format              the replicated dictionary, and its checkpoints

from paxos.kv.machine import KvStateMachine as KvStateMachine
from paxos.kv.server import KvServer as KvServer
