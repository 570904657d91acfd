"""Reads the chosen values of a group from a data directory: from the files of ``unapplied``, and then from the log.

The node may be running. Mirrors use this module, and so do the tools that show a state or its history.

Those files hold the instances that were cut from the log before a checkpoint covered them. A *mirror* is a child process that
makes checkpoints. The *chain checksum* covers all values up to an instance.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from msgspec import Struct

from paxos.errors import StorageError
from paxos.group.checkpoints.checkpoint_store import CheckpointStore, Manifest
from paxos.group.checkpoints.unapplied import oldest_contiguous, unapplied_in, values_in
from paxos.group.system.answers import Runs
from paxos.group.system.skip_list import SkipList
from paxos.native.log._data_dir import segment_number
from paxos.native.log._log_tail import LogReader
from paxos.native.log._python_files import Files

#: A reader gives up if it finds no new data in the log for this number of seconds.
LOG_WAIT_SECONDS = 30.0


class ChosenLog(Struct, frozen=True):
    """The instances below ``end``. For the fields, see :class:`LogReader`. The methods raise StorageError."""

    directory: str
    node_id: int
    incarnation: str
    group: int
    files: Files
    end: int
    end_chain: int
    pace: Callable[[], object] | None = None

    def oldest(self, first_instance: int) -> int:
        """Returns the oldest available instance. The log itself begins with ``first_instance``."""
        return oldest_contiguous(unapplied_in(self.files, self.incarnation)[0], first_instance)

    def since(self, first: int, oldest: int, checkpoints: Iterable[Manifest]) -> Iterator[tuple[int, Runs]]:
        """Like :meth:`instances`, for any ``first`` from ``oldest`` on. The ``checkpoints`` supply the chain checksums."""
        if first < self.end:
            chains = {0: 0} | {each.instance: each.chain for each in checkpoints}
            start = max([each for each in chains if oldest <= each <= first], default=oldest)
            yield from (each for each in self.instances(start, chains.get(start)) if each[0] >= first)

    def instances(self, first: int, chain: int | None) -> Iterator[tuple[int, Runs]]:
        """Yields the instances from ``first`` on, with their values. ``chain`` is the chain checksum before ``first``."""
        while True:
            oldest = _oldest_segment(self.directory)
            self.files.relist()
            for instance, after, runs in values_in(self.files, unapplied_in(self.files, self.incarnation)[0], first):
                if instance >= self.end:
                    break
                yield instance, runs
                first, chain = instance + 1, after
            try:
                with LogReader(
                    self.directory, self.node_id, self.incarnation, first=first, chain=chain,
                    end=self.end, end_chain=self.end_chain, group=self.group, pace=self.pace,
                ) as log:  # fmt: skip
                    for part in _parts(log, self.end):
                        yield from part
                        first, chain = log.chosen, log.chain if log.chained else None
                return
            except StorageError:
                # Retry if a segment was deleted. The reader also scans segments that only other groups needed, and the node
                # may delete those at any time.
                if _oldest_segment(self.directory) == oldest:
                    raise


def usable_checkpoints(
    store: CheckpointStore, skips: SkipList, cluster_token: str | None, start: int = 0
) -> list[Manifest]:
    """Returns the checkpoints of this cluster from which a replay can begin, newest first (rules 34 and 73)."""
    return [
        each
        for each in store.list()
        if each.cluster_token.hex() == cluster_token
        and each.instance >= start
        and not skips.contains_skipped(each.instance)
    ]


def _oldest_segment(directory: str) -> int:
    numbers = [segment_number(path.name) for path in Path(directory, "log").glob("*")]
    return min([number for number in numbers if number is not None], default=0)


def _parts(log: LogReader, end: int) -> Iterator[Sequence[tuple[int, Runs]]]:
    """Yields the instances of the log, a few at a time. Waits for instances that the node has not written yet."""
    received_at = time.monotonic()
    while not log.done:
        if part := log.read():
            yield part
            received_at = time.monotonic()
        elif time.monotonic() - received_at > LOG_WAIT_SECONDS:
            segment, offset = log.location
            raise StorageError(
                f"{log.directory}: after {LOG_WAIT_SECONDS:g} s there is no complete write at segment {segment}, offset "
                f"{offset}. The log must hold the instances below {end}, but only those below {log.chosen} are there: "
                "its disk hangs, or it is corrupt there"
            )
        elif not log.done:
            time.sleep(0.01)
