"""The mutants of the verdicts on failed calls (rule 64)."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["VERDICTS"]

VERDICTS: Final[tuple[Mutant, ...]] = (
    Mutant(
        "answers-before-the-verdict",
        "64: a node in doubt answers its callers",
        "group/applier.py:_applied",
        "self.failed_calls.doubt is not None and",
        "False and",
        hunt="test cluster/test_failed_calls.py::test_nothing_leaves_a_node_before_the_verdict",
    ),
    Mutant(
        "overruled-checkpoint-offered",
        "64: a node offers a checkpoint that a verdict has proved wrong",
        "group/failures.py:_missed_failure",
        "each.instance > error.instance",
        "False",
        hunt="test cluster/test_failed_calls.py::test_an_overruled_node_keeps_no_wrong_checksum_and_offers_no_wrong_checkpoint",
    ),
    Mutant(
        "reads-before-the-verdict",
        "64: a node in doubt answers linearizable reads",
        "group/applier.py:readable",
        "self.failed_calls.doubt is not None",
        "False",
        hunt="test cluster/test_failed_calls.py::test_nothing_leaves_a_node_before_the_verdict",
    ),
    Mutant(
        "checkpoint-before-the-verdict",
        "64: a node in doubt makes checkpoints, and answers stale reads",
        "group/applier.py:unproven",
        "self.failed_calls.doubt is not None",
        "False",
        hunt="test cluster/test_failed_calls.py::test_nothing_leaves_a_node_before_the_verdict",
    ),
    Mutant(
        "events-before-the-verdict",
        "64: a node in doubt publishes events",
        "group/publisher.py:_publish",
        "self._applier.failed_calls.doubt is not None",
        "False",
        hunt="test cluster/test_failed_calls.py::test_nothing_leaves_a_node_before_the_verdict",
    ),
    Mutant(
        "verdict-without-a-majority",
        "64: one node decides that a call has failed",
        "group/verdicts.py:_count",
        "len(voters) // 2 + 1",
        "1",
        hunt="test cluster/test_failed_calls.py::test_a_node_that_raises_alone_stops_alone",
    ),
    Mutant(
        "verdict-without-the-taker",
        "64: a majority does not wait for the node that took the call",
        "group/verdicts.py:_on_answer",
        "takers <= round_.heard.keys()",
        "True",
        hunt="test cluster/test_failed_calls.py::test_an_acknowledged_call_stops_the_majority_that_has_raised",
    ),
    Mutant(
        "verdict-ignores-the-state",
        "64: the same exception at another place counts as the same outcome",
        "group/verdicts.py:_shared",
        "own.first if differs else end",
        "end",
        hunt="test cluster/test_failed_calls.py::test_without_a_majority_for_one_outcome_all_stop",
    ),
    Mutant(
        "verdict-not-compared",
        "64: a node that has succeeded ignores the verdict",
        "system/failed_calls.py:apply",
        "self.compare(verdict, instance)",
        "pass",
        hunt="test cluster/test_failed_calls.py::test_a_node_that_differs_from_the_verdict_stops_alone",
    ),
    Mutant(
        "second-verdict-counts",
        "64: a later verdict replaces the first one",
        "system/failed_calls.py:as_verdict",
        "judged <= record.first",
        "record.first",
        hunt="test cluster/test_failed_calls.py::test_only_the_first_verdict_on_an_instance_counts",
    ),
    Mutant(
        "verdict-on-a-checked-call",
        "64: a call that has succeeded long ago fails in a replay",
        "system/failed_calls.py:as_verdict",
        "if end > judged",
        "if False",
        hunt="test cluster/test_failed_calls.py::test_a_call_that_fails_only_in_the_replay_is_not_undone",
    ),
    Mutant(
        "verdict-against-the-last-process",
        "64: a call that has succeeded before the close fails in a replay",
        "group/verdicts.py:_own_answer",
        "< results.tail_end",
        "< 0",
        hunt="test cluster/test_failed_calls.py::test_the_last_calls_before_a_close_are_not_undone",
    ),
    Mutant(
        "doubt-outvotes-the-taker",
        "64: nodes in doubt tell their checksums",
        "group/checks.py:_computed",
        "each.end <= doubt",
        "True",
        hunt="test cluster/test_failed_calls.py::test_nodes_in_doubt_outvote_nobody_in_the_regular_comparison",
    ),
    Mutant(
        "mirror-fails-alone",
        "64: a call fails only in the mirror, and its checkpoint counts",
        "checkpoints/mirror.py:_make_checkpoint",
        "job.failures is not None",
        "False",
        hunt="test cluster/test_failed_calls.py::test_a_mirror_must_have_the_failed_calls_of_its_node",
    ),
    Mutant(
        "restore-releases-answers",
        "64: a fetched checkpoint releases the answers of the replaced state",
        "group/applier.py:restored",
        "self.withheld.discard()",
        "pass",
        hunt="test cluster/test_failed_calls.py::test_a_fetched_checkpoint_releases_no_answer_of_the_old_state",
    ),
    Mutant(
        "local-error-fails-the-call",
        "64: a MemoryError becomes an outcome",
        "machine/undeclared.py:_is_local",
        "isinstance(error, _LOCAL)",
        "False",
        hunt="test cluster/test_failed_calls.py::test_some_exceptions_stop_the_node",
    ),
)
