"""A bank with typed commands."""

from __future__ import annotations

from dataclasses import dataclass

import paxos


class Poor(Exception):
    def __init__(self, missing: int) -> None:
        super().__init__(missing)
        self.missing = missing


class VeryPoor(Poor):
    """Less than nothing."""


@dataclass
class Entry:
    account: str
    amount: int


class Bank(paxos.Replicated):
    accounts: dict[str, int]
    entries: list[Entry]
    frozen: paxos.OrderedSet[str]
    last: Entry | None

    def __init__(self) -> None:
        self.accounts = {}
        self.entries = []
        self.frozen = paxos.OrderedSet()
        self.last = None

    @paxos.command(raises=Poor)
    def transfer(self, source: str, target: str, amount: int = 1) -> int:
        """Moves money."""
        if self.balance(source) < amount:
            raise (VeryPoor if amount > 500 else Poor)(amount - self.balance(source))
        self.deposit(source, -amount)
        self.deposit(target, amount)
        return self.balance(source)

    @paxos.command
    def deposit(self, account: str, amount: int) -> Entry:
        self.accounts[account] = self.balance(account) + amount
        self.last = Entry(account, amount)
        self.entries.append(self.last)
        self.frozen ^= {account}
        return self.last

    @paxos.command
    def odd(self, *, what: str) -> object:
        return {"function": len, "generator": (i for i in range(3))}[what]

    @paxos.query
    def balance(self, account: str) -> int:
        return self.accounts.get(account, 0)

    @paxos.query
    def all(self) -> dict[str, int]:
        return self.accounts
