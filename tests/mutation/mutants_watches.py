"""Mutants of watched queries (rule 102)."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["WATCHES"]

_TEST: Final = "test typed/test_watches.py::"
_DRAWN: Final = _TEST + "test_each_last_answer_is_fresh_and_only_touched_queries_run"

WATCHES: Final[tuple[Mutant, ...]] = (
    Mutant(
        "poll-is-a-stale-read",
        "102: a poll takes any state of its node",
        "node/watches.py:poll",
        '"linearizable"',
        '"stale"',
        hunt=_TEST + "test_a_failover_to_a_lagging_node_does_not_go_back",
    ),
    Mutant(
        "touched-watch-sleeps",
        "102: a write set touches a watch, but its polls go on waiting",
        "node/watches.py:outdate",
        "if self.polls:",
        "if False:",
        hunt="reads",
    ),
    Mutant(
        "touch-between-polls-is-lost",
        "102: a watch stays current if it is touched while no poll waits",
        "node/watches.py:outdate",
        "self.is_current = False",
        "self.is_current = not self.polls",
        hunt=_TEST + "test_a_slow_reader_gets_the_newest_answer",
    ),
    Mutant(
        "range-misses-its-last-key",
        "102: a change of the highest key of a range touches no watch",
        "typed/tables/_tracker.pyx:take",
        "bisect_left(ends, (number,))",
        "bisect_left(ends, (number + 1,))",
        hunt=_DRAWN,
    ),
    Mutant(
        "watch-ignores-a-restore",
        "102: the watches go on with the rows from before a restore",
        "node/watches.py:is_valid",
        "if self.queries.is_outdated:",
        "if False:",
        hunt=_TEST + "test_a_watch_sees_a_checkpoint_that_its_node_restores",
        more=(
            (
                "group/events/publisher.py:_publish",
                "self._remove(feed)\n            return",
                "pass\n            return",
            ),
        ),
    ),
    Mutant(
        "watch-ignores-the-time",
        "102: a query that has read the time runs again only after a write",
        "node/watches.py:_tick",
        "elif watch.reads_context or ",
        "elif ",
        hunt=_TEST + "test_a_query_that_reads_the_time_changes_without_a_write",
    ),
    Mutant(
        "cut-off-node-keeps-polls",
        "102: polls go on waiting at a node that follows no leader",
        "node/watches.py:wake",
        "if not self.attached:",
        "if False:",
        hunt=_TEST + "test_a_watch_leaves_a_node_that_is_cut_off",
    ),
)
