"""Mutants that remove a refusal in front of an invariant. ``test_invariants.py`` shows that the invariant then stops them."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["INVARIANTS"]

_TEST: Final = "test native/protocol/test_invariants.py::"

INVARIANTS: Final = (
    Mutant(
        "vote-restored-below-the-watermark",
        "14: a restart takes a vote for an instance that is chosen",
        "_core.pyx:replica_restore",
        "if not in_ring(r, instance):",
        "if instance > r.chosen and not in_ring(r, instance):",
        hunt=f"{_TEST}test_a_log_with_a_vote_below_its_watermark_is_corrupt",
    ),
    Mutant(
        "slots-do-not-grow",
        "4: a vote takes the slot of another vote",
        "native/protocol/_replica.pyx:slot_take",
        "r.slot_capacity < RING_INSTANCES",
        "False",
        hunt=f"{_TEST}test_votes_for_distant_instances_are_all_kept",
    ),
    Mutant(
        "second-value-under-one-ballot",
        "4: a node votes for two values under one ballot",
        "native/protocol/_acceptor.pyx:acceptor_accept",
        "if ballot_compare(&s.ballot, &a.ballot) != 0:",
        "if True:",
        hunt="test native/protocol/test_acceptor_and_election.py::test_a_second_value_under_one_ballot_gets_no_vote",
    ),
    Mutant(
        "old-checkpoint-lowers-the-watermark",
        "15: a node installs a checkpoint below its watermark",
        "_core.pyx:replica_install",
        "if instance <= r.chosen:",
        "if instance == r.chosen:",
        hunt=f"{_TEST}test_an_old_checkpoint_changes_nothing",
    ),
    Mutant(
        "log-begins-above-the-watermark",
        "15: the log gives up instances that are not chosen",
        "_core.pyx:replica_base",
        " <= r.chosen:",
        ":",
        hunt=f"{_TEST}test_the_log_does_not_begin_above_the_watermark",
    ),
    Mutant(
        "old-membership-installed",
        "7: a node goes back to an older membership",
        "native/protocol/_membership.pyx:membership_install",
        "m.version > r.members.version",
        "m.version != r.members.version",
        hunt=f"{_TEST}test_an_old_membership_changes_nothing",
    ),
)
