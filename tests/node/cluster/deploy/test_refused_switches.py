"""A group whose data do not fit the code of an upgrade or a rollback keeps its code, and loses nothing (rule 38)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock
from unittest.mock import AsyncMock

import pytest

import paxos
from campaign.brought_back import call, newest_checkpoint
from failing import Bug, Failing
from marks import proofs
from nodes import DEADLINE, book
from paxos.cli import main
from paxos.node.cluster.deploy.trials import Trials
from paxos.node.cluster.groups import Groups
from paxos.offline.backups.restore_group import GroupRestore
from paxos.typed.tentative import Tentative


@dataclass
class Person:
    name: str


class Old(paxos.Replicated):
    people: paxos.Table[int, Person]
    notes: paxos.Table[int, str]

    @paxos.command
    def put(self, key: int, name: str) -> list[str]:
        self.people[key] = Person(name)
        return self.show()

    @paxos.query
    def show(self) -> list[str]:
        return [each.name for each in self.people.values()]


class Marked(Old):
    """A plus sign shows that the newer code runs. The note None does not fit the old code."""

    notes: paxos.Table[int, str | None]

    @paxos.command
    def note(self, text: str | None) -> None:
        self.notes[0] = text

    @paxos.query
    def show(self) -> list[str]:
        return [f"+{each.name}" for each in self.people.values()]


class New(Marked):
    by_name = paxos.Index[Person]("people", "name", unique=True)


class Next(New):
    @paxos.command
    def more(self) -> None:
        pass


class Tolerant(Marked):
    pass


#: Leaves out the trial, as if the row that does not fit came after it.
no_trial = partial(mock.patch.object, Trials, "run", AsyncMock(return_value=(0, [])))


class Shops(Failing):
    """Node 1 does not hold the group "far". Each group has the name "a", and the nodes have the new code."""

    def __init__(self, **options: Any) -> None:
        super().__init__(Old, nodes=3, **options)

    def play(self, story: Callable[[Shops], Awaitable[None]], code: type = New) -> None:
        async def run() -> None:
            await self.node(2).create_group("near", kind="shop")
            await self.node(2).create_group("far", kind="shop", voters=[2])
            for name in "", "near", "far":
                await self.put(name, "a", 0)
            await self.roll_out(code)
            await story(self)

        with self:
            self.run(run())

    async def roll_out(self, code: type) -> None:
        for node in 1, 2, 3:
            await self.install(node, code)
        await self.sleep(3)

    async def put(self, group: str, name: str, key: int = 1) -> None:
        await self.at(2, group).execute(Old.put(key, name))

    async def show(self, group: str) -> Any:
        return await self.at(2, group).read(Old.show())

    async def fail_in(self, group: str) -> None:
        await self.put(group, "a")
        words = f"(?s)not fit the data of .*{group or 'main'}.*by_name.*repeat `paxos admin upgrade`"
        with no_trial(), pytest.raises(paxos.VersionRefused, match=words):
            await self.node(1).admin.upgrade()

    def facts(self) -> Any:
        return self.cluster.replicas[1].runtime.survey.own_facts(0)

    def alarmed(self) -> list[str]:
        return [each.group or "" for each in self.facts().alarms if each.active and each.cause == "switch-refused"]


def test_a_group_that_has_stopped_does_not_hold_up_the_release() -> None:
    async def story(sim: Shops) -> None:
        sim.cluster.replicas[1].runtime.groups.get("far").state.fail(Bug(), "the group has failed")
        with pytest.raises(paxos.OutcomeUnknown, match="in force in group 'far'"):
            await sim.node(1).admin.upgrade()
        assert await sim.show("near") == ["+a"]

    Shops().play(story)


@pytest.mark.parametrize("stopped", [True, *proofs(False)])
def test_the_old_node_of_a_moved_group_does_not_answer_for_its_trial(stopped: bool) -> None:
    async def story(sim: Shops) -> None:
        old = sim.cluster.replicas[1].runtime.groups.get("far")
        await sim.node(2).admin.set_voters("far", [3])
        await sim.at(3, "far").execute(Old.put(1, "a"))
        if stopped:
            old.state.fail(Bug(), "the old copy has failed")
        with pytest.raises(paxos.VersionRefused, match="does not fit the data of group 'far'"):
            await sim.node(2).admin.upgrade(kind="shop")
        await sim.crash(3)
        with pytest.raises(paxos.VersionRefused, match="no node has tried the code on group 'far'"):
            await sim.node(2).admin.upgrade(kind="shop", timeout=20)

    with mock.patch.object(Groups, "free_moved"):
        Shops().play(story)


def test_a_group_that_moves_after_its_trial_switches_at_its_new_node() -> None:
    async def story(sim: Shops) -> None:
        async with await sim.connect(1) as client:
            await call(client, "TRYUPGRADE", 10, kind="shop")
            await sim.node(2).admin.set_voters("far", [3])
            await sim.node(1).admin.upgrade()
            assert await sim.at(3, "far").read(Old.show()) == ["+a"]
            await call(client, "TRYROLLBACK", 10)
        await sim.node(2).admin.set_voters("far", [2])
        await sim.at(2, "far").execute(New.note(None))
        with pytest.raises(paxos.VersionRefused, match="group 'far'"):
            await sim.node(3).admin.rollback()
        await sim.at(2, "far").execute(New.note(""))
        await sim.node(3).admin.rollback()
        assert await sim.show("far") == ["a"]

    Shops().play(story)


def test_each_group_has_its_trial_at_one_of_its_nodes() -> None:
    async def story(sim: Shops) -> None:
        await sim.put("far", "a")
        async with await sim.connect(1) as client:
            with pytest.raises(paxos.VersionRefused, match=r"(?s)data of group 'far'.*by_name.*Nothing was changed"):
                await client.admin.upgrade()
        await sim.put("far", "b")
        await sim.crash(2)
        with pytest.raises(paxos.VersionRefused, match="no node has tried the code on group 'far'"):
            await sim.node(1).admin.upgrade(timeout=20)
        assert (await sim.node(1).status()).version == 1
        await sim.start(2)
        await sim.node(1).admin.upgrade()
        assert await sim.show("far") == ["+a", "+b"]

    Shops().play(story)


@pytest.mark.parametrize("group", ["far", *proofs("", "near")])
def test_the_group_serves_with_its_old_code_until_the_operator_repeats(group: str) -> None:
    async def story(sim: Shops) -> None:
        await sim.fail_in(group)
        await sim.fail_in(group)
        assert await sim.show(group) == ["a", "a"]
        await sim.put(group, "b")
        await sim.at(2, group).admin.checkpoint()
        await sim.roll_out(New)
        assert await sim.show(group) == ["a", "b"]
        assert sim.alarmed() == [group]
        assert len(sim.facts().code) == 2  # so `freeze --prune` keeps the copy
        chosen = (await sim.at(2, group).status()).chosen
        await sim.sleep(5)
        assert (await sim.at(2, group).status()).chosen < chosen + 4
        await sim.node(1).admin.upgrade()
        assert await sim.show(group) == ["+a", "+b"]
        assert sim.alarmed() == []

    Shops().play(story)


@pytest.mark.parametrize("group", ["far", *proofs("")])
def test_a_rollback_may_follow_a_refused_upgrade(group: str) -> None:
    async def story(sim: Shops) -> None:
        await sim.fail_in(group)
        await sim.roll_out(Next)
        with pytest.raises(paxos.VersionRefused, match="Nothing was changed"):
            await sim.node(1).admin.upgrade()
        await sim.roll_out(New)
        assert await sim.node(1).admin.rollback() == {"": 3, "shop": 3}
        assert sim.alarmed() == []
        await sim.roll_out(Old)
        assert (await sim.show(group), await sim.show("near")) == (["a", "a"], ["a"])

    Shops().play(story)


@pytest.mark.parametrize("way", ["repeat", *proofs("upgrade", "next release")])
def test_a_refused_rollback_leaves_the_newer_code(way: str) -> None:
    async def story(sim: Shops) -> None:
        await sim.node(1).admin.upgrade()
        await sim.at(2, "far").execute(New.note(None))
        with no_trial(), pytest.raises(paxos.VersionRefused, match=r"(?s)'far'.*notes.*repeat `paxos admin rollback`"):
            await sim.node(1).admin.rollback()
        assert (await sim.show("far"), await sim.show("near"), sim.alarmed()) == (["+a"], ["a"], ["far"])
        if way == "repeat":
            await sim.at(2, "far").execute(New.note(""))
            assert await sim.node(1).admin.rollback() == {"": 3, "shop": 3}
            await sim.roll_out(Old)
            assert await sim.show("far") == ["a"]
        else:
            await sim.roll_out(New if way == "upgrade" else Next)
            assert await sim.node(1).admin.upgrade() == 4
            assert await sim.show("far") == await sim.show("near") == ["+a"]
        assert sim.alarmed() == []

    Shops().play(story)


@pytest.mark.parametrize("group", ["near", *proofs("", "far")])
def test_a_release_that_accepts_the_data_may_follow(group: str) -> None:
    async def story(sim: Shops) -> None:
        await sim.fail_in(group)
        await sim.roll_out(Tolerant)
        assert await sim.node(1).admin.upgrade() == 3
        assert sim.alarmed() == []
        await sim.restart(1, 2, 3)
        for name in "", "near", "far":
            assert await sim.show(name) == (["+a", "+a"] if name == group else ["+a"])

    Shops().play(story)


def test_a_release_without_copies_takes_over_a_group_that_lags() -> None:
    class Bare(Marked):
        pass

    async def story(sim: Shops) -> None:
        await sim.fail_in("near")
        await sim.sleep(3)
        for node in sim.nodes:
            await node.close()
        await sim.roll_out(Bare)
        assert await sim.show("near") == ["+a", "+a"]

    Shops().play(story)


def test_a_corrected_group_does_not_wait_for_another_one() -> None:
    async def story(sim: Shops) -> None:
        await sim.put("near", "a")
        await sim.put("far", "a")
        await sim.fail_in("")
        await sim.put("far", "b")
        with pytest.raises(paxos.VersionRefused, match=r"(?s)main state machine.*group 'near'"):
            await sim.node(2).admin.upgrade()
        assert (await sim.show("far"), sorted(sim.alarmed())) == (["+a", "+b"], ["", "near"])

    Shops().play(story)


@pytest.mark.parametrize("group", ["near", *proofs("")])
def test_an_absent_node_and_each_replay_refuse_at_the_same_instance(group: str) -> None:
    async def story(sim: Shops) -> None:
        await sim.crash(3)
        await sim.sleep(5)
        await sim.fail_in(group)
        await sim.put(group, "a", 2)  # only the old code takes this
        await sim.restart(1, 2)
        for key, name in (1, "b"), (2, "c"):
            await sim.put(group, name, key)
        await sim.start(3)
        assert await sim.at(3, group).read(Old.show()) == ["a", "b", "c"]
        await sim.node(3).admin.upgrade()
        await sim.restart(1, 2, 3)
        for node in 1, 2, 3:
            assert await sim.at(node, group).execute(Old.put(3, "d")) == ["+a", "+b", "+c", "+d"]

    Shops().play(story)


@pytest.mark.proof
def test_writes_race_with_the_real_trial() -> None:
    refusals = []

    async def story(sim: Shops) -> None:
        async def write(group: str) -> None:
            with contextlib.suppress(paxos.DuplicateKey, paxos.CommandFailed):  # the index is in force
                while True:
                    await sim.put(group, sim.random.choice("abc"))
                    await sim.sleep(0.002)

        writers = asyncio.gather(write(""), write("near"))
        while not writers.done():
            with contextlib.suppress(paxos.VersionRefused):
                await sim.node(1).admin.upgrade()
        await writers
        refusals.extend(each.group or "" for each in sim.alarms if each.cause == "switch-refused")
        await sim.restart(1, 2, 3)
        for group in "", "near":
            assert await sim.show(group) in (["+a", "+b"], ["+a", "+c"])

    for seed in range(12):
        Shops(seed=seed).play(story)
    assert {*refusals} == {"", "near"}


@pytest.mark.proof
def test_a_rollback_also_withdraws_the_kinds_that_await_their_upgrade() -> None:
    async def story(sim: Shops) -> None:
        await sim.put("far", "a")
        with no_trial(), pytest.raises(paxos.VersionRefused, match="Or run `paxos admin rollback`"):
            await sim.node(1).admin.upgrade(kind="shop")
        assert await sim.node(1).admin.rollback() == {"shop": 3}
        first = sim.cluster.replicas[0].groups.first
        members = [(each.node_id, each.incarnation) for each in first.members.now.members]
        assert not first.agreed.versions.possible(members)  # so auto_upgrade does nothing
        await sim.roll_out(Old)
        assert [await sim.show(name) for name in ("", "near", "far")] == [["a"], ["a"], ["a", "a"]]

    Shops().play(story)


@pytest.mark.proof
def test_the_rollback_of_another_kind_leaves_the_way_on() -> None:
    async def story(sim: Shops) -> None:
        await sim.fail_in("")
        for name in "near", "far":
            await sim.node(2).drop_group(name)
        await sim.roll_out(Next)
        await sim.node(2).create_group("only", kind="shop")  # this begins the next release
        assert await sim.node(1).admin.rollback() == {"shop": 4}
        await sim.roll_out(New)
        await sim.put("", "b")
        await sim.node(1).admin.upgrade()
        assert await sim.show("") == ["+a", "+b"]

    Shops().play(story)


@pytest.mark.proof
@pytest.mark.parametrize("way", ["watches", "observer", "voter", "checkpoint"])
def test_observers_and_new_members_keep_the_old_code(way: str) -> None:
    async def story(sim: Shops) -> None:
        add = partial(sim.node(1).admin.add, 3, "node3:7000", observer=way in ("watches", "observer"))
        if way == "watches":
            await add()
            await sim.sleep(5)
        await sim.put("near", "a")
        await sim.fail_in("")
        if way == "checkpoint":
            await sim.node(1).create_group("busy", kind="sum")
            for name in "", "near":
                await sim.cut_log(name, (await sim.at(1, name).status()).chosen - 1, 1, 2)
        await add()
        await sim.sleep(15)
        for name in "", "near":
            assert await sim.at(3, name).read(Old.show()) == ["a", "a"]
            await sim.at(3, name).execute(Old.put(1, "b"))
        await sim.node(3).admin.upgrade()
        for name in "", "near":
            assert await sim.at(3, name).read(Old.show()) == ["+a", "+b"]

    Shops(first=2).play(story)


def test_no_state_machine_switches_alone_and_auto_upgrade_does_not_repeat() -> None:
    async def story() -> None:
        await sim.node(1).execute(Old.put(0, "a"), machine=0)
        await sim.node(1).execute_many([Old.put(0, "a"), Old.put(1, "a")], machine=1)
        node = await sim.deploy(1, {0: New, 1: New})
        await sim.sleep(3)
        await node.execute(Old.put(1, "b"), machine=1)
        await sim.sleep(70)
        assert await node.read(Old.show(), machine=0) == ["a"]
        assert await node.admin.upgrade() == 2
        assert [await node.read(Old.show(), machine=id_) for id_ in (0, 1)] == [["+a"], ["+a", "+b"]]

    with no_trial(), Failing({0: Old, 1: Old}, nodes=1, first=1, auto_upgrade=True) as sim:
        sim.run(story())


def test_a_group_that_is_brought_back_keeps_the_old_code() -> None:
    async def story(sim: Shops) -> None:
        await sim.fail_in("far")
        await sim.at(2, "far").admin.checkpoint()
        with newest_checkpoint(sim, 2, "far") as source:
            async with await sim.connect(2) as client:
                await GroupRestore(partial(call, client), source, "back").run(New)
        assert await sim.show("back") == ["a", "a"]
        assert "back" in sim.alarmed()
        await asyncio.gather(sim.put("far", "b"), sim.put("back", "c"))
        await sim.node(1).admin.upgrade()
        assert await sim.show("back") == ["+a", "+c"]

    Shops().play(story)


@pytest.mark.proof
@pytest.mark.processes
@pytest.mark.parametrize("name", ["", "a"])
def test_a_tool_and_a_checkpoint_keep_the_refusal(
    tmp_path: Path, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    @contextlib.contextmanager
    def opened(code: type[Old]) -> Any:
        given: Any = {"kinds": {"shop": code}} if name else {"state_machine": code}
        with paxos.SyncNode.open(tmp_path / "node", node_id=1, cluster=book(1), serve=at[1], **given) as node:
            yield node.create_group(name, kind="shop", timeout=DEADLINE) if name else node

    at = ["--at", f"unix:{tmp_path}/s"]
    with opened(Old) as group:
        group.execute_many([Old.put(0, "a"), Old.put(1, "a")], timeout=DEADLINE)
    with no_trial(), opened(New) as group:
        assert main(["admin", "upgrade", *at]) == 1
        assert "by_name" in capsys.readouterr().err
        assert main(["status", *at]) != 0
        group.execute(Old.put(1, "b"), timeout=DEADLINE)
    capsys.readouterr()
    assert main(["inspect", "state", "--app", f"{__name__}:New", "--path", f"{tmp_path}/node", "--group", name]) == 0
    assert '"b"' in capsys.readouterr().out
    with opened(New) as group:
        assert group.read(Old.show(), timeout=DEADLINE) == ["a", "b"]
        group.admin.checkpoint()
        assert group.status().alarms == {"upgrade-overdue": 1}
    with opened(New) as group:
        assert group.read(Old.show(), timeout=DEADLINE) == ["a", "b"]
        assert main(["admin", "upgrade", *at]) == 0
        assert group.read(Old.show(), timeout=DEADLINE) == ["+a", "+b"]


def test_an_error_of_the_host_only_delays_the_switch() -> None:
    async def story(sim: Shops) -> None:
        with no_trial(), mock.patch.object(Tentative, "__init__", side_effect=MemoryError):
            with pytest.raises(paxos.OutcomeUnknown, match="in force in"):
                await sim.node(1).admin.upgrade(kind="shop")
            assert (await sim.show("near"), sim.alarmed()) == (["a"], [])
        assert await sim.at(2, "near").execute(Old.put(1, "b")) == ["+a", "+b"]

    Shops().play(story)


@pytest.mark.parametrize("way", ["rollback", *proofs("next release")])
def test_other_code_may_follow_a_switch_that_never_succeeds(way: str) -> None:
    def greedy(self: Tentative, root: Any, kind: type, *more: Any, real: Any = Tentative.__init__) -> None:
        if kind is New:
            raise MemoryError
        real(self, root, kind, *more)

    async def story(sim: Shops) -> None:
        with mock.patch.object(Tentative, "__init__", greedy):
            with no_trial(), pytest.raises(paxos.OutcomeUnknown, match="in force in"):
                await sim.node(1).admin.upgrade()
            if way == "rollback":
                await sim.node(1).admin.rollback()
            else:
                await sim.roll_out(Tolerant)
                await sim.node(1).admin.upgrade()
            for group in "", "near":
                assert await sim.at(2, group).execute(Old.put(0, "b")) == (["b"] if way == "rollback" else ["+b"])

    Shops().play(story)


@pytest.fixture
def lagging(tmp_path: Path) -> Callable[..., paxos.SyncNode]:
    """Returns a function that opens a node whose first group has refused version 2."""
    opened = partial(paxos.SyncNode.open, tmp_path, node_id=1, cluster=book(1))
    with opened(state_machine=Old) as node:
        node.execute_many([Old.put(0, "a"), Old.put(1, "a")], timeout=DEADLINE)
    with no_trial(), opened(state_machine=New) as node, pytest.raises(paxos.VersionRefused, match="does not fit"):
        node.admin.upgrade(timeout=DEADLINE)
    return opened


@pytest.mark.usefixtures("lagging")
def test_a_rehearsal_tries_a_group_that_lags(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for code, words in ("New", "by_name"), ("Tolerant", "from version 1 to 3"):
        main(["inspect", "rehearse", "--app", f"{__name__}:{code}", "--path", str(tmp_path)])
        assert words in capsys.readouterr().out
