"""A bank with typed commands."""

from dataclasses import dataclass

import paxos


class Poor(Exception):
    def __init__(self, missing: int) -> None:
        super().__init__(missing)
        self.missing = missing


class VeryPoor(Poor):
    """Less than nothing."""


@dataclass(frozen=True)
class Entry:
    account: str
    amount: int


class Bank(paxos.Replicated):
    accounts: paxos.Table[str, int]
    entries: paxos.Table[int, Entry]
    frozen: paxos.Table[str, None]
    last: Entry | None = None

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
        self.entries[len(self.entries)] = self.last
        if account in self.frozen:
            del self.frozen[account]
        else:
            self.frozen[account] = None
        return self.last

    @paxos.command
    def odd(self, *, what: str) -> object:
        return {"function": len, "generator": (i for i in range(3))}[what]

    @paxos.query
    def balance(self, account: str) -> int:
        return self.accounts.get(account, 0)

    @paxos.query
    def all(self) -> dict[str, int]:
        return dict(self.accounts)
