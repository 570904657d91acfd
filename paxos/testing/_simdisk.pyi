"""A disk in memory that can lose unsynced data, and the data directory on this disk."""

from typing_extensions import disjoint_base

from paxos.native.log._data_dir import DataDir

__test__: dict[str, str]

@disjoint_base
class SimDataDir(DataDir):
    """The data directory of a simulated node. Only the simulator creates it."""

    def replace(self, name: str, data: bytes | None, *, corrupt: bool = False) -> None:
        """Replaces the durable bytes of a file that is not open. If ``data`` is None, removes the file.

        Afterwards, the checker ignores all writes to this log, because the checker knows only the old bytes. With
        ``corrupt=True``, the checker continues to check the log. Use ``corrupt=True`` if the node must recognize the new
        bytes as corrupt.
        """
