"""Calls with keys on real nodes are applied once, despite copies, new leaders, restarts and checkpoints (rule 39)."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import mirror_machines
import paxos
from nodes import DEADLINE, book, cluster, leader_of, until
from paxos.errors import ValueTooLarge
from paxos.group.system.answers import AnswerCode
from paxos.group.system.records import SYSTEM_ID, KeyLimit
from paxos.machine.statemachine import FIRST_RESERVED_ID
from paxos.node.calls.execute import KEYED_HEAD_BYTES
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow


class Counted(mirror_machines.Counted):
    """The same state machine, with its instances kept for the test."""

    made: list[Counted]

    def __init__(self) -> None:
        super().__init__()
        type(self).made.append(self)


@pytest.fixture
def machine() -> type[Counted]:
    class Made(Counted):
        made: list[Counted] = []  # noqa: RUF012  # of this test

    return Made


async def level(nodes: dict[int, paxos.Node]) -> None:
    await until(
        lambda: len({node.status().result().applied for node in nodes.values()}) == 1, "all nodes have caught up"
    )


async def record(node: paxos.Node, data: bytes) -> Any:
    """Proposes these bytes as a system record, as another version might."""
    future = asyncio.get_running_loop().create_future()
    node._calls.group.proposals.submit_record(future, data, DEADLINE)
    return await future


def test_copies_of_a_proposal_at_all_nodes_are_applied_once(tmp_path: Path, machine: type[Counted]) -> None:
    async def main() -> None:
        async with cluster(tmp_path, machine=machine) as nodes:
            for turn in range(20):
                key = str(turn)
                results = await asyncio.gather(
                    *(nodes[i % 3 + 1].execute(b"%d" % turn, key=key, timeout=DEADLINE) for i in range(6))
                )
                assert results == [b"%d %d" % (turn, turn)] * 6
                assert await nodes[2].abandon(key, timeout=DEADLINE) == paxos.Outcome(applied=True)
            await level(nodes)

    asyncio.run(main())
    assert [made.values for made in machine.made] == [[b"%d" % turn for turn in range(20)]] * 3


def test_a_key_stays_valid_after_a_change_of_leader(tmp_path: Path, machine: type[Counted]) -> None:
    async def main() -> None:
        async with cluster(tmp_path, machine=machine) as nodes:
            leader = await leader_of(nodes)
            assert await leader.execute(b"a", key="k", timeout=DEADLINE) == b"0 a"
            nodes.pop((await leader.status()).node_id)
            await leader.close()
            for node in nodes.values():
                assert await node.execute(b"a", key="k", timeout=DEADLINE) == b"0 a"
            assert await next(iter(nodes.values())).propose(b"b", timeout=DEADLINE) == b"1 b"
            await level(nodes)

    asyncio.run(main())
    assert sorted(made.values for made in machine.made)[-1] == [b"a", b"b"]


@pytest.mark.long
@pytest.mark.usefixtures("large_states")
@pytest.mark.parametrize("how", ["log", "inline", "mirror"])
def test_a_key_stays_valid_after_a_restart_of_all_nodes(tmp_path: Path, how: str) -> None:
    """The nodes return with a replay of the log, with a checkpoint of their own, or with one that a mirror made."""
    addresses = book()
    options = {"mirror": how == "mirror", "tuning": paxos.Tuning(log_hold=0)}
    cls = mirror_machines.Counted

    async def before() -> None:
        async with cluster(tmp_path, machine=cls, addresses=addresses, **options) as nodes:
            assert await nodes[2].execute(b"a", key="done", timeout=DEADLINE) == b"0 a"
            assert await nodes[3].abandon("void", timeout=DEADLINE) == paxos.Outcome(applied=False)
            await level(nodes)
            if how != "log":
                for node in nodes.values():
                    assert await node.admin.checkpoint() == (await node.status()).checkpoint > 0

    async def after() -> None:
        async with cluster(tmp_path, machine=cls, addresses=addresses, **options) as nodes:
            for node in nodes.values():
                assert await node.execute(b"a", key="done", timeout=DEADLINE) == b"0 a"
                assert await node.abandon("done", timeout=DEADLINE) == paxos.Outcome(applied=True)
                with pytest.raises(paxos.Fenced):
                    await node.execute(b"late", key="void", timeout=DEADLINE)
            assert await nodes[1].propose(b"b", timeout=DEADLINE) == b"1 b"
            await level(nodes)
            for node in nodes.values():
                state = node._calls.group.applier.by_id[0]
                assert isinstance(state, mirror_machines.Counted)
                assert state.values == [b"a", b"b"]
                assert (state.applied_before > 0) == (how != "log"), "the state came from the checkpoint"

    asyncio.run(before())
    asyncio.run(after())


@pytest.mark.long
@pytest.mark.usefixtures("large_states")
def test_a_mirror_continues_from_a_checkpoint_with_keys(tmp_path: Path) -> None:
    addresses = book(1)
    cls = mirror_machines.Counted

    async def before() -> None:
        # A record of the checks would add an instance.
        async with cluster(tmp_path, 1, machine=cls, addresses=addresses, check_results=False) as nodes:
            assert await nodes[1].execute(b"a", key="first") == b"0 a"
            for _ in range(9):  # the node itself writes no state above 1 MiB
                await nodes[1].propose(bytes(125_000))
            await nodes[1].admin.checkpoint()
            assert await nodes[1].execute(b"b", key="second") == b"10 b"
            await nodes[1].admin.checkpoint()

    async def after() -> None:
        async with cluster(tmp_path, 1, machine=cls, addresses=addresses) as nodes:
            state = nodes[1]._calls.group.applier.by_id[0]
            assert isinstance(state, mirror_machines.Counted)
            assert state.applied_before == 1, "the mirror got the rest from the checkpoint before"
            assert await nodes[1].execute(b"a", key="first") == b"0 a"
            assert await nodes[1].execute(b"b", key="second") == b"10 b"
            assert len(state.values) == 11

    asyncio.run(before())
    asyncio.run(after())


def test_abandon_fences_a_late_proposal(tmp_path: Path, machine: type[Counted]) -> None:
    async def main() -> None:
        async with cluster(tmp_path, machine=machine) as nodes:
            asked = [await nodes[i].abandon("k", timeout=DEADLINE) for i in nodes]
            assert asked == [paxos.Outcome(applied=False)] * 3
            for node in nodes.values():
                with pytest.raises(paxos.Fenced, match="this key was abandoned"):
                    await node.execute(b"late", key="k", timeout=DEADLINE)
            assert issubclass(paxos.Fenced, paxos.Refused), "it was not executed and never will be"

    asyncio.run(main())
    assert [made.values for made in machine.made] == [[], [], []]


def test_malformed_system_records_are_refused_on_all_nodes(tmp_path: Path, machine: type[Counted]) -> None:
    async def main() -> None:
        async with cluster(tmp_path, machine=machine) as nodes:
            for data in (
                b"",
                b"\x01",
                b"\x02" * 60,
                bytes(60),
                KeyLimit(1).encode() + b"x",
            ):
                assert (await record(nodes[1], data)).code is AnswerCode.MALFORMED
            assert await nodes[3].execute(b"a", key="k", timeout=DEADLINE) == b"0 a"
            await level(nodes)
            assert [(await node.status()).state_machine_error for node in nodes.values()] == [None] * 3

    asyncio.run(main())


class Numbers(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> int:
        return len(value)


def test_a_durable_state_machine_is_not_called_again_for_a_key(tmp_path: Path) -> None:
    """Only other nodes know its results from before the restart. The error says so."""
    calls: list[tuple[int, bytes]] = []
    disk = {"last": -1}

    class Durable(paxos.StateMachine):
        def last_applied(self) -> int:
            return disk["last"]

        def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
            assert instance == disk["last"] + 1
            disk["last"] = instance
            calls.extend((instance, value) for value in values)
            return list(values)

    async def before() -> None:
        async with cluster(tmp_path, 1, machine=Durable) as nodes:
            assert await nodes[1].execute(b"a", key="k") == b"a"

    async def after() -> None:
        async with cluster(tmp_path, 1, machine=Durable) as nodes:
            with pytest.raises(paxos.ResultNotKept, match="known only to other nodes"):
                await nodes[1].execute(b"a", key="k")
            assert await nodes[1].abandon("k") == paxos.Outcome(applied=True)
            assert [await nodes[1].execute(b"b", key="new") for _ in range(2)] == [b"b"] * 2

    asyncio.run(before())
    asyncio.run(after())
    assert [value for _, value in calls] == [b"a", b"b"]


def test_a_state_machine_ahead_of_the_cluster_fails_with_keys_too(tmp_path: Path) -> None:
    """A node also notices that the state belongs to another cluster if the log is replayed for the table of keys
    (rule 16)."""

    class Ahead(Numbers):
        def last_applied(self) -> int:
            return 1000

        def apply_batch(self, instance: int, values: Any) -> Any:
            return super().apply_batch(instance, values)

    async def main() -> None:
        addresses = book(3)
        async with cluster(tmp_path, machine=Numbers, addresses=addresses) as nodes:
            leader = (await (await leader_of(nodes)).status()).node_id
            other = next(i for i in addresses if i != leader)
            await nodes[other].close()
            nodes[other] = await paxos.Node.open(
                tmp_path / str(other), node_id=other, cluster=addresses, state_machine=Ahead
            )
            with pytest.raises(paxos.StateMachineFailed, match="belongs to another cluster"):
                await nodes[other].propose(b"x", timeout=DEADLINE)

    asyncio.run(main())


def test_invalid_calls_raise_an_error(tmp_path: Path) -> None:
    with pytest.raises(paxos.ConfigError, match="belong to the library"):
        paxos.SyncNode.open(tmp_path / "x", node_id=1, cluster=book(1), state_machine={0: Numbers, SYSTEM_ID: Numbers})

    async def main() -> None:
        async with cluster(tmp_path, 1, machine=Numbers, max_value=1000) as nodes:
            node = nodes[1]
            for id_ in (SYSTEM_ID, FIRST_RESERVED_ID, 1):
                with pytest.raises(paxos.ConfigError, match=f"no state machine {id_} in this group"):
                    node.propose(b"x", machine=id_)
                with pytest.raises(paxos.ConfigError, match=f"no state machine {id_} in this group"):
                    await node.execute(b"x", key="k", machine=id_)
            most = 1000 - KEYED_HEAD_BYTES
            with pytest.raises(
                ValueTooLarge, match=rf"{most + 1} bytes is above the limit of {most} \(option max_value"
            ):
                await node.execute(bytes(most + 1), key="k")
            assert await node.execute(bytes(most), key="k") == most
        with pytest.raises(paxos.NodeClosed):
            await node.execute(b"x", key="k")
        with pytest.raises(paxos.NodeClosed):
            await node.abandon("k")

    asyncio.run(main())


@pytest.mark.long
def test_a_client_that_repeats_a_payment_pays_once() -> None:
    """docs/how-to/testing.md shows what goes wrong without keys."""
    total = 0
    for seed in range(12):
        with SimCluster(mirror_machines.Counted, seed=seed, faults="crash,partition", seconds=5) as sim:

            async def body(sim: SimCluster = sim) -> int:
                paid = 0
                while sim.now < sim.seconds:
                    await sim.execute(b"%d" % paid, key=str(paid), timeout=60)
                    paid += 1
                    await sim.sleep(0.05)
                return paid

            paid = sim.run(body())
            settled = sim.run(sim.settle())
            for node in settled:
                assert sim.machine(node).values == [b"%d" % number for number in range(paid)]
            total += paid
    assert total > 200
