"""A node for tests/node/test_pythons.py. Its state has the values whose text or names depend on the version of Python."""

import contextlib
import dataclasses
import decimal
import http
import ipaddress
import json
import math
import pathlib
import random
import re
import sys
from collections import Counter, defaultdict, deque
from fractions import Fraction
from typing import Any, Literal, NamedTuple, TypedDict

import attrs
import pydantic

import paxos
import paxos.sql
from paxos.sql.session import disconnect
from process_cluster import DEADLINE, wait_until


class Point(NamedTuple):
    x: float
    y: float = 0.1


class Note(TypedDict, total=False):
    text: str | None


class Customer(pydantic.BaseModel):
    name: str
    address: ipaddress.IPv6Address = ipaddress.IPv6Address("::ffff:1.2.3.4")


@attrs.define
class Line:
    price: decimal.Decimal
    share: Fraction = Fraction(1, 3)


@dataclasses.dataclass(slots=True)
class Order:
    customer: Customer
    lines: list[Line]
    place: Point | None
    note: Note
    path: pathlib.PurePosixPath
    mode: Literal["fast", "cheap"] = "fast"
    status: http.HTTPStatus = http.HTTPStatus.UNPROCESSABLE_ENTITY


@dataclasses.dataclass
class Traffic:
    tags: set[str]
    visits: defaultdict[str, Counter[str]]
    times: deque[float]
    rng: random.Random


class Shop(paxos.Replicated):
    orders: paxos.Table[int, Order]
    traffic: paxos.Table[str, Traffic]

    def __init__(self) -> None:
        self.traffic["all"] = Traffic(set(), defaultdict(Counter), deque(maxlen=5), random.Random(1))

    @paxos.command
    def place(self, order: Order, tags: set[str]) -> tuple[int, Order, set[str], list[http.HTTPStatus], float]:
        self.orders[len(self.orders)] = order
        traffic = self.traffic["all"]
        traffic.tags |= tags
        traffic.visits[order.customer.name].update(tags)
        traffic.times.append(self.paxos.now)
        statuses = [*map(http.HTTPStatus, (200, 413, 414, 416, 422))]
        return len(self.orders), order, set(tags), statuses, math.fsum(traffic.rng.random() for _ in range(10))

    @paxos.command(raises=(re.error, ZeroDivisionError))
    def fail(self, pattern: str) -> float:
        return 1.0 / re.compile(pattern).groups

    @paxos.query
    def summary(self) -> Any:
        return len(self.orders), self.digest()


def work(node: paxos.SyncNode, address: str, name: str) -> int:
    """Writes to the shop and to the database. Returns the number of the order with the key ``name``."""
    order = Order(
        Customer(name=name), [Line(decimal.Decimal("1E+3"))], Point(1e22), {"text": "é"}, pathlib.PurePosixPath("a/b")
    )
    tags = {f"{name} {each}" for each in range(20)}
    with paxos.connect_sync(address, timeout=DEADLINE) as client:
        number, *rest, _ = client.execute(Shop.place(order, tags), key=name, timeout=DEADLINE)
    assert rest == [order, tags, [200, 413, 414, 416, 422]], rest
    for pattern, error in (("(", re.error), ("", ZeroDivisionError)):
        with contextlib.suppress(error):
            raise AssertionError(node.execute(Shop.fail(pattern), timeout=DEADLINE))
    with contextlib.closing(paxos.sql.connect(address, "db", timeout=DEADLINE, lock_timeout=500)) as db, db:
        db.execute("create table if not exists names (name text primary key, data blob)")
        db.execute("insert or replace into names values (?, randomblob(9000))", [name])
    disconnect()  # gives the turn back before the test kills this process
    return number


def compared(node: paxos.SyncNode, address: str) -> object:
    """Waits until the log has the checksums of all results and of the state. Returns the state and the database in short."""
    summary = node.read(Shop.summary(), timeout=DEADLINE)
    results = node._runtime.first.applier.machines.results
    wait_until(lambda: not results.unrecorded or node.status().alarms.get("diverged"), "the log has the checksums")
    assert not node.status().alarms.get("diverged")
    assert results.tally.known
    with contextlib.closing(paxos.sql.connect(address, "db", timeout=DEADLINE)) as db:
        assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
        return summary, db.execute("select name, hex(substr(data, -8)) from names order by name").fetchall()


def main(directory: str, node_id: str, cluster: str) -> None:
    """Evaluates each line of stdin, and prints its value as JSON."""
    book = {int(id_): address for id_, address in json.loads(cluster).items()}
    with paxos.SyncNode.open(
        f"{directory}/{node_id}", node_id=int(node_id), cluster=book, state_machine=Shop, kinds={"sql": paxos.sql.Database},
        serve=f"unix:{directory}/s{node_id}", election_timeout=1.5,
    ) as node:  # fmt: skip
        for line in sys.stdin:
            print(json.dumps(eval(line, globals() | {"node": node}), default=repr), flush=True)
