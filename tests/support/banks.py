"""Three releases of one state machine, for tests of versions."""

from __future__ import annotations

from typing import Annotated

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

    versions = (1, 2)
    fees: Annotated[int, paxos.Since(2)]

    def __init__(self) -> None:
        super().__init__()
        self.fees = 0

    @paxos.command
    def deposit(self, amount: int) -> int:
        fee = 1 if self.paxos.version >= 2 else 0
        self.fees += fee
        self.total += amount - fee
        return self.total

    @paxos.command(since=2)
    def collect(self) -> int:
        fees, self.fees = self.fees, 0
        return fees


class OnlyFeeBank(FeeBank):
    versions = (2,)
