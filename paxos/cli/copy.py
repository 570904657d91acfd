"""``paxos copy``: copies all keys from one running service to another one, for example to one with more groups."""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import closing
from functools import partial
from typing import Final

import click

from paxos.cli.params import parsed
from paxos.cli.resp_client import ReplyError, RequestFailed, RespClient, connect, request
from paxos.cli.target import Target, login_options
from paxos.config import parse_address
from paxos.errors import listed

#: Number of keys that are copied at the same time, each with its own connections.
_WORKERS: Final = 200
#: Bytes of a string, and of elements of a list, that one command carries. The new service may have a low ``max_value``.
_PIECE: Final = 1 << 16
#: Number of elements of a list that are read at a time.
_ELEMENTS: Final = 1000
#: Time limit for a command, in seconds. KEYS may take long.
_WITHIN: Final = 60.0
#: Seconds by which the clocks of the two services and of this command may differ. The alarm `clock-wrong` has this limit, too.
_SKEW: Final = 5
#: A function that handles one key, with the clients of the old and the new service.
_Do = Callable[[RespClient, RespClient, bytes], Awaitable[None]]


async def run(old: Target, new: Target) -> None:
    """Copies all keys, and prints their number.

    Raises :class:`RequestFailed` if the new service was not empty, or if a key differs afterwards because a client has
    written to it meanwhile.
    """
    count, before = await _state(old)
    there = (await request(new, "DBSIZE"))[1]
    if there and not count:
        raise RequestFailed(
            f"the old service {old} has no keys, but the new one {new} has {there}. Are the two "
            "addresses swapped? The old service comes first"
        )
    if there:  # never advise to delete them, because they may be the only copy
        raise RequestFailed(f"{new} has {there} keys already. Start a new, empty service, and give its address")
    keys = await _keys(old)
    deadlines: dict[bytes, int] = {}
    await _each(old, new, keys, partial(_copy, deadlines), "copied")
    _, after = await _state(old)
    if after != before or (await request(new, "DBSIZE"))[1] != len(keys):
        # Perhaps keys have expired, or a node has restarted. So find out whether a client has written.
        differ = await _differences(old, new)
        soon = (time.time() + _SKEW) * 1000
        differ = [
            key for key in differ if deadlines.get(key, soon) >= soon
        ]  # the others may expire while they are compared
        if differ or (await _state(old))[1] != after:
            named = ": " + listed([repr(key[:100]) for key in differ]) if differ else ""
            raise RequestFailed(
                f"clients have written while the keys were copied, and {len(differ)} keys differ{named}. Stop all "
                "clients, start a new, empty service, and repeat the command with its address"
            )
    click.echo(f"copied {len(keys)} keys from {old} to {new}")


async def _differences(old: Target, new: Target) -> list[bytes]:
    """Returns the keys that have different values in the two services, or are missing in one of them."""
    here, there = set(await _keys(old)), set(await _keys(new))
    differ = list(here ^ there)
    await _each(old, new, here & there, partial(_compare, differ), "compared")
    return sorted(differ)


async def _each(old: Target, new: Target, keys: Collection[bytes], do: _Do, done: str) -> None:
    """Calls ``do`` for all keys, many at the same time. ``done`` is the word for the error message."""
    left = deque(keys)
    failures: list[Exception] = []
    try:
        async with asyncio.TaskGroup() as workers:
            for _ in range(min(_WORKERS, len(left))):
                workers.create_task(_work(old, new, left, do))
    except* (RequestFailed, ReplyError, OSError, TimeoutError) as errors:
        failures.append(errors.exceptions[0])  # an error raised here would be wrapped in an ExceptionGroup
    if failures:
        raise RequestFailed(
            f"not all keys were {done}: {failures[0] or type(failures[0]).__name__}. Start a new, empty service, and "
            "repeat the command with its address"
        ) from failures[0]


async def _state(at: Target) -> tuple[int, list[bytes]]:
    """Returns the number of keys of a service, and lines that change with each write, but not when a key expires."""
    count = (await request(at, "DBSIZE"))[1]  # afterwards, this node has applied all writes
    _, text = await request(at, "INFO", "server", "stats")
    return count, [line for line in text.splitlines() if line.startswith((b"process_id:", b"applied_writes:"))]


async def _keys(at: Target, prefix: bytes = b"") -> list[bytes]:
    """Returns all keys that begin with ``prefix``. Asks for fewer at a time if the answer would be too large."""
    client = await connect(at)
    try:
        pattern = b"".join([b"\\" + bytes([byte]) if byte in b"*?[\\" else bytes([byte]) for byte in prefix]) + b"*"
        found: list[bytes] = await client.call("KEYS", pattern, timeout=_WITHIN)
        return found
    except ReplyError as error:
        if "the answer has" not in str(error):
            raise RequestFailed(f"{at}: {error}") from error
        found = [prefix] if await client.call("EXISTS", prefix) else []
    finally:
        client.close()
    for byte in range(256):
        found += await _keys(at, prefix + bytes([byte]))
    return found


async def _work(old: Target, new: Target, keys: deque[bytes], do: _Do) -> None:
    """Calls ``do`` for one key after the other until none is left."""
    with closing(await connect(old)) as source, closing(await connect(new)) as target:
        while keys:
            await do(source, target, keys.popleft())


async def _write(target: RespClient, expected: object, command: str, key: bytes, *words: str | bytes) -> None:
    """Writes a part of a key. Raises :class:`RequestFailed` if the reply shows that a client has written to this key."""
    if await target.call(command, key, *words, timeout=_WITHIN) != expected:
        raise RequestFailed(f"a client of the new service has written to the key {key[:100]!r}")


async def _parts(client: RespClient, key: bytes) -> AsyncIterator[bytes | list[bytes]]:
    """Yields the value of a key in parts: pieces of a string, or some elements of a list at a time."""
    at, count = 0, _ELEMENTS
    try:
        part: bytes = await client.call("GETRANGE", key, "0", str(_PIECE - 1), timeout=_WITHIN)
    except ReplyError as error:
        if error.code != "WRONGTYPE":
            raise
    else:
        yield part
        while len(part) == _PIECE:
            at += len(part)
            part = await client.call("GETRANGE", key, str(at), str(at + _PIECE - 1), timeout=_WITHIN)
            if part:
                yield part
        return
    while True:
        try:
            found: list[bytes] = await client.call("LRANGE", key, str(at), str(at + count - 1), timeout=_WITHIN)
        except ReplyError as error:
            if "the answer has" not in str(error) or count == 1:
                raise
            count = max(count // 10, 1)
            continue
        if not found:
            return
        at += len(found)
        yield found


async def _copy(deadlines: dict[bytes, int], source: RespClient, target: RespClient, key: bytes) -> None:
    """Copies a key with its deadline, and notes this deadline in ms since 1970."""
    written = 0
    async for part in _parts(source, key):
        if isinstance(part, bytes):
            written += len(part)
            if written == len(part):
                await _write(target, b"OK", "SET", key, part, "NX")
            else:
                await _write(target, written, "APPEND", key, part)
            continue
        while part:
            size = taken = 0
            while taken < len(part) and (not taken or size + len(part[taken]) <= _PIECE):
                size += len(part[taken])
                taken += 1
            written += taken
            await _write(target, written, "RPUSH", key, *part[:taken])
            part = part[taken:]
    # The deadline comes last. If the key has expired between two parts, the reply is -2, and this date removes the copy.
    if (deadline := await source.call("PEXPIRETIME", key, timeout=_WITHIN)) != -1:
        deadlines[key] = deadline
        await target.call("PEXPIREAT", key, str(deadline), timeout=_WITHIN)


async def _compare(differ: list[bytes], source: RespClient, target: RespClient, key: bytes) -> None:
    """Adds the key to ``differ`` if its values are not equal."""
    if await _checksum(source, key) != await _checksum(target, key):
        differ.append(key)


async def _checksum(client: RespClient, key: bytes) -> tuple[bytes, int, bytes]:
    """Returns the type and the deadline of a key, and a checksum of all bytes of its value."""
    found = hashlib.sha256()
    async for part in _parts(client, key):
        for piece in [part] if isinstance(part, bytes) else [b"%d:%b" % (len(one), one) for one in part]:
            found.update(piece)
    return await client.call("TYPE", key), await client.call("PEXPIRETIME", key), found.digest()


@click.command(
    "copy",
    epilog="""\b
Example:
  paxos copy 10.0.0.1:6379 10.0.0.1:6380 --old-password-file old.txt --new-password-file new.txt
""",
)
@click.argument("old", metavar="OLD", callback=parsed(parse_address))
@click.argument("new", metavar="NEW", callback=parsed(parse_address))
@login_options("old", "old-")
@login_options("new", "new-")
def command(old: Target, new: Target) -> None:
    """Copy all keys of a running key-value service to a new one, for example to one with another number of groups.

    OLD and NEW are the addresses of one node of each service, as in its --resp. Stop all clients first. NEW must have no
    keys. If a client writes to OLD meanwhile, the command fails and names the keys that differ. Keys keep their deadlines.
    """
    asyncio.run(run(old, new))
