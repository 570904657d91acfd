"""The schema belongs to the version: code that differs from it runs no call, and answers no read (rule 38)."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

import paxos
from banks import Bank, FeeBank
from marks import proofs
from nodes import DEADLINE, Cluster, book, run, until
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.group import GroupRuntime
from paxos.group.system import records as r
from paxos.group.system.agreed import Agreed
from paxos.group.system.deploy import schemas
from paxos.group.system.group_table import GroupTable
from paxos.group.system.machines import Machines
from paxos.group.system.skip_list import SkipList
from paxos.node.backups import backup_stream
from paxos.offline import Recovery, make_cluster, restore
from paxos.testing import SimCluster, simulate
from paxos.typed.releases.schema import CODE
from support.alarm_causes import causes
from support.failing import Failing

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


class Careless(Shop):
    """Has a new attribute, but no frozen copy."""

    note: str = ""


class Lossy(paxos.Replicated):
    """Has no place for the total."""

    @paxos.command
    def add(self, amount: int) -> int:
        return amount


class Second(Shop):
    comment: str = ""


class OtherSecond(Shop):
    remark: str = ""


class Renamed(paxos.Replicated):
    """In version 2, ``add`` is called ``put``."""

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
        (tmp_path / "checkpoints" / "schemas").write_bytes(b"damaged" * 10)
    with pytest.raises(paxos.SchemaDiffers, match=r"(?s)Lossy cannot follow version 1.*total.*retired"):
        opened(tmp_path, **code(Lossy))
    with opened(tmp_path, **code(Shop)) as node:
        assert (node.group("a") if kind else node).execute(Shop.add(1), timeout=DEADLINE) == 2
        assert node.status().alarms == {}


@pytest.mark.parametrize("seed", range(3))
def test_the_schema_survives_a_loss_of_power_after_the_first_write(seed: int) -> None:
    async def story(world: SimCluster) -> None:
        await world.node(1).propose(Shop.add(1))
        await world.crash(1, power=True)
        with pytest.raises(paxos.SchemaDiffers, match=r"(?s)Lossy cannot follow.*total"):
            await world.deploy(1, Lossy)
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
    for machine, kind in ((Lossy, Shop), (Shop, Lossy)):
        with pytest.raises(paxos.SchemaDiffers, match=r"(?s)Lossy cannot follow.*total"):
            opened(tmp_path / "new" / "1", machine, kinds={"shop": kind})
    with opened(tmp_path / "new" / "1", kinds={"shop": Shop}) as node:
        assert node.group("a").execute(Shop.add(1), timeout=DEADLINE) == 2


@pytest.mark.parametrize("where", ["log", "checkpoint"])
def test_a_group_goes_on_if_an_upgrade_that_a_recovery_has_lost_is_repeated(
    tmp_path: Path, where: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opened(tmp_path / "after", kinds={"shop": Shop}) as node:
        node.create_group("a", kind="shop", timeout=DEADLINE).execute(Shop.add(1), timeout=DEADLINE)
    shutil.copytree(tmp_path / "after", tmp_path / "before")
    with opened(tmp_path / "after", kinds={"shop": Second}) as node:
        node.admin.upgrade(timeout=DEADLINE)
        node.group("a").execute(Shop.add(1), timeout=DEADLINE)
        if where == "checkpoint":
            node.group("a").admin.checkpoint()
    with Recovery([tmp_path / "before"], copies=True) as before, Recovery([tmp_path / "after"], copies=True) as after:
        monkeypatch.setattr(before, "groups", after.groups)
        make_cluster(before, tmp_path / "new", [1])
    with opened(tmp_path / "new" / "1", kinds={"shop": Second}) as node:
        node.read(Shop.get(), timeout=DEADLINE)
        with pytest.raises(paxos.NotAvailable, match=r"schema of version 2.*call admin.upgrade\(\) again"):
            node.group("a").read(Shop.get(), timeout=0.3)
        node.admin.upgrade(timeout=DEADLINE)
        assert node.group("a").execute(Shop.add(1), timeout=DEADLINE) == 3


def test_a_backup_fails_if_its_groups_are_ahead_of_its_schemas(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(tmp_path / "node", kinds={"shop": Shop}) as node:
        node.create_group("a", kind="shop", timeout=DEADLINE)
    checkpoint = backup_stream._Taking._checkpoint

    def upgrade_first(self: backup_stream._Taking, group: GroupRuntime) -> Manifest:
        if group.id:
            node.admin.upgrade(timeout=DEADLINE)
            node.group("a").execute(Shop.add(1), timeout=DEADLINE)
        return checkpoint(self, group)

    monkeypatch.setattr(backup_stream._Taking, "_checkpoint", upgrade_first)
    with opened(tmp_path / "node", kinds={"shop": Second}) as node:
        with pytest.raises(paxos.PaxosError, match="upgraded during the backup"):
            node.admin.backup(tmp_path / "backup")
        node.admin.backup(tmp_path / "backup")


def test_the_copy_of_another_cluster_counts_for_nothing(tmp_path: Path) -> None:
    for name, machine in (("one", Shop), ("two", Lossy)):
        with opened(tmp_path / name, machine) as node:
            node.execute(machine.add(1), timeout=DEADLINE)
    shutil.copy(tmp_path / "one/checkpoints/schemas", tmp_path / "two/checkpoints")
    opened(tmp_path / "two", Lossy).close()


def test_a_schema_that_fits_into_no_value_is_refused_at_open(tmp_path: Path) -> None:
    with pytest.raises(paxos.ConfigError, match="Raise the option max_value"):
        opened(tmp_path, max_value=100)


# -- a new cluster


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("other", [Careless, Raw])
def test_a_new_cluster_with_two_schemas_applies_the_values_of_one(
    other: Any, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(world: SimCluster) -> None:
        calls = [node.propose(Shop.add(1).data) for node in world.nodes]
        done = [not isinstance(each, Exception) for each in await asyncio.gather(*calls, return_exceptions=True)]
        await world.sleep(3)
        stopped = [bool(STOPS & {*causes(node)}) for node in world.nodes]
        assert stopped in ([False, False, True], [True, True, False])
        assert done == [not each for each in stopped]
        for node in (1, 2, 3) if other is Careless else ():
            assert getattr(world.machine(node), "total", 0) == (0 if stopped[node - 1] else sum(done))

    made = iter([Shop, Shop, other])
    monkeypatch.setattr(SimCluster, "check", lambda *arguments, **options: None)  # it would call the function, too
    monkeypatch.setattr(SimCluster, "_formed", lambda self: asyncio.sleep(0))
    play(story, lambda: next(made)(), seed=seed)


def test_a_value_that_waits_for_the_schema_ends_in_time_and_is_not_executed(tmp_path: Path) -> None:
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(3), state_machine=Shop) as node:
        with pytest.raises(paxos.NotAvailable, match="not executed"):
            node.propose(Shop.add(1), timeout=0.05)
        assert node.status().pending == 0


def test_a_record_binds_only_right_after_what_its_proposer_has_seen() -> None:
    """Otherwise a typed node could bind a schema after values in bytes, and no code would fit the log."""
    machines, code = Machines({0: Raw()}, {}, SkipList(), table=GroupTable()), schemas.code_of({0: Shop()})
    machines.apply(0, [(0, [b"value"])])
    machines.apply(1, [(r.SYSTEM_ID, [r.Bind(0, code.name, 1, code.schema).encode()])])
    assert not machines.agreed.versions.schemas.bound


def test_typed_code_stops_at_a_value_without_a_schema() -> None:
    async def story(world: SimCluster) -> None:
        await world.node(1).execute(Shop.add(1).data)
        await world.deploy(3, Shop)
        await assert_stopped(world, 3, "typed commands in this code")
        await world.node(1).execute(b"the others go on")

    play(story, Raw)


def test_code_for_bytes_applies_no_value_of_a_typed_cluster() -> None:
    machines, code = Machines({0: Raw()}, {}, SkipList(), table=GroupTable()), schemas.code_of({0: Shop()})
    with pytest.raises(paxos.SchemaDiffers, match="typed commands in the cluster"):
        machines.apply(0, [(r.SYSTEM_ID, [r.Bind(0, code.name, 1, code.schema).encode()]), (0, [b"value"])])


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
        assert (first.agreed.versions.entries, first.agreed.versions.schemas) == ({}, schemas.NO_SCHEMAS)
        assert schemas.FILE not in first.engine.files().names()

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
        assert node.group("a")._calls.group.agreed.code is node.group("b")._calls.group.agreed.code
        assert node.group("a")._calls.group.agreed.versions.schemas is schemas.NO_SCHEMAS


# -- upgrades


@pytest.mark.parametrize("kind", ["", "shop"])
def test_a_version_comes_into_force_only_with_one_schema(kind: str) -> None:
    async def deploy(world: SimCluster, node: int, code: type[Shop]) -> None:
        await (world.deploy(node, kinds={kind: code}) if kind else world.deploy(node, code))
        await world.sleep(2)

    async def story(world: SimCluster) -> None:
        await world.node(1).create_group("a", kind="shop")
        for node, code in ((1, OtherSecond), (2, Second), (3, OtherSecond)):
            await deploy(world, node, code)
        with pytest.raises(paxos.VersionRefused, match=r"new code of.*nodes \[1, 3\]. On node 2: .*comment"):
            await world.node(2).admin.upgrade()
        await deploy(world, 3, Second)  # the schema can still be corrected
        await deploy(world, 1, Shop)
        await deploy(world, 1, Second)
        assert await world.node(1).admin.upgrade(kind=kind) == 2
        await world.sleep(1)
        with pytest.raises(paxos.SchemaDiffers, match=r"OtherSecond cannot follow version 2.*comment"):
            await deploy(world, 1, OtherSecond)

    play(story, kinds={"shop": Shop}, auto_upgrade=True)


def test_an_upgrade_does_not_bind_the_schema_of_replaced_code(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(world: SimCluster) -> None:
        for node in (1, 2, 3):
            await world.deploy(node, OtherSecond)
        await world.sleep(2)
        monkeypatch.setattr("paxos.node.cluster.versions.Versions._must_report", lambda self: False)
        await world.deploy(3, Second)
        with pytest.raises(paxos.VersionRefused, match=r"nodes \[3\] have not reported"):
            await world.node(1).admin.upgrade(timeout=30)

    play(story)


@pytest.mark.parametrize("fetches", [False, True])
def test_a_node_that_has_missed_the_upgrade_stops_when_it_hears_of_the_schema(fetches: bool) -> None:
    async def story(world: SimCluster) -> None:
        for node in (1, 2, 3):
            await world.deploy(node, Second)
        await world.sleep(2)
        await world.crash(3)
        assert await world.node(1).admin.upgrade(timeout=30) == 2
        total = await world.node(1).execute(Shop.add(1))
        while fetches and not all(node.status().result().first_instance for node in world.nodes):
            total = (await world.node(1).propose_many([Shop.add(1)] * 500))[-1]
        await world.deploy(3, OtherSecond)
        await assert_stopped(world, 3, "remark")
        if not fetches:
            await world.crash(2)
            assert await world.node(1).execute(Shop.add(0), timeout=30) == 1, "node 3 still votes"
        assert await (await world.deploy(3, Second)).read(Shop.get(), timeout=30) == total

    play(story, tuning=paxos.Tuning(checkpoint_instances=10))


def test_a_command_that_comes_too_late_leaves_its_key_unused() -> None:
    async def story(world: SimCluster) -> None:
        assert await world.node(1).execute(Shop.add(1), key="old") == 1
        await world.deploy(1, Renamed)
        await world.node(1).admin.upgrade()
        await world.node(1).admin.checkpoint()
        node = await world.deploy(1)
        with pytest.raises(paxos.VersionRefused):
            await node.execute(Shop.add(1).data, key="late")
        assert await node.execute(Renamed.put(5), key="late") == 6
        assert await node.execute(Shop.add(1), key="old") == 1, "an earlier outcome counts"

    play(story, nodes=1)


@pytest.mark.proof
@pytest.mark.parametrize("seed", range(3))
def test_calls_during_an_upgrade_are_applied_once_or_leave_their_keys_unused(seed: int) -> None:
    async def call(node: paxos.Node, key: str, command: Any) -> str | None:
        try:
            await node.execute(command, key=key)
        except paxos.VersionRefused:
            return key
        return None

    async def story(world: SimCluster) -> None:
        for node in (1, 2, 3):
            await world.deploy(node, Renamed)
        await world.sleep(3)
        upgrade = asyncio.create_task(world.node(1).admin.upgrade())
        calls: list[asyncio.Task[str | None]] = []
        while not upgrade.done() or len(calls) < 100:
            command = world.random.choice([Shop.add(1), Renamed.put(1)])
            calls.append(asyncio.create_task(call(world.random.choice(world.nodes), str(len(calls)), command)))
            await world.sleep(0.0002)
        refused = [key for key in await asyncio.gather(*calls) if key is not None]
        assert 0 < len(refused) < len(calls)
        await asyncio.gather(*[world.node(2).execute(Renamed.put(1), key=key) for key in refused])
        assert await world.node(2).execute(Renamed.put(0)) == len(calls)

    play(story, seed=seed)


def row(code: str, *copies: str, span: tuple[int, int] = (1, 1)) -> r.Knows:
    """Returns the row of node 1, which has this code for the kind "k"."""
    return r.Knows(1, "i", {"k": span}, {"k": code}, [*copies], {code: {0: {CODE: code}}})


def test_old_schemas_are_kept_within_bounds_or_while_a_member_has_their_code() -> None:
    agreed = Agreed({}, {}, first=True)
    agreed.change(row("1"))
    agreed.begin_kind("k", [(1, "i")], [], 1)
    for version in range(2, 100):
        agreed.change(row("withdrawn"))
        agreed.change(row(str(version), "7"))
        agreed.change(r.Raise([(1, "i")]))
    assert list(agreed.versions.schemas.bound["k"]) == [7, *range(100 - schemas.KEPT_VERSIONS, 100)]
    assert len(agreed.versions.schemas.texts) == schemas.KEPT_VERSIONS + 1
    assert "has forgotten" in agreed.versions.schemas.changes("k", 1, schemas.code_of({0: Shop()}))


# -- kinds


@pytest.mark.proof
@simulate(Shop, seeds=3, kinds={"shop": Shop}, tuning=paxos.Tuning(checkpoint_instances=40), auto_upgrade=True)
async def test_groups_follow_an_upgrade_under_faults(world: SimCluster) -> None:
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
    assert {(await node.group(name).status()).version for node in world.nodes for name in done} == {2}


def test_a_follower_with_new_code_reads_a_group_that_has_had_no_value() -> None:
    async def story(world: SimCluster) -> None:
        group = await world.node(1).create_group("a", kind="shop")
        await group.wait_ready()
        node = await world.deploy((await group.status()).leader_id % 3 + 1, kinds={"shop": Second})
        assert await node.group("a").read(Shop.get()) == 0

    play(story, kinds={"shop": Shop})


def test_a_kind_gets_its_first_group_only_with_one_schema() -> None:
    async def story(world: SimCluster) -> None:
        await world.deploy(3, kinds={"shop": Careless})
        await world.sleep(2)
        with pytest.raises(paxos.ChangeRefused, match=r"On node 3: .*note"):
            await world.node(1).create_group("a", kind="shop")
        for node in (1, 2):  # nothing is bound yet
            await world.deploy(node, kinds={"shop": Careless})
        assert await (await world.node(2).create_group("a", kind="shop")).execute(Careless.add(1)) == 1

    play(story, kinds={"shop": Shop})


def test_a_kind_begins_with_a_schema_although_a_member_without_a_row_holds_its_version_back() -> None:
    agreed = Agreed({}, {}, first=True)
    agreed.change(row("b", span=(2, 3)))
    agreed.begin_kind("k", [(1, "i"), (2, "new disk")], [], 1)
    assert agreed.versions.schemas.bound == {"k": {1: schemas.Version("b", 2)}}


@pytest.mark.proof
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
        await world.sleep(3)
        for name in "ab":
            await (await world.node(1).create_group(name, kind="shop")).execute(Shop.add(1))
        await world.deploy(3, kinds={"shop": Careless, "raw": Raw})
        await assert_stopped(world, 3, "note", "b")
        await world.node(3).group("raw").execute(b"value")
        await world.crash(2)
        assert await world.node(1).group("a").execute(Shop.add(1), timeout=30) == 2, "node 3 still votes"

    play(story, kinds={"shop": Shop, "raw": Raw})


@pytest.mark.parametrize("through", ["log", "checkpoint", "restart"])
@pytest.mark.parametrize("code", [Second, OtherSecond])
def test_a_group_that_is_ahead_of_the_first_group_waits_for_the_schema(
    code: type[Shop], through: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(world: SimCluster) -> None:
        await world.node(1).create_group("a", kind="shop")
        for node in (1, 2, 3):
            await world.deploy(node, kinds={"shop": Second})
        await world.sleep(2)
        await world.node(3).admin.checkpoint()
        await world.crash(3)
        group = world.node(1).group("a")
        await world.node(1).admin.upgrade(timeout=30)
        total = await group.execute(Shop.add(1))
        while through != "log" and not all(node.group("a").status().result().first_instance for node in world.nodes):
            total = (await group.propose_many([Shop.add(1)] * 500))[-1]
        # Node 3 now behaves as if its first group had not reached the upgrade.
        monkeypatch.setattr("paxos.node.cluster.deploy.schema_guard.SchemaChecks._hear", lambda self: False)
        for _ in range(2 if through == "restart" else 1):
            await world.deploy(3, kinds={"shop": code})
            await world.sleep(10)
            status = await world.node(3).group("a").status()
            assert (status.chosen, status.version, status.alarms) == ((await group.status()).chosen, 2, {})
            with pytest.raises(paxos.NotAvailable, match="schema of version 2"):
                await world.node(3).group("a").read(Shop.get(), timeout=1)
        monkeypatch.undo()
        world.node(3)._runtime.cluster.versions.schemas.follow(True)
        if code is Second:
            assert await world.node(3).group("a").execute(Shop.add(1)) == total + 1
        else:
            await assert_stopped(world, 3, "remark", "a")

    play(story, kinds={"shop": Shop}, tuning=paxos.Tuning(checkpoint_instances=10))


# -- members and checkpoints


@pytest.mark.parametrize("kind", ["", "shop"])
def test_a_learner_with_another_schema_gets_no_vote(tmp_path: Path, kind: str) -> None:
    def code(shop: type) -> dict[str, Any]:
        return {"kinds": {kind: shop}} if kind else {"machine": shop}

    async def story(c: Cluster) -> None:
        if kind:
            await c.nodes[1].create_group("a", kind=kind, timeout=DEADLINE)
        for node, shop in ((2, Careless), (3, Second)):
            await c.nodes[1].admin.add(node, c.address(node), timeout=DEADLINE)
            await c.start(node, **code(shop))
            await until(lambda: STOPS & {*causes(c.nodes[2])}, "node 2 has caught up, and stops")
        await until(lambda: 3 in c.nodes[1].members().result().voters, "the node with a frozen copy votes")
        assert 2 not in (await c.nodes[1].members()).voters
        await c.stop(2)
        await c.start(2, **code(Shop))
        await until(lambda: 2 in c.nodes[1].members().result().voters, "with the right code, the node votes")

    run(tmp_path, story, count=1, **({"machine": Shop} | code(Shop)))


@pytest.mark.parametrize("why", ["learner", "moved"])
def test_a_node_outside_of_a_group_does_not_hold_up_a_start_without_copies(why: str) -> None:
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
            await sim.install(id_, Careless, Shop)
        assert await sim.node(1).group("a").execute(Shop.add(1), timeout=30) == 2

    with Failing(Shop, first=2 if why == "learner" else 3) as sim:
        sim.run(story())


@pytest.mark.parametrize("kind", [*proofs(""), "bank"])
def test_checkpoints_before_and_after_a_switch_keep_each_result(tmp_path: Path, kind: str) -> None:
    def code(bank: type) -> dict[str, Any]:
        return {"machine": None, "kinds": {kind: bank}} if kind else {"machine": bank}

    with opened(tmp_path, **code(Bank)) as node:
        (node.create_group("a", kind=kind, timeout=DEADLINE) if kind else node).execute(
            Bank.deposit(10), timeout=DEADLINE
        )
    with opened(tmp_path, **code(FeeBank)) as node:
        bank = node.group("a") if kind else node
        assert bank.execute(Bank.deposit(10), timeout=DEADLINE) == 20
        bank.admin.checkpoint()
        assert bank.execute(Bank.deposit(10), timeout=DEADLINE) == 30
        node.admin.upgrade(timeout=DEADLINE)
        assert bank.execute(Bank.deposit(10), timeout=DEADLINE) == 39
        bank.admin.checkpoint()
        assert node.status().alarms == {}
    with opened(tmp_path, **code(FeeBank)) as node:
        bank = node.group("a") if kind else node
        assert bank.execute_many([FeeBank.collect(), FeeBank.deposit(1)], timeout=DEADLINE) == [1, 39]


def test_a_forgotten_state_machine_names_the_setting(tmp_path: Path) -> None:
    given: Any = {"node_id": 1, "cluster": book(1), "mirror": False}
    with paxos.SyncNode.open(tmp_path, state_machine=Shop, **given) as node:
        node.execute(Shop.add(1), timeout=DEADLINE)
    with pytest.raises(paxos.SchemaDiffers, match="setting state_machine="):
        paxos.SyncNode.open(tmp_path, kinds={"raw": Raw}, **given).close()
