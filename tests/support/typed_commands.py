"""A bank with typed commands.

`make lint` gives this file to the type checker. Each `type: ignore` is a mistake that it must find, because it refuses the
needless ones.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, assert_type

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


async def types(node: paxos.Node, threads: paxos.SyncNode) -> None:
    """Only the type checker reads this."""
    assert_type(await node.propose(Bank.transfer("a", "b", amount=3)), int)
    assert_type(await node.propose_many([Bank.deposit("a", 3)]), list[Entry])
    assert_type(await node.read(Bank.all(), consistency="stale"), dict[str, int])
    assert_type(threads.propose(Bank.transfer("a", "b")), int)
    assert_type(threads.read(Bank.balance("a")), int)
    assert_type(Bank().transfer("a", "b"), int)
    Bank.transfer("a", "b", "3")  # type: ignore[arg-type]
    Bank().transfer("a")  # type: ignore[call-arg]
    node.propose(Bank.balance("a"))  # type: ignore[call-overload]


def only_for_the_type_checker(client: paxos.SyncClient, node: paxos.Node) -> None:
    """The classes for threads are derived, and must keep the keywords and the types of results."""
    assert_type(client.propose(b"x"), Any)
    assert_type(client.read(("any", "object")), Any)
    assert_type(client.execute_many([b"x"], timeout=1), list[Any])
    assert_type(client.create_group("a", kind="b"), paxos.SyncGroup)
    assert_type(client.admin.remove(3, force=True), paxos.Members)
    assert_type(next(client.leaders()), paxos.Leader | None)
    assert_type(node.propose(b"x").result(), Any)
    assert_type(node.read(("any", "object")).result(), Any)
    client.execute(b"x", kye="k")  # type: ignore[call-overload]


class Journal(paxos.Replicated):
    entries: paxos.Table[int, Entry]
    by_account = paxos.Index[Entry]("entries", "account")

    def use_index(self) -> None:
        assert_type(list(self.by_account.values(prefix=("ada",), after=None)), list[Entry])
        assert_type(self.by_account.get(("ada", 1)), Entry | None)
        self.by_account["ada", 1] = Entry("ada", 1)  # type: ignore[arg-type]
