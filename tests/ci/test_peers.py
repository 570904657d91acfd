"""The harness of ``make peers``. These tests do not build the Go drivers, because that takes minutes."""

import importlib
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import click
import msgspec
import pytest

import paxos
from nodes import Journal, book
from sources import TOP

pytestmark = pytest.mark.slow

PAGE, RESULTS = "docs/internals/benchmarks.md", "docs/internals/benchmarks/results.json"


def peers(folder: Path, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    short = ["--windows=1", f"--data={folder}"]
    if "--sharing" not in arguments:
        short += ["--seconds=0.1", "--warmup=0", f"--out={folder}"]
    return subprocess.run(
        [sys.executable, "-m", "peers", *short, *arguments],
        env={**os.environ, "PYTHONPATH": f"{TOP}:{TOP}/benchmarks:{TOP}/tests/support", **environment},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )


def words_of(text: str) -> str:
    return " ".join(text.replace("\N{MULTIPLICATION SIGN}", "x").split())


def published(top: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[ModuleType, ModuleType, Path]:
    """Lets ``--publish`` write to a copy of the documents without plots. Returns two modules, and the copy of the results."""
    monkeypatch.syspath_prepend(TOP)
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    main, tables = importlib.import_module("peers.__main__"), importlib.import_module("peers.tables")
    monkeypatch.setattr(main, "TOP", top)
    (top / RESULTS).parent.mkdir(parents=True)
    for name in "README.md", PAGE, RESULTS:
        shutil.copy(TOP / name, top / name)
    return main, tables, top / RESULTS


def test_a_page_gets_medians_with_two_digits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    tables, pages = importlib.import_module("peers.tables"), importlib.import_module("peers.page")
    windows = {"1": [{"values_per_s": 9.97}], "1000": [{"values_per_s": rate} for rate in (1, 37_649, 900_000)]}
    results = tables.Results("", "", 1, systems={"etcd": tables.Measured("etcd", "", windows)})
    page = pages.fill("before <!-- peers: summary --> old <!-- end --> after", results)
    assert "old" not in page
    assert "| dragonboat | - | - | | etcd | 10 | 38,000 |" in words_of(page)


def test_the_workers_and_the_floor_have_their_own_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    tables = importlib.import_module("peers.tables")
    run = tables.Results("", "", 1)
    results = tables.Results("", "", 1, task_us=[9, 5.2, 1], workers=run)
    for name, rates in {
        "workers": {"requests": 6000, "lone": 3600, "half-slow": 700},
        "postgresql-workers": {"lone": 3000, "half-slow": 1400},
    }.items():
        windows = {
            load: [{"values_per_s": rate, "read_p50_ms": 60 / rate, "write_p99_ms": 12}] for load, rate in rates.items()
        }
        run.systems[name] = tables.Measured(name, "", windows)
    words = words_of(tables.workers(results) + tables.floor(results))
    assert "five in a request | 6,000 | 3,000 | 2.0 x | 10; 20 | 12; 12 |" in words
    assert "90 % lone reads | 3,600 | 3,000 | 1.2 x |" in words
    assert "50 % reads; slow disk | 700 | 1,400 | 0.5 x |" in words
    assert "5.2 µs in asyncio" in words


def test_each_call_is_compared_with_its_own_yardstick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    tables = importlib.import_module("peers.tables")
    results = tables.Results("", "", 1)
    for name, rates in {
        "execute": {
            "1": 1,
            "1000": 100,
            "many": 150,
            "key": 61,
            "client": 4,
            "read": 140,
            "groups100": 70,
            "groups1000": 20,
        },
        "asyncio": {"1": 2, "1000": 200},
        "dragonboat": {"1": 5, "1000": 50},
        "dragonboat-groups": {"groups100": 50, "groups1000": 5},
    }.items():
        windows = {load: [{"values_per_s": rate, "p50_ms": 1 / rate}] for load, rate in rates.items()}
        results.systems[name] = tables.Measured(name, "", windows)
    cells = [row.split("|")[-2].strip().replace(tables.TIMES, "x") for row in tables.calls(results).splitlines()[2:]]
    assert [cell for cell in cells if cell != "-"] == ["0.5 x", "2.0 x", "0.6 x", "0.04 x", "0.7 x"]
    cells = [
        row.split("|")[-2].strip().replace(tables.TIMES, "x") for row in tables.services(results).splitlines()[2:5]
    ]
    assert cells == ["4.0 x", "-", "-"]
    cells = [row.split("|")[-2].strip().replace(tables.TIMES, "x") for row in tables.batches(results).splitlines()[2:5]]
    assert cells == ["0.2 x", "3.0 x", "1.4 x"]


@pytest.mark.programs
@pytest.mark.processes
def test_each_load_of_the_harness_runs(tmp_path: Path) -> None:
    loads = ["many", "read", "client", "key", "threads", "groups1", "web64", "long"]
    done = peers(tmp_path, f"--loads={','.join(loads)}", "--long=1")
    assert done.returncode == 0, done.stderr
    systems = json.loads((tmp_path / "results.json").read_text())["systems"]
    assert list(systems) == ["execute", "threads-execute", "threads", "web", "postgresql"]
    assert {load for system in systems.values() for load in system["windows"]} == set(loads)
    assert "longest call" in done.stdout


@pytest.mark.programs
@pytest.mark.processes
def test_workers_run_beside_postgresql(tmp_path: Path) -> None:
    loads = ["requests", "leases", "checkpoints", "tasks", "blocking", "reports", "half-slow", "lone-far", "tls"]
    done = peers(tmp_path, f"--workers={','.join(loads)}", "--scale=0.001")
    assert done.returncode == 0, done.stderr
    systems = json.loads((tmp_path / "results.json").read_text())["workers"]["systems"]
    ours, theirs = ({load: found for load, (found,) in each["windows"].items()} for each in systems.values())
    assert list(ours) == loads
    assert list(theirs) == ["lone", "half", "tasks", "blocking", "reports", "half-slow", "lone-far"]
    # A sleep is never too short. A standby of PostgreSQL syncs after the primary, so a write waits for two delays.
    assert ours["half-slow"]["write_p50_ms"] >= 1
    assert theirs["half-slow"]["write_p50_ms"] >= 2
    assert ours["lone-far"]["read_p50_ms"] >= 1
    assert ours["requests"].keys() >= {"rtts_per_value", "syncs_per_value", "local_share"}


@pytest.mark.programs
@pytest.mark.processes
def test_the_costs_of_sharing_are_compared_with_another_checkout(tmp_path: Path) -> None:
    done = peers(tmp_path, "--sharing", f"--checkout={TOP}", "--scale=0.002")
    assert done.returncode == 0, done.stderr
    assert "2,000 rows: resident MB" in done.stdout
    assert "2 groups: one of many writes" in done.stdout


@pytest.mark.programs
@pytest.mark.processes
def test_tpcc_runs_beside_postgresql(tmp_path: Path) -> None:
    done = peers(tmp_path, "--tpcc=alone,4", "--scale=0.002")
    assert done.returncode == 0, done.stderr
    assert "0.2 % of the specified rows" in done.stdout
    systems = json.loads((tmp_path / "results.json").read_text())["tpcc"]["systems"]
    assert list(systems) == ["tables", "sqlite3", "client", "postgresql", "node"]
    assert systems["client"]["windows"]["4x64"][0].keys() >= {"rtts_per_value", "syncs_per_value"}
    assert {path.name for path in tmp_path.iterdir()} == {"results.json", "tpcc.png"}


@pytest.mark.programs
def test_tpcc_is_published_alone_and_only_if_consistent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    main, tables, file = published(tmp_path, monkeypatch)
    expected = msgspec.json.decode(file.read_bytes(), type=tables.Results)
    run = expected.tpcc = tables.Results("", "", 1, problems=["inconsistent"])
    for name, rates in {
        "tables": {"alone": 1},
        "client": {"1x1": 10, "1x64": 90, "4x1": 1},
        "postgresql": {"1x1": 20, "1x4": 30, "1x64": 10},
    }.items():
        run.systems[name] = tables.Measured(name, "", {load: [{"values_per_s": rates[load]}] * 5 for load in rates})
    with pytest.raises(click.ClickException, match="unchanged: inconsistent"):
        main.write_documents(tables.Results("", "", 1, tpcc=run))
    run.problems.clear()
    main.write_documents(tables.Results("", "", 1, tpcc=run))
    assert msgspec.json.decode(file.read_bytes(), type=tables.Results) == expected
    assert file.with_name("tpcc.png").exists()
    words = words_of(tables.tpcc(expected))
    assert "1 warehouse, 1 caller | 10 | 20 | 0.5" in words
    assert "1 warehouse, the best rate of each | 90 | 30 | 3.0" in words


@pytest.mark.programs
def test_the_workers_are_published_alone_and_only_if_complete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    main, tables, file = published(tmp_path, monkeypatch)
    expected = msgspec.json.decode(file.read_bytes(), type=tables.Results)
    run = expected.workers = tables.Results("", "", 1)
    run.systems["workers"] = tables.Measured(
        "this library", "", {load: [{"values_per_s": 30}] * 5 for load in main.MIXES}
    )
    with pytest.raises(click.ClickException, match="unchanged: postgresql-workers"):
        main.write_documents(tables.Results("", "", 1, workers=run))
    windows = {load: [{"values_per_s": 10}] * 5 for load, (_, mix) in main.MIXES.items() if not mix.peer}
    run.systems["postgresql-workers"] = tables.Measured("", "", windows)
    main.write_documents(tables.Results("", "", 1, workers=run))
    assert msgspec.json.decode(file.read_bytes(), type=tables.Results) == expected
    assert "five in a request | 30 | 10 |" in words_of((tmp_path / "README.md").read_text())
    assert file.with_name("workers.png").exists()


@pytest.mark.programs
def test_features_and_batches_are_published_alone_and_only_if_complete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    main, tables, file = published(tmp_path, monkeypatch)
    expected = msgspec.json.decode(file.read_bytes(), type=tables.Results)
    features, batches = expected.features, expected.batches = tables.Results("", "", 1, 5), tables.Results("", "", 1, 5)
    results = tables.Results("", "", 1, features=features, batches=batches)
    with pytest.raises(click.ClickException, match="unchanged: the node has no window of write"):
        main.write_documents(results)
    for name, feature in main.FEATURES.items():
        for interface in feature.interfaces:
            for system, cost in (interface, 12), (feature.peer_of(interface), 4):
                measured = features.systems.setdefault(system, tables.Measured(system, ""))
                measured.add(f"{name} large", {"cpu_us": cost, "size": 10, "peak_bytes": 0})
    with pytest.raises(click.ClickException, match="fewer than 5 windows"):
        main.write_documents(results)
    for system, load in tables.BATCH_WINDOWS:
        windows = [{"values_per_s": 30 if system == "execute" else 20}] * 5
        batches.systems.setdefault(system, tables.Measured(system, "")).windows[load] = windows
    main.write_documents(results)
    assert msgspec.json.decode(file.read_bytes(), type=tables.Results) == expected
    assert "`tables.get` | 10 rows | sqlite3 | 12; 4.0 a call | 3.0" in words_of(tables.features(expected))
    assert "lists of 100 in flight | `dragonboat` | 30; 20 |" in words_of(tables.batches(expected))
    assert all(file.with_name(f"{name}.png").exists() for name in ("features", "groups"))


@pytest.mark.programs
@pytest.mark.processes
def test_the_operations_run_and_only_a_full_run_is_published(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTEST_XDIST_WORKER", raising=False)  # it makes pytest-benchmark refuse to measure
    folder = tmp_path_factory.mktemp("o")  # the path of a socket must be short
    done = peers(folder, "--operations", "--scale=0.01")
    assert done.returncode == 0, done.stderr + done.stdout
    main, tables, _ = published(folder, monkeypatch)
    results = msgspec.json.decode((folder / "results.json").read_bytes(), type=tables.Results)
    with pytest.raises(click.ClickException, match="without --scale"):
        main.write_documents(results)
    results.operations.scale = 1
    (killed,) = results.operations.systems["operations"].windows["killed"]
    del killed["pause max ms"]
    with pytest.raises(click.ClickException, match="killed lacks the figure 'pause max ms'"):
        main.write_documents(results)
    killed["pause max ms"] = 7654
    main.write_documents(results)
    page = (folder / PAGE).read_text()
    assert "at most 7,700 ms" in page
    assert all(title in page for _, rows in main.OPERATIONS.values() for title, *_ in rows)
    assert "not measured" not in page


@pytest.mark.programs
def test_a_plot_marks_the_rows_where_a_peer_wins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    plots = importlib.import_module("peers.plots")
    rates = {"this library, slow": 20, "this library, fast": 80, "a slow peer": 10, "a fast peer": 40}
    rows = [(plots.Measured(title, "", {"1": [{"values_per_s": rate}]}), "1") for title, rate in rates.items()]
    figure = plots.loads_plot("", plots.Results("", "", 1), [plots.Section("", rows)], plots.USUAL)
    colors = {words_of(text.get_text()): text.get_color() for text in figure.axes[0].texts}
    assert [text for text, color in colors.items() if color == plots.LOSS] == ["20 (0.5 x)"]
    assert "80 (2.0 x)" in colors


@pytest.mark.programs
@pytest.mark.processes
def test_each_feature_runs_through_each_interface(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    done = peers(tmp_path, "--features", "--rows=10")
    assert done.returncode == 0, done.stderr + done.stdout
    systems = json.loads((tmp_path / "results.json").read_text())["features"]["systems"]
    for name, feature in importlib.import_module("peers.features.catalog").FEATURES.items():
        for interface, size in itertools.product(feature.interfaces, feature.sizes(10)):
            assert all(systems[each]["windows"][f"{name} {size}"] for each in (interface, feature.peer_of(interface)))
    assert {path.name for path in tmp_path.iterdir()} == {"results.json", "features.png", "growth.png"}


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


def test_the_documents_have_the_published_results(monkeypatch: pytest.MonkeyPatch) -> None:
    """``make peers ARGS="--show docs/internals/benchmarks/results.json --publish"`` renews them."""
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    pages = importlib.import_module("peers.page")
    results = msgspec.json.decode((TOP / RESULTS).read_bytes(), type=pages.Results)
    readme, page = ((TOP / name).read_text() for name in ("README.md", PAGE))
    assert pages.fill(readme, results) == readme
    assert pages.fill(page, results) == page
    assert set(re.findall(r"\w+\.png", page)) == {path.name for path in (TOP / RESULTS).parent.glob("*.png")}


def test_the_page_names_each_file_of_benchmarks() -> None:
    table = (TOP / PAGE).read_text().partition("| subject | files |")[2].partition("\n\n")[0]
    files = {path.stem.removeprefix("test_") for path in TOP.glob("benchmarks/test_*.py")}
    assert set(re.findall(r"`(\w+)`", table)) == files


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
    assert {path.name for path in tmp_path.iterdir()} == {"other", "results.json", "writes.png", "services.png"}
