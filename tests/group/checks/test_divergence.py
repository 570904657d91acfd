"""Nodes whose values or state machines differ: running nodes compare one instance, and the majority is right."""

import logging
from contextlib import closing
from pathlib import Path

import pytest
from model_checking._memory_disk import MemoryDisk

import paxos
from diverging import RIGHT, Net, wrong_from
from nodes import Cluster as RealCluster
from nodes import other_than, run, until
from paxos.errors import Diverged
from paxos.group.checks.divergence import Agreement, decide
from paxos.group.members.known_members import Voters
from paxos.native.log.quarantine_mark import NO_WRONG_INSTANCE, distrusted, mark, set_aside
from paxos.testing.cluster import Cluster
from simulation.callback import Callback
from simulation.workload import Registers
from simulation.wrongwriter import substitute
from virtual_time import raise_it


@pytest.mark.parametrize(
    ("own", "answers", "members", "agreement"),
    [
        (1, [1, 1], 3, Agreement.EQUAL),
        (1, [1], 3, Agreement.EQUAL),
        (1, [1, 2], 3, Agreement.RIGHT),
        (2, [1, 1], 3, Agreement.WRONG),
        (2, [1], 3, Agreement.OPEN),
        (1, [2, 3], 3, Agreement.NOBODY),
        (1, [1, 2, 2], 4, Agreement.NOBODY),
        (1, [1, 2], 4, Agreement.OPEN),
        (1, [2, 2, 2], 5, Agreement.WRONG),
        (1, [2, 2, 3], 5, Agreement.OPEN),
        (1, [1, 2, 2, 3], 5, Agreement.NOBODY),
        (1, [2], 2, Agreement.NOBODY),
    ],
)
def test_the_majority_decides_which_node_is_wrong(
    own: int, answers: list[int], members: int, agreement: Agreement
) -> None:
    """Rule 19."""
    assert decide(own, dict(enumerate(answers)), Voters(members - 1, frozenset(range(members)))) is agreement


@pytest.mark.parametrize(
    ("own", "answers", "others", "votes", "agreement"),
    [
        # Three voters, and members without a vote. This node votes.
        (1, [1, 1], [1], True, Agreement.EQUAL),
        (1, [1, 1], [2, 2, 2, 2], True, Agreement.RIGHT),
        (1, [], [2, 2, 2, 2], True, Agreement.RIGHT),
        (1, [2], [1, 1, 1], True, Agreement.OPEN),
        (1, [2, 2], [1, 1, 1], True, Agreement.WRONG),
        # This node has no vote.
        (1, [1, 1, 1], [], False, Agreement.EQUAL),
        (1, [1], [1], False, Agreement.EQUAL),
        (1, [1, 1], [2], False, Agreement.RIGHT),
        (1, [], [2, 2], False, Agreement.UNANSWERED),
        (1, [2], [1, 1], False, Agreement.OPEN),
        (1, [2, 2], [1, 1], False, Agreement.WRONG),
        (1, [1, 1, 2], [], False, Agreement.RIGHT),
        (1, [2, 3, 4], [1, 1], False, Agreement.NOBODY),
    ],
)
def test_members_without_a_vote_do_not_decide(
    own: int, answers: list[int], others: list[int], votes: bool, agreement: Agreement
) -> None:
    said = {**dict(enumerate(answers)), **dict(enumerate(others, 10))}
    assert decide(own, said, Voters(2 if votes else 3, frozenset(range(3)))) is agreement


# ---- the comparison, between nodes that do nothing else ----


def test_observers_are_compared_but_do_not_decide() -> None:
    net = Net(
        {1: RIGHT, 2: RIGHT, 3: RIGHT, 4: wrong_from(50), 5: wrong_from(50), 6: wrong_from(50)}, observers=(4, 5, 6)
    )
    net.advance(30)
    assert sorted(net.stopped) == [4, 5, 6], "they were more than half of all members"
    net = Net({1: RIGHT, 2: [], 3: [], 4: wrong_from(0)}, observers=(4,))
    net.lost = lambda source, target, data: {source, target} & {2, 3} != set()
    net.advance(30)
    assert net.stopped.keys() <= {4}, "a voter does not stop because of an observer"


def test_equal_nodes_compare_the_newest_instance_of_a_majority() -> None:
    net = Net({1: RIGHT, 2: RIGHT[:90], 3: RIGHT[:5]})
    net.advance(5)
    assert net.stopped == {}
    assert {id_: node.divergence.compared for id_, node in net.nodes.items()} == {1: 90, 2: 90, 3: 5}
    net = Net({1: RIGHT, 2: RIGHT[:90], 3: RIGHT[:80], 4: RIGHT[:20], 5: RIGHT[:5]})
    net.advance(5)
    assert {id_: node.divergence.compared for id_, node in net.nodes.items()} == {1: 80, 2: 80, 3: 80, 4: 20, 5: 5}


@pytest.mark.parametrize("first", [0, 37, 99])
def test_a_node_in_the_minority_stops_and_trusts_no_checkpoint(first: int) -> None:
    net = Net({1: RIGHT, 2: wrong_from(first), 3: RIGHT})
    net.advance(4)
    assert net.stopped == {2: 99}
    assert [id_ for id_, node in net.nodes.items() if node.left] == [2]
    assert net.nodes[2].marks == [0]
    assert isinstance(net.nodes[2].divergence.diverged, Diverged)


def test_checkpoints_stay_trusted_up_to_the_last_agreement_with_a_majority() -> None:
    net = Net({1: RIGHT[:40], 2: RIGHT[:40], 3: RIGHT[:40]})
    net.advance(2)
    for node in net.nodes.values():
        node.chains = wrong_from(60) if node.node_id == 2 else RIGHT
    net.advance(3)
    assert net.stopped == {2: 99}
    assert net.nodes[2].marks == [40]
    assert "between instances 40 and 99" in str(net.nodes[2].divergence.diverged)


def test_agreement_with_a_minority_proves_nothing() -> None:
    net = Net({1: wrong_from(20), 2: wrong_from(20), 3: RIGHT, 4: RIGHT, 5: RIGHT})
    net.lost = lambda source, target, data: source > 2
    net.advance(3)
    assert net.stopped == {}
    net.lost = lambda source, target, data: False
    net.advance(3)
    assert net.stopped == {1: 99, 2: 99}
    assert [net.nodes[id_].marks for id_ in (1, 2)] == [[0], [0]]


def test_without_a_majority_all_nodes_stop_and_keep_their_logs() -> None:
    net = Net({1: RIGHT, 2: wrong_from(10), 3: wrong_from(20, 5000)})
    net.advance(3)
    assert set(net.stopped) == {1, 2, 3}
    assert not any(node.left or node.marks for node in net.nodes.values())


def test_a_node_waits_for_missing_answers_before_it_stops() -> None:
    net = Net({1: RIGHT, 2: wrong_from(10), 3: RIGHT})
    net.lost = lambda source, target, data: 3 in (source, target)
    net.advance(8)
    assert net.stopped == {}, "the answer of node 3 will decide"
    net.lost = lambda source, target, data: False
    net.advance(3)
    assert net.stopped == {2: 99}


def test_an_undecided_difference_stops_both_nodes() -> None:
    net = Net({1: RIGHT, 2: wrong_from(10), 3: RIGHT})
    net.lost = lambda source, target, data: 3 in (source, target)
    net.advance(14)
    assert set(net.stopped) == {1, 2}


def test_malformed_messages_change_nothing() -> None:
    net = Net({1: RIGHT, 2: RIGHT, 3: RIGHT})
    for data in (b"\x10", b"\x11", b"\x11" + bytes(40), b"\x12" + bytes(5), b"\x12", b"\x63abc"):
        net.nodes[1].messages.receive(2, data)
    net.advance(3)
    assert net.nodes[1].divergence.compared == 100


# ---- the quarantine mark for the next start ----


def test_a_quarantine_mark_sets_checkpoints_with_the_wrong_value_aside() -> None:
    folder = MemoryDisk(1).folder()
    folder.open()
    files = folder.files()
    assert distrusted(files) is None
    for instance in (5, 10, 11):
        for ending in (".manifest", "-0.data"):
            files.create(f"{instance:016x}{ending}").close()
    mark(files, 3, "first")
    mark(files, 10, "then")
    assert distrusted(files) == (10, "then")
    set_aside(files)
    assert distrusted(files) is None
    there = sorted(files.names())
    assert there == sorted(
        [f"{i:016x}{ending}" for i in (5, 10) for ending in (".manifest", "-0.data")]
        + [f"distrusted-{11:016x}{ending}" for ending in (".manifest", "-0.data")]
    )


def test_a_wrong_group_keeps_the_checkpoints_of_other_groups() -> None:
    folder = MemoryDisk(1).folder()
    folder.open()
    files = folder.files()
    for name in (f"{9:016x}.manifest", f"g7-{9:016x}.manifest", f"g7-{5:016x}.manifest"):
        files.create(name).close()
    mark(files.part("g7-"), 6, "group 7 is wrong")
    mark(files, NO_WRONG_INSTANCE, "one of its groups is wrong")
    set_aside(files)
    assert sorted(files.names()) == sorted(
        [f"{9:016x}.manifest", f"g7-distrusted-{9:016x}.manifest", f"g7-{5:016x}.manifest"]
    )


# ---- real nodes ----


def rewrite(path: Path, instance: int, new: bytes) -> None:
    (segment,) = path.glob("log/*.seg")
    data = bytearray(segment.read_bytes())
    assert substitute(data, instance, new)
    segment.write_bytes(data)


@pytest.mark.parametrize("heal", [True, False])
def test_a_log_with_a_wrong_value_is_found_and_set_aside(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, heal: bool
) -> None:
    """Rule 28. The record was changed and got a correct checksum, so the log verifies."""

    async def story(c: RealCluster) -> None:
        node = c.nodes[await c.wait_leader()]
        for number in range(20):
            await node.propose(b"value %02d" % number, timeout=10)
        await c.level()
        wrong = await c.other_than_leader()
        index = c.of(wrong).values.index(b"value 11")
        instance = (await node.status()).chosen - (20 - 11)
        assert index == 11
        await c.stop(wrong)
        rewrite(tmp_path / str(wrong), instance, b"12")
        with caplog.at_level(logging.WARNING, "paxos"):
            await c.start(wrong)
            bad = c.nodes[wrong]
            await until(lambda: "not those of the majority" in caplog.text, "the node finds the difference")
        assert c.of(wrong).values[11].decode() == "value 12", (
            "the value was applied, because replay comes before the comparison"
        )
        assert "Diverged" in str((await bad.status()).state_machine_error)
        with pytest.raises(paxos.NotAvailable, match="differs from others"):
            await bad.propose(b"x", timeout=5)
        right = c.nodes[other_than(wrong)]
        await right.propose(b"the others go on", timeout=10)
        assert (await right.status()).state_machine_error is None
        applied = (await bad.status()).applied
        await right.propose(b"and on", timeout=10)
        assert (await bad.status()).applied == applied
        await c.stop(wrong)
        await c.start(wrong)
        status = c.nodes[wrong]._engine.group(0).status()  # type: ignore[attr-defined]
        if not heal:
            assert status.quarantined is None
            await until(
                lambda: c.nodes[wrong].status().result().state_machine_error is not None,
                "the difference is found again",
            )
            return
        assert status.quarantined is not None
        assert "not those of the majority" in (Path(status.quarantined) / "why.txt").read_text()
        await right.propose(b"at last", timeout=10)
        await c.level()
        assert c.of(wrong).values[11] == b"value 11"

    run(tmp_path, story, self_repair=heal)


# ---- the simulator ----


def test_a_simulated_node_with_a_wrong_log_stops_and_recovers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with closing(Cluster(lambda node, before: Registers(), seed=3, segment_size=1 << 20)) as cluster:
        assert cluster.run_until(lambda: cluster.leader() is not None, 10)

        def write(word: bytes) -> None:
            done, leader = Callback(failed=raise_it), cluster.leader()
            assert leader is not None
            leader.submit(done, b"set:k:" + word + b":")
            assert cluster.run_until(done.done, 10)

        for number in range(10):
            write(b"%04d" % number)
        assert cluster.run_until(cluster.level, 10)
        cluster.run(1.0)
        leader = cluster.leader()
        wrong = next(replica for replica in cluster.replicas if replica is not leader)
        instance = wrong.status().chosen - 5
        cluster.crash(wrong)
        folder = cluster.world.folder(wrong.index)
        (name,) = [name for name in folder.names() if name.endswith(".seg")]
        data = bytearray(folder.view(name))
        assert substitute(data, instance, b"9:")
        folder.replace(name, bytes(data))
        # The checkers and the comparison of applied values would report it at once. Here the node itself is to find it.
        cluster.world.disable_checker()
        monkeypatch.setattr(cluster, "compare", lambda *anything: None)

        def drain(index: int) -> None:
            if cluster.replicas[index].up:
                cluster.replicas[index].drain()

        cluster.world.on_python = drain
        assert wrong.start()
        group = wrong.group
        assert group is not None
        assert cluster.run_until(lambda: group.error is not None, 20)
        assert isinstance(group.error, Diverged)
        others = [replica for replica in cluster.replicas if replica is not wrong]
        assert not any(replica.group.error for replica in others if replica.group is not None)
        write(b"more")
        assert cluster.run_until(lambda: cluster.level(others), 10)
        cluster.run(2.0)
        assert wrong.status().chosen < others[0].status().chosen, "the node no longer takes part"
        incarnation = cluster.world.incarnation(wrong.index)
        cluster.crash(wrong)
        assert wrong.start()
        assert "not those of the majority" in str(wrong.status().corruption)
        assert cluster.world.incarnation(wrong.index) != incarnation
        assert cluster.run_until(lambda: cluster.world.votes(wrong.index) and cluster.level(), 30)
