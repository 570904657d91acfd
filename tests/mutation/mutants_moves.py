"""Mutants of the groups that leave a node, and return to it."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["MOVES"]

MOVES: Final[tuple[Mutant, ...]] = (
    Mutant(
        "freed-with-half-of-the-voters",
        "80: half of the new voters count as a majority",
        "node/cluster/moved_groups.py:_ask_voters",
        "2 * len(have) >",
        "2 * len(have) >=",
        hunt="test node/cluster/test_moved_groups.py::test_the_state_stays_until_a_majority_has_verified_checkpoints",
    ),
    Mutant(
        "freed-for-an-older-checkpoint",
        "80: any checkpoint of a new voter counts",
        "node/cluster/moved_groups.py:_ask_voters",
        "offer.instance >= needed",
        "offer.instance",
        hunt="test node/cluster/test_moved_groups.py::test_the_state_stays_until_a_majority_has_verified_checkpoints",
    ),
    Mutant(
        "freed-for-an-unread-checkpoint",
        "80: a checkpoint counts before it is verified",
        "node/cluster/moved_groups.py:_ask_voters",
        "offer.proven and ",
        "",
        hunt="test node/cluster/test_moved_groups.py::test_the_state_stays_until_a_majority_has_verified_checkpoints",
    ),
    Mutant(
        "freed-by-a-member",
        "80: a node believes an old table of groups",
        "node/cluster/moved_groups.py:_ask_voters",
        "members.find(group.node_id) is None",
        "True",
        hunt="test node/cluster/test_moved_groups.py::test_a_member_with_an_old_table_of_groups_deletes_nothing",
    ),
    Mutant(
        "freed-before-the-archive",
        "80: a node deletes values that the archive lacks",
        "node/cluster/moved_groups.py:may_free",
        " or not self._archived(group)",
        "",
        hunt="test node/cluster/test_moved_groups.py::test_the_state_stays_until_the_archive_has_its_values",
    ),
    Mutant(
        "freed-with-the-skipped-values",
        "80: the file of skipped values is deleted",
        "node/cluster/dropped_files.py:_delete",
        "(SUSPECT, FILE)",
        '(SUSPECT, FILE, "skip")',
        hunt="test node/cluster/test_moved_groups.py::test_the_file_of_skipped_values_stays",
    ),
    Mutant(
        "freed-with-the-promise",
        "80: a move drops the records of the group",
        "node/cluster/groups.py:_free",
        "group.engine.pause_delivery()",
        "self._engine.drop_group(row.id)",
        hunt="test node/cluster/test_moved_groups.py::test_a_start_loads_nothing_of_a_freed_group_and_keeps_its_promise",
    ),
    Mutant(
        "freed-group-is-replayed",
        "80: a replay of the first group starts a freed group",
        "node/cluster/moved_groups.py:stays_away",
        "row.placement <= self._freed[row.id] or ",
        "",
        hunt="test node/cluster/test_moved_groups.py::test_a_late_replay_does_not_start_a_freed_group",
    ),
    Mutant(
        "freed-group-holds-the-log",
        "80: the log of a freed group is never deleted",
        "node/cluster/dropped_files.py:_erase_until_none_is_left",
        "trim_log_below(sys.maxsize)",
        "trim_log_below(0)",
        hunt="test node/cluster/test_moved_groups.py::test_a_start_loads_nothing_of_a_freed_group_and_keeps_its_promise",
    ),
    Mutant(
        "returns-without-a-state",
        "80: a returning node votes before it has a checkpoint",
        "node/cluster/moved_groups.py:admit",
        "abstain(True)",
        "abstain(False)",
        hunt="test node/cluster/test_moved_groups.py::test_a_returning_node_votes_only_with_a_checkpoint",
    ),
    Mutant(
        "old-voter-refuses",
        "83: an old voter stops serving before its removal",
        "node/cluster/groups.py:takes_calls",
        "self.first.node_id in self._voters(row)",
        "False",
        hunt="test node/cluster/test_serving_moves.py::test_the_old_voters_serve_while_the_new_nodes_fail",
    ),
    Mutant(
        "removed-voter-denies-a-forwarded-value",
        "83: a removed voter says that a forwarded value was not executed",
        "native/protocol/_proposer.pyx:_settle_left_behind",
        "SETTLE_UNKNOWN",
        "SETTLE_NOT_AVAILABLE",
        hunt="test node/cluster/test_serving_moves.py::test_a_far_voter_says_at_once_that_it_will_hear_no_result",
    ),
    Mutant(
        "returns-with-its-mark",
        "80: the next start deletes a state that has returned",
        "node/cluster/moved_groups.py:_unmark",
        "files.remove(name)",
        "pass",
        hunt="test node/cluster/test_moved_groups.py::test_a_returning_node_votes_only_with_a_checkpoint",
    ),
)
