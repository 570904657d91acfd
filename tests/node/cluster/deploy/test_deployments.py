"""Only the code in force runs a call, with frozen copies or without them (rule 38)."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import shutil
import subprocess
import sys
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from click.testing import CliRunner

import paxos
from failing import Failing, Sum, copied, fill
from marks import proofs
from nodes import DEADLINE, book
from paxos.cli import admin
from paxos.node.cluster.deploy import deployment
from paxos.node.cluster.timestamps import Timestamps
from paxos.testing import SimCluster
from paxos.typed.releases import schema
from paxos.typed.replicated import state_in

BANK = """
import paxos

class Bank(paxos.Replicated):
    total: int = 0

    @paxos.command
    def deposit(self, amount: int) -> int:
        self.total += amount - {fee}
        return self.total

    @paxos.query
    def get(self, name: str = "total") -> int:
        return getattr(self, name)
{more}
"""
LIMIT = """
    limit: int = 9

    @paxos.command
    def set_limit(self, limit: int) -> None:
        self.limit = limit
"""
NARROW = """
    notes: paxos.Table[int, int]

    @paxos.command
    def note(self, note: int | None) -> None:
        self.notes[0] = note
"""
WIDE = NARROW.replace("int]", "int | None]")
TIMER = """
    ticks: int = 0
    at: float = 0.0

    def wake_at(self):
        return self.at

    def wake(self):
        self.ticks, self.at = self.ticks + 1, self.paxos.steady + 0.02
"""
Release = Callable[..., Any]
_numbers = itertools.count()
both_kinds = pytest.mark.parametrize("kind", ["", *proofs("bank")])


@pytest.fixture
def release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Release]:
    """Makes a release of the bank in a module of its own. ``copies`` are the releases of which it has frozen copies."""
    names: list[str] = []

    def make(fee: int = 0, more: str = "", copies: tuple[type, ...] = (), title: str = "Bank") -> Any:
        names.append(name := f"bank{next(_numbers)}")
        (folder := tmp_path / name).mkdir()
        (folder / f"{name}.py").write_text(BANK.format(fee=fee, more=more).replace("Bank", title))
        monkeypatch.setattr(sys, "path", [str(folder), *sys.path])
        return getattr(__import__(name), title)

    yield make
    for name in names:
        del sys.modules[name]


class Service:
    """A simulated cluster whose bank is the first group, or the group "a" of a kind."""

    def __init__(self, world: SimCluster, kind: str) -> None:
        self.world, self.kind = world, kind

    def at(self, node: int) -> Any:
        return self.world.node(node).group("a") if self.kind else self.world.node(node)

    async def deploy(self, code: Any, *nodes: int) -> None:
        for node in nodes or (1, 2, 3):
            await (self.world.deploy(node, kinds={self.kind: code}) if self.kind else self.world.deploy(node, code))

    async def upgrade(self, code: Any) -> int:
        await self.deploy(code)
        return await self.world.node(1).admin.upgrade(kind=self.kind, timeout=30)

    async def close(self) -> None:
        for node in self.world.nodes:
            await node.close()

    async def everywhere(self, query: Any) -> set[int]:
        return {await self.at(node + 1).read(query, timeout=30) for node in range(len(self.world.nodes))}


def play(story: Callable[[Service], Coroutine[Any, Any, None]], code: Any, kind: str = "", **options: Any) -> None:
    async def whole(world: SimCluster) -> None:
        if kind:
            await world.node(1).create_group("a", kind=kind)
        await story(Service(world, kind))

    with SimCluster(None if kind else code, kinds={kind: code} if kind else None, **options) as world:
        world.cluster.may_raise += (paxos.UnknownVersion,)
        world.run(whole(world))


# -- with frozen copies


@both_kinds
@pytest.mark.parametrize("seed", [0, *proofs(*range(1, 6))])
def test_a_rolling_deployment_under_load_changes_no_acknowledged_result(release: Release, kind: str, seed: int) -> None:
    old = release()
    withdrawn = release(5, copies=(old,))
    new = release(1, "    limit: int = 9", (old, withdrawn))
    totals = [0]

    async def write(bank: Service) -> None:
        while totals[-1] - totals[-2:][0] != 9:
            with contextlib.suppress(paxos.NotAvailable, paxos.OutcomeUnknown, paxos.NodeClosed, paxos.UnknownGroup):
                node = bank.world.random.randint(1, 3)
                totals.append(await bank.at(node).execute(new.deposit(10), key=str(len(totals))))
            await bank.world.sleep(0.1)

    async def story(bank: Service) -> None:
        writer = asyncio.create_task(write(bank))
        for code, node in [(withdrawn, 1), (old, 1), *itertools.product((withdrawn, new), (1, 2, 3))]:
            await bank.world.sleep(0.5)
            await bank.deploy(code, node)
        assert len(totals) > 10
        assert await bank.world.node(2).admin.upgrade(kind=kind, timeout=30) == 2
        await writer
        assert totals[:-1] == list(range(0, totals[-1], 10))
        await bank.deploy(new)
        assert (await bank.everywhere(new.get()), await bank.everywhere(new.get("limit"))) == ({totals[-1]}, {9})

    play(story, old, kind, seed=seed)


def test_older_code_drops_nothing_silently(release: Release) -> None:
    old = release()
    new = release(0, "    limit: int = 9", (old,))

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.deposit(7))
        await bank.upgrade(new)
        for code in old, release(copies=(new,)):
            with pytest.raises(paxos.SchemaDiffers, match=r"(?s)earlier version 1, cannot follow version 2.*limit"):
                await bank.deploy(code, 1)

    play(story, old)


@both_kinds
def test_code_that_does_not_fit_the_real_state_upgrades_nothing(release: Release, kind: str) -> None:
    old = release(0, WIDE)

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.note(None))
        await bank.world.sleep(1)
        with pytest.raises(paxos.VersionRefused, match=r"(?s)does not fit.*notes.*Nothing was changed"):
            await bank.upgrade(release(1, NARROW, (old,)))
        await bank.world.sleep(3)
        assert await bank.at(1).execute(old.deposit(7)) == 7
        await bank.deploy(release(2, WIDE, (old,)))
        await bank.world.sleep(5)
        assert await bank.at(1).execute(old.deposit(7)) == 12

    play(story, old, kind, auto_upgrade=True)


@both_kinds
def test_after_an_upgrade_no_start_needs_the_old_code(release: Release, kind: str) -> None:
    old = release()

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.deposit(7))
        await bank.upgrade(release(1, copies=(old,)))
        await bank.deploy(release(1))
        assert await bank.everywhere(old.get()) == {7}

    play(story, old, kind)


def test_a_short_script_learns_that_its_edit_is_not_in_force(
    release: Release, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old, cluster = release(1), book(1)
    for code, total in (release(), 7), (old, 13), (old, 19), (release(2, copies=(old,)), 25):
        assert "earlier code" not in caplog.text
        with paxos.SyncNode.open(tmp_path / "data", node_id=1, cluster=cluster, state_machine=code) as node:
            assert node.execute(code.deposit(7), timeout=DEADLINE) == total
    assert "the main state machine runs its earlier code until the upgrade" in caplog.text


def test_code_that_is_not_in_force_is_logged_and_later_raises_an_alarm(
    release: Release, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deployment, "OVERDUE_NS", 5 * 10**9)
    old = release()
    new = release(1, copies=(old,))

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.deposit(7))
        logging.getLogger("paxos").setLevel(logging.WARNING)  # until the simulation ends
        await bank.deploy(new, 1)
        await bank.world.sleep(4)
        assert "is not in force: it needs the new code on nodes 2, 3" in caplog.text
        status = await bank.at(1).status()
        assert (status.held_back_by, status.alarms) == ((2, 3), {})
        await bank.deploy(new, 2, 3)
        await bank.world.sleep(5)
        assert "all members have it, and `paxos admin upgrade`" in caplog.text
        assert (await bank.at(1).status()).alarms == {"upgrade-overdue": 1}
        await bank.at(1).admin.upgrade()
        await bank.world.sleep(2)
        assert "Bank.deposit has changed" in caplog.text
        assert all(alarm.ended for alarm in bank.at(1)._runtime.first.alarms.raised)

    play(story, old)


@pytest.mark.parametrize("fee", [1, 2])
def test_the_log_names_the_class_of_each_kind(release: Release, caplog: pytest.LogCaptureFixture, fee: int) -> None:
    """Classes that differ only in their names share one stored schema."""
    old = {"bank": release(), "shop": release(title="Shop")}
    new = {"bank": release(1, copies=(old["bank"],)), "shop": release(fee, copies=(old["shop"],), title="Shop")}

    async def story(world: SimCluster) -> None:
        logging.getLogger("paxos").setLevel(logging.WARNING)  # until the simulation ends
        for kind in old:
            await world.node(1).create_group(kind, kind=kind)
        await world.deploy(1, kinds=new)
        await world.node(1).admin.upgrade()

    with SimCluster(None, nodes=1, kinds=old) as world:
        world.run(story(world))
    changes = {text.partition("Since version 1: ")[2] for text in caplog.messages} - {""}
    assert changes == {"Bank.deposit has changed", "Shop.deposit has changed"}


def test_a_frozen_class_gets_the_arguments_and_keeps_its_timer(release: Release) -> None:
    init = "    def __init__(self, total):\n        self.total = total\n"
    old = release(0, init + TIMER)
    new = release(1, init + TIMER.partition("    def ")[0], (old,))

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.deposit(7))
        await bank.deploy(partial(new, 50))
        await bank.world.sleep(3)
        ticks = await bank.at(1).read(old.get("ticks"))
        await bank.world.sleep(1)
        assert await bank.at(1).read(old.get("ticks")) > ticks + 10
        assert await bank.everywhere(old.get()) == {57}

    play(story, partial(old, 50))


def test_a_new_release_of_a_recipe_needs_no_copy_and_its_rules_begin_at_the_upgrade() -> None:
    def shop(**body: Any) -> Any:
        recipe: Any = type("Recipe", (paxos.Replicated,), {"__module__": "paxos.recipes", **body})

        class Shop(recipe):
            @paxos.command
            def rules(self) -> int:
                return self.paxos.version

        return Shop

    def more(self: object) -> None:
        pass

    more.__module__ = "paxos.recipes"
    old, new = (
        shop(_paxos_versions=(1,)),
        shop(_paxos_versions=(1, 2), __annotations__={"_more": int}, _more=0, more=paxos.command(more)),
    )
    assert len({schema.identity(schema.schema_of(state_in(each()))) for each in (old, new)}) == 1

    async def story(bank: Service) -> None:
        for node in (1, 2, 3):
            assert await bank.at(node).execute(old.rules()) == 1
            await bank.deploy(new, node)
        assert await bank.at(1).execute(old.rules()) == 1
        await bank.at(1).admin.upgrade(timeout=30)
        assert await bank.at(1).execute(old.rules()) == 2

    play(story, old)


# -- rollbacks


@pytest.mark.parametrize("kind", ["", "bank"])
def test_after_a_rollback_the_previous_build_starts_and_keeps_the_newer_values(release: Release, kind: str) -> None:
    old = release()
    new = release(1, LIMIT, (old,))

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.deposit(7))
        await bank.upgrade(new)
        assert await bank.at(1).execute_many([new.set_limit(5), new.deposit(3)]) == [None, 9]
        for code in old, release(copies=(old, new)):  # the second may only have been tidied
            with pytest.raises(paxos.SchemaDiffers, match="paxos admin rollback"):
                await bank.deploy(code, 1)
        await bank.deploy(new, 1)
        assert await bank.world.node(2).admin.rollback() == {kind: 3}
        for node in (1, 2, 3):  # without a close, and without a node that could help
            await bank.world.crash(node)
        await bank.deploy(old)
        assert await bank.at(3).execute(old.deposit(1), timeout=30) == 10
        for node in (1, 2, 3):
            await bank.at(node).admin.checkpoint()
        assert await bank.upgrade(new) == 4
        assert (await bank.everywhere(old.get()), await bank.everywhere(old.get("limit"))) == ({10}, {5})

    play(story, old, kind)


@both_kinds
def test_a_rollback_names_absent_nodes_and_nothing_repeats_or_undoes_it(release: Release, kind: str) -> None:
    first = release()
    second = release(1, copies=(first,))
    third = release(2, copies=(first, second))

    async def story(bank: Service) -> None:
        await bank.at(1).execute(first.deposit(0))
        with pytest.raises(paxos.VersionRefused, match="no upgrade"):
            await bank.world.node(1).admin.rollback()
        await bank.upgrade(second)
        await bank.deploy(third, 2)
        await bank.at(2).read(first.get())
        with pytest.raises(paxos.VersionRefused, match=r"node 2 has code .* not in force"):
            await bank.world.node(1).admin.rollback()
        await bank.upgrade(third)
        await bank.world.sleep(1)
        with pytest.raises(paxos.SchemaDiffers, match=r"earlier version 2.*paxos admin rollback"):
            await bank.deploy(second, 3)
        with pytest.raises(paxos.OutcomeUnknown, match="not stored on node 3"):
            await bank.world.node(1).admin.rollback(timeout=6)
        await bank.deploy(third, 3)
        await bank.world.sleep(3)
        assert await bank.world.node(3).admin.rollback() == {kind: 4}
        assert await bank.at(1).execute(first.deposit(10)) == 9
        await bank.deploy(second)
        await bank.world.sleep(2)
        with pytest.raises(paxos.VersionRefused, match="taken back already"):
            await bank.world.node(3).admin.rollback()

    play(story, first, kind, auto_upgrade=True)


@pytest.mark.parametrize(("frozen", "refusal"), [(True, "does not fit.*notes"), (False, "no frozen copy")])
def test_a_rollback_that_would_fail_changes_nothing(release: Release, frozen: bool, refusal: str) -> None:
    old = release(0, NARROW)

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.deposit(7))
        await bank.close()
        await bank.deploy(release(1, WIDE, (old,) * frozen), 1)
        await bank.at(1).admin.upgrade()
        await bank.at(1).execute(old.note(None))
        with pytest.raises(paxos.VersionRefused, match=refusal):
            await bank.at(1).admin.rollback()
        assert (await bank.at(1).execute(old.deposit(2)), await bank.at(1).admin.upgrade()) == (8, 2)

    play(story, old, nodes=1)


def test_a_rollback_waits_for_the_file_by_which_open_judges_the_previous_build(release: Release) -> None:
    old = release()

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.deposit(7))
        await bank.deploy(release(0, LIMIT, (old,)), 1)
        await bank.at(1).admin.upgrade()
        full = mock.patch("paxos.group.system.deploy.schemas.Schemas.write", side_effect=OSError("no space"))
        with full, pytest.raises(paxos.OutcomeUnknown, match="not stored on node 1"):
            await bank.at(1).admin.rollback(timeout=3)
        await bank.at(1).admin.rollback()
        await bank.deploy(old, 1)
        assert await bank.at(1).read(old.get()) == 7

    play(story, old, nodes=1)


def test_a_rollback_takes_back_all_kinds_of_the_last_release_and_no_other(release: Release) -> None:
    old = release()
    new = release(1, copies=(old,))

    async def story(world: SimCluster) -> None:
        for kind in "abc":
            await world.node(1).create_group(kind, kind=kind)
        for changed in "a", "abc":
            node = await world.deploy(1, kinds={kind: new if kind in changed else old for kind in "abc"})
            for kind in changed:
                await node.admin.upgrade(kind=kind)
        assert await node.admin.rollback() == {"b": 3, "c": 3}
        await node.drop_group("c")
        await node.create_group("c", kind="c")  # the first group of a kind would bring new code into force
        assert [await node.group(kind).execute(old.deposit(7)) for kind in "abc"] == [6, 7, 7]
        node = await world.deploy(1, kinds={"a": release(2, copies=(old, new)), "b": new, "c": new})
        await node.admin.upgrade(kind="a")
        assert await node.admin.rollback() == {"a": 4}

    with SimCluster(None, nodes=1, kinds=dict.fromkeys("abc", old)) as world:
        world.run(story(world))


def test_the_command_takes_back_a_release_with_a_new_attribute(release: Release, tmp_path: Path) -> None:
    old, addresses = release(), book(2)

    def start(code: Any) -> paxos.SyncNode:
        return paxos.SyncNode.open(
            tmp_path / "1", node_id=1, cluster={1: addresses[1]}, state_machine=code, serve=addresses[2]
        )

    with start(old) as node:
        node.execute(old.deposit(7), timeout=DEADLINE)
    with start(release(0, "    limit: int = 9", (old,))) as node:
        node.admin.upgrade(timeout=DEADLINE)
        result = CliRunner().invoke(admin.command, ["rollback", "--at", addresses[2]], catch_exceptions=False)
        assert "backups and moments" in result.output
    with start(old) as node:
        assert (node.read(old.get(), timeout=DEADLINE), node.status().version) == (7, 3)


# -- without a copy


@both_kinds
def test_a_lone_node_refuses_code_that_would_lose_a_value(release: Release, kind: str) -> None:
    old = release(0, LIMIT + WIDE)

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.note(None))
        await bank.close()
        with pytest.raises(paxos.SchemaDiffers, match="limit"):
            await bank.deploy(release(0, WIDE), 1)
        with pytest.raises(paxos.VersionRefused, match=r"does not fit.*notes"):
            await bank.deploy(release(0, LIMIT + NARROW), 1)
        await bank.deploy(old, 1)
        await bank.at(1).execute(old.note(1))
        await bank.close()
        await bank.deploy(release(1, LIMIT + NARROW), 1)
        assert await bank.at(1).execute(old.deposit(7)) == 6

    play(story, old, kind, nodes=1)


@pytest.mark.parametrize("kind", ["", "bank"])
@pytest.mark.parametrize("nodes", [1, *proofs(3)])
@pytest.mark.parametrize("seed", [0, *proofs(*range(1, 8))])
def test_edit_stop_and_start_need_nothing_more(release: Release, kind: str, nodes: int, seed: int) -> None:
    codes = [release(0, TIMER), release(1, TIMER + LIMIT), release(2, TIMER + LIMIT)]

    async def story(bank: Service) -> None:
        total = await bank.at(1).execute(codes[0].deposit(7))
        for fee in (1, 2):
            await bank.world.sleep(bank.world.random.random())
            ticks = await bank.at(1).read(codes[0].get("ticks"))
            await bank.close()
            closed = bank.world.now
            await bank.deploy(codes[fee], *range(1, nodes + 1))
            assert bank.world.now < closed + 20, "no open waits for its time limit"
            await bank.world.sleep(0 if nodes == 1 else 10)
            assert await bank.everywhere(codes[0].get()) == {total}
            assert await bank.at(1).execute(codes[0].deposit(10)) == (total := total + 10 - fee)
            assert await bank.at(1).read(codes[0].get("ticks")) >= ticks

    play(story, codes[0], kind, nodes=nodes, seed=seed)


@pytest.mark.parametrize("nodes", [3, 5])
def test_new_code_applies_the_timers_that_a_leader_has_left_unchosen(release: Release, nodes: int) -> None:
    async def story(bank: Service) -> None:
        await bank.world.sleep(0.1)
        *others, leader = sorted(bank.world.nodes, key=lambda node: node._runtime.first.leads())
        await asyncio.gather(*(node.close() for node in others))
        await bank.world.sleep(0.3)
        await leader.close()
        await bank.deploy(new := release(1, TIMER), *range(1, nodes + 1))
        await bank.world.sleep(3)
        assert await bank.at(1).execute(new.deposit(10)) == 9

    play(story, release(0, TIMER.replace("0.02", "0.001")), nodes=nodes)


def test_a_due_timer_waits_for_the_switch_if_the_old_code_is_gone(release: Release) -> None:
    old = release(0, more := "    rows: paxos.Table[int, int]" + TIMER)

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.deposit(10))
        await bank.close()
        await bank.world.sleep(0.1)
        await bank.deploy(new := release(1, more), 1)
        assert await bank.at(1).execute(new.deposit(10)) == 19

    play(story, old, "bank", nodes=1)


@pytest.mark.parametrize(("waited", "timestamps"), [(0.5, 1), (2.5, 0)])
def test_a_close_writes_no_timestamp_shortly_before_a_timer(release: Release, waited: float, timestamps: int) -> None:
    async def story(bank: Service) -> None:
        await bank.world.sleep(waited)
        runtime = bank.at(1)._runtime
        before = runtime.first.engine.submitted()
        runtime.settle()
        assert runtime.first.engine.submitted() - before == timestamps

    play(story, release(0, TIMER.replace("0.02", "3")), nodes=1, check_results=False)


@pytest.mark.proof
@pytest.mark.processes
def test_a_script_that_does_not_close_its_node_can_be_edited(tmp_path: Path) -> None:
    main = f"""
import atexit, threading
def refuse(thread): raise RuntimeError("since Python 3.12, no thread starts at the exit")
atexit.register(setattr, threading.Thread, "start", refuse)
atexit.register(lambda: print(node.execute(Bank.deposit(10), timeout={DEADLINE})))
node = paxos.SyncNode.open("data", node_id=1, cluster={book(1)}, state_machine=Bank, serve="unix:socket")
"""
    for fee, total in [(0, 10), (1, 19)]:
        (tmp_path / "script.py").write_text(BANK.format(fee=fee, more=main))
        ended = subprocess.run([sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
        assert (ended.stdout, "Traceback" in ended.stderr) == (f"{total}\n", False), ended.stderr


def test_a_node_works_on_after_the_main_thread_has_ended(tmp_path: Path) -> None:
    main = f"""
import threading
node = paxos.SyncNode.open("data", node_id=1, cluster={book(1)}, state_machine=Bank, mirror=False)
def work():
    threading.main_thread().join()
    total = node.execute(Bank.deposit(10), timeout={DEADLINE})
    node.admin.checkpoint()
    print(total)
threading.Thread(target=work).start()
"""
    (tmp_path / "script.py").write_text(BANK.format(fee=0, more=main))
    ended = subprocess.run([sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (ended.stdout, "Traceback" in ended.stderr) == ("10\n", False), ended.stderr


@both_kinds
def test_calls_wait_until_all_members_have_the_new_code(release: Release, kind: str) -> None:
    old, new = release(), release(1)

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.deposit(7))
        await bank.world.sleep(1)
        await bank.close()
        await bank.deploy(new, 1, 2)
        await bank.world.sleep(2)
        write = asyncio.ensure_future(bank.at(1).propose(new.deposit(10), timeout=30))
        reads = [
            asyncio.ensure_future(bank.at(2).read(new.get(), consistency=each, timeout=30))
            for each in ("stale", "linearizable")
        ]
        await bank.world.sleep(3)
        assert not any(each.done() for each in (write, *reads))
        with pytest.raises(paxos.NotAvailable, match="only when all members run it"):
            await bank.at(1).execute(new.deposit(10), timeout=1)
        assert await bank.at(2).admin.checkpoint()
        await bank.deploy(new, 3)
        assert await write == 16
        assert {*await asyncio.gather(*reads)} <= {7, 16}

    play(story, old, kind)


@pytest.mark.parametrize("freed", [False, pytest.param(True, marks=pytest.mark.proof)])
def test_a_group_that_waits_for_its_code_holds_no_log(
    release: Release, monkeypatch: pytest.MonkeyPatch, freed: bool
) -> None:
    """The group has moved away before the upgrade. So on this node, it never gets the new version."""
    old, new = release(), release(1)
    if not freed:  # as if the new voters could make no checkpoint
        monkeypatch.setattr("paxos.node.cluster.moved_groups.MovedGroups.may_free", lambda self, group: False)

    async def story(sim: Failing) -> None:
        for node in (1, 2, 3):
            await sim.deploy(node, kinds={"bank": old})
        await sim.node(1).create_group("a", kind="bank", voters=[1, 2, 3])
        await sim.at(1, "a").execute(old.deposit(7))
        await sim.at(1, "a").admin.checkpoint()
        with monkeypatch.context() as patch:  # the node ends before it frees the group
            patch.setattr("paxos.node.cluster.groups.Groups.free_moved", lambda self: None)
            await sim.node(2).admin.set_voters("a", [2, 3])
            await sim.crash(1)
        for node in (2, 3):
            await sim.node(node).close()
        for node in (1, 2, 3):
            await sim.deploy(node, kinds={"bank": new})
        assert await sim.at(2, "a").execute(new.deposit(10), timeout=30) == 16
        await fill(sim, "", 2.5)
        assert not copied(sim, 1)  # a checkpoint needs no code
        await sim.node(2).admin.set_voters("a", [1, 2, 3])
        assert await sim.at(1, "a").read(new.get(), timeout=30) == 16

    with Failing(Sum) as sim:
        sim.run(story(sim))


@both_kinds
def test_a_node_without_a_copy_does_not_open_beside_the_old_code(release: Release, kind: str) -> None:
    old = release()

    async def story(bank: Service) -> None:
        await bank.at(3).execute(old.deposit(7))
        await bank.world.node(3).close()
        with pytest.raises(
            paxos.SchemaDiffers, match=r"runs version 1.*Bank.deposit has changed.*freeze bank\d+:Bank "
        ):
            await bank.deploy(release(1), 3)
        await bank.deploy(old, 3)
        assert await bank.at(3).execute(old.deposit(1)) == 8

    play(story, old, kind)


@both_kinds
@pytest.mark.parametrize("since_checkpoint", ["all", "value", "timer"])
def test_after_a_kill_new_code_keeps_all_acknowledged_writes(
    release: Release, kind: str, since_checkpoint: str
) -> None:
    more = TIMER * (since_checkpoint == "timer")
    old = release(0, more)

    async def story(bank: Service) -> None:
        total = await bank.at(1).execute(old.deposit(7))
        for node in () if since_checkpoint == "all" else (1, 2, 3):
            await bank.at(node).read(old.get())
            await bank.at(node).admin.checkpoint()
        if since_checkpoint == "value":
            total = await bank.at(1).execute(old.deposit(7))
        await bank.world.sleep(0.1 if more else 0)
        for node in (1, 2, 3):
            await bank.world.crash(node)
        await bank.deploy(release(1, more))
        await bank.world.sleep(5)
        assert await bank.everywhere(old.get()) == {total}
        assert await bank.at(1).execute(old.deposit(7)) == total + 6
        assert (await bank.at(1).status()).version == 2

    play(story, old, kind, auto_upgrade=True)


@both_kinds
def test_a_killed_node_without_the_code_catches_up(release: Release, kind: str) -> None:
    old = release()

    async def story(bank: Service) -> None:
        await bank.at(3).execute(old.deposit(7))
        await bank.world.crash(3)
        await bank.at(1).execute(old.deposit(7))
        await bank.close()
        await bank.deploy(release(1))
        await bank.world.sleep(10)
        assert await bank.at(3).execute(old.deposit(7)) == 20

    play(story, old, kind)


def test_a_checkpoint_has_the_versions_of_the_kinds(release: Release) -> None:
    old = release()

    async def story(bank: Service) -> None:
        assert await bank.upgrade(release(1, copies=(old,))) == 2
        await bank.world.sleep(1)
        await bank.world.node(3).admin.checkpoint()
        await bank.world.crash(3)
        await bank.world.start(3)
        await bank.world.sleep(1)
        assert [
            each.group and each.group.agreed.versions.kinds.get("bank") for each in bank.world.cluster.replicas
        ] == [2] * 3

    play(story, old, "bank")


def test_a_group_that_has_missed_an_upgrade_needs_no_code_of_it(
    release: Release, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = release()

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.deposit(7))
        with monkeypatch.context() as patch:
            patch.setattr(Timestamps, "_left", lambda self, group: None)
            await bank.deploy(release(1, copies=(old,)), 1)
            with pytest.raises(paxos.OutcomeUnknown, match="version 2 is in force in group 'a'"):
                await bank.world.node(1).admin.upgrade()
            await bank.close()
        await bank.deploy(release(2), 1)
        assert await bank.at(1).execute(old.deposit(7)) == 12

    play(story, old, "bank", nodes=1)


@contextlib.contextmanager
def opened(path: Path, code: Any, kind: str) -> Iterator[Any]:
    given: dict[str, Any] = {"kinds": {kind: code}} if kind else {"state_machine": code}
    with paxos.SyncNode.open(path, node_id=1, cluster=book(1), **given) as node:
        yield node.create_group("a", kind=kind, timeout=DEADLINE) if kind else node


@both_kinds
@pytest.mark.parametrize("checkpoint", [False, True])
def test_a_killed_single_node_goes_on_with_edited_code(
    release: Release, tmp_path: Path, kind: str, checkpoint: bool
) -> None:
    old, new, killed = release(), release(1, LIMIT), tmp_path / "killed"
    with opened(tmp_path / "node", old, kind) as bank:
        bank.execute(old.deposit(7), timeout=DEADLINE)
        if checkpoint:
            bank.admin.checkpoint()
        bank.execute(old.deposit(7), timeout=DEADLINE)
        shutil.copytree(tmp_path / "node", killed)
    for total in 20, 26:
        with opened(killed, new, kind) as bank:
            assert bank.execute(new.deposit(7), timeout=DEADLINE) == total
            assert (bank.status().version, bank.status().alarms) == (2, {})
