"""The first release of the user's classes. ``machines.make_releases`` derives the second one from this text.

The commands use the real clock and real chance. So a call that runs twice has two different outcomes.
Only some queries may run in a worker, so the others still cover the way to the node.
"""

import os
import random
import secrets
import time
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from uuid import UUID, uuid4

import paxos

#: The texts that a query has found, by their keys, and the process that has run it.
type Found = tuple[dict[int, str], int]


class Undone(Exception):
    """Its arguments are the texts before the command."""


class Shown(Exception):
    """The exception of a query. Its arguments are a ``Found``."""


@dataclass(frozen=True)
class Ticket:
    """It differs in each run of a call."""

    id: UUID
    time: datetime
    letters: str


def finish(kind: str, before: list[str]) -> Ticket:
    """Ends a command that has changed its rows. After an exception, the transaction must take the changes back."""
    if kind == "undo":
        raise Undone(*before)
    if kind.startswith("slow"):  # a few of them take longer than one write set may
        time.sleep(0.02)
    if kind == "long":  # the interruption comes up to 0.7 s after the limit
        for _ in range(random.randint(3, 60)):
            time.sleep(0.02)
    elif secrets.randbelow(8) == 0:
        raise random.choice([OSError, PermissionError, MemoryError])("bad luck")
    return Ticket(uuid4(), datetime.now(UTC), "".join(set("abcdef")))


def scanned(rows: Iterable[tuple[tuple[int, int], Iterable[str]]], how: str) -> Found:
    texts = dict.fromkeys(range(4), "")
    for (_, key), row in rows:
        texts[key] = "".join(row)
        if how == "long scan":  # so writes, kills and freezes meet a pinned version
            time.sleep(0.005)
    if how == "exception":
        raise Shown(texts, os.getpid())
    return texts, os.getpid()


class Objects(paxos.Replicated):
    """Replaces its rows. ``Tables`` changes them in place."""

    lists: paxos.Table[tuple[int, int], str]
    tickets: paxos.Table[str, Ticket]

    @paxos.command(raises=Undone)
    def append(self, part: int, keys: list[int], item: str, kind: str) -> tuple[list[str], Ticket]:
        before = self.get(part)
        for key in keys:
            self.lists[part, key] = self.lists.get((part, key), "") + item
        self.tickets[item] = finish(kind, before)
        return self.get(part), self.tickets[item]

    @paxos.query
    def get(self, part: int) -> list[str]:
        return [self.lists.get((part, key), "") for key in range(4)]

    @paxos.query
    def ticket(self, item: str) -> Ticket | None:
        return self.tickets.get(item)

    @paxos.query(local=True)
    def one(self, part: int, key: int) -> Found:
        return {key: "".join(self.lists.get((part, key), ""))}, os.getpid()

    @paxos.query(local=True)
    def scan(self, part: int, how: str) -> Found:
        return scanned(self.lists.items(prefix=(part,)), how)


class Tables(paxos.Replicated):
    time_limit = 0.1
    lists: paxos.Table[tuple[int, int], list[str]]
    tickets: paxos.Table[str, Ticket]

    @paxos.command(raises=Undone)
    def append(self, part: int, keys: list[int], item: str, kind: str) -> tuple[list[str], Ticket]:
        before = self.get(part)
        for key in keys:
            self.lists.setdefault((part, key), []).append(item)
        self.tickets[item] = finish(kind, before)
        return self.get(part), self.tickets[item]

    @paxos.query
    def get(self, part: int) -> list[str]:
        return ["".join(self.lists.get((part, key), [])) for key in range(4)]

    @paxos.query
    def ticket(self, item: str) -> Ticket | None:
        return self.tickets.get(item)

    @paxos.query(local=True)
    def one(self, part: int, key: int) -> Found:
        return {key: "".join(self.lists.get((part, key), ""))}, os.getpid()

    @paxos.query(local=True)
    def scan(self, part: int, how: str) -> Found:
        return scanned(self.lists.items(prefix=(part,)), how)
