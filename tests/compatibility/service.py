"""The service whose directories and backups lie beside this file. ``fill`` writes its data, and ``check`` finds them again.

This module stands for the code of a user, which a new release must run unchanged. So change nothing that is here. To cover a
new feature, add a kind, and check it only in the files of the releases that have it.
"""

import enum
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, ClassVar

import pytest

import paxos
import paxos.sql
from compatibility import shop as shops
from paxos.kv import KvStateMachine
from paxos.kv import values as kv
from paxos.recipes import Counter, Dict, Lock, Queue
from process_cluster import wait_until

DEADLINE = 30.0
YEAR = 365 * 86400.0
#: The rounds of writes. A checkpoint follows the first one, so only the log has the second one.
ROUNDS = (1, 2)
DAY = datetime(2020, 2, 29, 12, tzinfo=UTC)
OPTIONS: dict[str, Any] = {
    "tuning": paxos.Tuning(segment_bytes=1 << 16, batch_bytes=1 << 15),
    "max_value": 1 << 15,
    "mirror": False,
}


class Way(enum.Enum):
    CASH = "cash"
    CARD = "card"


@dataclass(frozen=True)
class Payment:
    name: str
    amount: Decimal
    way: Way
    at: datetime


class Bank(paxos.Replicated):
    emits = Payment
    payments: paxos.Table[int, Payment]
    balances: paxos.Table[str, Decimal]
    names: frozenset[str] = frozenset()

    @paxos.command
    def pay(self, payment: Payment) -> int:
        self.payments[len(self.payments)] = payment
        self.balances[payment.name] = self.balances.get(payment.name, Decimal(0)) + payment.amount
        self.names = frozenset([*self.names, payment.name])
        self.emit(f"paid/{payment.name}", payment)
        return len(self.payments)

    @paxos.query
    def books(self) -> tuple[list[Payment], dict[str, Decimal], list[str]]:
        return [*self.payments.values()], dict(self.balances), sorted(self.names)


@dataclass
class Hold:
    until: datetime | None
    ends: int = 0


class Holds(paxos.Replicated):
    """Since format 8."""

    holds: paxos.Table[int, Hold]
    hold_ends = paxos.Expiry("holds", "until", then="release")
    #: These rows cannot end while the files are recorded, so the log and a checkpoint have a row that is set aside.
    broken: ClassVar[set[int]] = set()

    @paxos.command
    def hold(self, untils: list[datetime]) -> None:
        self.holds.update(enumerate(map(Hold, untils)))

    def release(self, key: int, hold: Hold) -> None:
        hold.ends += 1
        if key in self.broken:
            raise KeyError(key)

    @paxos.query
    def ends(self) -> list[int]:
        return [hold.ends for hold in self.holds.values()]


class Visits(paxos.Replicated):
    """Since format 8. An older cluster refuses this class."""

    visits: paxos.Table[int, int]
    earlier = paxos.filled()
    #: These rows fail while the files are recorded, so the files have the cursor of a backfill.
    broken: ClassVar[set[int]] = set()

    @paxos.command
    def add(self, rows: int) -> None:
        self.visits.update(dict.fromkeys(range(1, rows), 0))

    @paxos.backfill("visits")
    def visit(self, key: int, count: int) -> None:
        self.visits[key] = count + 1
        if key in self.broken:
            raise KeyError(key)

    @paxos.query
    def counts(self) -> set[int]:
        return {*self.visits.values()}


KINDS = {
    "bank": Bank, "counter": Counter, "dict": Dict, "kv": KvStateMachine, "lock": Lock, "queue": Queue,
    "sql": paxos.sql.Database,
}  # fmt: skip
#: Each of these groups has the kind of its name.
GROUPS = *KINDS, "shop"
#: The same for the groups that only newer files have. ``noted["later groups"]`` lists those.
LATER_KINDS = {"holds": Holds, "visits": Visits}
#: The group whose voters begin to share a lease in each round.
SHARING = {1: "counter", 2: "dict"}


@contextmanager
def running(
    directory: Path, node_id: int, cluster: dict[int, str], shop: Any, archive: Path | None = None,
    noted: dict[str, Any] | None = None, kinds: dict[str, Any] | None = None,
) -> Iterator[tuple[paxos.SyncNode, str]]:  # fmt: skip
    """Yields a node of the service, and the address at which it serves the database. ``shop`` is a class of shop.py.

    With ``noted``, the node has only the kinds of those files. With ``kinds``, it has only these.
    """
    later = {kind: each for kind, each in LATER_KINDS.items() if noted is None or kind in groups_in(noted)}
    with TemporaryDirectory() as folder:  # the path of a socket must be short
        serve = f"unix:{folder}/s"
        with paxos.SyncNode.open(
            directory, node_id=node_id, cluster=cluster, state_machine=Bank,
            kinds=kinds or KINDS | later | {"shop": shop}, serve=serve, archive=archive, **OPTIONS,
        ) as node:  # fmt: skip
            try:
                yield node, serve
            finally:
                paxos.sql.disconnect()


def banks(node: paxos.SyncNode) -> dict[str, paxos.SyncGroup]:
    return {"": node, "bank": node.group("bank")}


def payments(bank: str, number: int) -> list[Payment]:
    """The payments of a round. The first one has a key."""
    return [
        Payment(f"Zoë{bank}", Decimal(f"{number}.10"), Way.CASH, DAY),
        Payment("Ada", Decimal(-number), Way.CARD, DAY),
    ]


def rows(number: int) -> list[tuple[int, str, bytes]]:
    """The rows of a round. Some of them are larger than a page."""
    return [(100 * number + each, f"item {number}.{each}", bytes([each]) * 700 * each) for each in range(10)]


def purge(node: paxos.SyncNode) -> None:
    """Purges a new cluster, whose only kind is the counter. The other kinds come later, so the log keeps their records."""
    node.create_group("counter", kind="counter").execute(Counter.add("purged", 1), key="before the purge")
    node.admin.purge()


def fill(node: paxos.SyncNode, serve: str, shop: Any) -> dict[str, Any]:
    """Writes the data, after ``purge``. Returns what a user would have noted: cursors and tokens."""
    groups = {"counter": node.group("counter")}
    node.create_group("dropped", kind="counter").execute(Counter.add("gone", 1))
    groups |= {kind: node.create_group(kind, kind=kind) for kind in GROUPS if kind not in groups}
    node.drop_group("dropped")
    noted: dict[str, Any] = {"cursors": {}, "tokens": [], "shared leases": [*SHARING.values()], "purged": True}
    for name, bank in banks(node).items():
        bank.admin.set_key_lifetime(YEAR)  # an outage does not count, so these keys never expire in a test
        noted["cursors"][name] = bank.read(Bank.books(), with_cursor=True)[1]
    with closing(paxos.sql.connect(serve, "sql")) as db:
        db.execute("create table stock (id integer primary key, item text unique, picture blob)")
        for number in ROUNDS:
            for name, bank in banks(node).items():
                keyed, plain = payments(name, number)
                bank.execute(Bank.pay(keyed), key=f"order {number}")
                bank.execute(Bank.pay(plain))
                bank.abandon(f"given up {number}")
            groups["counter"].execute(Counter.add("visits", number))
            groups["kv"].execute(kv.encode_set(b"key %d" % number, b"value %d" % number, 0))
            Dict.on(groups["dict"]).set(f"key {number}", {"list": [number, None]}, ttl=YEAR)
            Queue.on(groups["queue"], "mail").put(("letter", number))
            noted["tokens"].append(groups["lock"].execute(Lock.acquire(f"door {number}", b"claim" + bytes(11), 3600.0)))
            shops.fill(groups["shop"], shop, number)
            groups[SHARING[number]].admin.set_lease(0.25, shared=True)
            with db:
                db.executemany("insert into stock values (?, ?, ?)", rows(number))
            if number == ROUNDS[0]:
                for group in (node, *groups.values()):
                    group.admin.checkpoint()
    _fill_holds(node.create_group("holds", kind="holds"))
    _fill_visits(node.create_group("visits", kind="visits"))
    return noted | {"later groups": [*LATER_KINDS]}


def _fill_holds(group: paxos.SyncGroup) -> None:
    Holds.broken.add(0)
    group.execute(Holds.hold([DAY, DAY, DAY.replace(year=2204)]))
    wait_until(lambda: group.read(Holds.ends()) == [0, 1, 0], "the end of a hold")
    group.admin.checkpoint()
    Holds.broken.clear()


def _fill_visits(group: paxos.SyncGroup) -> None:
    Visits.broken.add(1099)  # behind the first page
    group.execute(Visits.add(1100))
    tables = group.tables(Visits)
    tables.change(tables.to_insert("visits", 0, 0))  # the backfill begins again
    wait_until(lambda: group.read(Visits.counts()) == {0, 1}, "a page of the backfill")
    group.admin.checkpoint()


def groups_in(noted: dict[str, Any]) -> list[str]:
    return [*GROUPS, *noted.get("later groups", ())]


def check(node: paxos.SyncNode, serve: str, shop: Any, noted: dict[str, Any], *, restored: bool = False) -> None:
    """Checks that a node has all that ``fill`` has written, and that it takes new writes. Closes the node."""
    node.wait_ready(DEADLINE)
    for name, bank in banks(node).items():
        _check_bank(bank, name, noted["cursors"][name], restored)
    assert {group.name: group.kind for group in node.groups() if group.name} == {
        kind: kind for kind in groups_in(noted)
    }

    def read(kind: str, query: object) -> Any:
        return node.group(kind).read(query, timeout=DEADLINE)

    if "visits" in groups_in(noted):
        wait_until(lambda: read("visits", Visits.counts()) == {1}, "the rest of the backfill")
    if "holds" in groups_in(noted):
        wait_until(lambda: read("holds", Holds.ends()) == [1, 1, 0], "the end of the hold that was set aside")
    assert read("counter", Counter.total("visits")) == sum(ROUNDS)
    if noted.get("purged"):
        with pytest.raises(paxos.ResultNotKept):
            node.group("counter").execute(Counter.add("purged", 1), key="before the purge")
        assert read("counter", Counter.total("purged")) == 1
    assert Dict.on(node.group("dict"), timeout=DEADLINE).items() == [(f"key {n}", {"list": [n, None]}) for n in ROUNDS]
    for name in noted.get("shared leases", ()):
        status = node.group(name).status()
        assert (status.lease, status.lease_shared) == (0.25, True)
    queue = Queue.on(node.group("queue"), "mail", timeout=DEADLINE)
    for number, token in zip(ROUNDS, noted["tokens"], strict=True):
        assert read("kv", kv.encode_key(kv.OP_GET, b"key %d" % number)) == b"value %d" % number
        assert read("lock", Lock.holder(f"door {number}")) == token
        assert queue.get(DEADLINE).item == ("letter", number)
    with closing(paxos.sql.connect(serve, "sql", timeout=DEADLINE)) as db:
        assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
        assert db.execute("select * from stock order by id").fetchall() == [row for n in ROUNDS for row in rows(n)]
        with pytest.raises(sqlite3.IntegrityError), db:
            db.execute("insert into stock (item) values ('item 1.0')")
        with db:
            db.executemany("insert into stock values (?, ?, ?)", rows(3))
    shops.check(node, shop, ROUNDS)


def _check_bank(bank: paxos.SyncGroup, name: str, cursor: str, restored: bool) -> None:
    paid = [payment for number in ROUNDS for payment in payments(name, number)]
    for number in ROUNDS:
        keyed, other = payments(name, number)
        assert bank.execute(Bank.pay(keyed), key=f"order {number}") == paid.index(keyed) + 1
        with pytest.raises(paxos.KeyReused):
            bank.execute(Bank.pay(other), key=f"order {number}")
        with pytest.raises(paxos.Fenced):
            bank.execute(Bank.pay(other), key=f"given up {number}")
    balances = {f"Zoë{name}": Decimal("3.20"), "Ada": Decimal(-3)}
    assert bank.read(Bank.books(), timeout=DEADLINE) == (paid, balances, sorted(balances))
    if restored:  # a restore begins a new epoch
        with pytest.raises(paxos.EventsLost):
            bank.events(after=cursor, timeout=DEADLINE)
    with bank.events(after=None if restored else cursor, timeout=DEADLINE) as events:
        new = payments(name, 3)[0]
        assert bank.execute(Bank.pay(new), key="order 3") == len(paid) + 1
        for payment in [new] if restored else [*paid, new]:
            event = events.get(DEADLINE)
            assert (event.topic, event.value) == (f"paid/{payment.name}", payment)
