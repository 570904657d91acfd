"""The description with which an export begins."""

from typing import Final

import msgspec

FORMAT: Final = 2


class MachineHeader(msgspec.Struct, frozen=True):
    """The exported parts of one state machine, by stored names."""

    tables: dict[str, int]
    """The number of rows in each table."""
    attributes: list[str]
    keys: dict[str, str]
    types: dict[str, dict[str, str]]
    """For these two, see :class:`paxos.offline.exports.stored_types.StoredTypes`."""


class Header(msgspec.Struct, frozen=True):
    """An export has the state of a group before ``instance``. ``paxos_export`` is its format."""

    paxos_export: int
    group: str
    instance: int
    time: str
    machines: dict[int, MachineHeader]


def title(machine: int, name: str) -> str:
    """Returns the name that a table or an attribute has in an export."""
    return f"{machine}.{name}" if machine else name
