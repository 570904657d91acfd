"""The completion with which a test makes a call without an event loop."""

from collections.abc import Callable
from typing import Any

from paxos.errors import PaxosError


class Callback:
    """A completion that passes the result of a call to ``then``, or its error to ``failed``.

    After ``give_up``, the outcome is ignored.
    """

    def __init__(
        self,
        then: Callable[[Any], object] = lambda result: None,
        failed: Callable[[PaxosError], object] = lambda error: None,
    ) -> None:
        self.then = then
        self.failed = failed
        self.settled = False

    def give_up(self) -> None:
        """Ends the call without an outcome."""
        self.settled = True

    def done(self) -> bool:
        return self.settled

    def set_result(self, result: object, /) -> None:
        self.settled = True
        self.then(result)

    def set_exception(self, error: BaseException, /) -> None:
        if not isinstance(error, PaxosError):
            raise error
        self.settled = True
        self.failed(error)
