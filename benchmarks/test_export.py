"""Measures `paxos export` of a million rows, from a node that takes writes meanwhile.

The goals: no write waits more than 200 ms, and neither the node nor the tool needs more extra memory than a fifth of the table.
The extra memory of the tool is its peak, less that for an empty table.
"""

import re
import subprocess
import sys
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import pytest

import paxos
from harness.report import Report
from paxos.typed.bookkeeping import applied_state
from ports import free_port

pytestmark = pytest.mark.long

PAGE_ROWS = 1000
TOOL = "import sys, paxos.cli; assert not paxos.cli.main(sys.argv[1:]); print(open('/proc/self/status').read())"


@dataclass
class User:
    email: str
    name: str
    password: str
    joined: datetime


class Users(paxos.Replicated):
    users: paxos.Table[int, User]

    @paxos.command
    def put(self, first: int, count: int) -> None:
        for key in range(first, first + count):
            self.users[key] = User(f"user{key}@example.org", f"User {key}", f"{key:060}", datetime.now(UTC))


def megabytes(field: str, status: str = "") -> float:
    return int(re.findall(rf"{field}:\s*(\d+)", status or Path("/proc/self/status").read_text())[0]) / 1024


@pytest.mark.parametrize("suffix", ["jsonl", "sqlite"])
def test_export_beside_writes(report: Report, tmp_path: Path, tiny: bool, suffix: str) -> None:
    """The reported time is that of the whole export."""
    rows, at, cluster = PAGE_ROWS if tiny else 10**6, f"unix:{tmp_path}/s", {1: f"127.0.0.1:{free_port()}"}

    def export(name: str) -> tuple[float, float, float, int]:
        """Returns the peaks of the tool and of the node, the longest wait, and the number of writes."""
        command = [sys.executable, "-c", TOOL, "export", f"{tmp_path}/{name}.{suffix}", "--at", at]
        peak, longest, writes = 0.0, 0.0, 0
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as tool:
            while tool.poll() is None:
                asked = time.monotonic()
                node.execute(Users.put(writes * 7919 % rows, 1))
                longest, peak = max(longest, time.monotonic() - asked), max(peak, megabytes("VmRSS"))
                writes += 1
                time.sleep(0.001)
            assert tool.returncode == 0
            return megabytes("VmHWM", tool.communicate()[0]), peak, longest, writes

    with paxos.SyncNode.open(tmp_path / "data", node_id=1, cluster=cluster, state_machine=Users, serve=at) as node:
        node.execute(Users.put(0, 1))
        idle_tool, *_ = export("empty")
        for first in range(0, rows, PAGE_ROWS):
            node.execute(Users.put(first, PAGE_ROWS))
        node.admin.checkpoint()
        before, began = megabytes("VmRSS"), time.monotonic()
        tool, peak, longest, writes = export("full")
        seconds = time.monotonic() - began
        (sample := Users()).put(rows // 2, 1)
    figures = {
        "MiB of the table": rows * applied_state(sample).size() / 2**20,
        "extra MiB of the node": peak - before,
        "extra MiB of the tool": tool - idle_tool,
        "MiB of the tool for an empty table": idle_tool,
        "longest wait ms": 1000 * longest,
        "writes": writes,
    }
    report.times("exports", [seconds], figures)
