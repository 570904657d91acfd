"""The pytest plugin, seen from outside: pytest runs a test file as a user would write it."""

import re
import shlex
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from paxos.testing import plugin

PLANTED = """
import pytest
from paxos.testing import simulate
from user_machines import Counter


@pytest.fixture
def word():
    return "fixture"


@simulate(Counter, seeds=40, faults="kill", seconds=2)
async def test_restart(cluster, word):
    assert word == "fixture"
    await cluster.sleep(2)
    assert cluster.cluster.world.run_number(0) == 1
    await cluster.propose(b"1", timeout=60)


class TestMethods:
    @pytest.mark.parametrize("word", ["a", "b"])
    @simulate(Counter, seeds=2, faults="none", nodes=1, seconds=0)
    async def test_method(self, cluster, word):
        assert word in "ab"
        assert isinstance(self, TestMethods)
        await cluster.propose(b"1", timeout=60)
"""


def test_the_options_apply_and_the_reported_command_repeats_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(words: str, status: int) -> str:
        # The inner run must leave the handlers and the garbage of this process alone.
        alone = "--disable-plugin-autoload -p no:faulthandler -p no:unraisableexception --import-mode=importlib"
        found = pytest.main(shlex.split(f"{alone} --assert=plain --capture=sys --tb=native {words}"), [plugin])
        told = "".join(capsys.readouterr())
        assert found == status, told
        return told

    monkeypatch.chdir(tmp_path)
    Path("test_planted.py").write_text(PLANTED)
    told = run("-v --paxos-trace trace.json", 1)
    assert re.search(r"paxos simulations -+\n(.*test_method: 2 seeds, .*\n){2}=(?s:.*)1 failed, 2 passed", told), told
    command = re.findall(r"To repeat it: +pytest (test_planted.py::test_restart .*)", told)[0]
    assert command in run(command, 1)
    assert all(name in Path("trace.json").read_text() for name in ("kill (node 1)", "log write", "leader: node"))
    assert "paxos simulations" not in run(f"{command} --paxos-keep none", 0)
    for option in "--paxos-seeds 1", "--paxos-seed 0":
        assert run(f"-v -rP -k method {option}", 0).count("test_method: 1 seed,") == 4


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"--paxos-seed": -1}, "a seed is 0 or more"),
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
