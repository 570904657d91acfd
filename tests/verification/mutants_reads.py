"""Mutants of reads without a log write (rule 20)."""

from __future__ import annotations

from typing import Final

from verification.mutant import Mutant

__all__ = ["READING"]

READING: Final[tuple[Mutant, ...]] = (
    Mutant(
        "read-confirmed-by-a-round-of-before",
        "20: an answer to heartbeats that were sent before the read arrived confirms the read",
        "native/protocol/_read_index.pyx:read_index_begin",
        "            asked.round = r.round\n",
        "            asked.round = r.round - 1\n",
        hunt="explore read-deposed",
    ),
    Mutant(
        "read-inherits-a-round-in-flight",
        "20: a question uses the round of the question before it, which was sent before it arrived",
        "native/protocol/_read_index.pyx:_renew",
        "    asked.round = 0\n",
        "    asked.round = 0 if asked.answered else asked.round\n",
        hunt="explore read-deposed",
    ),
    Mutant(
        "read-takes-an-earlier-answer",
        "20: the answer to one question also confirms the later questions in flight",
        "group/calls/reads.py:readable",
        " and self._asked[0][1] <= token:",
        ":",
        hunt="test group/calls/test_reads.py::test_far_from_the_leader_several_questions_are_in_flight",
    ),
    Mutant(
        "read-before-the-take-over",
        "20: a leader answers reads before an instance under its own ballot is chosen",
        "native/protocol/_read_index.pyx:read_index_due",
        "    if r.role != ROLE_LEADER or not r.leader_settled or not membership_led(r):\n",
        "    if r.role != ROLE_LEADER:\n",
    ),
    Mutant(
        "read-without-a-quorum",
        "20: a leader answers reads without waiting for any confirmation",
        "native/protocol/_read_index.pyx:_answered",
        "    return is_quorum_of_all(&r.members, index, mask)\n",
        "    return True\n",
        more=(
            (
                "native/protocol/_read_index.pyx:read_index_pump",
                "        if is_quorum_of_all(&r.members, r.chosen, bit(r.self)):\n",
                "        if True:\n",
            ),
        ),
    ),
    Mutant(
        "read-confirmed-by-half",
        "20: half of the members confirm a read",
        "native/protocol/_read_index.pyx:_answered",
        "    return is_quorum_of_all(&r.members, index, mask)\n",
        "    return True\n",
        hunt="explore read-deposed",
    ),
    Mutant(
        "read-confirmed-for-who-was-deposed",
        "20: a node that has promised a higher ballot still confirms reads of the old leader",
        "_core.pyx:_receive_heartbeat",
        "        send_reject(r, index, &body.ballot)\n",
        (
            "        if body.sent_at != 0:\n"
            "            reply = <HeartbeatReply *>frame_begin(r, FRAME_HEARTBEAT_REPLY, bit(index), 0, "
            "sizeof(HeartbeatReply))\n"
            "            reply.ballot = body.ballot\n"
            "            reply.sent_at = body.sent_at\n"
            "            frame_end(r, NULL)\n"
        ),
        hunt="explore read-deposed",
    ),
    Mutant(
        "read-confirmed-under-another-ballot",
        "20: answers to heartbeats under another ballot count",
        "_core.pyx:_receive_heartbeat_reply",
        "    if r.role == ROLE_LEADER and ballot_compare(&body.ballot, &r.ballot) == 0:\n",
        "    if r.role == ROLE_LEADER:\n",
        hunt="test native/protocol/test_read_index.py::test_answers_under_another_ballot_do_not_count",
    ),
    Mutant(
        "read-confirmed-without-a-vote",
        "20: a node without a vote confirms reads",
        "_core.pyx:_answer_heartbeat",
        "    reply.sent_at = sent_at if votes(r) else 0\n",
        "    reply.sent_at = sent_at\n",
        hunt="explore read-observer",
    ),
    Mutant(
        "read-confirmed-by-who-is-not-in-force",
        "20: a new member confirms reads before its change is in force",
        "native/protocol/_read_index.pyx:_answered",
        "        if r.answered[i] >= round and r.members.since[i] <= index:\n",
        "        if r.answered[i] >= round:\n",
        hunt="explore read-replace",
    ),
    Mutant(
        "read-from-the-beginning",
        "20: a node answers a read although it has not applied enough instances",
        "native/protocol/_read_index.pyx:read_index_begin",
        "            asked.index = r.chosen\n",
        "            asked.index = 0\n",
    ),
    Mutant(
        "read-before-it-is-applied",
        "20: a node answers a read after the confirmation, without waiting until it has applied enough",
        "group/calls/_reads.pyx:answer",
        "        while self._ready and self._ready[0][1] <= self.known():\n",
        "        while self._ready:\n",
    ),
    Mutant(
        "read-joins-a-question-in-flight",
        "20: a read is answered together with a question that was sent before the read arrived",
        "group/calls/_reads.pyx:add",
        "            self._new.append(read)\n",
        "            (self._asked[0][2] if self._asked else self._new).append(read)\n",
        hunt="test group/calls/test_reads.py::test_reads_that_arrive_during_a_question_wait_for_the_next",
    ),
    Mutant(
        "read-answered-for-an-earlier-life",
        "20: an answer to a question of an earlier process of this node is accepted",
        "native/protocol/_read_index.pyx:read_index_reply",
        (
            "    if (0 < body.read.token <= r.read_token "
            "and body.read.restart_count == r.restart_count\n"
            "            and body.read.incarnation_tag == incarnation_tag_of(r.inc_lo)):\n"
        ),
        "    if 0 < body.read.token <= r.read_token:\n",
        hunt="explore read-observer",
    ),
    Mutant(
        "read-tokens-begin-again",
        "20: the questions of a group that has returned to a node get the numbers of earlier questions",
        "node/assemble.py:_build",
        "self._read_tokens",
        "itertools.count(1)",
        hunt="test node/cluster/test_group_voters.py::test_reads_are_fresh_after_a_group_has_returned",
    ),
    Mutant(
        "reads-not-asked-again",
        "20: a lost question is not asked again",
        "native/protocol/_read_index.pyx:read_index_pump",
        "        r.read_due = r.now + r.options.resend + slack(r, leader) + slack_of_voters(r)\n",
        "        r.read_due = 0x7FFFFFFFFFFFFFFF\n",
        hunt="explore read-observer",
    ),
    Mutant(
        "fresh-since-the-answer",
        "20: the age of the state counts from the answer, not from the question",
        "group/calls/_reads.pyx:answer",
        "            self.fresh_at = asked_at\n",
        "            self.fresh_at = self._engine.now()\n",
        hunt="test group/calls/test_reads.py::test_staleness_is_counted_from_when_the_question_was_sent",
    ),
    Mutant(
        "paused-read-mixes-states",
        "20: a paused read keeps the answers of an earlier state",
        "group/calls/reads.py:_resume",
        "read.progress.restart()",
        "pass",
        hunt="test group/calls/test_read_slices.py::test_a_read_begins_again_if_too_many_bytes_wait",
    ),
    Mutant(
        "paused-read-goes-back",
        "20: a paused read goes on with an older state",
        "group/calls/reads.py:_resume",
        "known < read.progress.position or ",
        "",
        hunt="test group/calls/test_reads.py::test_a_paused_read_ends_at_its_deadline_or_with_an_older_state",
    ),
    Mutant(
        "paused-read-outlasts-deadline",
        "20: a paused read goes on after its deadline",
        "group/calls/reads.py:_resume",
        "read.deadline <= self._engine.now()",
        "False",
        hunt="test group/calls/test_reads.py::test_a_paused_read_ends_at_its_deadline_or_with_an_older_state",
    ),
    Mutant(
        "paused-read-holds-nothing",
        "20: each write makes a paused read begin again",
        "group/calls/reads.py:holds_back",
        "not (chosen and read.same_state)",
        "True",
        hunt="test group/calls/test_read_slices.py::test_a_write_waits_for_one_read_many_but_not_for_the_next",
    ),
    Mutant(
        "paused-read-holds-for-ever",
        "20: a paused read holds back writes without a time limit",
        "group/calls/reads.py:holds_back",
        ">= HOLD_SECONDS * 10**9",
        "< 0",
        hunt="test group/calls/test_read_slices.py::test_a_long_read_fails_only_if_a_write_waits",
    ),
    Mutant(
        "next-read-holds-the-same-writes",
        "20: one long read after the other starves the writes",
        "group/calls/reads.py:gives_way",
        "first.instance < self._held_until",
        "False",
        hunt="test group/calls/test_read_slices.py::test_one_long_read_after_the_other_does_not_starve_the_writes",
    ),
)
