"""The pytest plugin, seen from outside: pytest runs a test file as a user would write it."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from paxos.testing import plugin

TOP = Path(__file__).resolve().parent.parent.parent

# These plugins take most of the time that pytest needs to start.
QUICK = "-p no:hypothesispytest -p no:anyio -p no:benchmark -p no:xdist -p no:xdist.looponfail"

PLANTED = """
import paxos
import pytest
from paxos.testing import simulate


class Counter(paxos.StateMachine):
    def __init__(self):
        self.total = 0

    def apply(self, instance, value):
        self.total += int(value)
        return self.total


async def pay(cluster, again):
    paid = 0
    while cluster.now < cluster.seconds:
        while True:
            try:
                await cluster.propose(b"1", timeout=1)
                break
            except paxos.PaxosError:
                if not again:
                    return
                await cluster.sleep(0.1)
        paid += 1
        await cluster.sleep(0.05)
    await cluster.settle()
    assert cluster.machine(1).total == paid, "paid twice"


@pytest.fixture
def word():
    return "fixture"


@simulate(Counter, seeds=40, faults="crash,partition", seconds=5)
async def test_twice(cluster, word):
    assert word == "fixture"
    await pay(cluster, True)


@simulate(Counter, seeds=10, faults="crash,partition", seconds=5)
async def test_once(cluster):
    await pay(cluster, False)


class TestMethods:
    @pytest.mark.parametrize("word", ["a", "b"])
    @simulate(Counter, seeds=2)
    async def test_method(self, cluster, word):
        assert word in "ab"
        assert isinstance(self, TestMethods)
        await cluster.propose(b"1", timeout=60)


def test_fixture(sim_cluster):
    assert sim_cluster(Counter, seed=1).run(one(sim_cluster(Counter))) == 1


async def one(cluster):
    return len(cluster.nodes) and 1
"""


def run_pytest(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    (folder / "test_planted.py").write_text(PLANTED)
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *arguments],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(TOP), "PYTEST_ADDOPTS": QUICK},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.proof
@pytest.mark.processes
def test_the_reported_command_repeats_the_failure(tmp_path: Path) -> None:
    run = run_pytest(tmp_path, "-v")
    assert run.returncode == 1, run.stdout + run.stderr
    assert "1 failed, 4 passed" in run.stdout
    assert re.search(r"test_once: 10 seeds, \d+", run.stdout), run.stdout
    found = re.search(r"To repeat it: +(pytest .*)", run.stdout)
    assert found, run.stdout
    command = shlex.split(found[1])
    assert command[1] == "test_planted.py::test_twice"
    again = run_pytest(tmp_path, *command[1:])
    assert again.returncode == 1
    assert found[0] in again.stdout
    assert "1 failed" in again.stdout
    calm = run_pytest(tmp_path, "test_planted.py::test_twice", *command[2:4], "--paxos-keep", "none")
    assert calm.returncode == 0, calm.stdout


@pytest.mark.proof
@pytest.mark.processes
def test_the_plugin_checks_and_applies_its_options(tmp_path: Path) -> None:
    run = run_pytest(tmp_path, "-v", "-k", "once", "--paxos-seeds", "2")
    assert "test_once: 2 seeds" in run.stdout, run.stdout
    run = run_pytest(tmp_path, "-v", "-k", "once", "--paxos-seed", "5")
    assert "test_once: 1 seed," in run.stdout, run.stdout
    run = run_pytest(tmp_path, "--paxos-seed", "-1")
    assert run.returncode == pytest.ExitCode.USAGE_ERROR
    assert "a seed is 0 or more" in run.stderr, run.stderr


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"--paxos-seeds": 0}, "give 1 or more"),
        ({"--paxos-keep": "1"}, "--paxos-keep needs --paxos-seed"),
        ({"--paxos-seed": 1, "--paxos-keep": "a"}, "give the numbers of faults"),
        ({"--paxos-seed": 1, "--paxos-keep": "-2"}, "give the numbers of faults"),
        ({"--paxos-seed": 1, "--paxos-seeds": 2}, "exclude each other"),
    ],
)
def test_wrong_options_of_the_plugin_are_refused(options: dict[str, object], message: str) -> None:
    config: Any = SimpleNamespace(getoption=options.get, stash={})
    with pytest.raises(pytest.UsageError, match=message):
        plugin.pytest_configure(config)
