"""Workers that read the rows of their node. Their parent forks them, as a web server does, and kills and freezes them.

A worker writes through another machine's node, and reads at once through its own. That node has then seldom applied the write, so
only a mark keeps the read from an old version. Each query says in which process it has run.
"""

import asyncio
import contextlib
import functools
import itertools
import os
import random
import signal
import threading
import time
import traceback
from dataclasses import replace
from typing import Any, NoReturn

import app  # the release on this machine

import paxos
from end_to_end.faults.history import KEYS, LOCAL, LOCAL_READS, REFUSED, Call, Place
from end_to_end.faults.typed_callers import Typed
from paxos.remote.client.local_reads import BUSY_READS

MODELS = ("objects", "tables")
WORKERS = 2
#: The mean time between two kills or freezes.
FAULT_EVERY_SECONDS = 2.5
#: A confirmation of ``paxos.request()`` lasts so long.
CONFIRMED_NS = 100_000_000


class OnThisThread:
    """Lets a coroutine use a client for threads. Such a coroutine never suspends."""

    def __init__(self, target: Any) -> None:
        self._target = target

    def __getattr__(self, name: str) -> Any:
        async def call(*arguments: Any, **options: Any) -> Any:
            return getattr(self._target, name)(*arguments, **options)

        return call


class Worker(Typed):
    """``target`` is the client for its writes."""

    PAUSE_SECONDS = 0.4

    def __init__(self, place: Place, model: str, reader: Any, writer: Any) -> None:
        self._blocks, self._reader = isinstance(reader, paxos.SyncClient), reader
        super().__init__(place, f"in a worker's {'thread' if self._blocks else 'task'}", model, writer)
        self._reads = itertools.cycle(self.choose.sample(LOCAL_READS, len(LOCAL_READS)))

    def group_of(self, client: Any) -> Any:
        group = client if self.model == "objects" else client.group(self.model)
        return OnThisThread(group) if self._blocks else group

    def outcome_of(self, error: Exception, call: Call) -> str:
        """A freeze in a query may exceed its time limit."""
        return REFUSED if type(error) is TimeoutError and not call.writes else super().outcome_of(error, call)

    async def work(self) -> None:
        while True:
            await self.step()
            await asyncio.sleep(self.pause())

    def work_on_this_thread(self) -> None:
        while True:
            with contextlib.suppress(StopIteration):
                self.step().send(None)
            time.sleep(self.pause())

    async def step(self) -> None:
        if not self.may_call():
            return
        if self.choose.random() < 0.4:
            await self.append()
        kind = next(self._reads)
        if kind.startswith("request"):
            await self.request(kind)
        elif (await self.look(kind)).note == "":
            await self.hurry()

    async def hurry(self) -> None:
        """A client maps the rows only after some reads, which would take much of a worker's life."""
        with contextlib.suppress(paxos.Refused):
            for _ in range(BUSY_READS // 2):
                await self.group_of(self._reader).read(self.machine.one(0, 0), consistency="stale", timeout=0.3)

    async def append(self) -> None:
        with self.attempt(self.choose.choice(["execute"] * 5 + ["undo"])) as call, self.undone(call):
            texts, _ = await self.group.execute(self.begin_append(call), timeout=3)
            call.saw(texts)

    async def look(self, kind: str, confirmed_at: int | None = None) -> Call:
        """Makes one read. In a request, it need only show what was acknowledged before ``confirmed_at``."""
        how, _, consistency = kind.partition(" by ")
        group = self.group_of(self._reader)
        options = {"consistency": "stale" if kind == "stale" else consistency or "linearizable", "timeout": 3}
        with self.attempt(kind) as call:
            if confirmed_at is not None:
                call.began = max(confirmed_at, call.began - CONFIRMED_NS)
            one = functools.partial(self.machine.one, call.part)
            if how == "read_many":
                answers = await group.read_many([*map(one, KEYS)], **options)
            elif how in ("lone", "request"):
                answers = [await group.read(one(self.choose.choice(KEYS)), **options)]
            else:
                try:
                    answers = [await group.read(self.machine.scan(call.part, how), **options)]
                except app.Shown as error:
                    answers = [error.args]
            for texts, process in answers:
                for key, text in texts.items():
                    call.step("read", key, text)
                call.note = LOCAL if process == os.getpid() else ""
        return call

    async def request(self, kind: str) -> None:
        """Porcupine would let a later read of the block go back, so this method checks that."""
        began, seen = time.monotonic_ns(), dict.fromkeys(KEYS, "")
        with paxos.request():
            for _ in range(5):
                for step in (call := await self.look(kind, began)).steps:
                    assert step["text"].startswith(seen[step["key"]]), f"the read {call.token} of a request went back"
                    seen[step["key"]] = step["text"]
                if self.choose.random() < 0.1:
                    await self.append()
                    began = time.monotonic_ns()
                elif self.choose.random() < 0.1:
                    time.sleep(0.06)


def others_first(place: Place) -> list[str]:
    return [*place.sockets[1:], place.sockets[0]]


async def run_tasks(place: Place) -> None:
    """Their reads have only the node of this machine, so they stay with it in each fault."""
    reader, writer = [await paxos.connect(each, timeout=3600) for each in (place.sockets[0], others_first(place))]
    await asyncio.gather(*(Worker(place, model, reader, writer).work() for model in MODELS))


def be_worker(place: Place, reader: paxos.SyncClient, writer: paxos.SyncClient, parent: int) -> NoReturn:
    """The threads use the clients that the parent has used. The pipe ``parent`` ends with the parent."""
    try:
        first, second = (Worker(place, model, reader, writer).work_on_this_thread for model in MODELS)
        for work in second, lambda: asyncio.run(run_tasks(place)), lambda: os.read(parent, 1) or os._exit(0):
            threading.Thread(target=work, daemon=True).start()
        first()
    except BaseException:
        traceback.print_exc()
    os._exit(1)


def supervise(place: Place) -> NoReturn:
    choose, numbers, workers = random.Random(f"{place.seed} {place.process}"), itertools.count(), list[int]()
    reader, writer = (paxos.connect_sync(each, timeout=3600) for each in (place.sockets, others_first(place)))
    ended, alive = os.pipe()
    while True:
        with contextlib.suppress(paxos.Refused):
            for _ in range(BUSY_READS):  # so the client has mapped the rows when it forks
                reader.read(app.Objects.one(0, 0), timeout=0.3)
        while len(workers) < WORKERS:
            own = replace(place, process=f"{place.process}w{next(numbers)}")
            if (process := os.fork()) == 0:
                os.close(alive)
                be_worker(own, reader, writer, ended)
            workers.append(process)
        time.sleep(choose.uniform(0, 2 * FAULT_EVERY_SECONDS))
        victim = choose.choice(workers)
        if choose.random() < 0.6:
            os.kill(victim, signal.SIGSTOP)
            time.sleep(choose.choice([0.05, 0.7, 3]))
            os.kill(victim, signal.SIGCONT)
        else:
            os.kill(victim, signal.SIGKILL)
            workers.remove(victim)
            status = os.waitstatus_to_exitcode(os.waitpid(victim, 0)[1])
            assert status == -signal.SIGKILL, f"a worker has ended with {status}"
        for process in workers:
            found, status = os.waitpid(process, os.WNOHANG)
            assert not found, f"a worker has ended with {os.waitstatus_to_exitcode(status)}"
