"""``make simulate`` as a contributor runs it."""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from marks import nightly
from paxos.cli.app import run
from paxos.testing.faults import GROUPS, KINDS, Fault
from paxos.testing.settings import parse_keep
from simulation import command_line, parallel_seeds, runner
from simulation.command_line import parse_faults, parse_seeds
from simulation.runner import Outcome, Plan
from sources import TOP

pytestmark = pytest.mark.slow


def sim(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str, str]:
    status = run(arguments, command_line.command)
    out, err = capsys.readouterr()
    return status, out, err


def as_json(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, dict[str, Any]]:
    status, out, _ = sim(capsys, *arguments, "--json")
    report: dict[str, Any] = json.loads(out)
    return status, report


@pytest.mark.long
@pytest.mark.parametrize(("seeds", "values"), [(2, 20), *nightly((12, 600))])
def test_a_campaign_reports_its_figures(capsys: pytest.CaptureFixture[str], seeds: int, values: int) -> None:
    status, report = as_json(capsys, "--seeds", f"0:{seeds}", "--minutes", "0.1", "--jobs", "2", "--nodes", "mixed")
    assert status == 0
    assert report["seeds"] == seeds
    assert report["violations"] == []
    assert report["simulated_seconds"] > 6 * seeds
    assert report["values_chosen"] > values
    assert report["events"] > 1000 * seeds
    assert set(report["faults"]) <= set(KINDS)
    assert sum(report["faults"].values()) > 2.5 * seeds
    again = as_json(capsys, "--seeds", f"0:{seeds}", "--minutes", "0.1", "--jobs", "1", "--nodes", "mixed")[1]
    for figure in ("events", "values_chosen", "faults", "operations", "world", "ballots"):
        assert again[figure] == report[figure], "the same seeds give the same figures, whatever the number of processes"


@pytest.mark.long
def test_without_json_the_report_is_text(capsys: pytest.CaptureFixture[str]) -> None:
    status, out, _ = sim(capsys, "--seeds", "0:8", "--minutes", "0.05", "--jobs", "1", "--faults", "crash")
    assert status == 0
    assert "simulated seconds" in out
    assert "faults that had an effect" in out


@pytest.mark.long
def test_one_seed_writes_a_timeline_that_perfetto_reads(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    path = tmp_path / "timeline.json"
    status, out, _ = sim(capsys, "--seeds", "5", "--minutes", "0.1", "--trace", str(path))
    assert status == 0
    assert "perfetto" in out
    entries = json.loads(path.read_text())["traceEvents"]
    names = {entry["args"]["name"] for entry in entries if entry["ph"] == "M"}
    assert {"node 1", "node 2", "node 3", "faults"} <= names
    begins = {entry["id"] for entry in entries if entry["ph"] == "s"}
    assert begins == {entry["id"] for entry in entries if entry["ph"] == "f"}
    assert len(begins) > 50
    kinds = {entry["name"].split(" ")[0] for entry in entries if entry["ph"] in "Xi"}
    assert {"log", "ACCEPT", "ACCEPTED", "PREPARE", "chosen", "leader:"} <= kinds
    assert kinds & set(KINDS), "faults have a track of their own"


def test_a_violation_is_reported_with_faults_and_a_command_to_repeat_it(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The simulation of this test reports a violation whenever seed 3 has its faults 1 and 4."""

    def fake_run(plan: Plan, seed: int, schedule: Sequence[Fault] | None = None, inspect: object = None) -> Outcome:
        full = runner.schedule_of(plan, seed)
        faults = full if schedule is None else list(schedule)
        bad = seed == 3 and full[1] in faults and full[4] in faults
        return Outcome(seed, seconds=1, wall=0.001, chosen=1, violation="it is so" if bad else None, schedule=faults)

    monkeypatch.setattr(runner, "run", fake_run)
    monkeypatch.setattr(parallel_seeds, "run", fake_run)
    status, out, _ = sim(capsys, "--seeds", "0:8", "--jobs", "1")
    assert status == 1
    assert "VIOLATION with seed 3: it is so" in out
    command = next(line.strip() for line in out.splitlines() if line.strip().startswith("make simulate"))
    assert command == "make simulate ARGS='--seeds 3 --nodes 3 --minutes 0.5 --keep 1,4 --trace timeline.json'"
    status, report = as_json(capsys, "--seeds", "3", "--keep", "1,4")
    assert status == 1
    assert report["violations"][0]["keep"] == [1, 4]
    assert len(report["violations"][0]["schedule"]) == 2
    assert as_json(capsys, "--seeds", "3", "--keep", "1")[0] == 0


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--seeds", "x"], "'x' is not A:B"),
        (["--seeds", "5:5"], "contains no seed"),
        (["--faults", "rain"], "there is no fault 'rain'. Use all, none, or some of: network"),
        (["--keep", "1"], "--keep and --trace are for one seed"),
        (["--seeds", "1", "--keep", "a"], "is not a list of fault numbers"),
        (["--seeds", "1", "--minutes", "0.01", "--keep", "999"], "--keep 999: seed 1 has"),
        (["--nodes", "4000"], "'4000' is not one of"),
        (["--ray-address", "auto"], "--ray-address goes with --ray"),
        (["--seeds", "1", "--trace", "no/such/folder/t.json"], "no/such/folder/t.json: there is no folder"),
    ],
)
def test_wrong_options_of_sim_are_refused_in_one_line(
    arguments: list[str], words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    status, _, err = sim(capsys, *arguments)
    assert status in (1, 2)
    assert words in err
    assert len(err.splitlines()) == 1


def test_seeds_and_faults_are_parsed() -> None:
    assert parse_seeds("3:5") == range(3, 5)
    assert parse_seeds("7") == range(7, 8)
    assert parse_faults("all") == KINDS
    assert parse_faults("none") == ()
    assert parse_faults("crash,loss,kill") == (*GROUPS["crash"], "loss")
    assert parse_keep("none") == ()
    assert parse_keep("9,2,2") == (2, 9)


@pytest.mark.long
@pytest.mark.processes
def test_ctrl_c_stops_a_campaign_with_a_partial_report() -> None:
    command = [
        sys.executable,
        "-m",
        "simulation",
        "--seeds",
        "0:1000000",
        "--minutes",
        "600",  # no seed ends by itself
        "--jobs",
        "2",
        "--json",
    ]
    child = subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=TOP / "tests", start_new_session=True
    )
    try:
        while not any(_children(int(server)) for server in _children(child.pid)):  # the fork server has a worker
            assert child.poll() is None
        child.send_signal(signal.SIGINT)
        out, err = child.communicate(timeout=60)
    finally:
        if child.poll() is None:
            os.killpg(child.pid, signal.SIGKILL)
    assert child.returncode == 130, err
    assert "Traceback" not in err
    assert json.loads(out)["stopped"]


@pytest.mark.parametrize("threads", [0, 1])
def test_ctrl_c_is_delayed_until_the_workers_are_started(threads: int) -> None:
    """The workers never see the signal, although a terminal sends it to all processes. Python may also deliver it to
    another thread, such as that of a progress bar."""
    command = "print(next(line for line in open('/proc/self/status') if line.startswith('SigBlk:')))"
    made: list[str] = []

    def make() -> None:
        with parallel_seeds._undisturbed():
            os.kill(os.getpid(), signal.SIGINT)
            run = subprocess.run(
                [sys.executable, "-c", command], capture_output=True, text=True, cwd=TOP / "tests", check=True
            )
            made.append(run.stdout)

    end = threading.Event()
    others = [threading.Thread(target=end.wait) for _ in range(threads)]
    for other in others:
        other.start()
    try:
        with pytest.raises(KeyboardInterrupt):
            make()
    finally:
        end.set()
        for other in others:
            other.join()
    assert int(made[0].split()[1], 16) & 1 << (signal.SIGINT - 1)
    assert signal.SIGINT not in signal.pthread_sigmask(signal.SIG_BLOCK, ())
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)


def _children(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()


@pytest.mark.processes
@pytest.mark.programs
def test_a_campaign_on_ray_gives_the_same_figures(capsys: pytest.CaptureFixture[str]) -> None:
    """The same seeds give the same figures on a Ray cluster of one machine."""
    here = as_json(capsys, "--seeds", "0:24", "--minutes", "0.05", "--jobs", "1")[1]
    child = subprocess.run(
        [
            sys.executable,
            "-W",
            "ignore",
            "-m",
            "simulation",
            "--seeds",
            "0:24",
            "--minutes",
            "0.05",
            "--ray",
            "--json",
        ],
        capture_output=True,
        text=True,
        cwd=TOP / "tests",
        check=False,
    )
    assert child.returncode == 0, child.stderr
    there = json.loads(child.stdout.splitlines()[-1])
    for figure in ("seeds", "events", "values_chosen", "faults", "operations", "world"):
        assert there[figure] == here[figure]


@pytest.mark.programs
def test_a_missing_ray_cluster_is_reported_at_once(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        port = nobody.getsockname()[1]
    status, _, err = sim(capsys, "--seeds", "0:9", "--ray", "--ray-address", f"127.0.0.1:{port}")
    assert status == 1
    assert f"no Ray cluster at 127.0.0.1:{port}" in err


def test_new_seeds_are_printed_so_that_they_can_be_played_again(capsys: pytest.CaptureFixture[str]) -> None:
    drawn = [parse_seeds("new:5") for _ in range(3)]
    assert [parse_seeds(line.split()[-1]) for line in capsys.readouterr().err.splitlines()] == drawn
    assert len({*drawn}) > 1
    assert {*map(len, drawn)} == {5}
