"""The *verdict* of a failed attempt: what its owner may do next. It travels with the error, also from a node to its client."""

import enum

from paxos.errors import DiskFull, NodeClosed, NotAvailable, OutcomeUnknown


class Verdict(enum.IntEnum):
    """The values are those in the header of a reply."""

    DONE = 0
    #: Not executed. Another node may do better.
    ELSEWHERE = 1
    #: Not executed, because the time of this attempt is over. The same attempt may follow after a pause.
    AGAIN = 2
    #: Not executed, because the expiry or the size of the batch comes from outdated limits.
    RENEW = 3
    #: No further attempt can help. The class of the error says whether the call was executed.
    FINAL = 4
    #: Perhaps executed. Only an attempt with the same identity and expiry may follow.
    UNKNOWN = 5


def judged[E: BaseException](error: E, verdict: Verdict) -> E:
    """Gives an error another verdict than that of its class. Returns the error."""
    vars(error)["_verdict"] = verdict
    return error


def verdict_of(error: BaseException, default: Verdict | None = None) -> Verdict:
    """Returns the verdict that :func:`judged` has given to an error, or else ``default``, or else that of its class."""
    if isinstance(verdict := vars(error).get("_verdict"), Verdict):
        return verdict
    if default is not None:
        return default
    if isinstance(error, NotAvailable | NodeClosed | DiskFull):
        return Verdict.ELSEWHERE
    return Verdict.UNKNOWN if isinstance(error, OutcomeUnknown) else Verdict.FINAL
