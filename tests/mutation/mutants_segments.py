"""Mutants of the log that matter only at the end of a segment."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["SEGMENTS"]

_AT_THE_END: Final = "test native/log/test_segment_lengths.py::test_crashes_at_the_end_of_a_segment_lose_no_record"

SEGMENTS: Final[tuple[Mutant, ...]] = (
    Mutant(
        "full-segment-called-corrupt",
        "14: recovery does not accept a write that leaves only the last block of its segment",
        "native/log/_recovery.pyx:recovery_write",
        "bytes_left - write.length < BLOCK_BYTES)",
        "bytes_left - write.length <= BLOCK_BYTES)",
        hunt=_AT_THE_END,
    ),
    Mutant(
        "last-write-of-a-segment-not-written-again",
        "12: recovery repeats the last write only if it is in the newest segment",
        "native/log/_recovery.pyx:_classify",
        "            i = at if k.last / k.segment_size == self.numbers[at] else at - 1\n",
        "            if k.last / k.segment_size != self.numbers[at]:\n                return\n            i = at\n",
        hunt=_AT_THE_END,
    ),
    Mutant(
        "recycled-without-room-to-say-it",
        "14: the log counts its oldest segment as deleted, although it had no room for the write that says so",
        "native/log/_log_writer.pyx:store_recycle",
        "        s.writer.oldest = segment\n",
        "        pass\n",
        hunt=_AT_THE_END,
    ),
)
