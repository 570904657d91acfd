"""Mutants of the writes of clients."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["CLIENTS"]

CLIENTS: Final[tuple[Mutant, ...]] = (
    Mutant(
        "client-renames-a-batch",
        "39: each attempt of a client's batch has a new number",
        "client/attempts.py:name",
        "if self._ticket is None:",
        "if True:",
        hunt="test client/test_batches.py::test_all_attempts_have_one_name_and_one_expiry",
    ),
    Mutant(
        "client-moves-an-expiry",
        "39: each attempt of a client has a new expiry",
        "client/attempts.py:failed",
        "        else:\n",
        "        else:\n            self.expiry = None\n",
        hunt="test client/test_batches.py::test_all_attempts_have_one_name_and_one_expiry",
    ),
    Mutant(
        "client-renews-in-doubt",
        "39: a batch that may have been applied begins again",
        "client/attempts.py:_may_renew",
        "not self.retry.doubt and ",
        "",
        hunt="test client/test_batches.py::test_a_call_in_doubt_gets_no_new_expiry",
    ),
    Mutant(
        "client-forgets-its-doubt",
        "39: the refusal of the last attempt stands for all attempts of a client",
        "client/writes.py:_settle",
        "retry.for_caller(outcome)",
        "outcome",
        hunt="test client/test_batches.py::test_a_key_without_an_outcome_is_sent_again",
    ),
    Mutant(
        "client-outlasts-abandoned-key",
        "39: a client's call with a key expires after the lifetime of keys",
        "client/attempts.py:choose_expiry",
        "min(expiry, limits.key_expiry)",
        "expiry",
        hunt="test client/test_batches.py::test_a_call_with_a_key_expires_within_the_lifetime",
    ),
    Mutant(
        "client-shifts-results",
        "39: a client takes the results of an earlier attempt for those of a shorter one",
        "client/writes.py:_execute",
        "earlier[len(values)] = others",
        "earlier[len(values)] = list(range(len(others)))",
        hunt="test client/test_batches.py::test_a_value_that_the_next_node_refuses_does_not_shift_the_results",
    ),
    Mutant(
        "client-holds-the-watermark",
        "39: a cancelled batch of a client stays open for ever",
        "client/writes.py:_execute",
        "    finally:\n",
        "    except ZeroDivisionError:\n        pass\n    else:\n",
        hunt="test client/test_batches.py::test_a_cancelled_batch_frees_the_watermark",
    ),
    Mutant(
        "any-expiry-of-a-client",
        "39: a client can make the group keep a caller for ever",
        "server/answering.py:_allowed",
        " <= latest.lifetime_start + FURTHEST",
        "",
        hunt="test client/test_batches.py::test_a_node_refuses_an_expiry_that_is_far_away",
    ),
    Mutant(
        "unexpected-error-is-a-refusal",
        "39: a client takes an unexpected error of its node for a refusal",
        "client/link.py:end",
        "(OutcomeUnknown if self.changes else NotAvailable)",
        "NotAvailable",
        hunt="test client/test_batches.py::test_an_unexpected_error_of_the_node_tells_the_outcome",
    ),
    Mutant(
        "limits-of-an-earlier-cluster",
        "47: a new write uses the steady time of the cluster that the client has left",
        "client/attempts.py:_is_current",
        " or heard.moves != link.cluster_identity.moves",
        "",
        hunt="test client/test_batches.py::test_the_limits_of_a_cluster_are_not_used_in_a_restored_one",
    ),
    Mutant(
        "new-id-at-the-next-node",
        "39: a client takes a new id when it repeats a batch",
        "client/attempts.py:failed",
        "        else:\n",
        "        else:\n            self.close()\n            self.link.numbers = type(self.link.numbers)()\n",
        hunt="clients",
    ),
    Mutant(
        "node-renews-an-expiry",
        "39: a node counts the expiry of a late request from its arrival",
        "server/answering.py:_allowed",
        "Expiry(latest.lifetime_start, expires)",
        "Expiry(latest.lifetime_start, latest.lifetime_start + 10**10)",
        hunt="clients",
    ),
    Mutant(
        "lost-write-is-refused",
        "39: a write whose connection breaks is called not executed",
        "client/link.py:lost",
        "OutcomeUnknown if call.changes else NotAvailable",
        "NotAvailable",
        hunt="clients",
    ),
    Mutant(
        "unanswered-write-is-refused",
        "39: a write without an answer in time is called not executed",
        "client/link.py:_end_late_calls",
        "OutcomeUnknown if call.changes else NotAvailable",
        "NotAvailable",
        hunt="clients",
    ),
    Mutant(
        "client-repeats-a-proposal",
        "39: a client sends a proposal again after its connection has broken",
        "client/link.py:lost",
        "if call.changes or self.closed",
        "if self.closed",
        hunt="clients",
    ),
    Mutant(
        "client-resends-an-unknown-outcome",
        "39: a client sends a proposal to the next node after an unknown outcome",
        "client/link.py:answered",
        "NodeClosed | NotAvailable)",
        "NodeClosed | NotAvailable | OutcomeUnknown)",
        hunt="test client/test_client.py::test_a_proposal_whose_outcome_the_node_does_not_know_is_not_repeated",
    ),
    Mutant(
        "client-waits-for-a-lost-reply",
        "liveness: a call whose reply is lost never ends",
        "client/link.py:_end_late_calls",
        "if now > call.until and wire.is_late(call, now)]",
        "if False]",
        hunt="clients",
    ),
)
