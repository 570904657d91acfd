from collections.abc import Iterable
from typing import Any, Final, final

from paxos.offline.exports.stored_types import StoredTypes
from paxos.typed.tables.row_codec import BareCodec
from paxos.typed.tables.stored import StoredState

@final
class JsonWriter:
    """Converts the values of a state, by stored names. The methods raise ValueError or MissingResource. Not thread-safe."""

    types: Final[StoredTypes]
    rows_with_copies: Final[int]
    """The number of rows in which a shared part has become copies."""
    def __init__(self, state: StoredState) -> None: ...
    def key(self, table: str, stored: bytes) -> Any: ...
    def value(self, name: str, stored: bytes) -> Any:
        """Returns the data for an attribute, or for a row of a table."""

def toggled_fields(codec: BareCodec, model: object, names: Iterable[str]) -> list[str]:
    """Turns pydantic's set of fields into the names that a row stores for it, or back. ``model`` is a stand-in."""
