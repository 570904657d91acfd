"""The workloads ``files`` and ``sql`` of campaigns, and the checker of a database."""

import pytest

from paxos.sql.protocol import WriteLock
from paxos.testing.cluster import Violation
from simulation.runner import Outcome, Plan, run
from simulation.sql_writers import History, State

OF_STATES = "states set back", "states corrupted", "states of the same group put in", "states of another group put in"
#: A campaign in which one of these never happens has not tested it.
FEATURES = {
    "files": (
        *OF_STATES, "kept results checked", "kept events checked", "answered by release 2", "timers", "groups made",
    ),
    "sql": (*OF_STATES, "commits in several values", "writes that are OUTDATED", "writes that are NO_WRITE_LOCK",
            "waits", "events", "checkpoints checked", "running stores set back",
            *(f"store writes {fate}" for fate in ("lost", "misplaced", "torn", "refused", "undone"))),
}  # fmt: skip


@pytest.mark.long
@pytest.mark.parametrize("workload", FEATURES)
def test_a_state_on_disk_keeps_its_promises_under_faults(workload: str) -> None:
    total = Outcome()
    for seed in range(12):
        outcome = run(Plan(seconds=3, groups=1, workload=workload), seed)
        command = f"make simulate ARGS='--seeds {seed} --minutes 0.05 --groups 1 --workload {workload}'"
        assert outcome.violation is None, f"{command}: {outcome.violation}"
        total.add(outcome)
    assert [feature for feature in FEATURES[workload] if not total.operations[feature]] == []


@pytest.mark.long
@pytest.mark.parametrize("workload", FEATURES)
def test_a_seed_with_real_files_gives_the_same_run_twice(workload: str) -> None:
    first, second = (run(Plan(seconds=1, groups=0, workload=workload), 1) for _ in range(2))
    assert first.violation is None
    assert (first.hash, first.operations) == (second.hash, second.operations)


def rivals() -> History:
    """Two writers have read the empty database, and have sent their commits."""
    history = History("shop")
    history.tried(b"a", State(1, (b"A",), b"empty"))
    history.tried(b"b", State(1, (b"B",), b"empty"))
    history.saw(1, b"a", [b"A"])
    return history


@pytest.mark.parametrize(
    ("position", "base", "pages", "words"),
    [(2, b"b", None, "has read position 0"), (1, b"b", None, "two states"), (1, b"a", [b"B"], "wrong pages")],
)
def test_the_checker_finds_a_wrong_database(position: int, base: bytes, pages: list[bytes] | None, words: str) -> None:
    with pytest.raises(Violation, match=words):
        rivals().saw(position, base, pages)


def test_the_checker_finds_a_refused_commit_that_was_applied() -> None:
    history = rivals()
    history.refused(b"b")
    history.check()
    history.refused(b"a")
    with pytest.raises(Violation, match="reported as not committed"):
        history.check()


@pytest.mark.parametrize("later", [[(9, 8)], [(6, 8, 9)], [(8, 9), (8, 9, 7)]])
def test_the_checker_finds_a_writer_that_passes_another_one(later: list[tuple[int, ...]]) -> None:
    history = History("shop")
    for serial, (holder, *queue) in enumerate([(7, 8, 9), *later], 1):
        history.check()
        history.heard(WriteLock(serial, 0, 0, b"", holder, tuple(queue), True, False))
    with pytest.raises(Violation, match="out of order"):
        history.check()
