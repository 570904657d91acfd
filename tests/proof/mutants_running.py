"""Mutants of running nodes: their checks, how promptly they answer, and bugs that only large clusters or long runs show."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["RUNNING"]

RUNNING: Final[tuple[Mutant, ...]] = (
    Mutant(
        "writes-wait-for-a-hanging-checkpoint",
        "liveness: new values wait for a checkpoint that makes no progress",
        "checkpoints/manager.py:_tell_engine",
        "stalls = self.stalls",
        "stalls = False",
        hunt="test testing/test_campaign.py::test_a_checkpoint_that_hangs_holds_up_no_writes",
    ),
    Mutant(
        "scrub-looks-away",
        "repair: the scrub reads a damaged segment and does nothing about it",
        "checkpoints/scrub.py:_read_log",
        "self._on_damaged_segment(number, error)",
        "pass",
    ),
    Mutant(
        "damaged-segment-kept",
        "repair: the log keeps a damaged segment for other nodes",
        "engine/_prune.pyx:prune_base",
        "    if not _over_budget(h) and not _damaged(h) and not h.disk_full:\n",
        "    if not _over_budget(h) and not h.disk_full:\n",
        1500,
    ),
    Mutant(
        "compared-at-another-instance",
        "19: the chain checksums of two different instances are compared",
        "group/divergence.py:_on_question",
        "self._ask_engine(question.instance,",
        "self._ask_engine(max(question.instance - 1, 0),",
    ),
    # -- more than three voters, and counters that have grown for years
    Mutant(
        "last-report-wins",
        "4: the candidate proposes the value that was reported last, instead of the one with the highest ballot",
        "protocol/_election.pyx:election_promise_value",
        "    if ballot_compare(&body.accepted, &s.report_ballot) > 0:\n",
        "    if True:\n",
        hunt="test protocol/test_reports.py::test_a_new_master_proposes_the_highest_ballot_of_all_reports",
    ),
    Mutant(
        "ring-of-proposals-not-emptied",
        "liveness: a master takes only the first 65,536 proposals of another node",
        "protocol/_proposer.pyx:_take",
        "                o.bits[(i % CHUNK_WINDOW) // 64] &= ~(<uint64_t>1 << (i % 64))\n",
        "                pass\n",
        hunt="test protocol/test_first_numbers.py::test_a_master_takes_more_than_65536_chunks_of_a_node",
    ),
    Mutant(
        "segment-number-cut-off",
        "14: a log with more than 2^32 segments counts as damaged (a real bug, found by this test)",
        "log/_recovery.pyx:_note",
        "    cdef uint64_t oldest = segment >> 32 << 32 | write.oldest\n",
        "    cdef uint64_t oldest = write.oldest\n",
        hunt="test log/test_first_numbers.py::test_a_log_does_not_depend_on_its_first_numbers",
    ),
    Mutant(
        "never-leads-after-a-full-disk",
        "liveness: a node whose disk was full never leads again",
        "engine/_round.pyx:watch_disk",
        "        queues_log(&h.queues, 40, text)\n        groups_stand(h)\n",
        "        queues_log(&h.queues, 40, text)\n",
    ),
    Mutant(
        "ends-when-python-is-stuck",
        "liveness: a node ends its process when its Python side is stuck",
        "engine/_round.pyx:watch_python",
        "text)\n    groups_stand(h)\n",
        'text)\n    h.hooks.fatal(h, "the Python side is stuck", 0)\n',
    ),
    Mutant(
        "every-fiftieth-proposal-waits",
        "liveness: one in fifty Accepts is sent only when it is due to be sent again",
        "protocol/_proposer.pyx:_propose",
        "    _send_accept(r, s, _acceptors(r, r.next_instance))\n",
        "    if r.next_instance % 50:\n        _send_accept(r, s, _acceptors(r, r.next_instance))\n",
    ),
    Mutant(
        "read-wakes-nobody",
        "liveness: a read does not wake the native thread, which sees it only at its next timer or frame",
        "engine/_queues.pyx:queues_order",
        "    handed_over(d)\n",
        "    unlock(d)\n",
    ),
    # -- chosen by a reader who did not know the tests
    Mutant(
        "late-refusal-waits",
        "liveness: a proposal that the old master refuses after a hand-over is not sent to the new one",
        "protocol/_proposer.pyx:proposer_forward_refused",
        "            if seq < r.pending_scan:\n                r.pending_scan = seq\n",
        "",
    ),
    Mutant(
        "trouble-overrides-priority-0",
        "liveness: a node with priority 0 may lead as soon as its checkpoints fail",
        "engine/_orders.pyx:_for_group",
        "min(h.options.priority, 1) if o.node",
        "1 if o.node",
        hunt="test cluster/test_mastership.py::test_a_node_of_priority_0_never_leads",
    ),
    Mutant(
        "doubt-for-ever",
        "repair: after one failed read of a checkpoint, a node makes no more checkpoints",
        "checkpoints/kept.py:read_again",
        "        self.doubted.remove(instance)\n",
        "        if error is not None or reading.result() is None:\n            self.doubted.remove(instance)\n",
        hunt="test checkpoints/test_scrub.py::test_a_checkpoint_is_kept_after_one_failed_read",
    ),
    Mutant(
        "silence-counted-again",
        "liveness: each pause of a long log write excuses the master's silence since the beginning of the write",
        "engine/_alive.pyx:long_write_pause",
        "now - max(h.now, h.paused_at)",
        "now - h.now",
        hunt="test cluster/test_large_values.py::test_time_without_listening_counts_once_during_a_long_write",
    ),
    Mutant(
        "result-before-its-caller",
        "liveness: the result of a session record is lost if it arrives before the call has returned",
        "group/proposals.py:hand_over",
        "            self.waiting[seq] = entry, deadline, begun\n",
        "        self.waiting[seq] = entry, deadline, begun\n",
        hunt="test group/test_group.py::test_a_result_that_arrives_during_the_call_is_not_lost",
    ),
    Mutant(
        "lease-as-long-as-any-grant",
        "21: with five voters, the lease lasts as long as its longest grant, and not as long as those of a majority",
        "protocol/_mastership.pyx:mastership_lease",
        "r.granted_until[k] >= until",
        "r.granted_until[k] > r.now",
        hunt="test protocol/test_mastership.py::test_a_lease_lasts_as_long_as_a_quorum_has_granted_it",
    ),
    Mutant(
        "lease-off-is-not-told",
        "21: a master still reads under its lease after the cluster has switched leases off",
        "engine/_effects.pyx:execute_effects",
        "(g.replica.members.lease or g.leased)",
        "g.replica.members.lease",
        hunt="test cluster/test_leases_over_changes.py::test_nobody_reads_old_data_under_a_lease_after_a_change",
    ),
    Mutant(
        "round-cut-off",
        "1: above round 2^32, a candidate promises a lower ballot than it has promised before",
        "protocol/_election.pyx:_own_ballot",
        "uint64_t round)",
        "uint32_t round)",
        hunt="test protocol/test_first_numbers.py::test_a_cluster_does_not_depend_on_its_first_numbers",
    ),
    Mutant(
        "parts-not-in-checkpoints",
        "36: a node that starts from a checkpoint lacks the parts of large values",
        "system/parts.py:restored",
        'waiting.put(index, take(size) if size else b"")',
        "take(size)",
    ),
    Mutant(
        "parts-of-two-values-joined",
        "36: a value is joined from the parts of an earlier process",
        "system/parts.py:join",
        "waiting is None or waiting.number != number:",
        "waiting is None:",
        hunt="test group/test_large_values.py::test_parts_of_an_earlier_process_are_not_mixed_in",
    ),
)
