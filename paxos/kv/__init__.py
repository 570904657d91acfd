"""A replicated key-value service that speaks the Redis protocol. ``paxos run`` offers it. All its names are private.

Any Redis client can use this service. Commands that change data go through the log. Read-only commands do not write to
the log. Clients get linearizable results at every node, unless the server was made with ``reads="stale"``.

**A new command** is an entry of ``COMMANDS`` in command_table.py, from which its rights follow. Remove its name from lacking.py.
If it uses the stored data:

1. Add an operation to values.py, and to ``READ_ONLY`` or ``GROWING`` if that fits.
2. Run it in a deterministic method of ``KvStateMachine``. ``_stored`` (writes) and ``_find`` (reads) hide expired keys. ``_put``
   counts the memory and versions watched keys, and ``apply_sets`` in _fast_path.pyx repeats it. Return large data as a ``Part``,
   which stays valid only because strings are never changed in place, except by appending.
3. A new type of data needs a change of snapshot_format.py. A new write needs the next ``VERSION`` in values.py, for this
   operation alone. Add it to ``KvStateMachine.versions``. Refuse the command until the group has it, or older nodes would stop.
4. Test it in tests/kv/test_machine.py, and add it to ``FORMS`` in test_like_redis.py, which compares it with a real Redis.
"""

# server, connection, client_state      accept clients, and keep the commands of each in order
# command_table, values, resp_replies   check commands, encode them for the log, and encode the replies
# batcher, transactions                 pass the commands to the node
# machine, snapshot_format              the replicated dictionary, and its checkpoints

from paxos.kv.machine import KvStateMachine as KvStateMachine
from paxos.kv.server import KvServer as KvServer
