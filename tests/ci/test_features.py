"""``make peers ARGS=--features``, without other programs. ``test_peers.py`` runs all features, and publishes them."""

import importlib
from pathlib import Path
from types import ModuleType

import pytest

from sources import TOP


@pytest.fixture
def tables(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    return importlib.import_module("peers.tables")


def cells(page: str, title: str) -> list[str]:
    (row,) = [line for line in page.splitlines() if line.startswith(f"| {title}")]
    return [cell.strip().replace("\N{MULTIPLICATION SIGN}", "x") for cell in row.split("|")[2:-1]]


def test_a_row_has_the_matching_peer_and_the_worst_growth(tables: ModuleType) -> None:
    run = tables.Results("", "", 1)
    for system, small, large in ("node", 5, 20), ("blocking client", 40, 40), ("Redis, asyncio", 1, 2), ("Redis", 1, 8):
        run.systems[system] = measured = tables.Measured(system, "")
        measured.add("dict_items small", {"cpu_us": small, "size": 1000, "peak_bytes": 4e6})
        for peak in 6e7, 0, 0:
            counts = {"rtts_per_1000": 10, "syncs_per_1000": 0}
            measured.add("dict_items large", {"cpu_us": large, "size": 10_000, "peak_bytes": peak, **counts})
    results = tables.Results("", "", 1, features=run)
    assert cells(tables.features(results), "`Dict.items`") == [
        "10,000 keys", "Redis", "40; 8.0 a key", "10 x", "-", "-", "5.0 x", "-", "4.0 x; 1.5 x",
    ]  # fmt: skip
    assert cells(tables.features_details(results), "`Dict.items`") == ["key", "0.010", "0", "6,000"]


@pytest.mark.processes
def test_a_tiny_run_counts_items_round_trips_and_syncs(tables: ModuleType, tmp_path: Path) -> None:
    rounds = importlib.import_module("peers.features.rounds")
    run = rounds.FeatureRun(["write", "scan.orders"], ["blocking client"], 7, 1, 0.02, tmp_path).measure()
    assert run.problems == []
    ours, theirs = run.systems["blocking client"], run.systems["sqlite3"]
    for system in ours, theirs:
        assert system.median("scan.orders large", "items") % 7 == 0
        assert system.median("write large", "cpu_us") > 0
    assert ours.median("write large", "rtts_per_1000") >= 1000
    assert ours.median("write large", "syncs_per_1000") >= 2000 / 3  # a majority has synced each write
    assert cells(tables.features(tables.Results("", "", 1, features=run)), "a lone `execute`")[:2] == [
        "7 rows",
        "sqlite3",
    ]
    assert list(tmp_path.iterdir()) == []
