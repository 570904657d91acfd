"""Mutants of shared leases (rule 96). model_checking/test_lease_shares.py has a short schedule for each."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["LEASE_SHARES"]

_SHARES: Final = "native/protocol/_lease_shares.pyx"
_TEST: Final = "test model_checking/test_lease_shares.py::test_"


def _unsafe(name: str, what: str, place: str, old: str, new: str) -> Mutant:
    place = place if ":" in place else f"{_SHARES}:{place}"
    return Mutant(
        name, f"96: {what}", place, old, new, hunt=f"{_TEST}a_schedule_that_misleads_a_holder_is_harmless[{name}]"
    )


LEASE_SHARES: Final[tuple[Mutant, ...]] = (
    Mutant(
        "leader-waits-for-no-holder",
        "96: a quorum is enough, although a voter has a share",
        f"{_SHARES}:shares_give",
        "    r.holders[index].since = r.now\n",
        "",
        hunt="leases",
    ),
    _unsafe("new-leader-waits-for-no-holder", "a new ballot waits only for its own holders", "shares_wait",
            "since = max(since, r.inherited_at)", "pass"),
    _unsafe("second-ballot-waits-for-no-holder", "a node that is elected again counts from its first election",
            "native/protocol/_leadership.pyx:leadership_begin", "    r.quorum_at = r.now\n", ""),
    _unsafe("shares-of-a-rival-are-forgotten", "the promises of new voters do not begin the wait again",
            "native/protocol/_election.pyx:election_extend", "    r.quorum_at = r.now\n", ""),
    _unsafe("take-over-counts-from-an-old-reading", "the wait of a new ballot counts from the clock reading before its election",
            "shares_wait", "        r.inherited_at = r.now\n", "        r.inherited_at = r.quorum_at\n"),
    _unsafe("share-outlives-its-ballot", "a holder keeps its share when it promises a higher ballot", "shares_lease",
            "ballot_compare(&r.share_ballot, &r.promised) != 0 or ", ""),
    _unsafe("share-outlives-a-change-of-voters", "a holder uses its old share after a change of the members", "shares_lease",
            "max(r.members.as_of, r.members.leader_as_of)", "r.members.leader_as_of"),
    _unsafe("share-outlives-a-change-of-length", "a holder uses its old share with a new length", "shares_lease",
            "max(r.members.as_of, r.members.leader_as_of)", "max(r.members.as_of, 1)"),
    _unsafe("holder-accepts-a-change-of-voters", "a holder keeps its share when it accepts a change of the members",
            "shares_lease", "in (VALUE_CHANGE, VALUE_LEADER)", "== VALUE_LEADER"),
    _unsafe("holder-accepts-a-change-of-length", "a holder keeps its share when it accepts another lease", "shares_lease",
            "in (VALUE_CHANGE, VALUE_LEADER)", "== VALUE_CHANGE"),
    _unsafe("share-below-its-index", "a holder reads before its watermark has reached the index of its share", "shares_lease",
            "if r.chosen < r.share_index:", "if False:"),
    _unsafe("share-without-a-vote", "a node uses a share although it has lost its vote since it asked", "shares_lease",
            "if not votes(r):", "if False:"),
    _unsafe("waiting-value-is-chosen-by-a-newer-table", "a leader goes on although it no longer knows the voters", "shares_wait",
            "if not votes(r):", "if False:"),
    _unsafe("share-ignores-accepted-values", "the need of a holder is only its watermark", "shares_lease",
            "    return r.share_from +", "    need[0] = r.chosen\n    return r.share_from +"),
    _unsafe("share-without-a-margin-for-clocks", "a holder uses the whole length of its share", "shares_lease",
            " - (lease >> DRIFT_SHIFT)", ""),
    _unsafe("share-counts-from-the-answer", "a share begins when it arrives", "shares_take",
            "= <int64_t>body.request.token, frame", "= r.now, frame"),
    _unsafe("share-of-an-earlier-run", "after a restart, a voter takes the answer to an old request", "shares_take",
            " and body.request.restart_count == r.restart_count", ""),
    _unsafe("share-is-kept-when-given-back", "a voter uses the share that it has given back", "shares_give_back",
            "        r.share_from, r.share_index = r.share_asked, 0\n", ""),
    _unsafe("given-back-share-returns", "a voter takes a late answer to a request from before it gave its share back",
            "shares_give_back", "r.share_from, r.share_index = r.share_asked, 0", "r.share_index = 0"),
    _unsafe("late-frame-gives-a-share-back", "a leader forgets a holder because of an old frame", "shares_asked",
            " or not _is_later(&body.request, &holder.request)", ""),
    _unsafe("share-without-a-lease", "a leader that may be deposed gives shares", "shares_due",
            " and r.now < leadership_lease(r)", " and r.role == ROLE_LEADER"),
    _unsafe("share-by-an-old-reading", "a leader gives a share by the clock reading from before the request", "shares_due",
            "r.now > r.holders[i].arrived and ", ""),
    _unsafe("share-during-a-change", "a leader gives shares while a change of the voters is pending", "shares_due",
            " and r.chosen >= membership_settled(r)", ""),
    _unsafe("share-before-the-next-take-over", "a leader gives shares while the log names another leader", "shares_due",
            " and r.chosen > r.takeover_end", ""),
    Mutant("voter-that-lags-renews-its-share", "liveness: a holder that gets no Accept stalls all writes for good",
           f"{_SHARES}:shares_due", " and r.known[i] >= r.holders[i].end", "",
           hunt=f"{_TEST}a_holder_that_cannot_vote_does_not_renew_its_share"),
    Mutant("hung-disk-asks-for-shares", "liveness: a voter whose disk hangs stalls each write for a lease",
           f"{_SHARES}:shares_ask", " and r.durable >= r.share_record", "",
           hunt=f"{_TEST}a_voter_whose_disk_hangs_gets_no_share_until_it_works_again"),
    Mutant("open-instance-is-hidden-from-queries", "96: a query at a holder ignores the values that its node has only accepted",
           "native/engine/_effects.pyx:tell_lease", "until if need == g.replica.chosen else 0", "until", hunt="leases"),
)  # fmt: skip
