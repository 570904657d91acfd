"""The calls that get, keep and give up the write lock, and their times. The numbers are milliseconds of virtual time."""

import math
import os
import sqlite3
import threading
from unittest.mock import Mock, patch

import pytest

import paxos
from bare_database import Stage
from paxos.sql import database, file, session, write_lock
from paxos.sql.protocol import PAGE_BYTES, PART_SECONDS, ZEROS, pack
from paxos.sql.session import SqlSession

OTHER = 7  # the owner of another process


def sessions(stage: Stage, count: int = 1, **options: float) -> list[SqlSession]:
    made = [SqlSession("unix:s", "shop", **options) for _ in range(count)]
    stage.sent()
    return made


def take(stage: Stage, each: SqlSession) -> bool:
    return each.take_write_lock(stage.bare.write_lock.base)


def holder(stage: Stage, **options: float) -> SqlSession:
    (each,) = sessions(stage, **options)
    assert take(stage, each)
    stage.sleep(100)
    assert stage.sent() == "take"
    return each


def other_asks(stage: Stage, owner: int = OTHER) -> None:
    stage.run("take", owner, 600.0)


def other_commits(stage: Stage) -> None:
    stage.run("write", OTHER, stage.bare.write_lock.base, pack([]), stage.bare.write_lock.size, True)


def waiter(stage: Stage, **options: float) -> SqlSession:
    """Returns a session that a long transaction of another process has just refused."""
    (each,) = sessions(stage, **options)
    other_asks(stage)
    stage.later(0.01, stage.run, "renew", OTHER, True)
    assert not take(stage, each)
    assert (stage.elapsed(), stage.sent()) == (10, "take, stale locate")
    return each


def commit(stage: Stage, each: SqlSession) -> None:
    size = stage.bare.write_lock.size
    each.commit(stage.bare.write_lock.base, size + 1, [(size, ZEROS, b"x" * PAGE_BYTES)])


# -- the holder


def test_the_node_hands_on_the_lock_of_an_idle_holder(stage: Stage) -> None:
    (each := holder(stage)).release_write_lock()
    stage.later(9, other_asks, stage)
    stage.sleep(20)
    assert (stage.sent(), stage.bare.write_lock.holder) == ("LEAVE 9002", OTHER)
    stage.run("leave", OTHER)
    assert take(stage, each)
    assert (stage.sent(), stage.subscriptions) == ("stale locate, take", [])
    session.disconnect()
    assert (stage.sent(), stage.clients, stage.timeouts) == ("leave", [], {"take": 20, "leave": 0.25})


def test_a_holder_that_comes_back_while_its_node_gives_the_lock_up_keeps_its_transaction(stage: Stage) -> None:
    (each := holder(stage)).release_write_lock()
    other_asks(stage)
    stage.delay = 0.01
    stage.sleep(0.005)
    assert (take(stage, each), stage.sent()) == (True, "LEAVE 2, stale locate 5, take 5")
    stage.sleep(0.02)
    commit(stage, each)


@pytest.mark.parametrize("commits", [False, True])
def test_the_node_speaks_for_a_long_transaction_until_it_ends(stage: Stage, commits: bool) -> None:
    each = holder(stage)
    other_asks(stage)
    stage.later(0.3, sessions(stage)[0].release_write_lock)  # another connection is closed
    stage.sleep(2.4)
    assert ([call.split()[0] for call in stage.sent().split(", ")], stage.bare.write_lock.busy) == (["RENEW"] * 5, True)
    if commits:
        commit(stage, each)
    each.release_write_lock()
    other_asks(stage, 8)
    assert not stage.bare.write_lock.busy
    stage.sleep(0 if commits else 0.04)
    assert stage.bare.write_lock.holder == OTHER


def test_a_transaction_that_keeps_others_waiting_is_named_and_has_a_limit(stage: Stage) -> None:
    each, name = holder(stage, lock_timeout=6), f"process {os.getpid()} on {os.uname().nodename} has had the write lock"
    with pytest.raises(sqlite3.OperationalError, match=f"^database is locked: {name} for 100.[5-9] s"):
        stage.connect(timeout=1).execute("begin immediate")
    with pytest.raises(sqlite3.OperationalError, match=f"^database is locked\nanother connection of this {name}"):
        stage.connect(timeout=0, lock_timeout=6).execute("begin immediate")
    assert stage.bare.machine.local_status()[1] is None
    stage.sleep(6)  # nobody waits now, so it may go on
    assert name in str(stage.bare.machine.local_status()[1])
    stage.connect(timeout=0).execute("begin immediate")
    assert stage.bare.machine.local_status()[1] is None
    with pytest.raises(paxos.sql.NotCommitted, match="lock_timeout"):
        commit(stage, each)


def test_a_long_limit_lets_a_silent_holder_delay_others_only_for_the_time_of_one_part(stage: Stage) -> None:
    stage.run("take", OTHER, 5.0, 60.0, "a process")
    (each,) = sessions(stage, lock_timeout=86400)
    assert not take(stage, each)
    assert stage.bare.machine._state.line[1].seconds == PART_SECONDS
    stage.bare.machine.paxos.steady += 3.5
    assert "its node is silent" in str(stage.bare.machine.local_status()[1])


def test_a_wait_that_is_interrupted_without_its_lock_raises_the_interruption(stage: Stage) -> None:
    def interrupted(_: float) -> None:
        locks._lock.release()
        raise TimeoutError

    holder(stage)
    (each,) = sessions(stage)
    locks = each._shared.write_locks
    locks._changed = threading.Condition(locks._lock)
    locks._changed.wait = interrupted
    with pytest.raises(TimeoutError):
        each.wait_for_write_lock(1)


def test_a_late_commit_names_the_limit_also_after_the_waiting_writer_has_committed(stage: Stage) -> None:
    slow = stage.connect(lock_timeout=1)
    slow.execute("begin immediate")
    slow.execute("create table slow (a)")
    stage.connect(timeout=10).execute("create table waiting (a)")
    with pytest.raises(paxos.sql.NotCommitted, match=r"has changed since.*lock_timeout"):
        slow.commit()


@pytest.mark.parametrize(("delay", "others", "kept"), [(0, 1, 48), (0.004, 1, 75), (1, 1, 180), (1, 2, 105)])
def test_a_busy_process_keeps_the_lock_for_ten_hand_overs_or_for_its_share_of_a_round(
    stage: Stage, delay: float, others: int, kept: int
) -> None:
    stage.delay = delay
    each, stage.delay = holder(stage), 0
    each.release_write_lock()
    for owner in range(others):
        other_asks(stage, OTHER + owner)
    each.locate(False)  # only a read tells a holder the length of the queue
    stage.sent()
    while stage.bare.write_lock.holder != OTHER and stage.elapsed() < 300:
        assert take(stage, each)
        stage.sleep(0.0034)
        commit(stage, each)
        each.release_write_lock()
        stage.sleep(0)
    assert stage.elapsed() == kept
    assert {call.split()[0] for call in stage.sent().split(", ")} == {"write"}


@pytest.mark.parametrize(("pause", "lingers"), [(0.004, True), (0.006, False)])
def test_only_a_busy_process_lingers_after_its_commit(stage: Stage, pause: float, lingers: bool) -> None:
    (each := holder(stage)).release_write_lock()
    stage.sleep(pause)
    assert take(stage, each)
    commit(stage, each)
    each.release_write_lock()
    other_asks(stage)
    stage.sleep(0.019)
    assert (stage.bare.write_lock.holder != OTHER) == lingers
    stage.sleep(0.002)
    assert stage.bare.write_lock.holder == OTHER


@pytest.mark.parametrize(("length", "sent"), [(0.01, ""), (0.1, "RENEW 50, leave 100, take 100, stale locate 100")])
def test_a_waiting_connection_of_the_holder_comes_before_other_processes_only_within_the_slice(
    stage: Stage, length: float, sent: str
) -> None:
    first, (second,) = holder(stage), sessions(stage)
    other_asks(stage)
    first.locate(False)
    stage.sent()
    stage.later(length, first.release_write_lock)
    second.wait_for_write_lock(1)
    assert (take(stage, second), stage.sent()) == (not sent, sent)


# -- those who wait


def test_a_silent_holder_gets_a_quarter_of_a_second(stage: Stage) -> None:
    (each,) = sessions(stage)
    other_asks(stage)
    assert (take(stage, each), stage.elapsed()) == (False, 250)


def test_a_waiter_keeps_its_place_and_wakes_at_the_hand_over(stage: Stage) -> None:
    each = waiter(stage)
    stage.later(1.2, stage.run, "leave", OTHER)
    each.wait_for_write_lock(9)
    assert (stage.elapsed(), each.is_refused()) == (1200, False)
    stage.sleep(0.1)
    assert take(stage, each)
    stage.sleep(0.1)
    assert stage.sent() == "RENEW 510, RENEW 1030"


@pytest.mark.parametrize("then", ["vanishes", "asks", "tries", "closes"])
def test_a_waiter_that_gives_up_loses_its_place_and_its_subscription(stage: Stage, then: str) -> None:
    each = waiter(stage)
    for elapsed in (50, 51):  # the first wait is long enough for a hand-over
        each.wait_for_write_lock(0.001)
        assert stage.elapsed() == elapsed
    assert stage.sent() == ""
    if then == "asks":
        assert each.is_refused()
    elif then == "tries":
        assert not take(stage, each)
    elif then == "closes":
        each.release_write_lock()
    stage.sleep(1.05 if then == "vanishes" else 0.05)
    assert (stage.bare.write_lock.queue, len(stage.subscriptions)) == ((), 1)
    stage.sleep(11)
    assert (stage.subscriptions, each.is_refused()) == ([], False)


def test_a_wait_that_gets_no_thread_leaves_the_cleanup_to_the_next_wait(stage: Stage) -> None:
    (each,) = sessions(stage)
    other_asks(stage)
    timer = Mock(**{"start.side_effect": RuntimeError("can't start new thread")})
    with patch("paxos.sql.write_lock.threading.Timer", return_value=timer), pytest.raises(RuntimeError):
        take(stage, each)
    each.wait_for_write_lock(0.001)
    assert len(stage.subscriptions) == 1
    stage.sleep(12)
    assert (stage.bare.write_lock.queue, stage.subscriptions) == ((), [])


def test_a_new_attempt_without_a_wait_asks_the_node_before_it_is_refused(stage: Stage) -> None:
    each = waiter(stage)
    assert (take(stage, each), stage.sent()) == (False, "take")
    stage.run("leave", OTHER)  # its event is not heard yet
    assert (take(stage, each), stage.sent()) == (True, "take")


@pytest.mark.parametrize(
    ("step", "waits"), [(("renew", OTHER, False), 250), (("renew", OTHER, True), 100), (("leave", OTHER), 100)]
)
def test_an_overtaken_writer_waits_for_a_round_of_short_transactions(
    stage: Stage, step: tuple[object, ...], waits: int
) -> None:
    (each,) = sessions(stage)
    other_asks(stage)
    stage.later(0.01, other_commits, stage)
    assert (take(stage, each), stage.elapsed(), stage.sent()) == (False, 10, "take, stale locate")
    stage.later(0.1, stage.run, *step)
    each.wait_for_write_lock(0.001)
    each.wait_for_write_lock(0)
    assert stage.elapsed() == waits


def test_a_full_queue_refuses_without_a_flood_of_calls(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (write_lock, database):
        monkeypatch.setattr(module, "MOST_WAITERS", 1)
    (each,) = sessions(stage)
    other_asks(stage)
    other_asks(stage, 8)
    assert not take(stage, each)
    each.wait_for_write_lock(1)
    assert (stage.elapsed(), stage.sent()) == (1000, "take")
    each.release_write_lock()
    stage.run("leave", 8)
    stage.later(0.1, stage.run, "leave", OTHER)
    assert take(stage, each)  # the last place is as good as any


def test_the_connections_of_a_process_come_in_order_unless_they_have_given_up(stage: Stage) -> None:
    first, (quitter, refused, second, third, late) = holder(stage), sessions(stage, 5)
    for each in (quitter, refused, second, third):
        assert not take(stage, each)
        each.wait_for_write_lock(0)
    assert not take(stage, quitter)
    assert refused.is_refused()
    first.release_write_lock()
    assert [take(stage, late), take(stage, second)] == [False, True]
    second.release_write_lock()
    stage.sleep(0.49)
    assert not take(stage, late)
    stage.sleep(0.02)  # the third one has not come
    assert (take(stage, late), stage.sent()) == (True, "")


@pytest.mark.parametrize("timeout", [0.3, 2.5])
def test_sqlite_waits_for_its_timeout_and_reads_once_in_a_second(stage: Stage, timeout: float) -> None:
    db = stage.connect(timeout=timeout)
    db.execute("create table t (v)")
    other_asks(stage)
    for pause in (5, 0.2):
        stage.sleep(pause)
        stage.sent()
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            db.execute("begin immediate")
        assert stage.elapsed() == 1000 * timeout
        assert stage.sent().replace("stale locate", "").count("locate") == 1 + math.floor(timeout)
    stage.later(0.28, stage.run, "leave", OTHER)
    db.execute("begin immediate")
    assert stage.elapsed() == 280


def test_a_lone_write_needs_no_read_after_a_short_wait_and_waits_only_once(stage: Stage) -> None:
    first, db = stage.connect(), stage.connect(timeout=0.3)
    db.execute("create table t (v)")
    db.execute("insert into t values (1)")
    first.executescript("begin; insert into t values (2)")
    stage.sent()
    stage.later(0.01, first.commit)
    db.execute("insert into t values (1)")
    assert [call for call in stage.sent().split(", ") if "stale" not in call] == ["write 10"] * 2
    assert first.execute("select sum(v) from t").fetchall() == [(4,)]
    first.execute("begin immediate")
    with pytest.raises(sqlite3.OperationalError, match="locked"):
        db.execute("insert into t values (1)")
    assert stage.elapsed() == 300


def test_only_an_open_connection_that_was_refused_takes_over_the_sleep_of_sqlite(stage: Stage) -> None:
    """Otherwise SQLite waits for an attached file, and must sleep by itself."""
    stage.connect().execute("begin immediate")
    assert not file.DatabaseFile.wait_for_write_lock(0.001)
    refused = stage.connect(timeout=0)
    with pytest.raises(sqlite3.OperationalError, match="locked"):
        refused.execute("begin immediate")
    refused.close()
    assert not file.DatabaseFile.wait_for_write_lock(0.001)


# -- faults


def test_a_failed_proposal_of_the_node_is_repeated(stage: Stage) -> None:
    holder(stage).release_write_lock()
    stage.faults["LEAVE"] = [paxos.NotAvailable("no leader")]
    other_asks(stage)
    stage.sleep(5)
    assert stage.sent() == "LEAVE 2, LEAVE 4"


def test_a_failed_request_for_the_lock_keeps_no_other_connection_from_it(stage: Stage) -> None:
    one, other = stage.connect(), stage.connect(timeout=0)
    stage.faults["take"] = [paxos.DiskFull("no room")]
    with pytest.raises(paxos.sql.NotCommitted, match="no write lock of 'shop': no room"):
        one.execute("begin immediate")
    other.execute("begin immediate")


def test_after_a_fault_of_its_events_a_process_also_hears_the_later_ones(stage: Stage) -> None:
    other_asks(stage)
    stage.faults["get"] = [paxos.EventsLost("gone"), None, paxos.NotAvailable("no leader")]
    stage.later(0.6, stage.run, "leave", OTHER)
    stage.connect().execute("begin immediate")
    assert (stage.elapsed(), len(stage.subscriptions), stage.faults["get"]) == (600, 1, [])


def test_a_late_event_does_not_undo_a_newer_answer(stage: Stage) -> None:
    each = waiter(stage)
    stage.run("leave", OTHER)  # nobody takes its event
    assert take(stage, each)
    other_asks(stage)
    base = stage.bare.write_lock.base
    commit(stage, each)
    each.release_write_lock()
    assert (take(stage, each), each.take_write_lock(base), stage.timeouts["write"]) == (False, False, 20)
    assert each._shared.write_locks.write_lock.holder == OTHER
