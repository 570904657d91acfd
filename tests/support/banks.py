"""Two releases of one state machine, for tests of versions."""

import paxos


class Bank(paxos.Replicated):
    total: int

    def __init__(self) -> None:
        self.total = 0

    @paxos.command
    def deposit(self, amount: int) -> int:
        self.total += amount
        return self.total

    @paxos.query
    def balance(self) -> int:
        return self.total


class FeeBank(Bank):
    """In version 2, each deposit costs 1."""

    fees: int = 0

    @paxos.command
    def deposit(self, amount: int) -> int:
        self.fees += 1
        self.total += amount - 1
        return self.total

    @paxos.command
    def collect(self) -> int:
        fees, self.fees = self.fees, 0
        return fees
