"""The example of TPC-C, and the checks of its benchmark. ``test_peers.py`` runs it beside PostgreSQL."""

import contextlib
import importlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from paxos.cli.bench import BenchFailed
from sources import TOP

pytestmark = pytest.mark.slow


@pytest.fixture
def alone(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Two warehouses. Each district has six customers and six orders, of which two wait."""
    monkeypatch.syspath_prepend(TOP)
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    module = importlib.import_module("peers.tpcc.alone")
    with contextlib.closing(module.Alone(module.Workload(2, 0.002))) as both:
        yield both


def test_the_class_has_the_results_and_the_rows_of_the_sql_version(alone: Any) -> None:
    checks, schema = (importlib.import_module(f"peers.tpcc.{name}") for name in ("checks", "schema"))
    statements: list[str] = []
    alone.sqlite.db.set_trace_callback(statements.append)
    alone.turn()
    alone.turn()
    alone.check()
    assert "ROLLBACK" in statements
    for table in schema.TABLES:
        ours = schema.records(table, getattr(alone.tables, table).items())
        order = "rowid" if table == "history" else schema.TABLES[table].rpartition("(")[2].rstrip(")")
        checks.check_equal(table, ours, alone.sqlite.do(f"select * from {table} order by {order}").fetchall())


def test_a_wrong_result_is_found(alone: Any) -> None:
    alone.sqlite.do("update warehouses set tax = tax + 1")
    with pytest.raises(BenchFailed, match=r"new_order.* differ"):
        alone.turn()


def test_each_condition_can_fail_in_sql(alone: Any) -> None:
    for change, message in {
        "update warehouses set ytd = ytd + 1 where w = 2": r"\[1\]",
        "update districts set next_order = 8 where d = 10": r"\[2\]",
        "delete from new_orders where o = 6": r"\[2\]",
        "insert into new_orders values (2, 10, 1)": r"\[3\]",
        "delete from lines where d = 10 and o = 1 and n = 1": r"\[4\]",
    }.items():
        alone.sqlite.do(change)
        with pytest.raises(BenchFailed, match=f"sqlite3 breaks .*{message}"):
            alone.check()
        alone.sqlite.db.rollback()


def test_each_condition_can_fail_on_tables(alone: Any) -> None:
    tables = alone.tables
    district = tables.districts[2, 1]
    tables.districts[2, 1] = replace(district, ytd=district.ytd + 1, next_order=8)
    tables.new_orders[2, 1, 1] = None
    del tables.lines[2, 1, 1, 1]
    with pytest.raises(BenchFailed, match=r"the class breaks .*\[1, 2, 3, 4\]"):
        alone.check()


@pytest.mark.parametrize("kind", ["new_order", "payment"])
def test_an_acknowledged_call_that_was_lost_is_found(alone: Any, kind: str) -> None:
    alone.acknowledged.add(kind, [1], "a result")
    with pytest.raises(BenchFailed, match="has acknowledged"):
        alone.check()
