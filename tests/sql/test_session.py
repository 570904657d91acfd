"""Sessions at a real node. Sessions with different values of ``lock_timeout`` act like those of different processes."""

import contextlib
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

import paxos
from nodes import DEADLINE, PATIENT, book
from paxos.kv import KvStateMachine
from paxos.metrics import Collector
from paxos.node.cluster.groups import Groups
from paxos.sql import Database, MayBeCommitted, NotCommitted, session, write_lock
from paxos.sql.protocol import MOST_PAGES, PAGE_BYTES, ZEROS, Leave, Take
from paxos.sql.session import SqlSession
from process_cluster import wait_until
from scraping import figure
from sql_site import LONG_TURN_SECONDS, Site, in_child
from stored_pages import corrupt_page, seen_in

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_lock, "_RELEASE_SECONDS", DEADLINE)


def view(each: SqlSession) -> tuple[bytes, list[bytes]]:
    """Returns the base and the pages, as a reader finds them."""
    location = each.locate(False)
    seen = seen_in(location.path)
    assert seen.serving
    assert seen.position >= location.position
    return seen.base, seen.pages


def begin(each: SqlSession) -> tuple[bytes, list[bytes]]:
    """Does what SQLite does for BEGIN IMMEDIATE."""
    while not each.take_write_lock((seen := view(each))[0]):
        each.wait_for_write_lock(0.1)
    return seen


def increase(each: SqlSession) -> int:
    base, pages = begin(each)
    old = pages[0] if pages else ZEROS
    count = int.from_bytes(old, "little") + 1
    try:
        each.commit(base, 1, [(0, old, count.to_bytes(PAGE_BYTES, "little"))])
    finally:
        each.release_write_lock()
    return count


def test_a_lone_writer_needs_one_instance_for_each_commit(site: Site) -> None:
    increase(site.session())
    before = site.instances()
    assert [increase(site.session()) for _ in range(5)] == [2, 3, 4, 5, 6]
    assert site.instances() == before + 5
    assert [thread.name for thread in threading.enumerate()].count("paxos-client") == 1


def test_a_turn_is_refused_only_while_another_transaction_is_in_progress(site: Site) -> None:
    for one, other in ((site.session(0), site.session(1)), (site.session(2), site.session(2))):
        for _ in range(3):
            base, _pages = view(one)
            assert one.take_write_lock(base)  # the other process is idle, and has the write lock
            assert not other.take_write_lock(base)
            one.release_write_lock()
            assert other.take_write_lock(base)
            other.release_write_lock()
            increase(other)
            assert not one.take_write_lock(base)  # it has read an older state
            one, other = other, one


def test_writers_of_several_processes_and_threads_lose_nothing(site: Site) -> None:
    def work(each: SqlSession) -> list[int]:
        return [increase(each) for _ in range(15)]

    with ThreadPoolExecutor(6) as pool:
        counts = list(pool.map(work, [site.session(n // 2) for n in range(6)]))
    assert sorted(count for own in counts for count in own) == list(range(1, 91))
    wait_until(lambda: not (lock := site.write_lock()).queue and not lock.asked, "an idle database")


@pytest.mark.long
def test_the_connections_of_a_process_get_their_turns_in_order(site: Site) -> None:
    first, *others = [site.session() for _ in range(4)]
    base, _ = begin(first)
    write_locks = first._shared.write_locks

    def wait_and_write(each: SqlSession) -> int:
        assert not each.take_write_lock(base)
        each.wait_for_write_lock(DEADLINE)
        return increase(each)

    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(3) as pool:
        patch.setattr(write_lock, "_COMING_SECONDS", DEADLINE)
        results = []
        for each in others:
            results.append(pool.submit(wait_and_write, each))
            wait_until(lambda each=each: each in write_locks._places and write_locks._places[each].coming, "a waiter")  # type: ignore[misc]
        first.release_write_lock()
        assert [result.result(DEADLINE) for result in results] == [1, 2, 3]


def test_dead_processes_lose_their_turns(site: Site) -> None:
    for owner in (1, 2, 3):
        site.node.group("shop").execute(Take(owner, 0.2).encode())
    assert increase(site.session()) == 1


HOLDER = """
import ctypes, os, sys, paxos.sql
db = paxos.sql.connect(sys.argv[1], "shop", lock_timeout=86400)
db.execute("begin immediate")
if not os.fork():
    print(flush=True)
    os._exit(len(sys.stdin.read()))
ctypes.PyDLL(None).sleep(600)  # with the GIL
"""


def test_the_lock_stays_with_a_busy_interpreter_and_ends_with_it_although_its_child_lives(site: Site) -> None:
    command = [sys.executable, "-W", "ignore", "-c", HOLDER, site.address]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        try:
            assert holder.stdout is not None
            assert holder.stdout.readline()
            site.node.group("shop").execute(Take(7, LONG_TURN_SECONDS).encode())
            wait_until(lambda: site.write_lock().busy, "a renewal")
            assert f"process {holder.pid} on" in site.session().holder()
        finally:
            holder.kill()
        wait_until(lambda: site.write_lock().holder == 7, "the hand-over")


@pytest.mark.long
def test_a_transaction_may_be_larger_than_a_value_and_have_holes(site: Site) -> None:
    each = site.session()
    pages = [os.urandom(PAGE_BYTES) if number % 7 else ZEROS for number in range(2 * MOST_PAGES)] + [ZEROS]
    base, _ = begin(each)
    base = each.commit(base, len(pages), [(n, ZEROS, page) for n, page in enumerate(pages) if page != ZEROS])
    assert view(each) == (base, pages)
    base = each.commit(base, len(pages), [(n, *pair) for n, pair in enumerate(zip(pages, pages[::-1], strict=True))])
    assert view(each) == (base, pages[::-1])


@pytest.mark.long
def test_the_size_of_the_store_is_a_metric(site: Site) -> None:
    collector = Collector(site.node)
    increase(site.session())
    wait_until(lambda: any(each.name == "paxos_state_statistic" for each in collector.collect()), "the figures")
    assert figure(collector, "state_statistic", group="shop", statistic="store_bytes") > 0


def test_a_failed_commit_says_what_is_known(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    each = site.session()
    old, _ = view(each)
    increase(each)
    base, (page,) = begin(each)
    with pytest.raises(NotCommitted, match="has changed since"):
        each.commit(old, 1, [(0, ZEROS, page)])
    with pytest.raises(NotCommitted, match="do not fit"):
        each.commit(base, 1, [(0, b"x" * PAGE_BYTES, ZEROS)])
    with pytest.raises(NotCommitted, match="another process has the write lock"):
        site.session(1).commit(base, 1, [(0, page, ZEROS)])

    many = [(n, ZEROS, page) for n in range(1, 2 * MOST_PAGES)]
    for error, changes, error_type, text in (
        (paxos.DiskFull("no room"), many[:1], NotCommitted, "not committed: .*no room"),
        (paxos.OutcomeUnknown("cut off"), many[:1], MayBeCommitted, "may be committed: .*cut off"),
        (paxos.OutcomeUnknown("cut off"), many, NotCommitted, "not committed: .*cut off"),
        (KeyboardInterrupt(), many[:1], KeyboardInterrupt, "may be committed"),
    ):

        def fail(*_: object, error: BaseException = error, **__: object) -> None:
            raise error

        monkeypatch.setattr(each._shared.group, "execute", fail)
        with pytest.raises(error_type, match=text):
            each.commit(base, len(changes) + 1, changes)


def test_a_small_commit_gives_up_before_gunicorn_kills_its_worker(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """``execute`` tries until its timeout if the node's disk fills up, or the majority is lost, during a transaction."""
    site.patch.undo()
    each = site.session()
    base, _ = begin(each)
    monkeypatch.setattr(each._shared.group, "execute", execute := Mock(side_effect=paxos.DiskFull))
    for count in (1, MOST_PAGES):
        with pytest.raises(NotCommitted):
            each.commit(base, count, [(n, ZEROS, b"x" * PAGE_BYTES) for n in range(count)], count)
    small, large = (call.kwargs["timeout"] for call in execute.call_args_list)
    assert small < 30 <= large


def test_a_commit_without_a_difference_needs_the_newest_state(site: Site) -> None:
    each = site.session()
    increase(each)
    base, (page,) = view(each)
    assert each.commit(base, 1, [(0, page, page)]) == base
    site.node.group("shop").execute(Leave(site.write_lock().holder).encode())
    increase(site.session(1))
    with pytest.raises(NotCommitted, match="has changed since"):
        each.commit(base, 1, [(0, page, page)])


@pytest.mark.long
def test_a_commit_outlasts_a_restart_of_the_node(site: Site) -> None:
    each = site.session()
    base, _ = begin(each)
    site.node.close()
    with ThreadPoolExecutor(1) as pool:
        committed = pool.submit(each.commit, base, 1, [(0, ZEROS, (1).to_bytes(PAGE_BYTES, "little"))])
        site.start()
        committed.result(DEADLINE)
    each.release_write_lock()
    assert increase(site.session(1)) == 2


def test_a_forked_child_neither_uses_nor_ends_the_turn_of_its_parent(site: Site) -> None:
    each = site.session()
    base, _ = begin(each)
    holder = site.write_lock().holder

    def child() -> None:
        with pytest.raises(NotCommitted, match="before a fork"):
            each.commit(base, 1, [(0, ZEROS, b"c" * PAGE_BYTES)])
        each.release_write_lock()
        assert not each.take_write_lock(base)
        session.disconnect()

    in_child(child)
    wait_until(lambda: not site.write_lock().queue, "the child leaves the queue")
    assert site.write_lock().holder == holder
    each.commit(base, 1, [(0, ZEROS, b"p" * PAGE_BYTES)])


def test_a_session_goes_on_after_disconnect(site: Site) -> None:
    each = site.session()
    increase(each)
    session.disconnect()
    assert site.write_lock().holder == 0
    assert increase(each) == 2


PROGRAM = """
import sys
{before}
import paxos.sql
from paxos.sql import write_lock

def write():
    write_lock._RELEASE_SECONDS = 60
    paxos.sql.connect(sys.argv[1], "shop", lock_timeout=500, timeout=60).execute("create table t (a)")

{run}
"""


@pytest.mark.parametrize(
    ("before", "run"),
    [
        ("", "write()"),
        pytest.param("from gevent import monkey; monkey.patch_all()", "write()", marks=pytest.mark.long),
    ],
    ids=["plain", "gevent"],
)
def test_the_end_of_a_process_gives_the_turn_back(site: Site, before: str, run: str) -> None:
    holder = site.session()
    begin(holder)
    holder.release_write_lock()  # so the program must wait for an event
    program = PROGRAM.format(before=before, run=run)
    done = subprocess.run([sys.executable, "-c", program, site.address], capture_output=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, b"")
    assert (site.write_lock().position, site.write_lock().holder) == (1, 0)


@pytest.mark.long
def test_a_session_needs_a_node_that_holds_its_group(tmp_path: Path) -> None:
    addresses = book(2)
    with contextlib.ExitStack() as stack:
        one, _ = (
            stack.enter_context(
                paxos.SyncNode.open(
                    tmp_path / str(id_), node_id=id_, cluster=addresses, kinds={"sql": Database},
                    serve=f"unix:{tmp_path}/{id_}.s", **PATIENT,
                )
            )
            for id_ in addresses
        )  # fmt: skip
        stack.callback(session.disconnect)
        one.create_group("shop", kind="sql", voters=[1], timeout=DEADLINE)
        with pytest.raises(paxos.NotAvailable, match=r"shop.*\[1\]"):
            SqlSession(f"unix:{tmp_path}/2.s", "shop")
        one.create_group("both", kind="sql", timeout=DEADLINE).wait_ready(DEADLINE)
        assert [
            increase(SqlSession(f"unix:{tmp_path}/{id_}.s", "both", lock_timeout=LONG_TURN_SECONDS))
            for id_ in (2, 1, 2)
        ] == [
            1,
            2,
            3,
        ]


def test_wrong_addresses_and_groups_are_named(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.node.create_group("other", kind="other")
    with pytest.raises(paxos.ConfigError, match="the one address"):
        SqlSession([site.address], "shop")  # type: ignore[arg-type]
    with pytest.raises(paxos.ConfigError, match="lock_timeout"):
        SqlSession(site.address, "shop", lock_timeout=0)
    with pytest.raises(paxos.UnknownGroup, match="shoop"):
        site.session(group="shoop")
    with pytest.raises(paxos.ConfigError, match=r"of the kind 'other' .* is not a paxos\.sql\.Database"):
        site.session(group="other")
    with pytest.raises(paxos.ConfigError, match=r"is not a paxos\.sql\.Database"):
        site.session(group="")
    path, access = site.session().locate(False).path, os.access
    with monkeypatch.context() as patch:
        patch.setattr(os, "access", lambda name, mode, **more: str(name) != path and access(name, mode, **more))
        with pytest.raises(paxos.ConfigError, match=f"may not use {path}, .* as the user of the node"):
            site.session(1)


def test_a_process_keeps_its_turns_if_its_node_has_not_heard_of_the_group(site: Site) -> None:
    """A node with a new disk serves clients before it has the table of groups."""
    each, get = site.session(), Groups.get
    increase(each)

    def unknown(*_: object) -> None:
        site.patch.setattr(Groups, "get", get)
        raise paxos.UnknownGroup("this node has not caught up")

    site.patch.setattr(Groups, "get", unknown)
    assert each.locate(True).position == 1
    assert Groups.get is get
    site.node.group("shop").execute(Take(7, LONG_TURN_SECONDS).encode())
    wait_until(lambda: site.write_lock().holder == 7, "the hand-over")


@pytest.mark.long
def test_only_new_sessions_reach_a_new_group_with_the_same_name(site: Site) -> None:
    old, reader = site.session(), site.session(1)
    increase(old)
    path = reader.locate(False).path
    site.node.drop_group("shop")
    site.node.create_group("shop", kind="sql")
    assert increase(site.session(1)) == 1
    for each in (old, reader):
        with pytest.raises(paxos.UnknownGroup):
            each.locate(False)
    wait_until(lambda: not os.path.exists(path), "the end of the old store")


@pytest.mark.long
def test_a_node_repairs_the_corruption_that_a_reader_reports(site: Site) -> None:
    each = site.session()
    increase(each)
    path = each.locate(False).path
    each.report_corruption(0)
    assert not site.alarms
    corrupt_page(path, 0)
    each.report_corruption(0)

    def repaired() -> bool:
        with contextlib.suppress(paxos.NotAvailable):
            return each.locate(False).path != path
        return False

    wait_until(repaired, "a new store")
    assert increase(each) == 2
    assert site.alarms


class Agreeable(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> None: ...

    def read(self, query: bytes) -> bool:
        return False


class Grumpy(Agreeable):
    def read(self, query: bytes) -> bool:
        raise KeyError(query)


@pytest.mark.parametrize("machine", [Agreeable, Grumpy, KvStateMachine])
def test_another_state_machine_of_bytes_is_no_database(machine: type[paxos.StateMachine], tmp_path: Path) -> None:
    site = Site(tmp_path, kinds={"sql": machine})
    with site.node, site.stack:
        site.stack.callback(session.disconnect)
        with pytest.raises(paxos.ConfigError, match=r"is not a paxos\.sql\.Database"):
            site.session()
