"""A small typed state machine for the tests of clients. Its command and its queries can be made to fail."""

import paxos


class Till(paxos.Replicated):
    total: int = 0

    @paxos.command(raises=ValueError)
    def add(self, amount: int) -> int:
        if amount < 0:
            raise ValueError(amount)
        self.total += amount
        return self.total

    @paxos.query
    def share(self, parts: int) -> int:
        return self.total // parts

    @paxos.query
    def filler(self, size: int) -> bytes:
        return bytes(size)
