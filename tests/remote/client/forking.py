"""The programs of ``test_forks.py``. The arguments are the name of a program, the address of a node, and the kind of fork."""

import asyncio
import gc
import os
import select
import signal
import stat
import sys
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

NAME, ADDRESS, FORK = sys.argv[1:]
DEADLINE = 60
if FORK == "no hooks":  # as in a fork in C. A real one may also leave the GIL to a thread that the child lacks
    register = os.register_at_fork
    os.register_at_fork = lambda **hooks: (
        None if sys._getframe(1).f_globals["__name__"].startswith("paxos") else register(**hooks)
    )

import paxos  # noqa: E402
from paxos.recipes import Counter, Dict, Queue  # noqa: E402
from paxos.remote.client.direct import WARM_UP_CALLS  # noqa: E402

ADD, TOTAL = Counter.add("a", 1), Counter.total("a")


def in_child(work: Callable[[], object]) -> None:
    if (child := os.fork()) == 0:
        signal.alarm(DEADLINE)
        try:
            work()
            gc.collect()
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    assert os.waitpid(child, 0)[1] == 0


def refused(call: Callable[[], Any], advice: str) -> None:
    try:
        if asyncio.iscoroutine(result := call()):
            result.send(None)
    except paxos.NodeClosed as error:
        text = str(error)
    else:
        text = f"no error in line {call.__code__.co_firstlineno}"
    assert advice in text, text


def threads() -> None:
    """Each child writes as a new caller, through each handle, and on several threads at once."""
    client = paxos.connect_sync(ADDRESS, timeout=DEADLINE)
    counter = Counter.on(client.create_group("g", kind="counter", timeout=DEADLINE), "a")
    admin, leaders = client.admin, client.leaders()
    before = 2 * WARM_UP_CALLS
    for _ in range(before):
        client.execute(ADD)

    def work() -> None:
        with ThreadPoolExecutor(4) as pool:
            assert len(set(pool.map(lambda _: client.execute(ADD), range(4)))) == 4
        assert len([each for each in threading.enumerate() if each.name == "paxos-client"]) == 1
        counter.add(1)
        admin.checkpoint()
        assert next(leaders) is not None

    in_child(work)
    in_child(lambda: (work(), in_child(lambda: client.execute(ADD)), client.close()))
    assert (client.execute(ADD), counter.total()) == (before + 10, 2)


def threads_end() -> None:
    """A child closes or drops what it has inherited. Subscriptions, backups and callbacks stay with the parent."""
    client = paxos.connect_sync(ADDRESS, timeout=DEADLINE)
    held = [paxos.connect_sync(ADDRESS, timeout=DEADLINE)]
    events, idle, backup = client.events(), client.events("none"), client.admin.open_backup()
    buffered, called = threading.Event(), []
    events.when_ready(buffered.set)
    idle.when_ready(lambda: called.append("ready"))
    Dict.on(client).set("key", 1)
    assert buffered.wait(DEADLINE)
    backup.read(1)

    def work() -> None:
        refused(lambda: events.get(0), "Subscribe again")
        refused(lambda: events.when_ready(print), "Subscribe again")
        refused(lambda: backup.read(1), "Begin another one")
        for each in events, idle, backup, client, client:
            each.close()
        held.clear()
        refused(lambda: client.execute(ADD), "was closed")
        assert not called

    wire = client._thread._made.link.router.home.own
    in_child(work)
    assert events.get(0) is not None
    assert backup.read()
    assert (client.execute(ADD), held[0].execute(ADD), wire.open) == (1, 2, True)


def child_releases() -> None:
    """A child keeps no socket of its parent. Without hooks, that holds once it has dropped the client."""
    held = [paxos.connect_sync(ADDRESS, timeout=DEADLINE)]
    descriptor = held[0]._thread._made.link.router.home.own.transport.get_extra_info("socket").fileno()

    def work() -> None:
        if FORK == "no hooks":
            held.clear()
            gc.collect()
        assert not stat.S_ISSOCK(os.fstat(descriptor).st_mode)

    in_child(work)
    assert held[0].execute(ADD) == 1


def loop_refuses() -> None:
    loop = asyncio.new_event_loop()
    client = loop.run_until_complete(paxos.connect(ADDRESS, timeout=DEADLINE).__aenter__())
    loop.run_until_complete(client.execute(ADD))
    group, events, leaders = client.group("g"), client.events(), client.leaders()
    block = Queue.on(client, "q").job()
    loop.run_until_complete(Queue.on(client, "q").put(1))
    loop.run_until_complete(block.__aenter__())

    async def calls() -> None:
        for call in (
            lambda: client.execute(ADD),
            lambda: client.execute_many([ADD]),
            lambda: client.propose(ADD),
            lambda: client.read(TOTAL),
            lambda: client.status(),
            lambda: client.wait_ready(),
            lambda: client.events(),
            lambda: client.on_leader_change(print),
            lambda: client.admin.checkpoint(),
            lambda: client.admin.open_backup(),
            lambda: group.execute(ADD),
            lambda: Counter.on(client, "a").add(1),
            lambda: anext(leaders),
        ):
            refused(call, "Call paxos.connect() after the fork")
        refused(lambda: events.get(), "Subscribe again")

    async def ends() -> None:
        await block.__aexit__(None, None, None)
        await events.aclose()
        await client.close()

    async def follows_advice() -> None:
        async with paxos.connect(ADDRESS, timeout=DEADLINE) as own:
            assert await own.execute(ADD) == 2

    wire = client._link.router.home.own
    in_child(lambda: loop.run_until_complete(calls()))
    in_child(lambda: loop.run_until_complete(ends()))
    in_child(lambda: (asyncio.run(calls()), asyncio.run(ends()), asyncio.run(follows_advice())))
    assert (loop.run_until_complete(client.execute(ADD)), wire.open) == (3, True)
    assert loop.run_until_complete(Queue.on(client, "q").counts()).taken == 1
    loop.run_until_complete(ends())
    loop.close()


def loop_runs_on() -> None:
    """A child runs the inherited loop without using the client, while calls of the parent are in flight."""
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)  # asyncio reports that the child has lost the socket
    client = loop.run_until_complete(paxos.connect(ADDRESS, timeout=DEADLINE).__aenter__())
    wire = client._link.router.home.own

    def run_loop() -> None:
        for _ in range(5):
            loop.run_until_complete(asyncio.sleep(0))

    for totals in [1], [2, 3]:  # the second proposal waits in a buffer
        calls = [client.propose(ADD, timeout=DEADLINE) for _ in totals]
        assert select.select([wire.transport.get_extra_info("socket")], [], [], DEADLINE)[0]
        in_child(run_loop)
        assert loop.run_until_complete(asyncio.gather(*calls)) == totals
    assert (loop.run_until_complete(client.execute(ADD)), wire.open) == (4, True)
    loop.run_until_complete(client.close())
    loop.close()


if __name__ == "__main__":
    globals()[NAME]()
