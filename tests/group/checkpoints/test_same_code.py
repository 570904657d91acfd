"""New code on the disk does not get into the checkpoints of a running node (rule 38)."""

import subprocess
import sys
from pathlib import Path

import pytest

from marks import long_cases
from nodes import book

pytestmark = pytest.mark.slow

RULES = """
import paxos
class Bank(paxos.StateMachine):
    total = 0
    def apply(self, instance, value):
        self.total += int(value) - {fee}
        return self.total
    def snapshot(self, writer):
        writer.write(b"%d" % self.total)
    def restore(self, reader):
        self.total = int(reader.read(100))
"""
SERVICE = """
import os, shutil, sys, paxos
sys.path.insert(0, os.path.abspath("current"))
from rules import Bank
from paxos.group.checkpoints import maker
maker.SMALL_IN_MEMORY_BYTES = 0
{before}
options = dict(node_id=1, cluster={cluster}, state_machine=Bank)
with paxos.SyncNode.open("data", **options) as node:
    node.execute(b"10")
    {after}
    node.admin.checkpoint()
    assert not node.status().alarms
with paxos.SyncNode.open("data", **options) as node:
    print(node.execute(b"0"))
"""
COPY = "shutil.copy2('new/rules.py', 'old')"


@pytest.mark.processes
@pytest.mark.parametrize(
    ("before", "after"),
    [
        *long_cases(("", "")),
        ("", COPY),
        *long_cases(
            (COPY, ""), ("", "os.remove('current'); os.symlink('new', 'current')"), ("", "shutil.rmtree('old')")
        ),
    ],
    ids=["unchanged", "overwritten", "before-open", "link", "deleted"],
)
def test_a_checkpoint_has_the_rules_of_its_node(tmp_path: Path, before: str, after: str) -> None:
    for folder, fee in (("old", 0), ("new", 100)):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "rules.py").write_text(RULES.format(fee=fee))
    (tmp_path / "current").symlink_to("old")
    code = SERVICE.format(before=before, after=after, cluster=book(1))
    run = subprocess.run(
        [sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False
    )
    assert run.stdout == "10\n", run.stderr
    assert ("rules.py has changed" in run.stderr) == bool(before or after)
