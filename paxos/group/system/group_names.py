"""The part of :mod:`paxos.group.system.group_table` that clients need. It is separate, so they need not import the table.

:func:`checked_name` decides which names the table takes. It accepts each name that any release has proposed, on any Python.
A caller that is about to propose a group also needs :func:`format_for`.
"""

from typing import Final

from paxos.errors import ConfigError
from paxos.group.members.member_table import MAX_NAME_BYTES
from paxos.machine.characters import in_unicode_14, is_printable

#: If a node does not know a call's group yet, a call without a timeout waits this many seconds for the table of groups.
FIND_GROUP_SECONDS: Final = 10.0
#: From this format of the cluster on, the name and the kind of a new group may have characters that Unicode 14 lacks. A build
#: that knows only older formats applies such a name or refuses it, depending on its Python.
ANY_NAME_FORMAT: Final = 6


def checked_name(what: str, name: object) -> str:
    """Checks the name of a group or kind, and returns it. Raises ConfigError if it is not valid."""
    if not isinstance(name, str) or not name or not is_printable(name):
        raise ConfigError(f"{what} {name!r:.300}: use a text of printable characters")
    if (size := len(name.encode())) > MAX_NAME_BYTES:
        raise ConfigError(f"{what} {name[:20]!r}...: its name has {size} bytes; at most {MAX_NAME_BYTES} are possible")
    return str.__str__(name)  # compiled code takes no subclass, such as a StrEnum


def format_for(name: str, kind: str) -> int:
    """Returns the format that the cluster must have before anybody proposes this group (rule 38). 0: any format."""
    return 0 if all(map(in_unicode_14, name + kind)) else ANY_NAME_FORMAT


def needs_upgrade(name: str, kind: str) -> ConfigError:
    """Returns the error for a group that needs a newer format than the cluster has."""
    character = next(each for each in name + kind if not in_unicode_14(each))
    what = "name" if character in name else f"kind {kind!r}"
    return ConfigError(
        f"group {name!r}: its {what} has the character U+{ord(character):04X}, which Unicode 14 lacks. Nodes with an older "
        "release of paxos would disagree about it. Leave it out, or run `paxos admin upgrade` while all nodes run this release"
    )
