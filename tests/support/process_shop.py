"""Three releases around a backfill, for nodes in processes of their own."""

import os

import paxos

#: The backfill ends its process at this key, and with this status.
DEADLY = 13


class Old(paxos.Replicated):
    local_queries = True
    euros: paxos.Table[int, int]

    @paxos.command
    def put(self, prices: dict[int, int]) -> None:
        self.euros.update(prices)

    @paxos.command
    def remove(self, key: int) -> None:
        del self.euros[key]


class WithCents(Old):
    cents: paxos.Table[int, int]

    @paxos.query
    def all_cents(self) -> dict[int, int]:
        return dict(self.cents)

    @paxos.query
    def process_and_cents(self) -> tuple[int, dict[int, int]]:
        return os.getpid(), dict(self.cents)


class Filling(WithCents):
    @paxos.backfill("euros")
    def fill_cents(self, key: int, euros: int) -> None:
        if key == DEADLY:
            os._exit(DEADLY)
        self.cents[key] = 100 * euros


class Relying(WithCents):
    fill_cents = paxos.filled()
