from typing import Final, final

from paxos.machine.tables._rows import Rows
from paxos.machine.tables.index import IndexSpec

@final
class Entries:
    """The content of one index. The store of its table keeps it up to date."""

    spec: Final[IndexSpec]
    rows: Final[Rows]
    def __init__(self, spec: IndexSpec, rows: Rows | None = None) -> None: ...
