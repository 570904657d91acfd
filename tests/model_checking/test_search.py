"""The guided search finds nothing in the real core, reaches each rare state, and finds the bugs that are put in on purpose."""

import re
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from model_checking import _rare_states
from model_checking._bare_cluster import BareCluster
from model_checking.adversary import Adversary, Plot, draw_tactics
from model_checking.schedules import parse, play, replay, shrink, text_of
from model_checking.search import main, search
from mutation.hunt import CAUGHT
from mutation.mutants import MUTANTS
from mutation.mutating import build, find, hunt
from sources import TOP

#: For some mutants, a shrunk schedule in which it breaks a rule. To keep a finding of the search, add its schedule here.
SCHEDULES = {
    "chunks-forgotten-with-the-row": """
        cluster nodes=5 voters=12345
        stand 4
        talk 425
        change 4 124 observers=35
        talk 425
        write 5
        change 4 4
        talk 41235
        change 4 4 observers=125    # node 5 is back, and has heard nothing
        connect 5 4
        talk 45
    """,
    "read-during-the-next-change": """
        cluster nodes=5 voters=1 alpha=3
        stand 1 above=3
        change 1 12345
        drop                        # no new voter hears of the ballot of node 1
        fetch 2 1
        fetch 3 1
        fetch 4 1
        fetch 5 1
        stand 2                     # so a lower one wins
        talk 234 instances=1
        drop
        change 2 1345
        talk 235 lose=learn         # node 5 accepts the next change, and the no-op after it
        drop
        wait 110
        tick 1
        talk 145 lose=learn instances=2     # node 1 gets both as reports. The change is chosen again
        read 1
        talk 145 lose=accept,accepted,learn
    """,
    "leader-without-a-take-over": """
        cluster nodes=4 voters=1234
        stand 4
        talk 4123
        change 4 234
        talk 423
        stand 2
        talk 24
        change 2 134
        talk 24
        talk 43
        change 4 124
        talk 4123 instances=1
        stand 3
        talk 43 shield
        fetch 1 3
        talk 31
        talk 14 shield
        talk 42
    """,
    "leader-passes-over-voters": """
        cluster nodes=6 voters=123
        stand 1 above=7
        talk 13
        change 1 1456
        talk 13
        fetch 2 1
        fetch 4 2
        stand 4
        talk 456
        change 4 12456
        talk 456
        fetch 1 4 instances=1
        fetch 1 4 instances=1
    """,
    "far-take-over-passes-over-voters": """
        cluster nodes=6 voters=123
        stand 1
        talk 123
        change 1 13456
        talk 12
        talk 145
        change 1 1346
        talk 145
        fetch 3 2
        stand 3
        talk 34 lose=learn          # the promise of node 4 does not count, but its report moves the take-over far ahead
        talk 32
        fetch 3 4
    """,
    "take-over-notice-covers-a-fetched-value": """
        cluster nodes=5 voters=12345
        stand 1
        talk 12345
        write 1
        drop                        # only node 1 has accepted the value
        stand 2
        talk 213 lose=accept
        drop
        connect 2 1
        talk 21                     # node 1 accepts it again, under the ballot of node 2
        drop
        stand 3
        talk 345 instances=1        # a rival chooses another value
        drop
        fetch 2 3 instances=1       # node 2 leads on, because this instance is below its take-over
        connect 2 1
        talk 21 lose=learn
    """,
    "wiped-node-grants-a-lease-below-its-change": """
        cluster nodes=3 voters=123
        stand 1
        talk 123
        lease 1 200
        talk 123
        wipe 3 runs_on
        change 1 123
        talk 12 instances=1         # only node 1 knows that the change is chosen
        drop
        swap 3
        fetch 3 2
        outwait 2
        outwait 3
        stand 2
        talk 23 backwards           # the old incarnation votes for the take-over before node 2 learns of the change
        swap 3
        fetch 3 2
        connect 1 3
        talk 13 lose=accept,learn,prepare
        connect 1 3
        talk 13 lose=accept,learn,prepare
    """,
}


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_schedule_that_broke_a_rule_is_harmless(name: str) -> None:
    assert replay(SCHEDULES[name]) is None


@pytest.mark.mutants
@pytest.mark.nightly
@pytest.mark.parametrize("name", SCHEDULES)
def test_each_schedule_still_catches_its_mutant(name: str, tmp_path: Path) -> None:
    mutant = replace(
        find(name), hunt=f"test model_checking/test_search.py::test_a_schedule_that_broke_a_rule_is_harmless[{name}]"
    )
    status, words = hunt(mutant, build(mutant, tmp_path))
    assert status == CAUGHT, words


@pytest.mark.parametrize("role", ["voter", "observer"])
@pytest.mark.parametrize("fate", ["chosen", "running", "refused"])
@pytest.mark.parametrize("catches_up", [False, True])
@pytest.mark.parametrize("leads_on", [False, True])
def test_a_node_that_leaves_and_returns_gets_its_call_taken_once(
    role: str, fate: str, catches_up: bool, leads_on: bool
) -> None:
    """Rule 6. Node 3 forwards a call again after the leader has removed it, and has given it another row.

    A call may still be open when its node has caught up. So no check of the node's watermark could tell the copy from a new call.
    """
    back = "123 observers=4" if role == "voter" else "12 observers=34"
    cluster = play(parse(f"""
        cluster nodes=4 voters={back.split()[0]} window=1 small_queue
        stand 1
        talk 1234
        {"write 1" if fate == "refused" else ""}
        {"write 1" if fate == "refused" else ""}      # this one fills the queue
        {"request 3" if fate == "running" else "write 3"}
        talk 31 lose=accept,refusal
        talk 12
        change 1 12
        talk 12
        change 1 12 observers=4
        talk 12
        change 1 {back}
        talk 12
        drop
        {"fetch 3 1" if catches_up else ""}
        {"" if leads_on else "resign 1"}
        connect 3 1
        talk 31 frames=1
        repeat 3 refusal
        talk 13
        propose_write_set 1
        talk 123
        stand 2 above=5
        talk 123
        propose_write_set 2
        talk 123
    """))  # fmt: skip
    assert cluster.violation is None
    assert cluster.nodes[2].chosen == cluster.chosen > 5


@pytest.mark.parametrize(
    "before",
    [
        "write 3; talk 123; wipe 3; change 1 123; talk 12; fetch 3 1",  # a new incarnation begins with the number 1 again
        "stand 2; talk 12 lose=promise; drop; write 3; talk 13; stand 1 above=5; talk 123",  # its old ballot refuses the call
    ],
)
def test_a_leader_takes_no_new_call_for_an_old_one(before: str) -> None:
    schedule = f"cluster; stand 1; talk 123; {before}; connect 1 3; talk 123; write 3; talk 123"
    assert play(parse(schedule.replace(";", "\n"))).nodes[2].forwarded_to is None


@pytest.mark.parametrize("cluster", ["cluster", "cluster named"])
def test_an_old_incarnation_runs_on_and_votes_until_it_is_replaced(cluster: str) -> None:
    def after(moves: str) -> BareCluster:
        played = play(parse(f"{cluster}; stand 1; talk 123; wipe 3 runs_on; {moves}".replace(";", "\n")))
        assert played.violation is None
        return played

    assert after("write 1; talk 13").chosen == 1
    assert after("swap 3; write 1; talk 13").chosen == 2
    assert after("swap 3; crash 3; stand 3; talk 23").nodes[2].established
    replaced = "change 1 123; talk 12; fetch 3 1; connect 1 3; talk 123"
    chosen = after(replaced).chosen
    assert after(f"{replaced}; write 1; talk 13").chosen == chosen + 1
    assert after(f"{replaced}; swap 3; write 1; talk 13").chosen == chosen


def test_a_late_change_may_name_an_incarnation_that_was_lost_two_disks_ago() -> None:
    """The promise of that incarnation still counts. The checker must not take it for a new one, which has promised nothing."""
    schedule = """
        cluster nodes=4 voters=123
        stand 1
        talk 13                     # node 1 wins with the promise of node 3
        talk 12
        change 1 1234
        wipe 3
        wipe 3
        talk 12
    """
    cluster = play(parse(schedule))
    assert cluster.violation is None
    assert cluster.nodes[0].voters == "1234"


def test_frames_can_arrive_in_the_reverse_order() -> None:
    schedule = "cluster\nstand 1\ntalk 123\nwrite 1\nwrite 1\ntalk 12 frames=1"
    votes = [play(parse(schedule + order)).nodes[1].open_votes for order in ("", " backwards")]
    assert [[instance for instance, _, _ in each] for each in votes] == [[1], [2]]


# ---- the search ----


def test_the_same_seed_gives_the_same_runs() -> None:
    first, again, other = (search(seed, runs=200) for seed in (1, 1, 2))
    assert first.violation is None
    assert (first.steps, first.rare_states) == (again.steps, again.rare_states)
    assert first.steps != other.steps


@pytest.mark.long
def test_the_search_reaches_each_rare_state_and_finds_nothing() -> None:
    # The rarest states need rival leaders, and a search of all subjects may give those few rounds.
    mixed, rivals = search(1, runs=100_000), search(1, runs=8000, plot=Plot("rivals"))
    for result in mixed, rivals:
        assert result.violation is None, f"{result.violation}, after:\n{text_of(result.schedule)}"
    missed = {*mixed.missed} & {*rivals.missed}
    assert not missed, "if the adversary still reaches them in some minutes, take another seed"


def test_a_search_that_misses_a_rare_state_fails(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seed", "1", "--runs", "3"]) == 0
    assert main(["--seed", "1", "--runs", "3", "--rare-states"]) == 1
    assert "NOT TESTED: no run has reached the state 'rule 8: " in capsys.readouterr().out


def test_each_rule_of_the_replica_has_a_rare_state() -> None:
    """The other rules of the page concern the log, the bootstrap and the connections. Their faults are counted instead."""
    parts = re.split(r"^## (\d+)\. ", (TOP / "docs/internals/rules.md").read_text(), flags=re.MULTILINE)
    of_replica = re.compile(
        r"`(_core|native/protocol/_(acceptor|election|proposer|learner|leadership|replica|membership))\.pyx"
    )
    rules = {number for number, text in zip(parts[1::2], parts[2::2], strict=True) if of_replica.search(text)}
    counted = {name.split()[1].rstrip(":") for name in _rare_states.NAMES}
    assert rules - counted == {"32"}, "no cluster reaches the counters of rule 32"


# ---- schedules ----


def test_the_text_of_a_schedule_plays_the_same_moves() -> None:
    dice = Random(1)
    for _ in range(60):
        tactics = draw_tactics(dice)
        adversary = Adversary([tactics.cluster], tactics, dice)
        for _ in range(20):
            adversary.episode()
        adversary.endgame()
        again = play(parse(text_of(adversary.schedule)))
        assert (again.steps, again.chosen) == (adversary.cluster.steps, adversary.cluster.chosen)


def test_a_failure_shrinks_to_the_moves_and_options_that_it_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    class Fake:
        def __init__(self, schedule: list[object]) -> None:
            text = text_of(schedule)
            self.violation = (
                "another one" if "wipe" not in text else "lost (node 1, instance 2)" if "keep=2" in text else None
            )

    monkeypatch.setattr("model_checking.schedules.play", Fake)
    long = parse("cluster nodes=3 far\nstand 1\ncrash 2 keep=2\ntalk 12 shield\nwipe 3\ndrop\ndrop")
    assert text_of(shrink(long)) == "cluster nodes=3\ncrash 2 keep=2\nwipe 3"


def test_the_command_replays_a_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (file := tmp_path / "schedule.txt").write_text(SCHEDULES["leader-passes-over-voters"])
    assert main(["--replay", str(file)]) == 0
    assert capsys.readouterr().out == "7 instances are chosen; no rule is broken\n"


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "begins with a line such as"),
        ("stand 1", "begins with a line such as"),
        ("cluster\nsit 1", "'sit 1'"),
        ("cluster\nstand 7", "no node 7"),
        ("cluster\ntalk 12 lose=nothing", "'talk 12 lose=nothing'"),
        ("cluster\nchange 1 129", "no node 9"),
        ("cluster nodes=3 voters=14", "no node 4"),
        ("cluster alpha=0", "alpha"),
        ("cluster 5 12345", "'cluster 5 12345'"),
        ("cluster named=false", "'cluster named=false'"),
        ("cluster\ntalk 12 frames", "'talk 12 frames'"),
        ("cluster\ntransfer 1 9", "no node 9"),
        ("cluster\n__init__", "__init__"),
    ],
)
def test_a_wrong_schedule_is_refused(text: str, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        replay(text)


# ---- mutants ----

#: The rules of the mutants that concern no replica, or break neither agreement nor reads.
OTHER_SUBJECTS = {"liveness", "repair", "9", "22", "29", "30", "31", "32", "78"}
#: The other mutants of the core that the search does not find, by the reason. Their own hunts catch them.
REASONS = {
    "it may take more than 100,000 runs": (
        "far-take-over-passes-over-voters", "lease-granted-without-a-promise", "receipt-of-another-origin",
        "votes-by-a-table-from-the-future", "question-of-who-is-not-in-force", "question-of-the-new-voters-alone",
        "shares-of-a-rival-are-forgotten", "share-before-the-next-take-over", "share-of-an-earlier-run", "share-without-a-lease",
        "share-during-a-change", "waiting-value-is-chosen-by-a-newer-table", "share-outlives-a-change-of-length",
    ),
    "the generated scopes find it, because they count the answers that confirm a read": (
        "read-confirmed-by-old-voters-alone", "read-confirmed-without-a-vote", "read-of-before-confirmed-by-who-votes-now",
    ),
    "no stale read is known to follow from it alone, so the scopes ask-* or a test check the condition itself": (
        "question-before-the-take-over", "question-confirms-a-deposed-leader", "question-of-the-old-voters-alone",
        "question-without-a-ballot", "question-without-a-vote",
    ),
    "it costs only progress or memory": (
        "a-group-falls-idle-before-its-change-is-in-force", "leaver-gone-before-its-change-is-in-force",
        "list-of-requests-loses-its-tail", "nameless-voter", "reads-not-asked-again", "requests-without-a-limit",
        "table-without-a-watermark", "wait-for-priority-restarts-under-load", "lease-waits-in-the-engine",
    ),
    "it needs input that no bare core gives: a forged frame, a corrupt log, the engine, or a recovered cluster": (
        "bypassing-request-given-twice", "change-without-a-row-is-not-told", "forward-brings-a-write-set",
        "log-begins-above-the-watermark", "read-confirmed-under-another-ballot", "recovered-versions-begin-anew",
        "second-value-under-one-ballot", "vote-restored-below-the-watermark",
    ),
}  # fmt: skip
NOT_FOUND = {name for names in REASONS.values() for name in names}
SEARCHED = [
    mutant.name
    for mutant in MUTANTS
    if mutant.file.startswith(("_core.pyx", "native/protocol/")) and "_bootstrap" not in mutant.file
    if mutant.label not in OTHER_SUBJECTS and mutant.name not in NOT_FOUND and mutant.hunt != "search"
]


def test_each_mutant_that_the_search_misses_exists() -> None:
    assert all(map(find, NOT_FOUND))


@pytest.mark.mutants
@pytest.mark.nightly
@pytest.mark.parametrize("name", SEARCHED)
def test_the_search_finds_the_mutant(name: str, tmp_path: Path) -> None:
    mutant = replace(find(name), hunt="search", seeds=2)
    status, words = hunt(mutant, build(mutant, tmp_path))
    assert status == CAUGHT, words
