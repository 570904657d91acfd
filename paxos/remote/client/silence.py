"""Notices that the node of a connection has fallen silent. If a machine loses its power, no connection breaks.

    calls in flight, no byte --SILENT_SECONDS--> send PROBE --SILENT_SECONDS, and a round trip--> silent

The answer to PROBE may also say that the node is *cut off*: it runs, but knows no leader.

Silence proves nothing: a long command also keeps a node from answering. So it moves only calls that are safe to repeat (rule 92).
"""

import math
from collections.abc import Callable
from typing import Final

from paxos.group.tasks.completion import Completion, complete, complete_raised
from paxos.remote.rpc._packing import packed
from paxos.remote.rpc.replies import encode

SILENT_SECONDS: Final = 1.0
#: Asks for a sign of life. No call has its number.
PROBE_ID: Final = 1 << 62
PROBE: Final = packed(("CALL", PROBE_ID, "", "PING", SILENT_SECONDS, "LEADER"))
ALIVE, CUT_OFF = [PROBE_ID, 1], [PROBE_ID, 0]
PROBE_ANSWER_BYTES: Final = len(encode(ALIVE))


class Silence:
    """Watches one connection. All times are seconds on one clock."""

    def __init__(self) -> None:
        self._probed_at = self._asked_at = -math.inf

    def lasts(self, heard_at: float, now: float, round_trip: float, send: Callable[[bytes], object]) -> bool:
        """Call this regularly. ``heard_at`` is the time of the last byte, or the later time at which calls began to wait."""
        if self._probed_at > heard_at:
            return now >= self._probed_at + SILENT_SECONDS + round_trip
        if now >= heard_at + SILENT_SECONDS:
            self._probed_at = now
            send(PROBE)
        return False

    def ask_for_leader(self, now: float, send: Callable[[bytes], object]) -> None:
        """Call this regularly while calls wait and bytes arrive. A node that is cut off still answers stale reads."""
        if now >= self._asked_at + SILENT_SECONDS:
            self._asked_at = now
            send(PROBE)


class LateAnswer:
    """The completion of a query that stays at a silent node, while a copy goes to another one. The first answer counts.

    Errors of the connection do not count, because the copy may still get an answer.
    """

    def __init__(self, completion: Completion) -> None:
        self._completion = completion

    def done(self) -> bool:
        return self._completion.done()

    def set_result(self, result: object, /) -> None:
        complete(self._completion, result)

    def set_raised(self, error: BaseException, /) -> None:
        complete_raised(self._completion, error)

    def set_exception(self, error: BaseException, /) -> None:
        """Does nothing."""
