"""Measures the imports for a node and for a client, as multiples of the time of ``import asyncio``.

Each import runs in a fresh interpreter. The times are processor times. They include asyncio, but not the start of Python.
"""

import statistics
import subprocess
import sys

import pytest

from harness.report import Report

IMPORTS = {"node": "from paxos import Node, Replicated", "client": "from paxos import Replicated, connect"}


def seconds_of(statement: str) -> float:
    code = f"import time\nbegun = time.process_time()\n{statement}\nprint(time.process_time() - begun)"
    return float(subprocess.run([sys.executable, "-c", code], stdout=subprocess.PIPE, check=True).stdout)


@pytest.mark.parametrize("user", IMPORTS)
def test_imports(report: Report, tiny: bool, user: str) -> None:
    seconds_of(IMPORTS[user])  # the first import may write bytecode files
    pairs = [(seconds_of(IMPORTS[user]), seconds_of("import asyncio")) for _ in range(1 if tiny else 3)]
    figures = {
        "ms": 1000 * statistics.median(own for own, _ in pairs),
        "times import asyncio": statistics.median(own / other for own, other in pairs),
    }
    report.times("imports", (own for own, _ in pairs), figures)
