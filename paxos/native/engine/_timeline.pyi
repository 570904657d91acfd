from typing import Final

from typing_extensions import disjoint_base

from paxos.machine.context import Context

#: The size of the result of ``Timeline.save``.
SAVED_BYTES: Final[int]

def times_after(steady: int, time: int, measured: int, wall: int) -> tuple[int, int]:
    """Returns the steady time and the agreed time, after one clock has ``measured`` so many ns since they were valid."""

@disjoint_base
class Timeline:
    """The times of one group, in ns. The timeline also writes them to ``context``. Other threads may read the times."""

    def __init__(self, context: Context, by_write_sets: bool = False) -> None:
        """With ``by_write_sets``, only :meth:`set` moves the steady time and the agreed time (rule 88)."""
    def set(self, steady: int, time: int) -> None: ...
    @property
    def time(self) -> int:
        """The agreed time of the last applied instance, since 1970."""
    @property
    def steady(self) -> int:
        """The steady time of the last applied instance."""
    @property
    def wall(self) -> int:
        """The time that the wall clocks of a majority had reached at the last timestamp."""
    def take(self, instance: int, record: bytes) -> int:
        """Applies the timestamp of an instance. Returns the version that the timestamp names."""
    def last_stamp(self) -> bytes:
        """Returns the name and the reading of the clock in the last timestamp. Random numbers depend on these bytes."""
    def reset_time(self) -> None:
        """Sets the agreed time back to ``wall``."""
    def save(self) -> bytes: ...
    def restore(self, data: bytes) -> None: ...
