"""Cursors: positions in the events of a group, as text (rule 49).

A cursor is ``group-history-number-check``. The first two fields are its *origin*. They are checksums: one of the name of the
group, and one of everything that can change what an event number means. ``check`` is a checksum of the text before it.
"""

import re
import zlib
from typing import Final

from paxos.errors import ConfigError

_CURSOR: Final = re.compile(r"([0-9a-f]{8}-[0-9a-f]{8})-([0-9]{1,18})-[0-9a-f]{8}")


def _word(text: str) -> str:
    return f"{zlib.crc32(text.encode()):08x}"


def origin_of(group: str, history: object) -> str:
    """Returns the origin of the cursors of a group. ``history`` must have the same ``repr`` on all nodes."""
    return f"{_word(group)}-{_word(repr(history))}"


def same_group(origin: str, other: str) -> bool:
    """Returns whether two origins name the same group."""
    return origin[:8] == other[:8]


def cursor_text(origin: str, number: int) -> str:
    """Returns the cursor after the event with this number."""
    text = f"{origin}-{number}"
    return f"{text}-{_word(text)}"


def parse_cursor(cursor: object) -> tuple[str, int]:
    """Returns the origin and the number of a cursor. Raises ConfigError."""
    found = _CURSOR.fullmatch(cursor) if isinstance(cursor, str) else None
    if found is None or cursor_text(found[1], int(found[2])) != cursor:
        raise ConfigError(
            f"after={cursor!r:.80} is not a cursor, or it is garbled. Give the text of `event.cursor` unchanged, or None to "
            "begin with the next event"
        )
    return found[1], int(found[2])
