"""A restart of its node is only a pause for a program."""

import shutil
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
import paxos.node.closing
from bare_database import Stage
from nodes import DEADLINE
from paxos.api.waiting import STUCK
from paxos.group.applying import own_thread
from paxos.group.applying.own_thread import StoringApplier
from paxos.sql import MayBeCommitted, NotCommitted, Unavailable
from process_cluster import wait_until
from sql_site import Site

CREATE, INSERT, COUNT = "create table t (v)", "insert into t values (1)", "select count(*) from t"


def down(attempts: int, why: str = "Connection refused") -> list[BaseException | None]:
    return [paxos.NotAvailable(f"no node could be reached in time (unix:s: {why})") for _ in range(attempts)]


@pytest.mark.parametrize(("timeout", "limit"), [(0, 20), (25, 25)])
@pytest.mark.parametrize("calls", [("stale sees", "sees"), ("locate",), ("take",)], ids=str)
def test_each_step_waits_for_one_limit(stage: Stage, calls: tuple[str, ...], timeout: int, limit: int) -> None:
    stage.stack.enter_context(pytest.MonkeyPatch.context()).setattr("paxos.sql.session._PAUSE_SECONDS", 1)
    stage.faults = {call: down(30) for call in calls}
    with pytest.raises(sqlite3.OperationalError, match="the node is down"):
        stage.connect(timeout=timeout).execute(CREATE)
    assert round(stage.elapsed() / 1000) == limit
    stage.connect(timeout=timeout).execute(CREATE)  # it outlasts the other errors
    assert stage.timeouts == {"take": limit, "write": limit}


@pytest.mark.parametrize(("error", "cls"), [(paxos.NotAvailable, NotCommitted), (paxos.OutcomeUnknown, MayBeCommitted)])
def test_a_lone_write_does_not_run_again_after_the_limit(stage: Stage, error: type, cls: type) -> None:
    def wait_in_vain(command: object, timeout: float) -> None:
        stage.sleep(timeout)
        raise error(STUCK)

    (db := stage.connect()).execute(CREATE)
    stage.execute = Mock(side_effect=wait_in_vain)
    with pytest.raises(cls, match="the node is down or hangs" if cls is NotCommitted else "may be committed"):
        db.execute(INSERT)
    assert stage.execute.call_count == 1


def test_a_missing_right_gets_one_attempt(stage: Stage) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("paxos.sql.session.connect_sync", Mock(side_effect=down(1, "Permission denied")))
        with pytest.raises(Unavailable, match="Permission denied"):
            paxos.sql.connect("unix:s", "shop")


def test_the_error_of_a_real_client_says_that_the_node_is_down(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.sql.session.connect_sync", partial(paxos.connect_sync, timeout=0.05))
    monkeypatch.setattr("paxos.sql.session._NODE_WAIT_SECONDS", 0.1)
    with pytest.raises(Unavailable, match=r"the node is down .*/no/body"):
        paxos.sql.connect(f"unix:{tmp_path}/no/body", "shop")


@pytest.mark.parametrize("error", [Unavailable, KeyboardInterrupt])
def test_an_interruption_ends_only_the_present_wait(stage: Stage, error: type[BaseException]) -> None:
    (db := stage.connect()).execute(CREATE)
    stage.faults["locate"] = down(100)
    stage.later(1, db.interrupt if error is Unavailable else Mock(side_effect=error))
    with pytest.raises(error):
        db.execute(COUNT)
    stage.sleep(0.001)
    assert db.execute(COUNT).fetchall() == [(0,)]


@pytest.mark.parametrize("idle", [True, False])
def test_only_a_long_transaction_keeps_the_write_lock_of_a_stopped_node(site: Site, idle: bool) -> None:
    site.patch.setattr(paxos.node.closing, "FINISH_SECONDS", 0)
    (db := site.connect()).executescript(f"begin; {CREATE}; {'commit' * idle}")
    site.node.close()
    site.start()
    assert (site.write_lock().holder == 0) == idle
    db.commit()
    db.execute(INSERT)


def test_a_stopping_node_lets_a_transaction_end_and_no_other_begin(site: Site) -> None:
    def refuses() -> bool:
        try:
            return not reader.locate(True)
        except paxos.NotAvailable as error:
            return "is stopping" in str(error)

    for limit in (
        "node.closing.FINISH_SECONDS",
        "node.closing.SETTLE_SECONDS",
        "api.sync.SETTLE_SECONDS",
    ):
        site.patch.setattr(f"paxos.{limit}", DEADLINE)
    db, reader = site.connect(), site.session()
    db.executescript(f"begin; {CREATE}")
    with ThreadPoolExecutor() as pool:
        closed = pool.submit(site.node.close)
        wait_until(refuses, "the node refuses readers")
        db.commit()
        closed.result()
    site.start()
    assert (site.write_lock().holder, site.position()) == (0, 1)


def test_the_commits_after_a_restored_checkpoint_are_applied_in_pieces(site: Site) -> None:
    def restore_late(applier: StoringApplier, work: Any, *others: Any) -> None:
        def late() -> object:
            wait_until(lambda: len(applier._deferred) > 20, "commits wait for the restore")
            return work()

        run_on_worker(applier, late, *others)

    def count(applier: StoringApplier, events: Any) -> Any:
        admitted = admit(applier, events)
        pieces.append(len(admitted) - len(events))
        return admitted

    db, pieces, run_on_worker, admit = site.connect(), [0], StoringApplier.run_on_worker, StoringApplier.admit
    db.execute("create table t (x)")
    site.node.group("shop").admin.checkpoint()
    for _ in range(40):
        db.execute("insert into t values (1)")
    store = Path(site.session().locate(False).path)
    site.node.close()
    shutil.rmtree(store.parent)
    site.patch.setattr(own_thread, "EVENTS_AFTER_RESTORE", 4)
    site.patch.setattr(
        own_thread, "DEFERRED_BYTES", 25 * own_thread.EVENT_BYTES
    )  # so the engine pauses, and must go on
    site.patch.setattr(StoringApplier, "run_on_worker", restore_late)
    site.patch.setattr(StoringApplier, "admit", count)
    site.start()
    db.execute("insert into t values (1)")
    assert db.execute("select count(*) from t").fetchall() == [(41,)]
    assert max(pieces) == 4
