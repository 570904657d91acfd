"""The mutants that ``explore_commits`` must find."""

from __future__ import annotations

from functools import partial
from typing import Final

from proof.mutant import Mutant

_explored = partial(Mutant, hunt="explore commits")

EXPLORED_COMMITS: Final = (
    # -- the base
    _explored(
        "commit-on-any-base",
        "86: a commit is applied on another state than its base",
        "typed/commits/commit_applier.py:_apply",
        "record.base == self._system.commit_base",
        "True",
    ),
    _explored(
        "commit-ids-recur",
        "86: two leaders give their commits the same ids",
        "typed/commits/committer.py:__init__",
        "blake2b(unique,",
        'blake2b(b"",',
    ),
    _explored(
        "epoch-keeps-the-base",
        "86: a commit of the old epoch is valid in the new one",
        "group/system/system_machine.py",
        "= r.NewEpoch, ",
        "= ",
    ),
    _explored(
        "key-limit-keeps-the-base",
        "86: a commit stays valid under another limit of keys",
        "group/system/system_machine.py",
        "r.KeyLimit, ",
        "",
    ),
    _explored(
        "key-lifetime-keeps-the-base",
        "86: a commit stays valid under another lifetime of keys",
        "group/system/system_machine.py",
        "r.Lifetime, ",
        "",
    ),
    _explored(
        "record-names-the-base",
        "86: a repeated record brings an old base back",
        "group/system/system_machine.py:_dispatch",
        "self.commit_base + record.encode()",
        "record.encode()",
    ),
    _explored(
        "base-not-restored",
        "86: a checkpoint does not bring its base",
        "group/system/system_machine.py:restore",
        "self.commit_base = take(",
        "take(",
    ),
    _explored(
        "each-record-changes-the-base",
        "liveness: records that no leader reads make its commits void",
        "group/system/system_machine.py:_dispatch",
        "isinstance(record, _READ_BY_LEADERS)",
        "True",
    ),
    _explored(
        "commit-overtakes-parts",
        "liveness: a commit in parts does not hold back the next one",
        "typed/commits/commit_sender.py:send",
        "= True, receipts",
        "= False, receipts",
    ),
    # -- outcomes
    _explored(
        "failed-batch-not-kept",
        "88: the table forgets a batch that has failed, so a late attempt succeeds",
        "typed/commits/commit_applier.py:_answer",
        "if type(record) is r.Calls:",
        'if type(record) is r.Calls:\n            if "Overdrawn" in repr(outcomes):\n'
        "                return type(DONE)(DONE.code, outcomes)",
    ),
    _explored(
        "void-commit-answers",
        "86: callers get the outcomes of a void commit",
        "typed/commits/commit_applier.py:_apply",
        "if is_valid else []",
        "if is_valid else [RequestEnd(results=each.outcomes) for each in record.requests]",
    ),
    _explored(
        "void-commit-ends-the-call",
        "86: a void commit says that no attempt of its calls has run",
        "typed/commits/commit_applier.py",
        "RequestEnd(UNKNOWN_CODE)",
        "type(DONE)(DONE.code.FENCED)",
    ),
    _explored(
        "receipts-after-their-commit",
        "87: the engine may refuse a request whose commit it has proposed",
        "typed/commits/commit_sender.py:send",
        "self._engine.submit_commit(commit, receipts, COMMIT_DEADLINE_NS)",
        "self._engine.submit_commit(commit, [], COMMIT_DEADLINE_NS)",
    ),
    # -- callers and keys
    _explored(
        "pending-batches-ignored",
        "88: a batch runs again while its commit is pending",
        "typed/commits/admission.py:batch",
        "batch in pending.batches or ",
        "",
    ),
    _explored(
        "pending-watermark-ignored",
        "88: a batch runs below the watermark of a pending commit",
        "typed/commits/admission.py:batch",
        " or record.number < watermark",
        "",
    ),
    _explored(
        "pending-watermark-released",
        "88: an applied commit releases the watermark of a later one",
        "typed/commits/admission.py:end_commit",
        "self._commits += 1",
        "pass",
    ),
    _explored(
        "pending-callers-take-no-room",
        "88: pending commits overfill the table of callers",
        "typed/commits/admission.py:batch",
        "len(pending.batches)",
        "0",
    ),
    _explored(
        "leader-runs-expired-batch",
        "88: a late batch runs again after its caller was forgotten",
        "typed/commits/admission.py:batch",
        "refusal(record, time,",
        "refusal(record, 0,",
    ),
    _explored(
        "leader-splits-a-batch",
        "88: a commit has only the first call of a batch",
        "typed/commits/branch.py:run",
        "values[1:] or",
        "values[1:2] or",
    ),
    _explored(
        "pending-keys-ignored",
        "88: a key runs again while its commit is pending",
        "typed/commits/admission.py:_extend",
        "self._all.keys.get(key) or ",
        "",
    ),
    _explored(
        "pending-key-not-extended",
        "88: a key expires although a pending commit keeps it longer",
        "typed/commits/admission.py:_extend",
        "time <= kept < until",
        "False",
    ),
    _explored(
        "pending-keys-take-no-room",
        "88: pending commits overfill the table of keys",
        "typed/commits/admission.py:_add",
        "self._all.new_keys >= room",
        "room == 0",
    ),
    _explored(
        "leader-runs-expired-key",
        "88: a late call runs again after its key was forgotten",
        "typed/commits/admission.py:keyed",
        "time > record.expiry",
        "False",
    ),
    _explored(
        "abandon-beside-the-chain",
        "88: a call runs while the commit that abandons its key is pending",
        "typed/commits/admission.py:abandon",
        "self._add(record.key, until, keys.room(record.user))",
        "keys.room(record.user)",
    ),
    # -- time and timers
    _explored(
        "calls-see-the-applied-time",
        "88: a lease begins at the time of the commit before",
        "typed/commits/branch.py:begin",
        "self._steady / 1e9",
        "self._system.agreed.times.steady / 1e9",
    ),
    _explored(
        "clock-read-before-the-calls",
        "88: the leader reads its clock before the calls have arrived",
        "typed/commits/committer.py:_fill",
        "        branch.begin(",
        '        now, self.looked = getattr(self, "looked", now), now\n        branch.begin(',
    ),
    _explored(
        "leader-makes-up-for-lost-time",
        "88: a new leader counts the time before it has applied its base",
        "typed/commits/committer.py:_note_applied",
        "self._since = self._engine.now()",
        "pass",
    ),
    _explored(
        "time-before-a-checkpoint-counts",
        "88: a leader counts the time before it has fetched its base",
        "typed/commits/committer.py:_note_restore",
        "self._engine.now()",
        "self._since",
    ),
    _explored(
        "commit-time-without-margin",
        "88: a fast clock of the leader ends a lease early",
        "typed/commits/branch.py:begin",
        "now - self._made_at",
        "(now - self._made_at) * 1000 // 999",
    ),
    _explored(
        "stamps-move-typed-time",
        "88: the time of a typed group moves without a valid commit",
        "group/system/agreed.py:__init__",
        "Timeline(self._context, self.is_typed)",
        "Timeline(self._context, False)",
    ),
    _explored(
        "commits-share-their-chance",
        "88: all commits draw the same random numbers",
        "machine/context.py",
        "return self.commit_id",
        'return b"same"',
    ),
    _explored(
        "commit-without-its-timer",
        "88: a commit does not say when the next timer is due",
        "typed/commits/branch.py:end",
        "due_ns(first)",
        "None",
    ),
    _explored(
        "timer-pause-not-committed",
        "64: the next leader does not know that a timer pauses",
        "typed/commits/branch.py:end",
        "if timers.pauses:",
        "if False:",
    ),
    # -- the two states of a leader
    _explored(
        "reads-see-tentative-rows",
        "86: commands change the rows that answer reads",
        "typed/tentative.py:__init__",
        ".pinned()",
        "._present()",
        more=(("typed/tables/loading.py:load", "state.copy()", "state"),),
    ),
    _explored(
        "broken-branch-kept",
        "liveness: a leader goes on with a chain that another base has broken",
        "typed/commits/committer.py:_branch_for",
        " and not branch.is_broken()",
        "",
        more=(("typed/commits/committer.py:_note_applied", "each.id == commit.id", "False"),),
    ),
    _explored(
        "void-branch-kept",
        "liveness: a leader goes on after a void commit of its own",
        "typed/commits/committer.py:_note_applied",
        "each.id == commit.id",
        "False",
    ),
    _explored(
        "branch-dropped-at-each-void",
        "liveness: the void commits of an old branch break each new one",
        "typed/commits/committer.py:_note_applied",
        "each.id == commit.id",
        "True",
    ),
    _explored(
        "wrong-tentative-rows-kept",
        "86: a leader goes on although its sums differ from the applied ones",
        "typed/commits/committer.py:_confirm",
        "not branch.confirm()",
        "branch.confirm() is None",
    ),
    # -- what a commit carries
    _explored(
        "commit-without-zones",
        "86: a commit lacks the counts of time zones in an index",
        "typed/tables/_journal.pyx:add_zones",
        "rows.zones is not before and rows.zones != before",
        "False",
    ),
    _explored(
        "commit-without-clear",
        "86: a commit lacks the change that clears a table",
        "typed/tables/_journal.pyx:add_rows",
        'self.add(CLEAR, b"", b"")',
        "pass",
    ),
)
