"""The callers of the database: ``sqlite3``, both dialects of SQLAlchemy, and Django. A process imports only its own ORM."""

import asyncio
import contextlib
import hashlib
import random
import re
import sqlite3
import threading
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

import paxos.sql
from end_to_end.faults.history import ACKNOWLEDGED, BROKEN, KEYS, REFUSED, UNKNOWN, Call, Caller, Place
from paxos.sql import session, write_lock

GROUP = "sql"
MAX_VALUE_BYTES = 1 << 16
#: Seconds after which a commit ends with "may be committed". With the usual time, it would outlast all faults.
GIVE_UP_SECONDS = 1.0
#: A row fills half a page, so a transaction changes several pages.
FILLING_BYTES = 1900
#: A stale read goes back by at most so many parts.
LOOK_BACK_PARTS = 3
SCHEMA = """
begin immediate;
create table if not exists lists (name text primary key, items text not null, filling blob not null);
create index if not exists by_length on lists (length(items));
create table if not exists lone (place integer primary key, name text, item text unique);
create trigger if not exists appends after insert on lone begin
    insert into lists values (new.name, new.item, x'') on conflict do update set items = items || new.item, filling = x'';
end;
commit;
"""
#: The kinds of transactions that do not write. Three of them are also values of the option ``reads``.
READS = ("read", "final", "stale", "lease", "request")


class RolledBack(Exception):
    pass


def give_up_early() -> None:
    assert session.PART_SECONDS > session._NODE_WAIT_SECONDS > GIVE_UP_SECONDS
    session.PART_SECONDS = write_lock.PART_SECONDS = GIVE_UP_SECONDS
    session.SqlSession.node_timeout = property(
        lambda _: GIVE_UP_SECONDS, lambda *_: None
    )  # whatever the timeout of a connection is


class Sql(Caller):
    def __init__(self, place: Place, name: str) -> None:
        super().__init__(place, name, "sql")
        self.connections: dict[str, Any] = {}
        timeout = 2 if name.startswith("sqlite3, ") else 20  # each round waits for the others, so they must not starve
        self.options = {"address": place.sockets[0], "group": GROUP, "timeout": timeout, "lock_timeout": 4}

    def outcome_of(self, error: Exception, call: Call) -> str:
        if type(error).__module__.startswith(("django", "sqlalchemy")):
            error = error.__cause__ or error
        if isinstance(error, paxos.sql.MayBeCommitted):
            return UNKNOWN
        if isinstance(error.__cause__, paxos.UnknownGroup):  # no fault drops the database
            return BROKEN
        refused = isinstance(error, paxos.sql.NotCommitted | paxos.sql.Unavailable | RolledBack)
        empty = call.kind == "stale" and str(error) == "no such table: lists"  # a node with a new disk begins so
        return REFUSED if refused or empty or str(error).startswith("database is locked") else BROKEN

    def get(self, run: Any, name: str) -> Any:
        return run("select items, filling from lists where name = ?", (name,)).fetchall()

    def put(self, run: Any, *row: object) -> None:
        run("replace into lists values (?, ?, ?)", row)

    def transact(self, call: Call, run: Any) -> None:
        """Writes back what it has read, so a lost update shows. It writes only some of these rows, so a write skew shows, too."""
        call.steps, seen = [], {}
        for key in KEYS if call.kind in READS else self.choose.sample(KEYS, self.choose.randint(2, 3)):
            ((seen[key], filling),) = self.get(run, f"{call.part}/{key}") or [("", b"")]
            assert filling == random.Random(seen[key]).randbytes(len(filling)), "a row has the filling of another state"
            call.step("read", key, seen[key])
            if call.kind != "final" and self.choose.random() < (0.5 if call.kind == "deferred" else 0.04):
                time.sleep(0.02)  # others commit between the reads
        if call.kind in READS:
            return
        for key in self.choose.sample(list(seen), self.choose.randint(1, 2)):
            items, size = (
                seen[key] + call.item,
                self.choose.randint(MAX_VALUE_BYTES, 3 * MAX_VALUE_BYTES) if call.kind == "large" else FILLING_BYTES,
            )
            self.put(run, f"{call.part}/{key}", items, random.Random(items).randbytes(size))
            call.step("append", key, call.item)
        if call.kind == "rollback":
            raise RolledBack
        self.record(call)
        if self.choose.random() < 0.2:
            time.sleep(0.03)  # a fault can come between the last read and the commit


#: The kinds of calls through ``sqlite3``, and how often each is drawn. The readers go on while the writers wait.
KINDS = {
    "sqlite3": {"immediate": 30, "deferred": 15, "run": 4, "large": 2, "rollback": 2, "vacuum": 0.3, "lone": 8, "request": 8},
    "sqlite3, reading": {"read": 1, "lease": 1, "stale": 1},
}  # fmt: skip


class Sqlite(Sql):
    def connection(self, kind: str) -> paxos.sql.Connection:
        reads = kind if kind in ("stale", "lease", "request") else "linearizable"
        if reads in self.connections and self.choose.random() < 0.02:
            self.connections.pop(reads).close()
        if reads not in self.connections:
            self.connections[reads] = paxos.sql.connect(
                **self.options, reads=reads, isolation_level=None, check_same_thread=False
            )
        return self.connections[reads]

    @contextlib.contextmanager
    def transaction(self, kind: str) -> Iterator[paxos.sql.Connection]:
        db = self.connection(kind)
        try:
            db.execute("begin" if kind in (*READS, "deferred") else "begin immediate")
            yield db
            db.execute("commit")
        finally:
            db.rollback()

    def once(self) -> None:
        (kind,) = self.choose.choices(list(KINDS[self.name]), list(KINDS[self.name].values()))
        if kind == "stale":  # on a busy machine, a write may end long after its part
            self.part -= self.choose.choice([0, self.choose.randint(0, LOOK_BACK_PARTS)])
        if kind == "request":
            self.request()
        else:
            self.send(kind)

    def send(self, kind: str, began: int = 0) -> Call:
        with self.attempt(kind) as call:
            call.began = began or call.began
            if kind == "run":
                asyncio.run(self.together(self.connection(kind)))
            elif kind == "vacuum":
                self.connection(kind).execute("vacuum")
            elif kind in ("lone", "failing"):
                self.statement(call, self.connection(kind))
            else:
                with self.transaction(kind) as db:
                    self.transact(call, db.execute)
        if kind == "lone" and call.outcome == ACKNOWLEDGED:
            with self.attempt("lastrowid"):
                rows = self.connection(kind).execute("select place from lone where item = ?", (call.item,)).fetchall()
                assert rows in ([], [(int(call.note),)]), f"{call} is in the row {rows}"  # Porcupine finds a lost write
        return call

    def request(self) -> None:
        """A read counts from the beginning of its block. It must also see all that the block has read or written."""
        began, known = time.monotonic_ns(), set()
        with paxos.sql.request():
            for kind in self.choose.choices(["request", "lone", "immediate"], [4, 1, 1], k=4):
                call = self.send(kind, began if kind == "request" else 0)
                if call.outcome == ACKNOWLEDGED:
                    tokens = {token for step in call.steps for token in step["text"].split()}
                    assert kind != "request" or known <= tokens, f"{call} has missed {known - tokens} of its own block"
                    known |= tokens

    def statement(self, call: Call, db: sqlite3.Connection) -> None:
        key = self.choose.choice(KEYS)
        name = f"{call.part}/{key}"
        if call.kind == "lone":
            call.step("append", key, call.item)
            self.record(call)
            call.note = str(db.execute("insert into lone (name, item) values (?, ?)", (name, call.item)).lastrowid)
            return
        try:  # the error quotes the wrong path, and so tells which state it comes from
            path = "'seen' || coalesce(max(items), '')"
            db.execute(f"insert into lone (item) select json_extract('1', {path}) from lists where name = ?", (name,))
        except sqlite3.OperationalError as error:
            if not (found := re.search(r"'seen(.*)'", str(error))):
                raise
            call.step("read", key, found[1])

    async def together(self, db: paxos.sql.Connection) -> None:
        async def one() -> None:
            with self.attempt("run") as call:
                await db.run(lambda db: self.transact(call, db.execute))

        await asyncio.gather(one(), one(), one())

    def burst(self, start: threading.Barrier) -> None:
        """Makes lone writes at the same time as other threads, so that they form chains (rule 70)."""
        while True:
            time.sleep(self.choose.uniform(0, len(self.place.sockets) ** 2 / 3 + min(10 * self.took, 15)))
            start.wait()
            for kind in self.choose.choices(["lone", "failing"], [5, 1], k=2):
                if self.may_call():
                    self.send(kind)

    def audit(self) -> None:
        """Notes the state and a hash of the file. Each write makes a list longer, and each VACUUM raises the schema cookie."""
        with self.attempt("audit") as call, self.transaction("read") as db:
            assert (found := db.execute("pragma integrity_check").fetchall()) == [("ok",)], found
            ((length,),), data = db.execute("select total(length(items)) from lists"), db.serialize()
            call.note = f"{length}/{data[40:44].hex()} {hashlib.sha256(data).hexdigest()}"


class Alchemy(Sql):
    PAUSE_SECONDS = 0.18

    def work(self) -> None:
        from sqlalchemy import create_engine
        from sqlalchemy.ext.asyncio import create_async_engine

        self.loop = asyncio.new_event_loop() if "async" in self.name else None
        for reads in "linearizable", "lease":
            url = paxos.sql.sqlalchemy_url(**self.options, reads=reads)
            self.connections[reads] = (create_async_engine if self.loop else create_engine)(url)
        super().work()

    def once(self) -> None:
        engine = self.choose.choice(list(self.connections.values()))
        for kind in self.choose.choice(["deferred"] * 8 + ["read", "rollback"]), "immediate":
            with self.attempt(kind) as call:
                if self.loop:
                    self.loop.run_until_complete(self.in_task(call, engine))
                else:
                    with engine.connect() as db:
                        self.use(call, db)
            if call.outcome == ACKNOWLEDGED:
                return

    async def in_task(self, call: Call, engine: Any) -> None:
        async with engine.connect() as db:
            await db.run_sync(partial(self.use, call))

    def use(self, call: Call, db: Any) -> None:
        if call.kind == "immediate":
            db.execution_options(isolation_level="IMMEDIATE")
        with db.begin():
            self.transact(call, db.exec_driver_sql)


class Django(Sql):
    def work(self) -> None:
        import django
        from django.conf import settings
        from django.db import models, transaction

        settings.configure(DATABASES={"default": paxos.sql.django_settings(**self.options)})
        django.setup()

        class Row(models.Model):
            name = models.TextField(primary_key=True)
            items = models.TextField()
            filling = models.BinaryField()

            class Meta:
                app_label, db_table = "faults", "lists"

        self.row, self.atomic = Row, transaction.atomic
        super().work()

    def get(self, run: Any, name: str) -> Any:
        return self.row.objects.filter(name=name).values_list("items", "filling")

    def put(self, run: Any, *row: object) -> None:
        self.row(*row).save()

    def once(self) -> None:
        with self.attempt(self.choose.choice(["immediate"] * 4 + ["read", "rollback"])) as call, self.atomic():
            self.transact(call, None)
