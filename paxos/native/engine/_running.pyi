"""Notes which calls run now, where the native thread and the next process can read it. This costs no system call."""

from collections.abc import Buffer, Callable
from typing import Any, Final, final

__test__: dict[str, str]
SIZE: Final[int]
#: Stands for the instance of the calls and timers of a typed class. They run before they are in any log.
UNLOGGED_INSTANCE: Final[int]
VALUE: Final[int]
TIMER: Final[int]
NEXT_WAKE: Final[int]
QUERY: Final[int]

def end_process_after(seconds: float) -> None:
    """Lets each node end this process if one call blocks its applying thread or the GIL for so long. 0: never."""

@final
class CallSlots:
    """The running calls of one node, in ``SIZE`` bytes of ``memory``."""
    def __init__(self, memory: Buffer) -> None: ...
    def calls(self) -> list[tuple[int, int, tuple[int, int, int, int]]]:
        """Returns ``(serial, group, (instance, phase, part, index))`` for all calls but queries, the oldest first."""
    def note_free_gil(self) -> None: ...
    def close(self) -> None:
        """Leaves the memory as it is, even if a call still runs. The native thread must have ended."""

@final
class RunningCall:
    """The call that one group runs. Nobody sees it before ``attach``, or outside of ``run``, a read and the fast path."""

    #: The instance in which an earlier process has died, or -1. It takes the general path, and is shown to the ``inquiry``.
    suspect: int
    inquiry: Any
    def attach(self, slots: CallSlots, group: int, title: bytes, typed: bool, limit: float) -> None:
        """``limit``: the seconds that the classes allow for a call."""
    @property
    def phase(self) -> int:
        """The phase of the call that has begun, or 0."""
    @property
    def timer(self) -> str | None:
        """The name of the typed class whose timer runs, if one does."""
    def prove(self, end: int) -> None:
        """Notes that the instances below ``end`` have succeeded, so that they may take any time."""
    def run[T](
        self, instance: int, work: Callable[..., T], arguments: tuple[Any, ...] = (), on_worker: bool = False
    ) -> T:
        """Calls ``work``, which may ``begin`` calls. ``on_worker``: this is a worker, not the applying thread."""
    def begin(self, phase: int, part: int = 0, calls: int = 1) -> int:
        """Notes a call of the state machine or the version ``part``. Raises an error if it must not run again."""
    def begin_timer(self, phase: int, part: int, class_name: str) -> None:
        """Like ``begin``, for the timer of a typed class. If it hangs, the messages name the class."""
    def end(self) -> None: ...
    def track(self, machine: int, values: list[bytes]) -> list[bytes]:
        """Like ``begin``. Returns a copy for ``apply_batch``: a plain list for one value, and otherwise TrackedValues."""

@final
class TrackedValues(list[bytes]):
    """The values of an instance for one state machine. The list remembers which value the state machine took last."""
    def last_taken(self) -> int | None:
        """Returns the index of the value that ``apply_batch`` was working on, or None if this is not known.

        It is not known if ``apply_batch`` reads the values by index, or has taken them all already.
        """
