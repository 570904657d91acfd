"""A conversion that fails has not happened (rule 38). ``proof.explore_conversions`` explores the vote."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock
from unittest.mock import AsyncMock, Mock

import pytest

import paxos
from campaign.brought_back import call, newest_checkpoint
from failing import Bug, Failing
from marks import proofs
from nodes import DEADLINE, book
from paxos.cli import main
from paxos.group.checkpoints import maker
from paxos.group.checks.failed_call_vote import Verdicts
from paxos.group.system.deploy import code_in_force
from paxos.group.system.deploy.code_in_force import CodeInForce
from paxos.group.tasks.runner import Future
from paxos.node.cluster.deploy.versions import Versions
from paxos.node.cluster.groups import Groups
from paxos.offline.backups.restore_group import GroupRestore
from paxos.recipes import Outbox, run_outbox
from process_cluster import wait_until
from releases import follows


class Old(paxos.Replicated):
    emits = str
    names: paxos.Table[int, str]

    @paxos.command
    def put(self, key: int, name: str) -> None:
        self.names[key] = name

    @paxos.query
    def show(self) -> list[str]:
        return [*self.names.values()]


@follows(Old)
class New(Old):
    @paxos.conversion(changes=["names"])
    def upgrade_from_1(self, old: Any) -> None:
        self.emit("", "converted")
        for key, name in self.names.items():
            if name == "bad":
                raise TypeError("a bad name:\n    self.names[key] = 'good'")
            self.names[key] = f"+{name}"

    def downgrade_to_1(self, old: Any) -> None:
        for key, name in self.names.items():
            old.names[key] = name.split("+")[1]


@follows(Old, New)
class Next(New):
    @paxos.command
    def more(self) -> None:
        pass


@pytest.fixture
def late(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets each trial pass, as if the bad row came after it."""
    monkeypatch.setattr(CodeInForce, "needs_trial", lambda *arguments: False)


class Shops(Failing):
    """Node 1 does not hold the group "far". Each group has one good row, and the nodes have the new code."""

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
        await self.put(group, "bad")
        with (
            mock.patch.object(CodeInForce, "needs_trial", return_value=False),
            pytest.raises(paxos.VersionRefused, match=f"conversion has failed in .*{group or 'main'}.*a bad name"),
        ):
            await self.node(1).admin.upgrade()

    def facts(self) -> Any:
        return self.cluster.replicas[1].runtime.survey.own_facts(0)

    def alarmed(self) -> list[str]:
        return [each.group or "" for each in self.facts().alarms if each.active and each.cause == "conversion-failed"]


def test_a_group_that_has_stopped_does_not_hold_up_the_release_that_may_repair_it() -> None:
    async def story(sim: Shops) -> None:
        with mock.patch.object(Old, "apply_batch", side_effect=Bug), pytest.raises(paxos.PaxosError):
            await sim.at(2, "far").execute(Old.put(1, "b"), timeout=2)
        with pytest.raises(paxos.OutcomeUnknown, match="in force in group 'far'"):
            await sim.node(1).admin.upgrade()
        assert await sim.show("near") == ["+a"]

    Shops().play(story)


@pytest.mark.parametrize("stopped", [True, *proofs(False)])
def test_the_old_node_of_a_moved_group_does_not_answer_for_its_trial(stopped: bool) -> None:
    async def story(sim: Shops) -> None:
        old = sim.cluster.replicas[1].runtime.groups.get("far")
        await sim.node(2).admin.set_voters("far", [3])
        await sim.at(3, "far").execute(Old.put(1, "bad"))
        if stopped:
            old.state.fail(Bug(), "the old copy has failed")
        with pytest.raises(paxos.VersionRefused, match="cannot convert the state of group 'far'"):
            await sim.node(2).admin.upgrade(kind="shop")
        await sim.crash(3)
        with pytest.raises(paxos.VersionRefused, match="no node has tried the code on group 'far'"):
            await sim.node(2).admin.upgrade(kind="shop", timeout=20)

    with mock.patch.object(Groups, "free_moved"):
        Shops().play(story)


def test_a_group_that_moves_after_its_trial_is_converted_at_its_new_node() -> None:
    async def story(sim: Shops) -> None:
        async with await sim.connect(1) as client:
            await call(client, "TRYUPGRADE", 10, kind="shop")
            await sim.node(2).admin.set_voters("far", [3])
            await sim.node(1).admin.upgrade()
            assert await sim.at(3, "far").read(Old.show()) == ["+a"]
            await call(client, "TRYROLLBACK", 10, drop=[])
        await sim.node(2).admin.set_voters("far", [2])
        await sim.put("far", "no plus")
        with pytest.raises(paxos.VersionRefused, match="group 'far'"):
            await sim.node(3).admin.rollback()
        await sim.put("far", "+b")
        await sim.node(3).admin.rollback()
        assert await sim.show("far") == ["a", "b"]

    Shops().play(story)


def test_each_group_has_its_trial_at_one_of_its_nodes() -> None:
    async def story(sim: Shops) -> None:
        await sim.put("far", "bad")
        async with await sim.connect(1) as client:
            with pytest.raises(
                paxos.VersionRefused, match=r"state of group 'far'.*:\n    self.names\[key\] = 'good'\n"
            ):
                await client.admin.upgrade()
        await sim.put("far", "b")
        await sim.crash(2)
        with pytest.raises(paxos.VersionRefused, match="no node has tried the code on group 'far'"):
            await sim.node(1).admin.upgrade(timeout=20)
        assert (await sim.node(1).status()).version == 1
        await sim.start(2)
        async with await sim.connect(1) as client:
            assert "names: 3 of 3 rows changed" in await call(client, "TRYUPGRADE", 10, kind="shop")
        await sim.node(1).admin.upgrade()
        assert await sim.show("far") == ["+a", "+b"]

    Shops().play(story)


@pytest.mark.usefixtures("late")
@pytest.mark.parametrize("group", ["far", *proofs("", "near")])
def test_the_group_serves_with_its_old_code_until_the_operator_repeats(group: str) -> None:
    async def story(sim: Shops) -> None:
        await sim.fail_in(group)
        await sim.fail_in(group)
        assert await sim.show(group) == ["a", "bad"]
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
        groups = sim.cluster.replicas[1].groups.running.values()
        assert [each.applier.machines.system.events.end for each in groups] == [1, 1, 1]

    Shops().play(story)


@pytest.mark.usefixtures("late")
@pytest.mark.parametrize("group", ["far", *proofs("")])
def test_only_a_rollback_may_follow_and_it_runs_no_reverse_there(group: str) -> None:
    async def story(sim: Shops) -> None:
        await sim.fail_in(group)
        await sim.roll_out(Next)
        for kind in None, "", "shop":
            with pytest.raises(paxos.VersionRefused, match=r"(the data or the code|corrects the conversion)$"):
                await sim.node(1).admin.upgrade(kind=kind)
        await sim.roll_out(New)
        assert await sim.node(1).admin.rollback() == {"": 3, "shop": 3}
        assert sim.alarmed() == []
        await sim.roll_out(Old)
        assert (await sim.show(group), await sim.show("near")) == (["a", "bad"], ["a"])

    Shops().play(story)


@pytest.mark.usefixtures("late")
@pytest.mark.parametrize("way", ["upgrade", *proofs("repeat")])
def test_a_failed_reverse_leaves_the_newer_code(way: str) -> None:
    async def story(sim: Shops) -> None:
        await sim.node(1).admin.upgrade()
        await sim.put("far", "b")
        with pytest.raises(paxos.VersionRefused, match="the reverse has failed in group 'far': IndexError"):
            await sim.node(1).admin.rollback()
        assert (await sim.show("far"), await sim.show("near"), sim.alarmed()) == (["+a", "b"], ["a"], ["far"])
        if way == "repeat":
            await sim.put("far", "+b")
            await sim.roll_out(Next)
            with pytest.raises(paxos.VersionRefused, match="newer build on all nodes, or start it again"):
                await sim.node(1).admin.upgrade()
            with pytest.raises(paxos.VersionRefused, match="start the nodes with the build that was taken back"):
                await sim.node(1).admin.rollback()
            await sim.roll_out(New)
            await sim.node(1).admin.rollback()
            await sim.roll_out(Old)
            assert await sim.show("far") == ["a", "b"]
        else:
            assert await sim.node(1).admin.upgrade() == 4
            await sim.roll_out(Next)
            assert await sim.node(1).admin.upgrade() == 5
            assert (await sim.show("far"), await sim.show("near")) == (["+a", "b"], ["+a"])
        assert sim.alarmed() == []

    Shops().play(story)


@follows(Old)
class OneWay(Old):
    @paxos.conversion(changes=["names"])
    def upgrade_from_1(self, old: Any) -> None:
        for key, name in self.names.items():
            if name == "bad":
                raise TypeError("a bad name")
            self.names[key] = f"+{name}"


@follows(Old, OneWay)
class Tolerant(Old):
    @paxos.conversion(changes=["names"])
    def upgrade_from_1(self, old: Any) -> None:
        for key, name in self.names.items():
            self.names[key] = f"+{name}"


@pytest.mark.parametrize("races", [False, *proofs(True)])
def test_a_rollback_needs_no_reverse_if_no_group_has_converted(races: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(sim: Shops) -> None:
        await sim.put("near", "bad")
        await sim.put("far", "bad")
        await sim.fail_in("")
        if races:
            monkeypatch.setattr(CodeInForce, "needs_trial", lambda *arguments: False)
            await sim.node(2).create_group("late", kind="shop")
            await sim.put("late", "+c")
            with pytest.raises(paxos.VersionRefused, match=r"reverse has failed in group 'late'.*only `upgrade`"):
                await sim.node(1).admin.rollback()
            await sim.fail_in("")
        else:
            assert await sim.node(1).admin.rollback() == {"": 3, "shop": 3}
            await sim.roll_out(Old)
        assert await sim.show("far") == ["a", "bad"]
        await sim.roll_out(Tolerant)
        await sim.node(1).admin.upgrade()
        assert await sim.show("") == await sim.show("far") == ["+a", "+bad"]
        assert not races or await sim.show("late") == ["+c"]

    Shops().play(story, OneWay)


@pytest.mark.parametrize("group", ["near", *proofs("", "far")])
def test_a_release_may_correct_the_conversion(group: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(sim: Shops) -> None:
        await sim.fail_in(group)
        with pytest.raises(paxos.VersionRefused, match=r"no reverse.*deploy a release that corrects it"):
            await sim.node(1).admin.rollback()
        await sim.roll_out(Tolerant)
        assert await sim.node(1).admin.upgrade() == 3
        assert sim.alarmed() == []
        await sim.restart(1, 2, 3)
        for name in "", "near", "far":
            assert await sim.show(name) == (["+a", "+bad"] if name == group else ["+a"])

    # So the restart replays each attempt.
    monkeypatch.setattr("paxos.node.cluster.deploy.deployment.CHECKPOINTS_PER_SECOND", 0)
    Shops().play(story, OneWay)


@pytest.mark.proof
def test_a_further_attempt_passes_no_reverse(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(sim: Shops) -> None:
        await sim.node(1).admin.upgrade()
        await sim.put("far", "b")
        with pytest.raises(paxos.VersionRefused, match="the reverse has failed"):
            await sim.node(1).admin.rollback()
        await sim.put("far", "x+b")
        await sim.roll_out(Next)
        # A group that has stopped holds up no release.
        monkeypatch.setattr(Versions, "_finish_last_release", AsyncMock(return_value=True))
        await sim.node(1).admin.upgrade()
        assert await sim.show("far") == ["+a", "+b"]

    monkeypatch.setattr(CodeInForce, "needs_trial", lambda *arguments: False)
    Shops().play(story)


@pytest.mark.proof
@pytest.mark.usefixtures("late")
def test_a_rollback_also_withdraws_the_kinds_that_await_their_upgrade() -> None:
    async def story(sim: Shops) -> None:
        await sim.put("far", "bad")
        for kind in "shop", "":
            with pytest.raises(paxos.VersionRefused, match="Or run `paxos admin rollback`"):
                await sim.node(1).admin.upgrade(kind=kind)
        assert await sim.node(1).admin.rollback() == {"shop": 3}
        first = sim.cluster.replicas[0].groups.first
        members = [(each.node_id, each.incarnation) for each in first.members.now.members]
        assert not first.agreed.versions.possible(members)  # so auto_upgrade does nothing
        await sim.roll_out(Old)
        assert [await sim.show(name) for name in ("", "near", "far")] == [["a"], ["a"], ["a", "bad"]]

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
def test_observers_and_new_members_keep_the_old_state(way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(sim: Shops) -> None:
        add = partial(sim.node(1).admin.add, 3, "node3:7000", observer=way in ("watches", "observer"))
        if way == "watches":
            await add()
            await sim.sleep(5)
        await sim.put("near", "bad")
        await sim.fail_in("")
        if way == "checkpoint":
            await sim.node(1).create_group("busy", kind="sum")
            for name in "", "near":
                await sim.cut_log(name, (await sim.at(1, name).status()).chosen - 1, 1, 2)
        await add()
        await sim.sleep(15)
        for name in "", "near":
            assert await sim.at(3, name).read(Old.show()) == ["a", "bad"]
            await sim.at(3, name).execute(Old.put(1, "b"))
        await sim.node(3).admin.upgrade()
        for name in "", "near":
            assert await sim.at(3, name).read(Old.show()) == ["+a", "+b"]
        assert {
            each.applier.machines.system.events.end
            for each in sim.cluster.replicas[2].groups.running.values()
            if each.kind != "sum"
        } == {1}

    monkeypatch.setattr("paxos.node.cluster.deploy.deployment.CHECKPOINTS_PER_SECOND", 0)
    Shops(first=2).play(story)


@pytest.mark.usefixtures("late")
def test_an_error_of_code_that_stands_in_for_one_state_machine_stops_the_group() -> None:
    """Other nodes may have converted with the real code, so this error must not count as a failed conversion."""
    choose = CodeInForce._choose

    def accepted(typed: CodeInForce, version: int, id_: int, instance: int) -> object:
        return choose(typed, version, id_, instance)._replace(stands_in=(version, id_) == (2, 1))

    async def story() -> None:
        sim.cluster.tolerate(TypeError)
        await sim.node(1).execute(Old.put(0, "bad"), machine=1)
        with mock.patch.object(CodeInForce, "_choose", accepted):
            await sim.deploy(1, {0: New, 1: New})
            await sim.until(lambda: sim.alarms)
        assert [alarm.cause for alarm in sim.alarms] == ["apply-failed"]

    with Failing({0: Old, 1: Old}, nodes=1, first=1, auto_upgrade=True) as sim:
        sim.run(story())


@pytest.mark.usefixtures("late")
def test_no_state_machine_converts_alone_and_auto_upgrade_does_not_repeat() -> None:
    async def story() -> None:
        await sim.node(1).execute(Old.put(0, "a"), machine=0)
        await sim.node(1).execute(Old.put(0, "bad"), machine=1)
        for code in New, Next:
            node = await sim.deploy(1, {0: code, 1: code})
            await sim.sleep(3)
            await node.execute(Old.put(0, "b"), machine=1)
            assert await node.read(Old.show(), machine=0) == ["a"]
        assert await node.admin.upgrade() == 3
        assert [await node.read(Old.show(), machine=id_) for id_ in (0, 1)] == [["+a"], ["+b"]]

    with Failing({0: Old, 1: Old}, nodes=1, first=1, auto_upgrade=True) as sim:
        sim.run(story())


@pytest.mark.usefixtures("late")
def test_a_group_that_is_brought_back_keeps_the_old_state() -> None:
    async def story(sim: Shops) -> None:
        await sim.fail_in("far")
        await sim.at(2, "far").admin.checkpoint()
        with newest_checkpoint(sim, 2, "far") as source:
            async with await sim.connect(2) as client:
                await GroupRestore(partial(call, client), source, "back").run(New)
        assert await sim.show("back") == ["a", "bad"]
        await asyncio.gather(sim.put("far", "b"), sim.put("back", "c"))
        await sim.node(1).admin.upgrade()
        assert await sim.show("back") == ["+a", "+c"]

    Shops().play(story)


@pytest.mark.proof
@pytest.mark.processes
def test_a_mirror_and_a_replay_keep_the_old_state_although_their_conversion_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def after_a_write(self: Verdicts, round_: Any, verdict: Any, propose: Any = Verdicts._propose) -> None:
        """Puts an instance between the conversion and its verdict, as a write of another node would."""
        if self._engine.chosen() > verdict.end:
            propose(self, round_, verdict)
        else:
            self._proposals.submit_unchecked(Future(), Old.put(1, "b").data, self._peers.deadline(DEADLINE), 0)

    monkeypatch.setattr("paxos.node.cluster.deploy.deployment.CHECKPOINTS_PER_SECOND", 0)
    opened = partial(paxos.SyncNode.open, tmp_path / "node", node_id=1, cluster=book(1), serve=f"unix:{tmp_path}/s")
    at = ["--at", f"unix:{tmp_path}/s"]
    with opened(state_machine=Old) as node:
        node.execute(Old.put(0, "a"), timeout=DEADLINE)
    monkeypatch.setattr("paxos.node.checkpoints.last_checkpoints.Closing.make_checkpoints", Mock())
    with monkeypatch.context() as patch, opened(state_machine=New) as node:
        patch.setattr(code_in_force, "prepare_state", Mock(side_effect=TypeError("write:\n    this")))
        patch.setattr(Verdicts, "_propose", after_a_write)
        assert main(["admin", "upgrade", *at]) == 1
        assert "write:\n    this\n" in capsys.readouterr().err
        assert main(["status", *at]) != 0
    capsys.readouterr()
    assert main(["inspect", "state", "--app", f"{__name__}:New", "--path", str(tmp_path / "node")]) == 0
    assert '"a"' in capsys.readouterr().out
    monkeypatch.setattr(maker, "SMALL_IN_MEMORY_BYTES", 0)
    with opened(state_machine=New) as node:
        assert node.read(Old.show(), timeout=DEADLINE) == ["a", "b"]
        node.admin.checkpoint()
        assert node.status().alarms == {"upgrade-overdue": 1}
    monkeypatch.undo()
    with opened(state_machine=New) as node:
        assert node.read(Old.show(), timeout=DEADLINE) == ["a", "b"]
        assert main(["admin", "upgrade", *at]) == main(["admin", "rollback", *at]) == 0
        assert "2 of 2 rows" in capsys.readouterr().out


@follows(Old)
class Greedy(Old):
    def upgrade_from_1(self, old: Any) -> None:
        raise MemoryError


@follows(Old, Greedy)
class Corrected(New):
    pass


@pytest.mark.proof
@pytest.mark.usefixtures("late")
def test_an_error_of_the_host_stops_the_group_and_corrected_code_repairs_it(tmp_path: Path) -> None:
    opened = partial(paxos.SyncNode.open, tmp_path, node_id=1, cluster=book(1))
    with opened(kinds={"shop": Old}) as node:
        node.create_group("a", kind="shop", timeout=DEADLINE).execute(Old.put(0, "a"), timeout=DEADLINE)
    with opened(kinds={"shop": Greedy}) as node:

        def names_the_group() -> bool:
            with pytest.raises(paxos.PaxosError) as raised:
                node.admin.upgrade(timeout=1)
            return "in force in group 'a'" in str(raised.value) and "apply-failed" in node.status().alarms

        wait_until(names_the_group, "the group stops")
    assert main(["admin", "accept-code", str(tmp_path)]) == 0
    with opened(kinds={"shop": Corrected}) as node:
        assert node.group("a").read(Old.show(), timeout=DEADLINE) == ["+a"]


@follows(Old, New)
class Lenient(New):
    @paxos.conversion(changes=["names"])
    def upgrade_from_1(self, old: Any) -> None:
        self.names.update({key: f"+{name}" for key, name in old.names.items()})


@pytest.mark.proof
@pytest.mark.usefixtures("late")
def test_a_rehearsal_passes_the_release_that_corrects_a_failed_conversion(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    opened = partial(paxos.SyncNode.open, tmp_path, node_id=1, cluster=book(1))
    with opened(state_machine=Old) as node:
        node.execute(Old.put(0, "bad"), timeout=DEADLINE)
    with opened(state_machine=New) as node, pytest.raises(paxos.VersionRefused, match="has failed"):
        node.admin.upgrade(timeout=DEADLINE)
    for code, words in ("New", "\n  in upgrade_from_1, at line"), ("Lenient", "names: 1 of 1 rows changed"):
        main(["inspect", "rehearse", "--app", f"{__name__}:{code}", "--path", str(tmp_path)])
        assert words in capsys.readouterr().out


class Mailer(Outbox[str]):
    names: paxos.Table[int, str]

    @paxos.command
    def put(self, name: str) -> None:
        self.names[0] = name
        self.add_effect(name)


@follows(Mailer)
class NewMailer(Mailer):
    def upgrade_from_1(self, old: Any) -> None:
        self.upgrade_items(lambda item: f"+{item}")
        self.add_effect("converted")
        if self.names[0] == "bad":
            raise TypeError("a bad name")


@pytest.mark.proof
@pytest.mark.usefixtures("late")
def test_a_failed_conversion_leaves_the_outbox_as_it_was() -> None:
    async def story() -> None:
        await sim.node(1).execute(Mailer.put("bad"))
        node = await sim.deploy(1, NewMailer)
        with pytest.raises(paxos.VersionRefused, match="a bad name"):
            await node.admin.upgrade()
        await node.execute(Mailer.put("good"))
        await node.admin.upgrade()
        sent: list[str] = []

        async def send(effect: Any) -> None:
            sent.append(effect.item)

        sender = asyncio.ensure_future(run_outbox(node, NewMailer, send))
        await sim.sleep(5)
        sender.cancel()
        assert sorted(sent) == ["+bad", "+good", "converted"]

    with Failing(Mailer, nodes=1, first=1) as sim:
        sim.run(story())
