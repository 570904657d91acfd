"""Mutants of the recipe Dict."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["DICT"]

_MODEL: Final = "test_the_state_machine_and_its_events_follow_a_model"
_MANY: Final = "test_many_keys_expire_in_pieces_but_are_gone_at_once"
_CONTINUES: Final = "test_a_watch_continues_at_any_node_after_any_change"
_CANCELLED: Final = "test_a_cancelled_wait_loses_no_change"


def _mutant(name: str, rule: str, function: str, old: str, new: str, test: str) -> Mutant:
    place, hunt = f"recipes/dictionary.py:{function}".rstrip(":"), f"test recipes/test_dictionary.py::{test}"
    return Mutant(name, rule, place, old, new, hunt=hunt)


DICT: Final[tuple[Mutant, ...]] = (
    _mutant(
        "dict-shows-a-due-key",
        "51: a read shows a key until it is removed",
        "_is_shown",
        "self._is_due(key) or ",
        "",
        _MANY,
    ),
    _mutant(
        "dict-revives-a-key", "51: a command finds a key that is due", "_lives", "self._is_due(key)", "False", _MANY
    ),
    Mutant(
        "dict-keeps-an-alias",
        "51: a stored value changes without an event",
        "recipes/dictionary.py:set",
        "copy_for(self._entries, value)",
        "value",
        hunt="test recipes/test_bases.py::test_the_recipes_store_copies_and_are_undone_with_the_rows",
    ),
    Mutant(
        "dict-returns-an-alias",
        "51: a reader changes a stored value without an event",
        "recipes/base.py:_hand_out",
        "id(self) in ANSWERING",
        "True",
        hunt="test recipes/test_bases.py::test_the_recipes_store_copies_and_are_undone_with_the_rows",
    ),
    _mutant(
        "dict-page-shows-later-changes",
        "51: a later page shows changes whose events follow",
        "_paxos_later_page",
        "self.page(prefix, after, newest)",
        "self.page(prefix, after)",
        _CONTINUES,
    ),
    _mutant(
        "dict-loaded-too-early",
        "51: a watch says that the values are complete before it has the keys that its pages have left out",
        "_next",
        "max(at.awaited, left_out)",
        "left_out",
        "test_a_copy_is_complete_at_its_mark",
    ),
    _mutant(
        "dict-cursor-skips-pages",
        "51: the cursor of a watch forgets the pages that are to come",
        "",
        " or self._listing is not None",
        "",
        _CONTINUES,
    ),
    _mutant(
        "dict-large-value-goes-back",
        "51: a watch gives a newer value for an older event",
        "_change",
        "key, changed.number",
        "key",
        "test_a_watch_reads_large_values_and_never_goes_back",
    ),
    _mutant(
        "dict-cancel-loses-a-change",
        "51: a watch drops its event before it has read the value",
        "_next",
        "change = await self._change(self._event)",
        "event, self._event = self._event, None\n                change = await self._change(event)\n"
        "                self._event = event",
        _CANCELLED,
    ),
    _mutant(
        "dict-cursor-skips-a-change",
        "51: the cursor of a watch is after an event that it has not given",
        "",
        " or self._event is not None",
        "",
        _CANCELLED,
    ),
    _mutant(
        "dict-expires-all-at-once",
        "liveness: one wake removes all keys that are due",
        "wake",
        "EXPIRED_KEYS_AT_ONCE",
        "-1",
        _MANY,
    ),
    _mutant(
        "dict-due-keys-pile-up",
        "liveness: writes add keys faster than they are removed",
        "set",
        "self._expire(2)",
        "pass",
        _MANY,
    ),
)
