"""The mutants of flow control, and of the timers that follow it."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["FLOW"]

FLOW: Final[tuple[Mutant, ...]] = (
    Mutant(
        "accept-repeated-on-its-way",
        "liveness: an Accept is repeated while it is on its way",
        "native/protocol/_proposer.pyx:_overdue",
        "link_sending(link_to(r, i), s.sent)",
        "False",
        hunt="test native/protocol/test_slow_frames.py::test_the_timer_of_an_accept_begins_with_its_arrival_and_doubles",
    ),
    Mutant(
        "chunk-repeated-on-its-way",
        "liveness: a chunk is forwarded again while the leader sends it",
        "native/protocol/_proposer.pyx:_forward_lost",
        "link.backlog_at < r.forward_at",
        "True",
        hunt="test native/protocol/test_slow_frames.py::"
        "test_a_chunk_is_not_forwarded_again_while_it_travels_to_the_leader_or_back",
    ),
    Mutant(
        "slowest-sets-the-pace",
        "liveness: the leader waits for the link of each member",
        "native/protocol/_proposer.pyx:_of_quorum",
        "is_quorum(&r.members, r.next_instance, mask)",
        "mask == r.members.present",
        hunt="test native/protocol/test_slow_frames.py::test_the_quorum_sets_the_pace_and_the_rest_is_not_executed",
    ),
    Mutant(
        "overtaken-value-fetched",
        "liveness: a node fetches a value whose Accept is arriving",
        "native/protocol/_learner.pyx:learner_ask",
        " or _awaits_accept(r)",
        "",
        hunt="test native/protocol/test_slow_frames.py::test_a_notice_that_overtakes_an_accept_triggers_no_fetch",
    ),
    Mutant(
        "kept-under-any-ballot",
        "5: a notice makes a node apply a value that it has kept from an earlier leader",
        "native/protocol/_learner.pyx:_is_buffered",
        " and ballot_compare(&s.report_ballot, ballot) == 0",
        "",
        hunt="test native/protocol/test_slow_frames.py::test_a_kept_value_gets_no_vote_and_needs_a_notice_of_its_ballot",
    ),
    Mutant(
        "reports-asked-for-again",
        "liveness: a candidate asks again for reports that are arriving",
        "native/protocol/_election.pyx:_prepare_again",
        "arriving(r, i, LANE_DATA, r.reports_at)",
        "False",
        hunt="test native/protocol/test_slow_frames.py::test_a_candidate_waits_for_arriving_reports_and_grants_no_prevote",
    ),
    Mutant(
        "data-delays-elections-for-ever",
        "liveness: a leader with a dying link keeps its place",
        "native/protocol/_replica.pyx:contact_within",
        "overdue < DELAY_MAX_NS",
        "True",
        hunt="test native/protocol/test_slow_frames.py::test_distance_and_arriving_data_delay_an_election_for_a_limited_time",
    ),
    Mutant(
        "window-never-shrinks",
        "liveness: the queue in the network stays long after a link has become thin",
        "native/network/_flow_control.pyx:flow_receipt",
        "link.window * 7 // 8",
        "link.window",
        hunt="test native/network/test_outqueue_and_pieces.py::test_the_window_follows_a_route_that_changes_under_load",
    ),
    Mutant(
        "queue-counts-as-distance",
        "liveness: a queue makes the timeouts longer",
        "native/network/_flow_control.pyx:_measure",
        "unqueued and not receipt.busy",
        "unqueued",
        hunt="test native/network/test_outqueue_and_pieces.py::test_the_window_fills_a_link_and_keeps_its_queue_short",
    ),
    Mutant(
        "bulk-starves",
        "liveness: new values keep checkpoints from a link",
        "native/network/_outqueue.pyx:out_fill",
        "q.bulk_credit > 0",
        "False",
        hunt="test native/network/test_outqueue_and_pieces.py::test_bulk_gets_a_quarter_and_both_ends_see_old_frames_arrive",
    ),
    Mutant(
        "waiting-data-not-announced",
        "liveness: a heartbeat overtakes data of which the peer knows nothing",
        "native/network/_outqueue.pyx:out_push",
        "probe_if_due(q, now)",
        "pass",
        hunt="test native/network/test_outqueue_and_pieces.py::test_the_peer_knows_of_waiting_data_before_a_frame_overtakes_it",
    ),
)
