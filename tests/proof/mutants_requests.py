"""Mutants of rules 87 and 78: requests, their receipts, and a busy leader."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

REQUESTS: Final[tuple[Mutant, ...]] = (
    Mutant(
        "receipt-of-an-old-ballot",
        "87: a commit is proposed although the leader has refused its request",
        "native/protocol/_requests.pyx:requests_admit_commit",
        "receipt.round != r.ballot.round",
        "receipt.round > r.ballot.round",
        hunt="test native/engine/test_requests.py::test_a_receipt_counts_only_under_its_ballot",
    ),
    Mutant(
        "answered-request-refused",
        "87: a leader refuses a request whose receipt it has proposed",
        "native/protocol/_proposer.pyx:_propose_batch",
        "head.machine == COMMITS_ID",
        "head.machine == REQUEST_ID",
        hunt="test native/engine/test_requests.py::test_a_request_is_not_refused_after_its_receipt_was_proposed",
    ),
    Mutant(
        "receipt-of-another-origin",
        "87: a receipt ends the request of another node with the same number",
        "native/protocol/_requests.pyx:_forget",
        "_head(c).incarnation_tag == head.incarnation_tag",
        "True or _head(c).seq == head.seq",
        hunt="test native/engine/test_requests.py::test_a_leader_that_goes_leaves_no_outcome_unknown",
    ),
    Mutant(
        "given-request-counts-as-queued",
        "87: a request that Python has got expires as not executed",
        "native/protocol/_requests.pyx:requests_give",
        "p.state = CHUNK_PROPOSED",
        "p.state = CHUNK_QUEUED",
        hunt="test native/engine/test_requests.py::test_only_a_request_that_python_has_got_expires_as_unknown",
    ),
    Mutant(
        "forward-brings-a-commit",
        "87: the leader proposes a commit of another node",
        "native/protocol/_proposer.pyx:_may_be_forwarded",
        "return head.machine != COMMITS_ID",
        "return True",
        hunt="test native/protocol/test_proposer.py::test_a_forward_brings_no_commit_and_no_malformed_request",
    ),
    Mutant(
        "list-of-requests-loses-its-tail",
        "87: an answer out of order loses the older requests",
        "native/protocol/_requests.pyx:_remove",
        "chunks.tail = before",
        "chunks.tail = NULL",
        hunt="test native/engine/test_requests.py::test_python_gets_requests_only_within_its_credit",
    ),
    Mutant(
        "requests-without-a-limit",
        "87: waiting requests do not count for the leader's queue",
        "native/protocol/_proposer.pyx:proposer_forwarded",
        "r.queue_bytes + r.requests.bytes",
        "r.queue_bytes",
        hunt="test native/engine/test_requests.py::test_limits_refuse_requests_but_no_commits",
    ),
    Mutant(
        "bypassing-request-given-twice",
        "87: the engine gives Python a request that Python already has",
        "native/protocol/_requests.pyx:requests_note_given",
        "r.ballot.round != round",
        "r.ballot.round == round",
        hunt="test native/engine/test_requests.py::test_a_lone_request_of_the_leader_bypasses_the_engine",
    ),
    Mutant(
        "own-command-causes-a-hand-over",
        "78: a leader asks for relief while it runs a command of the group",
        "native/protocol/_requests.pyx:requests_watch",
        " or r.python_works",
        "",
        hunt="test native/engine/test_requests.py::test_the_own_work_of_a_group_is_no_reason_to_hand_over",
    ),
    Mutant(
        "late-offer-is-taken",
        "78: a leader hands over although it is no longer busy",
        "native/protocol/_requests.pyx:requests_relieve",
        "r.wants_relief and ",
        "",
        hunt="test native/engine/test_requests.py::test_the_own_work_of_a_group_is_no_reason_to_hand_over",
    ),
    Mutant(
        "relieved-leader-not-spared",
        "78: a busy node with a high priority gets its group back at once",
        "native/protocol/_requests.pyx:requests_relieve",
        "r.now + SPARED_NS",
        "SPARED_NS",
        hunt="test native/engine/test_requests.py::test_priorities_spare_a_relieved_leader_for_a_minute",
    ),
    Mutant(
        "blocked-voter-offers-relief",
        "78: a voter offers to take over although its thread was blocked just now",
        "group/members/relief.py:answer",
        " and now >= self._declines_until",
        "",
        hunt="test native/engine/test_busy_leader.py::test_only_a_free_and_able_node_offers_relief",
    ),
    Mutant(
        "commands-look-like-other-work",
        "78: the engine does not learn that the group's own command runs",
        "typed/commits/committer.py:_commit",
        "set_working(True)",
        "set_working(False)",
        hunt="test native/engine/test_busy_leader.py::test_a_slow_command_keeps_its_leader_even_beyond_stuck_limit",
    ),
)
