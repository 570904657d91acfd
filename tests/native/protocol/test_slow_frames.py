"""Large values, thin links and distance: how long the core waits, and how much it sends at once."""

from collections.abc import Callable

import pytest

from frames import (
    ACCEPT,
    ACCEPTED,
    FORWARD,
    FORWARD_REFUSED,
    HEARTBEAT,
    LEARN,
    PREPARE,
    PREVOTE,
    PREVOTE_REPLY,
    ballot,
    chain,
    chunk,
    frame,
)
from model_checking._bare_core import Core
from steps import MS, Effects, T, candidate, follower, kinds, leader, node

MIB = 1 << 20
RESEND = 100 * MS
# 20 MB/s: 3,276,800 ns for each 64 KiB.
PATIENCE = 16 * 3_276_800  # a value of 1 MiB
LARGE = chunk(2, 1, [bytes(MIB)])
FAR = 600 * MS
NEVER = T + 1000_000 * MS


def accept(data: bytes, instance: int) -> bytes:
    return frame(ACCEPT, 2, ballot=ballot(1, 2), instance=instance, data=data, value=(1, 1))


def beat(core: Core, now: int) -> Effects:
    """The effects when a heartbeat of the leader is due and all nodes were heard recently."""
    for peer in (2, 3):
        core.receive(now, frame(PREVOTE_REPLY, peer))
    return core.tick(now)


@pytest.mark.parametrize(("size", "patience"), [(65_000, 0), (MIB, PATIENCE)])
def test_a_large_accept_is_sent_again_later_than_a_small_one(size: int, patience: int) -> None:
    core = leader()
    core.submit(T, 1, [bytes(size)], T + 10_000 * MS)
    core.pump(T)
    assert kinds(beat(core, T + RESEND + patience - 1)) == ["heartbeat"]
    assert kinds(beat(core, T + RESEND + patience + 60 * MS)) == ["accept", "heartbeat"]


def test_a_reconnected_peer_gets_a_large_accept_at_once() -> None:
    core = leader()
    core.submit(T, 1, [bytes(MIB)], T + 10_000 * MS)
    core.pump(T)
    assert kinds(core.peer(T + 1, 1, True)) == ["accept", "heartbeat"]


@pytest.mark.parametrize(("size", "patience"), [(65_000, 0), (MIB, PATIENCE)])
def test_a_large_chunk_is_forwarded_again_later_than_a_small_one(size: int, patience: int) -> None:
    core = follower()
    core.submit(T, 1, [bytes(size)], T + 10_000 * MS)
    assert kinds(core.pump(T)) == ["forward"]
    for again in (1, 3, 7):
        due = T + again * (4 * RESEND + patience)
        core.receive(due - 2, frame(HEARTBEAT, 2, ballot=ballot(1, 2), settled=1))
        assert kinds(core.tick(due - 1)) == []
        assert kinds(core.tick(due)) == ["forward"]


def notice(chosen: int, values: list[bytes]) -> bytes:
    return frame(HEARTBEAT, 2, ballot=ballot(1, 2), settled=1, chosen=chosen, chain=chain([(1, v) for v in values]))


def receivers(effects: Effects, kind: int) -> list[int]:
    """The bits of the members, for each frame of a type."""
    return [effect[1] for effect in effects if effect[0] == "send" and effect[3][13] == kind and effect[1]]


def times(kind: int, step: Callable[[int], Effects], first: int, end: int) -> list[int]:
    """Calls ``step`` every 50 ms. Returns when it has sent a frame of a type. All three times are in ms after T."""
    return [at for at in range(first, end, 50) if receivers(step(T + at * MS), kind)]


def follow(core: Core, now: int) -> Effects:
    return core.receive(now, notice(0, [])) + core.tick(now)


# ---- no copy of a frame that is on its way ----


def test_the_timer_of_an_accept_begins_with_its_arrival_and_doubles() -> None:
    core = leader()
    core.submit(T, 1, [b"x"], NEVER)
    core.pump(T)
    for index in (1, 2):
        core.link(index, in_flight=100, delivered_until=T)
    assert times(ACCEPT, lambda now: beat(core, now), 100, 3000) == []
    core.link(1, delivered_until=NEVER)
    assert times(ACCEPT, lambda now: beat(core, now), 3000, 5500) == [3100, 3300, 3700, 4500, 5300]
    assert receivers(beat(core, T + 6100 * MS), ACCEPT) == [0b010]


def test_a_chunk_is_not_forwarded_again_while_it_travels_to_the_leader_or_back() -> None:
    core = follower()
    core.submit(T, 1, [b"x"], NEVER)
    core.pump(T)
    core.link(1, in_flight=100, delivered_until=T)
    assert times(FORWARD, lambda now: follow(core, now), 0, 3000) == []
    core.link(1, in_flight=0, backlog_at=NEVER)
    assert times(FORWARD, lambda now: follow(core, now), 3000, 40_000) == [30_000], "only as the last resort"


@pytest.mark.parametrize(("chosen", "copies"), [(1, []), (2, [400])])
def test_only_a_later_chunk_shows_that_a_busy_leader_has_ignored_one(chosen: int, copies: list[int]) -> None:
    core = follower()
    sent = []
    for seq in (1, 2):
        core.submit(T, seq, [b"x"], NEVER)
        sent.append(core.pump(T)[0][3][64 + 40 :])
    core.link(1, backlog_at=NEVER)
    core.receive(T, accept(sent[chosen - 1], 0))
    assert "chosen" in kinds(core.receive(T, notice(1, [sent[chosen - 1]])))
    assert times(FORWARD, lambda now: follow(core, now), 0, 1000) == copies


def test_the_timer_for_an_old_leader_repeats_no_chunk_on_its_way_to_the_new_one() -> None:
    core = follower()
    core.submit(T, 1, [b"x"], NEVER)
    tag = int.from_bytes(core.pump(T)[0][3][64 + 40 + 28 :][:4], "little")
    fields = {"restart_count": 1, "reason": 1, "count": 1, "incarnation_tag": tag}
    core.receive(T, frame(FORWARD_REFUSED, 2, ballot=ballot(1, 2), data=(1).to_bytes(8, "little"), **fields))
    core.receive(T + 390 * MS, frame(HEARTBEAT, 3, ballot=ballot(2, 3), settled=1))
    assert receivers(core.pump(T + 390 * MS), FORWARD) == [0b100]
    core.link(2, in_flight=100, delivered_until=T + 390 * MS)
    assert times(FORWARD, core.tick, 400, 650) == []


@pytest.mark.parametrize(("restart_count", "copies"), [(1, []), (0, [450])])
def test_only_its_own_chunk_shows_a_process_that_the_leader_has_it(restart_count: int, copies: list[int]) -> None:
    core = follower()
    core.link(1, round_trip=MS)
    core.submit(T, 1, [b"x"], NEVER)
    sent = core.pump(T)[0][3][64 + 40 :]
    core.receive(T, accept(sent[:12] + restart_count.to_bytes(4, "little") + sent[16:], 0))
    assert times(FORWARD, lambda now: follow(core, now), 0, 1000) == copies


def overtaken() -> Core:
    """A follower that has heard of a chosen value while data waits for it at the leader."""
    core = follower()
    core.link(1, backlog=[True, False], arrived_until=[T, 0], data_at=T)
    assert kinds(core.receive(T + 1, notice(1, [LARGE]))) == []
    return core


def test_a_notice_that_overtakes_an_accept_triggers_no_fetch() -> None:
    core, later = overtaken(), T + 10_000 * MS
    core.link(1, data_at=later)
    assert kinds(core.receive(later, notice(1, [LARGE]))) == []
    assert "learn" not in kinds(core.receive(later, accept(LARGE, 0)))
    core.link(1, backlog=[False, False])
    assert kinds(core.durable(later + RESEND - 1, 1)) == []
    assert kinds(core.receive(later + RESEND, notice(1, [LARGE]))) == ["chosen"]


@pytest.mark.parametrize("news", [{"data_at": T}, {"backlog": [False, True]}, {"arrived_until": [T + 2, 0]}])
def test_a_value_is_fetched_if_the_data_stops_or_has_not_brought_it(news: dict[str, int | list[int]]) -> None:
    core, later = overtaken(), T + 600 * MS
    core.link(1, **{"data_at": later} | news)
    assert kinds(core.receive(later, notice(1, [LARGE]))) == ["learn"]


def test_only_data_of_the_present_leader_delays_a_fetch() -> None:
    other = frame(HEARTBEAT, 3, ballot=ballot(2, 3), settled=1, chosen=1, chain=1)
    assert kinds(overtaken().receive(T + 2, other)) == ["leader", "learn"]


def test_a_late_accept_does_not_send_the_value_back_to_a_leader_that_knows_it() -> None:
    core = follower()
    core.receive(T, accept(LARGE, 0))
    core.receive(T, notice(1, [LARGE]))
    assert kinds(core.receive(T, accept(LARGE, 0))) == []


@pytest.mark.parametrize(("index", "again"), [(2, 5650), (1, 150)])
def test_fetched_values_are_not_requested_again_while_they_arrive(index: int, again: int) -> None:
    core = node()
    assert receivers(core.receive(T, frame(PREVOTE_REPLY, 3, chosen=5, chain=99)), LEARN) == [0b100]
    core.link(index, backlog=[False, True], data_at=T + 5000 * MS)
    assert times(LEARN, core.tick, 0, 6000)[0] == again


def test_a_candidate_waits_for_arriving_reports_and_grants_no_prevote() -> None:
    core, later = candidate(), T + 5000 * MS
    core.link(1, backlog=[True, False], data_at=later)
    effects = [effect for at in range(T, later, 50 * MS) for effect in core.tick(at)]
    assert set(receivers(effects, PREPARE)) == {0b100}
    assert not granted(core, later)
    assert times(PREVOTE, core.tick, 5000, 6000), "the reports have stopped"


def test_a_node_does_not_stand_while_its_reports_travel() -> None:
    core = follower()
    core.receive(T, frame(PREPARE, 3, ballot=ballot(2, 3)))
    core.link(2, in_flight=100, delivered_until=T, data_at=T + 9000 * MS, control_at=NEVER)
    assert 9600 <= times(PREVOTE, core.tick, 0, 11_000)[0] <= 10_200


def granted(core: Core, now: int) -> bool:
    (reply,) = core.receive(now, frame(PREVOTE, 3, ballot=ballot(4, 3)))
    return bool(reply[3][64 + 64])


# ---- timeouts ----


@pytest.mark.parametrize(
    ("link", "least"),
    [
        ({"round_trip": FAR}, 2100),
        ({"round_trip": 100 * FAR}, 9300),
        ({"data_at": NEVER}, 5300),
        ({"data_at": NEVER, "control_at": NEVER}, 300),  # other control frames get through, so heartbeats would
    ],
)
def test_distance_and_arriving_data_delay_an_election_for_a_limited_time(link: dict[str, int], least: int) -> None:
    core = follower()
    core.link(1, **link)
    follow(core, T)
    assert times(PREVOTE, core.tick, 0, least) == []
    assert not granted(core, T + least * MS - 1)
    assert granted(core, T + least * MS)
    assert times(PREVOTE, core.tick, least, least + 650)


def test_a_far_third_node_and_a_closed_connection_delay_no_election() -> None:
    core = follower()
    core.link(2, round_trip=FAR)
    follow(core, T)
    assert core.deadline() <= T + 600 * MS
    core.link(1, round_trip=FAR, data_at=T)
    core.peer(T, 1, False)
    assert times(PREVOTE, core.tick, 0, 2000) == [50], "and the far node gets time for its answer"


def test_moving_data_keeps_a_leader_for_a_limited_time_and_confirms_no_read() -> None:
    core = leader()
    core.link(1, data_at=NEVER)
    core.read(T, 1)
    for now in range(T, T + 5500 * MS, 50 * MS):
        assert "read_index" not in kinds(core.tick(now) + core.pump(now))
    assert core.state()["role"] == "leader"
    core.tick(T + 5700 * MS)
    assert core.state()["role"] == "follower"


# ---- flow control ----


def burst(core: Core) -> Effects:
    for seq in range(1, 31):
        core.submit(T, seq, [bytes(10_000)], T + 200 * MS)
    return core.pump(T)


def outcomes(core: Core) -> tuple[int, int]:
    """How many chunks of the burst may have been executed, and how many certainly not."""
    codes = [effect[2] for effect in core.tick(T + 200 * MS) if effect[0] == "settled"]
    return codes.count(3), codes.count(1)


@pytest.mark.parametrize(("waiting", "frames"), [((0, 0), 5), ((MIB, 0), 5), ((60_000, MIB), 2), ((MIB, MIB), 1)])
def test_the_quorum_sets_the_pace_and_the_rest_is_not_executed(waiting: tuple[int, int], frames: int) -> None:
    core = leader()
    for index, size in enumerate(waiting, 1):
        core.link(index, window=100_000, thin=True, waiting=[size, 0])
    assert receivers(burst(core), ACCEPT) == [0b110] * frames
    assert outcomes(core) == (2 * frames, 30 - 2 * frames)


@pytest.mark.parametrize(("waiting", "frames"), [(0, 5), (MIB, 1)])
def test_chunks_are_forwarded_as_the_link_has_room(waiting: int, frames: int) -> None:
    core = follower()
    core.link(1, window=100_000, thin=True, waiting=[waiting, 0])
    assert len(receivers(burst(core), FORWARD)) == frames
    core.link(1, waiting=[90_000, 0])
    assert len(receivers(core.pump(T), FORWARD)) == 1
    assert outcomes(core) == (2 * frames + 2, 28 - 2 * frames)


def test_a_member_far_behind_a_full_link_gets_no_accepts() -> None:
    core, sent = leader(), []
    core.link(2, window=100_000, thin=True, waiting=[MIB, 0])
    for seq in range(1, 81):
        core.submit(T, seq, [b"x"], NEVER)
        sent += receivers(core.pump(T), ACCEPT)
        core.durable(T, core.state()["logged"])
        core.receive(T, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=seq, last=seq))
    assert sent == [0b110] * 72 + [0b010] * 8


@pytest.mark.parametrize(("round_", "chosen"), [(1, 65), (2, 64)])
def test_a_kept_value_gets_no_vote_and_needs_a_notice_of_its_ballot(round_: int, chosen: int) -> None:
    core = follower()
    core.link(1, round_trip=FAR)
    values = [chunk(2, seq, [b"a"]) for seq in range(1, 66)]
    assert kinds(core.receive(T, accept(values[64], 64))) == []
    for instance in range(64):
        core.receive(T, accept(values[instance], instance))
    core.receive(T, notice(64, values[:64]))
    core.receive(T, frame(HEARTBEAT, 2, ballot=ballot(round_, 2), chosen=65, chain=chain([(1, v) for v in values])))
    assert core.state()["chosen"] == chosen


def test_copies_for_a_near_member_do_not_multiply_the_wait_for_a_far_one() -> None:
    core = leader()
    core.link(2, round_trip=FAR, in_flight=100)
    core.submit(T, 1, [b"a"], NEVER)
    core.pump(T)
    for after in (110, 320, 730):  # the near member has no vote yet, and so does not answer
        assert "accept" in kinds(beat(core, T + after * MS))
    core.link(2, in_flight=0)
    arrived = T + 800 * MS
    assert "accept" not in kinds(beat(core, arrived))
    assert "accept" in kinds(beat(core, arrived + 8 * RESEND + 6 * FAR))


def test_the_wait_for_a_lost_learn_follows_a_falling_round_trip() -> None:
    core = follower()
    core.link(1, round_trip=2000 * MS)
    news = notice(1, [chunk(2, 1, [b"a"])])
    assert "learn" in kinds(core.receive(T, news))
    core.link(1, round_trip=MS)
    core.receive(T, news)
    assert "learn" in kinds(core.tick(T + 140 * MS))
