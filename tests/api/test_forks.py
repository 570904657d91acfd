"""Processes that fork with an open node: the child cannot use the node, and does it no harm."""

import subprocess
import sys
from pathlib import Path

import pytest

from nodes import book

PROGRAM = """
import asyncio, os, sys, threading, time
if sys.argv[3] == "no hooks":  # as in a fork in C
    register = os.register_at_fork
    os.register_at_fork = lambda **hooks: "paxos" in sys._getframe(1).f_globals["__name__"] or register(**hooks)
import paxos, paxos.recipes
from paxos.metrics import Health

class Machine(paxos.StateMachine):
    def apply(self, instance, value):
        return value
    def read(self, query):
        return query

def calls(node):
    admin = node.admin
    return {
        "leader": node.leader, "leaders": node.leaders, "members": node.members, "status": node.status,
        "on_leader_change": lambda: node.on_leader_change(print), "wait_ready": node.wait_ready,
        "propose": lambda: node.propose(b"x"), "propose_many": lambda: node.propose_many([b"x"]),
        "execute": lambda: node.execute(b"x"), "execute_many": lambda: node.execute_many([b"x"]),
        "abandon": lambda: node.abandon("k"), "read": lambda: node.read(1), "read_many": lambda: node.read_many([1]),
        "tables": lambda: node.tables(paxos.recipes.Counter).change(),
        "groups": node.groups, "group": lambda: node.group("a"),
        "create_group": lambda: node.create_group("a", kind="b"), "drop_group": lambda: node.drop_group("a"),
        "add": lambda: admin.add(2, "127.0.0.1:1"), "move": lambda: admin.move(1, "127.0.0.1:1"),
        "promote": lambda: admin.promote(2), "remove": lambda: admin.remove(1),
        "replace": lambda: admin.replace(1, 2, "127.0.0.1:1"), "memberships": admin.memberships,
        "on_members_change": lambda: admin.on_members_change(print), "checkpoint": admin.checkpoint,
        "group_changes": admin.group_changes,
        "skip": lambda: admin.skip(0, 0, "00000000"), "upgrade": admin.upgrade,
        "reset_time": admin.reset_time,
        "resume": admin.resume, "unused_data": admin.unused_data, "drop_data": lambda: admin.drop_data([]),
        "set_key_limit": lambda: admin.set_key_limit(5), "set_key_lifetime": lambda: admin.set_key_lifetime(5),
        "set_quota": lambda: admin.set_quota(0),
        "set_event_limit": lambda: admin.set_event_limit(1 << 20), "events": lambda: node.events().get(),
        "resign": admin.resign, "set_lease": lambda: admin.set_lease(1), "transfer": lambda: admin.transfer(2),
        "transfer_all": admin.transfer_all, "set_voters": lambda: admin.set_voters("a", [1]),
        "set_replicas": lambda: admin.set_replicas(1), "rebalance": admin.rebalance,
        "backup": lambda: admin.backup("never written"), "open_backup": admin.open_backup,
        "purge": admin.purge, "watch": lambda: first_of(node.watch(paxos.recipes.Counter.total("a"))),
    }

def first_of(watch):
    return watch.__anext__() if hasattr(watch, "__anext__") else next(watch)

def ended(call):
    result = call()
    if asyncio.iscoroutine(result):
        result.send(None)

def child(node, leaders, handles=()):
    assert "parent" in Health.of(node).reason
    made = calls(node)
    public = {name for name in dir(node) + dir(node.admin) if name[0] != "_"} - {"open", "close", "admin", "in_process"}
    assert public == set(made), public ^ set(made)
    if leaders is not None:
        made["next"] = lambda: next(leaders)
    for handle in handles:
        for call in (handle.execute, handle.propose, handle.read, handle.abandon):
            made[call] = lambda call=call: call(b"x")
        made[handle.status] = handle.status
    for name, call in made.items():
        try:
            ended(call)
        except paxos.NodeClosed as error:
            assert "`paxos run`" in str(error)
        else:
            raise AssertionError(f"{name} did not raise")

def forked(run):
    process = os.fork()
    if process == 0:
        try:
            run()
        except BaseException as error:
            print(repr(error), flush=True)
            os._exit(1)
        os._exit(0)
    end = time.monotonic() + 30
    while (done := os.waitpid(process, os.WNOHANG))[0] == 0:
        if time.monotonic() > end:
            os.kill(process, 9)
        time.sleep(0.01)
    assert done[1] == 0, done

def threads():
    with paxos.SyncNode.open(sys.argv[1], node_id=1, cluster={1: sys.argv[2]}, state_machine=Machine) as node:
        node.propose(b"a", timeout=30)
        leaders = node.leaders()
        next(leaders)
        def run():
            child(node, leaders)
            del leaders_of[:]
            node.close()
            with node:
                pass
            paxos._at_exit()
        leaders_of = [leaders]
        forked(run)
        assert node.propose(b"b", timeout=30) == b"b"
        assert node.leader().node_id == 1

async def loop():
    async with await paxos.Node.open(sys.argv[1], node_id=1, cluster={1: sys.argv[2]}, state_machine=Machine,
                                     kinds={"b": Machine}) as node:
        await node.propose(b"a", timeout=30)
        handles = [node.group("a"), await node.create_group("a", kind="b", timeout=30), node.group("a")]
        await handles[1].execute(b"a")
        def run():
            child(node, None, handles)
            asyncio.events._set_running_loop(None)
            asyncio.run(node.close())
        forked(run)
        assert await node.propose(b"b", timeout=30) == b"b"

threads()
asyncio.run(loop())
print("fine")
"""


@pytest.mark.long
@pytest.mark.parametrize("fork", ["os.fork", "no hooks"])
def test_in_a_forked_child_every_method_but_close_raises(fork: str, tmp_path: Path) -> None:
    """The node of the parent continues."""
    run = [sys.executable, "-W", "ignore", "-c", PROGRAM, str(tmp_path / "1"), book(1)[1], fork]
    done = subprocess.run(run, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stdout) == (0, "fine\n"), done.stdout + done.stderr
