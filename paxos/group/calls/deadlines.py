"""Lets calls with different timeouts share a batch, at a node or at a client (rule 39).

Such a *mixed* batch lasts until its last deadline, so no call fails another one. This module ends the other calls on time.
Retries leave the ended calls out. Otherwise a call that crashes the leader would crash each next leader, too (rule 64).
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from paxos.errors import OutcomeUnknown, Overloaded, PaxosError
from paxos.group.tasks.completion import complete_with
from paxos.native.engine._wakeups import note_cancellation

#: Seconds between two looks at the batches. A timer for each batch would cost more than a small batch saves.
POLL_SECONDS: Final = 0.02
#: A burst becomes about this many batches at most. The cost of a call is an estimate, and the burst may be much cheaper.
BURST_BATCHES: Final = 64


def timed_out_in_flight() -> PaxosError:
    """Returns the error of a write whose batch goes on without it."""
    return OutcomeUnknown("the time limit passed during the call; it may have been applied, or may be applied later")


def still_wanted(deadlines: Sequence[float], now: float) -> list[int]:
    """Returns the indexes of the calls that a retry of their batch must have."""
    since = min(now, max(deadlines, default=now))
    return [index for index, deadline in enumerate(deadlines) if deadline >= since]


def not_run_in_time() -> PaxosError:
    """Returns the error of a write that has waited for its turn until its deadline."""
    return Overloaded(
        "the value has waited for its turn until its timeout, so it was not executed: write less, or use a longer timeout"
    )


def batch_length(advised: int, waiting: int) -> int:
    """Returns the number of calls for a batch, if so many are ``waiting``. ``advised`` calls fit into one time slice."""
    return max(advised, waiting // BURST_BATCHES)


def batches_of_rest(rest: Sequence[int], deadlines: Sequence[float], advised: int) -> list[list[int]]:
    """Divides the indexes of the calls that the leader has not run into batches, each with a single deadline (rule 88)."""
    by_deadline: dict[float, list[int]] = {}
    for index in rest:
        by_deadline.setdefault(deadlines[index], []).append(index)
    length = batch_length(advised, len(rest))
    return [equal[at : at + length] for equal in by_deadline.values() for at in range(0, len(equal), length)]


class Deadlines:
    """Watches mixed batches. A batch has ``done()``, ``completions``, and ``deadlines`` in seconds of ``now()``."""

    def __init__(self, now: Callable[[], float], later: Callable[[float, Callable[[], None]], object]) -> None:
        self._now, self._later, self._has_timer = now, later, False
        self._batches: deque[tuple[Any, float, float, Callable[[], PaxosError]]] = deque()

    def watch(
        self, batch: Any, first: float, last: float, error: Callable[[], PaxosError] = timed_out_in_flight
    ) -> None:
        """Ends the calls that are due from ``first`` on, and before ``last``. May be called on any thread."""
        if first < last:
            self._batches.append((batch, first, last, error))
            if not self._has_timer:
                self._has_timer = True
                self._later(POLL_SECONDS, self._end_due_calls)

    def _end_due_calls(self) -> None:
        self._has_timer = False  # clear it first, so that no batch of another thread is left without a timer
        now = self._now() - POLL_SECONDS  # a grace period, so that even a call with timeout=0 can get its answer
        for _ in range(len(self._batches)):
            batch, first, last, error = self._batches.popleft()
            if first <= now and not batch.done():  # the calls of a finished batch may be in flight in other batches
                for completion, deadline in zip(batch.completions, batch.deadlines, strict=False):
                    if first <= deadline <= now and deadline < last:
                        complete_with(completion, error())
                        note_cancellation()  # the batch goes on without this call, so later writes wait for it
                first = min([deadline for deadline in batch.deadlines if deadline > now], default=last)
            if not batch.done():
                self.watch(batch, first, last, error)
