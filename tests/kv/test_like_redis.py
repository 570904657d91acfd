"""The service on a real node, beside a real Redis, and below Django."""

from __future__ import annotations

import asyncio
import contextlib
import random
import sys
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from kv_wire import Wire
from nodes import DEADLINE, cluster, until
from paxos import Access, ConfigError
from paxos.kv import KvServer, KvStateMachine
from paxos.kv.access import RedisGate
from paxos.kv.command_table import COMMANDS, describe
from paxos.kv.lacking import LACKING
from sources import TOP

pytestmark = pytest.mark.programs

KEYS = ["a", "b", "ab", "[", "long" * 20]
#: The deadlines of a script are this many seconds apart, so that the speed of the machine decides nothing.
STEP = 1000
WRONG = [
    "SET a 1 EX 0", "SET a 1 PX -1", "SET a 1 EX x", "SET a 1 EX", "SET a 1 EX 5 PX 5", "SET a 1 KEEPTTL EX 5",
    "SET a 1 EX 9223372036854775807", "SET a 1 PX 9223372036854775807", "SET a 1 EXAT 0", "SETEX a 0 1", "PSETEX a x 1",
    "GETEX a EX 5 PERSIST", "GETEX a KEEPTTL", "EXPIRE a 5 NX XX", "EXPIRE a 5 GT LT", "EXPIRE a 5 NOW", "EXPIRE a 1.5",
    "EXPIRE a 9223372036854775807", "EXPIRE a -9223372036854775808", "PEXPIRE a 9223372036854775807", "MSET a 1 b", "TTL",
    "SCAN 0 COUNT 0", "SCAN 0 COUNT x", "SCAN 0 MATCH", "SCAN 0 NOW 1", "SET a 1 KEEPTTL EX 5", "SET a 1 PERSIST", "SCAN x",
    "LPOP a -1", "RPOP a x", "LPOP a 1 2", "RPOP", "LTRIM a 0 x", "LTRIM a 0", "LREM a x 1", "LREM a 1", "LRANGE a x 1",
]  # fmt: skip


@contextlib.asynccontextmanager
async def service(path: Path) -> AsyncIterator[tuple[str, int]]:
    async with cluster(path, 1, machine=KvStateMachine, mirror=False) as nodes:
        server = KvServer(nodes[1])
        await server.start()
        try:
            yield server.address
        finally:
            await server.close()


@contextlib.asynccontextmanager
async def real_redis(path: Path) -> AsyncIterator[Wire]:
    socket = path / "redis.sock"
    process = await asyncio.create_subprocess_exec(
        "redis-server", "--port", "0", "--unixsocket", socket, "--save", "", cwd=path, stdout=asyncio.subprocess.PIPE
    )
    try:
        await until(socket.exists, "the socket of Redis")
        assert process.stdout is not None
        while b"accept connections" not in (line := await process.stdout.readline()):
            assert line, "Redis has ended"
        wire = Wire(*await asyncio.open_unix_connection(socket))
        with contextlib.closing(wire.writer):
            yield wire
    finally:
        process.kill()
        await process.communicate()


def script(dice: random.Random, start: int, count: int, lists: bool) -> Iterator[list[str]]:
    """Yields the commands of one round trip at a time. ``PX 1`` and ``PEXPIRE … 1`` come alone."""
    distances = iter(dice.sample(range(STEP, STEP * 100 * count, STEP), 30 * count))

    def one() -> str:
        key, other, value = dice.choice(KEYS), dice.choice(KEYS), dice.choice(["1", "text"])
        ex = next(distances)
        at = dice.choice([start + ex] * 5 + [1])
        timed = dice.choice([f"EX {ex}", f"PX {ex}000", f"EXAT {at}", f"PXAT {at}000"])
        when = dice.choice(["", "", " NX", " XX", " GT", " LT", " XX GT"])
        if lists and dice.random() < 0.85:
            n, m = dice.choices([*range(-7, 8), 0, 2**63 - 1, 1 - 2**63], k=2)
            push, pop = (
                f"RPUSH {key} {' '.join(dice.choices(KEYS, k=dice.randint(1, 12)))}",
                dice.choice(["LPOP", "RPOP"]),
            )
            return dice.choice([
                push, push, push, f"{pop} {key}", f"{pop} {key} {abs(n)}", f"LTRIM {key} {n} {m}", f"LREM {key} {n} {other}",
                f"LRANGE {key} {n} {m}", f"LRANGE {key} 0 -1", f"EXPIRE {key} {dice.choice([ex, 0])}", f"TTL {key}",
            ])  # fmt: skip
        return dice.choice([
            f"SET {key} {value} {dice.choice([timed, timed, 'KEEPTTL', 'GET'])}{dice.choice(['', ' NX', ' XX', ' GET'])}",
            f"SET {key} {value}", f"SETEX {key} {ex} {value}", f"PSETEX {key} {ex}000 {value}", f"SETNX {key} {value}",
            f"MSET {key} {value} {other} 2", f"GETEX {key} {timed}", f"GETEX {key} PERSIST", f"GETEX {key}", f"GETDEL {key}",
            f"EXPIRE {key} {dice.choice([ex, ex, 0, -5])}{when}", f"PEXPIRE {key} {ex}000{when}", f"EXPIREAT {key} {at}{when}",
            f"PEXPIREAT {key} {at}000{when}", f"PERSIST {key}", f"TTL {key}", f"PTTL {key}", f"EXPIRETIME {key}",
            f"PEXPIRETIME {key}", f"TYPE {key}", f"UNLINK {key} {other}", f"GET {key}", f"MGET {key} {other}", f"INCR {key}",
            f"APPEND {key} x", f"RPUSH {key} x", f"LLEN {key}", f"STRLEN {key}", f"EXISTS {key} {other}",
        ])  # fmt: skip

    for _ in range(count):
        key = dice.choice(KEYS)
        pattern = "".join(
            dice.choices(["*", "*", "?", "a", "b", "[", "]", "[^", "\\", "[b-a]", "g"], k=dice.randint(1, 4))
        )
        yield dice.choice([
            *[[one() for _ in range(dice.randint(1, 3))] for _ in range(4)],
            ["MULTI", *[one() for _ in range(dice.randint(0, 3))], "EXEC"],
            [f"WATCH {key}"],
            [dice.choice([f"PEXPIRE {key} 1", f"SET {key} 1 PX 1"])],
            [dice.choice(WRONG)],
            [f"SCAN 0 COUNT 999 MATCH {pattern}{dice.choice(['', ' TYPE string', ' TYPE list', ' TYPE set'])}"],
            [f"EXISTS {' '.join(KEYS)}", "DBSIZE"],  # Redis counts an expired key until a command touches it
        ])  # fmt: skip


def comparable(line: str, reply: Any, start: int) -> object:
    """Returns a reply without what depends on the moment or on the order of keys."""
    name = line.partition(" ")[0]
    if name.endswith(("TTL", "EXPIRETIME")) and isinstance(reply, int) and reply >= 0:
        return round((reply / (1000 if name[0] == "P" else 1) - (start if "TIME" in name else 0)) / STEP)
    return [reply[0], sorted(reply[1])] if name == "SCAN" and isinstance(reply, list) else reply


async def answers(wire: Wire, lines: list[str], start: int) -> list[object]:
    wire.send(*lines)
    found: list[Any] = await wire.replies(len(lines))
    if lines[0] == "MULTI" and found[-1] is not None:
        lines, found = lines[1:-1], found[-1]
    return [comparable(line, reply, start) for line, reply in zip(lines, found, strict=True)]


@pytest.mark.parametrize(("seed", "lists"), [(1, False), (2, True)])
def test_random_commands_get_the_answers_of_redis(
    tmp_path: Path, seed: int, lists: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.kv.elements.BLOCK", 3)

    async def main() -> None:
        async with service(tmp_path) as address, real_redis(tmp_path) as redis:
            ours, start = Wire(*await asyncio.open_connection(*address)), int(time.time())
            with contextlib.closing(ours.writer):
                past: list[list[str]] = []
                for lines in script(random.Random(seed), start, 3000, lists):
                    past.append(lines)
                    assert await answers(ours, lines, start) == await answers(redis, lines, start), past[-12:]
                    if lines[0].endswith("PX 1") or (lines[0].startswith("PEXPIRE ") and lines[0].endswith(" 1")):
                        await asyncio.sleep(0.004)  # the key is due in both now; a longer sleep would change nothing
                for protocol in 2, 3:  # the parser hides which null a reply is
                    raw = []
                    for wire in ours, redis:
                        wire.send(f"HELLO {protocol}", "RPUSH l a b c")
                        await wire.replies(2)
                        wire.send("LPOP l 0", "LPOP l", "RPOP l 5", "LPOP l", "RPOP l 1", "LPOP l 0", "PING")
                        raw.append(await asyncio.wait_for(wire.reader.readuntil(b"PONG\r\n"), DEADLINE))
                    assert raw[0] == raw[1]

    asyncio.run(main())


def test_the_table_of_commands_is_that_of_redis(tmp_path: Path) -> None:
    async def main() -> None:
        async with real_redis(tmp_path) as redis:
            redis.send("COMMAND")
            rows: Any = await redis.reply()
        assert not LACKING & COMMANDS.keys()
        for row in rows:
            ours: Any = describe(row[0].upper())
            assert ours or row[0].upper() in LACKING
            if ours and row[3]:
                assert [ours[1], *ours[3:6], {kind.text for kind in ours[6]}] == [row[1], *row[3:6], set(row[6])], row[
                    0
                ]

    asyncio.run(main())


def test_an_acl_file_may_name_what_redis_takes_and_no_typing_error(tmp_path: Path) -> None:
    def takes(rule: str) -> bool:
        (tmp_path / "acl").write_text(f"user u on >p {rule}")
        try:
            RedisGate(Access(acl_file=tmp_path / "acl"))
        except ConfigError as error:
            return "first argument" in str(error)  # the page names this difference
        return True

    async def main() -> None:
        async with real_redis(tmp_path) as redis:
            redis.send("COMMAND LIST")
            listed: Any = await redis.reply()
            names = [name.decode() for name in listed]
            assert {"hset", "client|kill"} <= set(names)
            words = [word for name in names for word in (name, name[:-1], f"{name}|x", f"{name}|")]
            for rule in [*(sign + word for word in words for sign in "+-"), "&news:*", "clearselectors", "%WR~*"]:
                redis.send(f"ACL SETUSER u reset {rule}")
                assert takes(rule) == ("ERR" not in repr(await redis.reply())), rule

    asyncio.run(main())


def test_the_cache_and_the_sessions_of_django_run_unchanged(tmp_path: Path) -> None:
    async def main() -> None:
        async with service(tmp_path) as (host, port):
            site = TOP / "tests" / "support" / "django_site.py"
            process = await asyncio.create_subprocess_exec(sys.executable, "-P", site, f"redis://{host}:{port}")
            try:
                assert await asyncio.wait_for(process.wait(), DEADLINE) == 0
            finally:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.wait()

    asyncio.run(main())
