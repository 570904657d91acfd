from typing import Final, final

from paxos.typed.tables._rows import Rows
from paxos.typed.tables.index import IndexSpec

@final
class Entries:
    """The content of one index. The store of its table keeps it up to date."""

    spec: Final[IndexSpec]
    rows: Final[Rows]
    def __init__(self, spec: IndexSpec, rows: Rows | None = None) -> None: ...
