"""Commands about the members of the cluster: ``PAXOS.MEMBERS`` and ``PAXOS.MEMBER``.

    PAXOS.MEMBERS
    PAXOS.MEMBER ADD id HOST:PORT [FOLLOWER] [TIMEOUT seconds]
    PAXOS.MEMBER REMOVE id [FORCE] [TIMEOUT seconds]
    PAXOS.MEMBER REPLACE old new HOST:PORT [TIMEOUT seconds]
    PAXOS.MEMBER PROMOTE id [TIMEOUT seconds]
    PAXOS.MEMBER MOVE id HOST:PORT [TIMEOUT seconds]

The reply to each command is a map of the members. A change works like the method of :class:`paxos.Node` with the same
name. The server sends the reply when the method would return.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

if TYPE_CHECKING:
    from paxos.members.membership import Members
    from paxos.status import GroupInfo

__all__ = ["Change", "members_fields", "parse_change"]

T = TypeVar("T")

TIMEOUT: Final = 10.0
LONGEST: Final = 86400.0


class Change(NamedTuple):
    """A call of a method of :class:`paxos.Node` that changes the members."""

    method: str
    arguments: list[Any]
    options: dict[str, Any]


def members_fields(members: Members, groups: Sequence[GroupInfo], form: Callable[[dict[bytes, Any]], T]) -> T:
    """Returns the reply with the members, and with the groups if there are any. ``form`` encodes each map."""
    rows = [
        {
            b"node_id": member.node_id,
            b"role": member.role.encode(),
            b"address": member.address.encode(),
            b"incarnation": member.incarnation.encode(),
            b"replaces": member.replaces,
        }
        for member in members.members
    ]
    fields = {b"version": members.version, b"pending": int(members.pending), b"members": [form(row) for row in rows]}
    if groups:
        fields[b"groups"] = [form(_group_fields(group)) for group in groups]
    return form(fields)


def _group_fields(group: GroupInfo) -> dict[bytes, Any]:
    return {
        b"name": group.name.encode(),
        b"kind": group.kind.encode(),
        b"id": group.id,
        b"here": int(group.instance is not None),
        b"master": None if group.master is None else group.master.node_id,
        b"voters": list(group.voters),
        b"joining": list(group.joining),
        b"leaving": list(group.leaving),
    }


def _text(word: bytes) -> str:
    return word[:300].decode("utf-8", "backslashreplace")


def _id(word: bytes) -> int:
    if not word.isdigit():
        raise ValueError(f"'{_text(word)}' is not a node id: node ids are numbers from 1 on")
    return int(word)


def _seconds(word: bytes) -> float:
    try:
        seconds = float(word)
    except ValueError:
        seconds = 0.0
    if not 0 < seconds <= LONGEST:
        raise ValueError(f"TIMEOUT '{_text(word)}': give seconds, up to {LONGEST:g}")
    return seconds


#: For each change: the parsers of its arguments, and the name of the flag that may follow them.
_CHANGES: Final[dict[bytes, tuple[list[Callable[[bytes], object]], str]]] = {
    b"ADD": ([_id, _text], "follower"),
    b"REMOVE": ([_id], "force"),
    b"REPLACE": ([_id, _id, _text], ""),
    b"PROMOTE": ([_id], ""),
    b"MOVE": ([_id, _text], ""),
}


def parse_change(words: list[bytes]) -> Change:
    """Parses the words after ``PAXOS.MEMBER``. Raises ValueError if they are not a valid change."""
    verb = words[0].upper()
    if verb not in _CHANGES:
        known = b", ".join(_CHANGES).decode()
        raise ValueError(f"unknown subcommand '{_text(words[0])}'. Known subcommands: {known}")
    method = verb.decode().lower()
    parsers, flag = _CHANGES[verb]
    given, rest = words[1 : len(parsers) + 1], words[len(parsers) + 1 :]
    options: dict[str, object] = {"timeout": TIMEOUT}
    if flag and rest and rest[0].lower() == flag.encode():
        options[flag] = True
        del rest[0]
    if len(rest) == 2 and rest[0].upper() == b"TIMEOUT":
        options["timeout"] = _seconds(rest[1])
    elif rest or len(given) < len(parsers):
        raise ValueError(f"wrong number of arguments for 'paxos.member|{method}' command")
    arguments = [parse(word) for parse, word in zip(parsers, given, strict=True)]
    return Change(method, arguments, options)
