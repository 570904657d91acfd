"""Recorded backfills at real nodes: a method that ends its process, ``paxos import``, and the local reads of a worker."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

import paxos
import process_shop
from process_cluster import DEADLINE, wait_until
from process_shop import DEADLY, Filling, Old, Relying
from sql_nodes import SqlNodes, environment

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.linux_calls]


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Iterator[SqlNodes]:
    monkeypatch.setenv("PYTHONPATH", str(Path(process_shop.__file__).parent))
    with (
        tempfile.TemporaryDirectory() as folder,
        SqlNodes(Path(folder), "--set=state_machine=process_shop:Old", size=1) as nodes,
    ):
        yield nodes


def deploy(nodes: SqlNodes, release: type) -> None:
    nodes.kill(*nodes.running)
    nodes.arguments = (f"--set=state_machine=process_shop:{release.__name__}",)
    nodes.start(1)


def connect(nodes: SqlNodes) -> paxos.SyncClient:
    return paxos.connect_sync(nodes.address(1), timeout=DEADLINE)


def run(nodes: SqlNodes, *words: str) -> None:
    command = [sys.executable, "-m", "paxos", *words, "--at", nodes.address(1)]
    subprocess.run(command, env=environment(), timeout=DEADLINE, check=True)


def test_a_method_that_ends_the_process_twice_pauses_until_it_is_resumed(nodes: SqlNodes) -> None:
    with connect(nodes) as client:
        client.execute(Old.put({DEADLY: 20, DEADLY + 1: 10}))
    for _ in range(2):
        with suppress(AssertionError):  # it may end before it is ready
            deploy(nodes, Filling)
        assert nodes.running[1].wait(DEADLINE) == DEADLY
    deploy(nodes, Filling)
    with connect(nodes) as client:
        wait_until(lambda: "fill_cents pauses" in nodes.output(1), "the alarm")
        client.execute(Filling.remove(DEADLY))
        assert client.read(Filling.all_cents()) == {}
        run(nodes, "admin", "resume", "--all")
        wait_until(lambda: client.read(Filling.all_cents()) == {DEADLY + 1: 1000}, "the end of the backfill")


def test_a_worker_sees_the_backfill_that_follows_an_import(nodes: SqlNodes) -> None:
    def local_cents() -> dict[int, int] | None:
        process, cents = client.read(Filling.process_and_cents())
        return cents if process == os.getpid() else None

    with connect(nodes) as client:
        client.execute(Old.put({1: 10, 2: 20}))
        run(nodes, "export", export := str(nodes.folder / "shop.jsonl"))
        client.execute(Old.put({1: 25}))
    deploy(nodes, Filling)
    with connect(nodes) as client:
        wait_until(lambda: local_cents() == {1: 2500, 2: 2000}, "a local read of the filled rows")
        run(nodes, "import", export, "--overwrite", "--app=process_shop:Filling")
        wait_until(lambda: local_cents() == {1: 1000, 2: 2000}, "a local read of the imported rows")
    deploy(nodes, Relying)
    with connect(nodes) as client:
        assert client.read(Relying.all_cents()) == {1: 1000, 2: 2000}
    deploy(nodes, Old)
    with pytest.raises(AssertionError, match="fill_cents has not run") as refusal:
        deploy(nodes, Relying)
    assert "drop-data" not in str(refusal.value)
