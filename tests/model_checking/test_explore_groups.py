"""The scopes with two groups on one log, and those of the votes. The lists of mutants have the bugs that they must find."""

from contextlib import closing
from dataclasses import replace

import pytest

from marks import long_cases
from model_checking import explore_votes
from model_checking.explore import OF_NODES, main
from model_checking.explore_groups import CI, FAULT_WINDOW_NS, SCOPES, WRITTEN, Cluster, Scope, explore

pytestmark = pytest.mark.slow


@pytest.mark.long
@pytest.mark.parametrize(
    "scope", [pytest.param(scope, marks=[] if scope is CI[0] else [pytest.mark.long], id=scope.name) for scope in CI]
)
def test_no_fault_breaks_a_rule(scope: Scope) -> None:
    result = explore(scope)
    assert result.complete, (result.violation, result.schedule)
    assert result.runs > 200
    assert result.torn > 0


@pytest.mark.parametrize(
    "scope",
    [*explore_votes.SMALL, *long_cases(*explore_votes.LONG)],
    ids=lambda scope: scope.name,
)
def test_no_story_breaks_a_vote(scope: explore_votes.Scope) -> None:
    result = explore(scope)
    assert result.complete, (result.violation, result.schedule)
    assert result.runs > (20 if scope.faults else 5)


@pytest.mark.parametrize(
    ("name", "values", "leaders", "oldest"),
    [
        ("groups-write", [1, 1], [1, 1], 1),
        ("groups-swap", [1, 1], [2, 1], 1),
        ("groups-make", [1, 1], [1, 2], 1),
        ("groups-drop", [1, 0], [1, 0], 1),
        ("groups-prune", [0, 1], [1, 2], 2),
    ],
)
def test_the_work_of_a_scenario_is_done_while_faults_happen(
    name: str, values: list[int], leaders: list[int], oldest: int
) -> None:
    """Otherwise, a scope would disturb only an idle cluster, and pass."""
    cluster = Cluster(direct=SCOPES[name].direct)
    with closing(cluster.world) as world:
        SCOPES[name].scenario(cluster)
        before = [len(cluster.values[3, group]) for group in (0, 1)]
        assert {handle.log_span()[0] for handle in cluster.handles.values()} == {1}
        world.record()
        world.run(world.now + FAULT_WINDOW_NS)
        assert [len(cluster.values[3, group]) - before[group] for group in (0, 1)] == values
        assert [cluster.leader(0), cluster.leader(1)] == leaders
        assert {handle.log_span()[0] for handle in cluster.handles.values()} == {oldest}
        if name == "groups-write":  # the leader has one write with two records
            assert [entry[6] for entry in world.timeline() if entry[2:4] == (WRITTEN, 0)] == [2]


def test_command_prints_the_fault_behind_a_violation(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def wrong_checkpoint(cluster: Cluster) -> None:
        CI[0].scenario(cluster)
        cluster.checkpoints[1] = 0, 1  # after a restart, the first value is applied twice

    monkeypatch.setitem(OF_NODES, "wrong", replace(CI[0], scenario=wrong_checkpoint))
    assert main(["wrong"]) == 1
    printed = capsys.readouterr().out
    assert "group 1 has lost, changed or repeated an applied value" in printed
    assert "2. at 0 ns, node 1 " in printed


def test_command_lists_the_scopes_and_says_when_it_gave_up(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--list"]) == main(["groups-twice", "--max-states", "3"]) == 0
    printed = capsys.readouterr().out
    assert all(f"  {name} " in printed for name in OF_NODES)
    assert "groups-twice: not complete, 3 runs" in printed
