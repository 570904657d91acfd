"""The commands for operators reach every group, and print what they have done."""

import asyncio
import contextlib
import json
import re
import shlex
import threading
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import paxos
from commands import shows
from failing import Sum
from marks import nightly
from nodes import DEADLINE, Cluster, book, story, until
from paxos.cli import main
from paxos.errors import group_title

pytestmark = pytest.mark.slow


class Words(paxos.StateMachine):
    """Counts values. It cannot apply ``poison``, and has no snapshot after ``unsaved``."""

    def __init__(self) -> None:
        self.count = 0
        self.unsaved = False

    def apply(self, instance: int, value: bytes) -> int:
        if value == b"poison":
            raise RuntimeError("cannot apply this")
        self.unsaved |= value == b"unsaved"
        self.count += 1
        return self.count

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        if self.unsaved:
            raise ZeroDivisionError("of the snapshot")
        writer.write(b"%d" % self.count)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.count = int(reader.read(100))


class Now(paxos.StateMachine):
    """Answers each value with the agreed time."""

    def apply(self, instance: int, value: bytes) -> int:
        return int(self.paxos.now)


class Site:
    """A cluster whose node 1 takes commands at ``at``."""

    def __init__(self, path: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.alarms: list[paxos.Alarm] = []
        self.options: dict[str, Any] = {}  # for node 1
        self._path, self._capsys = path, capsys
        self._addresses = book(3)
        self.at = book(1)[1]

    @contextlib.asynccontextmanager
    async def running(
        self, count: int = 1, machine: Any = Words, ready: bool = True, **kinds: Any
    ) -> AsyncIterator[paxos.Node]:
        """Starts the nodes, or starts them again. Yields node 1."""
        addresses = {id_: self._addresses[id_] for id_ in range(1, count + 1)}
        # With the default limits, no group makes a checkpoint by itself.
        self.cluster = Cluster(
            self._path, machine, addresses=addresses, limits={}, kinds=kinds or {"words": Words}, mirror=False
        )
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(self.cluster.stop)
            await self.cluster.start(1, serve=self.at, on_alarm=self.alarms.append, **self.options)
            for id_ in range(2, count + 1):
                await self.cluster.start(id_)
            if ready:
                await self.cluster.ready()
            self.node = self.cluster.nodes[1]
            yield self.node

    async def group(self, name: str, kind: str = "words") -> paxos.Group:
        group = await self.node.create_group(name, kind=kind, timeout=DEADLINE)
        await group.wait_ready(DEADLINE)
        return group

    async def paxos(self, *words: object, status: int = 0, repeat_on: int | None = None) -> str:
        """Runs a command at node 1, checks its exit status, and returns what it has printed."""
        found, end = repeat_on, time.monotonic() + DEADLINE
        while found == repeat_on and time.monotonic() < end:
            self._capsys.readouterr()
            found = await asyncio.to_thread(main, [*map(str, words), "--at", self.at])
        out, err = self._capsys.readouterr()
        assert found == status, out + err
        return err if status in (1, 2) else out

    async def poison(self, group: paxos.Group) -> paxos.Alarm:
        """Makes a group fail, and returns its alarm."""
        self.alarms.clear()
        with pytest.raises(paxos.PaxosError):
            await group.propose(b"poison", timeout=DEADLINE)
        return await until(lambda: next((one for one in self.alarms if one.kind == "apply-failed"), None), "the alarm")

    def skipped(self) -> list[str | None]:
        """The groups that have raised the alarm restart-needed."""
        return [alarm.group for alarm in self.alarms if alarm.cause == "value-skipped"]


@pytest.fixture
def site(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr("paxos.cli.admin.REOPEN_SECONDS", 0)  # these nodes never open again by themselves
    return Site(tmp_path, capsys)


def numbers(alarm: paxos.Alarm) -> tuple[object, ...]:
    return alarm.instance, alarm.index, alarm.checksum


@story
async def test_checkpoint_reaches_one_group_or_all_groups(site: Site) -> None:
    async with site.running() as node:
        groups = {"": node, "a": await site.group("a"), "b": await site.group("b")}
        for group in groups.values():
            await group.execute(b"one")

        def saved() -> dict[str, int]:
            return {
                name: group.status().result().checkpoint
                for name, group in groups.items()
                if group.status().result().checkpoint
            }

        said = await site.paxos("admin", "checkpoint", "--group", "a")
        assert list(saved()) == ["a"]
        assert said == f"node 1: group 'a': a checkpoint of {saved()['a']} instances is on disk, and was read again\n"
        assert (await site.paxos("admin", "checkpoint", "--group", "")).startswith(
            "node 1: the main state machine: a checkpoint of"
        )
        before = saved()
        assert list(before) == ["", "a"]
        told = json.loads(await site.paxos("admin", "checkpoint", "--json"))
        rows = [{"name": name, "before": before.get(name, 0), "checkpoint": saved()[name]} for name in groups]
        assert told == {"node": 1, "groups": rows, "elsewhere": []}
        assert "group 'b': the newest checkpoint already holds all" in await site.paxos("admin", "checkpoint")


@story
async def test_failed_groups_keep_no_other_group_from_its_checkpoint(site: Site) -> None:
    async with site.running():
        bad = [await site.group(f"bad-{number}") for number in range(5)]  # more than are asked at the same time
        good = await site.group("good")
        await site.poison(bad[0])
        for group in bad[1:]:
            await group.execute(b"unsaved")
        await good.execute(b"one")
        said = await site.paxos("admin", "checkpoint", status=1)
        assert (await good.status()).checkpoint
        assert "2 of the 7 groups on this node have a checkpoint" in said
        assert "group 'bad-0': the state machine of this node has failed" in said
        assert "group 'bad-4': ZeroDivisionError('of the snapshot')" in said
        said = await site.paxos("admin", "checkpoint", "--group", "bad-1", status=1)
        assert "of the snapshot" in said
        assert "no checkpoint of group 'bad-1' could be made" in said
        assert re.findall(r"(?m)^(\S+) .*has failed on node 1", await site.paxos("status", status=3)) == ["bad-0"]


@story
async def test_groups_that_hang_are_named_and_keep_no_other_group_from_its_checkpoint(site: Site) -> None:
    release = threading.Event()

    class Hanging(Words):
        own_thread = True

        def apply(self, instance: int, value: bytes) -> int:
            if value == b"hang":
                release.wait(2 * DEADLINE)
            return super().apply(instance, value)

        def snapshot(self, writer: paxos.SnapshotWriter) -> None:
            release.wait(2 * DEADLINE)
            super().snapshot(writer)

    site.options = {"stuck_limit": 0.5}
    async with site.running(words=Words, hanging=Hanging):
        try:
            names = [f"slow-{number}" for number in range(4)]  # as many as are asked at the same time
            slow, good = [await site.group(name, "hanging") for name in names], await site.group("good")
            for group in (*slow, good):
                await group.execute(b"one", timeout=DEADLINE)
            call = asyncio.ensure_future(slow[0].execute(b"hang", timeout=DEADLINE))
            # The other groups hang later, in snapshot().
            await until(lambda: slow[0].status().result().hangs, "the state machine hangs")
            said = await site.paxos("admin", "checkpoint", "--timeout", DEADLINE, status=1)
            assert (await good.status()).checkpoint
            assert re.findall(r"group '(\S+)': a method of its state machine has not returned", said) == names
            # With this stuck_limit, a pause of the whole process takes the cluster down for a moment.
            said = await site.paxos("status", status=3, repeat_on=4)
            assert re.findall(r"(?m)^(\S+) .*hangs on node 1", said) == names
        finally:
            release.set()
        await asyncio.gather(call, return_exceptions=True)


@story
async def test_a_group_whose_kind_raises_has_failed_and_is_not_elsewhere(site: Site) -> None:
    async with site.running():
        await site.group("a")
    async with site.running(ready=False, words=lambda: 1 / 0) as node:
        with pytest.raises(paxos.SchemaDiffers, match="cannot make the class of kind 'words'"):
            await node.wait_ready(DEADLINE)
        assert "group 'a' does not run on this node, because its kind raised" in await site.paxos(
            "admin", "checkpoint", status=1
        )
        said = await site.paxos("status", status=3)
        assert "has failed on node 1" in said
        assert "remove the cause and restart the node" in " ".join(said.split())
    assert "correct the kind" in " ".join(said.split())


@story
async def test_commands_name_the_nodes_of_a_group_that_is_elsewhere(site: Site) -> None:
    async with site.running(2) as node:
        await node.create_group("far", kind="words", voters=[2], timeout=DEADLINE)
        for words in (["checkpoint"], ["skip", 1, 0, "00000000"]):
            assert "on the nodes [2]" in await site.paxos("admin", *words, "--group", "far", status=1)
        assert "groups that do not run on node 1 (1): 'far'\n" in await site.paxos("admin", "checkpoint")
        assert "has not failed at the value" in await site.paxos("admin", "skip", 1, 0, "00000000", status=1)


@story
async def test_commands_refuse_an_unknown_group(site: Site) -> None:
    async with site.running() as node:
        for words in (["checkpoint"], ["skip", 1, 0, "00000000"], ["upgrade"], ["reset-time"]):
            assert "there is no group 'shop'" in await site.paxos("admin", *words, "--group", "shop", status=1)
        with pytest.raises(paxos.ConfigError, match="kind='shop': this node knows only the kinds"):
            await node.admin.upgrade(kind="shop")
        assert not (await node.status()).checkpoint


@pytest.mark.usefixtures("all_nodes_fail")
@pytest.mark.parametrize("name", ["", "-Bob's 100% café"], ids=["first", "named"])
@story
async def test_the_advice_of_the_alarm_skips_the_value_in_its_group_only(site: Site, name: str) -> None:
    async with site.running() as node:
        group = await site.group(name) if name else node
        await site.poison(await site.group("other"))
        await group.execute(b"one")
        advice = re.search(r"paxos (admin skip .*) --at ADDRESS", (await site.poison(group)).text)
        assert advice is not None
        said = await site.paxos(*shlex.split(advice[1]))
        assert said.startswith(f"group {name!r}: the value" if name else "the main state machine: the value")
        assert "restart each node that has raised the alarm restart-needed" in said
        assert await until(site.skipped, "the alarm") == [name or None]
    async with site.running() as node:
        await until(lambda: len(node.groups().result()) == 1 + bool(name), "the node has applied its log")
        assert await (node.group(name) if name else node).execute(b"two") == 2
        await until(lambda: node.group("other").status().result().state_machine_error, "the other group fails again")


@pytest.mark.usefixtures("all_nodes_fail")
@story
async def test_skip_finds_the_only_failed_group_and_never_guesses(site: Site) -> None:
    async with site.running():
        a, b = await site.group("a"), await site.group("b")
        alarm = await site.poison(b)
        said = await site.paxos("admin", "skip", *numbers(alarm), "--group", "a", status=1)
        assert re.search("has not failed at the value .* in group 'a'", said)
        assert (await site.paxos("admin", "skip", *numbers(alarm))).startswith("group 'b': ")
        alarm = await site.poison(a)
        assert "several groups have failed on this node: 'a', 'b'" in await site.paxos(
            "admin", "skip", *numbers(alarm), status=1
        )
        assert not site.skipped()


@pytest.mark.usefixtures("all_nodes_fail")
@story
async def test_a_repeated_skip_for_the_first_group_leaves_other_groups_alone(site: Site) -> None:
    async with site.running() as node:
        shop = await site.group("shop")
        while (await shop.status()).applied < (await node.status()).applied:
            await shop.propose(b"one", timeout=DEADLINE)
        theirs = await site.poison(shop)
        own = await site.poison(node)
        assert numbers(own) == numbers(theirs), "the scene needs equal numbers"
        await site.paxos("admin", "skip", *numbers(own))
    async with site.running() as node:
        await until(
            lambda: node.groups().result() and node.group("shop").status().result().state_machine_error,
            "the shop fails again",
        )
        assert (await site.paxos("admin", "skip", *numbers(own))).startswith("the main state machine: ")
        assert "shop" not in site.skipped()


class FeeSum(Sum):
    """In version 2, each value but 0 costs 1."""

    versions = (1, 2)

    def apply(self, instance: int, value: bytes) -> int:
        self.total -= self.paxos.version == 2 and value != b"0"
        return super().apply(instance, value)


@story
async def test_upgrade_says_if_an_older_node_keeps_the_format(site: Site) -> None:
    async with site.running(machine=Sum) as node:
        node._runtime.first.agreed.newest_format = (await node.status()).format
        assert "older release" in await site.paxos("admin", "upgrade")


@story
async def test_upgrade_raises_one_kind_or_all_kinds(site: Site) -> None:
    kinds = {"a": "bank", "b": "bank", "c": "shop"}
    async with site.running(machine=Sum, bank=Sum, shop=Sum, idle=Sum):
        for name, kind in kinds.items():
            await site.group(name, kind)
    async with site.running(machine=FeeSum, bank=FeeSum, shop=FeeSum, idle=Sum) as node:

        async def fees() -> list[int]:
            groups = [node, *map(node.group, kinds)]
            return [10 + await one.execute(b"0") - await one.execute(b"10") for one in groups]

        same, follow = "\nthe cluster: format ~, as before", "\nAll groups of a kind follow its version, ..."
        raised = "\nthe cluster: format ~ (before: ~)"
        said = await site.paxos("admin", "upgrade", "--group", "a")
        shows(said, f"kind 'bank' (2 groups): version 2 of the rules (before: 1){raised}{follow}")
        assert await fees() == [0, 1, 1, 0]
        said = await site.paxos("admin", "upgrade", "--group", "")
        shows(said, f"the main state machine: version 2 of the rules (before: 1){same}")
        assert await fees() == [1, 1, 1, 0]
        assert (await site.paxos("admin", "upgrade")).splitlines()[:3] == [  # without the kind "idle"
            "the main state machine: version 2 of the rules, as before",
            "kind 'bank' (2 groups): version 2 of the rules, as before",
            "kind 'shop' (1 group): version 2 of the rules (before: 1)",
        ]
        assert await fees() == [1, 1, 1, 1]


@pytest.mark.long
@story
async def test_upgrade_says_what_it_has_raised_while_a_node_holds_another_kind_back(site: Site) -> None:
    async with site.running(2, bank=Sum, shop=Sum) as node:
        await node.create_group("far", kind="bank", voters=[2], timeout=DEADLINE)
        await site.group("near", "shop")
    async with site.running(2, bank=FeeSum, shop=FeeSum) as node:
        await site.cluster.stop(2)
        await site.cluster.start(2, kinds={"bank": FeeSum, "shop": Sum})
        await site.cluster.nodes[2].create_group("last", kind="shop", timeout=DEADLINE)  # node 2 has reported its code
        said = await site.paxos("admin", "upgrade", status=1)
        assert "the nodes [2] hold the newest version back for kind 'shop'" in said
        assert said.endswith("Raised nevertheless: kind 'bank' from version 1 to 2\n")
        assert "kind 'bank' (1 group): version 2 of the rules, as before" in await site.paxos(
            "admin", "upgrade", "--group", "far"
        )


def test_the_advice_of_the_alarm_and_clients_reset_the_time_of_one_group(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    year, real, wrong = 365 * 86400, time.time_ns, [0]
    monkeypatch.setattr("paxos.node.open_node.wall_clock", lambda: real() + wrong[0] * 10**9)

    async def ahead(groups: dict[str, paxos.Group]) -> list[str]:
        """Writes to all groups. Returns the names of those whose time is far ahead."""
        times = {name: await group.execute(b"", timeout=DEADLINE) for name, group in groups.items()}
        site.node._runtime.do_regular_work()  # otherwise the alarms take a second
        return [name for name, now in times.items() if now > real() / 1e9 + year / 2]

    async def body() -> None:
        async with site.running(machine=Now, now=Now) as node:
            groups = {"": node} | {name: await site.group(name, "now") for name in ("Bob's", "a", "b")}
            for wrong[0] in (year, 0):
                node._runtime.do_regular_work()
                async with asyncio.timeout(DEADLINE):
                    while await ahead(groups) != list(groups) or (not wrong[0] and len(site.alarms) < len(groups)):
                        await asyncio.sleep(0.01)
            texts = {alarm.group or "": alarm.text for alarm in site.alarms if alarm.cause == "time-ahead"}
            for name, left in (("Bob's", ["", "a", "b"]), ("", ["a", "b"])):
                advice = re.search(r"paxos (admin reset-time.*) --at ADDRESS", texts[name])
                assert advice is not None
                assert (await site.paxos(*shlex.split(advice[1]))).startswith(f"{group_title(name)}: the agreed time")
                assert await ahead(groups) == left
            async with paxos.connect(site.at) as client:
                await client.group("a").admin.reset_time(timeout=DEADLINE)
            assert await ahead(groups) == ["b"]
            with await asyncio.to_thread(paxos.connect_sync, site.at) as threads:
                await asyncio.to_thread(threads.group("b").admin.reset_time, timeout=DEADLINE)
            assert await ahead(groups) == []

    asyncio.run(body())


@story
async def test_drop_needs_the_nodes_of_the_group_unless_it_is_forced(site: Site) -> None:
    async with site.running(3) as node:
        await site.group("near")
        await node.create_group("far", kind="words", voters=[await site.cluster.other_than_leader(1)], timeout=DEADLINE)
        assert await site.paxos("admin", "drop", "near") == "group 'near' is dropped\n"
        (far,) = await node.groups()
        await site.cluster.stop(*far.voters)
        await site.paxos("admin", "drop", "far", "--timeout", 0.05, status=1)
        assert [group.name for group in await node.groups()] == ["far"]
        assert "by force. The risk: nodes of the group" in await site.paxos("admin", "drop", "far", "--force")
        assert not await node.groups()
        assert "there is no group 'far'" in await site.paxos("admin", "drop", "far", status=1)
        assert "group '': use a text" in await site.paxos("admin", "drop", "", status=1)


@story
async def test_the_group_of_the_redis_service_stays_on_all_nodes(site: Site) -> None:
    async with site.running(redis=Words):
        await site.group("redis", "redis")
        assert "must stay on all nodes" in await site.paxos("member", "voters", "redis", 1, status=1)
        assert "by force" in await site.paxos("admin", "drop", "redis", status=1)
        await site.paxos("member", "voters", "redis", "all")
        await site.paxos("admin", "drop", "redis", "--force")


@story
async def test_a_voter_cannot_replace_another_one(site: Site) -> None:
    async with site.running(2):
        assert "node 2 is a voter already" in await site.paxos("member", "replace", 1, 2, site._addresses[2], status=1)


@story
async def test_a_node_without_a_majority_answers_and_makes_checkpoints(site: Site) -> None:
    async with site.running(2):
        await (group := await site.group("a")).execute(b"one", timeout=DEADLINE)
        await site.cluster.stop(2)
        await site.paxos("status", status=4, repeat_on=3)
        await site.paxos("admin", "checkpoint")
        assert (await group.status()).checkpoint
        assert "one" in await site.paxos("inspect", "history", "--group", "a")


@pytest.mark.parametrize("count", [25, *nightly(3000)])
@story
async def test_the_output_stays_short_for_many_groups(site: Site, count: int) -> None:
    async with site.running() as node:
        groups = []
        for first in range(0, count, 25):
            groups += await asyncio.gather(*(site.group(f"g{number}") for number in range(first, first + 25)))
        lines = (await site.paxos("admin", "checkpoint")).splitlines()
        assert all(group.status().result().checkpoint for group in groups)
        assert lines[20:] == [f"… and {count - 19} more groups: {count - 19} have a new checkpoint, and 0 needed none"]
        assert f"kind 'words' ({count} groups): version 1" in await site.paxos("admin", "upgrade")
        alarm = await site.poison(node.group(f"g{count - 1}"))
        assert (await site.paxos("admin", "skip", *numbers(alarm))).startswith(f"group 'g{count - 1}': ")


def test_commands_that_hang_at_a_sync_node_delay_neither_other_commands_nor_close(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    release = threading.Event()

    class Hanging(Words):
        own_thread = True

        def snapshot(self, writer: paxos.SnapshotWriter) -> None:
            release.wait(2 * DEADLINE)

    async def body(node: paxos.SyncNode) -> None:
        caplog.set_level("INFO", "paxos")
        client = await paxos.connect(at)
        # These are more than a pool of asyncio has threads.
        hanging = [asyncio.ensure_future(client.group("slow").admin.checkpoint()) for _ in range(40)]
        await until(lambda: caplog.text.count("asks for 'CHECKPOINT") == len(hanging), "the node has all calls")
        assert (
            await asyncio.to_thread(main, ["admin", "checkpoint", "--at", at, "--group", "a", "--timeout", "30"]) == 0
        )
        assert node.group("a").status().checkpoint
        assert await asyncio.to_thread(main, ["admin", "upgrade", "--at", at, "--group", "a"]) == 0
        for words in (["reset-time", "--group", "a"], ["drop", "a"]):
            assert await asyncio.to_thread(main, ["admin", *words, "--at", at]) == 0
        await asyncio.to_thread(node.close, 0)
        for error in await asyncio.gather(*hanging, return_exceptions=True):
            assert isinstance(error, paxos.PaxosError), error
        await client.close()

    at, kinds = book(1)[1], {"words": Words, "hanging": Hanging}
    try:
        with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), kinds=kinds, serve=at, mirror=False) as node:
            for name, kind in (("a", "words"), ("slow", "hanging")):
                node.create_group(name, kind=kind, timeout=DEADLINE).execute(b"one")
            asyncio.run(body(node))
    finally:
        release.set()
