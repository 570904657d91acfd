"""Checks a segment of a running log for corruption: reads the segment from the disk and verifies every write."""

from typing import final

from paxos.native.log._data_dir import DataDir

__test__: dict[str, str]

@final
class SegmentScrub:
    """Checks segment ``number`` of the log in ``folder`` for corruption. Only one thread at a time may use an object.

    ``node`` and ``incarnation`` identify the log that the segment must belong to.
    """

    def __new__(cls, folder: DataDir, number: int, node: int, incarnation: tuple[int, int]) -> SegmentScrub: ...
    @property
    def offset(self) -> int:
        """All bytes of the segment up to this offset are verified."""
    @property
    def ended(self) -> bool:
        """True after the last write of the segment was verified."""
    def step(self, end: int, size: int) -> int:
        """Verifies about ``size`` more bytes. Stops at offset ``end``. Returns the number of bytes that were verified.

        The log must be durable up to ``end``.

        Raises CorruptLog with file and offset if the data does not verify. This error is a false alarm if the log has
        recycled the segment in the meantime. So the caller must then check whether the segment still belongs to the
        log.
        """
    def close(self) -> None:
        """Closes the file. May be called again."""
