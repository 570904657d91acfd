"""A state machine with typed commands, like that of the README's example."""

import paxos

#: The loads use this many different keys.
KEYS = 100_000


class Store(paxos.Replicated):
    items: paxos.Table[int, bytes]

    @paxos.command
    def put(self, key: int, value: bytes) -> int:
        self.items[key] = value
        return len(value)

    @paxos.command
    def fail(self, key: int) -> None:
        raise KeyError(key)

    @paxos.query
    def get(self, key: int) -> bytes | None:
        return self.items.get(key)
