"""A node with corrupt files recovers or refuses to start. It never applies a wrong value, and never hangs."""

import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from end_to_end.faults import corruption

TESTS = Path(__file__).resolve().parents[2]
TOP = TESTS.parent
LIMIT = 240


def played(nodes: int) -> dict[str, Any]:
    """Runs a sample of the corruption rounds in a new process, because the rounds fork."""
    command = [sys.executable, "-m", "end_to_end.faults.corruption", "--nodes", str(nodes), "--json"]
    command += ["--every", "150", "--scan", "61", "--jobs", "2"]
    run = subprocess.run(
        command,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(map(str, (TOP, TESTS)))},
        capture_output=True,
        text=True,
        timeout=LIMIT,
        check=False,
    )
    assert run.stdout, run.stderr
    report: dict[str, Any] = json.loads(run.stdout)
    assert report["wrong"] == []
    assert run.returncode == 0
    return report


def verdicts(report: dict[str, Any], file: str) -> Counter[str]:
    total: Counter[str] = Counter()
    for row in report["counts"]:
        if row["file"] == file:
            total.update({name: count for name, count in row.items() if name not in ("file", "what")})
    return total


@pytest.mark.long
def test_with_others_it_gets_well() -> None:
    report = played(3)
    # The log had records of every type.
    assert set(report["types"]) == {
        "identity",
        "bootstrap",
        "bootstrapped",
        "promise",
        "accept",
        "learn",
        "watermark",
        "base",
        "starts",
    }
    files = {"segment", "spare", "manifest", "checkpoint data", "members", "first format"}
    assert {row["file"] for row in report["counts"]} == files
    assert {row["what"] for row in report["counts"]} > set(report["types"])
    assert set(verdicts(report, "segment")) == {corruption.ASIDE, corruption.ANEW, corruption.CUT}
    assert set(verdicts(report, "spare")) == {corruption.UNTOUCHED}
    assert set(verdicts(report, "checkpoint data")) == {corruption.FETCHED, corruption.OLDER}
    assert sum(report["scanned"].values()) > 2000


@pytest.mark.long
def test_alone_it_refuses_with_a_message() -> None:
    report = played(1)
    assert set(verdicts(report, "segment")) == {corruption.REFUSED, corruption.CUT}
    assert set(verdicts(report, "checkpoint data")) == {corruption.REFUSED, corruption.OLDER}
    assert "restore a backup" in report["messages"][corruption.REFUSED]


def test_recovery_that_swallows_corruption_is_found() -> None:
    """Checks ``scan`` itself. If it expects one record too many, it must report an error."""
    scene = corruption.Scene(1)
    try:
        scene.records.append(scene.records[-1])
        # With this step, the scan corrupts only the first and the last byte of each segment.
        with pytest.raises(AssertionError, match="other records than were written"):
            corruption.scan(scene, corruption.SEGMENT_BYTES - 1)
    finally:
        scene.cluster.close()
