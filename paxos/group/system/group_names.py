"""The part of :mod:`paxos.group.system.group_table` that clients need. It is separate, so they need not import the table."""

from typing import Final

from paxos.errors import ConfigError
from paxos.group.members.member_table import MAX_NAME_BYTES

#: If a node does not know a call's group yet, a call without a timeout waits this many seconds for the table of groups.
FIND_GROUP_SECONDS: Final = 10.0


def checked_name(what: str, name: object) -> str:
    """Checks the name of a group or kind, and returns it. Raises ConfigError if it is not valid."""
    if not isinstance(name, str) or not name or not name.isprintable():
        raise ConfigError(f"{what} {name!r}: use a text of printable characters")
    if (size := len(name.encode("utf-8", "surrogatepass"))) > MAX_NAME_BYTES:
        raise ConfigError(f"{what} {name[:20]!r}...: its name has {size} bytes; at most {MAX_NAME_BYTES} are possible")
    return name
