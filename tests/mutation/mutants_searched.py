"""Mutants of the core that were planted to test the guided search. It must find each without a schedule made by hand."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["SEARCH"]

SEARCH: Final[tuple[Mutant, ...]] = (
    Mutant(
        "heartbeat-is-compared-by-its-round",
        "20: a voter confirms a read for a deposed leader whose ballot has the same round as its promise",
        "_core.pyx:_receive_heartbeat",
        "ballot_compare(&body.ballot, &r.promised) < 0",
        "body.ballot.round < r.promised.round",
        3,
        hunt="search",
    ),
    Mutant(
        "question-is-compared-by-its-round",
        "20: a question confirms itself although its voter has promised a higher ballot of the same round",
        "native/protocol/_read_index.pyx:_confirms_itself",
        "ballot_compare(&body.promised, &r.ballot) > 0",
        "body.promised.round > r.ballot.round",
        3,
        hunt="search",
    ),
    Mutant(
        "promise-count-survives-its-attempt",
        "4: the reports of an earlier attempt count for the promise of the next one",
        "native/protocol/_election.pyx:_begin_attempt",
        "    memset(r.promise_got, 0, sizeof(r.promise_got))\n",
        "",
        3,
        hunt="search",
    ),
    Mutant(
        "take-over-notice-covers-a-fetched-value",
        "5: a node applies a notice to an instance that the leader has only fetched",
        "native/protocol/_learner.pyx:learner_notice",
        "while r.chosen < chosen and r.chosen >= own_from:",
        "while r.chosen < chosen:",
        3,
        hunt="search",
    ),
    Mutant(
        "alpha-new-voter-one-instance-early",
        "10: a new voter votes one instance before its change is in force",
        "native/protocol/_membership.pyx:membership_chosen",
        "next.since[i] = instance + r.alpha\n",
        "next.since[i] = instance + r.alpha - 1\n",
        3,
        hunt="search",
    ),
    Mutant(
        "checkpoint-drops-the-next-vote",
        "15: a node that installs a checkpoint forgets its vote for the first instance above it",
        "native/protocol/_learner.pyx:learner_install",
        "min(instance, r.chosen + r.slot_capacity)",
        "min(instance + 1, r.chosen + r.slot_capacity)",
        3,
        hunt="search",
    ),
    Mutant(
        "forward-refusal-of-an-earlier-run",
        "18: after a restart, a node takes the refusal of an old proposal for that of a new one with the same number",
        "native/protocol/_proposer.pyx:proposer_forward_refused",
        "body.restart_count != r.restart_count or ",
        "",
        3,
        hunt="search",
    ),
    Mutant(
        "read-round-survives-a-step-down",
        "20: a leader that gets the leadership back answers a read with the index of its earlier ballot",
        "native/protocol/_read_index.pyx:read_index_step_down",
        "    memset(r.asked_reads, 0, sizeof(r.asked_reads))\n",
        "",
        3,
        hunt="search",
    ),
    Mutant(
        "lease-long-grants-survive-a-shorter-length",
        "21: a leader keeps its long grants after a shorter length of leases is chosen",
        "native/protocol/_leadership.pyx:leadership_chosen",
        "        memset(r.granted_until, 0, sizeof(r.granted_until))\n",
        "",
        3,
        hunt="search",
    ),
    Mutant(
        "wiped-node-grants-a-lease-below-its-change",
        "21: the grant of a new incarnation counts while the old one may still vote",
        "native/protocol/_leadership.pyx:leadership_lease",
        " and r.members.since[k] <= r.chosen:",
        ":",
        3,
        hunt="search",
    ),
    Mutant(
        "hand-over-releases-a-later-ballot",
        "21: a late hand-over also ends the lease that its leader holds under a later ballot",
        "native/protocol/_leadership.pyx:leadership_bound",
        "ballot_compare(released, &r.grant) != 0",
        "released.node != r.grant.node",
        3,
        hunt="search",
        more=(
            (
                "native/protocol/_leadership.pyx:leadership_freed",
                "ballot_compare(released, &r.grant) == 0",
                "released.node == r.grant.node",
            ),
        ),
    ),
)
