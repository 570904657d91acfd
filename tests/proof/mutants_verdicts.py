"""The mutants of the verdicts on failed calls and on initial states (rules 64 and 38)."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["VERDICTS"]


VERDICTS: Final[tuple[Mutant, ...]] = (
    Mutant(
        "answers-before-the-verdict",
        "64: a node in doubt answers its callers",
        "group/applying/applier.py:_applied",
        "self.failed_calls.doubt is not None and",
        "False and",
        hunt="explore verdict",
    ),
    Mutant(
        "overruled-checkpoint-offered",
        "64: a node offers a checkpoint that a verdict has proved wrong",
        "group/life_cycle/failures.py:_missed_failure",
        "each.instance > error.instance",
        "False",
        hunt="test group/checks/test_failed_calls.py::"
        "test_an_overruled_node_keeps_no_wrong_checksum_and_offers_no_wrong_checkpoint",
    ),
    Mutant(
        "reads-before-the-verdict",
        "64: a node in doubt answers linearizable reads",
        "group/applying/applier.py:readable",
        "self.failed_calls.doubt is not None",
        "False",
        hunt="explore verdict",
    ),
    Mutant(
        "checkpoint-before-the-verdict",
        "64: a node in doubt makes checkpoints, and answers stale reads",
        "group/applying/applier.py:unproven",
        "self.failed_calls.doubt is not None",
        "False",
        hunt="explore verdict",
    ),
    Mutant(
        "events-before-the-verdict",
        "64: a node in doubt publishes events",
        "group/events/publisher.py:_publish",
        "self._applier.failed_calls.doubt is not None",
        "False",
        hunt="explore verdict",
    ),
    Mutant(
        "verdict-without-a-majority",
        "64: one node decides that a call has failed",
        "group/checks/failed_call_vote.py:_count",
        "voters.majority",
        "1",
        hunt="explore verdict",
    ),
    Mutant(
        "observers-count-for-a-verdict",
        "64: one voter and one observer decide that a call has failed",
        "group/checks/failed_call_vote.py:_count",
        "answer in round_.heard.items() if node in voters.nodes",
        "answer in round_.heard.items()",
        hunt="explore verdict",
    ),
    Mutant(
        "verdict-without-the-taker",
        "64: a majority does not wait for the node that took the call",
        "group/checks/failed_call_vote.py:_on_answer",
        "takers <= round_.heard.keys()",
        "True",
        hunt="explore verdict",
    ),
    Mutant(
        "verdict-ignores-the-state",
        "64: the same exception at another place counts as the same outcome",
        "group/checks/failed_call_vote.py:_shared",
        "own.first if differs else end",
        "end",
        hunt="explore verdict",
    ),
    Mutant(
        "verdict-not-compared",
        "64: a node that has succeeded ignores the verdict",
        "group/system/failed_calls.py:apply",
        "self.compare(verdict, instance)",
        "pass",
        hunt="explore verdict",
    ),
    Mutant(
        "second-verdict-counts",
        "64: a later verdict replaces the first one",
        "group/system/failed_calls.py:as_verdict",
        "judged <= record.first",
        "record.first",
        hunt="explore verdict",
    ),
    Mutant(
        "verdict-on-a-checked-call",
        "64: a call that has succeeded long ago fails in a replay",
        "group/system/failed_calls.py:as_verdict",
        "if end > judged",
        "if False",
        hunt="explore verdict-late",
    ),
    Mutant(
        "verdict-against-the-last-process",
        "64: a call that has succeeded before the close fails in a replay",
        "group/checks/failed_call_vote.py:_own_answer",
        "< results.tail_end",
        "< 0",
        hunt="explore verdict-late",
    ),
    Mutant(
        "doubt-outvotes-the-taker",
        "64: nodes in doubt tell their checksums",
        "group/checks/checksum_vote.py:_computed",
        "each.end <= doubt",
        "True",
        hunt="explore verdict",
    ),
    Mutant(
        "mirror-fails-alone",
        "64: a call fails only in the mirror, and its checkpoint counts",
        "group/checkpoints/mirror.py:replayed",
        "job.failures is not None",
        "False",
        hunt="test group/checks/test_failed_calls.py::test_a_mirror_must_have_the_failed_calls_of_its_node",
    ),
    Mutant(
        "restore-releases-answers",
        "64: a fetched checkpoint releases the answers of the replaced state",
        "group/applying/applier.py:restored",
        "self.withheld.discard()",
        "pass",
        hunt="explore verdict-late",
    ),
    Mutant(
        "local-error-fails-the-call",
        "64: a MemoryError becomes an outcome",
        "machine/failed_calls.py:is_local",
        "isinstance(error, _LOCAL)",
        "False",
        hunt="explore verdict",
    ),
    Mutant(
        "initial-state-not-recorded",
        "38: each node begins a group with its own arguments",
        "group/system/deploy/initial.py:_takes_arguments",
        "> 1",
        "> 99",
        hunt="service",
    ),
    Mutant(
        "initial-state-not-compared",
        "38: a replay with other arguments changes an acknowledged write",
        "group/system/failed_calls.py:compare",
        "raise OtherInitial(why, instance)",
        "pass",
        hunt="test node/cluster/deploy/test_initial.py::test_other_arguments_are_refused_after_a_kill",
    ),
    Mutant(
        "initial-state-of-a-minority",
        "38: one node with other arguments stops the majority",
        "group/checks/failed_call_vote.py:_own_answer",
        "each.key",
        "each[:2]",
        hunt="test node/cluster/deploy/test_initial.py::test_the_majority_decides_and_a_checkpoint_helps_the_other_node",
    ),
)
