from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, final

from paxos.offline.exports.stored_types import Hint, StoredTypes

EXACT: Final[str]

@final
class Columns:
    """The columns of one table. The last one has what the others lose, as JSON. Bad cells raise ValueError."""

    fields: Final[Collection[str]]
    """Empty if one column has the whole row."""
    def __init__(self, types: StoredTypes, table: str) -> None: ...
    def sql_types(self) -> dict[str, str]: ...
    def cells(self, key: Any, row: Any) -> list[object]:
        """Returns a cell for each of :meth:`sql_types`."""

    def read(self, cells: Mapping[str, Any], version: int = ...) -> tuple[Any, Any]:
        """Reverses :meth:`cells`. A changed cell and a dropped column win over ``_exact``."""

    def hints_of(self, key: Sequence[str], names: Sequence[str]) -> dict[str, Hint]:
        """Returns the hints for the columns of another program."""

    def foreign(self, record: dict[str, Any], key: Sequence[str], is_csv: bool, is_sqlite: bool) -> tuple[Any, Any]:
        """Returns the key and the row in a record of another program."""
