"""One node with a replicated database, in the process of the test."""

import contextlib
import os
import signal
import sqlite3
import traceback
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import pytest

import paxos
import paxos.sql
from nodes import DEADLINE, book
from paxos.sql import Database, session, write_lock
from paxos.sql.protocol import Locate, WriteLock, following, read_located, summary_of
from paxos.sql.session import SqlSession

C = TypeVar("C", bound=sqlite3.Connection)
LONG_TURN_SECONDS = 500.0  # no turn runs out during a test


class Other(paxos.Replicated):
    @paxos.command
    def nothing(self) -> None: ...


class Site:
    """One node, with the database "shop"."""

    def __init__(self, path: Path, **options: Any) -> None:
        self.path, self.address = path, f"unix:{path}/s"
        self._options = {"cluster": book(1), "kinds": {"sql": Database, "other": Other}, **options}
        self._options.setdefault("tuning", paxos.Tuning(scrub_rate=0))  # it would find corruption before the test does
        self.alarms: list[paxos.Alarm] = []
        self.stack = contextlib.ExitStack()
        self.patch = self.stack.enter_context(pytest.MonkeyPatch.context())
        self.patch.setattr(session, "_NODE_WAIT_SECONDS", DEADLINE)
        self.patch.setattr(write_lock, "_SILENT_SECONDS", DEADLINE)
        self.start()
        self.node.create_group("shop", kind="sql", timeout=DEADLINE)

    def start(self) -> None:
        self.node = paxos.SyncNode.open(
            self.path / "data", node_id=1, serve=self.address, on_alarm=self.alarms.append, check_results=False,
            **self._options,
        )  # fmt: skip

    def session(self, process: int = 0, group: str = "shop") -> SqlSession:
        return SqlSession(self.address, group, lock_timeout=LONG_TURN_SECONDS + process)

    def uri(self, group: str = "shop", **options: Any) -> str:
        return paxos.sql.uri(self.address, group, lock_timeout=LONG_TURN_SECONDS, **options)

    def connect(self, process: int = 0, group: str = "shop", **options: Any) -> paxos.sql.Connection:
        options = {"isolation_level": None, "timeout": DEADLINE, "lock_timeout": LONG_TURN_SECONDS + process, **options}
        return self.closing(paxos.sql.connect(self.address, group, **options))

    def closing(self, db: C) -> C:
        self.stack.callback(db.close)
        return db

    def fail_commits(self, error: BaseException | None = None) -> None:
        """Until ``patch.undo()``."""

        def commit(*_: object) -> None:
            raise error or paxos.sql.NotCommitted("not committed: the test says so")

        self.patch.setattr(SqlSession, "commit", commit)

    def summaries(self) -> list[str]:
        """Returns a list that gets the summary of each later commit."""

        def note(onto: bytes, packed: bytes, size: int | None) -> bytes:
            if size is not None:
                found.append(", ".join(summary_of(packed)))
            return following(onto, packed, size)

        found: list[str] = []
        self.patch.setattr(session, "following", note)
        return found

    def write_lock(self) -> WriteLock:
        return read_located(self.node.group("shop").read(Locate().encode(), timeout=DEADLINE))[1]

    def position(self) -> int:
        return self.write_lock().position

    def instances(self) -> int:
        return self.node.group("shop").status().applied


def in_child(work: Callable[[], object], meanwhile: Callable[[], object] = lambda: None) -> None:
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # this process has threads
        child = os.fork()
    if not child:
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(int(DEADLINE))
            work()
            os._exit(0)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)
    try:
        meanwhile()
    finally:
        assert os.waitpid(child, 0)[1] == 0


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    made = Site(tmp_path, max_value=1 << 17, tuning=paxos.Tuning(batch_bytes=1 << 17))
    try:
        with made.stack:
            yield made
    finally:
        session.disconnect()
        made.node.close()
