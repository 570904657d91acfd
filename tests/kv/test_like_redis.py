"""The service on a real node, beside a real Redis, and below Django."""

import asyncio
import contextlib
import itertools
import lzma
import random
import sys
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from kv_wire import Connect, Wire, served
from nodes import DEADLINE, cluster, until
from paxos import Access, ConfigError
from paxos.kv import KvServer, KvStateMachine
from paxos.kv.access import RedisGate
from paxos.kv.command_table import COMMANDS, RIGHTS
from paxos.kv.lacking import LACKING
from sources import TOP

KEYS = ["a", "b", "ab", "[", "long" * 20]
#: The deadlines of a script are this many seconds apart, so that the speed of the machine decides nothing.
STEP = 1000
#: Each form stands for all choices among its words. AT is a date in seconds, and MAX and MIN are the ends of 64 bits.
FORMS = [
    "get|GETDEL|STRLEN|INCR|DECR|LLEN|TYPE|PERSIST|TTL|PTTL|EXPIRETIME|PEXPIRETIME k", "DBSIZE", "KEYS k*|x*|\\k*",
    "DEL|UNLINK|EXISTS|MGET k |k|other|none", "APPEND|SETNX|RPUSH|MSET k 0 |other |2", "FLUSHDB|FLUSHALL |async|SYNC|NOW",
    "INCRBY|DECRBY k 0|41|-50|MAX|MIN|9223372036854775808|x|1.0|+1|01|-|-0", "LPOP|RPOP k |-1|0|1|2|9|x",
    "GETRANGE k -9|-2|0|1|9 -1|0|1|9", "LRANGE|LTRIM k -9|-2|0|1|9|x -8|-1|0|1|9|x", "LREM k -1|0|1|2|x a|z",
    "SET k v |nx|XX |XX|GET |KEEPTTL|PERSIST|EX", "SET k v |NX|KEEPTTL EX 3000 |GET|KEEPTTL", "SET k v EX 3000 EX|PX 7000000",
    "SET k v EX|px|EXAT|PXAT -1|0|x|7000000", "SET k v EX|PX|EXAT MAX", "SET k v EXAT AT|1", "SET k v PXAT AT000|1",
    "SETEX|PSETEX k -1|0|x|7000000|MAX v", "GETEX k |PERSIST|KEEPTTL|EX", "GETEX k EX|PX|EXAT|PXAT 7000000 |PERSIST",
    "EXPIRE k 0|3000|7000 |nx|XX|GT|LT |XX|LT|NOW", "EXPIRE|PEXPIRE k -5|1.5|7000000|MAX|MIN", "EXPIREAT k AT|1 |GT|LT",
    "PEXPIREAT k AT000|1 |GT|LT", "SCAN 0 COUNT|match|TYPE|NOW |0|99|k|string|LIST", "SCAN x",
    "FLUSHDB SYNC SYNC", "PING|ECHO a",
    "PING|RESET|EXEC|DISCARD|UNWATCH", "SELECT 0|-1|99|x", "HELLO 1|4|x", "HELLO 2 SETNAME|AUTH|NOW",
    "HELLO 2 AUTH a |b", "AUTH a |b |c", "CLIENT SETNAME !~", "CLIENT GETNAME", "CLIENT NO-EVICT on|OFF|x", "ACL WHOAMI|USERS",
    "ACL CAT x", "COMMAND INFO x", "CONFIG SET maxmemory 0", "CONFIG GET maxmemory|TIMEOU?|x",
]  # fmt: skip
STATES = ["DEL k", "SET k text", "SET k -12 EX 5000", "SET k 1", "RPUSH k a b a c"]
RECORDED = Path(__file__).with_name("answers_of_redis.txt.xz")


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
@pytest.mark.programs
def test_random_commands_get_the_answers_of_redis(
    tmp_path: Path, seed: int, lists: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.kv.elements.BLOCK_ELEMENTS", 3)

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


async def transcript(wire: Wire) -> list[str]:
    """Returns the answer and the effect of each form in each state. Also the arity, keys and categories of each command."""
    found, start = [], int(time.time())
    numbers = {"AT": start + 3000, "AT000": (start + 3000) * 1000, "MAX": 2**63 - 1, "MIN": -(2**63)}
    for form in FORMS:
        for state, *words in itertools.product(STATES, *[word.split("|") for word in form.split()]):
            line = " ".join(str(numbers.get(word, word)) for word in words if word)
            lines = ["SET other 1", state, line, "MGET k other", "LRANGE k 0 -1", "TTL k", "DEL k other 2"]
            found.append(f"{state}; {' '.join(words)}: {(await answers(wire, lines, start))[2:]}")
    for name in sorted(
        map(bytes.decode, RIGHTS.keys() - {b"QUIT", b"CLIENT|NO-TOUCH", b"CLIENT|SETINFO"})
    ):  # 7.0 lacks two
        for count in range(3 if name == "CONFIG|SET" else 5):  # Redis can set several values
            reply, _ = await answers(wire, [name.lower().replace("|", " ") + " x" * count, "RESET"], start)
            found.append(f"{name} takes {count}: {'wrong number' not in str(reply)}")
        if "|" not in name:
            wire.send(f"COMMAND INFO {name}")
            rows: Any = await wire.reply()
            found += [f"{row[:2]} {row[3:6]} {sorted(row[6])} {row[3] and b'write' in row[2]}" for row in rows]
    return found


@served
async def test_each_form_of_each_command_gets_the_recorded_answer_of_redis(connect: Connect) -> None:
    pairs = zip(
        await transcript(await connect()), lzma.decompress(RECORDED.read_bytes()).decode().split("\n"), strict=True
    )
    assert [(ours, theirs) for ours, theirs in pairs if ours != theirs] == []


@pytest.mark.programs
def test_the_recorded_answers_and_the_names_of_commands_are_those_of_redis(tmp_path: Path) -> None:
    async def main() -> None:
        async with real_redis(tmp_path) as redis:
            text = "\n".join(await transcript(redis)).encode()
            redis.send("COMMAND")
            rows: Any = await redis.reply()
        (new := tmp_path / RECORDED.name).write_bytes(lzma.compress(text))
        assert text == lzma.decompress(RECORDED.read_bytes()), (
            f"after a change of the commands, copy {new} to {RECORDED}"
        )
        assert not LACKING & COMMANDS.keys()
        assert {row[0].upper() for row in rows} <= LACKING | COMMANDS.keys()

    asyncio.run(main())


@pytest.mark.programs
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


@pytest.mark.programs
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
