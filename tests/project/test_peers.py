"""The harness of ``make peers``. These tests do not build the Go drivers, because that takes minutes."""

from __future__ import annotations

import importlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import paxos
from nodes import Journal, book
from sources import TOP


def peers(folder: Path, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    short = ["--windows=1", "--seconds=0.1", "--warmup=0", f"--data={folder}", f"--out={folder}"]
    return subprocess.run(
        [sys.executable, "-m", "peers", *short, *arguments],
        env={**os.environ, "PYTHONPATH": f"{TOP}/benchmarks:{TOP}/tests/support", **environment},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


def test_goals_are_judged_by_medians(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    tables = importlib.import_module("peers.tables")

    def windows(*rates: float) -> list[dict[str, float]]:
        return [{"values_per_s": rate, "p50_ms": 0.27, "cpu_s": 0.7, "memory_mb": 50} for rate in rates]

    results = tables.Results("", "", 1, write_ms=[0.15], round_trip_ms=[0.05])
    for name, column, loads in (
        ("uvloop", "uvloop", {load: windows(1, 150, 9000) for load in ("1", "100", "1000", "16k")}),
        ("serve-uvloop", "uvloop", {"set50": windows(9)}),
        ("dragonboat", "", {load: windows(100) for load in ("100", "1000", "256k")}),
        ("redis", "", {"set50": windows(10)}),
    ):
        results.systems[name] = tables.Measured(name, "", column, loads)
    page = tables.fill("before <!-- peers: goals --> old <!-- end --> after", results)
    assert "old" not in page
    assert [row.split("|")[3].strip().replace(tables.TIMES, "x") for row in page.splitlines()[4:-2]] == [
        *("1.50 x, met", "1.50 x, MISSED", "not measured", "not measured", "0.90 x, met", "not measured"),
        *("0.270 ms, met", "0.700 s, MISSED", "50.0 MB, met"),
    ]


def test_each_call_is_compared_with_its_own_yardstick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    tables = importlib.import_module("peers.tables")
    results = tables.Results("", "", 1)
    for name, rates in {
        "execute": {"1": 1, "1000": 100, "key": 50, "client": 45, "read": 150, "groups100": 70, "groups1000": 20},
        "asyncio": {"1": 2, "1000": 200},
        "dragonboat": {"1000": 50},
        "dragonboat-groups": {"groups100": 50, "groups1000": 5},
    }.items():
        windows = {load: [{"values_per_s": rate, "p50_ms": 1 / rate}] for load, rate in rates.items()}
        results.systems[name] = tables.Measured(name, "", "", windows)
    cells = [row.split("|")[5].strip().replace(tables.TIMES, "x") for row in tables.calls(results).splitlines()[2:]]
    assert [cell for cell in cells if cell not in ("not measured", "- x")] == [
        *("0.50 x", "2.00 x, met", "0.50 x, MISSED", "0.45 x, met", "0.75 x, met")
    ]
    cells = [
        row.split("|")[-2].strip().replace(tables.TIMES, "x") for row in tables.services(results).splitlines()[2:6]
    ]
    assert cells == ["1.40 x, MISSED", "4.00 x, met", "- x", "- x"]


@pytest.mark.programs
@pytest.mark.processes
def test_each_load_of_the_harness_runs(tmp_path: Path) -> None:
    loads = ["read", "client", "key", "threads", "groups1", "web64", "long"]
    done = peers(tmp_path, f"--loads={','.join(loads)}", "--long=1")
    assert done.returncode == 0, done.stderr
    systems = json.loads((tmp_path / "results.json").read_text())["systems"]
    assert list(systems) == ["execute", "threads-execute", "threads", "web", "postgresql"]
    assert {load for system in systems.values() for load in system["windows"]} == set(loads)
    assert "longest call" in done.stdout


def test_a_long_run_counts_each_slow_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    load, tables = importlib.import_module("harness.load"), importlib.import_module("peers.tables")
    monkeypatch.setattr(load, "SLOW_CALL", 1e-9)
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Journal) as node:
        node.execute(b"first")
        causes = load.count_slow_calls(node)
        for _ in range(20):
            node.execute(b"slow")
    assert causes.total() >= 20
    assert tables.slow_calls({"max_ms": 70, load.SLOW + "apply": 2}).endswith(": apply (2).")


@pytest.mark.programs
def test_the_readme_has_the_rows_that_publish_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """``--publish`` replaces the table. So a row without a system would be lost, and each row must name its call."""
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    systems = importlib.import_module("peers.systems")
    titles = [
        system.title
        for system in systems.in_order(systems.ours("", TOP, {}) | systems.PEERS).values()
        if "1" in system.loads
    ]
    table = (TOP / "README.md").read_text().partition("<!-- peers: summary -->")[2].partition("<!-- end -->")[0]
    assert [row.split("|")[1].strip() for row in table.strip().splitlines()[2:]] == titles
    assert titles[:3] == [
        "this library, execute(command), asyncio",
        "dragonboat",
        "this library, propose(bytes), asyncio",
    ]


@pytest.mark.programs
@pytest.mark.processes
def test_a_run_measures_what_it_can_and_names_the_rest(tmp_path: Path) -> None:
    names = ["uvloop", "execute", "serve-asyncio", "pysyncobj", "redis"]
    # This checkout fails at its import, which shows that the nodes load it.
    other = tmp_path / "other/paxos"
    other.mkdir(parents=True)
    (other / "_core.any.so").touch()
    (other / "__init__.py").write_text("raise SystemExit('the other library')")
    systems = ",".join([*names, "other-asyncio", "dragonboat"])
    arguments = (f"--systems={systems}", "--loads=10,set50", f"--checkout={other.parent}")
    done = peers(tmp_path, *arguments, GOFLAGS="-no-such-flag")
    assert "The plots are in" in done.stdout, done.stderr
    assert "the other library" in done.stderr
    assert done.returncode == 1
    results = json.loads((tmp_path / "results.json").read_text())
    assert [problem.split()[0] for problem in results["problems"]] == ["dragonboat", "other-asyncio"]
    for name in names:
        ((window,),) = results["systems"][name]["windows"].values()
        assert window["memory_mb"] > 1
        assert window["values_per_s"] == pytest.approx(window.get("values", 0) / window["seconds"], rel=0.1)
    assert {path.name for path in tmp_path.iterdir()} == {"other", "results.json", "throughput.png", "service.png"}
