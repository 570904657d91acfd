"""Which failures are repeated, and what the caller is told (rule 18)."""

import math

import pytest

from paxos import errors
from paxos.errors import NotAvailable, OutcomeUnknown
from paxos.group.tasks.retry import Retry

#: The error of an attempt, whether it is repeated, and whether it still holds if an earlier attempt may have been executed.
TABLE = [
    (NotAvailable, True, False),
    (errors.Overloaded, True, False),
    (errors.DiskFull, True, False),
    (OutcomeUnknown, True, True),
    (errors.NodeClosed, False, False),
    (errors.UnknownGroup, False, False),
    (errors.InvalidValue, False, False),
    (errors.VersionRefused, False, False),
    (errors.AccessDenied, False, False),
    (TypeError, False, False),
    (errors.Fenced, False, True),
    (errors.KeyReused, False, True),
    (errors.ResultNotKept, False, True),
]


@pytest.mark.parametrize(("error_type", "repeated", "holds"), TABLE)
@pytest.mark.parametrize("first", [NotAvailable, OutcomeUnknown])
def test_no_refusal_follows_an_unknown_outcome(
    first: type[Exception], error_type: type[Exception], repeated: bool, holds: bool
) -> None:
    for now, final, may_repeat in ((9.97, False, True), (9.99, False, False), (11, False, False), (0, True, False)):
        retry, error = Retry(10), error_type("the third")
        retry.after(first("the first"), 0)
        retry.after(NotAvailable("the second"), 0)
        if repeated and may_repeat:
            assert retry.after(error, now, final=final) == 0.02
            continue
        unchanged = holds or first is NotAvailable
        with pytest.raises(error_type if unchanged else OutcomeUnknown, match="the third") as raised:
            retry.after(error, now, final=final)
        assert (raised.value if unchanged else raised.value.__cause__) is error


def test_the_pauses_double_up_to_a_limit() -> None:
    retry = Retry(math.inf)
    assert [retry.after(NotAvailable(), 0) for _ in range(8)] == [0.005, 0.01, 0.02, 0.04, 0.08, 0.16, 0.25, 0.25]
