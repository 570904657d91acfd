"""A class with tables on three nodes.

Figures with "cpu" are processor times, so other work on the machine changes them less.
"""

import itertools
import shutil
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from harness import shops
from harness.nodes import Nodes
from harness.report import Report
from harness.rows import ROWS_PER_CALL, STYLES, VALUES, filled_store, row_class

pytestmark = pytest.mark.long


def report_medians(report: Report, seconds: str, rounds: Sequence[Mapping[str, float]]) -> None:
    """``seconds`` names the reported time."""
    figures = {name: statistics.median(each[name] for each in rounds) for name in rounds[0]}
    report.times("tables", (each[seconds] for each in rounds), figures)


@pytest.mark.parametrize("style", STYLES)
def test_row(report: Report, tiny: bool, style: str) -> None:
    """The time for one row, without a node. Goal: a change of a dataclass takes 2.5 times what msgspec needs both ways.

    msgspec cannot encode a model of pydantic, so it gets the dataclass instead.
    """
    rows, calls, rounds = (100, 5, 1) if tiny else (20_000, 100, 25)
    store, dice = filled_store(row_class(style), rows), Random(1)
    plain = row_class("dataclass" if style == "pydantic" else style)
    encode, decode = msgspec.msgpack.Encoder(uuid_format="bytes").encode, msgspec.msgpack.Decoder(plain).decode
    objects = [plain(**VALUES) for _ in range(calls * ROWS_PER_CALL)]

    def seconds(call: Callable[[Any], object], inputs: Sequence[object]) -> float:
        begun = time.thread_time()
        for each in inputs:
            call(each)
        return (time.thread_time() - begun) / len(objects)

    def measure() -> tuple[float, float, float]:
        keys = [[divmod(each, ROWS_PER_CALL) for each in dice.sample(range(rows), ROWS_PER_CALL)] for _ in range(calls)]
        both_ways = seconds(encode, objects) + seconds(decode, [*map(encode, objects)])
        return seconds(store.change, keys), seconds(store.scan, range(calls)), both_ways

    columns = [*zip(*[measure() for _ in range(rounds)], strict=True)]
    change, scan, limit = (statistics.median(each) * 1e6 for each in columns)
    figures = {"change_cpu_us": change, "scan_cpu_us": scan, "msgspec_cpu_us": limit, "ratio": change / limit}
    report.times("rows", columns[0], figures)


def test_longest_pause(report: Report, tmp_path: Path, tiny: bool) -> None:
    """The longest turn of any node's loop on the way to five million rows. It includes checkpoints, and a new field."""
    rows, between_checkpoints = (1000, 1000) if tiny else (5_000_000, 1_000_000)
    code = shutil.copytree(Path(shops.__file__).parent, tmp_path / "code/harness")

    def measure() -> dict[str, float]:
        with Nodes(tmp_path / "nodes", shops.Shop, checkout=code.parent) as nodes:
            nodes.call_at(nodes.members, shops.watch_loop)
            # Each node makes every third call, because a node that has fallen behind applies many write sets at once.
            for first, node in zip(range(0, rows, shops.ROWS_PER_COMMAND), itertools.cycle(nodes.members.values())):
                node.call(shops.add, first=first, rows=rows)
                if (first + shops.ROWS_PER_COMMAND) % between_checkpoints == 0:
                    nodes.call_at(nodes.members, shops.admin, action="checkpoint")
            pauses = [*nodes.call_at(nodes.members, shops.longest_pause).values()]
            source = code / "shops.py"
            source.write_text(source.read_text().replace("# a release adds a field here", "\n    note: str = ''"))
            for node in nodes.members.values():
                node.close()
                node.start()
                node.call(shops.watch_loop)
            nodes.call_at(nodes.members, shops.admin, action="checkpoint")
            pauses += nodes.call_at(nodes.members, shops.longest_pause).values()
        return {f"{clock}_s": max(each[clock] for each in pauses) for clock in ("cpu", "wall")}

    report_medians(report, "cpu_s", [measure()])


def test_new_index(report: Report, tmp_path: Path, tiny: bool) -> None:
    """The longest wait of a write while one node brings an index of a million rows, and takes it away again. Goal: 200 ms.

    Each write moves an entry. The figures include the restarts of that node, and the changes of the leader.
    """
    rows = 1000 if tiny else 1_000_000
    source = shutil.copytree(Path(shops.__file__).parent, tmp_path / "code/harness") / "shops.py"
    plain = source.read_text()
    indexed = plain.replace(
        "# a release adds an index here", "\n    by_stock = paxos.Index('products', 'stock', 'customer')"
    )
    figures = {}
    with Nodes(tmp_path / "nodes", shops.Shop, checkout=tmp_path / "code") as nodes:
        writer, canary = nodes.members[nodes.leader()], nodes.members[nodes.follower()]
        writer.call(shops.grow, rows=rows)
        nodes.call_at(nodes.members, shops.admin, action="checkpoint")
        for name, text, classes in ("build", indexed, 2), ("removal", plain, 1):
            source.write_text(text)
            writer.call(shops.begin_writes, rows=rows)
            canary.close()
            canary.start()
            waits = writer.call(shops.end_writes, classes=classes)
            figures[f"{name}_s"] = sum(waits)
            figures[f"{name}_p50_ms"] = statistics.median(waits) * 1000
            figures[f"{name}_longest_ms"] = max(waits) * 1000
    report_medians(report, "build_s", [figures])


BACKFILL = """

    @paxos.backfill("products")
    def fill(self, key: str, product: Product) -> None:
        product.lines = [product.stock]
"""


def test_backfill(report: Report, tmp_path: Path, tiny: bool) -> None:
    """The waits of writes while one node brings a backfill of a million rows, and runs it. Goal: a p99 below 50 ms."""
    rows = 1000 if tiny else 1_000_000
    source = shutil.copytree(Path(shops.__file__).parent, tmp_path / "code/harness") / "shops.py"
    with Nodes(tmp_path / "nodes", shops.Shop, checkout=tmp_path / "code") as nodes:
        writer, canary = nodes.members[nodes.leader()], nodes.members[nodes.follower()]
        writer.call(shops.grow, rows=rows)
        nodes.call_at(nodes.members, shops.admin, action="checkpoint")
        source.write_text(source.read_text().replace("# a release adds a backfill here", BACKFILL))
        canary.close()
        canary.start()
        writer.call(shops.begin_writes, rows=rows)
        waits = writer.call(shops.end_writes, classes=2, filled=True)
    percentiles = statistics.quantiles(waits, n=100)
    figures = {"p50_ms": percentiles[49] * 1000, "p99_ms": percentiles[98] * 1000, "longest_ms": max(waits) * 1000}
    report_medians(report, "backfill_s", [{"backfill_s": sum(waits), "writes": len(waits)} | figures])
