"""Each invariant of the core stops a mutant. It ends a real process, but fails only the test in the simulator."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from mutation.hunt import CAUGHT
from mutation.mutant import Mutant
from mutation.mutating import build, find, hunt
from ports import free_port
from sources import TOP

pytestmark = pytest.mark.slow

#: For each invariant, a mutant that it stops.
STOPS = {
    "promise-never-falls": "ballot-reused-after-restart",
    "vote-keeps-promise": "accept-below-the-promise",
    "frame-waits-for-promise": "promise-before-durable",
    "elected-by-quorum": "promise-quorum-of-half",
    "chosen-slot-never-changes": "vote-restored-below-the-watermark",
    "open-slot-is-kept": "slots-do-not-grow",
    "one-vote-per-ballot": "second-value-under-one-ballot",
    "reported-value-comes-first": "reports-become-no-ops",
    "chosen-by-quorum": "half-is-a-quorum",
    "voters-are-known": "beyond-alpha",
    "membership-never-falls": "old-membership-installed",
    "voters-have-promised": "ballot-not-promised-by-new-voters",
    "new-voter-learns-first": "votes-while-catching-up",
    "watermark-never-falls": "old-checkpoint-lowers-the-watermark",
    "log-keeps-open-instances": "log-begins-above-the-watermark",
    "read-follows-take-over": "read-before-the-take-over",
    "promise-keeps-lease": "promise-while-bound",
}


def test_each_invariant_has_a_mutant_and_a_row_in_the_docs() -> None:
    sources = "".join(path.read_text() for path in (TOP / "paxos").rglob("*.pyx"))
    page = (TOP / "docs/explanation/protocol.md").read_text()
    assert sorted(re.findall(r'\binvariant\(r, "(.+?)"', sources)) == sorted(STOPS)
    assert re.findall(r"^\| `(.+?)`", page, re.MULTILINE) == list(STOPS)
    assert all(map(find, STOPS.values()))


@pytest.mark.mutants
@pytest.mark.nightly
@pytest.mark.parametrize("name", STOPS)
def test_an_invariant_stops_its_mutant(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PAXOS_HUNT_INVARIANTS", "1")
    mutant = find(STOPS[name])
    status, words = hunt(mutant, build(mutant, tmp_path))
    assert status == CAUGHT, words
    assert f"the invariant {name} is broken" in words


#: A leader proposes a long value under a ballot that is lower than its promise.
BUG = Mutant(
    "long-value-under-a-low-ballot",
    "1: a node votes below its promise",
    "native/protocol/_replica.pyx:accept_here",
    "order = ballot_compare(ballot, &r.promised)",
    "order = -1 if value.size > 9999 else ballot_compare(ballot, &r.promised)",
)
PROGRAM = """
import sys
import paxos
from paxos.testing import SimCluster, Violation

class Lengths(paxos.StateMachine):
    total = 0

    def apply(self, instance, value):
        self.total += len(value)
        return self.total

async def main():
    await cluster.node(1).propose(bytes(10_000))

with SimCluster(Lengths, seed=1) as cluster:
    try:
        cluster.run(main())
    except Violation as violation:
        print(violation)

with paxos.SyncNode.open("data", node_id=1, cluster={1: sys.argv[1]}, state_machine=Lengths) as node:
    print(node.propose(b"short"), flush=True)
    node.propose(bytes(10_000))
"""


@pytest.mark.mutants
def test_a_broken_invariant_fails_a_simulation_and_ends_a_real_process(tmp_path: Path) -> None:
    environment = os.environ | {"PYTHONPATH": str(build(BUG, tmp_path))}
    command = [sys.executable, "-c", PROGRAM, f"127.0.0.1:{free_port()}"]
    for total in ("5", "10"):
        ran = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert ran.returncode == 70, ran.stderr
        assert "node 1: the invariant vote-keeps-promise is broken (group 0, instance" in ran.stderr
        assert ran.stdout.startswith("the invariant vote-keeps-promise is broken")
        assert ran.stdout.split()[-1] == total, "a restart has all acknowledged values, and nothing of the wrong step"
