"""Bugs in the choice of the code that runs a call."""

from __future__ import annotations

from proof.mutant import Mutant

_TEST = "test typed/releases/test_deployments.py::test_"
_REFUSED = "test node/cluster/deploy/test_refused_switches.py::test_"
_SERVES = _REFUSED + "the_group_serves_with_its_old_code_until_the_operator_repeats"
_RECIPES = "test recipes/test_recipe_versions.py::test_"

DEPLOYMENTS = (
    Mutant(
        "value-proposed-without-code",
        "38: a node proposes values that no running code can apply",
        "node/cluster/deploy/schema_guard.py:update",
        "is_stuck or group.kind in self.lacking",
        "False",
        hunt=_TEST + "calls_wait_until_all_members_have_the_new_code",
    ),
    Mutant(
        "opens-beside-old-code",
        "38: a node without a frozen copy takes part in a rolling deployment",
        "node/cluster/deploy/deployment.py:_check_others",
        "report.serves.get(kind) == version",
        "False",
        hunt=_TEST + "a_node_without_a_copy_does_not_open_beside_the_old_code",
    ),
    Mutant(
        "rollback-not-stored",
        "38: a rollback succeeds although a node will refuse the previous build",
        "node/cluster/deploy/schema_guard.py:stored_versions",
        "self.unwritten",
        "False",
        hunt=_TEST + "a_rollback_waits_for_the_file_by_which_open_judges_the_previous_build",
    ),
    Mutant(
        "rollback-undone-by-itself",
        "38: auto_upgrade brings withdrawn code back",
        "group/system/version_table.py:possible",
        "code == self.schemas.withdrawn.get(kind)",
        "False",
        hunt=_TEST + "a_rollback_names_absent_nodes_and_nothing_repeats_or_undoes_it",
    ),
    Mutant(
        "silent-group-upgraded",
        "38: an upgrade goes on without the trial of a group",
        "node/cluster/deploy/trials.py:_try_groups",
        "if silent:",
        "if False:",
        hunt=_REFUSED + "each_group_has_its_trial_at_one_of_its_nodes",
    ),
    Mutant(
        "awaited-kind-not-withdrawn",
        "38: auto_upgrade finishes a release that was rolled back",
        "group/system/version_table.py:roll_back",
        " | old.awaited()",
        "",
        hunt=_REFUSED + "a_rollback_also_withdraws_the_kinds_that_await_their_upgrade",
    ),
    Mutant(
        "host-error-refuses-a-switch",
        "38: a leader without memory keeps its group at the old code",
        "typed/commits/committer.py:_switching",
        "except (TypeError, ValueHeld)",
        "except Exception",
        hunt=_REFUSED + "an_error_of_the_host_only_delays_the_switch",
    ),
    Mutant(
        "restart-repeats-a-switch",
        "38: a node that starts from a checkpoint forgets that its group has refused a switch",
        "group/system/agreed.py:restore",
        "saved.position or Position()",
        "replace(saved.position or Position(), refused=0)",
        hunt=_SERVES,
    ),
    Mutant(
        "refused-switch-not-reported",
        "38: an upgrade succeeds although a group has kept its code",
        "node/cluster/deploy/trials.py:_has_switched",
        "group.agreed.typed.position.version",
        "group.agreed.goal",
        hunt=_SERVES,
    ),
    Mutant(
        "url-loses-its-class",
        "38: a URL has another class after a restart",
        "typed/codec/leaves.py:_url",
        "return wrapper",
        "return url",
        hunt="test typed/codec/test_urls.py::test_a_url_keeps_its_class",
    ),
)
