"""``paxos sim`` as a user runs it."""

import json
import re
from pathlib import Path

import pytest

from paxos.cli.app import run
from paxos.testing import SimCluster, simulate
from paxos.testing.sample import Tickets


@simulate(Tickets, seeds=5, faults="crash", seconds=3)
async def expects_no_crash(cluster: SimCluster) -> None:
    while cluster.now < cluster.seconds:
        await cluster.sleep(0.01)
        running = len(cluster.nodes)
        assert running == 3, "a node is down"


@simulate(Tickets)
async def with_a_fixture(cluster: SimCluster, tmp_path: Path) -> None:
    pass


def test_the_sample_passes_under_faults(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["sim", "--seeds", "2"]) == 0
    assert re.search(r"passed: 2 seeds, .* [1-9]\d* faults, [1-9]\d* values", capsys.readouterr().out)


def test_a_failure_prints_a_command_that_repeats_it(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert run(["sim", f"{__name__}:expects_no_crash"]) == 1
    first, errors = capsys.readouterr()
    assert "Faults that it needs (1 of" in first
    assert "in expects_no_crash" in errors
    again = first.partition("To repeat it:  paxos ")[2].split()
    assert run([*again, "--trace", str(tmp_path / "trace.json")]) == 1
    assert capsys.readouterr().out.splitlines()[1:] == first.splitlines()[1:]
    assert json.loads((tmp_path / "trace.json").read_text())
    assert run([*again[:-1], "none"]) == 1
    assert "nothing was tested" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("test_shop.py", "is not MODULE:TEST"),
        ("paxos.testing.sample:Tickets", "is not a simulation"),
        (f"{__name__}:with_a_fixture", "run it with pytest"),
        ("--seed 1 --seeds 2", "not both"),
        ("--keep 1", "need --seed"),
        ("--seed 1 --trace nowhere/trace.json", "there is no folder"),
    ],
)
def test_wrong_usage_names_the_way_out(capsys: pytest.CaptureFixture[str], words: str, said: str) -> None:
    assert run(["sim", *words.split()]) == 2
    assert said in capsys.readouterr().err
