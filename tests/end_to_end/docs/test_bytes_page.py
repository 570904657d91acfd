"""The programs of docs/how-to/bytes.md, and the examples that it names, do what they say."""

import errno
import importlib
import io
import itertools
import re
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import lmdb
import pytest
from msgspec import msgpack

import paxos
from fences import parse
from marks import long_cases
from nodes import DEADLINE, book
from paxos.machine.statemachine import restore_whole
from paxos.testing import simulate
from ports import on_free_ports
from process_cluster import TOP
from sql_nodes import environment

pytestmark = pytest.mark.slow

PAGE = (TOP / "docs/how-to/bytes.md").read_text()
STORE = (TOP / "examples/lmdb_kv.py").read_text()
SETTINGS, CALLER = map(textwrap.dedent, re.findall(r"::\n((?:\n|    .*\n)+)", STORE))


def block(words: str) -> str:
    (found,) = [each.code for each in parse(PAGE, "bytes.md") if words in each.code]
    return found


def python(folder: Path, code: str) -> str:
    return subprocess.check_output([sys.executable, "-c", code], cwd=folder, env=environment(), text=True)


@pytest.fixture
def example(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(TOP / "examples")
    return importlib.import_module("lmdb_kv")


def test_the_page_shows_a_part_of_the_example() -> None:
    methods = textwrap.indent(block("def commit_instance"), "    ").replace("\n\n\n", "\n\n")
    assert methods in (TOP / "examples/stock.py").read_text()


class Service:
    """The three nodes of the docstring of lmdb_kv.py."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        self.addresses = [f"unix:{folder}/data/{node}.sock" for node in (1, 2, 3)]
        (folder / "lmdb_kv.py").write_text(STORE)
        # A small log, so that a new node needs checkpoints.
        small = "max_value = 65536\nlog_budget = 2097152\n[tuning]\nsegment_bytes = 131072\nbatch_bytes = 65536\nlog_hold = 0\n"
        (folder / "node.toml").write_text(on_free_ports(SETTINGS) + small)

    def start(self, *nodes: int) -> None:
        command = [sys.executable, "-P", "-m", *re.findall(r"`(paxos run [^`]*) 1`", STORE)[0].split()]
        for node in nodes:
            self.running[node] = subprocess.Popen(
                [*command, str(node)], cwd=self.folder, env=environment(), stdout=subprocess.PIPE
            )
        assert all(any(b"is ready" in line for line in self.running[node].stdout) for node in nodes)

    def kill(self, *nodes: int) -> None:
        for node in nodes:
            with self.running.pop(node) as process:
                process.kill()


@pytest.fixture
def service(tmp_path: Path) -> Iterator[Service]:
    yield (made := Service(tmp_path))
    made.kill(*made.running)


@pytest.mark.long
@pytest.mark.processes
def test_the_service_keeps_each_acknowledged_write(service: Service, example: Any) -> None:
    acknowledged: dict[bytes, tuple[bytes, int]] = {}
    numbers = itertools.count()

    def write(number: int) -> None:
        key, value = b"%d" % number, b"%8d" % number * 1000
        assert kv.put(key, b"first", 0) == 1
        assert kv.put(key, value, 1) == 2
        acknowledged[key] = value, 2

    @contextmanager
    def writing(count: int) -> Iterator[None]:
        writes = pool.map(write, itertools.islice(numbers, count))
        next(writes)
        yield
        list(writes)

    service.start(1, 2, 3)
    assert python(service.folder, CALLER) == "1\n"
    with paxos.connect_sync(service.addresses, timeout=DEADLINE) as client, ThreadPoolExecutor(12) as pool:
        kv = example.KeyValue(client)
        for nodes in (1,), (2,), (1, 2, 3):
            with writing(100):
                service.kill(*nodes)
                service.start(*nodes)
        with writing(300):  # more than the log holds
            service.kill(3)
            shutil.rmtree(service.folder / "data/3")
        with writing(100):
            service.start(3)
    for address in service.addresses:
        with paxos.connect_sync(address, timeout=DEADLINE) as client:
            kv = example.KeyValue(client)
            for group in kv.groups:
                keys = [key for key in acknowledged if kv.group_of(key) is group]
                rows = group.read_many(keys, timeout=DEADLINE)
                assert [*map(example.ROW.decode, rows)] == [acknowledged[key] for key in keys] != []
    service.kill(1, 2, 3)
    stored = {}
    for folder in service.folder.glob("data/3/group-*/state/0"):
        with lmdb.open(str(folder), max_dbs=2) as env, env.begin(env.open_db(b"rows")) as txn:
            stored |= {key: example.ROW.decode(row) for key, row in txn.cursor()}
    assert stored == {b"groups": (b"4", 1), b"tea": (b"green", 1), **acknowledged}, (
        "the wiped node has all in its own files"
    )


@pytest.mark.parametrize("seeds", [1, *long_cases(10)])
def test_the_store_survives_losses_of_power(example: Any, seeds: int) -> None:
    @simulate(example.Store, seeds=seeds, faults="power-all", seconds=2, tuning=paxos.Tuning(checkpoint_instances=10))
    async def story(cluster: Any) -> None:
        version = 0
        while cluster.now < cluster.seconds:
            assert await cluster.execute(msgpack.encode((b"k", b"v", version)), key=str(version)) == version + 1
            version += 1
            await cluster.sleep(0.05)

    story()


def test_the_store_pins_its_snapshot_and_deletes_old_marks(example: Any, tmp_path: Path) -> None:
    store, large = example.Store(), bytes(3 << 20)
    store.open_files(tmp_path / "one")
    puts = [(b"a", large, 0), (b"b", large, 0), (b"c", b"", 0), (b"c", b"late", 0), (b"c", None, 1), (b"", b"", 0)]
    assert store.apply_batch(0, [*map(msgpack.encode, puts)]) == [1, 1, 1, None, 2, None]
    store.commit_instance(0, b"zero", 0)
    write = store.snapshot(snapshot := io.BytesIO())
    store.apply(1, msgpack.encode((b"a", b"later", 1)))
    store.commit_instance(1, b"one", 0)
    store.commit_instance(2, b"two", 1)
    assert (store.marks(), snapshot.getvalue()) == ([(1, b"one"), (2, b"two")], b"")
    write()
    store.close_files()
    store.open_files(tmp_path / "two")
    restore_whole(store, io.BytesIO(snapshot.getvalue()))
    rows = [example.ROW.decode(store.read(key)) for key in (b"a", b"b", b"c", b"", bytes(512))]
    store.close_files()
    assert rows == [(large, 1), (large, 1), (None, 2), (None, 0), (None, 0)]


def test_the_store_reports_faults(example: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "data.mdb").write_bytes(b"x" * 16384)
    with pytest.raises(paxos.CorruptState):
        (store := example.Store()).open_files(tmp_path)
    store.close_files()
    full = f"Errno {errno.ENOSPC}"
    for free, error_type, words in (
        (1 << 30, lmdb.DiskError, full),
        (0, lmdb.Error, full),
        (1 << 30, lmdb.Error, "^EIO"),
    ):
        monkeypatch.setattr(shutil, "disk_usage", Mock(return_value=Mock(free=free)))
        with pytest.raises(Exception, match=words), example.errors_for_the_node(tmp_path):
            raise error_type("EIO")


def test_the_service_refuses_another_number_of_groups(
    example: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), kinds={"kv": example.Store}) as node:
        example.KeyValue(node)
    monkeypatch.setattr(example, "GROUPS", 5)
    with (
        paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), kinds={"kv": example.Store}) as node,
        pytest.raises(ValueError, match="has recorded b'4'"),
    ):
        example.KeyValue(node)


def test_the_journal_stores_whole_instances(tmp_path: Path) -> None:
    exec(block("class Journal"), names := {})
    for start in range(2):
        journal = names["Journal"](tmp_path / "journal.db")
        options = {"node_id": 1, "cluster": book(1), "state_machine": lambda journal=journal: journal}
        with closing(journal.db):
            with paxos.SyncNode.open(tmp_path / "data", **options) as node:
                assert node.execute_many([b"a", b"b"], timeout=DEADLINE) == [2 * start + 1, 2 * start + 2]
            with pytest.raises(journal.db.Error):
                journal.apply_batch(journal.last_applied() + 1, [b"half of an instance", object()])


USE_HISTOGRAM = """
import sys, threading
import paxos
from histogram import Histogram

for start in 1, 2:
    with paxos.SyncNode.open("data", node_id=1, cluster={1: "127.0.0.1:1"}, state_machine=Histogram) as node:
        node.execute_many([b"banana", b"\\0a"], timeout=60)
        node.admin.checkpoint()
        print(node.read(b"a", timeout=60))

# Python no longer takes the GIL from a thread. So this one goes on only if the class releases it.
sys.setswitchinterval(1e4)
machine, values, stop = Histogram(), [bytes(1 << 20)], []
def compute():
    while not stop:
        machine.apply_batch(0, values)
threading.Thread(target=compute).start()
stop.append(True)
"""


@pytest.mark.long
@pytest.mark.processes
def test_the_class_in_cython_compiles_and_releases_the_gil(tmp_path: Path) -> None:
    source = Path(shutil.copy(TOP / "examples/histogram.pyx", tmp_path)).read_text()
    program, *arguments = re.findall(r"`(cythonize [^`]*)`", source)[0].split()
    subprocess.run([Path(sys.executable).with_name(program), *arguments], cwd=tmp_path, check=True)
    assert python(tmp_path, on_free_ports(USE_HISTOGRAM)) == "4\n8\n"
