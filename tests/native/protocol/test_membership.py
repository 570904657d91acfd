"""The core, step by step: from one set of voters to another (rules 7 and 8), and the places of the members."""

import struct
from collections.abc import Sequence

import pytest

from frames import (
    ACCEPT,
    ACCEPTED,
    CHANGE,
    HEARTBEAT,
    HEARTBEAT_REPLY,
    LEADER,
    LEARN,
    LEARNED,
    LOG_TRUNCATED,
    NOOP,
    PREPARE,
    PREVOTE,
    PROMISE,
    PROMISE_VALUE,
    RECORD_BASE,
    RECORD_WATERMARK,
    TRANSFER,
    VALUE,
    ballot,
    frame,
    incarnation,
    lasting,
    membership,
    short,
)
from frames import row as named
from model_checking._bare_core import Core
from steps import ALPHA, MS, Effects, T, X, Y, follower, kinds, leader

VOTER, LEARNER, OBSERVER, LEAVING = range(4)
NOBODY = (0, 0, 0, 0)

Row = tuple[int, int, int, int] | tuple[int, int, int, int, int] | tuple[int, int, int, int, int, str]


def row(node: int, role: int = VOTER, *more: object) -> Row:
    return (node, *incarnation(node), role, *more)  # type: ignore[return-value]


def change(rows: Sequence[Row], version: int = 0, since: Sequence[int] = ()) -> bytes:
    """The value that proposes this membership."""
    data = struct.pack("<II", version, len(rows))
    for place, (node, high, low, role, *more) in enumerate(rows):
        instead = more[0] if more else 0
        address = str(more[1]).encode() if len(more) > 1 else b""
        data += (
            struct.pack("<IIQQQII", node, role, high, low, (*since, *[0] * 31)[place], instead, len(address)) + address
        )
    return data


def learned(first: int, values: list[tuple[int, bytes]], sender: int = 2) -> bytes:
    data = b"".join(VALUE.pack(len(v), 1 if kind == 1 else 0, kind, 0) + v for kind, v in values)
    return frame(LEARNED, sender, chosen=first + len(values), first=first, count=len(values), data=data)


def noops(count: int) -> list[tuple[int, bytes]]:
    return [(NOOP, b"")] * count


def sent(effects: Effects, kind: str) -> list[tuple[list[int], dict[str, object], bytes]]:
    """(nodes, fields, data) of each frame of a kind. Nodes are given by their places: 1, 2, …"""
    return [(e[2], e[4], e[5]) for e in short(effects) if e[0] == "send" and e[1] == kind]  # type: ignore[misc]


def instances(effects: Effects) -> list[int]:
    """The proposed instances, in order."""
    return [int(fields.get("instance", 0)) for _, fields, _ in sent(effects, "accept")]  # type: ignore[call-overload]


def agree(core: Core, at: int, peers: Sequence[int], now: int = T) -> Effects:
    """The leader's own write becomes durable, and these nodes accept an instance."""
    effects = list(core.durable(now, core.state()["logged"]))
    for peer in peers:
        effects += core.receive(now, frame(ACCEPTED, peer, ballot=ballot(1, 1), first=at, last=at))
    return effects


def changed(core: Core, rows: Sequence[Row], peers: Sequence[int], now: int = T) -> Effects:
    """Has this membership chosen. Returns the effects of the last step."""
    taken, _ = core.change(now, rows)
    assert taken
    effects = core.pump(now)
    at = instances(effects)[0]
    return agree(core, at, peers, now)


def carry_on(core: Core, peers: Sequence[int], until: int, now: int = T) -> Effects:
    """These nodes accept every proposal until `until` instances are chosen."""
    effects: Effects = []
    for _ in range(2 * ALPHA):
        if core.state()["chosen"] >= until:
            break
        effects += core.pump(now)
        effects += agree(core, core.state()["chosen"], peers, now)
    assert core.state()["chosen"] == until
    return effects


FIVE = [row(1), row(2), row(3), row(4, LEARNER), row(5, LEARNER)]
#: The next set of voters has only node 1 in common with the first.
MOVED = [row(1), row(2, LEAVING), row(3, LEAVING), row(4), row(5)]
E = 2 + ALPHA


def moving() -> tuple[Core, Effects]:
    """Node 1 leads the voters {1, 2, 3}. The change at instance 2 gives the votes to {1, 4, 5} from E on. Returns the
    core and the effects of that step."""
    core = leader()
    changed(core, FIVE, [2])
    effects = changed(core, MOVED, [2])
    assert core.state()["in_force"] == E
    return core, effects


def promise(core: Core, sender: int, values: Sequence[tuple[int, int, bytes]] = (), chosen: int = 0) -> Effects:
    """A new voter's promise for the present attempt, with the values it has accepted as (round, instance, value)."""
    attempt = core.state()["attempt"]
    effects: Effects = []
    for round_, instance, data in values:
        effects += core.receive(
            T,
            frame(
                PROMISE_VALUE,
                sender,
                ballot=ballot(1, 1),
                accepted=ballot(round_, 3),
                instance=instance,
                attempt=attempt,
                data=data,
                value=(1, 1),
            ),
        )
    effects += core.receive(
        T, frame(PROMISE, sender, ballot=ballot(1, 1), attempt=attempt, count=len(values), chosen=chosen)
    )
    return effects


# ---- a change, and where it counts ----


def test_a_learner_is_a_member_at_once_and_has_no_vote() -> None:
    core = leader()
    assert ("membership", 3, 1 + ALPHA) in changed(core, FIVE, [2])
    assert core.state()["roles"] == [VOTER, VOTER, VOTER, LEARNER, LEARNER]
    assert core.state()["in_force"] == 0
    core.submit(T, 1, [b"v"], T + 1000 * MS)
    (accept,) = sent(core.pump(T), "accept")
    assert accept[0] == [2, 3], "a learner gets no accepts"
    agree(core, 2, [4, 5])
    assert core.state()["chosen"] == 2, "and its vote does not count"
    (to, *_), *_ = sent(core.tick(T + 100 * MS), "heartbeat")
    assert to == [2, 3, 4, 5], "but it hears which instances are chosen"


def test_old_voters_count_below_e_and_new_ones_from_e_on() -> None:
    core, _ = moving()
    first = core.pump(T)
    assert {tuple(to) for to, _, _ in sent(first, "accept")} == {(2, 3)}
    agree(core, 3, [4, 5])
    assert core.state()["chosen"] == 3, "new voters do not count yet"
    agree(core, 3, [3])
    assert core.state()["chosen"] == 4
    carry_on(core, [3], E)
    promise(core, 4)
    effects = core.pump(T)
    assert sent(effects, "accept")[0][0] == [4, 5]
    assert instances(effects) == [E], "an idle leader proposes no-ops until the change is complete"
    agree(core, E, [2, 3])
    assert core.state()["chosen"] == E, "old voters do not count any more"
    agree(core, E, [5])
    assert core.state()["chosen"] == E + 1


def test_a_leaving_node_keeps_its_place_until_e_is_chosen() -> None:
    core, _ = moving()
    carry_on(core, [3], E)
    promise(core, 4)
    (news, accept) = [e for e in short(core.pump(T)) if e[0] == "send"]
    assert (news[1], news[2]) == ("heartbeat", [2, 3]), "the last message to the leaving nodes"
    assert news[4]["n"] == E  # type: ignore[index]
    assert accept[2] == [4, 5]
    assert [member[0] for member in core.state()["members"]] == [1, 2, 3, 4, 5]
    effects = agree(core, E, [4])
    assert [effect[1] for effect in effects if effect[0] == "membership"] == [1, 2]
    assert [member[0] for member in core.state()["members"]] == [1, 0, 0, 4, 5]


def test_only_one_change_of_the_voters_can_be_pending() -> None:
    """Rule 24."""
    core, _ = moving()
    assert not core.change(T, MOVED)[0], "not before this change is in force"
    carry_on(core, [3], E)
    promise(core, 4)
    assert not core.change(T, MOVED)[0], "nor before the new voters have chosen an instance"
    core.pump(T)
    agree(core, E, [4])
    assert core.change(T, [row(1), NOBODY, NOBODY, row(4), row(5)])[0]


def test_a_change_based_on_another_version_is_void() -> None:
    core = follower(3)
    later = [row(1), row(2), row(3), row(4, OBSERVER), row(5, OBSERVER)]
    core.receive(T, learned(0, [(CHANGE, change(FIVE)), (CHANGE, change(later, 0)), (CHANGE, change(later, 2))]))
    assert core.state()["version"] == 1
    assert core.state()["roles"] == [VOTER, VOTER, VOTER, LEARNER, LEARNER]


def test_a_change_chosen_before_the_last_is_complete_is_void() -> None:
    """All nodes decide on the change by its instance, whichever node proposed it."""
    core = follower(3)
    core.receive(T, learned(0, [(CHANGE, change(FIVE)), (CHANGE, change(MOVED, 1))]))
    assert core.state()["version"] == 2
    early = [(CHANGE, change([row(1), row(2), row(3), row(4), row(5)], 2))]
    core.receive(T, learned(2, [*noops(ALPHA - 1), *early]))
    assert core.state()["chosen"] == 1 + ALPHA + 1
    assert core.state()["version"] == 2, "at e itself"


@pytest.mark.parametrize(
    "rows",
    [
        [row(1), row(2)],  # one place less
        [row(1), NOBODY, row(3)],  # a voter is gone without leaving first
        [row(1), row(9), row(3)],  # the place of a voter is given to another node
        [row(1), row(2), row(3), row(4, LEAVING)],  # a node that never voted is leaving
        [row(1), (2, 9, 9, LEAVING), row(3)],  # another incarnation is leaving
        [row(1), row(2), row(3), (4, 0, 0, VOTER)],  # a node without a known incarnation votes
    ],
)
def test_an_invalid_next_table_is_not_proposed_and_has_no_effect(rows: list[Row]) -> None:
    core = leader()
    assert not core.change(T, rows)[0]
    core = follower(3)
    core.receive(T, learned(0, [(CHANGE, change(rows))]))
    assert (core.state()["chosen"], core.state()["version"]) == (1, 0)


def test_a_change_needs_a_leader_and_the_present_version() -> None:
    assert not follower().change(T, FIVE)[0]
    core = leader()
    assert not core.change(T, FIVE, version=1)[0]
    assert core.change(T, FIVE, version=0)[0]


# ---- rule 8 ----


def test_from_e_on_a_ballot_needs_promises_of_the_new_voters() -> None:
    core, effects = moving()
    ((to, fields, _),) = sent(effects, "prepare")
    assert (set(to), fields["first"]) == ({3, 4, 5}, E), "all nodes that have not promised are asked, from e on"
    assert core.state()["extending"]
    carry_on(core, [3], E)
    core.submit(T, 1, [b"v"], T + 1000 * MS)
    assert instances(core.pump(T)) == []
    effects = promise(core, 4)
    assert not core.state()["extending"]
    assert instances(core.pump(T)) == [E]
    assert core.state()["role"] == "leader"


def test_new_voters_are_asked_again_until_they_promise() -> None:
    core, _ = moving()
    assert sent(core.tick(T + 200 * MS), "prepare")[0][0] == [3, 4, 5]
    promise(core, 4)
    assert sent(core.tick(T + 400 * MS), "prepare") == []


def test_voters_that_have_promised_are_not_asked_again() -> None:
    core = leader()
    changed(core, [row(1), row(2), row(3), row(4, LEARNER)], [2])
    effects = changed(core, [row(1), row(2), row(3, LEAVING), row(4, LEARNER)], [2])
    assert sent(effects, "prepare") == [], "nodes 1 and 2 have promised"
    assert not core.state()["extending"]


def test_values_reported_by_new_voters_are_proposed_first() -> None:
    """Nodes 3, 4 and 5 have accepted Y at e under a low ballot, which the leader of {1, 2, 3} does not know."""
    core, _ = moving()
    carry_on(core, [2], E)
    core.submit(T, 1, [b"v"], T + 1000 * MS)
    promise(core, 4, [(0, E, b""), (1, E, Y)][1:])
    effects = core.pump(T)
    values = [(fields["instance"], data) for _, fields, data in sent(effects, "accept")]
    assert values[0] == (E, Y)
    assert X not in [data for _, data in values[:1]]


def test_a_new_voter_promises_as_soon_as_it_has_caught_up() -> None:
    """The node is asked before it may promise, and the leader waits for its answer."""
    core = Core(4, [row(1), row(2), row(3), row(4, LEARNER)])
    core.start(T)
    core.receive(T, learned(0, [(CHANGE, change(FIVE)), (CHANGE, change(MOVED, 1))]))
    assert sent(core.receive(T, frame(PREPARE, 1, ballot=ballot(1, 1), first=1 + ALPHA, attempt=7)), "promise") == []
    effects = core.receive(T, learned(2, noops(ALPHA - 2)))
    assert sent(effects, "promise") == [], "one instance is missing"
    effects = core.receive(T, learned(ALPHA, noops(1)))
    ((to, fields, _),) = sent(effects, "promise")
    assert (to, fields["attempt"], fields["n"]) == ([1], 7, 1 + ALPHA)
    assert sent(core.receive(T, learned(1 + ALPHA, noops(1))), "promise") == [], "once"


# ---- rule 23: a node accepts nothing above a change before it knows all instances below ----


def test_an_acceptance_above_a_change_needs_all_instances_below_it() -> None:
    """Rule 23."""
    core = follower(3, of=1)
    core.receive(T, learned(0, [(CHANGE, change([row(1), row(2), row(3), row(4, LEARNER)])),
                                (CHANGE, change([row(1), row(2), row(3), row(4)], 1))]))  # fmt: skip
    e = core.state()["in_force"]
    core.receive(T, learned(2, noops(e - 3)))
    assert core.state()["chosen"] == e - 1
    assert core.state()["votes"]
    accept = frame(ACCEPT, 1, ballot=ballot(1, 1), instance=e, own_from=e)
    assert "accepted" not in kinds(core.receive(T, accept)), "one instance below e is missing"
    effects = core.receive(T, learned(e - 1, noops(1), sender=1))
    ((to, fields, _),) = sent(effects, "heartbeat_reply")
    assert (to, fields["n"]) == ([1], e), "the node says that it has caught up, so that it is asked again at once"
    effects = core.receive(T, accept)
    assert "accepted" in kinds(effects)
    (written,) = [e_ for e_ in short(effects) if e_[0] == "log"]
    assert written[4]["chosen"] == e, "the record names the watermark"  # type: ignore[index]


def test_an_accept_is_resent_to_a_node_that_has_caught_up() -> None:
    core, _ = moving()
    carry_on(core, [3], E)
    promise(core, 4)
    core.pump(T)
    effects = core.receive(T, frame(HEARTBEAT_REPLY, 5, ballot=ballot(1, 1), chosen=E, chain=core.state()["chain"]))
    assert sent(effects, "accept")[0][0] == [5]


def test_an_accept_is_resent_to_a_node_that_was_alpha_behind() -> None:
    """The node was more than alpha instances behind, so it did not know who votes. Its answer shows that it has caught
    up."""
    core = leader(window=8)
    for at in range(1, ALPHA + 8):
        core.submit(T, at, [b"v"], T + 10_000 * MS)
        core.pump(T)
        agree(core, at, [2])
    core.submit(T, ALPHA + 8, [b"v"], T + 10_000 * MS)
    core.pump(T)
    chosen, chained = core.state()["chosen"], core.state()["chain"]
    assert sent(core.receive(T, frame(LEARN, 3, first=1, end=chosen, max_bytes=1, chosen=1, chain=7)), "accept") == []
    level = frame(HEARTBEAT_REPLY, 3, ballot=ballot(1, 1), chosen=chosen, chain=chained)
    assert [to for to, _, _ in sent(core.receive(T, level), "accept")] == [[3]]
    assert sent(core.receive(T, level), "accept") == [], "once"


def test_an_accept_can_bring_the_notice_that_it_needs() -> None:
    core = follower(3, of=1)
    core.receive(T, learned(0, [(CHANGE, change([row(1), row(2), row(3), row(4, LEARNER)])),
                                (CHANGE, change([row(1), row(2), row(3), row(4)], 1))]))  # fmt: skip
    e = core.state()["in_force"]
    core.receive(T, learned(2, noops(e - 3)))
    core.receive(T, frame(ACCEPT, 1, ballot=ballot(1, 1), instance=e - 1, own_from=e - 1))
    effects = core.receive(T, frame(ACCEPT, 1, ballot=ballot(1, 1), instance=e, own_from=e - 1, chosen=e))
    assert core.state()["chosen"] == e
    assert [fields["first"] for _, fields, _ in sent(effects, "accepted")] == [e]


def test_a_node_accepts_nothing_above_a_change_it_does_not_know() -> None:
    """Nodes 1 and 2 have chosen the change and all instances below e. Node 3, which votes before and after the change,
    has missed them. If node 3 accepted at e, nodes 1 and 3 would choose e, and node 2 could be destroyed. Instances
    that only node 1 holds would be lost with it."""
    core = follower(3, of=1)
    accept = frame(ACCEPT, 1, ballot=ballot(1, 1), instance=1 + ALPHA, own_from=0, chosen=1 + ALPHA)
    assert "accepted" not in kinds(core.receive(T, accept))
    core.receive(T, learned(0, noops(2), sender=1))
    effects = core.receive(T, accept)
    assert "accepted" in kinds(effects), "now the node knows who votes there"


# ---- memberships from other nodes ----


def test_a_node_does_not_vote_below_the_instances_of_its_membership() -> None:
    """The checkpoint of instance 10 comes from a node that already knew the membership of instance 100."""
    core = follower(3, of=1)
    five = [(node, *incarnation(node), 0) for node in (1, 2, 3)]
    core.install(T, 10, 5, five, version=4, as_of=100)
    assert not core.state()["votes"]
    assert "prevote" not in kinds(core.tick(core.deadline()))
    core.install(T, 100, 6, five, version=4, as_of=100)
    assert core.state()["votes"]


def test_each_membership_change_is_followed_by_a_watermark_record() -> None:
    core, effects = moving()
    marks = [e[4] for e in short(effects) if e[0] == "log" and e[2] == "watermark"]
    assert [mark["chosen"] for mark in marks] == [3], "a watermark record follows the change"  # type: ignore[index]
    carry_on(core, [3], E)
    promise(core, 4)
    core.pump(T)
    marks = [e[4] for e in short(agree(core, E, [4])) if e[0] == "log" and e[2] == "watermark"]
    assert [mark["chosen"] for mark in marks] == [E + 1]  # type: ignore[index]


def test_the_log_base_holds_the_membership_with_its_pending_change() -> None:
    core, _ = moving()
    (base,) = [e for e in core.base(T, 2, 0) if e[0] == "log" and e[2] == RECORD_BASE]
    again = Core(1, [row(1), row(2), row(3)])
    assert again.restore_base(2, base[4])
    assert again.state()["roles"] == core.state()["roles"]
    assert again.state()["members"] == core.state()["members"]
    assert (again.state()["version"], again.state()["in_force"]) == (2, E)
    assert not again.state()["votes"], "the membership is newer than the known watermark"
    mark = struct.pack("<QII", 2, 0, 0)
    assert again.restore(RECORD_WATERMARK, 0, mark)


def test_only_a_node_that_hears_no_majority_takes_a_told_membership() -> None:
    core = Core(3, [row(1), row(2), row(3)], incarnation=(1, 1))
    core.start(T)
    told = membership([named(1), named(2), named(3), named(4)], version=7, in_force=900, as_of=901)
    assert core.state()["outsider"]
    core.told(T, told)
    assert core.state()["version"] == 7
    core = follower(3, of=1)
    core.told(T, told)
    assert core.state()["version"] == 0, "the node hears a majority, and learns the missing instances from it"
    assert core.state()["votes"]
    core = Core(3, [row(1), row(2), row(3)])
    core.start(T)
    core.told(T, told)
    assert (core.state()["version"], core.state()["votes"]) == (7, False)


# ---- places ----


def test_a_new_incarnation_in_an_old_place_has_promised_nothing() -> None:
    """Nodes 1 and 2 have promised. Then another incarnation takes the place of node 2, so only node 1 has promised."""
    core = leader()
    changed(core, [row(1), row(2), row(3), row(9, LEARNER)], [2])
    effects = changed(core, [row(1), (2, 5, 5, VOTER), row(3), row(9, LEARNER)], [2])
    assert core.state()["extending"]
    assert sent(effects, "prepare")[0][0] == [2, 3], "the new incarnation has promised nothing"


def test_the_place_of_a_removed_learner_is_free() -> None:
    core = leader()
    changed(core, FIVE, [2])
    effects = changed(core, [row(1), row(2), row(3), NOBODY, row(5, LEARNER)], [2])
    assert ("membership", 3, 0) in effects
    assert core.state()["in_force"] == 0
    changed(core, [row(1), row(2), row(3), row(9, OBSERVER), row(5, LEARNER)], [2])
    assert core.state()["members"][3][:3] == (9, *incarnation(9))


# ---- reads and elections ----


def test_new_voters_grant_no_lease_before_they_promise_the_ballot() -> None:
    core = leader()
    core.lease(T, 3000 * MS)
    at = instances(core.pump(T))[0]
    agree(core, at, [2])
    changed(core, FIVE, [2])
    changed(core, MOVED, [2])
    end = core.state()["in_force"]
    carry_on(core, [3], end)
    now = T + 200 * MS
    for sender in (4, 5):
        core.receive(now, frame(HEARTBEAT_REPLY, sender, ballot=ballot(1, 1)))
    rounds = {fields["sent_at"] for _, fields, _ in sent(core.tick(now), "heartbeat") if "sent_at" in fields}
    for sender in (4, 5):
        granted = {"sent_at": max(rounds), "lease": 3000 * MS, "chosen": end}
        core.receive(now, frame(HEARTBEAT_REPLY, sender, ballot=ballot(1, 1), **granted))
    assert core.state()["extending"]
    assert core.state()["lease_until"] == 0
    promise(core, 4, chosen=end)
    assert core.state()["lease_until"] > now


def test_a_node_bound_by_another_lease_does_not_take_over() -> None:
    """Node 2 leads the voters after a change, with a lease from node 3. Node 1 leads the voters before the change,
    under a higher ballot. Node 1 hands over to node 3, but it cannot release the lease of node 2."""
    lease = 3000 * MS
    core = Core(3, [row(1), row(2), row(3)])
    core.start(T)
    core.receive(T, learned(0, [(LEADER, lasting(2, lease))]))
    core.durable(T, core.state()["logged"])
    now = T + MS
    granting = frame(HEARTBEAT, 2, ballot=ballot(1, 2), settled=1, sent_at=now, chosen=1)
    core.receive(now, granting)
    core.durable(now, core.state()["logged"])
    ((_, fields, _),) = sent(core.receive(now, granting), "heartbeat_reply")
    assert (fields["lease"], fields["priority"]) == (lease, 1)
    now += MS
    ((_, fields, _),) = sent(
        core.receive(now, frame(HEARTBEAT, 1, ballot=ballot(2, 1), settled=1, sent_at=now, chosen=1)), "heartbeat_reply"
    )
    assert "lease" not in fields
    assert "priority" not in fields, "and the answer says so"
    core.receive(now, frame(TRANSFER, 1, ballot=ballot(2, 1), chosen=1))
    assert core.state()["role"] == "follower"
    now += lease
    core.receive(now, frame(HEARTBEAT, 1, ballot=ballot(2, 1), settled=1, chosen=1))
    core.receive(now, frame(TRANSFER, 1, ballot=ballot(2, 1), chosen=1))
    assert core.state()["role"] == "preparing"


def test_a_node_without_a_vote_tells_a_candidate_its_watermark() -> None:
    """Nodes that have left may be the only ones that know everything that was chosen before."""
    core = follower(2, of=1)
    core.receive(T, learned(0, [(CHANGE, change(FIVE)), (CHANGE, change(MOVED, 1)), *noops(ALPHA - 1)], sender=1))
    assert core.state()["chosen"] == 1 + ALPHA
    assert not core.state()["votes"]
    effects = core.receive(T, frame(PREVOTE, 4, ballot=ballot(9, 4), chosen=5))
    ((to, fields, _),) = sent(effects, "prevote_reply")
    assert (to, fields.get("granted", 0), fields["n"]) == ([4], 0, 1 + ALPHA)


def test_an_isolated_node_without_a_vote_asks_the_others_in_turn() -> None:
    core = Core(4, [row(1), row(2), row(3), row(4, LEARNER)])
    core.start(T)
    asked = []
    for _ in range(4):
        effects = core.tick(core.deadline())
        assert "prevote" not in kinds(effects)
        asked += [to[0] for to, _, _ in sent(effects, "learn")]
    assert len(set(asked)) > 1


def test_a_removed_leader_hands_over_while_it_still_votes() -> None:
    core = leader()
    now = T + 10 * MS
    for peer in (2, 3):
        core.receive(
            now, frame(HEARTBEAT_REPLY, peer, ballot=ballot(1, 1), priority=1, chosen=1, chain=core.state()["chain"])
        )
    effects = changed(core, [row(1, LEAVING), row(2), row(3)], [2], now)
    effects += core.pump(now)
    ((to, _, _),) = sent(effects, "transfer")
    assert to[0] in (2, 3)


def test_one_change_gives_a_replacement_its_vote_and_removes_the_old_node() -> None:
    """Node 4 replaces node 3. When node 4 has caught up, it gets a vote and node 3 leaves."""
    core = leader()
    changed(core, [row(1), row(2), row(3), row(4, LEARNER, 3)], [2])
    now = core.deadline()
    assert instances([*core.tick(now), *core.pump(now)]) == [], "node 4 was not heard yet"
    core.receive(now, frame(HEARTBEAT_REPLY, 4, ballot=ballot(1, 1), chosen=0))
    now = core.deadline()
    effects = [*core.tick(now), *core.pump(now)]
    ((_, _, data),) = sent(effects, "accept")
    table = [row(1), row(2), row(3, LEAVING), row(4)]
    assert data == change(table, 1, [0, 0, 0, 1 + ALPHA])


def test_a_learner_far_behind_does_not_become_a_voter() -> None:
    core = leader()
    changed(core, [row(1), row(2), row(3), row(4, LEARNER)], [2])
    core.receive(T, learned(2, noops(600)))
    now = core.deadline()
    core.receive(now, frame(HEARTBEAT_REPLY, 4, ballot=ballot(1, 1), chosen=3))
    now = core.deadline()
    assert CHANGE not in [fields.get("value") for _, fields, _ in sent([*core.tick(now), *core.pump(now)], "accept")]
    assert core.state()["roles"][3] == LEARNER


def test_a_learner_can_learn_read_and_propose() -> None:
    core = Core(4, [row(1), row(2), row(3), row(4, LEARNER)])
    core.start(T)
    effects = core.receive(T, frame(HEARTBEAT, 1, ballot=ballot(1, 1), settled=1, chosen=3))
    assert [to for to, _, _ in sent(effects, "learn")] == [[1]]
    core.submit(T, 1, [b"v"], T + 1000 * MS)
    core.read(T, 1)
    assert {"forward", "read_index"} <= set(kinds(core.pump(T)))
    assert "promise" not in kinds(core.receive(T, frame(PREPARE, 2, ballot=ballot(9, 2), attempt=1)))


# ---- observers ----


def asks(effects: Effects) -> list[int]:
    return [to[0] for to, _, _ in sent(effects, "learn")]


def test_an_observer_learns_from_its_given_sources_first() -> None:
    core = Core(4, [row(1), row(2), row(3), row(4, OBSERVER)], follow=[3, 2])
    core.start(T)
    news = frame(HEARTBEAT, 1, ballot=ballot(1, 1), settled=1, chosen=3)
    assert asks(core.receive(T, news)) == [3]
    assert asks(core.receive(T, learned(0, noops(2), sender=3))) == [3], "there are more instances"
    now = core.deadline()
    assert asks(core.tick(now)) == [2], "node 3 does not answer, so the next given source is asked"
    now = core.deadline()
    assert asks(core.tick(now)) == [1], "node 2 does not answer either, so any other node is asked"
    now += 10_000 * MS
    core.receive(now, learned(2, noops(1), sender=1))
    assert asks(core.receive(now, frame(HEARTBEAT, 1, ballot=ballot(1, 1), settled=1, chosen=9))) == [3], (
        "node 3 is asked again"
    )


def test_an_observer_skips_sources_that_are_down_or_have_deleted_values() -> None:
    core = Core(4, [row(1), row(2), row(3), row(4, OBSERVER)], follow=[3, 2])
    core.start(T)
    core.peer(T, 2, False)
    news = frame(HEARTBEAT, 1, ballot=ballot(1, 1), settled=1, chosen=3)
    assert asks(core.receive(T, news)) == [2]
    core = Core(4, [row(1), row(2), row(3), row(4, OBSERVER)], follow=[3, 2])
    core.start(T)
    assert asks(core.receive(T, frame(LOG_TRUNCATED, 3, asked=0, first_instance=2, chosen=3))) == [2]


def test_a_voter_learns_from_the_node_that_knows_most() -> None:
    core = Core(2, [row(1), row(2), row(3)], follow=[3])
    core.start(T)
    assert asks(core.receive(T, frame(HEARTBEAT, 1, ballot=ballot(1, 1), settled=1, chosen=3))) == [1]


def test_a_question_that_comes_too_early_is_answered_later() -> None:
    """A follower hears of an instance from the leader, and asks a node that hears of it a little later."""
    core = follower(2, of=1)
    early = frame(LEARN, 3, first=0, end=9, max_bytes=1000)
    assert [e for e in core.receive(T, early) if e[0] == "read"] == []
    effects = core.receive(T, learned(0, noops(2), sender=1))
    assert [e for e in effects if e[0] == "read"] == [("read", 0b100, 0, 2, 1000)]
    assert [e for e in core.receive(T, learned(2, noops(1), sender=1)) if e[0] == "read"] == [], "once"
