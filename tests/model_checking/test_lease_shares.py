"""Shared leases on bare cores (rule 96). The checks of the bare cluster look at each holder after each step."""

import pytest

from model_checking._bare_cluster import BareCluster
from model_checking.adversary import Plot
from model_checking.schedules import parse, play, text_of
from model_checking.search import search

#: Node 1 leads, and all voters grant it a shared lease of 500 ms.
LEASE = "stand 1; talk 12345; lease 1 500 shared; talk 12345; connect 1 2345; talk 12345 lose=ask_share"
#: The voters ask for shares, and node 1 has not answered yet.
ASK = "wait 30; connect 1 2345; talk 12345"
SHARE = f"{ASK}; wait 1; talk 12345"
THREE = f"cluster nodes=5 voters=123; {LEASE}"  # the nodes 4 and 5 observe
FIVE = f"cluster nodes=5 voters=12345; {LEASE}"
#: Node 1 has a high ballot, and adds voters that do not hear of it.
SPLIT = "stand 1 above=5; talk 12; lease 1 500 shared; talk 12; wait 1; change 1 12345; talk 12 lose=prepare; drop"
SPLIT += "; fetch 3 1; fetch 4 1; fetch 5 1"

#: For each mutant, a schedule in which it lets a holder miss a value.
SCHEDULES = {
    "new-leader-waits-for-no-holder": f"{THREE}; {SHARE}; crash 1; stand 1; talk 12",
    "second-ballot-waits-for-no-holder": f"{THREE}; {SHARE}; write 1; talk 123; wait 510; {SHARE}; crash 2; outwait 2; {SHARE}"
    "; transfer 1 2; talk 123; wait 510; connect 2 13; talk 123; wait 30; connect 2 13; talk 123; wait 1; talk 123"
    "; transfer 2 1; talk 12",
    "take-over-counts-from-an-old-reading": f"{THREE}; pause 2; wait 400; {SHARE}; transfer 1 2; talk 12; resume 2; wait 150"
    "; connect 2 1",
    # Node 3 wins with a lower ballot, and gives node 5 a share just before its lease ends. Then node 1 gets its promises.
    "shares-of-a-rival-are-forgotten": f"cluster nodes=5 voters=12; {SPLIT}; stand 3; talk 345; stall 4; wait 1; connect 3 4"
    "; wait 510; connect 3 45; talk 345; crash 4; wait 400; connect 3 5; talk 35 lose=reply; wait 1; talk 35; drop; wait 110"
    "; connect 1 24; talk 124 lose=learn; tick 1; talk 124 lose=learn",
    # Node 1 gets the take-over of node 3 as a report. Until its own is chosen again, the log names node 3.
    "share-before-the-next-take-over": f"cluster nodes=5 voters=12; {SPLIT}; stand 3; talk 345 lose=accepted; drop; wait 110"
    "; connect 1 2345; talk 12345 lose=prepare; wait 1; tick 1; talk 1245 lose=accept; "
    + "".join(f"repeat {node} accept age=2; " for node in "2345")
    + "talk 12345 lose=accept,learn; fetch 3 1; crash 1; stand 1; talk 1245",
    "share-outlives-its-ballot": f"{THREE}; {SHARE}; transfer 1 2; talk 123 lose=heartbeat",
    "share-outlives-a-change-of-voters": f"{THREE}; {SHARE}; change 1 12; talk 123 instances=1; talk 123 instances=1; talk 12",
    "share-outlives-a-change-of-length": f"{THREE}; {SHARE}; transfer 1 2; talk 12; wait 1; connect 2 1; wait 510; connect 2 1"
    "; talk 12; lease 2 2000 shared; talk 12; fetch 3 2; write 2; talk 12",
    "holder-accepts-a-change-of-voters": f"{THREE}; {SHARE}; change 1 12; write 1; talk 123 instances=2 backwards; drop"
    "; write 1; connect 1 2; talk 12",
    "holder-accepts-a-change-of-length": f"{THREE}; {SHARE}; lease 1 0; talk 123 instances=1; write 1; talk 12",
    "share-below-its-index": f"{THREE}; {ASK}; write 1; talk 12; drop; wait 1; talk 13 lose=learn",
    "share-without-a-vote": f"{FIVE}; {ASK}; change 1 1345 observers=2; talk 12345; wait 1; connect 1 2345; talk 12345"
    "; write 1; talk 1345",
    "waiting-value-is-chosen-by-a-newer-table": "cluster nodes=5 voters=123; stand 1; talk 13; change 1 145; talk 12; drop"
    "; connect 1 2345; talk 12345; resign 1; stand 1 above=11; talk 15; lease 1 2000 shared; change 1 345"
    "; talk 12345 lose=learn shield; wait 30; fetch 3 4; connect 4 35; talk 435; connect 4 3; change 4 235; talk 43; outwait 3"
    "; stand 3; talk 35; fetch 2 3; tell 4 2",
    "share-ignores-accepted-values": f"{THREE}; {SHARE}; write 1; talk 123",
    "share-without-a-margin-for-clocks": f"cluster nodes=5 voters=123 slow_clocks=3; {LEASE}; {SHARE}; write 1; talk 12"
    "; near_end 3; connect 1 2",
    "share-counts-from-the-answer": f"{THREE}; {ASK}; wait 1; wait 400; talk 123; wait 150; write 1; talk 12",
    "share-of-an-earlier-run": f"{THREE}; {SHARE}; crash 3 boot_ms=600; fetch 3 1; connect 1 3; talk 13 lose=ask_share"
    "; repeat 3 share; write 1; talk 12",
    "share-is-kept-when-given-back": f"{THREE}; {SHARE}; resign 3; talk 13; write 1; talk 12",
    "given-back-share-returns": f"{THREE}; {ASK}; wait 1; resign 3; talk 13; write 1; talk 12",
    "late-frame-gives-a-share-back": f"{THREE}; {SHARE}; resign 3; talk 13; {SHARE}; repeat 1 ask_share age=3; write 1; talk 12",
    "share-without-a-lease": f"{FIVE}; wait 510; stand 2; talk 245; wait 1; connect 2 4; wait 510; connect 2 45; talk 245; drop"
    "; connect 1 3; talk 13; wait 1; talk 13",
    "share-by-an-old-reading": f"{THREE}; pause 1; wait 150; {SHARE}; resume 1; talk 123; write 1; talk 12"
    "; near_end 3; connect 1 2",
    "share-during-a-change": f"{THREE}; {ASK}; change 1 12; talk 12 instances=1; wait 1; talk 123 instances=1; talk 12",
}  # fmt: skip


def played(moves: str) -> BareCluster:
    cluster = play(parse(moves.replace(";", "\n")))
    assert cluster.violation is None
    return cluster


def holders(moves: str) -> str:
    cluster = played(moves)
    return "".join(str(node.id) for node in cluster.nodes if cluster.holds_share(node))


def newly_chosen(before: str, moves: str) -> int:
    return played(f"{before}; {moves}").chosen - played(before).chosen


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_schedule_that_misleads_a_holder_is_harmless(name: str) -> None:
    played(SCHEDULES[name])


def test_only_voters_get_shares_and_only_of_a_shared_lease() -> None:
    assert holders(f"{THREE}; {SHARE}") == "23"
    assert holders(f"{FIVE}; {SHARE}") == "2345"
    assert holders(f"{THREE.replace(' shared', '')}; {SHARE}") == ""


def test_a_share_lasts_through_writes_and_returns_after_a_change() -> None:
    assert holders(f"{THREE}; {SHARE}; write 1; talk 123; write 2; talk 123") == "23"
    changed = f"{THREE}; {SHARE}; change 1 1234; talk 12345; connect 1 2345; talk 12345 lose=ask_share"
    assert holders(changed) == ""
    assert holders(f"{changed}; {SHARE}") == "234"


def test_a_dead_holder_stalls_writes_for_one_lease() -> None:
    stalled = f"{THREE}; {SHARE}; write 1; talk 12"
    assert newly_chosen(stalled, "wait 495; connect 1 2") == 0
    assert newly_chosen(stalled, "wait 501; connect 1 2; write 1; talk 12") == 2


def test_a_holder_gets_a_lost_accept_again() -> None:
    assert newly_chosen(f"{THREE}; {SHARE}; write 1; talk 12; drop", "wait 150; tick 1; talk 123") == 1


@pytest.mark.parametrize(("trouble", "lost"), [("stall 3", ""), ("wait 0", " lose=accept")], ids=["disk", "link"])
def test_a_holder_that_cannot_vote_does_not_renew_its_share(trouble: str, lost: str) -> None:
    beat = f"wait 50; connect 1 23; talk 123{lost}"
    stalled = f"{THREE}; {SHARE}; {trouble}; write 1; talk 12"
    assert newly_chosen(stalled, "; ".join([beat] * 9)) == 0
    assert newly_chosen(stalled, "; ".join([beat] * 10)) == 1


def test_a_voter_whose_disk_hangs_gets_no_share_until_it_works_again() -> None:
    hangs = f"{THREE}; {SHARE}; stall 3; write 1; talk 123; {SHARE}; wait 510; {SHARE}; {SHARE}; {SHARE}"
    assert holders(hangs) == "2"
    assert holders(f"{hangs}; sync 3; {SHARE}") == "23"


def test_a_voter_that_stops_gives_its_share_back() -> None:
    assert newly_chosen(f"{THREE}; {SHARE}; resign 3; talk 13", "write 1; talk 12") == 1


def test_a_hand_over_waits_for_no_lease_if_all_voters_answer() -> None:
    assert played(f"{THREE}; {SHARE}; transfer 1 2; talk 123").nodes[1].established


def test_the_death_of_the_leader_costs_no_second_lease() -> None:
    assert played(f"{THREE}; {SHARE}; outwait 2; outwait 3; stand 2; talk 23").nodes[1].established


@pytest.mark.slow
def test_the_search_reaches_the_states_of_shares_and_finds_nothing() -> None:
    result = search(1, runs=1500, plot=Plot("shares"))
    assert result.violation is None, f"{result.violation}, after:\n{text_of(result.schedule)}"
    assert not [name for name in result.missed if name.startswith("rule 96")]


@pytest.mark.slow
def test_the_search_reads_between_two_ballots_of_one_round() -> None:
    result = search(1, runs=1500, plot=Plot("reads"))
    assert result.violation is None, f"{result.violation}, after:\n{text_of(result.schedule)}"
    counts = [count for name, count in result.rare_states.items() if "two ballots of one round" in name]
    assert len(counts) == 2
    assert min(counts) >= 20
