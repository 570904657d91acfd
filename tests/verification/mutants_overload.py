"""Mutants of rules 88 and 91: slices, deadlines and admission control."""

from __future__ import annotations

from typing import Final

from verification.mutant import Mutant

_SPLIT: Final = "test group/calls/test_split_batches.py::"
_QUEUE: Final = "test group/calls/test_admission_queue.py::"

OVERLOAD: Final[tuple[Mutant, ...]] = (
    Mutant(
        "batch-without-a-slice",
        "88: a batch holds the leader until its end",
        "typed/write_sets/_write_set_loop.pyx:_fill",
        "min(deadline, slice_end)",
        "deadline",
        hunt=_SPLIT + "test_a_batch_holds_the_leader_for_one_slice_and_its_first_results_come_at_once",
    ),
    Mutant(
        "call-begins-after-its-deadline",
        "88: the leader runs the calls of callers that have gone",
        "typed/write_sets/_write_set_loop.pyx:_fill",
        "now < deadline",
        "now < deadline + 10**10",
        hunt=_SPLIT + "test_no_call_begins_after_its_deadline",
    ),
    Mutant(
        "rest-forgets-its-doubt",
        "88: a node refuses a call with a key that an earlier attempt may run",
        "node/calls/keyed.py:_send_keyed_rest",
        "call.retry.inherit_doubt(before.retry)",
        "pass",
        hunt=_SPLIT + "test_a_rest_with_keys_keeps_its_expiry_and_its_doubt",
    ),
    Mutant(
        "client-rest-forgets-its-doubt",
        "88: a client refuses a call with a key that an earlier attempt may run",
        "remote/client/write_attempts.py:for_rest",
        "rest.retry.inherit_doubt(self.retry)",
        "pass",
        hunt=_SPLIT + "test_a_rest_with_keys_keeps_the_doubt_of_its_client",
    ),
    Mutant(
        "node-hides-its-doubt",
        "88: a node tells its client only of its last attempt",
        "node/calls/keyed.py:_record_outcomes",
        "in_doubt(not_run_in_time())",
        "NotRun()",
        hunt=_SPLIT + "test_a_rest_with_keys_keeps_its_expiry_and_its_doubt",
    ),
    Mutant(
        "timer-takes-the-whole-write-set",
        "88: each page of a timer lets only one request pass",
        "typed/write_sets/_write_set_loop.pyx:_fill",
        "self._timers_ns >= WRITE_SET_NS",
        "False",
        hunt=_SPLIT + "test_a_timer_with_a_backlog_gets_half_of_the_time",
    ),
    Mutant(
        "hopeless-call-retried",
        "91: Overloaded comes only at the deadline",
        "node/calls/proposing.py:_back_off_or_raise",
        " or is_hopeless(error)",
        "",
        hunt=_QUEUE + "test_the_hopeless_part_of_a_burst_is_refused_at_half_time",
    ),
    Mutant(
        "call-leaves-at-its-deadline",
        "91: each call reaches the leader too late for its answer",
        "group/calls/admission_queue.py:_release",
        "now < reserve",
        "now < 0",
        hunt=_QUEUE + "test_goodput_stays_and_refusals_come_early",
    ),
    Mutant(
        "pause-counts-as-load",
        "91: calls are refused because of an election",
        "group/calls/admission_queue.py:_measure",
        "sorted(self._samples)[:-1]",
        "sorted(self._samples)",
        hunt=_QUEUE + "test_an_election_does_not_count_as_the_cost_of_calls",
    ),
    Mutant(
        "old-cost-refuses",
        "91: quick calls are refused because earlier ones were slow",
        "group/calls/admission_queue.py:_refusal",
        "2 * self._longest_wait_ns",
        "10**18",
        hunt=_QUEUE + "test_slow_calls_do_not_fail_the_quick_ones_behind_them",
    ),
    Mutant(
        "load-refuses-a-rest",
        "91: the rest of a batch counts as a new call",
        "node/calls/proposing.py:propose",
        "self._has_begun or self.retry.doubt",
        "self.retry.doubt",
        hunt=_QUEUE + "test_load_refuses_no_lease_no_record_and_no_rest",
    ),
    Mutant(
        "lease-waits-at-its-node",
        "91: load refuses the renewal of a lock",
        "group/calls/proposals.py:_is_urgent",
        "call.startswith(self._urgent)",
        "False",
        hunt=_QUEUE + "test_load_refuses_no_lease_no_record_and_no_rest",
    ),
    Mutant(
        "lease-waits-at-the-leader",
        "91: the renewal of a lock waits behind a burst",
        "typed/write_sets/write_set_maker.py:_sort_backlog",
        " or _may_overtake(request, urgent)",
        "",
        hunt=_QUEUE + "test_a_lease_overtakes_what_has_reached_the_leader_before_its_cost_was_known",
    ),
    Mutant(
        "lease-waits-in-the-engine",
        "91: the renewal of a lock waits behind large requests that Python has not got yet",
        "native/protocol/_requests.pyx:requests_give",
        "r.given.values < FEW_VALUES",
        "False",
        hunt=_QUEUE + "test_a_lease_overtakes_large_calls_that_wait_in_the_engine",
    ),
    Mutant(
        "lease-waits-in-its-socket",
        "91: the large calls of a client fill its connection",
        "remote/client/link.py",
        "not self._has_capacity(name):",
        "False:",
        hunt=_QUEUE + "test_the_large_calls_of_a_client_do_not_fill_its_connection",
    ),
    Mutant(
        "burst-stays-at-the-leader",
        "91: the calls of all nodes wait behind the burst of one",
        "typed/write_sets/write_set_maker.py:_sort_backlog",
        "> proposals.max_wait / 2",
        "< 0",
        hunt=_QUEUE + "test_the_leader_returns_a_burst_that_came_before_its_cost_was_known",
    ),
    Mutant(
        "wait-for-priority-restarts-under-load",
        "27: a leader never hands over, because two members of higher priority take turns at knowing the most",
        "native/protocol/_leadership.pyx:leadership_tick",
        "if r.prefer != 0 and leadership_fit(",
        "if False and leadership_fit(",
        hunt="test native/protocol/test_leadership_handover.py::"
        "test_the_wait_goes_on_while_two_nodes_of_higher_priority_take_turns_at_knowing_the_most",
    ),
    Mutant(
        "one-group-takes-the-window-of-a-client",
        "91: the large writes of one group hold back those of the client's other groups",
        "remote/client/link.py:_has_capacity",
        "self._window_bytes.get(group, 0) * len(self._window_bytes)",
        "sum(self._window_bytes.values())",
        hunt=_QUEUE + "test_the_large_writes_of_one_group_leave_room_for_another",
    ),
)
