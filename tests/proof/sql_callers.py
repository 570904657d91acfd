"""The callers in the campaign of the database. As a program, this file calls a function with arguments in JSON.

A caller appends each transaction to its history before the commit, and again with the outcome. So the history is complete
even if the process is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import faulthandler
import hashlib
import itertools
import json
import logging
import os
import random
import re
import signal
import sqlite3
import sys
import threading
import time
import traceback
import zlib
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import paxos.sql
from paxos.sql import session, write_lock
from proof.sql_judge import ACCOUNTS, ACKNOWLEDGED, BALANCE, BROKEN, NOT_COMMITTED, UNKNOWN, Transaction

GROUP = "bank"
THREADS = 2
#: The kinds of transactions, and how often each is drawn.
KINDS = {"immediate": 30, "deferred": 15, "run": 4, "large": 2, "rollback": 2, "vacuum": 0.1, "read": 25, "stale": 20}
KINDS |= {"lone": 15, "failing": 8, "lease": 25, "request": 8}
MAX_VALUE = 1 << 16
#: Seconds after which a commit ends with "may be committed". With the usual time, it would outlast all faults.
GIVES_UP = 1.0
#: After so many writes the callers go on to new lists, so that the lists stay short.
LISTS_FOR = 200
#: Each account fills half a page, so a transfer changes several pages.
SCHEMA = f"""
begin immediate;
create table journal (place integer primary key, token text not null unique);
create table accounts (id integer primary key, balance integer not null, filling blob);
create index by_balance on accounts (balance);
create table lists (key integer primary key, tokens text not null);
create table large (data blob not null);
insert into large values (x'');
insert into accounts values {", ".join(f"({number}, {BALANCE}, randomblob(1900))" for number in range(ACCOUNTS))};
commit;
"""


class Caller:
    """One thread. It keeps its connections through all faults, as the worker of a web server does."""

    def __init__(self, name: str, node_id: int, address: str, folder: str, pause: float, audits: bool) -> None:
        self.tokens = (f"{name}.{number}" for number in itertools.count())
        self.node_id, self.address, self.pause, self.audits = node_id, address, pause, audits
        self.choose = random.Random(name)
        self.hold = Path(folder, "hold")
        self.history = os.open(Path(folder, f"{name}.history"), os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self.connections: dict[str, Any] = {}

    def work(self) -> None:
        while True:
            if not self.hold.exists():
                (kind,) = self.choose.choices(list(KINDS), list(KINDS.values()))
                if kind == "request":
                    self.request()
                else:
                    self.attempt(kind)
                if self.choose.random() < 0.5:  # otherwise the next transaction follows at once, and meets others
                    time.sleep(self.choose.expovariate(0.5 / self.pause))
                continue
            if self.audits:
                self.attempt("audit")
            time.sleep(0.3)

    def burst(self, start: threading.Barrier) -> None:
        """Makes lone writes at the same time as other threads, so that they form chains (rule 70)."""
        while True:
            time.sleep(self.choose.uniform(0, 4 * self.pause))
            start.wait()
            for kind in self.choose.choices(["lone", "failing"], [5, 1], k=3):
                if not self.hold.exists():
                    self.attempt(kind)

    def record(self, one: Transaction) -> None:
        os.write(self.history, json.dumps(vars(one)).encode() + b"\n")

    def request(self) -> None:
        """Its writes use another connection than its reads."""
        began, own = time.monotonic(), 0
        with paxos.sql.request():
            for kind in self.choose.choices(["request", "lone", "immediate"], [4, 1, 1], k=4):
                one = self.attempt(kind, began=began, own=own) if kind == "request" else self.attempt(kind)
                if one.outcome == ACKNOWLEDGED:
                    own = one.seen + one.writes

    def statement(self, db: sqlite3.Connection, one: Transaction) -> None:
        if one.writes:
            self.record(one)
            one.seen = db.execute("insert into journal (token) values (?)", (one.token,)).lastrowid - 1
            return
        try:  # the error quotes the wrong path, and so tells which state it comes from
            db.execute("insert into large select json_extract('{}', 'seen' || coalesce(max(place), 0)) from journal")
        except sqlite3.OperationalError as error:
            if not (found := re.search(r"'seen(\d+)'", str(error))):
                raise
            one.seen = int(found[1])

    def attempt(self, kind: str, **known: Any) -> Transaction:
        reads = kind if kind in ("stale", "lease", "request") else "linearizable"
        if reads in self.connections and self.choose.random() < 0.02:
            self.connections.pop(reads).close()
        one = replace(self.begin(kind), **known)
        try:
            if reads not in self.connections:
                self.connections[reads] = paxos.sql.connect(
                    self.address,
                    GROUP,
                    reads=reads,
                    timeout=5,
                    isolation_level=None,
                    check_same_thread=False,
                    lock_timeout=2,
                )
            db = self.connections[reads]
            if kind == "run":
                asyncio.run(self.together(db))
            elif kind in ("lone", "failing"):
                self.statement(db, one)
            elif kind == "vacuum":
                db.execute("vacuum")
            else:
                try:
                    self.transact(db, one)
                finally:
                    db.rollback()
        except Exception as error:
            self.end(one, error)
            time.sleep(self.pause)
        else:
            if one.seen >= 0:
                self.end(one, None)
        return one

    def begin(self, kind: str) -> Transaction:
        return Transaction(next(self.tokens), self.node_id, kind, time.monotonic())

    def end(self, one: Transaction, error: Exception | None) -> None:
        one.ended, one.error = time.monotonic(), f"{type(error).__name__}: {error}" if error else ""
        if error is None:
            one.outcome = NOT_COMMITTED if one.kind == "rollback" else ACKNOWLEDGED
        elif isinstance(error, paxos.sql.MayBeCommitted):
            one.outcome = UNKNOWN
        elif isinstance(error.__cause__, paxos.UnknownGroup):  # no fault drops the database
            one.outcome, one.error = BROKEN, "".join(traceback.format_exception(error))
        elif isinstance(error, paxos.sql.NotCommitted | paxos.sql.Unavailable) or str(error).startswith(
            "database is locked"
        ):
            one.outcome = NOT_COMMITTED
        elif one.kind == "stale" and str(error) == "no such table: journal":
            one.outcome = NOT_COMMITTED  # a node with a new disk begins with an empty database
        else:
            one.outcome, one.error = BROKEN, "".join(traceback.format_exception(error))
        self.record(one)

    def transact(self, db: sqlite3.Connection, one: Transaction) -> None:
        db.execute("begin immediate" if one.writes and one.kind != "deferred" else "begin")
        self.read(db, one)
        if one.writes:
            self.write(db, one)
        db.execute("rollback" if one.kind == "rollback" else "commit")

    async def together(self, db: paxos.sql.Connection) -> None:
        def function(one: Transaction, db: sqlite3.Connection) -> None:
            self.read(db, one)
            self.write(db, one)

        async def call(one: Transaction) -> None:
            try:
                await db.run(partial(function, one))
            except Exception as error:
                self.end(one, error)
            else:
                self.end(one, None)

        await asyncio.gather(*[call(self.begin("run")) for _ in range(3)])

    def read(self, db: sqlite3.Connection, one: Transaction) -> None:
        one.seen = -1
        ((seen,),) = db.execute("select coalesce(max(place), 0) from journal")
        one.balances = [balance for (balance,) in db.execute("select balance from accounts order by id")]
        if self.choose.random() < 0.1:
            time.sleep(0.02)  # others commit between the reads
        first = seen // LISTS_FOR * 4
        keys = range(first + 4) if one.kind == "audit" else self.choose.sample(range(first, first + 4), 2)
        found = "select coalesce((select tokens from lists where key = ?), '')"
        one.lists = [(key, zlib.crc32(db.execute(found, (key,)).fetchone()[0].encode())) for key in keys]
        if one.kind == "audit" or self.choose.random() < 0.05:
            one.blob = zlib.crc32(db.execute("select data from large").fetchone()[0])
        if one.kind == "audit":
            ((sound,), *_), data = db.execute("pragma integrity_check"), db.serialize()
            one.audit = sound, int.from_bytes(data[40:44], "big"), hashlib.sha256(data).hexdigest()
        one.seen = seen

    def write(self, db: sqlite3.Connection, one: Transaction) -> None:
        """Writes values that come from the reads, so that a lost update changes the sum."""
        (source, target), amount = self.choose.sample(range(ACCOUNTS), 2), self.choose.randint(1, 100)
        one.transfer = source, target, amount
        for account, change in (source, -amount), (target, amount):
            db.execute("update accounts set balance = ? where id = ?", (one.balances[account] + change, account))
        for key, _ in one.lists:
            db.execute(
                "insert into lists values (:key, :text) on conflict do update set tokens = tokens || :text",
                {"key": key, "text": f"{one.token} "},
            )
        if one.kind == "large":
            data = self.choose.randbytes(self.choose.randint(MAX_VALUE, 5 * MAX_VALUE))
            one.new_blob = zlib.crc32(data)
            db.execute("update large set data = ?", (data,))
        db.execute("insert into journal (token) values (?)", (one.token,))
        self.record(one)
        if self.choose.random() < 0.2:
            time.sleep(0.03)  # a fault can come between the last read and the commit


def callers(name: str, audits: bool, **settings: Any) -> None:
    def end_process(failure: threading.ExceptHookArgs) -> None:
        threading.__excepthook__(failure)
        os._exit(1)

    assert session.PART_TIME > session._PATIENCE > GIVES_UP
    session.PART_TIME = write_lock.PART_TIME = GIVES_UP
    session.Session.patience = property(lambda _: GIVES_UP, lambda *_: None)  # whatever the timeout of a connection is
    threading.excepthook = end_process
    faulthandler.register(signal.SIGUSR1)
    for number in range(THREADS):
        threading.Thread(target=Caller(f"{name}.{number}", audits=audits and not number, **settings).work).start()
    start = threading.Barrier(3)
    for number in range(THREADS, THREADS + start.parties):
        threading.Thread(target=Caller(f"{name}.{number}", audits=False, **settings).burst, args=[start]).start()
    threading.Event().wait()  # after the end of the main thread, Python refuses new threads


def make_tables(address: str) -> None:
    with contextlib.closing(paxos.sql.connect(address, GROUP, timeout=60, isolation_level=None)) as db:
        db.executescript(SCHEMA)


def save_journal(address: str, file: str) -> None:
    with contextlib.closing(paxos.sql.connect(address, GROUP, timeout=60)) as db:
        Path(file).write_text(
            json.dumps([token for (token,) in db.execute("select token from journal order by place")])
        )


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(levelname)s %(name)s: %(message)s")
    globals()[sys.argv[1]](**json.loads(sys.argv[2]))
