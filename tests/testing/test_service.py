"""The workload ``service`` of campaigns: all features above the protocol together, and the checks of its answers."""

from types import SimpleNamespace

import pytest

from marks import long_cases, nightly
from paxos.testing.cluster import EPOCH_NS, SECOND, Violation
from simulation.ledgers import Entry, Ledger
from simulation.poisoned_values import POISON
from simulation.restored_states import entries_in
from simulation.runner import Outcome, Plan, run, workload_of
from simulation.service import Answers, check
from simulation.upgrades import Version, check_releases

NOW = EPOCH_NS / SECOND
#: A campaign in which one of these never happens has not tested it.
FEATURES = (
    "answered by release 1", "answered by release 2", "too early", "keys repeated", "keys reused", "keys abandoned",
    "keys abandoned too late", "timers", "answered in batches",
    "values in parts", "groups made", "groups dropped", "read", "unknown", "answers under a reused name",
    "calls of dropped groups", "skips",
)  # fmt: skip

#: Only some of the runs have these.
RARE_FEATURES = (
    "tenants whose snapshot fails", "tenants whose apply hangs", "tenants whose snapshot hangs", "clocks a year ahead",
    "writes beside a node that hangs",
    "calls while a node halts", "restarts between steps", "versions retired", "late additions",
    "late replacements", "forced removals held up", "backups", "restores", "keys repeated after a restore",
    "late additions after a restore", "late replacements after a restore", "calls through a client", "connections broken",
    "ways back", "three releases at once", "restarts of all nodes at once", "leads of the newest class", "drops of data",
    "rows that refuse release 2", "rows that refuse release 3", "rows too wide for the leader", "rows sent back",
    "rows sent back and refused", "declined calls undone", "failed calls undone",
    "calls of an older release", "calls of a newer release", "answered with a ticket", "bases changed",
    "leaders blocked", "calls that have run again", "calls failed while a node is down", "undone calls failed with MemoryError",
    "undone calls failed with TimeoutError", "tills with other arguments",
)  # fmt: skip


@pytest.mark.parametrize(
    ("spares", "first", "seeds"),
    [
        (0, 0, 1),
        *long_cases((0, 0, 6), (2, 6, 3), (2, 300, 50)),
        *nightly((0, 100, 120)),
    ],
)
def test_all_features_together_keep_their_promises_under_faults(spares: int, first: int, seeds: int) -> None:
    plan = Plan(nodes=0, seconds=6, spares=spares, groups=None, workload="service")
    total = Outcome()
    for seed in range(first, first + seeds):
        outcome = run(plan, seed)
        words = f"--seeds {seed} --nodes mixed --minutes 0.1 --spares {spares} --workload service"
        assert outcome.violation is None, f"make simulate ARGS='{words}': {outcome.violation}"
        total.add(outcome)
    assert total.operations["deployments"] == seeds
    assert total.faults.total() > seeds
    if spares:
        assert total.operations["memberships"] > seeds
    elif seeds > 2:
        assert [name for name in FEATURES if not total.operations[name]] == []
    if seeds > 100:
        assert [name for name in RARE_FEATURES if not total.operations[name]] == []


@pytest.mark.long
def test_the_checker_of_the_logs_finds_a_group_that_holds_them_back(monkeypatch: pytest.MonkeyPatch) -> None:
    plan, seed = Plan(nodes=0, seconds=6, groups=None, workload="service"), 55
    outcome = run(plan, seed, schedule=[])
    assert outcome.violation is None
    assert outcome.operations["values copied out of a log"]
    monkeypatch.setattr("paxos.group.checkpoints.unapplied.Unapplied.start_copy", lambda *arguments: None)
    assert "needs its oldest part" in str(run(plan, seed, schedule=[]).violation)


@pytest.mark.long
def test_the_model_of_the_tables_finds_lost_and_unfit_values(monkeypatch: pytest.MonkeyPatch) -> None:
    plan, seed = Plan(seconds=1, rate=10, groups=1, workload="service"), 13
    outcome = run(plan, seed, schedule=[])
    assert outcome.violation is None
    needed = "declined calls undone", "failed calls undone", "three releases at once", "rows that refuse release 2"
    assert [name for name in needed if not outcome.operations[name]] == []
    for place, bug, finding in [
        ("paxos.recipes.Outbox.add_effect", lambda machine, item: None, "effects"),
        ("paxos.typed.tables.row_codec.RowCodec.keep_hidden", lambda codec, before, row: row, "accounts"),
        ("paxos.typed.releases.row_scan.check_rows", lambda *arguments: (), "release 2 as its leader"),
        ("paxos.typed.tables.backfills.IndexKeeper", lambda *_: SimpleNamespace(fill=lambda _: []), "declared index"),
    ]:
        with monkeypatch.context() as patch:
            patch.setattr(place, bug)
            assert f"a ledger has the {finding}" in str(run(plan, seed, schedule=[]).violation)


@pytest.mark.long
def test_names_are_used_again_during_partitions() -> None:
    total = Outcome()
    for seed in range(30):
        outcome = run(Plan(nodes=5, seconds=6, groups=1, rate=2, workload="service"), seed)
        assert outcome.violation is None, f"seed {seed}: {outcome.violation}"
        total.add(outcome)
    assert total.operations["drops during a partition"]
    assert total.operations["drops left to the cluster"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("workload", "seed", "feature"),
    [
        ("service", 8, "restores"),
        ("service", 16, "forced removals held up"),
        ("service", 19, "versions retired"),
        ("files", 19, "old values at a new disk"),
    ],
)
def test_the_operator_follows_a_procedure_slowly(workload: str, seed: int, feature: str) -> None:
    outcome = run(Plan(seconds=1, rate=10, groups=1, workload=workload), seed, schedule=[])
    assert outcome.violation is None
    assert outcome.operations[feature]


@pytest.mark.long
def test_a_seed_of_the_service_gives_the_same_run_twice() -> None:
    plan = Plan(seconds=2, groups=2, workload="service")
    assert run(plan, 1).hash == run(plan, 1).hash != run(plan, 2).hash
    first, second = run(plan, 3), run(plan, 3)
    assert first.operations["answered with a ticket"]
    assert (first.hash, first.operations) == (second.hash, second.operations)


def test_the_checker_of_an_archive_finds_the_entries_among_the_results() -> None:
    calls = Ledger.decline("a", b""), Ledger.enter("b", b"", False)
    results = Ledger().apply_batch(0, [call.data for call in calls])
    assert [entry.request for entry in entries_in(results, on_disk=False)] == ["b"]


def test_a_mixed_campaign_has_all_workloads() -> None:
    assert {workload_of(Plan(workload="mixed"), seed) for seed in range(20)} == {
        "registers",
        "service",
        "clients",
        "events",
        "files",
        "sql",
    }


FIRST = Entry(0, "a", 7, 2, NOW)
SECOND_ENTRY = Entry(1, "b", 8, 2, NOW + 1)


@pytest.mark.parametrize(
    ("answers", "last", "words"),
    [
        (Answers(), SECOND_ENTRY._replace(request="a"), "twice"),
        (Answers(), SECOND_ENTRY._replace(request=POISON), "effects of a skipped value"),
        (Answers(), SECOND_ENTRY._replace(time=NOW - 0.001), "goes back"),
        (Answers(), SECOND_ENTRY._replace(time=NOW + 86400), "far from all wall clocks"),
        (Answers(results=[SECOND_ENTRY._replace(place=2)]), SECOND_ENTRY, "no such entry"),
        (Answers(results=[SECOND_ENTRY._replace(time=NOW + 2)]), SECOND_ENTRY, "no such entry"),
        (Answers(asked={"a": 5}, answered={1: 6}), SECOND_ENTRY._replace(steady=1.1), "ends a lease early"),
        (Answers(refused=["b"]), SECOND_ENTRY, "was refused"),
    ],
)
def test_wrong_entries_and_answers_are_found(answers: Answers, last: Entry, words: str) -> None:
    check("shop", Answers(results=[FIRST, SECOND_ENTRY, FIRST], refused=["c"]), [FIRST, SECOND_ENTRY])
    with pytest.raises(Violation, match=words):
        check("shop", answers, [FIRST, last])


@pytest.mark.parametrize(
    ("release", "asked", "answered"), [(1, 0, 99), (4, 0, 99), (3, 0, 19), (2, 22, 29), (3, 32, 99)]
)
def test_an_entry_of_code_that_was_not_in_force_is_found(release: int, asked: float, answered: float) -> None:
    versions = [Version(1), Version(2, 10, 11), Version(3, 20, 21), Version(2, 30, 31)]
    check_releases("shop", versions, [FIRST, SECOND_ENTRY], {"b": 22}, {1: 30})
    with pytest.raises(Violation, match="not in force"):
        check_releases("shop", versions, [FIRST, SECOND_ENTRY._replace(release=release)], {"b": asked}, {1: answered})


def test_few_seeds_of_a_mixed_campaign_have_zones() -> None:
    assert [seed for seed in range(100) if workload_of(Plan(workload="mixed", groups=None), seed) == "zones"] == [
        47,
        97,
    ]


@pytest.mark.long
@pytest.mark.nightly
def test_groups_that_have_moved_serve_without_any_one_zone() -> None:
    for seed in range(13, 33):  # each change of the code may change which seeds have both
        outcome = run(Plan(workload="zones", seconds=6, groups=None, links=None, archive=True), seed)
        assert outcome.violation is None, f"seed {seed}"
        if outcome.operations["zones: moves away and back"] and outcome.operations["restores"]:
            break
    assert outcome.operations["zones: losses checked"] == 3
    assert outcome.operations["zones: moves away and back"]
    assert outcome.operations["restores"]
