"""The asyncio API on real engines: outcomes of proposals, calls to the state machine, and replay after a restart."""

import asyncio
import logging
import re
import resource
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import paxos
from any_disk import mount_of
from handles import leads
from nodes import DEADLINE, Journal, book, cluster, leader_of, until
from paxos.config import doubts
from paxos.errors import DirectoryInUse, ValueTooLarge, WrongDirectory
from ports import free_port

pytestmark = pytest.mark.slow


class Register(Journal):
    """Its reads return the number of values (query None) or the value at an index."""

    def read(self, query: int | None) -> object:
        return len(self.values) if query is None else self.values[query]


class CheckpointManager:
    """Makes journals, and keeps them for the test."""

    def __init__(self) -> None:
        self.made: list[Journal] = []

    def __call__(self) -> Journal:
        self.made.append(Journal())
        return self.made[-1]


def test_any_node_takes_proposals_and_all_apply_the_same(tmp_path: Path) -> None:
    manager = CheckpointManager()

    async def main() -> None:
        async with cluster(tmp_path, machine=manager) as nodes:
            for turn in range(30):
                result = await nodes[turn % 3 + 1].propose(b"%d" % turn, timeout=DEADLINE)
                assert result == turn, "a node returns the results of its own state machine, in order"
            await until(
                lambda: len({n.status().result().applied for n in nodes.values()}) == 1, "all nodes have caught up"
            )
            assert len({(await n.status()).checksum for n in nodes.values()}) == 1

    asyncio.run(main())
    assert [j.values for j in manager.made] == [[b"%d" % i for i in range(30)]] * 3
    for journal in manager.made:
        assert [i for i, _ in journal.instances] == list(range(len(journal.instances))), (
            "each instance came once, in order"
        )


def test_propose_many_keeps_the_order_of_values(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, 1, tuning=paxos.Tuning(batch_bytes=1000, batch_values=7)) as nodes:
            assert await nodes[1].propose_many([]) == []
            results = await nodes[1].propose_many([b"%d" % i for i in range(100)], timeout=DEADLINE)
            assert results == list(range(100))
            assert (await nodes[1].status()).chosen >= 100 // 7, "the values were split over several instances"

    asyncio.run(main())


def test_a_value_costs_one_round_and_one_log_write_per_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Measures it: one round trip, and one log write and one sync per node, for each value."""
    # After some seconds, the leader would propose the checksums of its results.
    monkeypatch.setattr("paxos.group.checks.checksum_vote.ChecksumVote.step", lambda *_: None)

    async def main() -> None:
        async with cluster(tmp_path) as nodes:
            node = await leader_of(nodes)
            await node.propose(b"first", timeout=DEADLINE)
            await until(
                lambda: len({n.status().result().applied for n in nodes.values()}) == 1, "all nodes have caught up"
            )
            before = {i: await n.status() for i, n in nodes.items()}
            for _ in range(100):
                await node.propose(b"x" * 100, timeout=DEADLINE)
            await until(
                lambda: len({n.status().result().applied for n in nodes.values()}) == 1, "all nodes have caught up"
            )
            await until(  # a late follower may apply chosen values before it has written them
                lambda: all(n.status().result().log_records - before[i].log_records >= 100 for i, n in nodes.items()),
                "all nodes have written all values",
            )
            after = {i: await n.status() for i, n in nodes.items()}
            me = (await node.status()).node_id
            assert after[me].rounds - before[me].rounds == after[me].proposed_values - before[me].proposed_values == 100
            for i in nodes:
                # There may be a few more, because an idle log is sealed. A late node may write two values at once.
                assert after[i].log_writes - before[i].log_writes <= 105
            assert sum(after[i].log_writes - before[i].log_writes for i in nodes) >= 200, (
                "there was one value at a time"
            )

    asyncio.run(main())


def test_a_restart_replays_only_instances_that_the_state_machine_lacks(tmp_path: Path) -> None:
    async def run(machine: Any, values: list[bytes]) -> int:
        async with cluster(tmp_path, 1, machine=machine) as nodes:
            for value in values:
                await nodes[1].propose(value, timeout=DEADLINE)
            return (await nodes[1].status()).applied - 1

    last = asyncio.run(run(Journal, [b"a", b"b", b"c"]))

    for rolled_back in range(-1, last + 1):

        class Durable(Journal):
            def last_applied(self, to: int = rolled_back) -> int:
                return to

        made: list[Journal] = []

        def make(cls: type[Journal] = Durable, made: list[Journal] = made) -> Journal:
            made.append(cls())
            return made[-1]

        asyncio.run(run(make, []))
        assert made[0].instances[0][0] == rolled_back + 1
        assert [i for i, _ in made[0].instances] == list(
            range(rolled_back + 1, rolled_back + 1 + len(made[0].instances))
        )


def test_a_state_machine_ahead_of_the_cluster_is_refused(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    class Ahead(Journal):
        def last_applied(self) -> int:
            return 1000

    async def main() -> None:
        async with cluster(tmp_path, 1, machine=Ahead) as nodes:
            await until(lambda: nodes[1].status().result().state_machine_error, "the node notices")
            with pytest.raises(paxos.NotAvailable, match="1000"):
                await nodes[1].propose(b"x")

    caplog.set_level(logging.CRITICAL + 1, "paxos")
    asyncio.run(main())


def test_each_state_machine_of_a_group_sees_every_instance(tmp_path: Path) -> None:
    first, second = CheckpointManager(), CheckpointManager()

    async def main() -> None:
        async with cluster(tmp_path, 1, machine={1: first, 7: second}) as nodes:
            node = nodes[1]
            futures = [node.propose(b"%d" % i, machine=1 if i % 2 else 7, timeout=DEADLINE) for i in range(20)]
            assert await asyncio.gather(*futures) == [i // 2 for i in range(20)]
            with pytest.raises(paxos.ConfigError, match="no state machine 3"):
                node.propose(b"x", machine=3)

    asyncio.run(main())
    assert first.made[0].values == [b"%d" % i for i in range(1, 20, 2)]
    assert second.made[0].values == [b"%d" % i for i in range(0, 20, 2)]
    for manager in (first, second):
        instances = [i for i, _ in manager.made[0].instances]
        assert instances == list(range(len(instances))), "each state machine gets every instance"


def test_a_node_still_votes_after_its_state_machine_raises(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Rule 17: the node stops applying and gives up the leadership, but continues to vote and to log."""

    class Poisoned(Journal):
        def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
            if poisoned and b"poison" in values:
                raise ValueError("cannot digest this")
            return super().apply_batch(instance, values)

    poisoned = True

    async def main() -> None:
        nonlocal poisoned
        made = 0

        def make() -> Journal:
            nonlocal made
            made += 1
            return Poisoned() if made == 1 else Journal()  # only node 1 has the faulty code

        async with cluster(tmp_path, machine=make) as nodes:
            with pytest.raises(paxos.StateMachineFailed, match="cannot digest") as failure:
                await nodes[1].propose(b"poison", timeout=DEADLINE)
            assert isinstance(failure.value.__cause__, ValueError)
            assert "cannot digest" in ((await nodes[1].status()).state_machine_error or "")
            with pytest.raises(paxos.NotAvailable, match="has failed"):
                await nodes[1].propose(b"more")
            await until(lambda: any(leads(nodes[i]) for i in (2, 3)), "another node is leader")
            chosen = (await nodes[1].status()).chosen
            await nodes[2].propose(b"goes on", timeout=DEADLINE)
            await until(lambda: nodes[1].status().result().chosen > chosen, "the node still votes and learns")

    caplog.set_level(logging.CRITICAL + 1, "paxos")
    asyncio.run(main())


def test_a_wrong_number_of_results_fails_the_state_machine(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    class Forgetful(paxos.StateMachine):
        def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
            return []

    async def main() -> None:
        async with cluster(tmp_path, 1, machine=Forgetful) as nodes:
            with pytest.raises(paxos.StateMachineFailed, match="returned 0 results for 1 values"):
                await nodes[1].propose(b"x", timeout=DEADLINE)

    caplog.set_level(logging.CRITICAL + 1, "paxos")
    asyncio.run(main())


def test_a_proposal_without_a_quorum_fails_at_its_timeout(tmp_path: Path) -> None:
    addresses = book()

    async def open_(i: int) -> paxos.Node:
        return await paxos.Node.open(tmp_path / str(i), node_id=i, cluster=addresses, state_machine=Journal)

    async def main() -> None:
        nodes = {i: await open_(i) for i in addresses}
        try:
            for node in nodes.values():
                await node.wait_ready(DEADLINE)
            assert await nodes[3].propose(b"before", timeout=DEADLINE) == 0
            await nodes.pop(1).close()
            await nodes.pop(2).close()
            await until(lambda: nodes[3].status().result().leader_id == 0, "node 3 knows that it is alone")
            with pytest.raises(paxos.NotAvailable):
                await nodes[3].propose(b"alone", timeout=0.05)
            with pytest.raises(paxos.PartialOutcome) as many:
                await nodes[3].propose_many([b"a", b"b"], timeout=0.05)
            assert [type(o) for o in many.value.outcomes] == [paxos.NotAvailable] * 2
            nodes[1] = await open_(1)
            await nodes[3].wait_ready(DEADLINE)
            assert await nodes[3].propose(b"again", timeout=DEADLINE) == 1, "refused proposals were not executed"
        finally:
            for node in nodes.values():
                await node.close()

    asyncio.run(main())


def test_pending_proposals_are_unknown_when_the_leader_loses_its_quorum(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as nodes:
            leader = await leader_of(nodes)
            await leader.propose(b"x", timeout=DEADLINE)
            for node in nodes.values():
                if node is not leader:
                    await node.close()
            with pytest.raises(paxos.OutcomeUnknown):
                await leader.propose(b"in flight", timeout=0.1)

    asyncio.run(main())


def test_invalid_proposals_are_refused_at_once(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, 1, tuning=paxos.Tuning(max_pending=4), max_value=1000) as nodes:
            node = nodes[1]
            with pytest.raises(ValueTooLarge, match="1001 bytes"):
                node.propose(b"x" * 1001)
            with pytest.raises(ValueTooLarge):
                node.propose_many([b"ok", b"x" * 1001])
            assert await node.propose(b"x" * 1000, timeout=DEADLINE) == 0, "the limit itself is allowed"
            futures = [node.propose(b"%d" % i, timeout=DEADLINE) for i in range(4)]
            with pytest.raises(paxos.Overloaded):
                node.propose(b"one too many")
            assert await asyncio.gather(*futures) == [1, 2, 3, 4]
            with pytest.raises(TypeError):
                node.propose("text")  # type: ignore[arg-type]
        with pytest.raises(paxos.NodeClosed):
            node.propose(b"x")
        await node.close()

    asyncio.run(main())


def test_a_cancelled_proposal_is_still_applied(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, 1) as nodes:
            node = nodes[1]
            cancelled = node.propose(b"cancelled", timeout=DEADLINE)
            cancelled.cancel()
            assert await node.propose(b"next", timeout=DEADLINE) == 1, "a cancelled proposal is still applied"
            in_flight = node.propose(b"in flight", timeout=DEADLINE)
            closing = asyncio.ensure_future(node.close())
            await asyncio.wait([in_flight], timeout=DEADLINE)
            assert in_flight.done()
            assert in_flight.exception() is None or isinstance(in_flight.exception(), paxos.OutcomeUnknown)
            await closing

    asyncio.run(main())


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"node_id": 9}, "node_id=9 is not in cluster="),
        ({"cluster": {1: "192.0.2.1:7001"}, "insecure": True}, "machine has no such address"),
        ({"window": 4}, r"write tuning=paxos.Tuning\(window="),
        ({"acl_file": "users"}, r"write access=paxos.Access\(acl_file="),
        ({"windows": 1}, "unknown option 'windows'"),
        ({"state_machine": {}}, "empty mapping"),
        ({"state_machine": lambda: object()}, "must be a paxos.StateMachine"),
        ({"state_machine": Journal()}, "is a Journal; give the class itself"),
    ],
)
def test_impossible_options_are_refused(tmp_path: Path, change: dict[str, Any], message: str) -> None:
    arguments: dict[str, Any] = {"node_id": 1, "cluster": book(1), "state_machine": Journal, **change}
    arguments["require_mount"] = mount_of(tmp_path)

    async def main() -> None:
        node = await paxos.Node.open(tmp_path / "1", **arguments)
        await node.close()

    with pytest.raises(paxos.ConfigError, match=message):
        asyncio.run(main())


def test_only_two_or_four_nodes_get_advice_on_their_number() -> None:
    books = [{node: (f"192.0.2.{node}", 7101) for node in range(1, size + 1)} for size in range(2, 13)]
    assert [len(each) for each in books if doubts(1, each, "192.0.2.1", bootstrapped=False)] == [2, 4]


@pytest.mark.parametrize(
    ("hosts", "options", "words"),
    [
        ("0.0.0.0 192.0.2.2 192.0.2.3", {}, "node 1 0.0.0.0.*others cannot find it there"),
        ("127.0.0.1 0.0.0.0 192.0.2.3", {}, "node 2 0.0.0.0.*others cannot find it there"),
        ("127.0.0.1 192.0.2.2 192.0.2.3", {}, "leads each machine to itself, but node 2 is at"),
        ("192.0.2.1 192.0.2.2 192.0.2.3", {"bind": "127.0.0.1"}, "listens only on 127.0.0.1"),
        ("192.0.2.1 192.0.2.2", {"bind": "127.0.0.1"}, "stops when 1 of them are down"),
        ("192.0.2.1", {"bind": "127.0.0.1"}, "names only this node"),
        ("127.0.0.1", {"priority": 0}, "alone, and priority=0 keeps it from becoming the leader"),
        ("127.0.0.1", {"path": "/dev/shm"}, "is in memory"),
    ],
)
def test_a_node_warns_once_of_a_doubtful_configuration(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, hosts: str, options: dict[str, Any], words: str
) -> None:
    """The addresses 192.0.2.* belong to nobody."""
    port = free_port()
    arguments: dict[str, Any] = {"path": tmp_path, "insecure": True, **options}
    arguments["require_mount"] = mount_of(arguments["path"])
    if "bind" in options:
        arguments["bind"] = f"{options['bind']}:{port}"

    async def main() -> None:
        with tempfile.TemporaryDirectory(dir=arguments.pop("path")) as directory:
            addresses = {node: f"{host}:{port}" for node, host in enumerate(hosts.split(), 1)}
            node = await paxos.Node.open(directory, node_id=1, cluster=addresses, state_machine=Journal, **arguments)
            async with node:
                await until(lambda: re.search(words, caplog.text), words)

    asyncio.run(main())
    assert len(re.findall(words, caplog.text)) == 1


def test_a_directory_of_another_node_or_in_use_is_refused(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, 1):
            with pytest.raises(DirectoryInUse):
                await paxos.Node.open(tmp_path / "1", node_id=1, cluster=book(1), state_machine=Journal)
        with pytest.raises(WrongDirectory):
            await paxos.Node.open(tmp_path / "1", node_id=2, cluster=book(2), state_machine=Journal)

    asyncio.run(main())


def test_a_limit_for_files_that_the_log_will_reach_is_refused(tmp_path: Path) -> None:
    """Otherwise all nodes with this limit would end when their logs have grown."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (40 << 20, before[1]))
    try:
        with pytest.raises(paxos.ConfigError, match=f"at most {40 << 20} bytes"):
            paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), state_machine=Journal)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_a_data_directory_that_cannot_be_created_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"in the way")

    async def main() -> None:
        await paxos.Node.open(tmp_path / "file" / "1", node_id=1, cluster=book(1), state_machine=Journal)

    with pytest.raises(paxos.StorageError, match="cannot be used"):
        asyncio.run(main())


def test_wait_ready_fails_without_a_leader(tmp_path: Path) -> None:
    async def main() -> None:
        node = await paxos.Node.open(tmp_path / "1", node_id=1, cluster=book(3), state_machine=Journal)
        with pytest.raises(paxos.NotAvailable, match="no leader within"):
            await node.wait_ready(0.05)
        await node.close()
        with pytest.raises(paxos.NodeClosed):
            await node.wait_ready(0.05)

    asyncio.run(main())


# ---- reads ----


def test_every_node_reads_all_acknowledged_values(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, machine=Register) as nodes:
            for turn in range(30):
                await nodes[turn % 3 + 1].propose(b"%d" % turn, timeout=DEADLINE)
                reads = [node.read(turn, timeout=DEADLINE) for node in nodes.values()]
                assert await asyncio.gather(*reads) == [b"%d" % turn] * 3
            for node in nodes.values():
                assert await node.read_many([None, 0, 29], timeout=DEADLINE) == [30, b"0", b"29"]
                assert await node.read_many([], timeout=DEADLINE) == []
                with pytest.raises(IndexError):
                    await node.read(30, timeout=DEADLINE)
            assert [(await node.status()).reads for node in nodes.values()] == [33] * 3

    asyncio.run(main())


def test_reads_write_no_log_and_share_rounds(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, machine=Register) as nodes:
            await (await leader_of(nodes)).propose(b"x", timeout=DEADLINE)
            await until(
                lambda: len({n.status().result().applied for n in nodes.values()}) == 1, "all nodes have caught up"
            )
            before, begun = {i: await n.status() for i, n in nodes.items()}, time.monotonic()
            for _ in range(10):
                reads = [node.read(0, timeout=DEADLINE) for node in nodes.values() for _ in range(100)]
                assert await asyncio.gather(*reads) == [b"x"] * 300
            after = {i: await n.status() for i, n in nodes.items()}
            for i in nodes:
                assert after[i].reads - before[i].reads == 1000
                assert after[i].log_writes - before[i].log_writes <= 2, "except for the seal of the last value"
                assert after[i].chosen == before[i].chosen
            # At each node, the first read of a turn starts a round at once. The later ones share the next round.
            # On a busy machine, each of the two followers repeats its request after two heartbeats.
            repeats = (time.monotonic() - begun) / paxos.Tuning().heartbeat
            assert 0 < sum(after[i].read_rounds - before[i].read_rounds for i in nodes) <= 10 * 3 * 2 + repeats

    asyncio.run(main())


def test_a_single_node_reads_without_a_round(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, 1, machine=Register) as nodes:
            await nodes[1].propose(b"x", timeout=DEADLINE)
            assert await nodes[1].read(0, timeout=DEADLINE) == b"x"
            assert (await nodes[1].status()).read_rounds == 0, "there is no other node to ask"

    asyncio.run(main())


def test_reads_wait_for_a_new_leader_and_need_a_quorum(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, machine=Register) as nodes:
            leader = await leader_of(nodes)
            await leader.propose(b"x", timeout=DEADLINE)
            gone = (await leader.status()).node_id
            left = [node for i, node in nodes.items() if i != gone]
            await leader.close()
            # There is no leader now, so these reads wait for the next one.
            assert await asyncio.gather(*(node.read(0, timeout=DEADLINE) for node in left)) == [b"x"] * 2
            await left[0].close()
            alone = left[1]
            with pytest.raises(paxos.NotAvailable, match="nothing was read"):
                await alone.read(0, timeout=0.3)
            assert await alone.read(0, consistency="stale") == b"x"
            assert await alone.read_many([0, None], consistency="stale") == [b"x", 1]
            assert await alone.read(0, consistency="stale", max_staleness=3600) == b"x"
            with pytest.raises(paxos.NotAvailable):
                await alone.read(0, consistency="stale", max_staleness=0, timeout=0.1)

    asyncio.run(main())


def test_reads_wait_until_the_cluster_is_bootstrapped(tmp_path: Path) -> None:
    addresses = book()

    async def open_(i: int) -> paxos.Node:
        return await paxos.Node.open(tmp_path / str(i), node_id=i, cluster=addresses, state_machine=Register)

    async def main() -> None:
        nodes = [await open_(1)]
        try:
            early = nodes[0].read(None, timeout=DEADLINE)
            with pytest.raises(paxos.NotAvailable):
                await nodes[0].read(None, timeout=0.05)
            nodes += [await open_(2), await open_(3)]
            assert await early == 0
        finally:
            for node in nodes:
                await node.close()

    asyncio.run(main())


def test_invalid_reads_are_refused(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    class Poisoned(Register):
        def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
            if b"poison" in values:
                raise ValueError("cannot digest this")
            return super().apply_batch(instance, values)

    async def main() -> None:
        async with cluster(tmp_path, 1, machine={1: Poisoned, 7: Journal}) as nodes:
            node = nodes[1]
            with pytest.raises(paxos.ConfigError, match="'linearizable', 'lease', 'stale'"):
                node.read(0, consistency="strong", machine=1)  # type: ignore[arg-type]
            with pytest.raises(paxos.ConfigError, match="for consistency='stale' only"):
                node.read(0, max_staleness=1.0, machine=1)
            with pytest.raises(paxos.ConfigError, match="no state machine 0"):
                node.read(0, machine=0)
            with pytest.raises(NotImplementedError, match=r"Journal has no read\(\)"):
                await node.read(0, machine=7, timeout=DEADLINE)
            assert await node.read(None, machine=1, timeout=DEADLINE) == 0
            with pytest.raises(paxos.StateMachineFailed):
                await node.propose(b"poison", machine=1, timeout=DEADLINE)
            for consistency in ("linearizable", "stale"):
                with pytest.raises(paxos.NotAvailable, match="read at another node"):
                    node.read(None, consistency=consistency, machine=1)  # type: ignore[arg-type]
        with pytest.raises(paxos.NodeClosed):
            node.read(None, machine=1)

    caplog.set_level(logging.CRITICAL + 1, "paxos")
    asyncio.run(main())


def test_close_ends_waiting_reads(tmp_path: Path) -> None:
    async def main() -> None:
        node = await paxos.Node.open(tmp_path / "1", node_id=1, cluster=book(3), state_machine=Register)
        waiting = [node.read(None, timeout=DEADLINE), node.read_many([0], timeout=DEADLINE)]
        await node.close()
        for read in waiting:
            with pytest.raises(paxos.NodeClosed):
                await read

    asyncio.run(main())


def test_a_read_from_within_apply_waits_for_the_end_of_the_instance(tmp_path: Path) -> None:
    """A state machine may read through its own node. Half of an instance is not a state that the cluster ever had."""
    node: paxos.Node
    reads: list[asyncio.Future[Any]] = []

    class Curious(Register):
        def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
            results = super().apply_batch(instance, values)
            if values:
                reads.append(node.read(None, consistency="stale"))
                assert not reads[-1].done()
                self.values += [b"and more"]
            return results

    async def main() -> None:
        nonlocal node
        async with cluster(tmp_path, 1, machine=Curious) as nodes:
            node = nodes[1]
            await node.propose(b"x", timeout=DEADLINE)
            assert await reads[0] == 2
            read = node.read(None, consistency="stale")
            assert read.done(), "outside of apply a stale read is answered at once"
            assert await read == 2

    asyncio.run(main())


def test_a_read_finds_a_state_machine_ahead_of_the_cluster(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """After its start a node learns from a quorum how many instances were chosen. A state machine that has applied more
    belongs to another cluster."""
    ahead = -1

    class Ahead(Register):
        def __init__(self) -> None:
            super().__init__()
            self.ahead = ahead

        def last_applied(self) -> int:
            return self.ahead

    async def main() -> None:
        nonlocal ahead
        addresses = book()
        async with cluster(tmp_path, addresses=addresses, machine=Ahead) as nodes:
            await nodes[1].propose(b"x", timeout=DEADLINE)
            follower = next(i for i, node in nodes.items() if not leads(node))
            await nodes[follower].close()
            ahead = 1000
            nodes[follower] = node = await paxos.Node.open(
                tmp_path / str(follower), node_id=follower, cluster=addresses, state_machine=Ahead
            )
            with pytest.raises(paxos.NotAvailable, match="applied instance 1000"):
                await node.read(None, timeout=DEADLINE)
            assert "belongs to another cluster" in ((await node.status()).state_machine_error or "")
            assert node._calls.group.state.differs, "no fetched checkpoint may replace this state"

    caplog.set_level(logging.CRITICAL + 1, "paxos")
    asyncio.run(main())
