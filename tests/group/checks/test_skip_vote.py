"""A value that no node can apply is skipped by all nodes (rules 33 and 34)."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, Cluster, book, until
from paxos.alarm import Alarm
from paxos.offline import Recovery, make_cluster

pytestmark = pytest.mark.slow

POISON = b"poison"


class Letters(paxos.StateMachine):
    """Keeps all values, but cannot apply one of them. ``cured`` is the release that can."""

    cured = False

    def __init__(self) -> None:
        self.values: list[bytes] = []

    def apply(self, instance: int, value: bytes) -> bytes:
        if value == POISON and not self.cured:
            self.values.append(b"half")
            raise ValueError(value)
        self.values.append(value)
        return value

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b" ".join(self.values))

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.values = b"".join(iter(lambda: reader.read(1 << 16), b"")).split()


class Cured(Letters):
    cured = True


class Nodes(Cluster):
    def __init__(self, path: Path, count: int = 3) -> None:
        super().__init__(path, Letters, count, on_alarm=self.alarmed)
        self.alarms: dict[int, list[Alarm]] = {id_: [] for id_ in self.addresses}

    def alarmed(self, alarm: Alarm) -> None:
        if alarm.kind in ("apply-failed", "diverged"):
            self.alarms[alarm.node_id].append(alarm)

    async def open(self, id_: int, known: Sequence[int] = (), **options: Any) -> paxos.Node:
        self.alarms[id_].clear()
        return await super().open(id_, known, **options)

    async def restart(self, *ids: int, machine: Any = Letters) -> None:
        await self.stop(*ids)
        await self.start(*ids, machine=machine)

    async def poisoned(self) -> tuple[int, int, str]:
        """Proposes the value, and returns what the alarms of all nodes say about it."""
        for id_ in self.nodes:
            await self.nodes[id_].wait_ready(DEADLINE)
        await self.nodes[1].propose_many([b"a", b"b"], timeout=DEADLINE)
        with pytest.raises(paxos.PartialOutcome):
            await self.nodes[1].propose_many([b"c", POISON, b"d"], timeout=DEADLINE)
        await self.failed(*self.nodes)
        (told,) = {(alarm.instance, alarm.index, alarm.checksum) for id_ in self.nodes for alarm in self.alarms[id_]}
        assert None not in told
        return told  # type: ignore[return-value]

    async def failed(self, *ids: int) -> None:
        await until(lambda: all(self.alarms[id_] for id_ in ids), "the alarms of all nodes")

    def values(self, id_: int) -> list[bytes]:
        machine = self.nodes[id_]._calls.group.applier.by_id[0]
        assert isinstance(machine, Letters)
        return machine.values

    async def agree(self, *values: bytes) -> None:
        """Waits until all nodes have exactly these values."""
        await until(
            lambda: all(self.values(id_) == list(values) for id_ in self.nodes),
            f"all nodes have the values {values}",
        )


def run(path: Path, story: Any, count: int = 3) -> None:
    async def main() -> None:
        nodes = Nodes(path, count)
        await nodes.start()
        try:
            await story(nodes)
        finally:
            await nodes.stop()

    asyncio.run(main())


@pytest.fixture(autouse=True)
def operator_comes_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise failed nodes could take the checkpoint of a node that has applied the value, before it is skipped."""
    monkeypatch.setattr("paxos.group.applying.fetcher.FIRST_PAUSE_SECONDS", 1e6)


@pytest.mark.usefixtures("all_nodes_fail")
@pytest.mark.parametrize("count", [1, 3])
def test_all_nodes_skip_a_value_that_none_can_apply(tmp_path: Path, count: int) -> None:
    async def story(nodes: Nodes) -> None:
        value = await nodes.poisoned()
        await nodes.nodes[1].admin.skip(*value, timeout=DEADLINE)
        await nodes.nodes[count].admin.skip(*value, timeout=DEADLINE)  # again, as an operator may do
        await nodes.restart()
        await nodes.ready()
        assert await nodes.nodes[count].propose(b"e", timeout=DEADLINE) == b"e"
        await nodes.agree(b"a", b"b", b"c", b"d", b"e")
        await nodes.nodes[1].admin.checkpoint()
        await nodes.restart()
        await nodes.agree(b"a", b"b", b"c", b"d", b"e")

    run(tmp_path, story, count)


@pytest.mark.long
@pytest.mark.usefixtures("silent_witnesses")
def test_a_node_without_the_necessary_log_fetches_a_state_without_the_value(tmp_path: Path) -> None:
    """It has applied the value, and has deleted all log below a later checkpoint (rule 34)."""

    async def story(nodes: Nodes) -> None:
        await nodes.restart(3, machine=Cured)
        for node in nodes.nodes.values():
            await node.wait_ready(DEADLINE)
        await nodes.nodes[3].propose(POISON, timeout=DEADLINE)
        await nodes.failed(1, 2)
        alarm = nodes.alarms[1][0]
        written = 0
        while (await nodes.nodes[3].status()).first_instance <= (alarm.instance or 0):
            for _ in range(20):
                await nodes.nodes[3].propose(b"%060000d" % written, timeout=DEADLINE)
                written += 1
            await nodes.nodes[3].admin.checkpoint()
        await nodes.nodes[2].admin.skip(alarm.instance or 0, alarm.index or 0, alarm.checksum or "", timeout=DEADLINE)
        await nodes.failed(3)
        await nodes.restart(machine=Cured)
        await nodes.ready()
        await nodes.nodes[1].propose(b"b", timeout=DEADLINE)
        await nodes.agree(*[b"%060000d" % number for number in range(written)], b"b")

    run(tmp_path, story)


@pytest.mark.usefixtures("all_nodes_fail")
def test_the_key_of_a_skipped_value_is_never_applied(tmp_path: Path) -> None:
    async def story(nodes: Nodes) -> None:
        for node in nodes.nodes.values():
            await node.wait_ready(DEADLINE)
        with pytest.raises((paxos.OutcomeUnknown, paxos.StateMachineFailed)):
            await nodes.nodes[1].execute(POISON, key="k", timeout=DEADLINE)
        await nodes.failed(1, 2, 3)
        alarm = nodes.alarms[2][0]
        await nodes.nodes[2].admin.skip(alarm.instance, alarm.index, alarm.checksum, timeout=DEADLINE)
        await nodes.restart(machine=Cured)
        assert await nodes.nodes[3].abandon("k", timeout=DEADLINE) == paxos.Outcome(applied=False)
        with pytest.raises(paxos.Fenced):
            await nodes.nodes[1].execute(POISON, key="k", timeout=DEADLINE)
        await nodes.agree()

    run(tmp_path, story)


@pytest.mark.usefixtures("all_nodes_fail")
def test_a_recovered_cluster_leaves_the_value_out(tmp_path: Path) -> None:
    async def story(nodes: Nodes) -> None:
        value = await nodes.poisoned()
        await nodes.nodes[1].admin.skip(*value, timeout=DEADLINE)
        await nodes.stop()
        with Recovery([tmp_path / "1"]) as recovery:
            make_cluster(recovery, tmp_path / "new", nodes=[1])
        nodes.path, nodes.addresses = tmp_path / "new", book(1)
        await nodes.start(1)
        assert await nodes.nodes[1].propose(b"e", timeout=DEADLINE) == b"e"
        await nodes.agree(b"a", b"b", b"c", b"d", b"e")

    run(tmp_path, story)


@pytest.mark.usefixtures("silent_witnesses")
def test_a_cluster_recovered_from_a_state_with_the_value_keeps_it(tmp_path: Path) -> None:
    """Only the node that has applied the value is left, so no state without the value can be built."""

    async def story(nodes: Nodes) -> None:
        await nodes.restart(3, machine=Cured)
        for node in nodes.nodes.values():
            await node.wait_ready(DEADLINE)
        await nodes.nodes[3].propose(POISON, timeout=DEADLINE)
        await nodes.failed(1, 2)
        await nodes.nodes[3].propose(b"a", timeout=DEADLINE)
        await nodes.nodes[3].admin.checkpoint()
        alarm = nodes.alarms[1][0]
        await nodes.nodes[1].admin.skip(alarm.instance, alarm.index, alarm.checksum, timeout=DEADLINE)
        await nodes.failed(3)
        await nodes.stop()
        with Recovery([tmp_path / "3"]) as recovery:
            make_cluster(recovery, tmp_path / "new", nodes=[1])
        nodes.path, nodes.addresses = tmp_path / "new", book(1)
        await nodes.start(1, machine=Cured)
        assert await nodes.nodes[1].propose(b"b", timeout=DEADLINE) == b"b"
        await nodes.agree(POISON, b"a", b"b")

    run(tmp_path, story)
