"""One script runs at a node and at a client, with asyncio and with threads. All four must have the same outcomes."""

import asyncio
import inspect
import io
import math
import operator
import tempfile
from annotationlib import Format
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import pytest

import paxos
from marks import long_cases
from nodes import DEADLINE, PATIENT, SMALL, book, until
from paxos.group.backups.backup_file import save_backup

END = "the end of the iteration"


class Overdrawn(Exception):
    pass


class Bank(paxos.Replicated):
    emits = int
    total: int = 0

    @paxos.command(raises=Overdrawn)
    def pay(self, amount: int) -> int:
        if self.total + amount < 0:
            raise Overdrawn(amount)
        self.total += amount
        self.emit("paid", amount)
        return self.total

    @paxos.query
    def share(self, parts: int) -> int:
        return self.total // parts


class Other(paxos.Replicated):
    @paxos.command
    def pay(self, amount: int) -> None: ...


class NoSnapshot(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> bytes:
        return value

    def snapshot(self, writer: Any) -> None:
        raise Overdrawn("no snapshot")

    def restore(self, reader: Any) -> None: ...


PAY, TOTAL = Bank.pay(1), Bank.share(1)
#: Arguments that each method accepts. They leave the cluster as it is, or as the script expects it.
USUAL: dict[str, dict[str, Any]] = {
    "execute": {"value": Bank.pay(0), "key": None, "machine": None},
    "execute_many": {"values": [Bank.pay(0)], "machine": None},
    "abandon": {"key": "given up"},
    "propose": {"value": Bank.pay(0), "machine": None},
    "propose_many": {"values": [Bank.pay(0)], "machine": None},
    "read": {"query": TOTAL, "consistency": "stale", "max_staleness": DEADLINE, "machine": None},
    "read_many": {"queries": [TOTAL], "consistency": "stale", "max_staleness": DEADLINE, "machine": None},
    **{
        name: {} for name in ("wait_ready", "status", "leader", "members", "groups", "admin.reset_time", "admin.resume")
    },
    "create_group": {"name": "kept", "kind": "bank", "voters": [1]},
    "drop_group": {"name": "missing"},
    "admin.skip": {"instance": 1, "index": 0, "checksum": "1a2b3c4d"},
    "admin.transfer": {"node_id": 9},
    "admin.transfer_all": {"node_id": 9},
    "admin.set_lease": {"seconds": 0},
    "admin.set_event_limit": {"size": 1 << 20},
    "admin.set_quota": {"size": 1 << 20},
    "admin.set_key_limit": {"keys": 1000},
    "admin.set_key_lifetime": {"seconds": 60},
    "admin.add": {"node_id": 2, "address": "127.0.0.1:1"},
    "admin.remove": {"node_id": 9, "give_up": ()},
    "admin.replace": {"old": 9, "new": 8, "address": "127.0.0.1:1"},
    "admin.promote": {"node_id": 9},
    "admin.move": {"node_id": 9, "address": "127.0.0.1:1"},
    "admin.set_voters": {"name": "kept", "voters": [1]},
    "admin.set_replicas": {"replicas": None},
    "admin.rebalance": {"unpin": ()},
    "admin.upgrade": {"kind": "bank"},
    "admin.unused_data": {},
    "admin.drop_data": {"data": []},
}
#: Each of these takes the place of each argument.
ODD: list[Any] = [None, True, -1, 1.5, math.nan, 1 << 70, "", "\ud800", b"x", [None], ["1"], Overdrawn]
ODD_TIMEOUTS: list[Any] = ["1", [], math.nan]


class Script:
    """Makes calls, and notes their outcomes."""

    def __init__(self, threads: bool) -> None:
        self.threads = threads
        self.outcomes: list[tuple[str, object]] = []
        self.used: set[str] = set()

    async def call(self, on: Any, name: str, /, *arguments: Any, **keywords: Any) -> Any:
        """Returns the result or the error. The script names the methods that asyncio code does not await."""
        self.used.add(name)
        method = getattr(on.admin, name[6:]) if name.startswith("admin.") else getattr(on, name)
        if "timeout" in inspect.signature(method).parameters:
            keywords.setdefault("timeout", DEADLINE)
        begin = partial(method, *arguments, **keywords)
        try:
            at_once = "group", "tables", "watch", "leaders", "memberships", "group_changes", "open_backup"
            if name.rpartition(".")[2] in at_once or "on_" in name:
                return begin()
            if name == "events" and not self.threads:
                return await begin().__aenter__()
            return await (asyncio.to_thread(begin) if self.threads else begin())
        except Exception as error:
            return error

    async def expect(self, outcome: object, on: Any, name: str, /, *arguments: Any, **keywords: Any) -> Any:
        """Checks that a call has this result, or a result or error of this class."""
        got = await self.call(on, name, *arguments, **keywords)
        assert (type(got) if isinstance(outcome, type) else got) == outcome, (name, got)
        self.outcomes.append((name, _comparable(got)))
        return got

    async def next(self, changes: Any) -> Any:
        step = asyncio.to_thread(next, changes, END) if self.threads else anext(changes, END)
        return await asyncio.wait_for(step, DEADLINE)

    async def reaches(self, changes: Any, wanted: Callable[[Any], object]) -> None:
        while not wanted(value := await self.next(changes)):
            assert value != END

    async def try_odd_arguments(self, on: Any) -> None:
        for name, usual in USUAL.items():
            if not hasattr(on, name.partition(".")[0]):
                continue
            for parameter in [*usual, "timeout"]:
                for odd in ODD_TIMEOUTS if parameter == "timeout" else ODD:
                    if (parameter, odd) != ("voters", None):  # this would move the group
                        got = await self.call(on, name, **{**usual, parameter: odd})
                        self.outcomes.append((f"{name}({parameter}={odd!r})", _comparable(got)))


def _comparable(outcome: object) -> object:
    """Leaves out what differs from run to run."""
    if isinstance(outcome, paxos.PartialOutcome):
        return type(outcome), _comparable(outcome.outcomes)
    if isinstance(outcome, list):
        return [*map(_comparable, outcome)]
    if isinstance(outcome, paxos.Members):
        return [(member.node_id, member.role) for member in outcome.members]
    if isinstance(outcome, paxos.GroupInfo):
        return replace(outcome, leader=None, instance=None, size=None)
    if isinstance(outcome, paxos.Group | paxos.SyncGroup):
        return "a group"
    return outcome if isinstance(outcome, paxos.Outcome | str | bytes | None) else type(outcome)


async def lead(script: Script, group: Any, peer: paxos.Group) -> None:
    """Makes node 1 the leader by a transfer. The nodes could move any other leadership to even out their groups."""
    await peer.read(TOTAL, timeout=DEADLINE)
    await Script(script.threads).call(group, "admin.transfer", 2)  # refused if node 2 leads already
    await peer.read(TOTAL, timeout=DEADLINE)
    await peer.admin.transfer(1, DEADLINE)
    await script.reaches(await script.call(group, "leaders"), lambda leader: leader and leader.node_id == 1)


async def use_group(script: Script, group: Any, peer: paxos.Group) -> None:
    expect = script.expect
    await expect(None, group, "wait_ready")
    await lead(script, group, peer)
    _, cursor = await script.call(group, "read", TOTAL, with_cursor=True)
    watch = await script.call(group, "watch", TOTAL)
    assert await script.next(watch) == 0
    await expect(1, group, "execute", PAY)
    assert await script.next(watch) == 1
    watch.close()
    assert await script.next(watch) == END
    await expect(TypeError, group, "watch", PAY)
    events = await script.call(group, "events", "paid", after=cursor)
    assert (await script.next(events)).value == 1
    events.close()
    assert await script.next(events) == END
    await expect(paxos.ConfigError, group, "events", after=cursor[1:])
    await expect([2, 3], group, "execute_many", [PAY, PAY])
    await expect(4, group, "propose", PAY)
    await expect([5, 6], group, "propose_many", iter([PAY, PAY]))
    for _ in range(2):
        await expect(7, group, "execute", PAY, key="once")
    await expect(paxos.KeyReused, group, "execute", Bank.pay(2), key="once")
    assert (await expect(paxos.Outcome, group, "abandon", "once")).applied
    assert not (await expect(paxos.Outcome, group, "abandon", "never")).applied
    await expect(paxos.Fenced, group, "execute", PAY, key="never")
    await expect(7, group, "read", TOTAL)
    await expect([7, 3], group, "read_many", iter([TOTAL, Bank.share(2)]), consistency="lease")
    await expect([], group, "read_many", [])
    assert type(await script.call(group, "tables", Bank)).__name__ == ("SyncTables" if script.threads else "Tables")
    await expect(TypeError, group, "tables", Overdrawn)
    await expect(ZeroDivisionError, group, "read", Bank.share(0))
    await expect(TypeError, group, "read", PAY)
    for write in ("execute", "propose"):
        await expect(Overdrawn, group, write, Bank.pay(-100))
        await expect(TypeError, group, write, TOTAL)
        await expect(TypeError, group, write, Other.pay(1))
        await expect([], group, f"{write}_many", [])
        await expect(paxos.PartialOutcome, group, f"{write}_many", [Bank.pay(0), Bank.pay(-100)])

    await expect(None, group, "admin.set_event_limit", 1 << 21)
    await expect(None, group, "admin.set_quota", 1 << 21)
    await expect(None, group, "admin.set_key_limit", 77)
    await expect(None, group, "admin.set_key_lifetime", 88)
    await expect(None, group, "admin.set_lease", 0.25)
    status = await expect(paxos.NodeStatus, group, "status")
    assert (status.node_id, status.key_limit, status.key_lifetime, status.lease) == (1, 77, 88, 0.25)
    assert status.event_limit == 1 << 21 > status.event_bytes > 0
    await expect(None, group, "admin.set_lease", 0)
    await expect(None, group, "admin.reset_time")
    await expect(None, group, "admin.resume")
    assert await expect(int, group, "admin.checkpoint") >= status.applied
    await expect(paxos.ConfigError, group, "admin.skip", 1, 0, "1a2b3c4d")

    heard: list[Any] = []
    stop = await script.call(group, "on_leader_change", heard.append)
    leaders = await script.call(group, "leaders")
    first = await expect(await script.next(leaders), group, "leader")
    for name, arguments in (("admin.transfer", [2]), ("admin.resign", [])):
        leader = await expect(paxos.Leader, group, name, *arguments)
        assert leader.node_id == 2
        await script.reaches(leaders, partial(operator.eq, leader))
        await until(partial(heard.__contains__, leader), "the callback")
        await expect(paxos.NotAvailable, group, name, *arguments)
        await expect(paxos.NotAvailable, group, "admin.set_lease", 0)
        await lead(script, group, peer)
    assert first not in heard
    stop()


async def use_cluster(script: Script, node: Any, peer: paxos.Node, path: Path) -> None:
    expect = script.expect
    assert await expect(paxos.Members, node, "members") == await peer.members()
    heard: list[paxos.Members] = []
    stop = await script.call(node, "admin.on_members_change", heard.append)
    changes = await script.call(node, "admin.group_changes")
    assert isinstance(await script.next(changes), int)
    memberships = await script.call(node, "admin.memberships")
    assert (await script.next(memberships)).ids == (1, 2)
    assert (await expect(paxos.Members, node, "admin.add", 3, "127.0.0.1:3", observer=True)).observers == (3,)
    await script.reaches(memberships, lambda members: members.observers)
    await until(lambda: heard and heard[0].observers, "the callback")
    stop()
    assert (await expect(paxos.Members, node, "admin.move", 3, "127.0.0.1:4")).get(3).address == "127.0.0.1:4"
    assert (await expect(paxos.Members, node, "admin.promote", 3)).learners == (3,)
    assert (await expect(paxos.Members, node, "admin.replace", 2, 4, "127.0.0.1:5")).learners == (3, 4)
    await expect(paxos.Members, node, "admin.remove", 4, force=True)
    assert (await expect(paxos.Members, node, "admin.remove", 3, give_up=["kept"])).ids == (1, 2)
    await expect(paxos.ChangeRefused, node, "admin.promote", 3)
    assert len(heard) == 1
    await expect(1, node, "admin.upgrade")
    await expect([], node, "admin.unused_data")
    await expect(None, node, "admin.drop_data", [])
    await expect([], node, "admin.purge")

    info = await expect(paxos.BackupInfo, node, "admin.backup", path / "backup")
    assert (info.bytes, set(info.instances)) == ((path / "backup").stat().st_size, {"", "kept"})
    await expect(paxos.ConfigError, node, "admin.backup", path / "backup")
    await expect(TypeError, node, "admin.backup", io.StringIO())
    with await script.call(node, "admin.open_backup") as stream:
        assert (await asyncio.to_thread(save_backup, stream.read, io.BytesIO())).cluster_id == info.cluster_id
        assert await asyncio.to_thread(stream.read, 1) == b""
    with pytest.raises(paxos.PaxosError, match="closed"):
        await asyncio.to_thread(stream.read, 1)

    away = await script.call(node, "create_group", "away", kind="bank", voters=range(2, 3))
    await expect(paxos.ChangeRefused, node, "create_group", "away", kind="plain")
    # A node refuses with a private subclass. A client follows the group, and finds that node 2 serves no clients.
    assert isinstance(await script.call(away, "status"), paxos.NotAvailable)
    assert isinstance(await script.call(await script.call(node, "group", "away"), "read", TOTAL), paxos.NotAvailable)
    await expect(paxos.PaxosError, node, "admin.backup", io.BytesIO())
    assert list((await expect(paxos.BackupInfo, node, "admin.backup", io.BytesIO(), partial=True)).missing) == ["away"]
    assert [group.voters for group in await expect(list, node, "groups")] == [(1,), (2,)]
    assert (await expect(paxos.GroupInfo, node, "admin.set_voters", "away", {1})).voters == (1,)
    await expect(1, away, "execute", PAY)
    await expect(None, node, "admin.set_replicas", 2)
    await expect(["away"], node, "admin.rebalance", unpin=["away"])

    leaders, fresh = await script.call(away, "leaders"), await script.call(node, "create_group", "away", kind="bank")
    await script.reaches(leaders, bool)
    await expect(None, node, "drop_group", "away")
    await script.reaches(leaders, lambda leader: leader == END)
    await expect(paxos.UnknownGroup, node, "drop_group", "away", force=True)
    await expect(paxos.UnknownGroup, await script.call(node, "group", "away"), "admin.checkpoint")
    await expect(paxos.ConfigError, node, "group", "")
    plain = await script.call(node, "create_group", "away", kind="plain", voters=[1])
    await expect(b"a", plain, "execute", b"a")
    await expect(Overdrawn, plain, "admin.checkpoint")
    for old in (away, fresh):
        await expect(paxos.UnknownGroup, old, "execute", PAY)
        await expect(paxos.UnknownGroup, old, "admin.set_key_limit", 5)
    await expect(None, node, "drop_group", "away", force=True)


async def play(face: type, named: bool, path: Path) -> Script:
    threads = face in (paxos.SyncNode, paxos.SyncClient)
    script, serve = Script(threads), f"unix:{path}/node.sock"
    kinds = {"bank": Bank, "plain": NoSnapshot}
    same: dict[str, Any] = {"cluster": book(2), "state_machine": Bank, "kinds": kinds, **SMALL, **PATIENT}
    async with AsyncExitStack() as stack:
        peer = await stack.enter_async_context(paxos.Node.open(path / "2", node_id=2, **same))
        node: Any
        if threads:
            node = paxos.SyncNode.open(path / "1", node_id=1, serve=serve, **same)
            stack.push_async_callback(asyncio.to_thread, node.close)
            node = (
                stack.enter_context(paxos.connect_sync(serve, timeout=DEADLINE)) if face is paxos.SyncClient else node
            )
        else:
            node = await stack.enter_async_context(paxos.Node.open(path / "1", node_id=1, serve=serve, **same))
            if face is paxos.Client:
                node = await stack.enter_async_context(paxos.connect(serve, timeout=DEADLINE))
        assert type(node) is face
        await script.call(node, "create_group", "kept", kind="bank", voters=[1])
        group = await script.call(node, "create_group", "shop", kind="bank") if named else node
        await use_group(script, group, peer.group("shop") if named else peer)
        await script.try_odd_arguments(group)
        if not named:
            await use_cluster(script, node, peer, path)
            await script.expect(None, node, "drop_group", "kept")
            await script.expect(None, node, "admin.transfer_all", 2)
        leaders = await script.call(group, "leaders")
        await script.next(leaders)
        await script.expect(None, node, "close")
        await script.reaches(leaders, lambda leader: leader == END)
        for name, usual in USUAL.items():
            # A closed node still tells what it has known.
            if hasattr(group, name.partition(".")[0]) and name not in ("status", "leader", "members", "groups"):
                script.outcomes.append((f"{name} after close", _comparable(await script.call(group, name, **usual))))
    return script


@cache
def played(face: type, named: bool) -> Script:
    with tempfile.TemporaryDirectory() as path:
        return asyncio.run(play(face, named, Path(path)))


def methods(face: type) -> dict[str, list[inspect.Parameter]]:
    admin = paxos.SyncAdmin if issubclass(face, paxos.SyncGroup) else paxos.Admin
    return {
        prefix + name: [*inspect.signature(getattr(owner, name), annotation_format=Format.STRING).parameters.values()]
        for prefix, owner in (("", face), ("admin.", admin))
        for name in dir(owner)
        if name[0] != "_" and name not in ("admin", "in_process", "open", "close")
    }


FACES = paxos.Node, paxos.SyncNode, paxos.Client, paxos.SyncClient
CASES = [(face, named) for face in FACES for named in (False, True)]
SHORT = paxos.SyncClient, True


@pytest.mark.parametrize(("face", "named"), [SHORT, *long_cases(*[case for case in CASES if case != SHORT])])
def test_nodes_and_clients_have_the_same_outcomes(face: type, named: bool) -> None:
    script, model = played(face, named), played(paxos.Node, named)
    assert methods(face) == methods(paxos.Node)
    assert named or script.used == {*methods(face), "close"}
    assert [(own, other[1]) for own, other in zip(script.outcomes, model.outcomes, strict=True) if own != other] == []
    # An odd argument gets an error that was made for it.
    errors = [
        (call, outcome)
        for call, outcome in script.outcomes
        if isinstance(outcome, type) and issubclass(outcome, Exception)
    ]
    assert [each for each in errors if "(" in each[0] and not issubclass(each[1], paxos.PaxosError | TypeError)] == []
