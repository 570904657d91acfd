"""Mutants of the recipes ``Lock`` and ``run_on_master``."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["LOCK"]

LOCK: Final[tuple[Mutant, ...]] = (
    Mutant(
        "lock-counts-from-the-answer",
        "52: a lease counts from the answer to its acquire",
        "recipes/lock.py:_acquire",
        "return token, asked",
        "return token, now()",
        hunt="test recipes/test_lock.py::test_a_lease_counts_from_before_its_command",
    ),
    Mutant(
        "renewal-counts-from-the-answer",
        "52: a lease counts from the answer to its renewal",
        "recipes/lock.py:_renew",
        "= asked + SURE * lease, None",
        "= now() + SURE * lease, None",
        hunt="test recipes/test_lock.py::test_a_lease_counts_from_before_its_command",
    ),
    Mutant(
        "old-turn-is-trusted",
        "52: a waiter relies on a turn of any age",
        "recipes/lock.py:_wait",
        " and now() < begun + terms.lease / 2",
        "",
        hunt="test recipes/test_lock.py::test_a_waiter_does_not_trust_an_old_turn",
    ),
    Mutant(
        "turn-without-its-lease",
        "52: a turn with a token has a shorter lease than its waiter believes",
        "recipes/lock.py:_hand_over",
        "entry.heard + entry.lease",
        "entry.heard + entry.lease / 2",
        hunt="test recipes/test_lock_machine.py::test_the_state_machine_follows_the_model",
    ),
    Mutant(
        "lost-lock-goes-on",
        "52: a block is not cancelled when its lease ends",
        "recipes/lock.py:_check",
        "self._task.cancel()",
        "False",
        hunt="test recipes/test_lock.py::test_a_lost_lock_always_shows",
    ),
    Mutant(
        "lost-lock-is-silent",
        "52: a block that has outlived its time ends without LockLost",
        "recipes/lock.py:leave",
        " and held",
        "",
        hunt="test recipes/test_lock.py::test_a_lost_lock_always_shows",
    ),
    Mutant(
        "refused-renewal-is-ignored",
        "52: a holder goes on after its renewal was refused",
        "recipes/lock.py:_renew",
        "if renewed:",
        "if True:",
        hunt="test recipes/test_lock.py::test_a_lock_that_was_taken_away_is_lost",
    ),
    Mutant(
        "any-token-renews",
        "52: a former holder renews the lease of the next one",
        "recipes/lock.py:renew",
        "self.holder(name) != token",
        "self.holder(name) is None",
        hunt="test recipes/test_lock_machine.py::test_the_state_machine_follows_the_model",
    ),
    Mutant(
        "restored-turn-keeps-its-token",
        "43: a waiter gets a token from before a restore",
        "recipes/lock.py:_is_outdated",
        "token < self.paxos.next_number(0)",
        "not token",
        hunt="test recipes/test_lock_machine.py::test_a_turn_from_before_a_restore_gets_a_new_token",
    ),
    Mutant(
        "last-waiter-goes-first",
        "liveness: the newest waiter gets the lock",
        "recipes/lock.py:_hand_over",
        "last=False",
        "last=True",
        hunt="test recipes/test_lock_machine.py::test_the_state_machine_follows_the_model",
    ),
    Mutant(
        "dead-waiters-are-found-one-by-one",
        "liveness: a silent holder causes no roll call",
        "recipes/lock.py:wake",
        "not called and",
        "False and",
        hunt="test recipes/test_lock.py::test_many_dead_waiters_cost_the_time_of_one",
    ),
    Mutant(
        "cancelled-claim-stays",
        "liveness: a cancelled waiter does not leave the line",
        "recipes/lock.py:take",
        "elif not (isinstance(error, LockBusy) and not self._terms.wait):",
        "elif isinstance(error, LockBusy):",
        hunt="test recipes/test_lock.py::test_cancelling_at_every_await_leaves_nothing",
    ),
    Mutant(
        "late-acquire-takes-the-lock",
        "liveness: an acquire that comes after its withdrawal takes the lock",
        "recipes/lock.py:_acquire",
        "self._unsure = True",
        "self._unsure = False",
        hunt="test recipes/test_lock.py::test_an_acquire_that_comes_after_its_withdrawal_does_nothing",
    ),
    Mutant(
        "release-is-not-repeated",
        "liveness: a failed release leaves the lock to nobody",
        "recipes/lock.py:_withdraw",
        "await self._runner.sleep(0.1)",
        "return",
        hunt="test recipes/test_lock.py::test_a_release_that_fails_or_is_cancelled_is_repeated",
    ),
    Mutant(
        "forgotten-block-is-renewed",
        "liveness: a lock that nobody can release is renewed for ever",
        "recipes/lock.py:_renew",
        "if lock() is None:",
        "if False:",
        hunt="test recipes/test_lock.py::test_each_way_out_releases_the_lock",
    ),
    Mutant(
        "job-outlives-its-term",
        "52: a master without a majority goes on with its job",
        "recipes/leader.py:_confirm",
        "asked + self._lease / 2",
        "asked + self._lease * 50",
        hunt="test recipes/test_leader.py::test_a_job_stops_when_no_confirmation_comes",
    ),
    Mutant(
        "new-master-does-not-wait",
        "52: a new master begins while the old job cleans up",
        "recipes/leader.py:_run",
        "await runner.sleep(lease)",
        "pass",
        hunt="test recipes/test_leader.py::test_a_master_without_a_majority_cancels_the_job_before_another_begins",
    ),
)
