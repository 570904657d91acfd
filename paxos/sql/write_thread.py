"""Many small writes in one transaction: the thread behind ``Connection.run``."""

import concurrent.futures  # load ThreadPoolExecutor lazily: unlike a client, it cannot load after main thread exit
import sqlite3
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from typing import Any

from paxos.sql.errors import NotCommitted
from paxos.sql.file import DatabaseFile, last_writer
from paxos.sql.request_block import end_block_reads

Definitions = dict[object, Callable[[sqlite3.Connection], object]]


@dataclass(eq=False)
class _Call:
    function: Callable[..., object]
    arguments: tuple[object, ...]
    future: Future[Any]
    result: object = None
    error: BaseException | None = None
    context: Context = field(default_factory=copy_context)  # of the caller

    def finish(self) -> None:
        if self.error is None:
            self.future.set_result(self.result)
        else:
            self.future.set_exception(self.error)


class WriteThread:
    """Runs functions on its own thread, with its own connection. It first applies the ``definitions`` to that connection."""

    def __init__(self, connect: Callable[[], sqlite3.Connection], definitions: Definitions) -> None:
        self._connect, self._definitions = connect, definitions
        self._defined: Definitions = {}
        self._db: sqlite3.Connection | None = None
        self._waiting: deque[_Call] = deque()
        self._thread = concurrent.futures.ThreadPoolExecutor(1, "paxos-sql-run")

    def submit(self, function: Callable[..., object], arguments: tuple[object, ...]) -> Future[Any]:
        self._waiting.append(call := _Call(function, arguments, Future()))
        self._thread.submit(self._work)
        return call.future

    def close(self) -> None:
        self._thread.shutdown()
        if self._db is not None:
            self._db.close()

    def _work(self) -> None:
        waiting = [self._waiting.popleft() for _ in range(len(self._waiting))]
        if calls := [call for call in waiting if call.future.set_running_or_notify_cancel()]:
            for call in self._transaction(calls):
                self._transaction([call])

    def _transaction(self, calls: list[_Call]) -> list[_Call]:
        """Runs the calls in one transaction, and completes their futures. Returns the calls that must be rerun separately."""
        again: list[_Call] = []
        try:
            db = self._connection()
            db.execute("BEGIN IMMEDIATE")
            file = last_writer()
            try:
                again = self._attempt(db, file, calls)
            finally:
                for call in calls:
                    call.context.run(end_block_reads)
                db.rollback()
                if file.level:  # a function has left a cursor open, which holds the connection in its old state
                    self._db, self._defined = None, {}
        except BaseException as error:
            for call in calls:
                call.error = error
        for call in {*calls} - {*again} if again else calls:
            call.finish()
        return again

    def _connection(self) -> sqlite3.Connection:
        if self._db is None:
            self._db = self._connect()
        for key, define in self._definitions.copy().items():
            if self._defined.get(key) is not define:
                define(self._db)
                self._defined[key] = define
        return self._db

    def _attempt(self, db: sqlite3.Connection, file: DatabaseFile, calls: list[_Call]) -> list[_Call]:
        # Forbid commits: a function could commit the changes of the other functions, which would then be applied twice.
        file.allow_commits(False)
        for call in calls:
            if not self._in_savepoint(db, call):
                return [other for other in calls if other is not call]
        file.allow_commits(True)
        try:
            db.commit()
        except sqlite3.IntegrityError:
            if len(calls) == 1:
                raise
            return calls
        return []

    def _in_savepoint(self, db: sqlite3.Connection, call: _Call) -> bool:
        """Returns whether the transaction has survived the function."""
        db.execute("SAVEPOINT paxos_run")
        try:
            call.result, call.error = call.function(db, *call.arguments), None
        except StopIteration as error:  # an asyncio future refuses this exception
            call.error = RuntimeError("the function has raised StopIteration")
            call.error.__cause__ = error
        except BaseException as error:
            call.error = error
        try:
            if call.error is not None:
                db.execute("ROLLBACK TO paxos_run")
            db.execute("RELEASE paxos_run")
        except sqlite3.OperationalError as error:
            reason = f"not committed: the function has ended the transaction, or left a statement open: {error}"
            call.error = call.error or NotCommitted(reason)
            return False
        return True
