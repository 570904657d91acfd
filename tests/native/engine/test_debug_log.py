"""The debug log: with the logger "paxos" at DEBUG a node tells of each ballot, vote and role, in the order in which they come."""

import logging
import re
import struct
from pathlib import Path

import pytest

from engines import Engines
from paxos.native.engine.engine_events import LogMessage
from process_cluster import MakeCluster, Node, wait_until
from raw_peer import cluster_token, connect, frame, hello, incarnation

pytestmark = pytest.mark.slow

PREVOTE = 16


def lines(node: Node) -> list[str]:
    """Returns the debug log of the service's group, without node ids and times. Checks that the times never go back.

    The first group has an election at the same time, and the lines of different groups have no fixed order.
    """
    found = re.findall(rf"DEBUG paxos: node {node.id}: group 'redis': at ([\d.]+): (.*)", node.output.read_text())
    assert [float(at) for at, _ in found] == sorted(float(at) for at, _ in found)
    return [text for _, text in found]


def in_order(told: list[str], *wanted: str) -> bool:
    """Whether lines that match ``wanted`` come in this order, whatever lies between them."""
    rest = iter(told)
    return all(any(re.fullmatch(pattern, line) for line in rest) for pattern in wanted)


@pytest.mark.long
@pytest.mark.processes
def test_the_survivors_tell_of_the_election_in_order(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(arguments=["--set=log_level=debug", "--set=redis.reads=lease", "--set=redis.lease=0.2"])
    old = cluster.wait_ready()
    before = {node.id: len(lines(node)) for node in cluster}
    old.kill()
    new = cluster.wait_ready()
    other = next(node for node in cluster if node not in (old, new))
    wait_until(lambda: any("grants" in line for line in lines(other)[before[other.id] :]), "a lease is granted")
    ballot = re.findall(r"becomes leader under ballot (\d+\.\d+)", "\n".join(lines(new)))[-1]
    assert in_order(
        lines(new)[before[new.id] :],
        rf"becomes a candidate: .* node {old.id}, is .*",
        r"asks nodes .* to agree to ballot .*",
        rf"raises its ballot from .* to {ballot}",
        r"stands for election: nodes .* agreed",
        rf"asks nodes .* to promise ballot {ballot}",
        rf"becomes leader under ballot {ballot}: nodes .* promised",
        rf"node {new.id} has taken over as leader under ballot {ballot}",
    ), lines(new)
    assert in_order(
        lines(other)[before[other.id] :],
        rf"agrees to ballot .* of node {new.id}",
        rf"raises its ballot from .* to {ballot}",
        rf"promises ballot {ballot} to node {new.id}",
        rf"follows node {new.id}, the leader under ballot {ballot}",
        rf"grants node {new.id} a lease of 200 ms under ballot {ballot}, .*",
    ), lines(other)


def told(c: Engines, node: int) -> list[str]:
    return [event.text for event in c.events[node] if isinstance(event, LogMessage) and event.level == logging.DEBUG]


def test_the_level_may_change_while_the_node_runs(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "paxos")
    c = Engines(tmp_path)
    c.start()
    try:
        first = c.wait_leader()
        assert not told(c, first)
        caplog.set_level(logging.DEBUG, "paxos")
        c.until(lambda: bool(told(c, first)))
        assert "this log begins" in told(c, first)[0]
        second = next(node for node in c.running if node != first)
        c.running[first].group(0).transfer(second)
        c.until(lambda: c.leader() == second)
        c.until(lambda: any(f"hands the leadership over to node {second}" in line for line in told(c, first)))
        caplog.set_level(logging.INFO, "paxos")
        c.propose(first, b"switches it off, as it drains the queue")
        c.propose(first, b"comes after the last line")
        count = len(told(c, first))
        c.running[second].group(0).transfer(first)
        c.until(lambda: c.leader() == first)
        c.propose(first, b"would come after more lines")
        assert len(told(c, first)) == count
    finally:
        c.stop()


def test_lines_that_python_does_not_take_are_lost_and_counted(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def lost() -> int:
        return sum(int(n) for n in re.findall(r"\((\d+) lines of this log were lost here\)", "\n".join(told(c, 1))))

    caplog.set_level(logging.DEBUG, "paxos")
    c = Engines(tmp_path)
    c.start()
    try:
        c.wait_leader()
        greeting, sender = hello(c), incarnation(c, 2)
        question = frame(
            PREVOTE,
            struct.pack("<QQQIIII", 1, *sender, 2, 0, 0, 0),
            cluster_token=cluster_token(c) & (2**64 - 1),
            incarnation=sender,
        )
        c.stop(2)
        sent = 70_000  # more than the queue takes
        received = c.running[1].group(0).status().frames_received
        with connect(c) as s:
            s.sendall(greeting + question * sent)
            c.until(lambda: c.running[1].group(0).status().frames_received >= received + sent, silent=[1])
            c.pump()
            s.sendall(question)
            # The frames of node 3 have counted, too. So some questions may still be on their way.
            c.until(lambda: lost() + sum("agree to ballot 1.2 of node 2" in line for line in told(c, 1)) >= sent)
        assert 0 < lost() < sent
    finally:
        c.stop()
