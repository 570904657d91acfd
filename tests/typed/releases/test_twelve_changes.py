"""A shop goes through twelve usual changes of its schema, as change-your-code.md teaches them.

A caller writes all the time, and keeps the same facts in plain dicts. It is a client, or it runs in the nodes with their classes.
Each release is rolled in, out and in again. No call may fail, and after each restart the shop must report what the dicts have.
Only a caller that is newer than the leader may get no result, because that would lack a stored value.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest

import paxos
from marks import nightly
from paxos.testing import SimCluster
from releases import roll
from tests.support.two_releases import module

FIRST = """
from itertools import islice

def id_of(number):
    return uuid.uuid5(uuid.NAMESPACE_OID, str(number))

class Status(enum.StrEnum):
    NEW = "new"
    ON_HOLD = "on hold"
    PAID = "paid"

class Customer(pydantic.BaseModel):
    name: str
    email: str
    phone: str | None = None
    visits: int = 0

class Order(pydantic.BaseModel):
    customer: int
    cents: int
    status: Status = Status.NEW
    address: str = ""
    note: str | None = None

class Store(paxos.Replicated):
    customers: paxos.Table[int, Customer]
    orders: paxos.Table[int, Order]
    archive: paxos.Table[int, Order]
    by_customer = paxos.Index[Order]("orders", "customer")

    def find(self, who):
        return self.customers[who]

    def save(self, who, person):
        self.customers[who] = person
        return person

    def count_paid(self, who):
        return sum(order.status is Status.PAID for _, order, _ in self.all_orders() if order.customer == who)

    def all_orders(self):
        rows = {key: (order, False) for key, order in self.orders.items()}
        rows |= {key: (order, True) for key, order in self.archive.items()}
        return [(key, *row) for key, row in rows.items()]

    @paxos.command
    def register(self, who: int, name: str, email: str, tel: str | None) -> Customer:
        return self.save(who, Customer(name=name, email=email, phone=tel))

    @paxos.command
    def visit(self, who: int, name: str) -> Customer:
        person = self.find(who)
        person.name = name
        person.visits += 1
        return self.save(who, person)

    @paxos.command
    def place(self, key: int, who: int, amount: int, status: Status, road: str, text: str | None) -> Order:
        person = self.find(who)
        self.orders[key] = Order(customer=who, cents=amount, address=road, status=status, note=text)
        self.save(who, person)  # has ordered
        return self.orders[key]

    @paxos.command
    def reprice(self, key: int, amount: int) -> None:
        self.orders[key].cents = amount

    @paxos.command
    def finish(self, key: int) -> None:
        self.archive[key] = self.orders.pop(key)

    @paxos.query
    def report(self) -> tuple[dict[int, Any], dict[int, Any]]:
        people = {
            who: {"name": person.name, "email": person.email, "tel": person.phone, "seen": person.visits,
                  "paid": self.count_paid(who)}
            for who, person in self.customers.items()
        }
        return people, {
            key: {"who": order.customer, "amount": order.cents, "status": order.status.value, "road": order.address,
                  "text": order.note, "done": done}
            for key, order, done in self.all_orders()
        }
"""
FILL = """
    @paxos.command
    def fill_{table}(self, after: Any) -> Any:
        key = None
        for key, row in islice(self.{table}.items(after=after), 25):
            {statement}
        return key
"""
Facts = dict[int, dict[str, Any]]


@dataclass
class Release:
    edits: dict[str, str] = field(default_factory=dict)  # replacements in the text of the previous release
    fills: dict[str, str] = field(default_factory=dict)  # for a table, what the loop does with each ``key`` and ``row``
    corrects: Callable[[Facts, Facts], None] | None = None  # what the loop changes in the people and the orders


def declare(name: str, line: str) -> dict[str, str]:
    head = f"class {name}({'paxos.Replicated' if name == 'Store' else 'pydantic.BaseModel'}):"
    return {head: f"{head}\n    {line}"}


def decorate(name: str, decorator: str) -> dict[str, str]:
    return {f"class {name}(": f"@paxos.{decorator}\nclass {name}("}


def before(statement: str, new: str) -> dict[str, str]:
    return {statement: f"{new}\n        {statement}"}


def delete(*texts: str) -> dict[str, str]:
    return dict.fromkeys(texts, "")


CHANGES = {
    "rename a field": [Release({"note": "remark"} | decorate("Order", "stored_as(remark='note')"))],
    # Each release has a module of another name.
    "rename a table and a module": [Release({"archive": "closed"} | decorate("Store", "stored_as(closed='archive')"))],
    "rename a class": [Release({"Customer": "Client"} | decorate("Client", "stored_as('Customer')"))],
    "split a name": [
        Release(
            declare("Client", "first: str | None = None; last: str | None = None")
            | {"name=name, ": "name=name, first=name.split()[0], last=name.split()[1], "}
            | before("person.name = name", "person.first, person.last = name.split()"),
            {"customers": "row.first, row.last = row.name.split()"},
        ),
        Release(
            {"first: str | None = None; last: str | None = None": "first: str; last: str"}
            | {"    name: str": "    name: str = ''", "person.name,": "f'{person.first} {person.last}',"}
        ),
        Release(delete("name: str = ''", "name=name, ", "person.name = name") | decorate("Client", "retired('name')")),
    ],
    "merge two tables": [
        Release(
            declare("Order", "archived: bool = False")
            | {"self.orders.pop(key)": "self.orders[key].model_copy(); self.orders[key].archived = True"},
            {"closed": "self.orders[key] = row.model_copy(update={'archived': True})"},
        ),
        Release(
            {"(order, False)": "(order, order.archived)"}
            | delete("rows |= {key: (order, True) for key, order in self.closed.items()}")
        ),
        Release(
            delete("closed: paxos.Table[int, Order]", "self.closed[key] = self.orders[key].model_copy(); ")
            | {"stored_as(closed='archive')": "retired('archive')"}
        ),
    ],
    "move a field to another table": [
        Release(
            declare("Client", "street: str | None = None")
            | before("self.save(who, person)  # has ordered", "person.street = road")
            | {"email=email": "email=email, street=''"},
            {"customers": "row.street = next((each.address for each in self.by_customer.values(prefix=(key,))), '')"},
        ),
        Release({"street: str | None = None": "street: str", "order.address": "self.find(order.customer).street"}),
        Release(delete('address: str = ""', "address=road, ") | decorate("Order", "retired('address')")),
    ],
    "cents become a Decimal": [
        Release(
            declare("Order", "total: Decimal | None = None")
            | {"cents=amount, ": "cents=amount, total=Decimal(amount) / 100, "}
            | before("self.orders[key].cents = amount", "self.orders[key].total = Decimal(amount) / 100"),
            {"orders": "row.total = Decimal(row.cents) / 100"},
        ),
        Release(
            {"Decimal | None = None": "Decimal", "cents: int": "cents: int = 0", "order.cents": "order.total * 100"}
        ),
        Release(
            delete("cents: int = 0", "cents=amount, ", "self.orders[key].cents = amount")
            | {"retired('address'": "retired('address', 'cents'"}
        ),
    ],
    "an optional field becomes required": [
        Release(
            {"phone=tel": "phone=tel or ''"},
            {"customers": "row.phone = row.phone or ''"},
            lambda people, _: people[0].update(tel=""),
        ),
        Release({"phone: str | None = None": "phone: str"}),
    ],
    "a key becomes a UUID": [
        Release(
            declare("Store", "clients: paxos.Table[uuid.UUID, Client]")
            | declare("Client", "number: int | None = None")
            | declare("Order", "client: uuid.UUID | None = None")
            | before("self.customers[who] = person", "self.clients[id_of(who)] = person.model_copy()")
            | {"email=email": "email=email, number=who", "customer=who, ": "customer=who, client=id_of(who), "},
            {"customers": "row.number = key; self.save(key, row)", "orders": "row.client = id_of(row.customer)"},
        ),
        Release(
            {
                "number: int | None = None": "number: int",
                "uuid.UUID | None = None": "uuid.UUID",
                "customer: int": "customer: int = 0",
                '"orders", "customer"': '"orders", "client"',
                "return self.customers[who]": "return self.clients[id_of(who)]",
                "self.customers.items()": "[(each.number, each) for each in self.clients.values()]",
                "order.customer == who": "order.client == id_of(who)",
                "order.customer": "self.clients[order.client].number",
            }
        ),
        Release(
            delete(
                "customers: paxos.Table[int, Client]",
                "self.customers[who] = person",
                "customer: int = 0",
                "customer=who, ",
            )
            | {
                "retired('archive'": "retired('archive', 'customers'",
                "retired('address'": "retired('customer', 'address'",
            }
        ),
    ],
    "remove an enum member": [
        Release(
            fills={"orders": "if row.status is Status.ON_HOLD: row.status = Status.NEW"},
            corrects=lambda _, orders: orders[0].update(status="new"),
        ),
        Release(delete('ON_HOLD = "on hold"')),
    ],
    "a unique index over duplicates": [
        Release(
            fills={"clients": "if row.number == 1: row.email = '1@example.org'"},
            corrects=lambda people, _: people[1].update(email="1@example.org"),
        ),
        Release(declare("Store", "by_email = paxos.Index[Client]('clients', 'email', unique=True)")),
    ],
    "a backfill from another table, and a rename": [
        Release(
            declare("Client", "paid: int | None = None")
            | {"visits": "calls", "stored_as('Customer'": "stored_as('Customer', calls='visits'"}
            | {"email=email": "email=email, paid=0"}
            | before(
                "self.save(who, person)  # has ordered", "person.paid = (person.paid or 0) + (status is Status.PAID)"
            ),
            {
                "clients": "row.paid = sum(each.status is Status.PAID for each in self.by_customer.values(prefix=(key,)))"
            },
        ),
        Release({"paid: int | None = None": "paid: int", "self.count_paid(who)": "person.paid"}),
    ],
}


class Caller:
    """Makes calls, and keeps the facts that it has written. ``code`` is the release of the client, if there is one."""

    def __init__(self, cluster: SimCluster, client: paxos.Client | None, code: dict[str, Any]) -> None:
        self.cluster, self.client, self.code = cluster, client, code
        self.ready = dict.fromkeys((1, 2, 3), code)  # the nodes that get requests, with their releases
        self.people: Facts = {}
        self.orders: Facts = {}
        self.calls = 0
        self.withdrawn: dict[str, Any] | None = None  # the release that is being taken back
        self._turn = asyncio.Lock()  # no write is on its way during a comparison

    def places(self) -> list[tuple[Any, dict[str, Any]]]:
        if self.client is not None:
            return [(self.client, self.code)]
        return [(self.cluster.node(node), code) for node, code in self.ready.items()]

    async def call(self, command: str, *arguments: Any) -> Any:
        self.calls += 1
        group, code = self.cluster.random.choice(self.places())
        if command == "place":
            arguments = *arguments[:3], code["Status"](arguments[3]), *arguments[4:]
        key = self.cluster.random.choice([None, str(self.calls)])
        try:
            return await group.execute(getattr(code["Store"], command)(*arguments), key=key, timeout=60)
        except paxos.Applied as error:
            if code is not self.withdrawn or "the node's class lacks that field" not in str(error):
                raise
            return None

    async def register(self, email: str, tel: str | None) -> None:
        who = len(self.people)
        assert (await self.call("register", who, "Ada Byron", email, tel)).email == email
        self.people[who] = {"name": "Ada Byron", "email": email, "tel": tel, "seen": 0, "paid": 0}

    async def place(self, who: int, status: str) -> None:
        key, amount, road, text = len(self.orders), self.calls, f"Road {who}", f"call {self.calls}"
        assert (await self.call("place", key, who, amount, status, road, text)).status == status
        self.orders[key] = {"who": who, "amount": amount, "status": status, "road": road, "text": text, "done": False}
        self.people[who]["paid"] += status == "paid"

    async def write(self) -> None:
        choice, number = self.cluster.random.choice, self.calls
        who, luck = choice(list(self.people)), self.cluster.random.random()
        unfinished = [key for key, order in self.orders.items() if not order["done"]]
        if luck < 0.003:
            await self.register(f"{len(self.people)}@example.org", str(number))
        elif luck < 0.04 or not unfinished:
            await self.place(who, choice(["new", "paid"]))
        elif luck < 0.06:
            await self.call("finish", key := choice(unfinished))
            self.orders[key]["done"] = True
        elif luck < 0.6:
            await self.call("reprice", key := choice(unfinished), number)
            self.orders[key]["amount"] = number
        else:
            await self.call("visit", who, name := f"Ada {number}")
            self.people[who].update(name=name, seen=self.people[who]["seen"] + 1)

    async def keep_writing(self) -> None:
        while True:
            async with self._turn:
                await self.write()
            await self.cluster.sleep(0.05)

    async def compare(self, step: str) -> None:
        async with self._turn:
            for _ in range(5):
                await self.write()
            for group, code in self.places():
                assert await group.read(code["Store"].report(), timeout=60) == (self.people, self.orders), step

    async def restart_nodes(self, code: dict[str, Any], step: str) -> None:
        for node in self.cluster.random.sample([1, 2, 3], 3):
            async with self._turn:  # a load balancer lets the requests of a process end before it stops
                del self.ready[node]
            await self.cluster.sleep(self.cluster.random.uniform(0, 0.06))
            if self.cluster.random.random() < 0.5:  # otherwise it is killed
                await self.cluster.node(node).close()
            await roll(self.cluster, code["Store"], nodes=[node])
            self.ready[node] = code
            await self.compare(f"{step}, at node {node}")


async def deploy(caller: Caller, release: Release, code: dict[str, Any], title: str) -> None:
    await caller.restart_nodes(code, title)
    caller.code = code
    for table in release.fills:
        after = None
        while (after := await caller.call(f"fill_{table}", after)) is not None:
            await caller.cluster.sleep(0.05)
    if release.corrects:
        release.corrects(caller.people, caller.orders)
    await caller.compare(f"{title}: new caller, after the loop")


async def take_back(caller: Caller, previous: dict[str, Any], title: str) -> None:
    caller.withdrawn = caller.code
    await caller.restart_nodes(previous, f"{title}: back")
    caller.code = previous
    await caller.compare(f"{title}: old caller, with the previous release")
    caller.withdrawn = None


async def deploy_all(caller: Caller) -> None:
    text = FIRST
    for title, releases in CHANGES.items():
        for number, release in enumerate(releases, 1):
            for old, new in release.edits.items():
                assert old in text
                text = text.replace(old, new)
            loops = "".join(FILL.format(table=table, statement=each) for table, each in release.fills.items())
            previous, code, step = caller.code, module(text + loops), f"{title}, release {number}"
            await deploy(caller, release, code, step)
            await take_back(caller, previous, step)
            await deploy(caller, release, code, f"{step}, again")


@pytest.mark.long
@pytest.mark.parametrize("callers", ["client", *nightly("embedded")])
def test_twelve_changes_lose_no_value_and_fail_no_call(callers: str) -> None:
    first = module(FIRST)

    async def story() -> None:
        caller = Caller(cluster, await cluster.connect(timeout=60) if callers == "client" else None, first)
        # Later releases must correct the missing phone, the shared e-mail address and the order on hold.
        await caller.register("0@example.org", None)
        await caller.register("0@example.org", "1")
        await caller.place(0, "on hold")
        async with asyncio.TaskGroup() as tasks:
            load = tasks.create_task(caller.keep_writing())
            await deploy_all(caller)
            load.cancel()
        if caller.client is not None:
            await caller.client.close()

    with SimCluster(first["Store"], nodes=3, limit=3000, tuning=paxos.Tuning(checkpoint_instances=100)) as cluster:
        cluster.run(story())
