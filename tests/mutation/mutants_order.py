"""The mutants of a caller's order and identity: cancelled writes, and the copies of a process (rules 97 and 98)."""

from typing import Final

from mutation.mutant import Mutant

_CANCELLED: Final = "test group/calls/test_cancelled_writes.py::"
_COPIED: Final = "test remote/client/test_copied_clients.py::"

ORDER: Final = (
    Mutant(
        "write-passes-a-cancelled-one",
        "97: a write does not wait for a cancelled one",
        "group/calls/retry.py:results",
        "await self._wait_for_cancelled(self._numbers)",
        "pass",
        hunt=_CANCELLED + "test_a_cancelled_write_never_follows_a_later_one",
    ),
    Mutant(
        "cancelled-write-given-up-in-doubt",
        "97: a cancelled write ends, although an attempt may still be applied",
        "group/calls/retry.py:_begin_attempt",
        "if self._numbers is None:",
        "if self._numbers is None or has_cancelled(self.completions):",
        hunt="test group/calls/test_retry_loop.py::test_a_cancelled_call_is_repeated_only_in_doubt",
    ),
    Mutant(
        "write-outlives-its-lease",
        "52: the cancelled write of a former holder is repeated under the next one",
        "group/calls/retry.py:_begin_attempt",
        "self._drop(list(map(_has_lost_lease, self.completions)))",
        "pass",
        hunt="test recipes/test_late_writes.py::test_the_write_of_a_stopped_job_is_not_repeated",
    ),
    Mutant(
        "first-attempt-passes-a-cancelled-write",
        "97: the compiled first attempt of a client does not wait for a cancelled write",
        "remote/client/_attempts.pyx",
        " or numbers.has_cancelled(scope)",
        "",
        hunt=_CANCELLED + "test_a_write_that_is_cancelled_while_it_waits_is_never_sent",
    ),
    Mutant(
        "interrupted-write-is-not-cancelled",
        "97: a thread's next write does not wait for the one that Ctrl-C has interrupted",
        "api/waiting.py",
        "isinstance(done, ThreadAnswer) and not done.done()",
        "False",
        hunt=_CANCELLED + "test_a_write_that_is_interrupted_before_its_thread_waits_is_cancelled",
    ),
    Mutant(
        "a-finished-wait-refuses-its-calls",
        "97: a write that has waited for a cancelled one is refused, although it was sent",
        "group/calls/deadlines.py",
        "first <= now and not batch.done():",
        "first <= now:",
        hunt=_CANCELLED + "test_a_write_whose_turn_comes_at_its_deadline_is_not_both_refused_and_applied",
    ),
    Mutant(
        "lock-waits-for-a-cancelled-write",
        "97: a cancelled write holds up the commands of a lock",
        "group/calls/retry.py:_wait_for_cancelled",
        'commands_in("_paxos_unordered", self.owners())',
        "()",
        hunt=_CANCELLED + "test_reads_other_groups_abandon_and_locks_do_not_wait",
    ),
    Mutant(
        "release-passes-a-cancelled-write",
        "97: a lock passes on before the cancelled write of its holder",
        "group/calls/retry.py:_wait_for_cancelled",
        '"_paxos_unordered"',
        '"_paxos_urgent"',
        hunt="test recipes/test_late_writes.py::test_a_lock_passes_on_only_after_the_cancelled_writes_of_its_holder",
    ),
    Mutant(
        "cancelled-call-keeps-its-turn",
        "91: a cancelled call waits in the queue, and runs",
        "group/calls/admission_queue.py:_reason_to_drop",
        "if chunk.is_cancelled():",
        "if False:",
        hunt=_CANCELLED + "test_callers_that_cancel_and_retry_do_not_keep_a_group_overloaded",
    ),
    Mutant(
        "queue-serves-callers-that-are-about-to-cancel",
        "91: new calls stay behind the old ones, although callers give up in the queue",
        "group/calls/admission_queue.py:add",
        "self._new.appendleft(chunk)",
        "self._new.append(chunk)",
        hunt=_CANCELLED + "test_callers_that_cancel_and_retry_do_not_keep_a_group_overloaded",
    ),
    Mutant(
        "client-withdraws-nothing",
        "91: a node runs the queued calls that the callers of a client have cancelled",
        "remote/server/handlers.py:_ping",
        "attempt.is_withdrawn = True",
        "pass",
        hunt=_CANCELLED + "test_callers_that_cancel_and_retry_do_not_keep_a_group_overloaded",
    ),
    Mutant(
        "idle-copies-share-an-id",
        "98: a client keeps its id after a long pause",
        "group/calls/_caller.pyx:part_from_copies",
        "pause >= IDLE_SECONDS",
        "False",
        hunt=_COPIED + "test_each_copy_of_an_old_snapshot_has_its_own_writes",
    ),
    Mutant(
        "young-copies-share-a-number",
        "98: a client goes on with the next number after a short pause",
        "group/calls/_caller.pyx:part_from_copies",
        "series.next + skipped",
        "series.next",
        hunt=_COPIED + "test_no_copy_of_a_young_snapshot_gets_the_result_of_another",
    ),
    Mutant(
        "connected-copies-share-an-id",
        "98: a client keeps its id on a new connection",
        "group/calls/_caller.pyx:retire",
        "self.series = None",
        "pass",
        hunt=_COPIED + "test_each_copy_that_has_connected_again_has_its_own_writes",
    ),
)
