"""Mutants of the expiry of keys in the key-value service."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["EXPIRY"]

EXPIRY: Final[tuple[Mutant, ...]] = (
    Mutant(
        "due-key-is-read",
        "50: a linearizable read returns a key that is due",
        "kv/machine.py:_has_passed",
        "self._unsure = True",
        "pass",
        hunt="test kv/test_expiry.py::test_an_idle_group_expires_keys_and_follows_the_date",
    ),
    Mutant(
        "one-clock-expires-a-key",
        "50: a query takes the clock of its node for the agreed time",
        "kv/machine.py:_has_passed",
        "deadline <= self._state.time",
        "deadline <= self._latest",
        hunt="test kv/test_expiry.py::test_a_wrong_clock_of_a_node_changes_no_answer",
    ),
    Mutant(
        "due-read-not-repeated",
        "50: the server takes an answer that needs a new instance",
        "kv/batcher.py:_done",
        "self._repeat is None",
        "True",
        hunt="test kv/test_expiry.py::test_only_a_stale_read_returns_a_key_that_is_due",
    ),
    Mutant(
        "slow-clock-hides-a-deadline",
        "50: a node whose wall clock is behind finds no key due",
        "kv/clock.py:estimate",
        "max(earliest, self._wall())",
        "self._wall()",
        hunt="test kv/test_expiry.py::test_a_wrong_clock_of_a_node_changes_no_answer",
    ),
    Mutant(
        "query-frees-a-key",
        "50: a query frees an expired key at one node only",
        "kv/machine.py:_find_living",
        "deadline = self._deadlines.get(key)",
        "deadline = self._stored(key) and self._deadlines.get(key)",
        hunt="test kv/test_expiry.py::test_no_command_sees_an_expired_key_that_is_not_freed_yet",
    ),
    Mutant(
        "write-sees-an-expired-key",
        "50: a write uses an expired key that is not freed yet",
        "kv/machine.py:_stored",
        "self._remove(key)",
        "pass",
        hunt="test kv/test_expiry.py::test_no_command_sees_an_expired_key_that_is_not_freed_yet",
    ),
    Mutant(
        "reset-revives-keys",
        "50: expired keys come back when the time is reset",
        "kv/machine.py:_take_time",
        "now < state.time",
        "False",
        hunt="test kv/test_expiry.py::test_an_expired_key_does_not_come_back_when_the_time_is_reset",
    ),
    Mutant(
        "restore-revives-keys",
        "50: expired keys come back from a checkpoint",
        "kv/snapshot_format.py:write_snapshot",
        "_TIME.pack(state.time)",
        "_TIME.pack(0)",
        hunt="test kv/test_expiry.py::test_no_command_sees_an_expired_key_that_is_not_freed_yet",
    ),
    Mutant(
        "watch-misses-an-expiry",
        "50: a transaction runs although its watched key has expired",
        "kv/machine.py:_watch",
        "key in self._deadlines",
        "False",
        hunt="test kv/test_expiry.py::test_a_watched_key_changes_when_it_expires",
    ),
    Mutant(
        "fast-get-ignores-a-deadline",
        "50: the fast path of GET returns a key that has expired",
        "kv/machine.py:read_batch",
        "self._data, self._deadlines",
        "self._data, {}",
        hunt="test kv/test_expiry.py::test_a_key_lives_until_its_deadline",
    ),
    Mutant(
        "all-keys-expire-at-once",
        "liveness: one instance frees all expired keys, and stalls the node",
        "kv/machine.py:wake",
        "self._sweep(SWEEP_KEYS)",
        "self._sweep(len(self))",
        hunt="test kv/test_expiry.py::test_an_instance_frees_few_keys_but_as_many_as_it_adds",
    ),
)
