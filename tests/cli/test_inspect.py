"""``paxos inspect state`` and ``paxos inspect history``: at a running node, on a directory, and on a backup."""

import asyncio
import collections
import dataclasses
import datetime
import decimal
import enum
import json
import logging
import math
import os
import shutil
import signal
import sys
import threading
from concurrent.futures import Future
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import pydantic
import pytest
import redis.asyncio

import paxos
from nodes import DEADLINE, book, cluster, until
from paxos.cli import main
from paxos.cli.files import exit_on_sigterm
from paxos.group.checkpoints.chosen import ChosenLog
from paxos.group.system.records import CALLS_ID, SYSTEM_ID, AbandonKey, Calls, JoinParts, KeyedCalls, ValuePart
from paxos.kv import KvServer, KvStateMachine
from paxos.node.backups import excerpt
from paxos.offline.history import _Values
from paxos.offline.json_data import to_json
from paxos.offline.replay import StoredGroup
from paxos.offline.stopped_node import StoppedNode
from paxos.recipes import Counter, Dict

NOISE = "what the code of a user prints must not get into the JSON"


@dataclasses.dataclass(frozen=True)
class Item:
    name: str
    price: decimal.Decimal


class OldShop(paxos.Replicated):
    stock: paxos.Table[str, int]
    items: tuple[Item, ...] = ()

    def __init__(self) -> None:
        if threading.current_thread().name.startswith("asyncio"):  # the thread of the tool
            print(NOISE)

    @paxos.command
    def add(self, name: str, count: int) -> None:
        self.stock[name] = self.stock.get(name, 0) + count

    @paxos.command
    def offer(self, item: Item) -> None:
        self.items += (item,)


class Shop(paxos.Replicated):
    stock: paxos.Table[str, int]
    items: tuple[Item, ...] = ()
    total: int = 0

    @paxos.command
    def deliver(self, count: int) -> None:
        self.total += count


class Words(paxos.StateMachine):
    """Has no snapshot, and cannot apply ``poison``."""

    def __init__(self) -> None:
        self.sizes: list[int] = []

    def apply(self, instance: int, value: bytes) -> None:
        if value == b"poison":
            raise RuntimeError("cannot apply this")
        self.sizes.append(len(value))


class OtherWords(Words):
    def apply(self, instance: int, value: bytes) -> Any:
        self.sizes.append(-1)
        return "another result"


class Hostile(Exception):
    def __repr__(self) -> str:
        return "\x1b[2J"


class RaisingWords(Words):
    def apply(self, instance: int, value: bytes) -> None:
        raise Hostile


class ExitingWords(Words):
    def apply(self, instance: int, value: bytes) -> None:
        sys.exit(0)


class Storing(Words):
    def __init__(self) -> None:
        raise AssertionError("this would open the files of a node")

    def last_applied(self) -> int:
        return -1


RECIPES = {0: Dict, 1: Counter}


def broken_factory() -> None:
    raise KeyError("DATABASE_URL")


def app(name: str) -> list[str]:
    return ["--app", f"{__name__}:{name}"]


class Tool:
    """Runs the command line. ``err`` is what the last run has written to stderr."""

    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys, self.err = capsys, ""

    async def __call__(self, *words: object, status: int = 0) -> str:
        self._capsys.readouterr()
        found = await asyncio.to_thread(main, ["inspect", *map(str, words)])
        out, self.err = self._capsys.readouterr()
        assert found == status, out + self.err
        self.err = self.err.replace(NOISE + "\n", "")
        assert not status or self.err.count("\n") == 1, "an error is one line"
        return self.err if status else out

    async def state(self, *words: object) -> Any:
        return json.loads(await self("state", *words))

    async def history(self, *words: object) -> list[dict[str, Any]]:
        return [json.loads(line) for line in (await self("history", "--json", *words)).splitlines()]

    async def calls(self, *words: object) -> list[tuple[str, Any]]:
        return [(each["command"], each["arguments"]) for each in await self.history(*words)]

    async def rows(self, *words: object) -> list[tuple[str, Any]]:
        """Returns each call of a typed group, with the rows that it has written."""
        found = await self.history(*words)
        return [(each["command"], {change["key"]: change["row"] for change in each["changes"]}) for each in found]


@pytest.fixture
def tool(capsys: pytest.CaptureFixture[str]) -> Tool:
    return Tool(capsys)


def files(path: Path) -> dict[Path, tuple[int, int]]:
    return {file: (file.stat().st_size, file.stat().st_mtime_ns) for file in [path, *path.rglob("*")]}


@pytest.mark.parametrize("name", [pytest.param("", marks=pytest.mark.long), "europe"])
def test_each_place_shows_the_same(tmp_path: Path, tool: Tool, name: str, caplog: pytest.LogCaptureFixture) -> None:
    at, shop, data = book(1)[1], [*app("OldShop"), "--group", name], tmp_path / "1"
    state = {"stock": {"a": 3, "b\x1b\x9b": 5, "ä": 7}, "items": [{"name": "hat", "price": "1.50"}]}
    calls = [("add", {key: count}) for key, count in [("a", 1), ("a", 3), ("b\x1b\x9b", 5), ("ä", 7)]]
    offer = ("offer", {"items": state["items"]})

    async def look(*place: object) -> None:
        assert await tool.state(*shop, *place) == state
        bare = "--group", name, *place
        assert await tool.rows(*bare) == [("(start)", {}), *calls, offer], "the repeated key has not run"
        found = await tool.history(*bare, "--command", "add")
        assert datetime.datetime.fromisoformat(found[0]["time"]).year >= 2024
        assert await tool.state(*shop, *place, "--before", found[0]["instance"] + 1, "stock") == {"a": 1}
        assert await tool.rows(*bare, "--command", "ADD", "--text", "ä") == calls[3:]
        assert await tool.rows(*bare, "--command", "Shop.offer") == await tool.rows(*bare, "--text", '"hat"') == [offer]
        assert await tool.rows(*bare, "--command", "ofer") == []
        assert tool.err == 'found no such command. These instances have "(start)", "add", "offer"\n'
        for at in 1, 2:  # before the checkpoint, and after it
            assert await tool.rows(*bare, "--from", found[at]["instance"]) == [*calls[at:], offer]
            assert not tool.err
        text = await tool("history", *bare, "--to", found[2]["instance"], "--text", "b", "--limit", 1)
        assert text.endswith('Z  add -> null; stock["b\\u001b\\u009b"] = 5\n')
        assert "Run this command in a checkout" in await tool("state", *app("Words"), *bare, status=1)
        assert "no group 'europa'" in await tool("state", *app("OldShop"), "--group", "europa", *place, status=1)

    async def story() -> None:
        async with cluster(tmp_path, 1, machine=OldShop, kinds={"shop": OldShop}, serve=at, mirror=False) as nodes:
            group = await nodes[1].create_group(name, kind="shop") if name else nodes[1]
            await group.execute(OldShop.add("a", 1))
            for _ in range(2):
                await group.execute(OldShop.add("a", 2), key="once")
            checkpoint = await group.admin.checkpoint()
            await group.execute_many([OldShop.add("b\x1b\x9b", 5), OldShop.add("ä", 7)])
            await group.execute(OldShop.offer(Item("hat", decimal.Decimal("1.50"))))
            with caplog.at_level(logging.INFO, "paxos"):
                await look("--at", at)
            assert "asks for 'BACKUP 30.0 STATE" in caplog.text
            assert "asks for 'BACKUP 30.0 LOG" in caplog.text
            assert (await group.status()).checkpoint == checkpoint, "a new checkpoint would shorten the history"
            assert "with --at" in await tool("state", *shop, "--path", data, status=1)
            await nodes[1].admin.backup(tmp_path / "backup")
        before = files(data)
        await look("--path", data)
        assert files(data) == before
        assert await tool.state(*shop, "--backup", tmp_path / "backup", "items", 0, "price") == "1.50"
        assert await tool.state(*shop, "--path", data, "--depth", 1) == {"stock": "<3 items>", "items": "<1 item>"}
        assert "has no 'c'. It has '" in await tool("state", *shop, "--path", data, "c", status=1)
        assert "stock has no 'c'. Its keys" in await tool("state", *shop, "--path", data, "stock", "c", status=1)
        assert "the last instance" in await tool("state", *shop, "--path", data, "--before", 999, status=1)
        assert "are gone" in await tool("state", *shop, "--backup", tmp_path / "backup", "--before", 1, status=1)

        segment = min(shutil.copytree(data, tmp_path / "corrupt").glob("log/*.seg"))
        with segment.open("r+b") as file:
            file.seek(3 * 4096 + 20)
            file.write(b"broken")
        assert "paxos inspect verify" in await tool("history", "--path", tmp_path / "corrupt", status=1)
        assert "paxos inspect verify" in await tool("state", *shop, "--path", tmp_path / "corrupt", status=1)
        for piece in data.glob("checkpoints/*.data"):
            piece.write_bytes(bytes(piece.stat().st_size))
        assert "use another node" in await tool("state", *shop, "--path", data, status=1)

    asyncio.run(story())


@pytest.mark.long
def test_commands_and_states_of_an_older_class(tmp_path: Path, tool: Tool) -> None:
    addresses, shop = book(1), [*app("Shop"), "--path", tmp_path / "1"]

    async def story() -> None:
        async with cluster(tmp_path, 1, machine=OldShop, addresses=addresses) as nodes:
            await nodes[1].execute(OldShop.add("a", 4))
        before = {"stock": {"a": 4}, "items": [], "total": 0}
        assert await tool.state(*shop) == before
        closed_at = int(tool.err.split()[-1])
        async with cluster(tmp_path, 1, machine=Shop, addresses=addresses) as nodes:
            await nodes[1].execute(Shop.deliver(1))
        assert await tool.state(*shop) == before | {"total": 1}
        calls = [("(start)", {}), ("add", {"a": 4}), ("deliver", {"total": 1})]
        assert ("(schema)", {}) in (rows := await tool.rows(*shop))
        assert [each for each in rows if each[0] != "(schema)"] == calls
        assert await tool.state(*shop, "--before", closed_at + 1) == before
        assert await tool.state(*app("OldShop"), *shop[2:]) == {"stock": {"a": 4}, "items": []}

    asyncio.run(story())


@pytest.mark.long
def test_recipes_bytes_large_values_and_a_failed_group(tmp_path: Path, tool: Tool) -> None:
    at = book(1)[1]
    words, recipes = [*app("Words"), "--at", at, "--group", "w"], [*app("RECIPES"), "--at", at]

    async def story() -> None:
        alarms: list[paxos.Alarm] = []
        options: Any = {"kinds": {"words": Words}, "serve": at, "max_value": 4 << 20, "on_alarm": alarms.append}
        async with cluster(tmp_path, 1, machine=RECIPES, **options) as nodes:
            await asyncio.gather(*(nodes[1].execute(Dict.set(key, 1), key=key) for key in "abc"))
            await nodes[1].execute(Counter.add("visits", 2))
            assert await tool.state(*recipes, 1) == {"_totals": {"visits": 2}}
            found = await tool.rows(*recipes, "--command", "set")
            assert [key for _, rows in found for key in rows if key in ("a", "b", "c")] == ["a", "b", "c"]
            assert 'machine 1: add -> 2; _totals["visits"] = 2' in await tool("history", *recipes)

            group, large = await nodes[1].create_group("w", kind="words"), b"x" * 400_000 + b"end"
            await group.propose(b"a\xff")
            await group.execute(large, key="large", timeout=DEADLINE)
            with pytest.raises(paxos.PaxosError):
                await group.propose(b"poison", timeout=DEADLINE)
            alarm = await until(lambda: next((one for one in alarms if one.kind == "apply-failed"), None), "the alarm")
            found = await tool.history(*words)
            assert [bytes.fromhex(each["hex"]) for each in found] == [b"a\xff", large, b"poison"]
            numbers = found[2]["instance"], found[2]["index"], found[2]["checksum"]
            assert numbers == (alarm.instance, alarm.index, alarm.checksum)
            assert "(400,003 bytes)" in await tool("history", *words, "--text", "xend")
            assert await tool.history(*words, "--command", "add") == []
            assert f"cannot apply instance {alarm.instance}" in await tool("state", *words, status=1)
            assert f"RuntimeError('cannot apply this') at {__file__}:" in tool.err
            assert "give its instance to --before" in tool.err
            assert await tool.state(*words, "--before", numbers[0]) == {"sizes": [2, len(large)]}
            await group.admin.skip(*numbers, timeout=DEADLINE)
            assert (await tool.history(*words, "--text", "poison"))[0]["notes"] == ["skipped"]
            assert await tool.state(*words, "--before", numbers[0] + 1) == {
                "sizes": [2, len(large)]
            }  # before the record
            assert await tool.state(*words) == {"sizes": [2, len(large)]}

    asyncio.run(story())


@pytest.mark.long
def test_the_key_value_service_and_its_rights(tmp_path: Path, tool: Tool, monkeypatch: pytest.MonkeyPatch) -> None:
    (acl := tmp_path / "acl").write_text("user admin on >pw ~* +backup\nuser app on >pw ~* +@all -@admin")
    monkeypatch.setenv("PAXOS_PASSWORD", "pw")

    async def story() -> None:
        async with cluster(
            tmp_path, 1, machine=KvStateMachine, serve=(at := book(1)[1]), access=paxos.Access(acl_file=acl)
        ) as nodes:
            server = KvServer(nodes[1])
            await server.start()
            client = redis.asyncio.Redis(host="127.0.0.1", port=server.address[1], single_connection_client=True)
            try:
                for line in ["SET a 1 NX EX 9999", "MULTI", "INCR a", "RPUSH l x y", "EXEC", "SET b 1 PXAT 1"]:
                    await client.execute_command(*line.split())
                kv = ["--app", "paxos.kv:KvStateMachine", "--at", at, "--user"]
                assert await tool.state(*kv, "admin", "keys") == {"a": "2", "l": ["x", "y"]}
                queued = [{"INCRBY": {"key": "a", "delta": 1}}, {"RPUSH": {"key": "l", "elements": ["x", "y"]}}]
                assert (await tool.calls(*kv, "admin", "--text", '"a"')) == [
                    ("SET", {"key": "a", "value": "1", "nx": True, "px": 9_999_000}),
                    ("EXEC", {"commands": queued}),
                ]
                await tool("history", *kv[2:], "admin")
                assert "give --app paxos.kv:KvStateMachine" in tool.err
                for command in "state", "history":
                    assert "Give another --user" in await tool(command, *kv, "app", status=1)
            finally:
                await client.aclose()
                await server.close()

    asyncio.run(story())


def test_a_log_whose_beginning_is_gone(tmp_path: Path, tool: Tool, monkeypatch: pytest.MonkeyPatch) -> None:
    at = book(1)[1]

    async def story() -> None:
        async with cluster(
            tmp_path, 1, machine=OldShop, serve=at, mirror=False, tuning=paxos.Tuning(log_hold=0)
        ) as nodes:
            node, count = nodes[1], 0

            async def shorten() -> int:
                nonlocal count
                before = (await node.status()).first_instance
                while (await node.status()).first_instance == before:
                    await node.execute(OldShop.add("x" * 60_000, 1))
                    await node.admin.checkpoint()
                    count += 1
                await node.execute(OldShop.add("last", count))
                return (await node.status()).first_instance

            kept = await shorten()
            found = await tool.history("--at", at)
            assert found[-1]["changes"] == [{"kind": "put", "table": "stock", "key": "last", "row": count}]
            assert found[0]["instance"] >= kept
            assert "the log no longer has the instances 0 to " in tool.err

            # The log gets shorter between two reads of the node.
            since, loop = ChosenLog.since, asyncio.get_running_loop()

            def late(*arguments: Any) -> Any:
                monkeypatch.setattr(ChosenLog, "since", since)
                asyncio.run_coroutine_threadsafe(shorten(), loop).result(DEADLINE)
                raise paxos.StorageError("the segment was deleted")

            monkeypatch.setattr(ChosenLog, "since", late)
            assert all(each["instance"] > kept for each in await tool.history("--at", at))
            assert "the log no longer has" in tool.err
        assert "last" in (await tool.rows("--path", tmp_path / "1"))[-1][1]
        # A reader without a checkpoint has no chain checksum to begin with.
        with StoppedNode(tmp_path / "1") as stopped:
            group = StoredGroup(stopped)
            group.checkpoints = []
            assert [instance for instance, _ in group.instances(group.first)] == list(range(group.first, group.end))

    asyncio.run(story())


def test_the_reader_at_a_node_rests_and_can_be_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    now, rests, stop = [0.0], [], Future[None]()
    wait = excerpt.futures.wait
    monkeypatch.setattr(excerpt.time, "thread_time", lambda: now[0])
    monkeypatch.setattr(excerpt.futures, "wait", lambda some, seconds: (rests.append(seconds), wait(some, 0))[1])
    pace = excerpt._Pace(stop)
    for now[0] in 0.0005, 0.5, 0.5005:
        pace()
    assert rests == [0.5 * excerpt.REST_FACTOR]
    stop.set_result(None)
    now[0] = 1
    with pytest.raises(paxos.NotAvailable):
        pace()


def test_each_record_gives_its_values_and_notes() -> None:
    def call(number: int, watermark: int) -> Calls:
        return Calls(0, 3, 0, bytes(16), number, watermark, 0, b"c")

    values, batch = _Values(), Calls(0, 0, 2, bytes(16), 1, 0, 0, b"").encode()
    records = [call(0, 0), call(2, 2), call(1, 0), AbandonKey(0, 0, 0, bytes(16)), ValuePart(1, 5, 0, b"z")]
    records += [KeyedCalls(0, 0, 0, 0, 0, 0, bytes(32) + b"v"), JoinParts(1, 5, 1, SYSTEM_ID, call(2, 2).encode())]
    singles = [each.encode() for each in [*records, JoinParts(1, 6, 1, 4, b"x")]]
    runs = [(0, [b"plain"]), (1, []), (CALLS_ID, [batch, b"a", b"b"] * 2), (SYSTEM_ID, singles)]
    assert [(place, machine, value, *notes) for place, _, machine, value, notes in values.of(7, runs)] == [
        *[(0, 0, b"plain"), (2, 0, b"a"), (3, 0, b"b")],
        *[(5, 0, b"a", "repeats the call of 7.2"), (6, 0, b"b", "repeats the call of 7.3")],
        *[(7, 3, b"c"), (8, 3, b"c"), (9, 3, b"c", "a late attempt")],
        (12, 0, b"v", "its key was abandoned at 7.10"),
        (13, 3, b"cz", "repeats the call of 7.8"),
        (14, 4, b"x", "only the beginning of a large value: its parts are missing, or in earlier instances"),
    ]
    assert list(values._callers[bytes(11)].batches) == [2]


@pytest.mark.parametrize(
    ("words", "status", "told"),
    [
        (["--app", "shop"], 2, "is not MODULE:CLASS"),
        (["--app", "no_such_module:Shop"], 2, "or set PYTHONPATH"),
        (["--app", "shop.py:Shop"], 2, "is not MODULE:CLASS"),
        (app("Missing"), 2, "has no attribute 'Missing'\") (see"),
        (app("Item"), 2, "is not a state machine"),
        (app("Shop"), 2, "give --at ADDRESS, or -c FILE"),
        ([*app("Shop"), "--at", "h:1", "--backup", "b"], 2, "exactly one of"),
        ([*app("Shop"), "--at", "unix:/no/such/socket"], 1, "a running node"),
        ([*app("Shop"), "--backup", __file__], 1, "this is not a backup"),
        ([*app("Shop"), "--path", Path(__file__).parent], 1, "not a data directory"),
        ([*app("broken_factory"), "--at", "h:1"], 1, "cannot be made"),
        ([*app("Storing"), "--at", "h:1"], 1, "stores its state itself"),
        (["--app", "paxos.sql:Database", "--at", "h:1"], 1, "`paxos sql`"),
    ],
)
def test_bad_input_gives_one_line(tool: Tool, words: list[object], status: int, told: str) -> None:
    assert told in asyncio.run(tool("state", *words, status=status))


def test_a_default_that_no_command_has_replaced_is_in_the_state() -> None:
    class Seat:
        __slots__ = ("__dict__", "guest")
        guest: str
        row: int = 1

    class Venue(paxos.Replicated):
        LIMIT: ClassVar[int] = 9
        sold: int = 0
        name: str | None = None

    venue = Venue()
    venue.name = "Globe"
    assert to_json([venue, Seat()]) == [{"sold": 0, "name": "Globe"}, {"row": 1}]


def test_each_kind_of_value_becomes_json() -> None:
    class Point(NamedTuple):
        x: int

    class Model(pydantic.BaseModel, extra="allow"):
        a: int
        _private: int = 3

    ring: list[object] = []
    ring.append(ring)
    pairs: list[tuple[object, object]] = [
        (enum.Enum("Colour", "RED")(1), "RED"),
        (b"a\xff", "a\\xff"),
        (math.inf, "inf"),
        (1 << 20_000, hex(1 << 20_000)),
        (datetime.date(2026, 1, 2), "2026-01-02"),
        ({(1, "a"): Point(2), None: True}, {'[1, "a"]': {"x": 2}, "null": True}),
        ({1: "number", "1": "text"}, [[1, "number"], ["1", "text"]]),
        (collections.deque([set("a")]), [["a"]]),
        (ring, ["<same as .>"]),
        (Model(a=1, more=2), {"a": 1, "more": 2, "_private": 3}),
        (pydantic.HttpUrl("https://example.org/a"), "https://example.org/a"),
        (len, "<len>"),
    ]
    assert [to_json(value) for value, _ in pairs] == [shown for _, shown in pairs]


def test_objects_that_refer_to_each_other_are_printed_once() -> None:
    users: list[dict[str, Any]] = [{"friends": []} for _ in range(5)]
    for user in users:
        user["friends"] += [each for each in users if each is not user]
    small, large = [1], list(range(17))
    shown: Any = to_json({"deep": [[users[1]]], "users": users, "small": [small, small], "large": [large, large]})
    assert shown["users"][0] == {"friends": [f"<same as .users.{at}>" for at in range(1, 5)]}
    assert shown["deep"] == [["<same as .users.1>"]]
    assert (shown["small"], shown["large"]) == ([small, small], [large, "<same as .large.0>"])


@pytest.mark.long
def test_other_code_prints_no_state(tmp_path: Path, tool: Tool) -> None:
    at, data = book(1)[1], ["--path", tmp_path / "1"]

    async def story() -> None:
        async with cluster(tmp_path, 1, machine=Words, serve=at, mirror=False) as nodes:
            await nodes[1].propose(b"a")
            await until(lambda: not nodes[1]._runtime.first.applier.machines.results.unrecorded, "the checksums")
            assert "differ from those at the nodes" in await tool("state", *app("OtherWords"), "--at", at, status=1)
        assert await tool.state(*app("Words"), *data) == {"sizes": [1]}
        assert "checksum" not in tool.err
        assert "--results-revision 1" in await tool("state", *app("OtherWords"), *data, status=1)
        assert await tool.state(*app("OtherWords"), *data, "--results-revision", 1) == {"sizes": [-1]}
        assert "no checksum confirms: 1" in tool.err
        assert ": \\x1b[2J at " in await tool("state", *app("RaisingWords"), *data, status=1)
        assert "SystemExit(0)" in await tool("state", *app("ExitingWords"), *data, status=1)

    asyncio.run(story())


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_unwinds_so_that_copies_are_removed(number: int) -> None:
    before = signal.signal(number, lambda *_: None)
    try:
        with pytest.raises(SystemExit), exit_on_sigterm():
            os.kill(os.getpid(), number)
    finally:
        signal.signal(number, before)
