"""The calls that get, keep and give up the write lock, and their times. The numbers are milliseconds of virtual time."""

from __future__ import annotations

import logging
import math
import sqlite3
from unittest.mock import Mock

import pytest

import paxos
from bare_database import Stage
from paxos.sql import database, file, session
from paxos.sql.protocol import PAGE, ZEROS, pack
from paxos.sql.session import Session

OTHER = 7  # the owner of another process


def sessions(stage: Stage, count: int = 1, **options: float) -> list[Session]:
    made = [Session("unix:s", "shop", **options) for _ in range(count)]
    stage.sent()
    return made


def take(stage: Stage, each: Session) -> bool:
    return each.take_write_lock(stage.bare.write_lock.base)


def holder(stage: Stage, **options: float) -> Session:
    (each,) = sessions(stage, **options)
    assert take(stage, each)
    stage.sleep(100)
    assert stage.sent() == "take"
    return each


def other_asks(stage: Stage, owner: int = OTHER) -> None:
    stage.run("take", owner, 600.0)


def other_commits(stage: Stage) -> None:
    stage.run("write", OTHER, stage.bare.write_lock.base, pack([]), stage.bare.write_lock.size, True)


def waiter(stage: Stage, **options: float) -> Session:
    """Returns a session that a long transaction of another process has just refused."""
    (each,) = sessions(stage, **options)
    other_asks(stage)
    stage.later(0.01, stage.run, "renew", OTHER, True)
    assert not take(stage, each)
    assert (stage.elapsed(), stage.sent()) == (10, "take")
    return each


def commit(stage: Stage, each: Session) -> None:
    size = stage.bare.write_lock.size
    each.commit(stage.bare.write_lock.base, size + 1, [(size, ZEROS, b"x" * PAGE)])


# -- the holder


def test_an_idle_holder_sends_nothing_until_it_is_asked(stage: Stage) -> None:
    each = holder(stage)
    assert take(stage, each)
    each.release_write_lock()
    assert stage.sent() == ""
    for _ in range(2):
        stage.later(9, other_asks, stage)
        stage.sleep(20)
        assert stage.sent() == "leave 9000"
        stage.run("leave", OTHER)
        assert take(stage, each)
        each.release_write_lock()
        assert (stage.sent(), len(stage.subscriptions)) == ("take", 1)
    session.disconnect()
    assert (stage.sent(), stage.subscriptions, stage.clients) == ("leave", [], [])
    assert stage.timeouts == {"take": 5, "leave": 0.25}


@pytest.mark.parametrize("commits", [False, True])
def test_a_long_transaction_says_so_and_has_handed_the_lock_on_when_it_ends(stage: Stage, commits: bool) -> None:
    each = holder(stage)
    other_asks(stage)
    stage.later(0.3, sessions(stage)[0].release_write_lock)  # another connection is closed
    stage.sleep(1.2)
    assert stage.sent() == "busy 50, busy 550, busy 1050"
    if commits:
        commit(stage, each)
    each.release_write_lock()
    assert (stage.bare.write_lock.holder, stage.elapsed()) == (OTHER, 0)
    stage.sleep(10)
    session.disconnect()
    assert stage.sent() == ("write" if commits else "leave")


def test_a_short_transaction_hands_the_lock_on_without_a_wait(stage: Stage) -> None:
    each = holder(stage)
    other_asks(stage)
    stage.sleep(0.012)
    each.release_write_lock()
    assert stage.sent() == ""
    stage.later(0.1, stage.run, "leave", OTHER)
    assert take(stage, each)  # it goes to the end of the queue, although `leave` was not sent yet
    assert (stage.elapsed(), stage.sent()) == (100, "leave, take")


def test_a_holder_whose_waiter_has_gone_renews_once(stage: Stage) -> None:
    holder(stage)
    other_asks(stage)
    stage.later(0.01, stage.run, "leave", OTHER)
    stage.sleep(10)
    assert stage.sent() == "busy 500"
    other_asks(stage)
    stage.sleep(0.1)
    assert stage.sent() == "busy 50"


@pytest.mark.parametrize(
    ("delay", "others", "commits", "kept"),
    [(0, 1, False, 51), (0, 1, True, 48), (0.004, 1, False, 82), (1, 1, False, 201), (1, 2, False, 126)],
)
def test_a_busy_process_keeps_the_lock_for_ten_hand_overs_or_for_its_share_of_a_round(
    stage: Stage, delay: float, others: int, commits: bool, kept: int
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
        if commits:
            commit(stage, each)
        each.release_write_lock()
        stage.sleep(0)
    assert stage.elapsed() == kept
    assert {call.split()[0] for call in stage.sent().split(", ")} == {"write" if commits else "leave"}


@pytest.mark.parametrize(("pause", "sent"), [(0.004, "leave 5"), (0.006, "leave")])
def test_only_a_busy_process_lingers_after_its_transaction(stage: Stage, pause: float, sent: str) -> None:
    each = holder(stage)
    each.release_write_lock()
    stage.sleep(pause)
    assert (take(stage, each), stage.sent()) == (True, "")
    each.release_write_lock()
    other_asks(stage)
    stage.sleep(1)
    assert stage.sent() == sent


@pytest.mark.parametrize(("length", "sent"), [(0.01, ""), (0.1, "busy 50, leave 100, take 100")])
def test_a_waiting_connection_of_the_holder_comes_before_other_processes_only_within_the_slice(
    stage: Stage, length: float, sent: str
) -> None:
    first, (second,) = holder(stage), sessions(stage)
    other_asks(stage)
    stage.later(length, first.release_write_lock)
    second.wait_for_write_lock(1)
    assert (take(stage, second), stage.sent()) == (not sent, sent)


def test_the_thread_soon_notices_that_a_busy_process_has_stopped_without_a_word(stage: Stage) -> None:
    (each := holder(stage)).release_write_lock()
    assert take(stage, each)
    other_asks(stage)
    stage.sleep(0.012)
    each.release_write_lock()
    stage.sleep(1)
    assert stage.sent() == "leave 17"


# -- those who wait


@pytest.mark.parametrize(
    ("lock_timeout", "sent"), [(2, "take, leave 300"), (0.44, "take, renew 110, renew 220, leave 300")]
)
def test_a_silent_holder_gets_a_quarter_of_a_second(stage: Stage, lock_timeout: float, sent: str) -> None:
    (each,) = sessions(stage, lock_timeout=lock_timeout)
    other_asks(stage)
    assert (take(stage, each), stage.elapsed()) == (False, 250)
    stage.sleep(5)
    assert stage.sent() == sent.replace("leave", "locate 250, leave")


def test_a_waiter_renews_its_place_and_wakes_at_the_hand_over(stage: Stage) -> None:
    each = waiter(stage)
    stage.later(1.2, stage.run, "leave", OTHER)
    each.wait_for_write_lock(9)
    assert (stage.elapsed(), each.is_refused()) == (1200, False)
    stage.sleep(0.1)
    assert take(stage, each)
    stage.sleep(0.1)
    assert stage.sent() == "renew 490, renew 990"


@pytest.mark.parametrize(
    ("then", "sent"),
    [("vanishes", "renew 439, leave 500"), ("asks", "leave 50"), ("tries", "leave 50"), ("closes", "leave")],
)
def test_a_waiter_that_gives_up_loses_its_place(stage: Stage, then: str, sent: str) -> None:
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
    stage.sleep(5)
    assert (stage.sent(), each.is_refused()) == (sent, False)


def test_a_new_attempt_without_a_wait_asks_the_node_before_it_is_refused(stage: Stage) -> None:
    each = waiter(stage)
    assert (take(stage, each), stage.sent()) == (False, "locate")
    stage.run("leave", OTHER)  # its event is not heard yet
    assert (take(stage, each), stage.sent()) == (True, "locate")


@pytest.mark.parametrize(
    ("step", "waits"), [(("renew", OTHER, False), 250), (("renew", OTHER, True), 100), (("leave", OTHER), 100)]
)
def test_an_overtaken_writer_waits_for_a_round_of_short_transactions(
    stage: Stage, step: tuple[object, ...], waits: int
) -> None:
    (each,) = sessions(stage)
    other_asks(stage)
    stage.later(0.01, other_commits, stage)
    assert (take(stage, each), stage.elapsed(), stage.sent()) == (False, 10, "take")
    stage.later(0.1, stage.run, *step)
    each.wait_for_write_lock(0.001)
    each.wait_for_write_lock(0)
    assert stage.elapsed() == waits


def test_a_full_queue_refuses_without_a_flood_of_calls(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (session, database):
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
        assert stage.sent().count("locate") == 2 + math.floor(timeout)
    stage.later(0.28, stage.run, "leave", OTHER)
    db.execute("begin immediate")
    assert stage.elapsed() == 280


def test_the_thread_sleeps_until_the_first_of_its_databases_is_due(stage: Stage) -> None:
    def due_in(*seconds: float, gone: bool = False) -> Mock:
        return Mock(gone=gone, **{"write_locks.tend.side_effect": [stage.now + each for each in seconds]})

    process = session._Process()
    process.wake()
    process.wake()
    assert process._woken.qsize() == 1
    process.databases = dict(enumerate([due_in(2, -1, math.inf), due_in(0.5, 3, math.inf), due_in(gone=True)]))
    process._thread, process._woken = Mock(), Mock(get=Mock(side_effect=[True, True, InterruptedError]))
    with pytest.raises(InterruptedError):
        process._run()
    assert [call.kwargs["timeout"] for call in process._woken.get.mock_calls] == [0.5, 0, None]


@pytest.mark.parametrize(("state", "rounds"), [("alone", 0), ("long transaction", 6), ("waits", 6)])
def test_the_thread_runs_only_twice_in_a_second_while_nothing_changes(stage: Stage, state: str, rounds: int) -> None:
    each = waiter(stage, lock_timeout=60) if state == "waits" else holder(stage, lock_timeout=60)
    if state == "long transaction":
        other_asks(stage)
    stage.later(0.2, setattr, stage, "rounds", 0)
    each.wait_for_write_lock(3.2) if state == "waits" else stage.sleep(3.2)
    assert stage.rounds == rounds


def test_only_an_open_connection_that_was_refused_takes_over_the_sleep_of_sqlite(stage: Stage) -> None:
    """Otherwise SQLite waits for an attached file, and must sleep by itself."""
    stage.connect().execute("begin immediate")
    assert not file.File.wait_for_write_lock(0.001)
    refused = stage.connect(timeout=0)
    with pytest.raises(sqlite3.OperationalError, match="locked"):
        refused.execute("begin immediate")
    refused.close()
    assert not file.File.wait_for_write_lock(0.001)


# -- faults


@pytest.mark.parametrize(
    ("lock_timeout", "sent"), [(2, "leave, leave 200, leave 400"), (0.8, "leave, leave 100, leave 200")]
)
def test_a_failed_call_of_the_thread_is_repeated_after_a_pause(
    stage: Stage, caplog: pytest.LogCaptureFixture, lock_timeout: float, sent: str
) -> None:
    caplog.set_level(logging.DEBUG, "paxos.sql")
    holder(stage, lock_timeout=lock_timeout).release_write_lock()
    stage.faults["leave"] = [paxos.NotAvailable("no leader"), paxos.OutcomeUnknown("cut off")]
    other_asks(stage)
    stage.sleep(5)
    assert stage.sent() == sent
    assert "cut off" in caplog.text


@pytest.mark.parametrize("holds", [False, True])
def test_a_process_does_not_rely_on_a_place_that_it_may_have_left(stage: Stage, holds: bool) -> None:
    each = holder(stage) if holds else waiter(stage)
    each.release_write_lock()
    stage.faults["leave"] = [paxos.OutcomeUnknown("cut off")]
    if holds:
        other_asks(stage)
    stage.sleep(0)
    assert (take(stage, each), stage.sent()) == (holds, "leave, take")


def test_a_failed_request_for_the_lock_keeps_no_other_connection_from_it(stage: Stage) -> None:
    one, other = stage.connect(), stage.connect(timeout=0)
    stage.faults["take"] = [paxos.NotAvailable("no leader")]
    with pytest.raises(paxos.sql.NotCommitted, match="cannot be had: no leader"):
        one.execute("begin immediate")
    other.execute("begin immediate")


@pytest.mark.parametrize(
    ("faults", "sent"),
    [
        ({"get": [paxos.EventsLost]}, "locate, leave"),
        ({"get": [paxos.NotAvailable]}, "leave 200"),
        ({"get": [RuntimeError]}, "leave 200"),
        ({"get": [paxos.EventsLost] * 2, "events": [paxos.NotAvailable]}, "locate 200, leave 200"),
        ({"get": [paxos.EventsLost] * 2, "locate": [paxos.NotAvailable]}, "locate, locate 200, leave 200"),
    ],
)
def test_after_a_fault_of_its_events_a_process_also_hears_the_later_ones(
    stage: Stage, caplog: pytest.LogCaptureFixture, faults: dict[str, list[type[Exception]]], sent: str
) -> None:
    (each := holder(stage)).release_write_lock()
    stage.faults = {name: [kind("a fault") for kind in kinds] for name, kinds in faults.items()}
    for expected in (sent, "take, leave"):
        other_asks(stage)
        stage.sleep(1)
        assert stage.sent() == expected
        del stage.subscriptions[:-1]  # a subscription that has lost events gets no more
        stage.run("leave", OTHER)
        assert take(stage, each)
        each.release_write_lock()
    caplog.clear()


def test_nobody_keeps_the_lock_of_a_dropped_database(stage: Stage) -> None:
    holder(stage)
    stage.faults["busy"] = [paxos.UnknownGroup("dropped")]
    other_asks(stage)
    stage.sleep(5)
    session.disconnect()
    assert stage.sent() == "busy 50"


def test_a_late_event_does_not_undo_a_newer_answer(stage: Stage) -> None:
    each = holder(stage)
    other_asks(stage)
    commit(stage, each)
    each.release_write_lock()
    stage.sleep(1)
    assert (stage.sent(), stage.timeouts["write"]) == ("write", 30)
