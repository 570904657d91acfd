"""Mutants of the background writes of the log."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["BACKGROUND"]

_TEST: Final = "test native/engine/test_background_writes.py::"

BACKGROUND: Final[tuple[Mutant, ...]] = (
    Mutant(
        "later-records-count-as-written",
        "93: the end of a write makes the records durable that arrived during it",
        "native/engine/_round.pyx:flush",
        "g.reported = g.closed",
        "g.reported = g.appended",
    ),
    Mutant(
        "engine-does-not-await-its-thread",
        "93: a write that hangs counts as durable once the engine asks for its end",
        "native/log/_log_thread.pyx:_await_end",
        "while t.has_write:",
        "while False:",
        hunt="test native/log/test_hung_disk.py::test_no_write_is_acknowledged_while_the_disks_hang",
    ),
    Mutant(
        "rotation-overtakes-a-write",
        "93: the log changes its segment while a write is in flight",
        "native/log/_log_writer.pyx:store_rotate",
        "if store_finish(s):",
        "if s.failed:",
    ),
    Mutant(
        "failed-background-write-ignored",
        "93: a background write that has failed counts as durable",
        "native/log/_log_writer.pyx:store_finish",
        "w.error",
        "0",
        hunt=f"{_TEST}test_a_write_that_fails_ends_the_process_without_a_vote",
    ),
    Mutant(
        "hung-disk-keeps-the-lead",
        "93: a node goes on sending while its disk hangs",
        "native/engine/_round.pyx:round_awaits_write",
        "h.now - h.writing_since >= h.options.election_min or ",
        "",
    ),
    Mutant(
        "records-wait-without-a-bound",
        "93: any number of bytes wait for the next write",
        "native/engine/_round.pyx:round_awaits_write",
        " or not store_may_start(h.store)",
        "",
        hunt=f"{_TEST}test_the_records_that_wait_for_a_write_have_a_bound",
    ),
    Mutant(
        "rounds-hide-a-hung-write",
        "93: the health checks see the rounds, and not the write",
        "native/engine/_round.pyx:round_end",
        "if not h.writing_since:",
        "if True:",
        hunt=f"{_TEST}test_the_health_checks_count_from_the_start_of_a_write",
    ),
    Mutant(
        "write-in-flight-is-read",
        "93: the scrub and the archive may read a write that is in flight",
        "native/engine/_round.pyx:fill_node",
        "h.store.writer.durable % h.store.writer.segment_size",
        "h.store.writer.offset",
        hunt=f"{_TEST}test_the_durable_end_of_the_log_leaves_out_a_write_in_flight",
    ),
    Mutant(
        "state-ahead-of-its-log",
        "93: a state with marks gets a value that its log lacks",
        "native/engine/_chosen_cache.pyx:may_deliver",
        "g.has_marks",
        "False",
        hunt=f"{_TEST}test_a_state_with_marks_gets_a_value_only_after_its_own_log",
    ),
    Mutant(
        "elections-ignore-slow-disks",
        "liveness: candidates give up while the promises are being written",
        "native/protocol/_election.pyx:election_disk_time",
        "4 * min(",
        "0 * min(",
        hunt=f"{_TEST}test_an_election_ends_although_each_write_takes_about_an_election_timeout",
    ),
    Mutant(
        "stop-skips-the-seal",
        "93: a node that stops during a write does not seal its log",
        "native/engine/_round.pyx:round_steps",
        "        if h.writing_since:\n            round_write(h)\n",
        "",
        hunt=f"{_TEST}test_a_node_that_stops_during_a_write_seals_its_log",
    ),
)
