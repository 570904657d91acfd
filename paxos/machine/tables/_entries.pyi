from typing import Final, final

from paxos.machine.tables._rows import Rows
from paxos.machine.tables.index import IndexSpec

@final
class Entries:
    """The content of one index. It begins empty, and the store of its table keeps it up to date."""

    spec: Final[IndexSpec]
    rows: Final[Rows]
    zones: Final[tuple[int, ...]]
    """Two numbers for each field: how many entries have a datetime without a zone there, and how many have one with a zone."""
    def __init__(self, spec: IndexSpec) -> None: ...
    def load(self, rows: Rows, zones: tuple[int, ...]) -> None:
        """Replaces the content. No transaction may be open."""
