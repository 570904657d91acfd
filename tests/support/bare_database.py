"""The state machine of a database without a node, and sessions that reach it in virtual time."""

import contextlib
import io
import math
import random
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import paxos
from paxos.sql import Database, file, presence, session, write_lock
from paxos.sql.protocol import PAGE_BYTES, ZEROS, WriteLock, WriteOutcome, pack, read_query, read_value
from stored_pages import seen_in

START = float(1 << 30)  # later than the real clock, by which the compiled code ends the trust of a stale reader


def page(seed: int) -> bytes:
    return random.Random(seed).randbytes(16) * (PAGE_BYTES // 16)


class Bare:
    """Calls a state machine as a node does. Each call is an instance."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self.folder, self.machine, self.instance = folder, Database(), 0
        self.machine.open_files(folder)

    def run(self, name: str, *arguments: object) -> Any:
        result = getattr(self.machine, name)(*arguments)
        self.commit()
        return result

    def commit(self) -> None:
        self.instance += 1
        self.machine.commit_instance(self.instance, b"mark", self.instance - 1)

    def advance(self, seconds: float) -> None:
        self.machine.paxos.steady += seconds
        if (due := self.machine.wake_at()) is not None and due <= self.machine.paxos.steady:
            self.run("wake")

    @property
    def write_lock(self) -> WriteLock:
        return self.machine._write_lock()

    def write(self, pages: dict[int, bytes], size: int, owner: int = 1) -> WriteOutcome:
        old = dict(enumerate(self.pages()))
        packed = pack([(number, old.get(number, ZEROS), new) for number, new in pages.items()])
        return WriteOutcome(self.run("write", owner, self.write_lock.base, packed, size, False)[0])

    @property
    def path(self) -> Path:
        (path,) = self.folder.glob("*.db")
        return path

    def pages(self) -> list[bytes]:
        """Returns what a reader sees."""
        return seen_in(self.path).pages

    def snapshot(self) -> bytes:
        self.machine.snapshot(written := io.BytesIO())()
        return written.getvalue()

    def restore(self, snapshot: bytes) -> None:
        self.machine.restore(io.BytesIO(snapshot))
        self.commit()

    def reopen(self) -> None:
        self.machine.close_files()
        self.machine.open_files(self.folder)
        self.machine.locate()


@pytest.fixture
def bare(tmp_path: Path) -> Iterator[Bare]:
    made = Bare(tmp_path)
    made.write({0: page(0), 1: page(1)}, 2)
    yield made
    made.machine.close_files()


class _Events:
    """A subscription."""

    def __init__(self, stage: Stage, topic: str) -> None:
        self.stage, self.topic = stage, topic
        self.waiting: list[bytes] = []

    def get(self, timeout: float) -> object:
        self.stage.meet_fault("get")
        self.stage.sleep(timeout, lambda: bool(self.waiting))
        return SimpleNamespace(value=self.waiting.pop(0)) if self.waiting else None

    def close(self) -> None:
        self.stage.subscriptions.remove(self)


class Stage:
    """Is the client, the clock and the node of the sessions of this process. The test plays the other processes.

    Time passes only in waits.
    """

    def __init__(self, bare: Bare, patch: pytest.MonkeyPatch) -> None:
        self.bare, self.now = bare, START
        #: The seconds that a command takes.
        self.delay = 0.0
        #: By the name of a call: the errors of its next attempts. None lets an attempt pass.
        self.faults: dict[str, list[BaseException | None]] = {}
        #: By the name of a command: its last time limit.
        self.timeouts: dict[str, float] = {}
        self.clients: list[tuple[str, dict[str, object]]] = []
        self.subscriptions: list[_Events] = []
        self.stack = contextlib.ExitStack()
        self._sent: list[str] = []
        self._since = START
        self._planned: list[tuple[float, Callable[[], object]]] = []
        sleep = self.sleep

        class Condition:
            def __init__(self, lock: threading.RLock) -> None:
                self.lock, self.notified = lock, False

            def notify_all(self) -> None:
                self.notified = True

            def wait(self, seconds: float) -> bool:
                self.notified = False
                self.lock.release()
                try:
                    return sleep(seconds, lambda: self.notified)
                finally:
                    self.lock.acquire()

        def timer(seconds: float, call: Callable[[], None]) -> object:
            def start() -> None:
                assert not call.__self__._lock._is_owned(), "a finalizer on the new thread would wait for ever"
                self.later(seconds, call)

            return SimpleNamespace(start=start, cancel=lambda: None)

        fakes = {"Condition": Condition, "Timer": timer}
        patch.setattr(write_lock, "threading", SimpleNamespace(**vars(threading) | fakes))
        patch.setattr(presence, "monotonic", lambda: self.now)
        bare.machine._paxos_start(self.later, self._propose_at_node)
        patch.setattr(write_lock, "monotonic", lambda: self.now)
        patch.setattr(file, "time", SimpleNamespace(monotonic=lambda: self.now, sleep=sleep))
        patch.setattr(session, "time", file.time)
        patch.setattr(session, "stay_at_node", lambda client: None)
        patch.setattr(
            "paxos.sql.session.connect_sync", lambda at, **options: self.clients.append((at, options)) or self
        )

    # -- for the test

    def connect(self, **options: Any) -> paxos.sql.Connection:
        db = paxos.sql.connect("unix:s", "shop", **{"isolation_level": None, **options})
        self.stack.callback(db.close)
        return db

    def sent(self) -> str:
        """Returns the calls since the last look, each with the milliseconds since then. Those of the node are in capitals."""
        sent, self._sent, self._since = self._sent, [], self.now
        return ", ".join(sent)

    def elapsed(self) -> int:
        """The milliseconds since the last call of ``sent``."""
        return round(1000 * (self.now - self._since))

    def later(self, seconds: float, call: Callable[..., object], *arguments: object) -> None:
        self._planned.append((self.now + seconds, lambda: call(*arguments)))
        self._planned.sort(key=lambda each: each[0])

    def run(self, name: str, *arguments: object) -> Any:
        """Applies a command, and delivers its events."""
        context = self.bare.machine.paxos
        context.steady = self.now
        result = self.bare.run(name, *arguments)
        for events in self.subscriptions:
            events.waiting += [value for topic, value in context.emitted if topic == events.topic]
        context.emitted.clear()
        return result

    def sleep(self, seconds: float, done: Callable[[], bool] = lambda: False) -> bool:
        end = self.now + seconds
        for _ in range(2000):
            alarm, planned = self.bare.machine.wake_at() or math.inf, self._planned[0][0] if self._planned else math.inf
            if done():
                return True
            if planned <= self.now:
                self._planned.pop(0)[1]()
            elif alarm <= self.now:
                self.run("wake")
            elif self.now >= end:
                return False
            else:
                self.now = min(end, alarm, planned)
        pytest.fail("the node spins")

    def _propose_at_node(self, value: bytes) -> Callable[[], bool]:
        end = self.now + self.delay
        with contextlib.suppress(paxos.PaxosError):
            self._note(read_value(value).method.upper())
            self.later(self.delay, self.run, "apply", 0, value)
        return lambda: self.now >= end

    # -- for the sessions

    def meet_fault(self, name: str) -> None:
        if self.faults.get(name) and (error := self.faults[name].pop(0)):
            raise error

    def _note(self, name: str) -> None:
        self._sent.append(f"{name} {self.elapsed()}" if self.elapsed() else name)
        if len(self._sent) > 4000:
            pytest.fail("a session spins")
        self.meet_fault(name)

    def group(self, name: str) -> Stage:
        return self

    def status(self) -> object:
        self._note("status")
        return SimpleNamespace(quota=0, growable_bytes=1 << 40, rewritable_bytes=1 << 40)

    def read(self, query: bytes, consistency: str = "linearizable", timeout: float = 0) -> Any:
        name = read_query(query).method
        self._note(f"stale {name}" if consistency == "stale" else name)
        return self.bare.machine.read(query)

    def execute(self, value: bytes, timeout: float) -> Any:
        name = read_value(value).method
        self.timeouts[name] = timeout
        self._note(name)
        self.now += self.delay
        return self.run("apply", 0, value)

    propose = execute

    def events(self, topic: str, **options: object) -> _Events:
        self.meet_fault("events")
        self.subscriptions.append(_Events(self, topic))
        return self.subscriptions[-1]

    def close(self) -> None:
        self.clients.pop()


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    with pytest.MonkeyPatch.context() as patch:
        made = Stage(Bare(tmp_path), patch)
        with made.stack:
            made.stack.callback(made.bare.machine.close_files)
            made.stack.callback(session.disconnect)
            yield made
