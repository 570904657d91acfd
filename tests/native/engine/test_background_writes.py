"""The engine goes on while a slow disk writes the log (rule 93). The tests use simulated engines without a Python side."""

from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from model_checking._sim_access import is_sealed, log_bytes, waiting_bytes
from paxos.native.engine.engine_events import Chosen, ReadAnswer
from paxos.testing._sim import SimEngine, World

MS = 10**6
SECOND = 10**9
MIB = 1 << 20


class Node:
    def __init__(self, world: World, index: int, **options: Any) -> None:
        self.index, self.id = index, index + 1
        self.engine = SimEngine(world, index, quarantine=False, **options)
        self.group = self.engine.group(0)
        self.values: list[bytes] = []
        self.answered_token = 0
        self.engine.start(-1)

    def drain(self) -> None:
        for event in self.engine.drain(1 << 20):
            if isinstance(event, Chosen):
                self.values += [value for _, run in event.runs for value in run]
            elif isinstance(event, ReadAnswer):
                self.answered_token = event.token

    def submit(self, value: bytes) -> None:
        self.group.submit(0, [value], self.group.now() + 60 * SECOND)

    def leads(self) -> bool:
        return self.group.leader_id() == self.id and self.group.status().established


class Trio:
    """Three nodes whose log writes take ``write_ms``. All have written before, so they know their disks."""

    def __init__(self, world: World, write_ms: float, **options: Any) -> None:
        self.world = world
        self.nodes = [Node(world, index, **options) for index in range(3)]
        self.ended: list[int] = []
        world.on_python = lambda index: self.nodes[index].drain()
        world.on_ended = self.ended.append
        for index in range(3):
            world.disk(index, low=int(write_ms * MS), high=int(write_ms * MS))
        self.run(5000)
        self.leader, self.second, self.third = sorted(self.nodes, key=lambda node: not node.leads())

    def run(self, ms: float) -> None:
        self.world.run(self.world.now + int(ms * MS))

    def ms_until(self, condition: Callable[[], object]) -> float:
        begun = self.world.now
        assert self.world.run(begun + 30 * SECOND, lambda: bool(condition()))
        return (self.world.now - begun) / MS

    def count(self, name: str) -> int:
        return self.world.counts()[name]


@pytest.fixture
def world() -> Iterator[World]:
    made = World(3, 1)
    yield made
    made.close()


def test_reads_do_not_wait_for_log_writes(world: World) -> None:
    trio = Trio(world, 50)
    trio.leader.submit(b"x")
    trio.run(1)
    for node in trio.nodes:
        node.group.ask_read(1)
    assert trio.ms_until(lambda: all(node.answered_token for node in trio.nodes)) < 5
    assert not trio.leader.values


@pytest.mark.parametrize(("write_ms", "in_background"), [(0.3, False), (0.6, True), (50, True)])
def test_a_lone_value_costs_one_write_on_each_node(world: World, write_ms: float, in_background: bool) -> None:
    trio = Trio(world, write_ms)
    world.network(delay=(MS // 10, MS // 10))
    for _ in range(20):
        trio.leader.submit(b"before")
        trio.run(write_ms + 2)
    writes, overlapped = [node.group.status().log_writes for node in trio.nodes], trio.count("overlapped")
    trio.leader.submit(b"x")
    trio.run(write_ms / 2)
    trio.leader.group.ask_read(1)
    assert write_ms / 2 < trio.ms_until(lambda: b"x" in trio.leader.values) < write_ms / 2 + 0.5
    assert [node.group.status().log_writes - 1 for node in trio.nodes] == writes
    assert (trio.count("overlapped") > overlapped) == in_background


def test_records_that_arrive_during_a_write_share_the_next_one(world: World) -> None:
    trio = Trio(world, 50)
    writes = trio.leader.group.status().log_writes
    for value in b"abcd":
        trio.leader.submit(bytes([value]))
        trio.run(5)
    trio.run(75)
    assert trio.leader.values == [b"a"]
    trio.run(10)
    assert trio.leader.values == [b"a", b"b", b"c", b"d"]
    assert trio.leader.group.status().log_writes == writes + 2


def test_the_durable_end_of_the_log_leaves_out_a_write_in_flight(world: World) -> None:
    """The scrub and the archive read the log up to there."""
    trio = Trio(world, 50)
    span = trio.leader.engine.log_span()
    trio.leader.submit(b"x")
    trio.run(45)
    assert trio.leader.engine.log_span() == span
    trio.run(10)
    assert trio.leader.engine.log_span() > span


def test_a_value_that_its_leader_has_not_written_survives_a_power_loss(world: World) -> None:
    trio = Trio(world, 2)
    world.disk(trio.leader.index, hang=SECOND)
    trio.leader.submit(b"x")
    assert trio.ms_until(lambda: trio.leader.values) < 5
    for index in range(3):
        world.crash(index, power=True)
    trio.nodes = [Node(world, index) for index in range(3)]
    trio.ms_until(lambda: all(node.values == [b"x"] for node in trio.nodes))


def test_a_disk_that_hangs_costs_its_node_the_lead(world: World) -> None:
    trio = Trio(world, 2, stuck_limit_ns=3 * SECOND)
    world.disk(trio.leader.index, hang=10 * SECOND)
    trio.leader.submit(b"x")
    assert 300 < trio.ms_until(lambda: trio.second.leads() or trio.third.leads()) < 1000
    assert not trio.leader.engine.stuck()[0]
    trio.run(3000)
    assert trio.leader.engine.stuck()[0]
    trio.second.submit(b"y")
    trio.ms_until(lambda: trio.leader.values == [b"x", b"y"])
    assert not trio.leader.engine.stuck()[0]


@pytest.mark.parametrize("seed", range(4))
def test_an_election_ends_although_each_write_takes_about_an_election_timeout(seed: int) -> None:
    with closing(World(3, seed)) as world:
        trio = Trio(world, 2)
        for index in range(3):
            world.disk(index, low=350 * MS, high=350 * MS)
        for _ in range(4):
            trio.leader.submit(b"x")
            trio.run(1000)
        trio.ms_until(lambda: any(node.leads() for node in trio.nodes))
        others = sorted(trio.nodes, key=Node.leads)
        world.crash(others.pop().index)
        assert trio.ms_until(lambda: any(node.leads() for node in others)) < 4000


def test_a_state_with_marks_gets_a_value_only_after_its_own_log(world: World) -> None:
    trio = Trio(world, 2)
    for node in trio.leader, trio.third:
        node.group.deliver_to_disk(False)
    world.disk(trio.leader.index, hang=100 * MS)
    trio.leader.submit(b"x")
    assert trio.ms_until(lambda: trio.third.values) < 10
    assert 90 < trio.ms_until(lambda: trio.leader.values) < 105


def test_the_health_checks_count_from_the_start_of_a_write(world: World) -> None:
    trio = Trio(world, 2, stuck_limit_ns=2 * SECOND, election_min_ns=3 * SECOND, election_max_ns=4 * SECOND)
    world.disk(trio.leader.index, hang=10 * SECOND)
    trio.leader.submit(b"x")
    trio.run(2100)
    assert trio.leader.engine.stuck()[0]


def test_the_records_that_wait_for_a_write_have_a_bound(world: World) -> None:
    trio = Trio(world, 2, segment_size=16 * MIB, least_segment=16 * MIB, log_budget=256 * MIB)
    world.disk(trio.third.index, hang=250 * MS)
    most = 0
    for _ in range(100):
        trio.leader.submit(bytes(60_000))
        trio.run(2)
        most = max(most, waiting_bytes(world, trio.third.index)[0])
    assert 2 * MIB < most < 2 * MIB + 200_000
    trio.ms_until(lambda: len(trio.third.values) == 100)


def test_held_frames_take_no_more_memory_under_a_steady_load(world: World) -> None:
    trio = Trio(world, 2)
    for _ in range(2000):
        trio.leader.submit(b"x")
        trio.run(0.7)
    assert waiting_bytes(world, trio.second.index)[1] < 5000


def test_a_fetch_of_a_value_that_is_being_written_waits_without_rounds(world: World) -> None:
    trio = Trio(world, 2)
    world.disk(trio.leader.index, hang=280 * MS)
    trio.leader.submit(b"x")
    trio.ms_until(lambda: trio.leader.values)
    world.crash(trio.second.index)
    world.crash(trio.third.index)
    overlapped = trio.count("overlapped")
    trio.leader.group.deliver_after(0)  # Python asks for the value again, and only the log has it
    assert trio.ms_until(lambda: trio.leader.values == [b"x", b"x"]) > 250
    assert trio.count("overlapped") - overlapped < 100


def test_a_write_that_fails_ends_the_process_without_a_vote(world: World) -> None:
    trio = Trio(world, 2)
    world.crash(trio.third.index)
    world.disk(trio.second.index, fails=True)
    trio.leader.submit(b"x")
    trio.run(1000)
    assert world.end(trio.second.index) == ("writing the log failed", ("sync-fails",))
    assert not trio.leader.values


def test_a_node_that_stops_during_a_write_seals_its_log(world: World) -> None:
    trio = Trio(world, 80)
    trio.leader.submit(b"first")
    trio.run(90)
    trio.leader.submit(b"second")
    trio.run(1)
    trio.third.engine.stop()
    trio.ms_until(lambda: trio.ended)
    assert any(b"second" in segment for _, segment in log_bytes(world, trio.third.index))
    assert is_sealed(world, trio.third.index)


def test_an_idle_log_is_sealed_once(world: World) -> None:
    trio = Trio(world, 120)
    writes = trio.leader.group.status().log_writes
    trio.leader.submit(b"x")
    trio.run(3000)
    assert trio.leader.group.status().log_writes == writes + 2
    assert is_sealed(world, trio.leader.index)
