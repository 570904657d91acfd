"""The database under faults of real processes, and the proof that the judge of that campaign can fail."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import zlib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from process_cluster import DEADLINE
from proof.sql_campaign import FAULTS, campaign
from proof.sql_judge import ACKNOWLEDGED, BROKEN, NOT_COMMITTED, UNKNOWN, Model, Transaction, judge
from sql_nodes import environment

SEED = int(os.environ.get("PAXOS_FAULT_SEED", "0")) or random.randrange(1, 1 << 20)


@pytest.mark.proof
@pytest.mark.processes
@pytest.mark.namespaces
def test_transactions_stay_strictly_serializable_under_each_fault(tmp_path: Path, shim_library: Path) -> None:
    print(f"to repeat these faults: PAXOS_FAULT_SEED={SEED}")
    with campaign(tmp_path / "run", shim_library, SEED, partitions=True, rate=25, processes=1) as running:
        running.run(0, FAULTS)
    assert running.counts["writes that a power loss undid"]


# -- the judge

Story = dict[str, Transaction]


def story() -> Story:
    """A right history: the writes a, b and c follow each other. The caller of c never gets its answer."""
    model, found = Model(), {}

    def add(token: str, kind: str, began: float, seen: int, outcome: str = ACKNOWLEDGED, **more: object) -> None:
        read = list(model.balances), [(7, model.lists[7])], model.blob
        found[token] = Transaction(token, 1, kind, began, began + 1, outcome, "", seen, *read, **more)

    add("stale", "stale", 20, 0)
    for seen, token in enumerate("abc"):
        add(f"before {token}", "read", 4 * seen, seen)
        add(f"beside {token}", "deferred", 4 * seen + 2, seen, NOT_COMMITTED, transfer=(0, 1, 5))
        add(
            token,
            "large",
            4 * seen + 2,
            seen,
            UNKNOWN if token == "c" else ACKNOWLEDGED,
            transfer=(0, 1, 9),
            new_blob=seen + 1,
        )
        model.write(found[token])
    for token in "audit", "other audit":
        add(token, "audit", 15, 3, audit=("ok", 4, "hash"))
    return found


def change(token: str, **fields: object) -> Callable[[Story], None]:
    return lambda found: found.update({token: replace(found[token], **fields)})


def test_the_judge_accepts_a_right_history() -> None:
    judge(story().values(), "abc")


@pytest.mark.parametrize(
    ("falsify", "journal", "said"),
    [
        (change("beside a", outcome=ACKNOWLEDGED), "abc", "lost"),
        (change("b", outcome=NOT_COMMITTED), "abc", "visible, but not committed"),
        (change("a"), "ab", "it has read writes that are gone"),
        (change("a"), "abcb", "committed twice"),
        (change("a"), "abcx", "nobody has committed x"),
        (change("b", seen=0), "abc", "committed after 1 writes, which it has not read"),
        (change("stale", balances=[999] + [1000] * 11), "abc", "the sum has changed"),
        (change("beside b", balances=[1000] * 12), "abc", "wrong balances"),
        (change("before c", lists=[(7, zlib.crc32(b"b a "))]), "abc", "a wrong list"),
        (change("audit", blob=2), "abc", "a wrong large value"),
        (change("before b", began=7.5, ended=9), "abc", "missed some of 2 earlier writes"),
        (change("b", began=0, ended=1), "abc", "missed some of 2 earlier writes"),
        (change("before c", began=17, ended=18), "abc", "missed some of 3 earlier writes"),
        (change("stale", kind="read"), "abc", "missed some of 3 earlier writes"),
        (change("audit", audit=("page 3 is never used", 4, "hash")), "abc", "integrity_check has failed"),
        (change("audit", audit=("ok", 4, "other")), "abc", "different bytes"),
        (change("stale", outcome=BROKEN), "abc", "an error that no fault explains"),
    ],
)
def test_the_judge_finds_each_anomaly(falsify: Callable[[Story], None], journal: str, said: str) -> None:
    falsify(found := story())
    with pytest.raises(AssertionError, match=said):
        judge(found.values(), journal)


# -- what the campaign has found

TWO_FIRST_CALLS = """
import sqlite3, paxos.sql

def connect(name, usual=sqlite3.connect):
    sqlite3.connect = usual
    paxos.sql.uri("unix:none", "shop")  # the other thread, which runs while sqlite3.connect has released the GIL
    return usual(name)

sqlite3.connect = connect
paxos.sql.uri("unix:none", "shop")
assert sqlite3.connect is not connect
try:
    sqlite3.connect("file:none?vfs=none", uri=True)  # SQLite goes through its whole list of layers
except sqlite3.OperationalError as error:
    print(error)
"""


@pytest.mark.processes
def test_two_threads_may_make_the_first_connections_of_a_process() -> None:
    command = [sys.executable, "-c", TWO_FIRST_CALLS]
    assert b"no such vfs" in subprocess.check_output(command, env=environment(), timeout=DEADLINE)
