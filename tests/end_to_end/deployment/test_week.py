"""A week in the life of one service: bookings for tenants and a Django site, on three machines under steady load.

Each day, the operator does only what a page in docs/how-to says. Each evening, every machine must have every
acknowledged write. The seed chooses the distance, the order of the days, and the machines that are hit.
"""

import contextlib
import functools
import json
import os
import random
import shutil
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

import paxos
from process_cluster import DEADLINE, TOP, wait_until
from projects import Project, project_in
from receipts import Customer, Receipt, Sold, check, without_lost_end
from service import Computer, Machine, destroy, request, three_machines

TENANTS = ("acme", "globex")
LAST_SECONDS = 3  # the archive may lack the writes of so many seconds
#: With these settings, the light load fills segments of the log, as the load of a real week does.
SMALL_SEGMENTS = """
max_value = "128K"
tuning = { log_hold = 10, batch_bytes = "128K", segment_bytes = "256K" }
"""

FIRST_RELEASE = """
    import paxos

    class Bookings(paxos.Replicated):
        guests: paxos.Table[int, str]
        euros: int = 0

        @paxos.command
        def book(self, guest: str) -> int:
            self.guests[len(self.guests)] = guest
            self.euros += 10
            return len(self.guests)

        @paxos.query
        def accounts(self) -> tuple[list[str], int]:
            return list(self.guests.values()), self.euros
"""

#: It renames an attribute, and has coupons. Its bug: an unknown coupon raises KeyError.
SECOND_RELEASE = """
    import paxos

    PRICES = {"": 10, "friend": 5}

    @paxos.stored_as(revenue="euros")
    class Bookings(paxos.Replicated):
        guests: paxos.Table[int, str]
        revenue: int = 0

        @paxos.command
        def book(self, guest: str, coupon: str = "") -> int:
            self.guests[len(self.guests)] = guest
            self.revenue += PRICES[coupon]
            return len(self.guests)

        @paxos.query
        def accounts(self) -> tuple[list[str], int]:
            return list(self.guests.values()), self.revenue
"""

THIRD_RELEASE = SECOND_RELEASE.replace("PRICES[coupon]", "PRICES.get(coupon, 10)")


@pytest.mark.long
@pytest.mark.nightly
@pytest.mark.mounts
@pytest.mark.processes
@pytest.mark.parametrize("seed", range(int(os.environ.get("PAXOS_WEEK_SEEDS", "2"))))
def test_a_week(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    days = [a_deployment_with_a_bug, a_migration, a_lost_disk, a_full_disk, new_certificates, a_wrong_delete]
    chance.shuffle(days)
    round_trip = chance.uniform(0.01, 0.06)
    checkpoints = "checkpoint_seconds = 10" if seed % 2 else ""
    with (
        project_in(tmp_path / "source", {"booking.py": FIRST_RELEASE}) as source,
        three_machines(tmp_path, round_trip, SMALL_SEGMENTS + checkpoints) as machines,
        contextlib.ExitStack() as cleanup,
    ):
        week = Week(source, machines, chance, cleanup)
        for day in (the_launch, *days, the_loss_of_all_machines):
            print(f"===== {time.strftime('%X')} {day.__name__}")
            day(week)
            week.avoided = None
            week.evening()


def the_launch(week: Week) -> None:
    """run.md, security.md, sqlite.md and groups.md"""
    shutil.copytree(TOP / "examples" / "shop", week.source.folder / "shop")
    week.desk.run("paxos certs ../certs --nodes 1,2,3 --name shop")
    for machine in week.machines:
        week.install(machine)
        machine.start_node()
    for machine in week.machines:
        wait_until(functools.partial(request, machine.metrics_port, "GET", "/healthz"), "the node runs")
    week.some_machine().run("paxos init -c node.toml")
    for machine in week.machines:
        machine.wait_ready()
        machine.start_web()
    week.some_machine().run("django migrate")
    week.open_for_customers()


def deploy(week: Week, release: str) -> None:
    """change-your-code.md"""
    week.source.write({"booking.py": release})
    for machine in week.one_by_one():
        week.copy_code(machine)
        machine.stop("node")
        machine.start_node()
        machine.wait_ready()


def a_deployment_with_a_bug(week: Week) -> None:
    """repair.md, on a command that has failed"""
    deploy(week, SECOND_RELEASE)
    week.evening()

    bookings, acme = week.source.load("booking:Bookings"), week.client.group("acme")
    with pytest.raises(paxos.CommandFailed, match="KeyError"):
        acme.execute(bookings.book("Ada", coupon="typo"))
    machine = week.some_machine()
    week.expected_alarms.add("command-failed")
    wait_until(lambda: any(each.alarms("command-failed") for each in week.machines), "the leader has the alarm")
    search = "paxos inspect history -c node.toml --group acme --text raised --from '5m ago'"
    wait_until(lambda: "typo" in machine.run(search), "the history has the failed call")

    deploy(week, THIRD_RELEASE)
    acme.execute(bookings.book("Grace", coupon="typo"))


def a_migration(week: Week) -> None:
    """sqlite.md. Django copies the whole table for this column. The old code fits both schemas."""
    seat = "seat = models.IntegerField()"
    week.source.edit(seat, f"{seat}\n    paid = models.BooleanField(db_default=False)")
    week.desk.run("django makemigrations shop")
    machine = week.some_machine()
    week.copy_code(machine)
    assert "0002_order_paid... OK" in machine.run("django migrate")
    for machine in week.one_by_one():
        week.copy_code(machine)
        machine.stop("web")
        machine.start_web()


def a_lost_disk(week: Week) -> None:
    """repair.md"""
    machine = week.some_machine()
    destroy(machine)
    week.serve_customers()

    week.expected_alarms.add("log-lost")
    week.install(machine)
    machine.start_node()
    machine.start_web()
    machine.wait_ready()


def a_full_disk(week: Week) -> None:
    """repair.md. Another program takes every free byte, until the alarm comes."""
    machine = week.some_machine()
    junk = machine.disk / "junk"

    def fill() -> None:
        with junk.open("ab", buffering=0) as file:
            while True:
                file.write(bytes(1 << 20))

    def alarm_comes() -> bool:
        with pytest.raises(OSError, match="No space"):
            fill()
        week.serve_customers()
        return bool(machine.alarms("disk-full"))

    wait_until(alarm_comes, "the alarm comes")
    week.serve_customers()

    junk.unlink()
    machine.wait_ready()


def new_certificates(week: Week) -> None:
    """security.md"""

    def expiries() -> list[float]:
        return [each["certificate_expires"] or 0 for each in week.machines[0].status()["members"]]

    old = max(expiries())
    week.desk.run("paxos certs ../certs --nodes 1,2,3")
    for machine in week.one_by_one():
        week.copy_certificate(machine)
    wait_until(lambda: min(expiries()) > old, "all nodes use their new certificates")


def a_wrong_delete(week: Week) -> None:
    """backup.md"""
    machine = week.some_machine()
    earlier = datetime.now(UTC).isoformat()
    machine.run("paxos sql shop -c node.toml 'delete from shop_order'")
    week.serve_customers()
    with pytest.raises(AssertionError, match="lost: "):  # so the check of each evening can fail
        week.check_receipts()

    machine = week.some_machine()
    search = f"paxos inspect history -c node.toml --group shop --text 'DELETE shop_order' --from {earlier}"
    found = wait_until(lambda: machine.run(search), "the history has the DELETE")  # the archive may lag
    delete = found.partition(".")[0]
    machine.run(f"paxos sql export shop old.sqlite3 -c node.toml --before {delete}")
    missing = "select * from old.shop_order where id not in (select id from shop_order)"
    machine.run(f"paxos sql shop -c node.toml \"attach 'old.sqlite3' as old; insert into shop_order {missing}\"")


def the_loss_of_all_machines(week: Week) -> None:
    """backup.md. Only the archive, the source and the certificates are left."""
    week.some_machine().run("paxos inspect verify --trial -c node.toml")
    lost_at = time.monotonic()
    destroy(*week.machines)
    for customer in week.customers:
        customer.stop()

    for machine in week.machines:
        week.install(machine)
    restorer = week.some_machine()
    restorer.run("paxos backup list -c node.toml")
    restorer.run("paxos backup restore -c node.toml --replace --to new")
    for machine in week.machines:
        shutil.move(restorer.folder / "new" / str(machine.id), machine.disk / "data")
        machine.start_node()
        machine.start_web()
    for machine in week.machines:
        machine.wait_ready()

    week.expected_alarms.clear()
    for customer in week.customers:
        kept = without_lost_end(customer.receipts, week.sold(restorer, customer), since=lost_at - LAST_SECONDS)
        ages = [round(lost_at - each.time, 2) for each in customer.receipts[len(kept) :]]
        print(f"{customer.name} keeps {len(kept)} writes, and loses those of these ages: {ages}")
        customer.receipts = kept
        customer.start()


class Week:
    """The machines, the operator's desk, and the customers. These keep the class of the first release all week."""

    avoided: Machine | None = None

    def __init__(
        self, source: Project, machines: list[Machine], chance: random.Random, cleanup: contextlib.ExitStack
    ) -> None:
        self.source, self.machines, self.chance, self.cleanup = source, machines, chance, cleanup
        self.desk = Computer(source.folder)
        self.bookings = source.load("booking:Bookings")
        self.expected_alarms: set[str] = set()
        self.customers = [Customer(name, functools.partial(self.book, name)) for name in TENANTS]
        self.customers += [Customer(name, self.order) for name in ("alice", "bob")]

    def some_machine(self) -> Machine:
        return self.chance.choice(self.machines)

    def one_by_one(self) -> Iterator[Machine]:
        for machine in self.chance.sample(self.machines, len(self.machines)):
            yield machine
            self.serve_customers(1)

    def install(self, machine: Machine) -> None:
        machine.set_up()
        self.copy_code(machine)
        self.copy_certificate(machine)

    def copy_code(self, machine: Machine) -> None:
        shutil.copytree(self.source.folder, machine.folder, dirs_exist_ok=True)

    def copy_certificate(self, machine: Machine) -> None:
        shutil.copytree(self.desk.folder / f"../certs/node-{machine.id}", machine.folder / "tls", dirs_exist_ok=True)

    def open_for_customers(self) -> None:
        self.client = self.cleanup.enter_context(paxos.connect_sync([each.serve for each in self.machines]))
        for name in TENANTS:
            self.client.create_group(name, kind="tenant", timeout=DEADLINE)
        for customer in self.customers:
            customer.start()
            self.cleanup.callback(customer.stop)

    def book(self, tenant: str, key: str) -> int | None:
        try:
            return self.client.group(tenant).execute(self.bookings.book(key), key=key, timeout=3)
        except paxos.NotAvailable, paxos.DiskFull, paxos.OutcomeUnknown:  # call again with the same key
            return None

    def order(self, key: str) -> int | None:
        """Avoids the machine that has failed last, as a load balancer does. A request there may wait 20 s for its node."""
        machine = random.choice([each for each in self.machines if each is not self.avoided])
        if not (answer := request(machine.web_port, "PUT", f"/orders/{key}")):
            self.avoided = machine
        return json.loads(answer)["seat"] if answer else None

    def serve_customers(self, writes: int = 3) -> None:
        """Waits until each customer has so many more receipts."""
        wanted = {each: len(each.receipts) + writes for each in self.customers}
        for customer, count in wanted.items():
            customer.wait_for(count)

    def sold(self, machine: Machine, customer: Customer) -> Sold:
        """Reads the state to which this customer writes, at one machine."""
        if customer.name not in TENANTS:
            orders = wait_until(lambda: request(machine.web_port, "GET", "/orders"), "the site answers")
            return list(json.loads(orders).items())
        with paxos.connect_sync(machine.serve) as client:
            guests, euros = client.group(customer.name).read(self.bookings.accounts(), timeout=DEADLINE)
        assert euros == 10 * len(guests)
        return [(guest, seat) for seat, guest in enumerate(guests, 1)]

    def check_receipts(self) -> None:
        for machine in self.machines:
            for customer in self.customers:
                before_the_read = list(customer.receipts)
                check(before_the_read, self.sold(machine, customer))

    def evening(self) -> None:
        def all_is_well() -> bool:
            status = self.machines[0].status()
            alarms = {each["kind"] for each in status["alarms"] if each["active"]} - self.expected_alarms
            return not (alarms or status["problems"] or status["attention"] or status["waiting"])

        self.serve_customers()
        wait_until(all_is_well, "`paxos status` shows nothing to do")
        self.check_receipts()


@pytest.mark.parametrize(
    ("sold", "complaint"),
    [
        ([], r"lost: \['old'\]"),
        ([("old", 1), ("newest", 3)], r"lost: \['new'\]"),
        ([("old", 2)], "changed"),
        ([("old", 1), ("old", 1)], "twice"),
    ],
)
def test_the_checker_forgives_a_restore_only_the_last_writes(sold: Sold, complaint: str) -> None:
    receipts = [Receipt("old", 1, time=10), Receipt("new", 2, time=20), Receipt("newest", 3, time=21)]
    assert without_lost_end(receipts, [("old", 1)], since=15) == receipts[:1]
    with pytest.raises(AssertionError, match=complaint):
        check(without_lost_end(receipts, sold, since=15), sold)
