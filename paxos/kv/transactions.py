"""Transactions: several commands that take effect at one position in the log, with no other command in between.

Clients make transactions with ``MULTI`` and ``EXEC``. The server also makes one from the commands of a pipeline that
both read and write, so that each read sees the writes before it.

The log has only the commands that write. The commands that read stay in the process that got them from the client, in
:data:`ASKED`. The state machine of this process answers them when it applies the transaction. So the other nodes do no work
for these commands, and neither does a node that applies its log again after a restart.

``WATCH`` is a value in the log, too. From then on, all state machines count the changes of the watched keys. The
version of a key is a part of the transaction, and each node compares it with the version in its state.
"""

import os
from collections.abc import Mapping, Sequence
from typing import Final
from weakref import WeakValueDictionary

from paxos.kv.resp_replies import MAX_ANSWER_BYTES, ErrorReply, Local, Reply, size_of, too_large
from paxos.kv.values import POPS, READ_ONLY, encode_exec

#: A version that no watched key has.
NO_VERSION: Final = 0


class Transaction:
    """Commands that the state machine executes together.

    ``whole``: the transaction was made with ``EXEC``. It gets one reply with the replies of all commands. The memory
    limit refuses all of its commands or none. Otherwise each command of the pipeline gets its own reply.

    ``watched`` maps keys to versions. ``encode`` reads this mapping late, because an earlier ``WATCH`` may still
    change it.
    """

    __slots__ = ("__weakref__", "_answer", "_entries", "commands", "size", "watched", "whole")

    def __init__(self, entries: Sequence[bytes | Local], size: int, watched: Mapping[bytes, int] | None = None) -> None:
        self._entries = entries
        self.commands = [entry for entry in entries if isinstance(entry, bytes)]
        self.size = size
        self.whole = watched is not None
        self.watched = watched or {}
        self._answer: Reply = ErrorReply("UNKNOWN this node has not executed the commands itself")

    @property
    def reads(self) -> bool:
        """Whether all commands only read. The transaction is then a query."""
        return all(command[1] in READ_ONLY for command in self.commands)

    def encode(self) -> bytes:
        """Returns the value for the log, and prepares this process to answer the commands that read."""
        token = os.urandom(16)
        ASKED[token] = self
        writes = [b"" if command[1] in READ_ONLY else command for command in self.commands]
        return encode_exec(token, self.whole, self.watched, writes)

    def take_answer(self, answer: Reply) -> None:
        """Stores the answer of the state machine: a list with a reply for each command, or one reply for all commands."""
        self._answer = answer

    def replies(self, outcome: object) -> list[object]:
        """Returns the replies for the client. ``outcome``: None if the node has executed the transaction, or an
        error."""
        answer = self._answer if outcome is None else outcome
        if not isinstance(answer, list):
            return [answer] * (1 if self.whole else len(self.commands))
        if not self.whole:
            return answer
        answers = iter(answer)
        replies = [next(answers) if isinstance(entry, bytes) else entry.reply for entry in self._entries]
        left = MAX_ANSWER_BYTES - size_of([None] * len(replies))  # the array and its errors need space, too
        pops = [isinstance(entry, bytes) and entry[1] in POPS for entry in self._entries]
        for at in sorted(range(len(replies)), key=lambda at: not pops[at]):  # pops first: they cannot be read again
            size = size_of(replies[at])
            if size > left:
                replies[at] = too_large(size, " for all answers of a transaction. The transaction was executed")
            else:
                left -= size
        return [replies]


#: Pending transactions of this process, by token. The references are weak, because the waiting server owns each transaction.
ASKED: Final[WeakValueDictionary[bytes, Transaction]] = WeakValueDictionary()
