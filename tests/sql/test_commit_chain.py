"""Lone writes of one process share a commit (rule 70)."""

import sqlite3
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from paxos.sql import MayBeCommitted, NotCommitted, file, session, write_lock
from paxos.sql.commit_chain import CommitChain
from paxos.sql.session import SqlSession
from process_cluster import DEADLINE, wait_until
from sql_site import Site

pytestmark = pytest.mark.slow

ADD = "update t set v = v + 1"


class Interrupt(BaseException):
    pass


def run(site: Site, guests: list[str], send: Callable[[Any], bytes] = lambda commit: commit()) -> tuple[list[Any], int]:
    """Runs ADD with guests. Returns the row count or the type of error of each, and the value that all then read."""

    def execute(db: sqlite3.Connection, sql: str) -> object:
        try:
            return db.execute(sql).rowcount
        except (sqlite3.Error, Interrupt) as error:
            return type(error)

    def start_guests(host: SqlSession, _: int) -> bool:
        site.patch.setattr(SqlSession, "has_guests", lambda *_: False)
        places = host._shared.write_locks._places
        for db, sql in zip(dbs[2:], guests, strict=True):
            futures.append(threads.submit(execute, db, sql))
            wait_until(lambda: sum(place.coming for place in places.copy().values()) == len(futures), "a guest waits")
        return True

    def commit(*arguments: Any) -> bytes:
        site.patch.setattr(SqlSession, "commit", real)
        assert dbs[0].execute("select v from t").fetchall() == [(0,)]
        assert not any(future.done() and future.result() is not Interrupt for future in futures)
        return send(lambda: real(*arguments))

    dbs, futures, real = [site.connect(check_same_thread=False) for _ in range(2 + len(guests))], [], SqlSession.commit
    dbs[0].executescript("create table t (v unique); insert into t values (0); create table u (v)")
    for name in ("_GATHER_SECONDS", "LONG_SECONDS"):
        site.patch.setattr(write_lock, name, DEADLINE)
    site.patch.setattr(SqlSession, "has_guests", start_guests)
    site.patch.setattr(SqlSession, "commit", commit)
    with ThreadPoolExecutor() as threads:
        results = [execute(dbs[1], ADD), *(future.result(DEADLINE) for future in futures)]
    ((value,),) = {db.execute("select sum(v) from t").fetchone() for db in dbs}
    assert dbs[0].execute("pragma integrity_check").fetchall() == [("ok",)]
    return results, value


def failing(error: type[BaseException], sent: bool = False) -> Callable[[Any], bytes]:
    def send(commit: Any) -> bytes:
        if sent:
            commit()
        raise error("a fault")

    return send


def test_all_connections_of_a_chain_see_its_end(site: Site) -> None:
    assert run(site, [ADD, "insert into u values (zeroblob(20000))", ADD]) == ([1] * 4, 3)


def test_the_summary_of_a_chain_has_its_guests(site: Site) -> None:
    summaries = site.summaries()
    run(site, ["insert into u values (1)"])
    assert summaries[-1] == "INSERT u, UPDATE t"


def test_the_writes_of_a_refused_chain_run_again(site: Site) -> None:
    assert run(site, [ADD, ADD], failing(NotCommitted)) == ([1] * 3, 3)


@pytest.mark.parametrize("sent", [False, True])
@pytest.mark.parametrize("error", [MayBeCommitted, Interrupt])
def test_an_unknown_outcome_passes_to_all_guests(site: Site, error: type[BaseException], sent: bool) -> None:
    guests = [ADD, "delete from t where v = 0"]  # this changes nothing, but only on the pending pages
    assert run(site, guests, failing(error, sent)) == ([error, MayBeCommitted, MayBeCommitted], 2 * sent)


def test_an_error_from_pending_pages_stays_unseen(site: Site) -> None:
    assert run(site, ["insert into t values (1)"], failing(MayBeCommitted)) == ([MayBeCommitted, 1], 1)


@pytest.mark.parametrize("sql", ["insert into u values (zeroblob(400000))", "with a as (select 1) delete from u"])
def test_other_writes_commit_alone(site: Site, sql: str) -> None:
    results, value = run(site, [sql], failing(MayBeCommitted))
    assert isinstance(results[1], int)
    assert value == 0


def test_a_late_guest_commits_alone(site: Site) -> None:
    def late(locks: Any, who: object, chain: CommitChain, *arguments: Any) -> bytes:
        locks.end(who)
        wait_until(lambda: locks._chain is None, "the chain has ended")
        return real(locks, who, chain, *arguments)

    real = write_lock.WriteLocks.extend
    site.patch.setattr(write_lock.WriteLocks, "extend", late)
    assert run(site, [ADD]) == ([1, 1], 2)


def test_guests_run_again_after_an_interrupt_before_the_chain_is_sent(site: Site) -> None:
    def gather(*arguments: Any) -> None:
        real(*arguments)
        site.patch.setattr(SqlSession, "commit", commit)
        raise Interrupt

    real, commit = write_lock.WriteLocks.gather, SqlSession.commit
    site.patch.setattr(write_lock.WriteLocks, "gather", gather)
    assert run(site, [ADD, ADD]) == ([Interrupt, 1, 1], 2)


def test_an_interrupted_guest_leaves_the_others_alone(site: Site) -> None:
    def add(*arguments: Any) -> None:
        site.patch.setattr(CommitChain, "add", real)
        real(*arguments)
        raise Interrupt

    real = CommitChain.add
    site.patch.setattr(CommitChain, "add", add)
    assert run(site, [ADD, ADD]) == ([1, Interrupt, 1], 3)


def test_an_interrupt_at_the_end_of_a_wait_stops_the_write(site: Site) -> None:
    def wait(*_: object) -> None:
        holder.rollback()
        raise Interrupt

    site.patch.setattr(file, "_TRUST_SECONDS", DEADLINE)
    holder, db = site.connect(), site.connect()
    db.executescript("create table t (v); insert into t values (0)")
    holder.execute("begin immediate")
    site.patch.setattr(SqlSession, "wait_for_write_lock", wait)
    with pytest.raises(Interrupt):
        db.execute(ADD)
    assert db.execute("select v from t").fetchall() == [(0,)]


def test_an_invitation_ends_with_its_statement(site: Site) -> None:
    def interrupt(self: file.DatabaseFile) -> bool:
        if self.invited:
            site.patch.setattr(file.DatabaseFile, "start_reading", real)
            raise Interrupt
        return real(self)

    def write_twice() -> None:
        with pytest.raises(Interrupt):
            guest.execute(ADD)
        guest.execute("insert into u values (2)")  # its first read lock only looks for the new table

    def start_guest(sender: SqlSession, _: int) -> bool:
        site.patch.setattr(SqlSession, "has_guests", lambda *_: False)
        futures.append(threads.submit(write_twice))
        return bool(wait_until(sender._shared.write_locks.next_guest, "the guest waits"))

    site.patch.setattr(file, "_TRUST_SECONDS", 0)
    host, guest, futures, real = (
        site.connect(),
        site.connect(check_same_thread=False),
        [],
        file.DatabaseFile.start_reading,
    )
    guest.execute("create table t (v)")
    host.execute("create table u (v)")
    for name in ("_GATHER_SECONDS", "LONG_SECONDS"):
        site.patch.setattr(write_lock, name, DEADLINE)
    site.patch.setattr(file.DatabaseFile, "start_reading", interrupt)
    site.patch.setattr(SqlSession, "has_guests", start_guest)
    with ThreadPoolExecutor() as threads:
        host.execute("insert into u values (1)")
        futures[0].result(DEADLINE)
    assert host.execute("select v from u").fetchall() == [(1,), (2,)]


def test_greenlets_share_no_commit(site: Site) -> None:
    """A time limit of one greenlet would leave the outcome of all others unknown."""
    db = site.connect()
    db.executescript("create table t (v); insert into t values (0)")
    site.patch.setattr(write_lock.WriteLocks, "next_guest", lambda _, asked=None: object() if asked is None else None)
    site.patch.setattr(SqlSession, "commit_chain", lambda *_: pytest.fail("a chain has begun"))
    site.patch.setattr(session, "has_greenlets", lambda: True)
    assert db.execute(ADD).rowcount == 1
