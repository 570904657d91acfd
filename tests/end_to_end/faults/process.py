"""A process with callers. Its arguments are its role, and its ``Place`` in JSON. An error in any thread ends it."""

import asyncio
import faulthandler
import json
import logging
import os
import signal
import sys
import threading
from pathlib import Path

import paxos
from end_to_end.faults import sql_callers, workers
from end_to_end.faults.history import ACKNOWLEDGED, FINAL, Place
from end_to_end.faults.sql_callers import Alchemy, Django, Sqlite
from end_to_end.faults.typed_callers import Typed

MODELS = ("objects", "tables", "lock")


def in_threads(*works: object) -> None:
    for work in works:
        threading.Thread(target=work, daemon=True).start()


async def embedded(place: Place) -> None:
    """Opens the node in the program of its callers. It has the settings and the port for Redis that ``paxos run`` would have."""
    from paxos.cli import run, run_redis_port, run_settings

    settings, stop = run_settings.load(Path("node.toml")), asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    port = await run_redis_port.open_port(settings, settings.redis)
    node = await paxos.Node.open(
        settings.path,
        node_id=settings.node_id,
        cluster=settings.cluster,
        **run.import_machines(settings),
        **settings.options,
    )
    await port.start(node)
    async with asyncio.TaskGroup() as group:
        works = [port.look_after(node), *(Typed(place, "at a node", model, node).work() for model in MODELS)]
        tasks = [group.create_task(work) for work in works]
        await stop.wait()
        tasks[0].cancel()
        await port.close()
        await node.close()  # under the calls
        os._exit(0)


async def clients(place: Place) -> None:
    from end_to_end.faults.redis_callers import Redis

    start = threading.Barrier(3)
    in_threads(*[lambda: Sqlite(place, "sqlite3, in chains").burst(start)] * start.parties)
    in_threads(*(Sqlite(place, name).work for name in sql_callers.KINDS))
    in_threads(Redis(place, "Redis").work, Redis(place, "RedisCluster").work)
    client = await paxos.connect(place.sockets, timeout=3600)
    callers = [Typed(place, "by a client", model, client) for model in MODELS]
    callers += [
        Typed(
            place,
            "by a sync client",
            "tables",
            await asyncio.to_thread(paxos.connect_sync, place.sockets, timeout=3600),
        )
    ]
    local = await paxos.connect(place.sockets[0], timeout=3600)
    readers = [Typed(place, "at one node, reading", model, local).watch() for model in MODELS[:2]]
    await asyncio.gather(audit(place, local), *readers, *(caller.work() for caller in callers))


async def audit(place: Place, client: paxos.Client) -> None:
    """Audits the database during each hold. At the end, it reads each part of each model at the node of this machine."""
    from end_to_end.faults.redis_callers import COMMANDS, Redis

    sql, redis, final = Sqlite(place, "audit"), Redis(place, "audit"), Path(place.folder, FINAL)
    while not final.exists():
        if not sql.may_call():
            await asyncio.to_thread(sql.audit)
        await asyncio.sleep(0.3)
    typed = [Typed(place, "audit", model, client) for model in MODELS[:2]]
    parts = json.loads(final.read_text())
    while parts:
        for caller in sql, redis, *typed:
            caller.part = parts[-1]
        calls = [await caller.read("final") for caller in typed]
        calls += await asyncio.to_thread(
            lambda: [sql.send("final"), *(redis.send(model, "final") for model in COMMANDS)]
        )
        if all(call.outcome == ACKNOWLEDGED for call in calls):
            parts.pop()
        else:
            await asyncio.sleep(0.3)
    with sql.attempt("finished"):
        pass


async def sqlalchemy(place: Place) -> None:
    __import__("sqlalchemy.ext.asyncio")  # two threads cannot import its cycles of modules at once
    __import__("paxos.sql.dialect")
    in_threads(Alchemy(place, "SQLAlchemy").work, Alchemy(place, "SQLAlchemy async").work)
    await asyncio.Event().wait()


async def django(place: Place) -> None:
    in_threads(Django(place, "Django").work)
    await asyncio.Event().wait()


def end_process(failure: threading.ExceptHookArgs) -> None:
    threading.__excepthook__(failure)
    os._exit(1)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(levelname)s %(name)s: %(message)s")
    threading.excepthook = end_process
    faulthandler.register(signal.SIGUSR1)
    sql_callers.give_up_early()
    role, given = sys.argv[1], Place(**json.loads(sys.argv[2]))
    if role == "workers":
        workers.supervise(given)
    asyncio.run(globals()[role](given))
