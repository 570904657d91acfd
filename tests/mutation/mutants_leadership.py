"""Mutants of the leadership: its version, leases and hand-overs."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["LEADERSHIP"]

_OVER_CHANGES: Final = (
    "test native/protocol/test_leases_over_changes.py::test_nobody_reads_old_data_under_a_lease_after_a_change"
)

LEADERSHIP: Final[tuple[Mutant, ...]] = (
    Mutant(
        "lease-granted-without-a-promise",
        "21: a node grants a lease for a ballot that it has not promised",
        "native/protocol/_leadership.pyx:leadership_grant",
        "    if ballot_compare(&r.promised, ballot) < 0:\n",
        "    if False:\n",
        hunt="test native/protocol/test_leadership.py::test_a_lease_is_granted_only_after_a_durable_promise",
    ),
    Mutant(
        "lease-forgotten-at-restart",
        "21: a restarted node makes promises at once, although it may have granted a lease",
        "_core.pyx:replica_start",
        "    r.grant_until = now + lease_length(&r.members) if r.members.lease else 0\n",
        "    r.grant_until = 0\n",
        hunt="idle",
    ),
    Mutant(
        "lease-counts-from-the-answer",
        "21: the holder counts its lease from the arrival of the answer, not from the time of the question",
        "native/protocol/_leadership.pyx:leadership_answered",
        "<int64_t>(body.sent_at + lease - (lease >> DRIFT_SHIFT))",
        "r.now + <int64_t>(lease - (lease >> DRIFT_SHIFT))",
        hunt="idle",
    ),
    Mutant(
        "lease-without-a-share-for-clocks",
        "21: the holder uses the full length of a lease",
        "native/protocol/_leadership.pyx:leadership_answered",
        "<int64_t>(body.sent_at + lease - (lease >> DRIFT_SHIFT))",
        "<int64_t>(body.sent_at + lease)",
        hunt="idle",
    ),
    Mutant(
        "clocks-outside-the-bound",
        "21: clocks are five percent fast or slow (not a bug: leases cannot hold under this)",
        "testing/_sim.pyx:clock",
        "n.clock_ppm = ppm",
        "n.clock_ppm = 10 * ppm",
        hunt="idle",
    ),
    Mutant(
        "lease-kept-while-handing-over",
        "21: a leader hands over and still reads under its lease",
        "native/protocol/_leadership.pyx:leadership_hand",
        "    r.released = True\n",
        "",
        hunt="leases",
    ),
    Mutant(
        "lease-binds-nobody",
        "21: a node promises a Prepare, or stands for election, while another node holds a lease",
        "native/protocol/_leadership.pyx:leadership_bound",
        "    if r.now >= r.grant_until and r.granting == 0:\n",
        "    if True:\n",
        hunt="leases",
    ),
    Mutant(
        "promise-while-bound",
        "21: as lease-binds-nobody, but only for Prepares of other nodes",
        "_core.pyx:_receive_prepare",
        "    if leadership_bound(r, &body.ballot, &body.released):\n",
        "    if False:\n",
        3000,
        hunt="leases",
    ),
    Mutant(
        "stands-while-bound",
        "21: as lease-binds-nobody, but only for the node's own candidacy",
        "native/protocol/_election.pyx:_bound",
        "    return leadership_bound(r, &own, &r.released_by)\n",
        "    return False\n",
        3000,
        hunt="leases",
    ),
    Mutant(
        "grants-of-an-earlier-reign",
        "21: a leader that gets the leadership back uses grants for its earlier ballot",
        "native/protocol/_leadership.pyx:leadership_begin",
        "    memset(r.granted_until, 0, sizeof(r.granted_until))\n",
        "",
        hunt="leases",
    ),
    Mutant(
        "grant-of-a-lost-member",
        "21: the grant of a member that has lost its log counts for its new incarnation",
        "native/protocol/_membership.pyx:_replaced",
        "    r.granted_until[index] = 0\n",
        "",
        hunt=_OVER_CHANGES,
    ),
    Mutant(
        "lease-resumed-after-a-late-hand-over",
        "21: a leader reads under its lease again, although another node may still obey its request to take over",
        "_core.pyx:replica_tick",
        "        r.released = r.told\n",
        "        r.released = False\n",
        hunt=_OVER_CHANGES,
    ),
    Mutant(
        "lease-told-last",
        "21: local reads under the lease see chosen instances later than other nodes",
        "native/engine/_effects.pyx:execute_effects",
        "    if g != NULL and (g.replica.members.lease or g.leased):\n",
        "    if False:\n",
        hunt="leases",
    ),
    Mutant(
        "new-leader-takes-the-length-back",
        "21: a new leader restores the length of leases that it knew",
        "native/protocol/_leadership.pyx:leadership_chosen",
        "    else:\n",
        "        r.members.lease = body.number\n    else:\n",
        hunt="leases",
    ),
    Mutant(
        "leadership-counted-twice",
        "27: take-overs that the beginning of the log already includes are counted again",
        "native/protocol/_leadership.pyx:leadership_chosen",
        "    if instance < r.members.leader_as_of:\n        return\n",
        "",
    ),
    Mutant(
        "recovered-versions-begin-anew",
        "27: nodes that join a recovered cluster use leadership versions of the old cluster again",
        "native/protocol/_leadership.pyx:leadership_chosen",
        "max(r.members.leadership, body.number) + 1",
        "r.members.leadership + 1",
        hunt="test native/protocol/test_leadership.py::test_a_take_over_can_raise_the_version_but_never_lower_it",
    ),
    Mutant(
        "leadership-not-in-checkpoints",
        "15: a checkpoint does not say how often the leader has changed",
        "native/protocol/_membership.pyx:membership_install",
        "        r.members.leadership = m.leadership\n",
        "",
    ),
)
