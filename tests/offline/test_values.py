"""``chosen_values`` returns all values of a range of instances, whole, or says why it cannot."""

import asyncio
import random
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, SMALL, book
from paxos.group.system.part_table import PartTable
from paxos.offline import chosen_values
from process_cluster import wait_until

pytestmark = pytest.mark.slow


class Positions(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> int:
        return instance

    def snapshot(self, writer: paxos.SnapshotWriter) -> None: ...

    def restore(self, reader: paxos.SnapshotReader) -> None: ...


def options(path: Path, **more: Any) -> dict[str, Any]:
    return {
        "path": path / "data", "node_id": 1, "cluster": book(1), "state_machine": Positions, "kinds": {"log": Positions},
        "serve": f"unix:{path}/sock", "max_value": 4 << 20, "tuning": paxos.Tuning(segment_bytes=16 << 20), **more,
    }  # fmt: skip


def pairs(source: Any, *bounds: int, group: str = "") -> list[tuple[int, bytes]]:
    return [(each.instance, each.value) for each in chosen_values(source, *bounds, group=group)]


@pytest.mark.parametrize("name", ["", "shop"])
def test_each_source_has_the_values(tmp_path: Path, name: str) -> None:
    def check(source: Any) -> None:
        assert pairs(source, 0, group=name) == written
        assert pairs(source, written[1][0], group=name) == written[1:]
        for at, _ in written:
            assert pairs(source, at, at + 1, group=name) == [each for each in written if each[0] == at]
            assert pairs(source, at, at, group=name) == []
        with pytest.raises(paxos.NotAvailable, match="stop=1000, but the source knows only"):
            pairs(source, 0, 1000, group=name)
        with pytest.raises(paxos.UnknownGroup):
            pairs(source, 0, group="other")

    def is_archived() -> bool:
        with suppress(paxos.PaxosError):
            return pairs(tmp_path / "archive", 0, group=name) == written
        return False

    (tmp_path / "archive").mkdir()
    with paxos.SyncNode.open(**options(tmp_path, archive=str(tmp_path / "archive"))) as node:
        group = node.create_group(name, kind="log", timeout=DEADLINE) if name else node
        large = random.Random(1).randbytes(3 << 20)  # travels in parts, in several instances
        written = [(group.execute(value, timeout=DEADLINE), value) for value in (b"a", large)]
        written += zip(group.execute_many([b"b", b"c"], timeout=DEADLINE), [b"b", b"c"], strict=True)
        written += [(group.propose(b"d", timeout=DEADLINE), b"d"), (group.execute(b"e", key="e"), b"e")]
        check(node)
        with paxos.connect_sync(f"unix:{tmp_path}/sock", timeout=DEADLINE) as client:
            check(client)
        wait_until(is_archived, "the archive has the values")
    check(tmp_path / "data")
    check(tmp_path / "archive")


def test_asyncio_reads_on_another_thread(tmp_path: Path) -> None:
    async def main() -> None:
        async with paxos.Node.open(**options(tmp_path)) as node, paxos.connect(f"unix:{tmp_path}/sock") as client:
            at = await node.execute(b"a", timeout=DEADLINE)
            for source in node, client:
                assert await asyncio.to_thread(pairs, source, at) == [(at, b"a")]
                with pytest.raises(RuntimeError, match="on another"):
                    pairs(source, at)

    asyncio.run(main())


def test_missing_values_are_an_error(tmp_path: Path) -> None:
    with paxos.SyncNode.open(**options(tmp_path, **SMALL)) as node:

        def is_trimmed() -> bool:
            node.execute(bytes(30_000), timeout=DEADLINE)
            node.admin.checkpoint()
            return node.status().first_instance > 0

        wait_until(is_trimmed, "the log is trimmed")
        at = node.execute(b"last", timeout=DEADLINE)
    with pytest.raises(paxos.StorageError, match=r"the instances 0 to \d+ .* are gone") as refusal:
        pairs(tmp_path / "data", 0)
    oldest = int(str(refusal.value).partition("Begin at ")[2].partition(",")[0])
    assert pairs(tmp_path / "data", oldest)[-1] == (at, b"last")
    with pytest.raises(paxos.StorageError, match=f"the instances {oldest - 1} to {oldest - 1} "):
        pairs(tmp_path / "data", oldest - 1)


def test_no_part_of_a_value_is_returned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with paxos.SyncNode.open(**options(tmp_path)) as node:
        at = node.execute(bytes(3 << 20), timeout=DEADLINE)
    monkeypatch.setattr(PartTable, "add", lambda *_: True)
    with pytest.raises(paxos.StorageError, match=f"instance {at} .* parts are missing"):
        pairs(tmp_path / "data", at)


@pytest.mark.parametrize("arguments", [("data", -1), ("data", 2, 1), ("data", 1.0), ("data", 1, "2"), (None, 0)])
def test_wrong_arguments_are_refused(arguments: Any) -> None:
    with pytest.raises(paxos.ConfigError, match=r"must be instances|Give a node"):
        chosen_values(*arguments)
