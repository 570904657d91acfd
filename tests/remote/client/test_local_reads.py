"""A client runs queries on the rows of real nodes of its machine, and gets what those nodes would answer (rule 100)."""

import asyncio
import contextlib
import decimal
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count, islice
from pathlib import Path
from typing import Any

import pytest

import local_words
import paxos
from local_words import TENANT, Missing, Word, Words
from paxos.machine.calls import WITHHELD_MARK
from paxos.recipes import Counter, Dict
from paxos.remote.client import local_reads
from ports import free_port
from process_cluster import DEADLINE, wait_until
from sql_nodes import SqlNodes, environment
from sql_site import in_child

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.linux_calls]

SUPPORT = Path(local_words.__file__).parent
CLASSES = "--set=state_machine=local_words:Words", "--set=kinds=words=local_words:Words"
USERS = "user default on >pw ~* +@all\nuser program on >pw ~* +@read +@write\n"
_names = count()


@contextlib.contextmanager
def started(*arguments: str, size: int) -> Iterator[SqlNodes]:
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(SUPPORT))
        patch.setenv("WORDS_PRECISION", "7")
        with SqlNodes(Path(folder), *CLASSES, *arguments, size=size) as nodes:
            yield nodes


@pytest.fixture(scope="module")
def nodes() -> Iterator[SqlNodes]:
    with started(size=3) as nodes:
        yield nodes


def is_local(group: paxos.SyncGroup, **options: Any) -> bool:
    return group.read(Words.process(), timeout=DEADLINE, **options) == os.getpid()


def mapped[G: paxos.SyncGroup](group: G) -> G:
    wait_until(lambda: any([is_local(group) for _ in range(local_reads.BUSY_READS)]), "the client has mapped the rows")
    return group


def at_node(group: paxos.SyncGroup, query: paxos.Query[Any]) -> Any:
    return group.read(query, with_cursor=True, timeout=DEADLINE)[0]


class Scene:
    """A new group. ``group`` has mapped it at a follower, and ``other`` writes at the leader."""

    def __init__(self, nodes: SqlNodes, stack: contextlib.ExitStack) -> None:
        def connect(node: int) -> paxos.SyncClient:
            return stack.enter_context(paxos.connect_sync(nodes.address(node), timeout=DEADLINE))

        self.name = f"words-{next(_names)}"
        created = connect(1).create_group(self.name, kind="words", timeout=DEADLINE)
        created.execute(Words.change({"a": Word(1)}), timeout=DEADLINE)
        self.leader = wait_until(created.leader, "the group has a leader").node_id
        self.own = self.leader % 3 + 1
        self.nodes, self.address, self.client = nodes, nodes.address(self.own), connect(self.own)
        self.group, self.other = mapped(self.client.group(self.name)), connect(self.leader).group(self.name)

    def run(self, story: Callable[[paxos.Group], Any]) -> None:
        """Runs a coroutine function with a mapped group for asyncio."""

        async def main() -> None:
            async with paxos.connect(self.address, timeout=DEADLINE) as client, asyncio.timeout(DEADLINE):
                while await client.group(self.name).read(Words.process()) != os.getpid():
                    pass
                await story(client.group(self.name))

        asyncio.run(main())

    @contextlib.contextmanager
    def frozen(self, *nodes: int) -> Iterator[None]:
        try:
            for node in nodes:
                self.nodes.running[node].send_signal(signal.SIGSTOP)
                os.waitid(os.P_PID, self.nodes.running[node].pid, os.WSTOPPED)
            yield
        finally:
            for node in nodes:
                self.nodes.running[node].send_signal(signal.SIGCONT)


@pytest.fixture
def scene(nodes: SqlNodes) -> Iterator[Scene]:
    with contextlib.ExitStack() as stack:
        yield Scene(nodes, stack)


def test_a_hook_gets_the_context_wherever_the_query_runs(scene: Scene) -> None:
    with paxos.connect_sync(scene.address, timeout=DEADLINE, context=lambda: {"tenant": "ada"}) as client:
        group = mapped(client.group(scene.name))
        wait_until(lambda: group.read(Words.surroundings())[1] == f"ada in {os.getpid()}", "the hook has run here")
        assert at_node(group, Words.surroundings())[1].partition(" in ")[0] == "ada"


def counted(client: paxos.SyncClient, outcome: str, read: Callable[[], object]) -> None:
    """Repeats a read until the node has counted one with this outcome."""

    def rises() -> bool:
        read()
        return client.status().local_reads[outcome] > before

    before = client.status().local_reads[outcome]
    wait_until(rises, f"the node counts a read as {outcome}")


def without_node(group: paxos.SyncGroup, read: Callable[[], object]) -> None:
    """Repeats a read until the node has answered no part of it."""

    def is_spared() -> bool:
        before = group.status().reads
        read()
        return group.status().reads == before

    wait_until(is_spared, "the read is local")


def begun_scan(scene: Scene, last: Word) -> tuple[Iterator[paxos.Row], list[Word]]:
    """Returns a local scan after its first row, and the values that must follow."""
    rows = {f"{number:04}": Word(number) for number in range(1500)} | {"last": last}
    scene.other.execute(Words.change(rows, clears=True), timeout=DEADLINE)
    scans: list[Iterator[paxos.Row]] = []

    def begin() -> None:
        scans[:] = [scene.group.tables(Words, timeout=DEADLINE).scan("words")]
        next(scans[0])

    without_node(scene.group, begin)
    return scans[0], [*rows.values()][1:]


def test_answers_are_those_of_the_node(scene: Scene) -> None:
    dice, local = random.Random(1), 0

    def word() -> str:
        return dice.choice(["", "a", "customer/0000000/order/"]) + str(dice.randrange(1000))

    for turn in range(15):
        new = {word(): Word(dice.randrange(50), "x" * dice.choice([0, 50] * 50 + [50_000])) for _ in range(200)}
        scene.other.execute(Words.change(new, tuple(word() for _ in range(turn % 4)), turn % 6 == 5), timeout=DEADLINE)
        queries = [Words.look(word(), dice.randrange(50), dice.random() < 0.5) for _ in range(10)]
        process, *answers = scene.group.read_many((Words.process(), *queries), timeout=DEADLINE)
        local += process == os.getpid()
        assert (
            answers == [scene.group.read(each) for each in queries] == [at_node(scene.group, each) for each in queries]
        )
    assert local


def test_exceptions_and_surroundings_are_those_of_the_node(scene: Scene) -> None:
    def outcome(read: Callable[[paxos.Query[Any]], object], query: paxos.Query[Any]) -> object:
        try:
            answer = read(query)
            return list(answer) if isinstance(answer, Iterator) else answer
        except Exception as error:
            return type(error), error.args

    queries = (
        Words.rank("a"),
        Words.rank("b"),
        Words.all_keys(),
        Words.assign(),
        Words.surroundings(),
        Words.look("a", 0, False),
    )
    expected = [outcome(lambda query: at_node(scene.group, query), each) for each in queries]
    assert expected[:3] == [1, (Missing, ("b",)), ["a"]]
    assert expected[4] == (decimal.Decimal("0.3333333"), "nobody")

    def compare() -> None:
        assert [outcome(scene.group.read, each) for each in queries] == expected

    with decimal.localcontext(prec=2), TENANT.set("acme"):
        without_node(scene.group, compare)


@pytest.mark.parametrize("options", [{"consistency": "leased"}, {"max_staleness": 1}])
def test_wrong_options_are_refused_as_at_the_node(scene: Scene, options: dict[str, Any]) -> None:
    with pytest.raises(paxos.ConfigError):
        is_local(scene.group, **options)


def test_tables_and_recipes_are_local_in_each_group(scene: Scene) -> None:
    Dict.on(scene.other).set("key", "value")

    def read() -> None:
        tables = scene.group.tables(Words)
        assert (Dict.on(scene.group).get("key"), Counter.on(scene.group, "n").total()) == ("value", 0)
        assert (tables.count("words"), tables.page("by_rank")[0].key) == (1, "a")
        assert [row and row.value for row in (tables.get("words", "a"), tables.get("changes"))] == [Word(1), 1]

    without_node(scene.group, read)
    mapped(scene.client)
    assert list(scene.client.read(Words.all_keys())) == []


def test_groups_that_become_busy_together_keep_the_limit_of_mappings(nodes, monkeypatch):
    async def main():
        async with paxos.connect(nodes.address(1), timeout=DEADLINE) as client:
            groups = [await client.create_group(f"busy-{at}", kind="words", timeout=DEADLINE) for at in range(6)]
            rounds = 0
            while rounds < 50:
                found = await asyncio.gather(*[group.read(Words.process(), timeout=DEADLINE) for group in groups])
                assert found.count(os.getpid()) <= 2
                rounds += found.count(os.getpid()) == 2

    monkeypatch.setattr(local_reads, "MOST_READER_COUNT", 2)
    asyncio.run(main())


def test_a_scan_shows_one_version(scene: Scene) -> None:
    rows = {f"{number:04}": Word(number) for number in range(2500)}

    def scan() -> None:
        scene.other.execute(Words.change(rows, clears=True), timeout=DEADLINE)
        found = scene.group.tables(Words).scan("by_rank")
        first = list(islice(found, 10))
        for _ in range(3):  # the node reuses the memory of each version that nobody has pinned
            scene.other.execute(Words.change(dict.fromkeys(rows, Word(-1)), clears=True), timeout=DEADLINE)
        assert [(row.key, row.value) for row in (*first, *found)] == [*rows.items()]

    without_node(scene.group, scan)
    wait_until(lambda: is_local(scene.group), "the scan has given back its reader")


@pytest.mark.parametrize("text", ["x" * (5 << 20), WITHHELD_MARK.decode()], ids=["huge", "marked"])
def test_a_scan_keeps_a_page_that_another_read_would_leave_to_the_node(scene: Scene, text: str) -> None:
    found, rest = begun_scan(scene, Word(0, text))
    scene.other.execute(Words.change({}, clears=True), timeout=DEADLINE)
    assert [row.value for row in found] == rest


def test_a_scan_outlasts_the_idle_time_of_its_group(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    found, rest = begun_scan(scene, Word(0))
    scene.other.execute(Words.change({}, clears=True), timeout=DEADLINE)
    monkeypatch.setattr(local_reads, "IDLE_SECONDS", 0)
    link = scene.client._thread.link
    assert link is not None
    wait_until(lambda: not link.local_reads.groups, "the client has let go of the group")
    assert [row.value for row in found] == rest


def test_a_read_beside_a_scan_adds_a_seat(scene: Scene) -> None:
    found, rest = begun_scan(scene, Word(0))
    mapped(scene.group)
    assert [row.value for row in found] == rest
    link = scene.client._thread.link
    assert link is not None
    assert len(link.local_reads.sockets()) >= 2


def test_a_forked_child_goes_on_with_a_scan_at_the_node(scene: Scene) -> None:
    def child() -> None:
        mapped(scene.group)
        assert [row.value for row in found] == rest

    found, rest = begun_scan(scene, Word(0))
    in_child(child)
    assert [row.value for row in found] == rest


@pytest.mark.parametrize("consistency", ["linearizable", "lease"])
def test_a_read_shows_each_acknowledged_write(scene: Scene, consistency: paxos.Consistency) -> None:
    def check(rank: int) -> None:
        key = f"key {rank}"
        scene.other.execute(Words.change({key: Word(rank)}), timeout=DEADLINE)
        assert scene.group.read(Words.rank(key), consistency=consistency, timeout=DEADLINE) == rank

    async def story(group: paxos.Group) -> None:
        for rank in range(30):
            changes = scene.other.execute(Words.change({"a": Word(rank)}), timeout=DEADLINE)
            reads = group.read(Words.look("", 0, False), consistency=consistency), group.read(Words.rank("a"))
            look, found = await asyncio.gather(*reads)
            assert (look[0], found) == (changes, rank)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(check, range(200)))
    scene.run(story)


def test_a_stale_read_shows_what_its_client_has_written(scene: Scene) -> None:
    """The first address gives the rows, and the client has left that node."""
    with paxos.connect_sync([scene.address, scene.nodes.address(scene.leader)], timeout=DEADLINE) as client:
        group = mapped(client.group(scene.name))
        with scene.frozen(scene.own):
            assert is_local(group, consistency="stale")
            group.execute(Words.change({"a": Word(2)}), timeout=DEADLINE)
            assert group.read(Words.rank("a"), consistency="stale", timeout=DEADLINE) == 2


def test_only_a_stale_read_or_a_confirmed_block_needs_no_other_node(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(group: paxos.Group) -> None:
        with scene.frozen(*{1, 2, 3} - {scene.own}), pytest.raises(paxos.NotAvailable):
            await group.read(Words.process(), timeout=0.2)

    monkeypatch.setattr("paxos.api._request.CONFIRMED_SECONDS", 1e6)
    scene.run(story)
    with paxos.request():
        mapped(scene.group)
        with scene.frozen(*{1, 2, 3} - {scene.own}):
            assert is_local(scene.group)
            assert is_local(scene.group, consistency="stale", max_staleness=1e6)
            assert scene.group.read(Words.process_of_node()) == scene.nodes.running[scene.own].pid
            with pytest.raises(paxos.NotAvailable):
                scene.group.read(Words.process(), consistency="stale", max_staleness=0, timeout=0.2)


def test_a_block_sees_a_write_that_its_first_read_did_not_wait_for(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A slow query keeps the worker's node from applying the write."""

    async def story(group: paxos.Group) -> None:
        slow = asyncio.ensure_future(group.read(Words.spin(), consistency="stale", with_cursor=True, timeout=DEADLINE))
        await asyncio.sleep(0.1)
        scene.other.execute(Words.change({"a": Word(2)}), timeout=DEADLINE)
        with paxos.request():
            await group.read(Words.process(), timeout=DEADLINE)
            assert await group.read(Words.rank("a"), timeout=DEADLINE) == 2
        with pytest.raises(TimeoutError):
            await slow

    monkeypatch.setattr("paxos.api._request.CONFIRMED_SECONDS", 1e6)
    scene.run(story)


def test_the_time_runs_on_in_an_idle_group(scene: Scene) -> None:
    def is_between() -> bool:
        first, own, last = (
            at_node(scene.group, Words.times()),
            scene.group.read(Words.times()),
            at_node(scene.group, Words.times()),
        )
        assert first[0] <= own[0] <= last[0]
        return own[2] == os.getpid() and first[0] < own[0]

    wait_until(is_between, "the worker computes the time")


def test_the_time_limit_and_the_timeout_hold(scene: Scene) -> None:
    def spin() -> None:
        with pytest.raises(TimeoutError, match="time_limit of 1 s"):
            scene.group.read(Words.spin(), consistency="stale", timeout=DEADLINE)
        with pytest.raises(paxos.NotAvailable):
            scene.group.read(Words.spin(), consistency="stale", timeout=0.01)

    without_node(scene.group, spin)


def test_the_exception_of_a_signal_handler_reaches_the_caller_itself(scene: Scene) -> None:
    def handler(number: int, frame: object) -> None:
        raise error

    error, old = Missing("time is up"), signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(Missing) as raised:
            wait_until(lambda: scene.group.read(Words.get_signal(os.getpid())), "the signal comes")
    finally:
        signal.signal(signal.SIGUSR1, old)
    assert raised.value is error
    mapped(scene.group)


def test_a_loop_of_local_reads_lets_other_tasks_run(scene: Scene) -> None:
    async def story(group: paxos.Group) -> None:
        turns: list[None] = []
        for _ in range(3):
            asyncio.get_running_loop().call_soon(turns.append, None)
            for _ in range(100_000):
                await group.read(Words.process(), consistency="stale")
                if turns:
                    break
            turns.pop()
        assert set(await asyncio.gather(*[group.read(Words.rank("a"), timeout=DEADLINE) for _ in range(2000)])) == {1}

    scene.run(story)


def test_a_forked_child_and_each_thread_get_their_own_seat(scene: Scene) -> None:
    def child() -> None:
        assert "memfd:paxos" not in Path("/proc/self/maps").read_text()
        assert mapped(scene.group).read(Words.rank("a")) == 1

    def read() -> bool:
        together.wait(DEADLINE)
        return is_local(scene.group)

    in_child(child)
    together = threading.Barrier(3)
    with ThreadPoolExecutor(3) as threads:
        wait_until(lambda: all(each.result() for each in [threads.submit(read) for _ in range(3)]), "all read locally")


def test_a_thread_reads_without_the_loop_of_its_client(scene: Scene) -> None:
    def read() -> bool:
        free = threading.Event()
        link.loop.call_soon_threadsafe(free.wait, DEADLINE)
        link.loop.call_soon_threadsafe((has_run := threading.Event()).set)
        try:
            return is_local(scene.group) and not has_run.is_set()
        finally:
            free.set()

    link = scene.client._thread.link
    assert link is not None
    wait_until(read, "a read ends while the loop is blocked")


def test_a_handle_stays_with_its_group(scene: Scene) -> None:
    scene.client.drop_group(scene.name, timeout=DEADLINE)
    new = mapped(scene.client.create_group(scene.name, kind="words", timeout=DEADLINE))
    assert list(new.read(Words.all_keys(), consistency="stale")) == []
    for consistency in "stale", "linearizable":
        with pytest.raises(paxos.UnknownGroup):
            is_local(scene.group, consistency=consistency)


def test_a_client_maps_the_rows_again_after_a_restart_and_lets_them_go_at_its_end() -> None:
    with started(size=1) as nodes:
        with paxos.connect_sync(nodes.address(1)) as client:
            mapped(client).execute(Words.change({"a": Word(2)}), timeout=DEADLINE)
            nodes.kill(1)
            with pytest.raises(paxos.NotAvailable):
                client.read(Words.rank("a"), timeout=0.2)
            nodes.start(1)
            assert mapped(client).read(Words.rank("a")) == 2
        with pytest.raises(paxos.NodeClosed):
            is_local(client, consistency="stale")


def test_the_status_says_why_reads_were_not_local(scene: Scene) -> None:
    counted(scene.client, "local", lambda: is_local(scene.group))
    counted(scene.client, "not_declared", lambda: scene.group.read(Words.process_of_node()))
    counted(scene.client, "needs_node", lambda: at_node(scene.group, Words.process()))


WORKER = """
import logging, os, sys, paxos, local_words
logging.basicConfig(level=logging.INFO, stream=sys.stdout)
with paxos.connect_sync(sys.argv[1]) as client:
    before = client.status().local_reads["other_build"]
    while client.status().local_reads["other_build"] == before:
        assert client.read(local_words.Words.process()) != os.getpid()
"""


@pytest.mark.parametrize("first", ["", "import local_words, pathlib; pathlib.Path(local_words.__file__).touch()"])
def test_another_or_an_unknown_build_leaves_the_queries_to_the_node(
    nodes: SqlNodes, tmp_path: Path, first: str
) -> None:
    source = Path(local_words.__file__).read_text()
    (tmp_path / "local_words.py").write_text(source if first else source + "# another release\n")
    command = [sys.executable, "-c", first + WORKER, nodes.address(1)]
    log = subprocess.check_output(command, env=environment(tmp_path), text=True, timeout=DEADLINE)
    assert "another version of local_words" in log


def test_another_release_of_the_library_leaves_the_queries_to_the_node(nodes: SqlNodes) -> None:
    program = "import paxos.node.release; paxos.node.release.__version__ = '0.0.1'" + WORKER
    folder = Path(local_words.__file__).parent
    command = [sys.executable, "-c", program, nodes.address(1)]
    assert "another version" not in subprocess.check_output(
        command, env=environment(folder), text=True, timeout=DEADLINE
    )


def test_by_tcp_a_user_needs_the_right_to_all_rows_and_the_name_of_the_build(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (users := tmp_path / "users.acl").write_text(USERS)
    address = f"127.0.0.1:{free_port()}"
    with started(f"--set=serve={address}", f"--set=access.acl_file={users}", "--set=build=v7", size=1):
        with paxos.connect_sync(address, password="pw") as client:
            counted(client, "other_build", lambda: [is_local(client) for _ in range(local_reads.BUSY_READS)])
        monkeypatch.setenv("PAXOS_BUILD", "v7")
        with paxos.connect_sync(address, user="program", password="pw") as client:
            counted(client, "no_right", lambda: [is_local(client) for _ in range(local_reads.BUSY_READS)])
            with pytest.raises(paxos.AccessDenied):
                client.tables(Words).count("words")
        with paxos.connect_sync([f"127.0.0.1:{free_port()}", address], password="pw") as client:
            mapped(client)
