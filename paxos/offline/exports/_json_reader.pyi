from collections.abc import Collection
from typing import Any, Final, final

from paxos.offline.exports.header import MachineHeader
from paxos.offline.exports.stored_types import StoredTypes

@final
class JsonReader:
    """Reads values for the state machine ``owner``. Its methods take stored names, and raise ValueError. Not thread-safe.

    An export has a ``header`` and stored names. Any other file names fields and members as the code does.
    ``zone`` is for a datetime without one: "utc" gives it that zone, "none" keeps it, and None refuses it.
    ``skip`` has the fields of an export that the class lacks, and that are left out, such as ``Order.note``.
    """

    types: Final[StoredTypes]
    defaulted: Final[set[str]]
    """The fields that the export is too old to have, and that have got their present default."""
    def __init__(
        self, owner: type, header: MachineHeader | None = None, zone: str | None = "none", skip: Collection[str] = ()
    ) -> None: ...
    def key(self, table: str, data: object) -> Any: ...
    def value(self, name: str, data: object) -> Any:
        """Returns an attribute, or a row of a table."""
