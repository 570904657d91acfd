"""The class of the tenants in ``test_growth.py``."""

import hashlib

import paxos


class Tenant(paxos.Replicated):
    rows: paxos.Table[int, bytes]
    calls: int = 0

    @paxos.command
    def work(self, steps: int) -> None:
        self.calls += 1
        self.rows[self.calls % 100] = b"%d" % sum(step * step for step in range(steps))

    @paxos.command
    def fill(self, start: int, count: int) -> None:
        """Adds rows of 180 bytes, of which a third cannot be compressed."""
        for key in range(start, start + count):
            self.rows[key] = hashlib.shake_128(b"%d" % key).digest(60) + b"plain text. " * 10

    @paxos.query
    def count(self) -> int:
        return self.calls
