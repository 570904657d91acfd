"""The first group records the classes of each kind, and a class that does not fit them runs no call (rule 84)."""

import asyncio
import contextlib
import shutil
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest

import paxos
from marks import long_cases
from nodes import DEADLINE, Cluster, book, run, until
from paxos.group.system import records as r
from paxos.group.system.agreed import Agreed
from paxos.group.system.group_table import GroupTable
from paxos.group.system.machines import Machines
from paxos.group.system.recorded_schemas import FILE, KEPT_SCHEMAS, RecordedSchemas, read_schemas
from paxos.group.system.skip_list import SkipList
from paxos.node.cluster.extension import schema_of
from paxos.node.cluster.known_schemas import KnownSchemas
from paxos.node.status.overview import take_overview
from paxos.offline import Recovery, make_cluster, restore
from paxos.testing import SimCluster, simulate
from paxos.typed.releases.schema import Schema
from ports import free_port
from releases import roll
from support.alarm_causes import causes
from support.failing import Failing

pytestmark = pytest.mark.slow

#: A group without its code raises the first alarm if it meets values of another sort, and otherwise the second.
STOPS = {"unknown-version", "schema-differs"}


class Shop(paxos.Replicated):
    total: int

    def __init__(self) -> None:
        self.total = 0

    @paxos.command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    @paxos.query
    def get(self) -> int:
        return self.total


class Unfit(paxos.Replicated):
    """Gives the total another type."""

    total: str = ""

    @paxos.command
    def add(self, amount: int) -> int:
        return amount


class Second(Shop):
    comment: str = ""


class OtherSecond(Shop):
    remark: str = ""


class Counted(Shop):
    comment: int = 0


@paxos.stored_as("Shop")
class Renamed(paxos.Replicated):
    """Here, ``add`` is called ``put``."""

    total: int = 0

    @paxos.command
    def put(self, amount: int) -> int:
        self.total += amount
        return self.total


class Raw(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> None:
        pass

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        pass

    def restore(self, reader: paxos.SnapshotReader) -> None:
        pass


def play(story: Callable[[SimCluster], Coroutine[Any, Any, None]], machine: Any = Shop, **options: Any) -> None:
    with SimCluster(machine, **options) as world:
        world.cluster.may_raise += (paxos.SchemaDiffers, paxos.UnknownVersion)
        world.run(story(world))


def opened(path: Path, machine: Any = Shop, **options: Any) -> paxos.SyncNode:
    return paxos.SyncNode.open(path, node_id=1, cluster=book(1), state_machine=machine, **options)


async def assert_stopped(world: SimCluster, node: int, words: str, group: str = "") -> None:
    await world.sleep(5)
    alarms = causes(world.node(node))
    assert alarms
    assert alarms.keys() <= STOPS
    assert alarms.get("schema-differs", 1) == 1
    assert getattr(world.machine(node, group=group), "total", 0) == 0  # no class shows the state

    def handle() -> Any:
        return world.node(node).group(group) if group else world.node(node)

    with pytest.raises(paxos.NotAvailable, match=words):
        await handle().execute(Shop.add(1000))
    with pytest.raises(paxos.NotAvailable, match=words):
        await handle().read(Shop.get())


async def assert_refused(world: SimCluster, node: int, words: str, group: str = "") -> None:
    await world.sleep(5)
    assert causes(world.node(node)) == {"schema-differs": 1}
    with pytest.raises(paxos.SchemaDiffers, match=words):
        await world.node(node).wait_ready()
    handle = world.node(node).group(group) if group else world.node(node)
    assert (await handle.status()).leader_id != node
    with pytest.raises(paxos.NotAvailable, match=words):
        await handle.read(Shop.get(), timeout=1)


def numbers(world: SimCluster, kind: str = "") -> list[int]:
    """Returns the class of each member, as `paxos status` has it."""
    overview = take_overview(world.node(1)._runtime, 0)
    assert overview is not None
    return [member.schemas.get(kind, 0) for member in overview.members]


def first_class(instance: int, kind: str = "") -> r.AddSchema:
    return r.AddSchema(kind, 0, instance, 1, [], (0,), "checksum", "description", "union")


# -- at open


@pytest.mark.parametrize("where", ["log", "checkpoint"])
@pytest.mark.parametrize("kind", ["", "shop"])
def test_other_code_is_refused_at_open_and_the_old_code_opens_again(tmp_path: Path, where: str, kind: str) -> None:
    def code(shop: type) -> dict[str, Any]:
        return {"machine": None, "kinds": {kind: lambda: shop()}} if kind else {"machine": shop}

    with opened(tmp_path, **code(Shop)) as node:
        group = node.create_group("a", kind=kind, timeout=DEADLINE) if kind else node
        group.execute(Shop.add(1), timeout=DEADLINE)
        if where == "checkpoint":
            node.admin.checkpoint()
    if where == "checkpoint":
        (tmp_path / "checkpoints" / FILE).write_bytes(b"corrupt" * 10)
    with pytest.raises(paxos.SchemaDiffers, match=r"(?s)Unfit does not fit.*total"):
        opened(tmp_path, **code(Unfit))
    with opened(tmp_path, **code(Shop)) as node:
        assert (node.group("a") if kind else node).execute(Shop.add(1), timeout=DEADLINE) == 2
        assert node.status().alarms == {}


@pytest.mark.parametrize("seed", range(3))
def test_the_schema_survives_a_loss_of_power_after_the_first_write(seed: int) -> None:
    async def story(world: SimCluster) -> None:
        await world.node(1).propose(Shop.add(1))
        await world.crash(1, power=True)
        with pytest.raises(paxos.SchemaDiffers, match=r"(?s)Unfit does not fit.*total"):
            await world.deploy(1, Unfit)
        assert await (await world.deploy(1, Shop)).execute(Shop.add(1)) == 2

    play(story, nodes=1, seed=seed)


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        (Shop, Raw, "0 has typed commands in the cluster"),
        (Raw, Shop, "0 has typed commands in this code"),
        (Shop, {0: Shop, 1: Shop}, "1 has typed commands in this code"),
        ({0: Shop, 1: Shop}, {0: Shop}, "1 has typed commands in the cluster"),
    ],
)
def test_the_state_machines_of_a_group_stay_the_same(old: Any, new: Any, words: str) -> None:
    async def story(world: SimCluster) -> None:
        await world.node(1).execute(Shop.add(1).data, machine=0)
        await world.node(1).admin.checkpoint()
        with pytest.raises(paxos.SchemaDiffers, match=f"{words}.*a new kind"):
            await world.deploy(1, new)

    play(story, old, nodes=1)


@pytest.mark.parametrize("how", ["restore", "recover"])
def test_a_restored_or_recovered_cluster_keeps_its_schemas(tmp_path: Path, how: str) -> None:
    with opened(tmp_path / "old", kinds={"shop": Shop}) as node:
        node.create_group("a", kind="shop", timeout=DEADLINE).execute(Shop.add(1), timeout=DEADLINE)
        node.admin.backup(tmp_path / "backup")
    if how == "restore":
        restore(tmp_path / "backup", to=tmp_path / "new", nodes=[1], copy=False)
    else:
        with Recovery([tmp_path / "old"], copies=True) as recovery:
            make_cluster(recovery, tmp_path / "new", [1])
    for machine, kind in ((Unfit, Shop), (Shop, Unfit)):
        with pytest.raises(paxos.SchemaDiffers, match=r"(?s)Unfit does not fit.*total"):
            opened(tmp_path / "new" / "1", machine, kinds={"shop": kind})
    with opened(tmp_path / "new" / "1", kinds={"shop": Shop}) as node:
        assert node.group("a").execute(Shop.add(1), timeout=DEADLINE) == 2


@pytest.mark.parametrize("where", ["log", "checkpoint"])
def test_a_group_goes_on_if_a_recovery_has_lost_its_class(
    tmp_path: Path, where: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opened(tmp_path / "after", kinds={"shop": Shop}) as node:
        node.create_group("a", kind="shop", timeout=DEADLINE).execute(Shop.add(1), timeout=DEADLINE)
    shutil.copytree(tmp_path / "after", tmp_path / "before")
    with opened(tmp_path / "after", kinds={"shop": Second}) as node:
        node.group("a").execute(Shop.add(1), timeout=DEADLINE)
        if where == "checkpoint":
            node.group("a").admin.checkpoint()
    with Recovery([tmp_path / "before"], copies=True) as before, Recovery([tmp_path / "after"], copies=True) as after:
        monkeypatch.setattr(before, "groups", after.groups)
        make_cluster(before, tmp_path / "new", [1])
    with opened(tmp_path / "new" / "1", kinds={"shop": Second}) as node:
        assert node.group("a").execute(Shop.add(1), timeout=DEADLINE) == 3


def test_the_copy_of_another_cluster_counts_for_nothing(tmp_path: Path) -> None:
    for name, machine in (("one", Shop), ("two", Unfit)):
        with opened(tmp_path / name, machine) as node:
            node.execute(machine.add(1), timeout=DEADLINE)
    shutil.copy(tmp_path / "one/checkpoints/schemas", tmp_path / "two/checkpoints")
    opened(tmp_path / "two", Unfit).close()


def test_a_schema_that_fits_into_no_value_is_refused_at_open(tmp_path: Path) -> None:
    with pytest.raises(paxos.SchemaDiffers, match="Raise the option max_value"):
        opened(tmp_path, max_value=100)


# -- a new cluster


def bootstrap(story: Any, classes: list[Any], seed: int) -> None:
    made = iter(classes)
    with (
        mock.patch.object(SimCluster, "check"),  # it would call the function, too
        mock.patch.object(SimCluster, "_bootstrapped", mock.AsyncMock()),
    ):
        play(story, lambda: next(made)(), seed=seed)


@pytest.mark.parametrize("seed", [*range(4), *long_cases(*range(4, 20))])
@pytest.mark.parametrize("other", [Unfit, Raw])
def test_a_new_cluster_with_two_schemas_applies_the_values_of_one(other: Any, seed: int) -> None:
    async def story(world: SimCluster) -> None:
        calls = [node.propose(Shop.add(1).data) for node in world.nodes]
        done = [not isinstance(each, Exception) for each in await asyncio.gather(*calls, return_exceptions=True)]
        await world.sleep(3)
        stopped = [bool(STOPS & {*causes(node)}) for node in world.nodes]
        assert stopped in ([False, False, True], [True, True, False])
        assert done == [other is Unfit or not each for each in stopped], "a typed node passes its calls on"
        for node in (1, 2):
            assert world.machine(node).total == (0 if stopped[0] else sum(done))

    bootstrap(story, [Shop, Shop, other], seed)


@pytest.mark.parametrize("seed", range(3))
def test_first_members_with_three_classes_that_fit_get_three_numbers(seed: int) -> None:
    async def story(world: SimCluster) -> None:
        assert sorted(await asyncio.gather(*[node.execute(Shop.add(1)) for node in world.nodes])) == [1, 2, 3]
        await asyncio.gather(*[node.wait_ready() for node in world.nodes])
        assert [await node.read(Shop.get()) for node in world.nodes] == [3, 3, 3]
        assert sorted(numbers(world)) == [1, 2, 3]

    bootstrap(story, [type("Shop", (Shop,), {"emits": each}) for each in (int, str, bytes)], seed)


def test_a_value_that_waits_for_the_schema_ends_in_time_and_is_not_executed(tmp_path: Path) -> None:
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(3), state_machine=Shop) as node:
        with pytest.raises(paxos.NotAvailable, match="not executed"):
            node.propose(Shop.add(1), timeout=0.05)
        assert node.status().pending == 0


def test_a_record_binds_only_right_after_what_its_proposer_has_seen() -> None:
    """Otherwise a typed node could bind a schema after values in bytes, and no code would fit the log."""
    machines = Machines({0: Raw()}, {}, SkipList(), table=GroupTable())
    machines.apply(0, [(0, [b"value"])])
    machines.apply(1, [(r.SYSTEM_ID, [first_class(0).encode()])])
    assert not machines.agreed.versions.classes


@pytest.mark.parametrize("has_group", [True, False])
def test_a_node_that_cannot_make_the_class_of_its_groups_is_not_ready(tmp_path: Path, has_group: bool) -> None:
    """Otherwise a rolling deployment would go on, until the groups run nowhere."""

    def broken() -> Raw:
        raise RuntimeError("a setting is missing")

    def opened(kind: Any) -> paxos.SyncNode:
        return paxos.SyncNode.open(tmp_path, node_id=1, cluster=cluster, kinds={"shop": kind})

    cluster = {1: f"127.0.0.1:{free_port()}"}
    with opened(Raw) as node:
        if has_group:
            node.create_group("a", kind="shop").execute(b"value")
    refused = pytest.raises(paxos.SchemaDiffers, match="cannot make the class of")
    with opened(broken) as node, refused if has_group else nullcontext():
        node.wait_ready(timeout=DEADLINE)
    with opened(Raw) as node:
        node.wait_ready(timeout=DEADLINE)


@pytest.mark.parametrize(("group", "old", "new"), [("", Raw, Shop), ("a", Raw, Shop), ("a", Shop, Raw)])
def test_a_node_whose_state_machines_are_refused_is_not_ready(group: str, old: Any, new: Any) -> None:
    """A node with a new disk learns of the refusal only after its start."""

    async def story(world: SimCluster) -> None:
        handle = await world.node(1).create_group(group, kind="shop") if group else world.node(1)
        await handle.execute(Shop.add(1) if old is Shop else b"value")
        await world.sleep(2)
        await world.crash(3)
        world.cluster.wipe(world.cluster.replicas[2])
        node = await (world.deploy(3, kinds={"shop": new}) if group else world.deploy(3, new))
        with pytest.raises(paxos.SchemaDiffers, match="typed commands"):
            await node.wait_ready(timeout=120)
        if group:  # /readyz sees a failure of the first group itself, and asks this method for the kinds
            assert "refuses" in str(node._runtime.cluster.readiness.why_unready(node._runtime.first))

    play(story, Raw, kinds={"shop": old})


def test_typed_code_stops_at_a_value_without_a_schema() -> None:
    async def story(world: SimCluster) -> None:
        await world.node(1).execute(Shop.add(1).data)
        await world.deploy(3, Shop)
        await assert_stopped(world, 3, "typed commands in this code")
        await world.node(1).execute(b"the others go on")

    play(story, Raw)


def test_code_for_bytes_applies_no_value_of_a_typed_cluster() -> None:
    machines = Machines({0: Raw()}, {}, SkipList(), table=GroupTable())
    with pytest.raises(paxos.SchemaDiffers, match="typed commands in the cluster"):
        machines.apply(0, [(r.SYSTEM_ID, [first_class(0).encode()]), (0, [b"value"])])


@pytest.mark.parametrize(("right", "wrong"), [(Shop, Raw), (Raw, Shop)])
def test_early_calls_of_a_node_with_other_state_machines_stop_no_other_node(right: Any, wrong: Any) -> None:
    async def story(world: SimCluster) -> None:
        value = Shop.add(1).data
        await world.node(1).execute(value)
        engine = world.node(3)._runtime.first.engine
        submit = engine.submit if wrong is Raw else engine.submit_request
        deadline = engine.now() + 10**9
        submit(0, [value], deadline)
        submit(r.SYSTEM_ID, [r.Calls(0, 0, 0, bytes(16), 1, 1, 1 << 40, value).encode()], deadline)
        await world.sleep(2)
        await world.node(1).execute(value)
        assert [causes(node) for node in world.nodes] == [{}] * 3
        assert right is Raw or await world.node(1).read(Shop.get()) == 2

    play(story, right)


def test_a_node_cannot_give_a_first_group_to_a_cluster_that_has_only_kinds() -> None:
    async def story(world: SimCluster) -> None:
        await world.node(1).create_group("a", kind="raw")
        await world.deploy(3, Shop)
        await assert_stopped(world, 3, "typed commands in this code")
        assert (await world.node(1).status()).alarms == {}

    play(story, None, kinds={"raw": Raw})


def test_state_machines_for_bytes_pay_nothing() -> None:
    made: list[Raw] = []

    def make() -> Raw:
        made.append(Raw())
        return made[-1]

    async def story(world: SimCluster) -> None:
        await (await world.node(1).create_group("a", kind="raw")).execute(b"value")
        first = world.node(1)._runtime.first
        assert (first.agreed.versions.entries, first.agreed.versions.classes) == ({}, {})
        assert FILE not in first.engine.files().names()

    play(story, Raw, kinds={"raw": make})


def test_the_function_of_a_kind_is_called_once_for_each_group(tmp_path: Path) -> None:
    made: list[Shop] = []

    def make() -> Shop:
        made.append(Shop())
        return made[-1]

    with opened(tmp_path, None, kinds={"shop": make}) as node:
        for name in "ab":
            node.create_group(name, kind="shop", timeout=DEADLINE).execute(Shop.add(1), timeout=DEADLINE)
        assert [shop.total for shop in made] == [1, 1]
        a, b = (schema_of(node.group(name)._calls.group.agreed.machines) for name in "ab")
        assert a is b is not None
        assert node.group("a")._calls.group.agreed.versions.classes == {}


# -- the first appearance


@pytest.mark.parametrize("kind", ["", *long_cases("shop")])
def test_a_new_class_needs_the_names_of_the_class_that_most_members_run(kind: str) -> None:
    async def story(world: SimCluster) -> None:
        async def deploy(code: type[Shop], *nodes: int) -> None:
            await (roll(world, kinds={kind: code}, nodes=nodes) if kind else roll(world, code, nodes=nodes))
            await world.sleep(1)

        await world.node(1).create_group("a", kind="shop")
        await deploy(Second, 2, 3)
        with pytest.raises(paxos.SchemaDiffers, match=r"OtherSecond does not fit.*lacks the stored name comment"):
            await deploy(OtherSecond, 3)
        assert numbers(world, kind) == [1, 2, 2]
        overview = take_overview(world.node(1)._runtime, 0)
        assert overview is not None
        assert overview.waiting[-1].endswith("is in progress: schema 1 on node 1; schema 2 on nodes 2, 3")
        await deploy(Shop, 3)  # a known class always starts
        await deploy(OtherSecond, 2)  # a corrected build replaces the canary
        assert numbers(world, kind) == [1, 3, 1]
        with pytest.raises(paxos.SchemaDiffers, match=r"Counted does not fit the recorded.*comment is stored as `str`"):
            await deploy(Counted, 2)

    play(story, kinds={"shop": Shop})


@pytest.mark.parametrize("is_cut_off", [True, False])
def test_a_node_that_has_missed_a_rollback_opens_with_the_next_release(is_cut_off: bool) -> None:
    async def story(world: SimCluster) -> None:
        await roll(world, Second)
        await world.sleep(1)
        await world.crash(3)
        await roll(world, Shop)
        if is_cut_off:
            world.partition([1, 2], [3])
        node = await world.deploy(3, OtherSecond)
        await world.sleep(10)
        world.heal()
        await node.wait_ready(30)
        assert causes(node) == {}

    play(story)


def test_a_node_that_opens_before_it_has_caught_up_gets_its_refusal_later() -> None:
    async def story(world: SimCluster) -> None:
        await world.sleep(1)
        world.partition([1, 2], [3])
        await world.deploy(3, Unfit)
        world.heal()
        await assert_refused(world, 3, "total")

    play(story)


def test_a_build_that_does_not_open_records_none_of_its_classes() -> None:
    async def story(world: SimCluster) -> None:
        await world.sleep(2)
        table = world.node(1)._runtime.first.agreed.versions
        before = table.entries, table.classes
        with pytest.raises(paxos.SchemaDiffers, match="total"):
            await world.deploy(3, Second, kinds={"shop": Unfit})
        await world.sleep(2)
        assert (table.entries, table.classes) == before

    play(story, kinds={"shop": Shop})


def test_of_two_classes_that_were_validated_at_once_only_one_is_recorded() -> None:
    agreed, known = Agreed({}, {}, first=True), first_class(0, "k")
    agreed.change_schemas(0, known, has_groups=False)
    for checksum in "ab":
        agreed.change_schemas(1, msgspec.structs.replace(known, revision=1, checksum=checksum), has_groups=False)
    assert list(agreed.versions.classes["k"].schemas) == ["checksum", "a"]


def test_a_kind_whose_groups_take_bytes_gets_no_class() -> None:
    agreed = Agreed({}, {}, first=True)
    agreed.change_schemas(0, first_class(0, "k"), has_groups=True)
    assert not agreed.versions.classes


def test_members_that_have_left_or_lack_the_kind_have_no_class() -> None:
    async def story(world: SimCluster) -> None:
        classes = world.node(1)._runtime.cluster.versions.classes
        await world.sleep(2)
        assert classes.of("shop").members.keys() == {1, 2, 3}
        await world.deploy(2, kinds={"raw": Raw})
        await world.sleep(2)
        await world.node(1).admin.remove(3, timeout=30)
        await world.sleep(2)
        assert (classes.of("").members.keys(), classes.of("shop").members.keys()) == ({1, 2}, {1})

    play(story, kinds={"shop": Shop})


def test_a_corrupt_file_is_ignored_although_it_can_be_decoded(tmp_path: Path) -> None:
    with opened(tmp_path, Shop) as node:
        node.execute(Shop.add(1), timeout=DEADLINE)
    file = tmp_path / "checkpoints" / FILE
    before, after = file.read_bytes().split(b'"machines":[0]')
    file.write_bytes(before + b'"machines":[1]' + after)
    with opened(tmp_path, Shop) as node:
        assert node.execute(Shop.add(1), timeout=DEADLINE) == 2


def test_the_file_is_written_again_after_an_error() -> None:
    async def story(world: SimCluster) -> None:
        with mock.patch("paxos.node.cluster.known_schemas.write_schemas", side_effect=OSError("no space")):
            await roll(world, Second)
        await world.sleep(2)
        engine = world.node(1)._runtime.first.engine
        assert read_schemas(engine.files(), engine.node.cluster_token())[""].last_number == 2

    play(story, nodes=1)


def test_a_signature_makes_a_new_class_and_a_body_does_not() -> None:
    class Body(Shop):
        @paxos.query
        def get(self) -> int:
            return -1

    class Parameter(Shop):
        @paxos.query
        def get(self, scale: int = 1) -> int:
            return self.total * scale

    checksums = [Schema({0: each}).checksum for each in (Body, Shop, Parameter, Renamed, Second, Counted)]
    assert checksums[0] == checksums[1]
    assert len({*checksums}) == 5


@pytest.mark.parametrize("fetches", [False, True])
def test_a_node_that_has_missed_a_class_is_refused_when_it_hears_of_it(fetches: bool) -> None:
    async def story(world: SimCluster) -> None:
        await world.crash(3)
        await roll(world, Second)
        total = await world.node(1).execute(Shop.add(1))
        while fetches and not all(node.status().result().first_instance for node in world.nodes):
            total = (await world.node(1).propose_many([Shop.add(1)] * 500))[-1]
        await world.deploy(3, OtherSecond)
        await assert_refused(world, 3, "comment")
        await world.crash(2)
        assert await world.node(1).execute(Shop.add(0), timeout=30) == total, "node 3 still votes"
        await roll(world, Shop, nodes=[2])  # now most members lack the name
        await world.sleep(3)
        assert await world.node(3).read(Shop.get(), timeout=30) == total
        assert all(alarm.ended for alarm in world.node(3)._runtime.first.alarms.raised)

    play(story, tuning=paxos.Tuning(checkpoint_instances=10))


def test_a_command_that_comes_too_late_leaves_its_key_unused() -> None:
    async def story(world: SimCluster) -> None:
        assert await world.node(1).execute(Shop.add(1), key="old") == 1
        await world.deploy(1, Renamed)
        await world.node(1).admin.checkpoint()
        node = await world.deploy(1)
        with pytest.raises(paxos.VersionRefused):
            await node.execute(Shop.add(1).data, key="late")
        assert await node.execute(Renamed.put(5), key="late") == 6
        assert await node.execute(Shop.add(1), key="old") == 1, "an earlier outcome counts"

    play(story, nodes=1)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_calls_during_a_deployment_are_applied_once_or_leave_their_keys_unused(seed: int) -> None:
    async def call(node: paxos.Node, key: str, command: Any) -> str | None:
        try:
            await node.execute(command, key=key)
        except paxos.VersionRefused:
            return key
        return None

    async def story(world: SimCluster) -> None:
        await world.crash(3)
        await world.node(1).execute(Shop.add(0), timeout=30)
        deployment = asyncio.create_task(roll(world, Renamed, nodes=[3]))
        calls: list[asyncio.Task[str | None]] = []
        while not deployment.done() or len(calls) < 100:
            command = world.random.choice([Shop.add(1), Renamed.put(1)])
            calls.append(asyncio.create_task(call(world.node(world.random.randint(1, 2)), str(len(calls)), command)))
            await world.sleep(0.005)
        refused = [key for key in await asyncio.gather(*calls) if key is not None]
        assert 0 < len(refused) < len(calls)
        await asyncio.gather(*[world.node(2).execute(Renamed.put(1), key=key) for key in refused])
        assert await world.node(2).execute(Renamed.put(0)) == len(calls)

    play(story, seed=seed)


def test_old_classes_are_kept_within_bounds_or_while_a_member_has_them() -> None:
    known = RecordedSchemas()
    for number in range(1, 10_000):
        node = {7: 2, 8: 3}.get(number, 1)  # node 3 leaves the cluster
        known = known.with_schema(r.AddSchema("", known.revision, 0, node, [1, 2], (0,), str(number), "", ""))
    assert [each.number for each in known.schemas.values()] == [7, *range(10_000 - KEPT_SCHEMAS, 10_000)]


# -- kinds


@pytest.mark.long
@simulate(Shop, seeds=3, kinds={"shop": Shop}, tuning=paxos.Tuning(checkpoint_instances=40))
async def test_groups_follow_a_deployment_under_faults(world: SimCluster) -> None:
    """The simulator compares all results. A group that waits for its schema must lose no value, and apply none twice."""
    done, ended = dict.fromkeys("abc", 0), asyncio.Event()

    async def write(name: str) -> None:
        while not ended.is_set():
            with contextlib.suppress(paxos.PaxosError):
                group = await world.node(world.random.randint(1, 3)).create_group(name, kind="shop", timeout=1)
                total = await group.execute(Shop.add(1), key=str(done[name]), timeout=1)
                assert total == done[name] + 1
                done[name] = total
            await world.sleep(0.01)

    tasks = [asyncio.create_task(write(name)) for name in done]
    for node in (1, 2, 3):
        await world.sleep(world.random.uniform(0.5, 2))
        await world.deploy(node, kinds={"shop": Second})
    await world.sleep(max(world.seconds - world.now, 1))
    await world.settle()
    await world.sleep(5)
    ended.set()
    await asyncio.gather(*tasks)
    for name in done:
        assert len({await node.group(name).read(Shop.get()) for node in world.nodes}) == 1
    assert numbers(world, "shop") == [2, 2, 2]


def test_a_follower_with_new_code_reads_a_group_that_has_had_no_value() -> None:
    async def story(world: SimCluster) -> None:
        group = await world.node(1).create_group("a", kind="shop")
        await group.wait_ready()
        node = await world.deploy((await group.status()).leader_id % 3 + 1, kinds={"shop": Second})
        assert await node.group("a").read(Shop.get()) == 0

    play(story, kinds={"shop": Shop})


@pytest.mark.parametrize("other", [Unfit, Raw])
def test_a_refused_node_does_not_make_the_first_group_of_a_kind(other: Any) -> None:
    async def story(world: SimCluster) -> None:
        await world.crash(3)
        await roll(world, kinds={"shop": Shop})
        await world.deploy(3, kinds={"shop": other})
        await world.sleep(3)
        with pytest.raises(paxos.ChangeRefused, match=r"total is stored as|typed commands in the cluster"):
            await world.node(3).create_group("a", kind="shop")
        assert await (await world.node(2).create_group("a", kind="shop")).execute(Shop.add(1)) == 1

    play(story)


def test_the_function_of_a_kind_must_make_the_same_classes(tmp_path: Path) -> None:
    made = iter([Shop, Second])
    with opened(tmp_path, None, kinds={"shop": lambda: next(made)()}) as node:
        node.create_group("a", kind="shop", timeout=DEADLINE)
        with pytest.raises(paxos.PaxosError, match="the same classes in each call"):
            node.create_group("b", kind="shop", timeout=DEADLINE).execute(Shop.add(1), timeout=DEADLINE)


@pytest.mark.long
@pytest.mark.parametrize("between", [0, 20_000])
@pytest.mark.parametrize("drops", [False, True])
def test_a_replay_raises_no_alarm_for_a_dropped_group_whose_kind_took_bytes(drops: bool, between: int) -> None:
    async def story(world: SimCluster) -> None:
        await (await world.node(1).create_group("a", kind="shop")).execute(b"value")
        for _ in range(between // 1000):  # the replay then takes several turns
            await world.node(1).propose_many([b""] * 1000)
        if drops:
            await world.node(1).drop_group("a")
        await world.sleep(2)
        node = await world.deploy(1, kinds={"shop": Shop})
        await world.sleep(2)
        assert causes(node) == ({} if drops else {"schema-differs": 1})
        if drops:
            assert await (await node.create_group("a", kind="shop")).execute(Shop.add(1)) == 1

    play(story, Raw, kinds={"shop": Raw}, nodes=1)


def test_a_node_that_has_missed_the_first_group_of_a_kind_stops_only_this_kind() -> None:
    async def story(world: SimCluster) -> None:
        await world.node(1).create_group("raw", kind="raw")
        await world.crash(3)
        await roll(world, kinds={"shop": Shop, "raw": Raw}, nodes=[1, 2])
        await world.sleep(3)
        for name in "ab":
            await (await world.node(1).create_group(name, kind="shop")).execute(Shop.add(1))
        await world.deploy(3, kinds={"shop": Unfit, "raw": Raw})
        await assert_refused(world, 3, "total", "b")
        await world.node(3).group("raw").execute(b"value")
        await world.crash(2)
        assert await world.node(1).group("a").execute(Shop.add(1), timeout=30) == 2, "node 3 still votes"

    play(story, kinds={"shop": Raw, "raw": Raw})


@pytest.mark.parametrize("through", ["log", *long_cases("checkpoint")])
def test_a_group_may_be_ahead_of_the_first_group(through: str) -> None:
    async def story(world: SimCluster) -> None:
        await world.node(1).create_group("a", kind="shop")
        await world.sleep(2)
        await world.crash(3)
        await roll(world, kinds={"shop": Second})
        group = world.node(1).group("a")
        total = await group.execute(Shop.add(1))
        while through != "log" and not all(node.group("a").status().result().first_instance for node in world.nodes):
            total = (await group.propose_many([Shop.add(1)] * 500))[-1]
        with mock.patch.object(KnownSchemas, "_refresh"):
            node = await world.start(3)
            assert await node.group("a").execute(Shop.add(1), timeout=30) == total + 1
            assert await node.group("a").read(Shop.get()) == total + 1

    play(story, kinds={"shop": Shop}, tuning=paxos.Tuning(checkpoint_instances=10))


# -- members and checkpoints


@pytest.mark.parametrize("kind", ["", "shop"])
def test_a_learner_with_another_schema_gets_no_vote(tmp_path: Path, kind: str) -> None:
    def code(shop: type) -> dict[str, Any]:
        return {"kinds": {kind: shop}} if kind else {"machine": shop}

    async def story(c: Cluster) -> None:
        if kind:
            await c.nodes[1].create_group("a", kind=kind, timeout=DEADLINE)
        for node, shop in ((2, Unfit), (3, Second)):
            await c.nodes[1].admin.add(node, c.address(node), timeout=DEADLINE)
            await c.start(node, **code(shop))
            await until(lambda: STOPS & {*causes(c.nodes[2])}, "node 2 has caught up, and stops")
        await until(lambda: 3 in c.nodes[1].members().result().voters, "the node with a fitting class votes")
        assert 2 not in (await c.nodes[1].members()).voters
        await c.stop(2)
        await c.start(2, **code(Shop))
        await until(lambda: 2 in c.nodes[1].members().result().voters, "with the right code, the node votes")

    run(tmp_path, story, count=1, **({"machine": Shop} | code(Shop)))


def test_a_refused_learner_never_gets_its_turn() -> None:
    """Learners take turns. So with real nodes, the vote of another learner does not show that this one was passed over."""

    async def story() -> None:
        await sim.node(1).execute(Shop.add(1))
        await sim.install(3, Unfit)
        await sim.node(1).admin.add(3, "node3:7101")
        await sim.until(lambda: STOPS & {*causes(sim.node(3))})
        await sim.sleep(30)
        assert 3 not in (await sim.node(1).members()).voters
        await sim.install(3, Second)
        await sim.until(lambda: 3 in sim.node(1).members().result().voters)

    with Failing(Shop, first=2) as sim:
        sim.cluster.may_raise += (paxos.SchemaDiffers,)
        sim.run(story())


@pytest.mark.parametrize("why", ["learner", "moved"])
def test_a_node_outside_of_a_group_does_not_hold_up_a_new_class(why: str) -> None:
    async def story() -> None:
        await (await sim.node(1).create_group("a", kind="shop")).execute(Shop.add(1))
        await sim.sleep(1)
        await sim.crash(3)
        await sim.sleep(3)
        admin = sim.node(1).admin
        await (admin.add(3, "node3:7101") if why == "learner" else admin.set_voters("a", [1, 2], timeout=30))
        for node in sim.nodes:
            await node.close()
        for id_ in (1, 2, 3):
            await sim.install(id_, Second, Shop)
        assert await sim.node(1).group("a").execute(Shop.add(1), timeout=30) == 2

    with Failing(Shop, first=2 if why == "learner" else 3) as sim:
        sim.run(story())


def test_a_forgotten_state_machine_names_the_setting(tmp_path: Path) -> None:
    given: Any = {"node_id": 1, "cluster": book(1), "mirror": False}
    with paxos.SyncNode.open(tmp_path, state_machine=Shop, **given) as node:
        node.execute(Shop.add(1), timeout=DEADLINE)
    with pytest.raises(paxos.SchemaDiffers, match="setting state_machine="):
        paxos.SyncNode.open(tmp_path, kinds={"raw": Raw}, **given).close()


def test_threads_open_nodes_with_a_new_class_at_the_same_time(tmp_path: Path) -> None:
    class Visits(paxos.Replicated):
        count: int = 0

        @paxos.command
        def add(self) -> int:
            self.count += 1
            return self.count

    def make_together(self: Schema, owners: Any, make: Any = Schema.__init__) -> None:
        both.wait(DEADLINE)
        make(self, owners)

    def use(name: str) -> int:
        options = {"node_id": 1, "cluster": book(1), "kinds": {"visits": Visits}, "mirror": False}
        with paxos.SyncNode.open(tmp_path / name, **options) as node:
            return node.create_group("a", kind="visits", timeout=DEADLINE).execute(Visits.add(), timeout=DEADLINE)

    both = threading.Barrier(2)
    with mock.patch.object(Schema, "__init__", make_together), ThreadPoolExecutor(2) as threads:
        assert list(threads.map(use, "ab")) == [1, 1]
