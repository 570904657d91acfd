"""The steps before a node closes: it reports not ready, keeps serving for ``stop_delay``, and drains the calls in flight."""

from typing import Final
from weakref import WeakKeyDictionary

from paxos.node.node_runtime import RUNTIMES, NodeRuntime
from paxos.syscalls import monotonic

#: The timeout in seconds for draining the calls in flight after ``stop_delay``.
GRACE_SECONDS: Final = 2.0
#: Seconds between two calls of ``Stop.waits``.
POLL_SECONDS: Final = 0.01


class Stop:
    """Tracks the progress of a node's graceful stop. It has no lock, because signal handlers use it."""

    def __init__(self, delay: float) -> None:
        self._delay = delay
        self._serves_until = 0.0
        self._answers_until: float | None = None
        self._was_idle = False
        self.begun = False

    def begin(self) -> float:
        """Marks the node as not ready. Returns the rest of the delay in seconds."""
        if not self.begun:
            self._serves_until = monotonic() + self._delay
            self.begun = True
            return self._delay
        return max(self._serves_until - monotonic(), 0.0)

    def cut_short(self) -> None:
        """Ends the delay. The calls in flight still get their grace period."""
        self._serves_until = 0.0

    def waits(self, runtime: NodeRuntime) -> bool:
        """Begins the stop if necessary. Returns whether the node must go on serving."""
        if self.begin():
            return True
        if not self._delay:
            return False
        if self._answers_until is None:
            self._answers_until = monotonic() + runtime.first.peers.stretch(GRACE_SECONDS)
        idle = not runtime.tasks.awaited() and not any(
            group.proposals.any_in_flight() or group.reads.waiting for group in runtime.groups.snapshot().values()
        )
        # Require two idle checks in a row. One check could miss a call between two steps, for example in an unsent batch.
        done, self._was_idle = idle and self._was_idle, idle
        return not done and monotonic() < self._answers_until


#: Each real node has an entry here once its ``open`` has ended.
STOPS: Final[WeakKeyDictionary[NodeRuntime, Stop]] = WeakKeyDictionary()


def announce_stop(node: object) -> float:
    """Marks a ``Node`` or a ``SyncNode`` as not ready, and begins its ``stop_delay``. The node serves as before.

    Returns the rest of the delay in seconds. After this time, stop your own server, and close the node. A second call ends the
    delay, and returns 0. So call this at each signal. It never waits, and may be called on any thread and in a signal handler.
    In a forked child process, it only returns 0.
    """
    if (runtime := RUNTIMES.get(node)) is None:
        return 0.0
    if (stop := STOPS[runtime]).begun:
        stop.cut_short()
    return stop.begin()
