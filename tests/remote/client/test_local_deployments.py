"""A worker gets the answer of its node, also if their code differs, or a right is taken away (rule 100)."""

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

import local_words
import paxos
from local_words import Word, Words
from ports import free_port
from process_cluster import DEADLINE, wait_until
from sql_nodes import SqlNodes, environment

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.linux_calls]

STATE = """
import importlib, os, sys, paxos
from shop.rates import RATE
EXTRA = importlib.import_module("plug" + "in").EXTRA

class Shop(paxos.Replicated):
    local_queries = True
    sales: int = 0

    @paxos.command
    def sell(self) -> None: ...

    @paxos.query
    def process(self) -> int:
        return os.getpid()

    @paxos.query
    def price(self) -> int:
        from .later import (
            fees as own,
        )
        import optional
        return RATE + EXTRA + own.FEE + optional.TIP

    @paxos.query
    def leave(self) -> None:
        sys.exit(3)
"""
FILES = {
    "shop/__init__.py": "",
    "shop/state.py": STATE,
    "shop/rates.py": "RATE = 1",
    "shop/later/fees.py": "from shop.tolls import FEE",
    "shop/tolls.py": "FEE = 10",
    "shop/web.py": "",
    "plugin.py": "EXTRA = 100",
    "optional.py": "TIP = 1000",
}
WORKER = """
import os, sys, paxos, shop.web
from shop.state import Shop
with paxos.connect_sync(sys.argv[1], timeout=60) as client:
    before = client.status().local_reads["other_build"]
    while not (is_local := client.read(Shop.process()) == os.getpid()):
        if client.status().local_reads["other_build"] > before:
            break
    print(is_local, end=" ")
"""


def write(folder: Path, files: Mapping[str, str | None]) -> None:
    for name, text in files.items():
        if text is not None:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text)


@pytest.fixture
def shop(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[SqlNodes]:
    write(code := tmp_path_factory.mktemp("node"), FILES)
    monkeypatch.setenv("PYTHONPATH", str(code))
    with (
        tempfile.TemporaryDirectory() as folder,
        SqlNodes(Path(folder), "--set=state_machine=shop.state:Shop", size=1) as nodes,
    ):
        monkeypatch.delenv("PYTHONPATH")
        yield nodes


def work(nodes: SqlNodes, folder: Path, changes: Mapping[str, str | None], lines: str) -> str:
    """Runs a worker with changed files. Returns whether it reads locally, and what the ``lines`` then print."""
    write(folder, {**FILES, **changes})
    command = [sys.executable, "-c", WORKER + lines, nodes.address(1)]
    return subprocess.check_output(command, env=environment(folder), text=True, timeout=DEADLINE).strip()


@pytest.mark.parametrize(
    ("changes", "is_local"),
    [
        ({"shop/web.py": "TITLE = 'new'"}, True),
        ({"optional.py": None}, True),
        ({"shop/rates.py": "RATE = 2"}, False),
        ({"plugin.py": "EXTRA = 200"}, False),
        ({"shop/tolls.py": "FEE = 20"}, False),
    ],
    ids=["unused", "missing", "imported", "imported by name", "imported later"],
)
def test_a_worker_with_another_module_gets_the_answer_of_the_node(
    shop: SqlNodes, tmp_path: Path, changes: Mapping[str, str | None], is_local: bool
) -> None:
    assert work(shop, tmp_path, changes, "    print(client.read(Shop.price()))") == f"{is_local} 1111"


LEAVES = """
    for at_node in False, True:
        try:
            client.read(Shop.leave(), with_cursor=at_node)
        except RuntimeError as error:
            print("sys.exit(3)" in str(error), end=" ")
    client.execute(Shop.sell())
"""


def test_the_exit_of_a_query_ends_neither_its_worker_nor_its_node(shop: SqlNodes, tmp_path: Path) -> None:
    assert work(shop, tmp_path, {}, LEAVES) == "True True True"


def test_a_scan_ends_with_the_right_of_its_own_user(monkeypatch: pytest.MonkeyPatch) -> None:
    def begun(client: paxos.SyncClient) -> Iterator[paxos.Row]:
        wait_until(lambda: any([client.read(Words.process()) == os.getpid() for _ in range(20)]), "it has mapped")
        next(rows := client.tables(Words).scan("words"))
        return rows

    monkeypatch.setenv("PYTHONPATH", str(Path(local_words.__file__).parent))
    untouched = Words().digest()
    users, address = "user default on >pw ~* +@all\nuser guest on >pw ~* +@read", f"127.0.0.1:{(port := free_port())}"
    with tempfile.TemporaryDirectory() as folder:
        (file := Path(folder, "users.acl")).write_text(users + " +backup")
        options = "--set=state_machine=local_words:Words", f"--set=serve={address}", f"--set=access.acl_file={file}"
        with (
            SqlNodes(Path(folder), *options, size=1),
            paxos.connect_sync(address, password="pw", timeout=DEADLINE) as owner,
            paxos.connect_sync(address, user="guest", password="pw", timeout=DEADLINE) as guest,
            socket.create_connection(("127.0.0.1", port), DEADLINE) as operator,
            operator.makefile("rb") as replies,
        ):
            owner.execute(Words.change({f"{number:04}": Word(number) for number in range(2500)}), timeout=DEADLINE)
            kept, lost = begun(owner), begun(guest)
            owner.execute(Words.change({}, clears=True), timeout=DEADLINE)
            file.write_text(users)
            operator.sendall(b"*2\r\n$4\r\nAUTH\r\n$2\r\npw\r\n*2\r\n$3\r\nACL\r\n$4\r\nLOAD\r\n")
            assert [replies.readline(), replies.readline()] == [b"+OK\r\n"] * 2
            with pytest.raises(paxos.AccessDenied):
                list(lost)
            assert len(list(kept)) == 2499
    assert Words().digest() == untouched, "the attributes of a mapped group have reached another object"
