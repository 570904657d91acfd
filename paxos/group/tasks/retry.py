"""Decides which failed write attempts are retried, and which error the caller gets (rules 18 and 39)."""

from typing import Final

from paxos.errors import Applied, CommandFailed, DiskFull, Fenced, KeyReused, NotAvailable, OutcomeUnknown, Overloaded

#: Seconds before the second attempt. The pauses then double, up to the longest one.
FIRST_PAUSE_SECONDS: Final = 0.005
LONGEST_PAUSE_SECONDS: Final = 0.25

TRANSIENT: Final = NotAvailable, Overloaded, DiskFull, OutcomeUnknown


class Retry:
    """The retry state of one write, at a node or at a client. ``until`` is its deadline in seconds, on the caller's clock.

    A write is also retried after an unknown outcome. So all attempts must have the same expiry, and the same key or number.
    """

    __slots__ = ("_pause", "doubt", "until")

    def __init__(self, until: float, doubt: bool = False) -> None:
        self.until = until
        #: Whether a failed attempt may have been executed.
        self.doubt = doubt
        self._pause = FIRST_PAUSE_SECONDS

    def after(self, error: BaseException, now: float, *, final: bool = False) -> float:
        """Returns the seconds until the next attempt, or raises the caller's error. ``final``: no attempt can succeed."""
        self.doubt |= isinstance(error, OutcomeUnknown)
        pause, self._pause = self._pause, min(2 * self._pause, LONGEST_PAUSE_SECONDS)
        if final or not isinstance(error, TRANSIENT) or now + pause >= self.until:
            raise self.for_caller(error)
        error.__traceback__ = None  # break the reference cycle that keeps the attempt's values in memory
        return pause

    def for_caller(self, error: BaseException) -> BaseException:
        """Returns the error of the whole call, if its last attempt has ended with ``error``."""
        return in_doubt(error) if self.doubt else error


def in_doubt(error: BaseException) -> BaseException:
    """Returns the error to report when an earlier attempt of the call may have been executed.

    Most errors become OutcomeUnknown, because they describe only the last attempt: say, a TypeError from a node with other code.
    """
    if isinstance(error, OutcomeUnknown | Applied | CommandFailed | KeyReused | Fenced):
        return error
    doubt = OutcomeUnknown(f"an attempt of this call may have been executed. The last attempt has ended with {error!r}")
    doubt.__cause__ = error
    return doubt
