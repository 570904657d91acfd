"""Mutants of the reads that a worker runs itself (rules 95 and 100)."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["LOCAL_READS"]

_TRACKING: Final = "test typed/tables/test_tracking.py::"
_WORKER: Final = "test remote/client/test_local_reads.py::"

LOCAL_READS: Final[tuple[Mutant, ...]] = (
    Mutant(
        "marks-ignored",
        "95: a read uses an older version, although a mark touches what it has read",
        "typed/tables/_tracker.pyx:allows",
        " and _has_read(tracker, mark):",
        " and False:",
        hunt="reads",
    ),
    Mutant(
        "delete-has-no-mark",
        "95: a deleted row has no mark",
        "native/engine/_key_marks.pyx:_mark_changes",
        "            _add(board, instance, section, &key)\n",
        "            if kind.at[0] == PUT:\n                _add(board, instance, section, &key)\n",
        hunt="reads",
    ),
    Mutant(
        "unknown-value-has-no-mark",
        "95: a value that the engine does not understand marks nothing",
        "native/engine/_key_marks.pyx:mark_value",
        "        _add(board, instance, ALL, NULL)\n",
        "        pass\n",
        hunt="reads",
    ),
    Mutant(
        "learned-value-has-no-mark",
        "95: only accepted values get marks, and not those that a node fetches",
        "native/engine/_sharing.pyx:_step",
        "e.code in (RECORD_ACCEPT, RECORD_LEARN)",
        "e.code == RECORD_ACCEPT",
        hunt="reads",
    ),
    Mutant(
        "open-instance-has-no-mark",
        "95: a value gets its marks only when the node learns that it is chosen, which is too late for a shared lease",
        "native/engine/_sharing.pyx:_step",
        "e.type == EFFECT_LOG and e.code in (RECORD_ACCEPT, RECORD_LEARN)",
        "e.type == EFFECT_CHOSEN",
        imports="from paxos.native.protocol._types cimport EFFECT_CHOSEN\n",
        hunt=_TRACKING + "test_open_instances_have_marks_that_only_a_lease_may_trust",
    ),
    Mutant(
        "seat-answered-without-the-leader",
        "95: the engine gives a worker its own watermark as the read index",
        "native/engine/_sharing.pyx:_pump",
        "        replica_read(g.replica, h.now, g.own_token)\n",
        "        s.indexes[s.confirmed % MOST_ROUNDS], s.confirmed = g.replica.chosen, s.asked\n        _answer_tickets(s)\n",
        hunt="reads",
    ),
    Mutant(
        "ticket-takes-an-earlier-answer",
        "95: the answer to one ticket also confirms the reads that began after it was sent",
        "remote/client/_seat_line.pyx:_receive",
        "<int64_t>asked > ticket",
        "False",
        hunt="reads",
    ),
    Mutant(
        "question-takes-an-earlier-answer",
        "95: the answer to one question also confirms the later questions in flight",
        "native/engine/_sharing.pyx:_step",
        " and s.tokens[s.confirmed % MOST_ROUNDS] <= e.after:",
        ":",
        hunt=_TRACKING + "test_far_from_the_leader_a_read_waits_for_no_earlier_question",
    ),
    Mutant(
        "attributes-are-not-tracked",
        "95: a query reads an attribute without a record",
        "typed/tables/tracking.py:track",
        "    _track_attributes(type(machine))\n",
        "",
        hunt="reads",
    ),
    Mutant(
        "context-is-not-tracked",
        "95: a query reads the facts of an older version",
        "typed/tables/tracking.py:__getattr__",
        "        self._tracker.note_context()\n",
        "",
        hunt="reads",
    ),
    Mutant(
        "len-is-not-tracked",
        "95: the length of an index has no record",
        "typed/tables/index.py:__len__",
        ".counted()",
        ".count",
        hunt="reads",
    ),
    Mutant(
        "checkpoint-keeps-the-marks",
        "95: the instances of an installed checkpoint count as if they changed nothing",
        "native/engine/_sharing.pyx:_step",
        "            store(&s.board.known_from, e.instance)\n",
        "            pass\n",
        hunt=_TRACKING + "test_an_instance_without_marks_touches_every_read",
    ),
    Mutant(
        "overwritten-marks-are-missed",
        "95: a read does not notice that its marks have left the board",
        "typed/tables/_tracker.pyx:allows",
        "        return load(&self.board.head) - at < RING_MARKS",
        "        return True",
        hunt=_TRACKING + "test_an_instance_without_marks_touches_every_read",
    ),
    Mutant(
        "lease-outlives-its-process",
        "95: a worker trusts the lease of a node whose process has ended",
        "typed/tables/_tracker.pyx:leased",
        " and lock.l_type != F_UNLCK",
        "",
        hunt="test native/engine/test_sharing.py::test_a_lease_ends_with_its_process_although_a_child_lives_on",
    ),
    Mutant(
        "local-read-misses-own-write",
        "100: a stale read in a worker misses a write of its client",
        "remote/client/_local_reads.pyx:find_need",
        "self.run(seen[2], False)",
        "self.run(0, False)",
        hunt=_WORKER + "test_a_stale_read_shows_what_its_client_has_written",
    ),
    Mutant(
        "local-class-of-any-build",
        "100: a worker runs the queries of another release",
        "typed/local_classes.py:own_classes",
        " and fingerprint(cls) == code",
        "",
        hunt=_WORKER + "test_another_release_of_the_library_leaves_the_queries_to_the_node",
    ),
    Mutant(
        "local-query-in-own-decimals",
        "100: a local query lacks the decimal context of the node",
        "typed/local_classes.py:contexts",
        "decimal.Context(**self.decimals | signals)",
        "decimal.Context()",
        hunt=_WORKER + "test_exceptions_and_surroundings_are_those_of_the_node",
    ),
    Mutant(
        "local-scan-has-no-pin",
        "100: a scan loses its version between two pages",
        "remote/client/_local_reads.pyx:run",
        "is_good and outcomes and self.is_scan and not self.is_pinned",
        "False",
        hunt=_WORKER + "test_a_scan_shows_one_version",
    ),
)
