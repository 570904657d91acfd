from collections.abc import Callable
from typing import final

class Interrupted(BaseException):
    """Ends a call whose time is over."""

@final
class CallClock:
    """Times the calls of a node. ``later(seconds, call)`` must run ``call`` on a thread that runs no state machine.

    A simulated node has no ``later``. There, each line of Python takes ``line_seconds``.
    """

    line_seconds: float
    def __init__(self, later: Callable[[float, Callable[[], object]], object] | None = None) -> None: ...

@final
class CallLimit:
    """The time limit of a state machine."""

    def enforce(self, clock: CallClock, seconds: float) -> None: ...
