"""The mutants of dropped data (rule 90)."""

from typing import Final

from mutation.mutant import Mutant

_TEST = "test typed/releases/test_data_drops.py::test_"

DROPS: Final = (
    Mutant(
        "drop-hits-a-restored-group",
        "90: a drop deletes values that nobody has counted",
        "typed/tables/dropping.py:due_drops",
        "group <= each.last_group",
        "True",
        hunt="test cli/test_drop_data.py::test_a_group_that_is_restored_later_keeps_its_values",
    ),
    Mutant(
        "drop-after-a-deployment",
        "90: a drop deletes values that a release has written after the count",
        "typed/releases/data_drops.py:_next_record",
        "not is_current or ",
        "",
        hunt=_TEST + "a_deployment_after_the_count_refuses_the_drop",
    ),
    Mutant(
        "class-runs-before-the-drop",
        "90: a late group deletes the new values of a name",
        "typed/releases/eligibility.py:_may_reuse_dropped_name",
        "self._view.checksum not in drop.kept",
        "False",
        hunt=_TEST + "a_late_group_drops_before_the_name_is_used_again",
    ),
    Mutant(
        "class-recorded-during-the-sweep",
        "90: a new class ends the sweep, and dropped values stay stored",
        "typed/releases/eligibility.py:_send_next_request",
        " and not self._is_dropping()",
        "",
        hunt=_TEST + "a_late_group_drops_before_the_name_is_used_again",
    ),
    Mutant(
        "name-stays-dropped",
        "90: a later sweep deletes the new values of a name",
        "typed/tables/loading.py:extended_layout",
        "._replace(dropped=frozenset())",
        "",
        hunt="test typed/tables/test_dropping.py::test_a_dropped_name_is_free_for_another_type",
    ),
)
