"""A class with local queries, for nodes of ``paxos run`` and their workers. Some break their promise, to show where they run."""

import decimal
import os
import signal
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import islice
from typing import ClassVar

import paxos
from paxos.recipes import Counter, Dict

TENANT = ContextVar("tenant", default="nobody")
if "WORDS_PRECISION" in os.environ:
    decimal.getcontext().prec = int(os.environ["WORDS_PRECISION"])


@dataclass
class Word:
    rank: int
    text: str = ""


class Missing(Exception):
    pass


class Words(Counter, Dict[str]):
    local_queries = True
    time_limit: ClassVar[float | None] = 1.0
    words: paxos.Table[str, Word]
    by_rank = paxos.Index[Word]("words", "rank")
    changes: int = 0

    @paxos.command
    def change(self, new: dict[str, Word], gone: tuple[str, ...] = (), clears: bool = False) -> int:
        if clears:
            self.words.clear()
        self.words.update(new)
        for start in gone:
            for key in list(islice(self.words.keys(start=start), 20)):
                del self.words[key]
        self.changes += 1
        return self.changes

    @paxos.query
    def look(self, key: str, rank: int, reverse: bool) -> tuple[int, int, Word | None, list[str], list[Word]]:
        keys = [*islice(self.words.keys(start=key, reverse=reverse), 9), *self.words.keys(prefix=key[:-1])]
        ranked = islice(self.by_rank.values(start=(rank,), reverse=reverse), 9)
        return self.changes, len(self.words) + len(self.by_rank), self.words.get(key), keys, list(ranked)

    @paxos.query
    def rank(self, key: str) -> int:
        if key not in self.words:
            raise Missing(key)
        return self.words[key].rank

    @paxos.query
    def all_keys(self) -> Iterator[str]:
        yield from self.words

    @paxos.query
    def assign(self) -> None:
        self.changes = -1

    @paxos.query
    def surroundings(self) -> tuple[decimal.Decimal, str]:
        return decimal.Decimal(1) / 3, TENANT.get()

    @paxos.around
    def adopt_tenant(self, name: str, context: dict[str, str]) -> Iterator[None]:
        if context:
            TENANT.set(f"{context['tenant']} in {os.getpid()}")
        yield

    @paxos.query
    def times(self) -> tuple[float, float, int]:
        return self.paxos.steady, self.paxos.now, os.getpid()

    @paxos.query
    def process(self) -> int:
        return os.getpid()

    @paxos.query(local=False)
    def process_of_node(self) -> int:
        return os.getpid()

    @paxos.query
    def spin(self) -> None:
        while True:
            pass

    @paxos.query
    def get_signal(self, process: int) -> None:
        if os.getpid() == process:
            signal.raise_signal(signal.SIGUSR1)
