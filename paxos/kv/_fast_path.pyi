"""The fast path of the service, for SET without options, for GET, and for simple replies.

Each function has the same result as the general path in Python, or leaves its input to that path. So only the general
path makes error replies. tests/kv/test_sets_and_gets.py and the fuzz target ``service`` compare the two paths.
"""

from collections.abc import Callable, Iterator, Sequence

from .snapshot_format import Value

def fast_path_commands(
    data: bytes, allowed: frozenset[bytes], most: int, most_bytes: int
) -> tuple[list[bytes], int, bool] | None:
    """Returns the encoded commands in the bytes of a client, their size in bytes, and whether they write.

    Returns None unless all commands are complete, and either all are ``SET key value`` or all are ``GET key``. Also
    returns None if their name is not ``allowed``, or if ``data`` has more than ``most`` commands or ``most_bytes``.
    An encoded command is shorter than its part of ``data``.
    """

def fast_path_replies(outcomes: Sequence[object], protocol: int, most_bytes: int) -> bytes | None:
    """Returns the bytes of all replies, if they are at most ``most_bytes``. Returns None unless each reply is ``OK``,
    None, a number or bytes."""

def apply_sets(
    commands: Iterator[bytes],
    results: list[object],
    data: dict[bytes, Value],
    deadlines: dict[bytes, int],
    used: int,
    limit: int,
    added: Callable[[bytes], None],
    changed: Callable[[bytes], None] | None,
) -> tuple[bytes | None, int]:
    """Applies commands while they are SET without options, and while the ``used`` bytes are below the ``limit``.

    Stops at a key that has one of the ``deadlines``. Appends the replies to ``results``. Calls ``added`` with each new key, and
    ``changed`` with each key. Returns the first command that it has not applied, or None after the last one. Also returns the
    bytes that are used now.
    """

def read_gets(queries: Sequence[object], data: dict[bytes, Value], deadlines: dict[bytes, int]) -> list[object] | None:
    """Returns the replies if each query is a GET, and its key is missing or has plain bytes without a deadline. Else None."""
