"""Three engines in one process, on real sockets and real files: all nodes deliver the same values."""

import itertools
import os
import select
import socket
import threading
from pathlib import Path
from typing import Any

import pytest

from engines import HOUR_NS, MakeEngines
from paxos.errors import ConfigError, DirectoryInUse, NodeClosed, Overloaded, ValueTooLarge, WrongDirectory
from paxos.native.engine.engine_events import Chosen, ClusterBootstrapped
from paxos.native.network._engine import Engine

pytestmark = pytest.mark.slow


def test_three_nodes_bootstrap_a_cluster_and_deliver_the_same_values(make_engines: MakeEngines) -> None:
    c = make_engines()
    c.start()
    c.wait_leader()
    for node in c.running:
        for i in range(20):
            c.propose(node, b"%d of %d" % (i, node), machine=node)
    c.wait_level()
    first = c.chosen(1)
    assert c.chosen(2) == first
    assert c.chosen(3) == first
    assert [instance for instance, _ in first] == list(range(len(first)))
    assert sorted(c.values(1)) == sorted(b"%d of %d" % (i, n) for i in range(20) for n in (1, 2, 3))
    assert all(ClusterBootstrapped() in c.events[n] for n in c.running)
    statuses = [e.group(0).status() for e in c.running.values()]
    assert len({s.cluster_token for s in statuses}) == 1
    assert len({s.incarnation for s in statuses}) == 3
    for s in statuses:
        assert (s.bootstrapped, s.commits, s.pending_chunks, s.pending_bytes) == (True, 60, 0, 0)
        assert s.peers == {n: True for n in c.addresses if n != s.node_id}
        assert s.log_writes > 0
        assert sum(s.frames_refused.values()) == 0


def test_a_single_node_bootstraps_a_cluster(make_engines: MakeEngines) -> None:
    c = make_engines(1)
    c.start()
    c.propose(1, b"alone")
    c.stop(1)
    c.start(1)
    c.until(lambda: c.values(1) == [b"alone"])


def test_adjacent_chunks_of_one_state_machine_are_merged(make_engines: MakeEngines) -> None:
    c = make_engines(1, window=1)
    c.start()
    c.wait_leader()
    engine = c.running[1]
    blocker = b"x" * 120_000  # during this write the others wait, and are packed together
    seqs = [engine.group(0).submit(9, [blocker], engine.now() + HOUR_NS)]
    seqs += [
        engine.group(0).submit(m, [b"%d" % i, bytearray(b"b"), memoryview(b"c")], engine.now() + HOUR_NS)
        for i, m in enumerate([1, 1, 2, 2, 1])
    ]
    assert seqs == list(range(1, 7))
    c.until(lambda: len(c.settled(1)) == 6)
    for i, seq in enumerate(seqs[1:]):
        assert c.settled(1)[seq] == [b"%d" % i, b"b", b"c"]
    for event in c.events[1]:
        if isinstance(event, Chosen):
            machines = [machine for machine, _ in event.runs]
            assert all(a != b for a, b in itertools.pairwise(machines))


def test_in_steady_state_a_value_costs_one_round_and_one_write(make_engines: MakeEngines) -> None:
    c = make_engines()
    c.start()
    leader = c.wait_leader()
    c.propose(leader, b"warm up")
    c.wait_level()
    before = {n: e.group(0).status() for n, e in c.running.items()}
    for _ in range(50):
        c.propose(leader, b"v")
    c.wait_level()
    # A late node may deliver a chosen value before its own log holds it.
    c.until(lambda: all(e.group(0).status().log_records >= before[n].log_records + 50 for n, e in c.running.items()))
    after = {n: e.group(0).status() for n, e in c.running.items()}
    rounds = after[leader].rounds - before[leader].rounds
    assert rounds == after[leader].proposed_values - before[leader].proposed_values == 50
    for n in c.running:
        writes = after[n].log_writes - before[n].log_writes
        records = after[n].log_records - before[n].log_records
        # One record for each value. If the machine pauses, the log may fall idle and be sealed, once after each value.
        # A late node may write two values at once. That may be the leader, if the two others are faster.
        assert 50 <= records <= 101
        assert writes <= records
    assert sum(after[n].log_writes - before[n].log_writes for n in c.running) >= 100, "a majority wrote each value"


def test_a_stopped_node_restarts_from_disk_and_catches_up(make_engines: MakeEngines) -> None:
    c = make_engines()
    c.start()
    leader = c.wait_leader()
    c.propose(leader, b"before")
    c.wait_level()
    c.stop(leader)
    left = next(iter(c.running))
    c.wait_leader(but=leader)
    for i in range(100):
        c.propose(left, b"%d" % i)
    c.start(leader)
    c.wait_level()
    assert c.values(leader) == [b"before", *(b"%d" % i for i in range(100))]
    assert c.chosen(leader) == c.chosen(left)


def test_after_a_restart_only_unapplied_instances_are_replayed(make_engines: MakeEngines) -> None:
    c = make_engines()
    c.start()
    node = c.wait_leader()
    for i in range(30):
        c.propose(node, b"%d" % i)
    c.wait_level()
    history = c.chosen(1)
    c.stop()
    c.start(applied=9)
    c.wait_leader()
    c.propose(1, b"again")
    c.wait_level()
    for n in c.running:
        assert c.chosen(n)[: len(history) - 10] == history[10:]
        assert c.values(n)[-1] == b"again"
        assert c.running[n].group(0).status().restart_count == 2


def test_a_state_machine_ahead_of_the_log_waits_for_it(make_engines: MakeEngines) -> None:
    c = make_engines()
    c.start()
    node = c.wait_leader()
    for i in range(10):
        c.propose(node, b"%d" % i)
    c.wait_level()
    last = c.last(1)
    c.stop()
    c.start(applied=last)
    c.wait_leader()
    c.propose(2, b"new")
    c.until(lambda: all(c.values(n) == [b"new"] for n in c.running))
    assert all(c.chosen(n)[0][0] > last for n in c.running)


@pytest.mark.long  # writes most of a gigabyte
def test_slow_python_code_gets_all_values_from_the_log(make_engines: MakeEngines) -> None:
    """More than the queue to Python holds (64 MiB) is chosen before the slow node takes any of it."""
    c = make_engines(segment_size=5 << 18, max_value=1 << 20)
    c.start()
    leader = c.wait_leader()
    slow = next(n for n in c.running if n != leader)
    others = [n for n in c.running if n != slow]
    payload = os.urandom(1 << 20)[4:]
    engine = c.running[leader]
    for _ in range(10):
        seqs = [engine.group(0).submit(0, [payload], engine.now() + HOUR_NS) for _ in range(10)]
        c.until(lambda seqs=seqs: set(seqs) <= set(c.settled(leader)), [slow])  # type: ignore[misc]
    c.until(lambda: c.running[slow].group(0).status().chosen == c.running[leader].group(0).status().chosen, [slow])
    state = c.running[slow].group(0).status()
    assert state.delivered < state.chosen - 20
    c.wait_level()
    assert c.chosen(slow) == c.chosen(leader)
    assert len(c.values(slow)) == 100
    assert all(c.last(n) == c.last(slow) for n in others)


def test_a_node_that_missed_many_values_catches_up(make_engines: MakeEngines) -> None:
    c = make_engines()
    c.start()
    c.wait_leader()
    c.stop(3)
    c.wait_leader()
    engine = c.running[1]
    for _ in range(50):
        seqs = [
            engine.group(0).submit(0, [b"%d" % i * 100 for i in range(20)], engine.now() + HOUR_NS) for _ in range(40)
        ]
        c.until(lambda seqs=seqs: set(seqs) <= set(c.settled(1)))  # type: ignore[misc]
    c.wait_level()
    c.start(3)
    c.wait_level()
    assert len(c.values(3)) == 40_000
    assert c.chosen(3) == c.chosen(1)


def test_proposals_above_a_limit_are_refused_at_once(make_engines: MakeEngines) -> None:
    c = make_engines(max_pending=4, max_value=1000, batch_bytes=1000)
    engine = c.open(1)  # not started: nothing can be settled
    late = engine.now() + HOUR_NS
    with pytest.raises(ValueTooLarge, match="1001 bytes"):
        engine.group(0).submit(0, [b"x" * 1001], late)
    with pytest.raises(ValueTooLarge, match="several"):
        engine.group(0).submit(0, [b"x" * 600] * 2, late)
    with pytest.raises(ValueError, match="at least one"):
        engine.group(0).submit(0, [], late)
    with pytest.raises(TypeError):
        engine.group(0).submit(0, ["text"], late)  # type: ignore[list-item]
    assert engine.group(0).status().pending_chunks == 0
    for _ in range(4):
        engine.group(0).submit(0, [b"x" * 6], late)
    for refused in (lambda: engine.group(0).submit(0, [b""], late), engine.group(0).admit):
        with pytest.raises(Overloaded, match="4 writes"):
            refused()
    assert engine.group(0).status().pending_chunks == 4
    assert engine.group(0).status().pending_bytes == 40


def test_after_an_overload_proposals_are_refused_until_there_is_room(make_engines: MakeEngines) -> None:
    c = make_engines(1, max_pending_bytes=2000, max_value=1000, batch_bytes=1000)
    engine = c.open(1)  # not started: nothing can be settled
    late = engine.now() + HOUR_NS
    taken = [engine.group(0).submit(0, [b"x" * 996], late), engine.group(0).submit(0, [b"x" * 396], late)]
    with pytest.raises(Overloaded, match="1400 bytes"):
        engine.group(0).submit(0, [b"x" * 996], late)
    engine.group(0).admit()  # an eighth of the limit is free
    taken += [engine.group(0).submit(0, [b"x" * 346], late), engine.group(0).submit(0, [b""], late)]
    with pytest.raises(Overloaded, match="1754 bytes"):
        engine.group(0).submit(0, [b"x" * 996], late)
    for refused in (engine.group(0).admit, lambda: engine.group(0).submit(0, [b""], late)):
        with pytest.raises(Overloaded, match="1754 bytes"):
            refused()
    engine.start(-1)
    c.until(lambda: set(taken) <= set(c.settled(1)))
    engine.group(0).admit()
    engine.group(0).submit(0, [b"x" * 996], late)


def test_settled_proposals_make_room_for_new_ones(make_engines: MakeEngines) -> None:
    c = make_engines(max_pending=2)
    c.start()
    c.wait_leader()
    for i in range(50):
        c.propose(1, b"%d" % i)
    assert c.running[1].group(0).status().pending_chunks == 0


def test_without_a_cluster_a_proposal_ends_at_its_deadline(make_engines: MakeEngines) -> None:
    c = make_engines()
    c.start(1)
    engine = c.running[1]
    soon = engine.group(0).submit(0, [b"lost"], engine.now() + 20_000_000)
    later = engine.group(0).submit(0, [b"kept"], engine.now() + HOUR_NS)
    c.until(lambda: soon in c.settled(1))
    assert c.settled(1)[soon] == 1  # certainly not executed
    c.start(2, 3)
    c.until(lambda: later in c.settled(1))
    assert c.settled(1)[later] == [b"kept"]
    c.wait_level()
    assert c.values(3) == [b"kept"]


def test_without_a_quorum_a_proposal_ends_at_its_deadline(make_engines: MakeEngines) -> None:
    c = make_engines()
    c.start()
    c.wait_leader()
    c.propose(1, b"first")
    c.stop(2, 3)
    engine = c.running[1]
    seq = engine.group(0).submit(0, [b"nobody hears it"], engine.now() + 300_000_000)
    c.until(lambda: seq in c.settled(1))
    assert c.settled(1)[seq] in (1, 3)
    assert c.running[1].group(0).status().pending_chunks == 0
    c.start(2, 3)
    c.propose(1, b"second")
    c.wait_level()
    assert c.values(2)[0] == b"first"
    assert c.values(2)[-1] == b"second"


def readable(engine: Engine, timeout: float = 0.0) -> bool:
    return bool(select.select([engine.fileno()], [], [], timeout)[0])


def test_the_descriptor_is_readable_when_events_wait(make_engines: MakeEngines) -> None:
    c = make_engines(1)
    engine = c.open(1)
    assert not readable(engine)
    assert engine.drain(10) == []
    engine.start(-1)
    c.wait_leader()
    for i in range(3):
        engine.group(0).submit(0, [b"%d" % i], engine.now() + HOUR_NS)
    got: list[bytes] = []
    while len(got) < 3:
        assert readable(engine, 30.0)
        events = engine.drain(1)
        assert len(events) <= 1
        got += [v for e in events if isinstance(e, Chosen) for _, values in e.runs for v in values]
    assert got == [b"0", b"1", b"2"]
    # Without an event the descriptor becomes readable all the same: the engine checks that Python still reacts.
    while engine.drain(10):
        pass
    assert readable(engine, 30.0)
    with pytest.raises(ValueError, match="at least 1"):
        engine.drain(0)


def test_proposals_of_many_threads_are_all_settled(make_engines: MakeEngines) -> None:
    c = make_engines()
    c.start()
    c.wait_leader()
    seqs: list[list[int]] = [[] for _ in range(4)]

    def submit(k: int) -> None:
        engine = c.running[k % 3 + 1]
        for i in range(200):
            seqs[k].append(engine.group(0).submit(0, [b"%d %d" % (k, i)], engine.now() + HOUR_NS))

    threads = [threading.Thread(target=submit, args=(k,)) for k in range(4)]
    for t in threads:
        t.start()
    for t in threads:
        t.join()
    c.until(lambda: all(len(c.settled(n)) == (400 if n == 1 else 200) for n in c.running))
    c.wait_level()
    assert sorted(c.values(1)) == sorted(b"%d %d" % (k, i) for k in range(4) for i in range(200))
    for k in range(4):
        for i, seq in enumerate(seqs[k]):
            assert c.settled(k % 3 + 1)[seq] == [b"%d %d" % (k, i)]


def test_resign_moves_the_leadership(make_engines: MakeEngines) -> None:
    c = make_engines()
    c.start()
    old = c.wait_leader()
    c.running[old].group(0).allow_leading(False)
    new = c.wait_leader(but=old)
    c.propose(old, b"from below")
    others = [n for n in c.running if n not in (old, new)]
    # The node may lead again, and must when no other node may.
    c.running[old].group(0).allow_leading(True)
    for n in (new, *others):
        c.running[n].group(0).allow_leading(False)
    c.until(lambda: c.leader() == old)


def test_a_node_with_stuck_python_code_loses_the_leadership(make_engines: MakeEngines) -> None:
    c = make_engines(stuck_limit_ns=300_000_000)
    c.start()
    c.wait_leader()
    # The limit holds for all nodes, so only one is left alone. It does not matter which one is the leader by then.
    old = c.wait_leader()
    new = c.wait_leader(silent=[old], but=old)
    c.propose(new, b"goes on", silent=[old])
    c.until(lambda: "takes chosen values again" in c.logs(old))
    assert "stuck_limit" in c.logs(old)
    c.until(lambda: b"goes on" in c.values(old))
    for n in c.running:
        if n != old:
            c.running[n].group(0).allow_leading(False)
    c.until(lambda: c.leader() == old)


def test_the_error_names_a_port_in_use(make_engines: MakeEngines) -> None:
    c = make_engines()
    with socket.socket() as taken:
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        taken.bind(c.addresses[1])
        taken.listen()
        with pytest.raises(ConfigError, match=f"cannot listen on 127.0.0.1:{c.addresses[1][1]}.*Stop the process"):
            c.open(1)
    c.start(1)  # the failed open released the directory and its lock


def test_a_directory_in_use_or_of_another_node_is_refused(make_engines: MakeEngines, tmp_path: Path) -> None:
    c = make_engines()
    c.open(1)
    with pytest.raises(DirectoryInUse):
        Engine(str(c.directory / "1"), 1, c.addresses)
    c.stop(1)
    with pytest.raises(WrongDirectory):
        Engine(str(c.directory / "1"), 2, c.addresses)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"window": 0}, "window must be"),
        ({"window": 10_000}, "window must be"),
        ({"batch_bytes": 0}, "batch_bytes must be"),
        ({"batch_values": -1}, "batch_values must be"),
        ({"heartbeat_ns": 1}, "heartbeat_ns must be"),
        ({"election_min_ns": 1_000_000}, "election_min_ns must be"),
        ({"election_max_ns": 5}, "election_max_ns must be"),
        ({"max_value": 0}, "max_value must be"),
        ({"max_pending": 70_000}, "max_pending must be"),
        ({"max_value": 65 << 20}, "max_value must be"),
        ({"segment_size": 100}, "segment_size must be"),
        ({"stuck_limit_ns": True}, "stuck_limit_ns must be"),
    ],
)
def test_invalid_options_are_named_in_the_error(tmp_path: Path, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Engine(str(tmp_path / "d"), 1, {1: ("127.0.0.1", 7001)}, **options)
    assert not (tmp_path / "d").exists()


@pytest.mark.parametrize(
    ("addresses", "message"),
    [
        ({2: ("127.0.0.1", 7001)}, "does not name node 1"),
        ({}, "1 to 31 nodes"),
        ({1: ("no.such.host.invalid", 7001)}, "cannot listen on no.such.host.invalid:7001.*cluster="),
        ({1: ("127.0.0.1", 7001), 0: ("127.0.0.1", 7002)}, "a node id"),
    ],
)
def test_invalid_addresses_are_named_in_the_error(tmp_path: Path, addresses: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Engine(str(tmp_path / "d"), 1, addresses)
    assert not (tmp_path / "d").exists()


def test_stop_is_final_and_may_be_called_twice(make_engines: MakeEngines) -> None:
    c = make_engines(1)
    c.start()
    c.propose(1, b"v")
    engine = c.running[1]
    engine.stop()
    engine.stop()
    with pytest.raises(NodeClosed):
        engine.group(0).submit(0, [b"v"], engine.now() + HOUR_NS)
    with pytest.raises(NodeClosed):
        engine.start(-1)
    with pytest.raises(NodeClosed):
        engine.group(0).allow_leading(True)
    assert engine.group(0).status().chosen == 2
    assert isinstance(engine.drain(100), list)
    with socket.socket() as again:  # the address is free
        again.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        again.bind(c.addresses[1])


def test_an_engine_that_was_never_started_releases_everything(make_engines: MakeEngines) -> None:
    c = make_engines(1)
    for _ in range(3):
        engine = c.open(1)
        del c.running[1]
        del engine
    c.start(1)
    c.propose(1, b"v")
