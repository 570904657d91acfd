"""Mutants of the agreed time, the versions of the rules, and keys."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["AGREED"]

AGREED: Final[tuple[Mutant, ...]] = (
    Mutant(
        "time-goes-back",
        "37: an older stamp sets the time back",
        "system/agreed.py:begin",
        "max(self.time, time)",
        "time",
        hunt="test cluster/test_time.py::test_the_time_follows_a_majority_slowly_and_never_goes_back",
    ),
    Mutant(
        "one-clock-sets-the-time",
        "37: a starting node takes the time of the latest wall clock",
        "node/clock.py:_try_to_start",
        "_set(walls[majority - 1])",
        "_set(walls[0])",
        hunt="test cluster/test_time.py::test_one_wrong_clock_neither_moves_nor_stops_the_time",
    ),
    Mutant(
        "batch-without-a-stamp",
        "37: a master proposes values before its clock runs",
        "group/group.py:stamp",
        "stamps(timed, version, wait)",
        "stamps(timed, version, False)",
        hunt="test cluster/test_time.py::test_values_wait_for_the_clock_of_a_new_master",
    ),
    Mutant(
        "time-not-in-checkpoints",
        "37: a node that starts from a checkpoint has lost the time",
        "system/agreed.py:snapshot",
        "self.time,",
        "0,",
        hunt="test cluster/test_time.py::test_real_nodes_keep_the_times_in_groups_and_in_checkpoints_of_a_mirror",
    ),
    Mutant(
        "raised-without-all-rows",
        "38: the version rises although a member has not reported it",
        "system/agreed.py:spans",
        "found[node] = UNVERSIONED",
        "continue",
        hunt="test cluster/test_versions.py::test_an_absent_node_and_one_that_went_back_hold_the_version_back",
    ),
    Mutant(
        "unknown-version-applied",
        "38: old code applies values under rules that it does not know",
        "system/agreed.py:_put_in_force",
        "self.in_force > self.known[1]",
        "False",
        hunt="test cluster/test_versions.py::test_code_that_does_not_know_the_version_applies_nothing",
    ),
    Mutant(
        "old-code-gets-a-vote",
        "38: a new member gets its vote although it cannot apply values",
        "node/versions.py:_admit",
        "promote_only(admitted)",
        "promote_only(0)",
        hunt="test cluster/test_versions.py::test_a_new_member_with_old_code_gets_no_vote",
    ),
    Mutant(
        "format-raised-unasked",
        "38: the format rises although a member runs an older release",
        "node/upgrading.py:_run",
        "yield from self._ask_for_format(newest)",
        "pass",
        hunt="test cluster/test_versions.py::test_the_format_rises_only_when_all_members_know_it",
    ),
    Mutant(
        "mirror-runs-other-code",
        "38: a checkpoint is made with the code that is on the disk now",
        "checkpoints/mirror.py:_check_code",
        "raise OtherCode(file)",
        "return",
        hunt="test checkpoints/test_same_code.py::test_a_checkpoint_has_the_rules_of_its_node",
    ),
    Mutant(
        "expired-call-applied",
        "39: a late copy is applied after its key was forgotten",
        "system/keys.py:take",
        "time > expiry",
        "False",
        hunt="test cluster/test_keys.py::test_a_late_copy_does_not_look_like_a_new_key",
    ),
    Mutant(
        "key-forgotten-during-a-call",
        "39: a key is forgotten while a second call still repeats it",
        "system/keys.py:take",
        "max(entry.until, expiry)",
        "entry.until",
        hunt="test cluster/test_keys.py::test_a_late_copy_does_not_look_like_a_new_key",
    ),
    Mutant(
        "keys-not-in-checkpoints",
        "39: a node that starts from a checkpoint has forgotten the keys",
        "system/keys.py:restored",
        "return table",
        "return cls()",
        hunt="service",
    ),
    Mutant(
        "key-takes-another-value",
        "39: a call with a used key gets the result of another value",
        "system/keys.py:take",
        "entry.value != record.checksum",
        "False",
        hunt="service",
    ),
    Mutant(
        "new-key-for-each-attempt",
        "39: each attempt of a client has another key",
        "remote/executing.py:execute",
        "                continue\n",
        "                keyed = None\n                continue\n",
        hunt="test cluster/test_keys.py::test_a_client_goes_on_at_another_node",
    ),
    Mutant(
        "doubt-forgotten",
        "18: execute reports a refusal, although an earlier attempt may be chosen",
        "group/executing.py:end",
        "self._doubt",
        "False",
        hunt="test cluster/test_keys.py::test_a_call_that_may_have_been_executed_is_never_called_refused",
    ),
)
