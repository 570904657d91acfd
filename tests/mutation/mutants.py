"""The list of mutants. A mutant is a bug put in on purpose, as an exact replacement in the sources.

Real systems had many of these bugs. If no test catches a mutant, some behaviour is not tested. ``mutating`` builds the
mutants.
"""

from typing import Final

from mutation.mutant import Mutant
from mutation.mutants_agreed import AGREED
from mutation.mutants_archive import ARCHIVE
from mutation.mutants_backfills import BACKFILLS
from mutation.mutants_background import BACKGROUND
from mutation.mutants_campaign import CAMPAIGN
from mutation.mutants_clients import CLIENTS
from mutation.mutants_contexts import CONTEXTS
from mutation.mutants_copies import COPIES
from mutation.mutants_deployments import DEPLOYMENTS
from mutation.mutants_dict import DICT
from mutation.mutants_disk import DISK
from mutation.mutants_drops import DROPS
from mutation.mutants_eligibility import ELIGIBILITY
from mutation.mutants_events import EVENTS
from mutation.mutants_expiring_rows import EXPIRING_ROWS
from mutation.mutants_expiry import EXPIRY
from mutation.mutants_explored_write_sets import EXPLORED_WRITE_SETS
from mutation.mutants_flow import FLOW
from mutation.mutants_groups import GROUPS
from mutation.mutants_invariants import INVARIANTS
from mutation.mutants_leadership import LEADERSHIP
from mutation.mutants_lease_shares import LEASE_SHARES
from mutation.mutants_local_reads import LOCAL_READS
from mutation.mutants_lock import LOCK
from mutation.mutants_marks import MARKS
from mutation.mutants_members import MEMBERS
from mutation.mutants_moves import MOVES
from mutation.mutants_order import ORDER
from mutation.mutants_overload import OVERLOAD
from mutation.mutants_pages import PAGES
from mutation.mutants_purges import PURGES
from mutation.mutants_queue import QUEUE
from mutation.mutants_reads import READING
from mutation.mutants_requests import REQUESTS
from mutation.mutants_running import RUNNING
from mutation.mutants_schema import SCHEMA
from mutation.mutants_searched import SEARCH
from mutation.mutants_seeds import SEEDS
from mutation.mutants_segments import SEGMENTS
from mutation.mutants_skips import SKIPS
from mutation.mutants_state import STATE
from mutation.mutants_tables import TABLES
from mutation.mutants_tls import TLS
from mutation.mutants_vfs import VFS
from mutation.mutants_watches import WATCHES

__all__ = ["FIRST_OF_EACH_RULE", "MUTANTS", "Mutant"]

MUTANTS: Final[tuple[Mutant, ...]] = (
    # -- rules 1 and 2: records must be durable before a node sends frames or counts votes that depend on them
    Mutant(
        "promise-before-durable",
        "1: a promise is sent before its record is durable",
        "native/protocol/_acceptor.pyx:acceptor_prepare",
        "frame_begin(r, FRAME_PROMISE, bit(index), r.logged, sizeof(Promise))",
        "frame_begin(r, FRAME_PROMISE, bit(index), 0, sizeof(Promise))",
    ),
    Mutant(
        "reply-before-durable",
        "1: an acceptance is answered before its record is durable",
        "native/protocol/_acceptor.pyx:acceptor_accept",
        "frame_begin(r, FRAME_ACCEPTED, bit(index), s.record, sizeof(Accepted))",
        "frame_begin(r, FRAME_ACCEPTED, bit(index), 0, sizeof(Accepted))",
    ),
    Mutant(
        "own-vote-before-durable",
        "1: the leader counts its own acceptance before it is durable",
        "native/protocol/_proposer.pyx:_propose",
        "    s.rounds = 1\n",
        "    s.acks = bit(r.self)\n    s.rounds = 1\n",
        hunt="explore leader",
    ),
    Mutant(
        "prepare-before-durable",
        "1: a Prepare is sent before its ballot is durable",
        "native/protocol/_election.pyx:_send_prepare",
        "electors(r) & ~r.promises & ~reporting, r.promise_record, sizeof(Prepare))",
        "electors(r) & ~r.promises & ~reporting, 0, sizeof(Prepare))",
    ),
    Mutant(
        "ballot-reused-after-restart",
        "1: the rounds of ballots start again after a restart",
        "native/protocol/_election.pyx:_raise",
        "    r.highest_round = max(r.highest_round, r.promised.round) + 1\n",
        "    r.highest_round = r.attempt + 1\n",
    ),
    Mutant(
        "refusal-before-durable",
        "2: a refusal names a promise that is not durable yet",
        "native/protocol/_replica.pyx:send_reject",
        "FRAME_REJECT, bit(index), r.promise_record, sizeof(Reject))",
        "FRAME_REJECT, bit(index), 0, sizeof(Reject))",
    ),
    Mutant(
        "sends-not-held",
        "2: the host sends frames without waiting for the records they depend on",
        "native/engine/_effects.pyx:execute_effects",
        "            if e.after <= durable:\n",
        "            if True:\n",
    ),
    Mutant(
        "durable-told-early",
        "2: the host reports records as durable before it has written them",
        "native/engine/_round.pyx:write_pending",
        "        error = store_flush(h.store)\n    if error == STORE_NO_SPACE_CODE:\n",
        "        error = 0\n    if error == STORE_NO_SPACE_CODE:\n",
    ),
    # -- rules 3, 4 and 8: the values that a candidate learns and proposes again
    Mutant(
        "candidate-does-not-learn-first",
        "3: a candidate counts a promise that names chosen instances before it has learned them",
        "native/protocol/_election.pyx:election_promise",
        "    if frame.chosen > r.chosen:\n",
        "    if False:\n",
        hunt="explore rivals",
    ),
    Mutant(
        "watermark-not-reported",
        "3: a promise leaves out chosen instances without saying that they are chosen",
        "native/protocol/_acceptor.pyx:acceptor_prepare",
        "    promise.ballot = p.ballot\n",
        (
            "    (<Frame *>(<uint8_t *>promise - 64)).chosen = 0\n"
            "    (<Frame *>(<uint8_t *>promise - 64)).chain = 0\n"
            "    promise.ballot = p.ballot\n"
        ),
        3000,
        imports="from libc.stdint cimport uint8_t\nfrom paxos.native.protocol._types cimport Frame\n",
    ),
    Mutant(
        "vote-for-what-is-chosen",
        "3: an Accept for a chosen instance is answered with a vote instead of the chosen value",
        "native/protocol/_acceptor.pyx:acceptor_accept",
        (
            "        e = out_effect(&r.out, EFFECT_READ)\n"
            "        e.peers = bit(index)\n"
            "        e.instance = a.instance\n"
            "        e.end = a.instance + 1\n"
        ),
        (
            "        body = <Accepted *>frame_begin(r, FRAME_ACCEPTED, bit(index), 0, sizeof(Accepted))\n"
            "        body.ballot = a.ballot\n"
            "        body.first = a.instance\n"
            "        body.last = a.instance\n"
            "        frame_end(r, NULL)\n"
        ),
    ),
    Mutant(
        "promise-forgets-accepted",
        "4: a promise does not report accepted values",
        "native/protocol/_acceptor.pyx:acceptor_prepare",
        "if s == NULL or s.ballot.round == 0:",
        "if True or s.ballot.round == 0:",
    ),
    Mutant(
        "lowest-ballot-wins",
        "4: the candidate proposes the reported value with the lowest ballot",
        "native/protocol/_proposer.pyx:_propose_reported",
        "ballot_compare(&s.report_ballot, &s.ballot) > 0):",
        "ballot_compare(&s.report_ballot, &s.ballot) < 0):",
        hunt="explore return",
    ),
    Mutant(
        "reports-become-no-ops",
        "4: the candidate fills instances with no-ops although values were reported",
        "native/protocol/_proposer.pyx:_propose_reported",
        "value_ref(value) if value != NULL else value_new(VALUE_NOOP, 0, 0)",
        "value_new(VALUE_NOOP, 0, 0)",
    ),
    Mutant(
        "own-acceptance-is-no-report",
        "4: a candidate ignores what it has accepted itself",
        "native/protocol/_proposer.pyx:_propose_reported",
        "        if s.ballot.round != 0:\n            value = s.value\n",
        "",
    ),
    Mutant(
        "promise-quorum-of-half",
        "8: half of the members are enough for an election",
        "native/protocol/_election.pyx:election_won",
        "    return is_quorum(&r.members, r.chosen, mask)\n",
        "    return is_quorum(&r.members, r.chosen, mask) or mask & ~bit(r.self)\n",
        hunt="test native/protocol/test_reports.py::test_an_election_needs_a_majority_of_the_present_voters",
    ),
    # -- the acceptor's promise
    Mutant(
        "promise-lowered",
        "1: a lower Prepare is promised, too, and lowers the promise",
        "native/protocol/_acceptor.pyx:acceptor_prepare",
        ("    if order < 0:\n        send_reject(r, index, &p.ballot)\n        return\n    if order > 0:\n"),
        "    if order != 0:\n",
        hunt="explore rivals",
    ),
    Mutant(
        "report-counted-twice",
        "4: a second copy of a report from one acceptor counts in place of a missing report from another",
        "native/protocol/_election.pyx:election_promise_value",
        "    if s.reported & bit(index):\n",
        "    if False:\n",
        hunt="explore rivals",
    ),
    Mutant(
        "accept-below-the-promise",
        "1: an Accept below the promise is accepted, which acknowledges a stale leader",
        "native/protocol/_acceptor.pyx:acceptor_accept",
        (
            "    if ballot_compare(&a.ballot, &r.promised) < 0:\n"
            "        send_reject(r, index, &a.ballot)\n"
            "        return False\n"
        ),
        "",
    ),
    # -- rule 5: when a value is chosen
    Mutant(
        "notice-without-ballot",
        "5: a node that hears of a chosen instance treats its own value as chosen, without comparing ballots",
        "native/protocol/_learner.pyx:learner_notice",
        "if s == NULL or s.ballot.round == 0 or ballot_compare(&s.ballot, ballot) < 0:",
        "if s == NULL or s.ballot.round == 0:",
        1500,
    ),
    Mutant(
        "half-is-a-quorum",
        "5: half of the members are enough to choose a value",
        "native/protocol/_proposer.pyx:_count",
        "if not s.chosen and is_quorum(&r.members, s.instance, s.acks):",
        "if not s.chosen and (is_quorum(&r.members, s.instance, s.acks) or s.acks & ~bit(r.self)):",
    ),
    Mutant(
        "vote-counted-twice",
        "5: a vote that arrives twice counts as two votes",
        "native/protocol/_proposer.pyx:_count",
        "    s.acks |= bit(index)\n",
        (
            "    if s.acks & bit(index):\n"
            "        s.acks |= bit((index + 1) % r.members.count)\n"
            "    s.acks |= bit(index)\n"
        ),
    ),
    Mutant(
        "vote-of-another-ballot",
        "5: a leader counts votes for older ballots",
        "native/protocol/_proposer.pyx:proposer_accepted",
        "if r.role != ROLE_LEADER or ballot_compare(&body.ballot, &r.ballot) != 0:",
        "if r.role != ROLE_LEADER:",
        hunt="explore lives",
    ),
    # -- rules 6 and 18: forwarded proposals
    Mutant(
        "forward-taken-twice",
        "6: a forwarded proposal is proposed as often as it arrives",
        "native/protocol/_proposer.pyx:_take",
        "    if o.bits[(seq % WINDOW_CHUNKS) // 64] & i:\n        return False\n",
        "",
    ),
    Mutant(
        "refusal-not-remembered",
        "6: a late copy of a refused proposal is proposed",
        "native/protocol/_proposer.pyx:proposer_forwarded",
        "if _take(o, head.seq):",
        "if r.role != ROLE_LEADER or _take(o, head.seq):",
        3000,
        more=(
            (
                "native/protocol/_proposer.pyx:proposer_forwarded",
                "(r.role == ROLE_LEADER and reason",
                "((r.role == ROLE_LEADER or r.role == 0) and reason",
            ),
        ),
    ),
    Mutant(
        "proposed-after-deadline",
        "18: a proposal is made after its caller was told that it was cancelled",
        "native/protocol/_proposer.pyx:_stale",
        "    return p == NULL or p.state != CHUNK_QUEUED\n",
        "    return False\n",
        more=(
            (
                "native/protocol/_proposer.pyx:_propose_batch",
                "            p.state = CHUNK_PROPOSED\n            p.ballot = r.ballot\n",
                (
                    "            if p != NULL:\n"
                    "                p.state = CHUNK_PROPOSED\n"
                    "                p.ballot = r.ballot\n"
                ),
            ),
        ),
    ),
    Mutant(
        "unknown-called-refused",
        "18: at its deadline, a forwarded proposal is reported as certainly not executed",
        "native/protocol/_proposer.pyx:_expire",
        "_settle(r, p, SETTLE_NOT_AVAILABLE if p.state == CHUNK_QUEUED else SETTLE_UNKNOWN)",
        "_settle(r, p, SETTLE_NOT_AVAILABLE if p.state != CHUNK_PROPOSED else SETTLE_UNKNOWN)",
    ),
    Mutant(
        "proposed-again-by-the-next-leader",
        "6: a proposal made under an older ballot is proposed again under the next ballot",
        "native/protocol/_proposer.pyx:proposer_elected",
        "        if p != NULL and p.state == CHUNK_QUEUED:\n",
        "        if p != NULL:\n            p.state = CHUNK_QUEUED\n",
    ),
    # -- rules 7 and 9
    Mutant(
        "beyond-alpha",
        "7: the leader proposes without checking the distance to the last chosen instance",
        "native/protocol/_proposer.pyx:_propose_waiting",
        "    if r.queue_head != NULL and not r.throttled and r.next_instance < end:\n        _propose_batches(r, end)\n",
        "    if r.queue_head != NULL:\n        _propose_batches(r, r.chosen + 500)\n",
    ),
    Mutant(
        "bootstrapped-by-a-majority",
        "9: a cluster is bootstrapped after only a majority says that it is empty",
        "native/protocol/_bootstrap.pyx:bootstrap_try",
        "f.empty != f.members.present or f.met_bootstrapped != 0:\n        return\n    for i in range(f.members.count):\n",
        "2 * popcount(f.empty) <= <int>f.members.count or f.met_bootstrapped != 0:\n        return\n    for i in range(0):\n",
        imports="from paxos.native.protocol._types cimport popcount\n",
    ),
    Mutant(
        "bootstrapped-before-durable-on-all",
        "9: a cluster counts as bootstrapped before its record is durable on all members",
        "native/protocol/_bootstrap.pyx:_try_to_finish",
        "if f.state == STATE_BOOTSTRAPPING and f.bootstrap_ok == f.members.present:",
        "if f.state == STATE_BOOTSTRAPPING:",
    ),
    # -- rules 11 to 14: log and disk
    Mutant(
        "sync-skipped",
        "11: a write counts as durable without a sync",
        "native/log/_log_writer.pyx:_write_and_sync",
        ("    if error == 0 and not s.direct:\n        error = s.disk.sync(s.disk, fd)\n"),
        "",
    ),
    Mutant(
        "failed-sync-tried-again",
        "11: a failed sync is repeated, and the second answer is believed",
        "native/log/_log_writer.pyx:_write_and_sync",
        "s.disk.sync(s.disk, fd)",
        "s.disk.sync(s.disk, fd) and s.disk.sync(s.disk, fd)",
        1500,
    ),
    Mutant(
        "failed-write-ignored",
        "11: a failed write counts as durable",
        "native/log/_log_writer.pyx:_note_result",
        "    if error:\n        s.failed = error\n        return error\n",
        "",
    ),
    Mutant(
        "tail-not-written-again",
        "12: recovery treats all data that it has read as durable",
        "native/log/_segments.pyx:_repair",
        "        for segment, offset, length in found.rewrite:\n",
        "        for segment, offset, length in []:\n",
        1500,
    ),
    Mutant(
        "corruption-cut-as-torn",
        "13: corruption of acknowledged data is cut off like a torn tail",
        "native/log/_recovery.pyx:_classify",
        "        if k.durable > position:\n",
        "        if False:\n",
        1500,
    ),
    Mutant(
        "segment-renamed-without-directory-sync",
        "14: the name of a new segment is not made durable",
        "native/log/_log_writer.pyx:_become_segment",
        "    if error == 0:\n        error = s.disk.sync_directory(s.disk)\n",
        "",
        1500,
    ),
    Mutant(
        "promise-lost-on-restart",
        "14: a crash loses a promise (PySyncObj #202)",
        "_core.pyx:replica_restore",
        (
            "        if ballot_compare(&promise.ballot, &r.promised) >= 0:\n"
            "            r.promised = promise.ballot\n"
            "            r.grant = promise.ballot\n"
        ),
        "",
    ),
    Mutant(
        "acceptance-lost-on-restart",
        "14: a crash loses an acceptance",
        "_core.pyx:replica_restore",
        "s.ballot = accept.ballot\n",
        "s.ballot.round = 0\n",
    ),
    Mutant(
        "acceptance-implies-no-promise",
        "14: after a crash, an acceptance no longer implies the promise of its ballot",
        "_core.pyx:replica_restore",
        ("        if ballot_compare(&accept.ballot, &r.promised) > 0:\n            r.promised = accept.ballot\n"),
        "",
    ),
    Mutant(
        "old-blocks-come-back",
        "14: recovery does not erase the blocks after the end of the log (the other checks are off, too)",
        "native/log/_segments.pyx:_repair",
        "        for segment, offset, length in found.erase:\n",
        "        for segment, offset, length in []:\n",
        3000,
        "log",
        more=(
            ("native/log/_recovery.pyx:_classify", "        if k.durable > position:\n", "        if False:\n"),
            (
                "native/log/_recovery.pyx:recovery_step",
                "    if r.previous != k.chain:\n        return STALE_CHAIN\n",
                "",
            ),
        ),
    ),
    Mutant(
        "shortened-segment-accepted",
        "14: recovery accepts a segment whose file has lost its end",
        "native/log/_recovery.pyx:_classify",
        "            if <uint64_t>views[i].len != log_length(&h):\n",
        "            if <uint64_t>views[i].len > log_length(&h):\n",
        hunt="log",
    ),
    Mutant(
        "given-back-before-erased",
        "14: recovery gives a segment back before it erases the write that leads to this segment (a real bug, "
        "found by lives of logs)",
        "native/log/_segments.pyx:_repair",
        "        for segment, offset, length in found.erase:\n",
        (
            "        for segment in found.drop:\n"
            "            self._check(pool_give(&s.spares, segment, found.length_of(segment)), "
            '"giving back an unused segment")\n'
            "        found.drop.clear()\n"
            "        for segment, offset, length in found.erase:\n"
        ),
        6000,
        "log",
    ),
    Mutant(
        "spare-named-before-it-is-synced",
        "11: the next start uses a spare whose sync failed (a real bug, found by lives of logs)",
        "native/log/_segment_pool.pyx:_make",
        "    making_name(name, spare.number)\n",
        "    spare_name(name, spare.number)\n",
        6000,
        "log",
        more=(
            (
                "native/log/_segment_pool.pyx:_make",
                "    if error == 0:\n        error = d.rename(d, name, whole)\n",
                "",
            ),
        ),
    ),
    Mutant(
        "recycled-segment-shows-old-records",
        "14: recovery checks neither a record's segment number, nor its position, nor its predecessor",
        "native/log/_log_format.pyx:log_seed",
        "    words[2] = segment\n",
        "    words[2] = 0\n",
        3000,
        "log",
        more=(
            (
                "native/log/_recovery.pyx:recovery_write",
                "    if r.type != RECORD_WRITE or r.instance != position:\n",
                "    if r.type != RECORD_WRITE:\n",
            ),
            (
                "native/log/_recovery.pyx:recovery_write",
                "    if (write.durable != position or write.length",
                "    if (write.length",
            ),
            (
                "native/log/_recovery.pyx:recovery_step",
                "    if r.previous != k.chain:\n        return STALE_CHAIN\n",
                "",
            ),
        ),
    ),
    Mutant(
        "recycled-before-it-is-said",
        "14: a segment is recycled before a durable record says that the log begins after this segment",
        "native/log/_log_writer.pyx:store_recycle",
        "        log_begin(&s.writer)\n        error = store_flush(s)\n",
        "        error = 0\n",
        3000,
        "log",
    ),
    Mutant(
        "never-sealed",
        "13: an idle log is not sealed",
        "native/engine/_round.pyx:round_steps",
        "not store_pending(h.store):\n        seal(h)\n",
        "not store_pending(h.store):\n        h.seal_due = 0\n",
    ),
    Mutant(
        "torn-tail-called-corrupt",
        "13: a torn tail counts as corruption, and the node does not start",
        "native/log/_recovery.pyx:_classify",
        '        self.outcome = "torn" if self.erase or self.drop else "good"\n',
        (
            "        if self.erase:\n"
            '            return self._bad(8, self.numbers[at], k.offset, "it is torn")\n'
            '        self.outcome = "torn" if self.erase or self.drop else "good"\n'
        ),
        600,
    ),
    Mutant(
        "failed-directory-sync-ignored",
        "11: a directory counts as synced although the sync failed",
        "native/log/_log_writer.pyx:_become_segment",
        "        error = s.disk.sync_directory(s.disk)\n",
        "        s.disk.sync_directory(s.disk)\n",
        3000,
        "log",
    ),
    # -- rule 25, and other bugs that need a full disk
    Mutant(
        "full-disk-keeps-the-leadership",
        "liveness: a node with a full disk remains leader",
        "native/engine/_round.pyx:watch_disk",
        "        queues_alarm(&h.queues, ALARM_DISK_FULL, 40, text)\n        groups_stand(h)\n",
        "        queues_alarm(&h.queues, ALARM_DISK_FULL, 40, text)\n",
    ),
    Mutant(
        "full-disk-ends-the-node",
        "liveness: a full disk is treated as a failed one",
        "native/log/_log_writer.pyx:store_rotate",
        "    if pool_no_space(error):\n",
        "    if False:\n",
        hunt="test native/log/test_full_disk_simulated.py::test_a_full_disk_does_not_make_the_log_fail",
    ),
    Mutant(
        "logs-past-the-reserve",
        "25: a node whose log has no room accepts more work that it must log",
        "native/engine/_round.pyx:round_frame",
        "(g.abstains or not log_takes(h, frame.length))",
        "g.abstains",
    ),
    Mutant(
        "overtakes-waiting-records",
        "25: a small record is written although an earlier record waits for room",
        "native/engine/_log_backlog.pyx:log_record",
        "h.backlog.count or ",
        "",
        hunt="test native/log/test_full_disk_simulated.py::test_records_without_room_wait_in_order_and_are_not_durable",
    ),
    Mutant(
        "no-room-to-free-room",
        "repair: a node fills its log to the end, so it cannot write the records that would delete old segments",
        "native/log/_log_writer.pyx:store_takes",
        "    return (log_fits(",
        "    return (True or log_fits(",
        hunt="test node/checkpoints/test_small_disks.py::test_a_full_log_keeps_room_for_the_records_that_free_it",
    ),
    Mutant(
        "full-for-ever",
        "liveness: a node still refuses proposals after the disk has room again",
        "native/engine/_round.pyx:watch_disk",
        "    elif h.disk_full and not error:\n",
        "    elif False:\n",
    ),
    # -- rules 16, 19 and 22
    Mutant(
        "applied-twice-on-replay",
        "16: after a restart the last applied instance is applied again",
        "native/engine/_node_engine.pyx:set_applied",
        "self.host.groups[0].cursor = <uint64_t>(applied + 1)",
        "self.host.groups[0].cursor = <uint64_t>(applied if applied > 0 else 0)",
    ),
    Mutant(
        "replay-ignores-the-other-machine",
        "16: if one of two state machines needs a replay, the other one gets it, too",
        "group/system/machines.py:_apply_to_machine",
        "instance <= self._last.get(id_, -1)",
        "False",
    ),
    Mutant(
        "fast-path-applies-twice",
        "16: a value of a group is applied again although its state machine had stored the effect",
        "native/engine/_receiver.pyx:takes",
        " and <int64_t>e.instance > self.since",
        "",
        hunt="test native/engine/test_fast_path.py::test_values_that_a_state_machine_has_applied_take_the_long_way",
    ),
    Mutant(
        "no-op-does-not-advance",
        "16: an instance without values does not count as applied",
        "group/applying/applier.py:_finish_instance",
        "= instance, chain",
        "= instance if results else self.applied, chain",
    ),
    Mutant(
        "read-hides-a-request",
        "liveness: a request waits for the next event if it arrives together with a read index",
        "group/group_runtime.py:is_up_to",
        " and not has_requests",
        "",
        hunt="test typed/write_sets/test_write_set_maker.py",
    ),
    Mutant(
        "chain-forgets-the-instance",
        "19: restarted nodes compute another chain checksum than the others",
        "native/protocol/_learner.pyx:learner_restore",
        "        _advance(r, s)\n",
        "        _advance(r, s)\n        r.chain ^= 1\n",
    ),
    Mutant(
        "frame-checksum-ignored",
        "22: a corrupt frame is accepted",
        "native/protocol/_codec.pyx:frame_check",
        ("    if _extend(0, data + 12, frame.length - 12) != frame.crc:\n        return FRAME_BAD_CRC\n"),
        "",
        1000,
    ),
    # -- liveness, and rule 6: results of proposals
    Mutant(
        "lost-accept-not-sent-again",
        "liveness: a lost Accept is never sent again",
        "native/protocol/_proposer.pyx:proposer_tick",
        "        proposer_resend(r, others(r), False)\n",
        "",
    ),
    Mutant(
        "learner-asks-only-once",
        "liveness: a learner does not repeat a question that got no answer",
        "native/protocol/_learner.pyx:learner_tick",
        (
            "    r.learning = False\n"
            "    r.shunned |= bit(r.learn_peer)\n"
            "    r.shunned_until = r.now + (r.options.election_max + slack_of_voters(r)) * 4\n"
            "    if r.reported_chosen > r.chosen:\n"
        ),
        "    if False:\n",
    ),
    Mutant(
        "settles-another-proposal",
        "6: a caller gets the result of another proposal",
        "native/engine/_pending_proposals.pyx:decode",
        "settled.append((head.seq, len(runs)",
        "settled.append((head.seq ^ 1, len(runs)",
    ),
    Mutant(
        "takes-its-predecessor-s-proposal-for-its-own",
        "6: a proposal from before the loss of a disk settles another proposal made after the loss",
        "native/engine/_pending_proposals.pyx:own_chunk",
        "\n            and head.incarnation_tag == incarnation_tag_of(d.inc_lo))\n",
        ")\n",
    ),
    # -- rules 14 to 16, 19 and 26: checkpoints and deleted log
    Mutant(
        "segment-held-the-only-promise",
        "15: a segment is deleted before its promise is written again",
        "native/protocol/_learner.pyx:learner_base",
        "    record.promised = r.promised\n",
        "    record.promised.round = 0\n",
    ),
    Mutant(
        "segment-held-the-only-bootstrap",
        "15: a segment is deleted before its bootstrap record is written again",
        "native/engine/_prune.pyx:_rewrite_node",
        "    bootstrap_rewrite(&h.bootstrap)\n",
        "",
    ),
    Mutant(
        "segment-held-an-acceptance",
        "15: a segment is deleted although it holds a value above the checkpoint",
        "native/engine/_prune.pyx:prune_next",
        "highs_below(&h.groups[i].highs, oldest, h.groups[i].replica.first_instance)",
        "True",
    ),
    Mutant(
        "base-without-members",
        "15: a segment is deleted before its membership is written again",
        "native/protocol/_learner.pyx:learner_restore_base",
        "    membership_install(r, &members)\n",
        "",
    ),
    Mutant(
        "deleted-before-the-checkpoint-is-durable",
        "26: the log is deleted while the checkpoint is still being made",
        "group/checkpoints/checkpoint_manager.py:_start_maker",
        "        try:\n",
        "        self._engine.trim_log_below(instance)\n        try:\n",
    ),
    Mutant(
        "log-begins-without-a-write",
        "14: a segment is deleted before a write says that the log begins after this segment",
        "native/log/_log_writer.pyx:store_recycle",
        "    s.writer.oldest = segment + 1\n",
        "",
    ),
    Mutant(
        "checkpoint-not-asked-for",
        "repair: a node that needs deleted instances does not fetch a checkpoint",
        "group/group_runtime.py:_handle_event",
        "self.guard(self.fetcher.catch_up)",
        "pass",
        hunt="test group/system/test_marks.py::test_a_fetched_checkpoint_replaces_an_older_state",
    ),
    Mutant(
        "restores-what-is-ahead",
        "16: a checkpoint replaces a state machine that has applied more instances than the checkpoint",
        "group/applying/group_recovery.py:machines_behind",
        " if instance < manifest.instance - 1]",
        "]",
        hunt="test group/applying/test_rescue.py::test_a_fetched_checkpoint_leaves_a_newer_stored_state_alone",
    ),
    Mutant(
        "checkpoint-of-uneven-states",
        "16: a checkpoint is made while the state machines of a group have applied different instances",
        "group/checkpoints/checkpoint_manager.py:_why_state_is_unfit",
        "            if instance > applied:\n",
        "            if False:\n",
        hunt="test testing/test_campaign.py::test_no_checkpoint_is_made_while_one_state_machine_is_ahead",
    ),
    Mutant(
        "chain-unknown-taken-for-nought",
        "19: a checkpoint is made although its chain checksum is not known",
        "group/applying/applier.py:set_chain_from_log",
        "if chain:",
        "if True:",
        hunt="test group/test_group.py::test_an_unknown_chain_checksum_stays_unknown_until_the_next_instance",
    ),
    # -- the end of a segment
    *SEGMENTS,
    # -- membership
    *MEMBERS,
    # -- leadership and leases
    *LEADERSHIP,
    *LEASE_SHARES,
    # -- checks while a node runs
    *RUNNING,
    # -- rule 20: reads
    *READING,
    *LOCAL_READS,
    *WATCHES,
    # -- rules 33 and 34: skipped values
    *SKIPS,
    *AGREED,
    *CLIENTS,
    *DEPLOYMENTS,
    *TABLES,
    *EXPLORED_WRITE_SETS,
    *ELIGIBILITY,
    *BACKFILLS,
    *DROPS,
    *SCHEMA,
    *DICT,
    *QUEUE,
    *EVENTS,
    *STATE,
    *MARKS,
    *DISK,
    *CONTEXTS,
    *COPIES,
    *SEEDS,
    *MOVES,
    *PURGES,
    *ARCHIVE,
    *EXPIRY,
    *EXPIRING_ROWS,
    *LOCK,
    *PAGES,
    *FLOW,
    *BACKGROUND,
    *REQUESTS,
    *ORDER,
    *OVERLOAD,
    *VFS,
    *TLS,
    *GROUPS,
    *CAMPAIGN,
    *INVARIANTS,
    *SEARCH,
)

#: ``make check`` hunts these. The others have the marker ``nightly``.
FIRST_OF_EACH_RULE: Final = frozenset({mutant.label: mutant for mutant in reversed(MUTANTS)}.values())
