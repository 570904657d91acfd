"""Requests, receipts and write sets (rule 87), and the hand-over of a busy leader (rule 78).

The tests use simulated engines without groups.
"""

import struct
from collections.abc import Callable, Iterator
from itertools import permutations

import pytest

from frames import REQUEST_ID, WRITE_SETS_ID
from paxos.errors import Overloaded, ValueTooLarge
from paxos.native.engine.engine_events import Chosen, ChunkFailed, GivenRequest, LeaderBusy
from paxos.testing._sim import SimEngine, World

SECOND = 10**9
FAILURES = {1: "not available", 2: "overloaded", 3: "unknown"}


class Node:
    """An engine, and the least Python code around it. A write set holds the first bytes of its request."""

    def __init__(self, world: World, index: int, **options: int) -> None:
        self.index, self.id = index, index + 1
        self.engine = SimEngine(world, index, quarantine=False, auto_init=True, **options)
        self.group = self.engine.group(0)
        self.proposes = True
        self.offers = False
        self.given: list[GivenRequest] = []
        self.questions: list[LeaderBusy] = []
        self.records: list[bytes] = []
        self.outcomes: dict[int, str] = {}
        self.engine.start(-1)

    def request(self, value: bytes, seconds: float = 60) -> int:
        return self.group.submit_request(7, [value], self.group.now() + int(seconds * SECOND))

    def propose(self, *requests: GivenRequest, seconds: float = 60) -> int:
        record = b"+".join(request.values[0][:10] for request in requests)
        receipts = [request.receipt for request in requests]
        return self.group.submit_write_set(record, receipts, self.group.now() + int(seconds * SECOND))

    def drain(self) -> None:
        for event in self.engine.drain(1 << 20):
            if isinstance(event, GivenRequest):
                self.given.append(event)
                if self.proposes:
                    self.propose(event)
            elif isinstance(event, Chosen):
                values = [value for machine, run in event.runs if machine == WRITE_SETS_ID for value in run]
                self.records += [value for value in values if not value.startswith(b"\x01\x1b\0\0")]
                self.outcomes |= {number: "chosen" for number, *_ in event.settled}
            elif isinstance(event, ChunkFailed):
                self.outcomes[event.number] = FAILURES[event.code]
            elif isinstance(event, LeaderBusy):
                self.questions.append(event)
                if self.offers:
                    self.group.offer_takeover()

    def leads(self) -> bool:
        return self.group.leader_id() == self.id and self.group.status().established


@pytest.fixture
def world() -> Iterator[World]:
    made = World(3, 1)
    yield made
    made.close()


def wait(world: World, condition: Callable[[], object], seconds: float = 10) -> None:
    assert condition() or world.run(world.now + int(seconds * SECOND), lambda: bool(condition()))


def run(world: World, seconds: float = 0.5) -> None:
    world.run(world.now + int(seconds * SECOND))


def start(world: World, priorities: tuple[int, ...] = (1, 1, 1), **options: int) -> list[Node]:
    """Returns the nodes, the leader first."""
    nodes = [Node(world, index, priority=priority, **options) for index, priority in enumerate(priorities)]
    world.on_python = lambda index: nodes[index].drain()
    world.on_ended = lambda index: None
    run(world, 5)
    return sorted(nodes, key=lambda node: not node.leads())


def hand_over(world: World, old: Node, new: Node) -> None:
    old.group.transfer(new.id)
    wait(world, new.leads)
    run(world)


def test_a_write_set_settles_its_requests_at_their_origins(world: World) -> None:
    leader, second, third = nodes = start(world)
    leader.proposes = False
    before = leader.group.status()
    leader.request(b"own")
    second.group.submit_request(9, [b"a", b"b", b""], second.group.now() + SECOND)
    run(world)
    assert [(each.into, each.values) for each in leader.given] == [(7, [b"own"]), (9, [b"a", b"b", b""])]
    assert {(each.after, each.wall_offset) for each in leader.given} == {(before.chosen, None)}
    assert leader.group.chosen() == before.chosen, "a request was proposed"
    leader.propose(*leader.given)
    run(world)
    assert [node.outcomes for node in nodes] == [{1: "chosen", 2: "chosen"}, {1: "chosen"}, {}]
    assert third.records == [b"own+a"]
    after = leader.group.status()
    assert (after.chosen, after.pending_chunks, after.pending_bytes) == (before.chosen + 1, 0, 0)
    assert after.commits == after.proposed_values == after.rounds == third.group.status().commits == 4


def test_a_request_brings_the_wall_clock_of_the_majority(world: World) -> None:
    leader, second, _ = nodes = start(world)
    for node, seconds in zip(nodes, (9000, 5000, 4000), strict=True):
        node.engine.set_wall_clock(seconds * SECOND - node.group.now())
    expected = 5000 * SECOND - leader.group.now()
    second.request(b"x")
    wait(world, lambda: leader.given)
    assert leader.given[0].wall_offset == pytest.approx(expected, abs=SECOND)


@pytest.mark.parametrize("waits", [False, True], ids=["at once", "after waiting for a leader"])
@pytest.mark.parametrize("hours", [(5, 0, 9), (5, 9, 0)])
def test_a_request_brings_its_time_left_whatever_the_clocks_show(
    world: World, hours: tuple[int, ...], waits: bool
) -> None:
    for index, ahead in enumerate(hours):
        world.clock(index, jump=ahead * 3600 * SECOND)
    nodes = start(world)
    if waits:
        for source, target in permutations(range(3), 2):
            world.cut(source, target)
        run(world, 5)
        assert not any(node.group.leader_id() for node in nodes)
    deadlines = {node: node.group.now() + 60 * SECOND for node in nodes}
    assert max(deadlines.values()) - min(deadlines.values()) > 3600 * SECOND
    for node in nodes:
        node.request(b"x", 60)
    run(world, 7)
    world.heal()
    wait(world, lambda: sum(len(node.given) for node in nodes) == 3)
    for node in nodes:
        for request in node.given:
            assert request.deadline == pytest.approx(deadlines[node], abs=SECOND // 10)


@pytest.mark.parametrize(
    ("deadline", "has_passed"),
    [(-(2**63), True), (-1, True), (1, True), (0, False), (2**62, False), (2**63 - 1, False)],
)
def test_an_extreme_deadline_does_not_overflow(world: World, deadline: int, has_passed: bool) -> None:
    world.clock(0, jump=3600 * SECOND)
    leader, second, _ = start(world, (9, 1, 1))
    assert leader.group.now() > second.group.now()
    second.group.submit(REQUEST_ID, [struct.pack("<Iq", 7, deadline), b"x"], second.group.now() + SECOND)
    wait(world, lambda: second.outcomes == {1: "chosen"})
    (request,) = leader.given
    assert request.deadline <= leader.group.now() if has_passed else request.deadline > 2**61


def test_a_write_set_is_never_forwarded(world: World) -> None:
    leader, second, _ = start(world)
    second.propose()
    leader.group.transfer(second.id)
    leader.propose()  # it waits in the queue during the hand-over
    run(world)
    assert second.leads()
    assert leader.outcomes == second.outcomes == {1: "not available"}
    assert not second.records


def test_malformed_submissions_are_refused(world: World) -> None:
    leader, *_ = start(world)
    for receipt in b"short", bytes(52):
        with pytest.raises(ValueError, match="a receipt must be"):
            leader.group.submit_write_set(b"", [receipt], 0)
    with pytest.raises(ValueError, match="in parts"):
        leader.group.submit_write_set(bytes((64 << 20) + 1), [], 0)
    with pytest.raises(ValueError, match="at least one value"):
        leader.group.submit_request(7, [], 0)


@pytest.mark.parametrize("limit", [{"batch_bytes": 2000}, {"batch_values": 4}])
def test_python_gets_requests_only_within_its_credit(world: World, limit: dict[str, int]) -> None:
    leader, second, _ = start(world, (1, 1, 1), **limit)
    leader.proposes = False
    for _ in range(6):
        second.request(bytes(1000))
    run(world)
    assert len(leader.given) == 2
    for answered, given in (1, 3), (1, 3), (0, 4), (3, 5):  # out of order, and one receipt twice
        leader.propose(leader.given[answered])
        run(world)
        assert len(leader.given) == given


def test_small_requests_overtake_only_while_python_has_few(world: World) -> None:
    leader, second, _ = start(world, (1, 1, 1), batch_bytes=2000, batch_values=4096)
    leader.proposes = False
    for value in [bytes(1000)] * 4 + [b"small"] * 200:
        second.request(value)
    run(world)
    assert [each.values for each in leader.given] == [[bytes(1000)]] * 2 + [[b"small"]] * 126
    leader.propose(*leader.given)
    run(world)
    assert [each.values for each in leader.given[128:]] == [[bytes(1000)]] * 2 + [[b"small"]] * 74


def test_a_write_set_that_expires_in_the_queue_returns_its_credit(world: World) -> None:
    leader, second, _ = start(world, batch_values=2)
    leader.proposes = False
    second.request(b"a")
    second.request(b"b")
    run(world)
    leader.group.set_timestamps(0, True)
    leader.propose(*leader.given, seconds=0.1)
    run(world)
    leader.group.set_timestamps(0, False)
    wait(world, lambda: len(leader.given) == 2)
    assert leader.outcomes == {1: "not available"}


def test_only_a_request_that_python_has_got_expires_as_unknown(world: World) -> None:
    leader, *_ = start(world, batch_values=2)
    leader.proposes = False
    leader.request(b"given", 0.1)
    leader.request(b"waits", 0.1)
    run(world)
    assert leader.outcomes == {1: "unknown", 2: "not available"}
    leader.propose(*leader.given)
    run(world)
    assert len(leader.given) == 1


def test_limits_refuse_requests_but_no_write_sets(world: World) -> None:
    leader, second, third = start(world, batch_bytes=1, max_pending=2, max_pending_bytes=2500, max_value=1000)
    leader.proposes = False
    for node in second, second, third, third:
        node.request(bytes(1000))
        run(world, 0.1)
    assert (second.outcomes, third.outcomes) == ({}, {2: "overloaded"})
    with pytest.raises(Overloaded):
        second.request(b"")
    for _ in range(3):
        leader.group.submit_write_set(bytes(9000), [], leader.group.now() + SECOND)
    leader.request(b"write sets take none of its room")
    run(world)
    assert third.records == [bytes(9000)] * 3


@pytest.mark.parametrize("method", ["submit", "submit_request"])
def test_an_admitted_chunk_passes_max_pending(world: World, method: str) -> None:
    leader, *_ = start(world, max_pending=1)
    submit, deadline = getattr(leader.group, method), leader.group.now() + SECOND
    submit(7, [b"first"], deadline)
    with pytest.raises(Overloaded, match="1 writes are waiting"):
        submit(7, [b"new"], deadline)
    number = submit(7, [b"admitted"], deadline, is_admitted=True)
    wait(world, lambda: leader.outcomes.get(number) == "chosen")


@pytest.mark.parametrize("method", ["submit", "submit_request"])
def test_small_admitted_chunks_may_use_the_reserve_of_bytes_but_no_more(world: World, method: str) -> None:
    leader, *_ = start(world, max_pending_bytes=80_000, max_value=20_000, batch_bytes=20_000)
    submit, deadline = getattr(leader.group, method), leader.group.now() + SECOND
    for _ in range(4):
        submit(7, [bytes(19_900)], deadline)
    for size, is_admitted in (4000, False), (1, False), (5000, True):  # the first refusal makes the node crowded
        with pytest.raises(Overloaded, match="bytes are waiting"):
            submit(7, [bytes(size)], deadline, is_admitted)
    numbers = [submit(7, [bytes(4000)], deadline, is_admitted=True) for _ in range(2)]
    with pytest.raises(Overloaded, match="bytes are waiting"):
        submit(7, [bytes(4000)], deadline, is_admitted=True)
    wait(world, lambda: all(leader.outcomes.get(number) == "chosen" for number in numbers))


def test_an_admitted_chunk_needs_a_free_number(world: World) -> None:
    leader, *_ = start(world)
    deadline = leader.group.now() + SECOND
    for _ in range(65535):
        leader.group.submit(7, [b""], deadline, is_admitted=True)
    with pytest.raises(Overloaded):
        leader.group.submit(7, [b""], deadline, is_admitted=True)


def test_requests_leave_numbers_for_their_write_sets(world: World) -> None:
    leader, *_ = start(world, max_pending=65534)
    for _ in range(32768):
        leader.request(b"")
    with pytest.raises(Overloaded):
        leader.request(b"")
    assert leader.propose() == 32769


def test_a_large_argument_travels_whole(world: World) -> None:
    leader, second, _ = start(world, max_value=1 << 20, batch_bytes=1000)
    value = bytes(range(256)) * 4096
    second.request(value)
    wait(world, lambda: second.outcomes == {1: "chosen"})
    assert [each.values for each in leader.given] == [[value]]
    with pytest.raises(ValueTooLarge):
        second.request(value * 2)


def test_python_gets_a_request_once_although_frames_are_lost_and_repeated(world: World) -> None:
    leader, second, _ = start(world)
    world.network(loss=0.1, duplicate=0.5)
    for number in range(50):
        second.request(b"%02d" % number)
        run(world, 0.01)
    wait(world, lambda: len(second.outcomes) == 50)
    assert sorted(each.values[0] for each in leader.given) == [b"%02d" % number for number in range(50)]


def test_a_request_gets_through_a_partial_partition(world: World) -> None:
    leader, second, _ = start(world)
    world.cut(leader.index, second.index)
    world.cut(second.index, leader.index)
    run(world, 1)
    second.request(b"x")
    wait(world, lambda: second.outcomes == {1: "chosen"})


@pytest.mark.parametrize("how", ["hand-over", "close", "must not lead"])
def test_a_leader_that_goes_leaves_no_outcome_unknown(world: World, how: str) -> None:
    leader, second, third = nodes = start(world, batch_values=6)
    leader.proposes = False
    for node in nodes * 2:
        node.request(b"%d.%d" % (node.id, node.group.submitted()))
        run(world, 0.05)
    leader.propose(leader.given[2])  # the older requests have the same number, but other origins
    run(world, 0.05)
    if how == "hand-over":
        leader.group.transfer(0)
    elif how == "close":
        leader.engine.stop()
    else:
        leader.group.allow_leading(False)
    run(world, 2)
    assert [node.outcomes.get(number) for node in (second, third) for number in (1, 2)] == ["chosen"] * 4
    assert len(third.records) == len(set(third.records)) == 6


def test_a_receipt_counts_only_under_its_ballot(world: World) -> None:
    leader, second, third = start(world)
    leader.proposes = False
    third.request(b"once")
    run(world)
    hand_over(world, leader, second)
    hand_over(world, second, leader)
    leader.propose(*leader.given)
    run(world)
    assert (leader.outcomes, third.records) == ({1: "not available"}, [b"once"])


def test_a_request_is_not_refused_after_its_receipt_was_proposed(world: World) -> None:
    leader, second, third = start(world)
    world.network(delay=(SECOND // 50, SECOND // 50))
    third.request(b"once")
    wait(world, lambda: leader.given)
    run(world, 0.01)
    leader.group.allow_leading(False)
    run(world, 2)
    assert (second.records, third.outcomes) == ([b"once"], {1: "chosen"})


def bypassing(world: World, **options: int) -> list[Node]:
    """Returns the nodes just after the leader has answered a request. Its next own request bypasses the engine."""
    leader, *_ = nodes = start(world, (1, 1, 1), **options)
    leader.request(b"first")
    wait(world, lambda: len(leader.outcomes) == 2)
    return nodes


def test_a_lone_request_of_the_leader_bypasses_the_engine(world: World) -> None:
    leader, second, _ = bypassing(world)
    leader.request(b"lone".ljust(30_000))
    leader.drain()
    assert len(leader.given) == 2
    run(world)
    assert second.records == [b"first", b"lone      "]


@pytest.mark.parametrize(("size", "bypassed"), [(10, 64), (20_000, 4)])
def test_requests_bypass_the_engine_while_little_is_pending(world: World, size: int, bypassed: int) -> None:
    leader, *_ = bypassing(world)
    leader.proposes = False
    values = [(b"%d" % number).ljust(size) for number in range(bypassed + 2)]
    for value in values[:-1]:
        leader.request(value)
    leader.drain()
    assert len(leader.given) == 1 + bypassed
    leader.propose(*leader.given[1:])
    run(world, 0.01)
    leader.request(values[-1])  # the request before it is still pending, but Python has it
    leader.drain()
    assert [request.values[0] for request in leader.given[1:]] == values


def test_a_request_does_not_bypass_an_earlier_one(world: World) -> None:
    leader, second, _ = bypassing(world)
    leader.request(b"earlier", 0)  # a request without time left goes through the engine
    leader.request(b"later")
    run(world)
    assert second.records == [b"first", b"earlier", b"later"]


def test_a_forwarded_request_with_the_same_number_does_not_pass_for_the_earlier_one(world: World) -> None:
    leader, second, _ = bypassing(world)
    for _ in range(2):
        second.group.submit(0, [b"uses up a number"], second.group.now() + SECOND)
        run(world, 0.01)
    on_python, world.on_python = world.on_python, lambda index: None
    number = second.request(b"forwarded")
    run(world, 0.01)
    assert leader.request(b"earlier", 0) == number
    leader.drain()
    leader.request(b"later")
    world.on_python = on_python
    leader.drain()
    run(world)
    assert second.records[-3:] == [b"forwarded", b"earlier", b"later"]


def test_own_requests_starve_no_forwarded_request(world: World) -> None:
    leader, second, _ = bypassing(world, window=1)
    for index in range(3):
        world.disk(index, low=SECOND // 500, high=SECOND // 500)
    for step in range(200):  # each write set takes a place in the window as soon as there is one
        leader.request(b"own")
        leader.drain()
        run(world, 0.0005)
        if step == 20:
            second.request(b"forwarded")
    assert [b"forwarded"] in [request.values for request in leader.given[:40]]


def test_a_request_that_has_bypassed_the_engine_expires_as_unknown(world: World) -> None:
    leader, *_ = bypassing(world)
    leader.proposes = False
    number = leader.request(b"lone", 0.1)
    run(world)
    assert (leader.outcomes[number], len(leader.given)) == ("unknown", 2)


@pytest.mark.parametrize("returns", [False, True])
def test_a_request_that_bypasses_a_deposed_engine_counts_once(world: World, returns: bool) -> None:
    leader, second, third = bypassing(world)
    leader.proposes = False
    leader.group.allow_leading(False)  # the engine carries this out before it sees the request
    number = leader.request(b"lone")
    leader.drain()
    run(world)
    if returns:
        leader.group.allow_leading(True)
        run(world)
        hand_over(world, second if second.leads() else third, leader)
    late = leader.propose(leader.given[1])
    run(world)
    assert (leader.outcomes[number], leader.outcomes[late]) == ("chosen", "not available")
    assert second.records == [b"first", b"lone"]


# -- rule 78


def test_a_blocked_leader_hands_over_only_to_a_voter_that_offers(world: World) -> None:
    leader, second, third = start(world)
    world.pause_python(leader.index, True)
    run(world, 3)
    second.request(b"x")
    run(world, 0.95)
    assert not third.questions
    run(world, 3)
    assert leader.leads()
    assert {each.leader for each in third.questions} == {leader.id}
    third.offers = True
    wait(world, lambda: second.outcomes == {1: "chosen"}, 0.5)
    assert third.leads()
    world.pause_python(leader.index, False)
    run(world)
    assert not leader.given, "Python would run a call that the next leader has run"


def test_a_leader_whose_delivery_is_paused_hands_over(world: World) -> None:
    leader, second, _ = start(world)
    second.offers = True
    leader.group.pause_delivery()
    second.request(b"x")
    wait(world, lambda: second.outcomes.get(1) == "chosen", 1.5)
    assert not leader.given


def test_the_own_work_of_a_group_is_no_reason_to_hand_over(world: World) -> None:
    leader, second, _ = start(world)
    leader.proposes = False
    second.request(b"slow")
    wait(world, lambda: second.questions)
    leader.group.set_working(True)
    run(world, 0.1)
    second.offers = True
    second.group.offer_takeover()  # a late answer
    run(world, 5)
    assert leader.leads()
    leader.group.set_working(False)
    wait(world, second.leads, 1.5)


def test_a_leader_that_makes_write_sets_is_not_busy(world: World) -> None:
    leader, second, _ = start(world)
    leader.proposes = False
    for _ in range(8):
        second.request(b"x")
    run(world)
    for request in leader.given:
        leader.propose(request)
        run(world)
    assert not second.questions


def test_priorities_spare_a_busy_leader_for_a_minute(world: World) -> None:
    leader, second, _ = start(world, (5, 1, 1))
    leader.proposes, second.offers = False, True
    second.request(b"x")
    run(world, 58)
    assert second.leads()
    wait(world, leader.leads)


def test_a_load_that_moves_with_the_leadership_goes_round_once_in_a_minute(world: World) -> None:
    first, second, third = start(world)
    first.proposes = second.proposes = third.proposes = False
    third.request(b"x", seconds=100)
    first.offers = second.offers = True
    wait(world, second.leads)
    third.offers = True
    wait(world, third.leads)
    ballots = world.ballots
    run(world, 55)
    assert world.ballots == ballots
    wait(world, first.leads)


def test_a_spared_leader_takes_the_group_back_from_a_stuck_one(world: World) -> None:
    leader, second, _ = start(world, (1, 1, 0))
    leader.proposes, second.offers = False, True
    second.request(b"x")
    wait(world, second.leads)
    world.pause_python(second.index, True)
    wait(world, leader.leads, 20)


def block(world: World, nodes: list[Node], writer: Node, seconds: float, times: int = 1, free: float = 0.02) -> None:
    """The programs of ``nodes`` block their threads while a request waits. After each time they are ``free`` for a while."""
    for _ in range(times):
        for node in nodes:
            world.pause_python(node.index, True)
            node.group.poke()
        writer.request(b"x")
        run(world, seconds)
        for node in nodes:
            world.pause_python(node.index, False)
        run(world, free)


@pytest.mark.parametrize(("seconds", "free"), [(0.7, 0.02), (0.15, 0.02), (0.5, 0.5)])
def test_short_stalls_add_up_to_a_hand_over(world: World, seconds: float, free: float) -> None:
    leader, second, _ = start(world)
    second.offers = True
    block(world, [leader], second, seconds, int(8 / (seconds + free)), free)
    assert second.leads()
    assert set(second.outcomes.values()) == {"chosen"}


@pytest.mark.parametrize(("seconds", "free"), [(0.08, 0.02), (0.7, 3), (0.3, 1)])
def test_brief_or_rare_waits_cause_no_hand_over(world: World, seconds: float, free: float) -> None:
    leader, second, _ = start(world)
    block(world, [leader], second, seconds, 60, free)
    assert not second.questions


@pytest.mark.parametrize(("seconds", "times", "calm"), [(10, 1, 0.1), (0.7, 60, 7)])
def test_past_stalls_are_forgotten(world: World, seconds: float, times: int, calm: float) -> None:
    leader, second, _ = start(world)
    block(world, [leader], second, seconds, times)
    run(world, calm)
    second.offers = True
    block(world, [leader], second, 0.7)
    assert leader.leads()


def test_a_busy_host_makes_no_offer(world: World) -> None:
    leader, second, third = start(world)
    block(world, [leader, second], third, 0.7, 6)
    second.offers = True
    block(world, [leader], third, 0.7, 6)
    assert leader.leads()
    block(world, [leader], third, 0.7, 8)
    assert second.leads()
