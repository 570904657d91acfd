"""No operator skips a value that a member is known to have applied (rule 33). Each way out of the refusal works."""

import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

import paxos
from failing import POISON, Failing, Sum
from marks import long_cases

pytestmark = pytest.mark.slow


class Bytes(Sum):
    def __init__(self, host: Callable[[int], object] = int) -> None:
        super().__init__()
        self.host = host

    def apply(self, instance: int, value: bytes) -> int:
        self.host(int(value))
        return super().apply(instance, value)

    @staticmethod
    def add(number: int) -> bytes:
        return b"%d" % number


class ThreadBytes(Bytes):
    own_thread = True


class Hosts(Failing):
    """The nodes in ``lacking`` fail at POISON."""

    def __init__(self, code: Any, name: str, nodes: int = 3) -> None:
        self.code, self.name, self.lacking = code, name, set(range(1, nodes))
        super().__init__(code, nodes=nodes)
        self.cluster.may_raise += (MemoryError,)
        self.cluster.compare = lambda *_: None  # type: ignore[method-assign]

    def _below(self, nodes: int, options: Any) -> Any:
        for node in range(1, nodes + 1):
            self._factories[node] = self._kinds[node]["shop"] = partial(self.code, partial(self.host, node))
        return super()._below(nodes, options)

    def host(self, node: int, number: int) -> None:
        if number == POISON and node in self.lacking:
            raise MemoryError

    def __getitem__(self, node: int) -> Any:
        return self.at(node, self.name)

    def play(self, story: Callable[[], Awaitable[None]]) -> None:
        async def main() -> None:
            if self.name:
                await self.node(1).create_group(self.name, kind="shop")
            await self[1].execute(self.code.add(100))
            await self.sleep(1)
            await story()

        with self:
            self.run(main(), limit=900)
        assert "bug" not in {alarm.kind for alarm in self.alarms}

    async def acknowledge(self, node: int) -> None:
        assert await self[node].execute(self.code.add(POISON), timeout=30) == 100 + POISON
        await self.sleep(5)

    def advice(self, node: int) -> str:
        """Returns the text of the alarm, as ``paxos status`` shows it."""
        raised = self[node]._calls.group.alarms.raised
        return "".join(each.text for each in raised if each.cause == "apply-failed")

    async def refusal(self, node: int, proof: str = "applied by node 3") -> str:
        await self.until(lambda: proof in self.advice(node))
        assert "you can skip" not in self.advice(node)
        alarm = next(each for each in self.alarms if each.kind == "apply-failed")
        with pytest.raises(paxos.Refused, match=proof) as refused:
            await self[node].admin.skip(alarm.instance, alarm.index, alarm.checksum)
        assert str(refused.value) in self.advice(node)
        return str(refused.value)

    async def obey(self, text: str) -> None:
        """Runs the ``skip`` that a text names."""
        ((instance, index, checksum, name),) = re.findall(
            r"paxos admin skip (\d+) (\d+) (\w+)(?: --group (\w+))?", text
        )
        await self.at(1, name).admin.skip(int(instance), int(index), checksum)
        await self.sleep(1)

    async def repair(self, refusal: str) -> None:
        assert "restart it" in refusal
        nodes, self.lacking = self.lacking, set()
        await self.restart(*nodes)

    async def agree(self, total: int, *nodes: int) -> None:
        await self.until(lambda: not any(self.failed(node, self.name) for node in nodes))
        assert {await self[node].read(None, timeout=20) for node in nodes} == {total}


KINDS = pytest.mark.parametrize(("code", "name"), [(Bytes, ""), (Bytes, "shop"), *long_cases((ThreadBytes, "shop"))])


@KINDS
@pytest.mark.parametrize("way", ["checkpoint", "repair"])
def test_the_refusal_names_two_ways_that_keep_the_write(code: Any, name: str, way: str) -> None:
    sim = Hosts(code, name)

    async def story() -> None:
        await sim.acknowledge(3)
        refusal = await sim.refusal(1)
        assert "paxos admin checkpoint" in refusal
        await (sim[3].admin.checkpoint() if way == "checkpoint" else sim.repair(refusal))
        await sim.agree(100 + POISON, 1, 2, 3)
        await sim.restart(1, 2, 3)
        await sim.agree(100 + POISON, 1, 2, 3)

    sim.play(story)


@KINDS
@pytest.mark.parametrize("fate", ["is down", *long_cases("fails in its replay")])
def test_a_skip_waits_for_the_removal_of_a_lost_witness(code: Any, name: str, fate: str) -> None:
    sim = Hosts(code, name)

    async def story() -> None:
        await sim.acknowledge(3)
        await sim.crash(3)
        sim.alarms.clear()
        await sim.restart(1, 2)
        assert "paxos member remove" in await sim.refusal(1)
        assert not any("you can skip" in each.text for each in sim.alarms)
        if fate == "fails in its replay":
            sim.lacking.add(3)
            await sim.start(3)
            await sim.refusal(3)
        await sim.node(1).admin.remove(3)
        await sim.until(lambda: "you can skip" in sim.advice(1))
        await sim.obey(sim.advice(1))
        await sim.restart(*{each.node_id for each in sim.alarms if each.kind == "restart-needed"} - {3})
        await sim.agree(100, 1, 2)

    sim.play(story)


@KINDS
def test_a_node_that_was_down_learns_of_the_witness_from_another(code: Any, name: str) -> None:
    sim = Hosts(code, name)

    async def story() -> None:
        await sim.crash(2)
        await sim.acknowledge(3)
        await sim.crash(3)
        await sim.start(2)
        await sim.refusal(2)

    sim.play(story)


def test_an_observer_is_a_witness_too() -> None:
    sim = Hosts(Bytes, "", nodes=4)

    async def story() -> None:
        await sim.node(1).admin.add(4, "node4:7000", observer=True)
        await sim.agree(100, 4)
        await sim.acknowledge(4)
        await sim.refusal(1, "applied by node 4")

    sim.play(story)


def test_nodes_that_have_agreed_before_they_heard_the_witness_are_replaced() -> None:
    sim = Hosts(Bytes, "", nodes=5)

    async def story() -> None:
        sim.lacking = {1, 2}
        await sim.acknowledge(3)
        for node in (1, 2):
            machines = sim[node]._calls.group.applier.machines
            machines.skips.add(machines.failed)
        await sim.until(lambda: "paxos member replace" in sim.advice(1))
        await sim.refusal(1)
        for old, new in (1, 4), (2, 5):
            await sim.node(3).admin.replace(old, new, f"node{new}:7000")
        await sim.agree(100 + POISON, 3, 4, 5)

    sim.play(story)


@pytest.mark.parametrize(("code", "name"), [(Bytes, "shop"), (Bytes, "")])
def test_a_checksum_protects_a_value_that_fails_in_the_replay_of_all_nodes(code: Any, name: str) -> None:
    sim = Hosts(code, name)

    async def story() -> None:
        sim.lacking = set()
        await sim.acknowledge(3)
        await sim.sleep(10)
        sim.lacking = {1, 2, 3}
        await sim.restart(1, 2, 3)
        refusal = await sim.refusal(1, "a checksum shows")
        assert "remove" not in refusal
        await sim.repair(refusal)
        await sim.agree(100 + POISON, 1, 2, 3)

    sim.play(story)


@pytest.mark.parametrize(("code", "name"), [(Bytes, "shop"), (ThreadBytes, "")])
def test_a_node_is_a_witness_of_what_its_last_process_has_applied(code: Any, name: str) -> None:
    sim = Hosts(code, name)

    async def story() -> None:
        sim.lacking = set()
        await sim.crash(2)
        await sim.sleep(3)
        assert await sim[3].execute(code.add(POISON)) == 100 + POISON
        await sim.sleep(0.1)  # too short for a checksum in the log
        for node in (3, 1):
            await sim.node(node).close()
        sim.lacking = {1, 2, 3}
        for node in (1, 2, 3):
            await sim.start(node)
        await sim.sleep(15)
        refusal = await sim.refusal(2, "applied by node")
        assert "remove" not in refusal, "the cluster would lose its majority"
        witness = sim[3]._calls.group
        witness.skip_vote._reply(value := witness.applier.machines.failed, agree=True)
        assert witness.applier.machines.skips.decided(value) is None, "it agrees to no late question"
        await sim.repair(refusal)
        await sim.agree(100 + POISON, 1, 2, 3)

    sim.play(story)


@pytest.mark.parametrize("down", [0, 2, 3])
def test_no_move_takes_a_group_from_its_only_working_voter(down: int) -> None:
    sim = Hosts(Bytes, "shop")

    async def story() -> None:
        await sim.acknowledge(3)
        if down:
            await sim.crash(down)
            await sim.sleep(5)
        with pytest.raises(paxos.ChangeRefused, match="would stop, because it does not work on nodes 1"):
            await sim.node(1).admin.set_voters("shop", [1, 2])
        if down:
            await sim.start(down)
            await sim.sleep(5)
        await sim.node(1).admin.set_voters("shop", [1, 3])

    sim.play(story)


def test_a_failure_is_known_by_its_method_and_error() -> None:
    async def story() -> None:
        value = await sim.poison("", 1, 2, 3)
        group, found = sim.cluster.replicas[0].runtime.first, sim.loop.create_future()
        group.tasks.start(group.skip_vote.next_failure(0, group.peers.deadline(5)), found)
        failure = await found
        assert (failure.value, failure.what, failure.unsure) == (value, "Fussy.apply has raised Bug", [])

    with Failing() as sim:
        sim.run(story())


def test_a_rescued_node_stops_looking_for_witnesses() -> None:
    sim = Hosts(Bytes, "shop")

    async def story() -> None:
        await sim.acknowledge(3)
        group = sim[1]._calls.group
        value = group.applier.machines.failed
        await sim[3].admin.checkpoint()
        await sim.agree(100 + POISON, 1, 2, 3)
        await sim.sleep(10)
        with patch.object(type(group.skip_vote), "_ask") as ask, patch.object(type(group.alarms), "reword") as reword:
            group.applier.machines.skips.note_witnesses(value, [2])  # a late answer
            group.applier.failures.renew_advice(value)
            await sim.sleep(10)
        assert (ask.call_count, reword.call_count) == (0, 0)

    sim.play(story)
