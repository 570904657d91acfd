"""Mutants of typed state machines: their state in checkpoints, and its conversion at an upgrade."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["STATE"]

_WORKS: Final = "test machine/test_state.py::test_ordinary_python_survives_a_checkpoint"
_AT_OPEN: Final = "test machine/test_state.py::test_a_mistake_is_refused_at_open_and_the_advice_works"
_AT_CHECKPOINT: Final = (
    "test machine/test_state.py::test_a_checkpoint_fails_with_the_path_to_the_value_and_the_advice_works"
)
_CONVERSION: Final = "test machine/test_conversion.py::"

STATE: Final = (
    Mutant(
        "helper-becomes-a-hook",
        "46: a helper of a mixin replaces restore()",
        "machine/hooks.py:check_hooks",
        "kind.__mro__",
        "[kind]",
        hunt="test machine/test_hooks.py::test_a_hook_needs_the_mark",
    ),
    Mutant(
        "class-body-not-checked",
        "46: a list in the class body is taken for a part of the state",
        "machine/state.py:check_new",
        "is_immutable(value)",
        "True",
        hunt=_AT_OPEN,
    ),
    Mutant(
        "class-attribute-lost",
        "46: a checkpoint is made although a command has assigned an attribute of the class",
        "machine/state.py:check_class_values",
        "old is not new",
        "False",
        hunt=_AT_CHECKPOINT,
    ),
    Mutant(
        "slots-not-stored",
        "46: a checkpoint lacks the attributes in slots",
        "codec/classes.py:describe",
        "_slots(kind, container)",
        "{name: each for name, each in _slots(kind, container).items() if container}",
        hunt=_WORKS,
    ),
    Mutant(
        "zone-not-stored",
        "46: a time comes back without its zone",
        "codec/leaves.py:_datetime_bytes",
        " + _zone_bytes(at)",
        "",
        hunt=_WORKS,
    ),
    Mutant(
        "restore-keeps-attributes",
        "46: a restore keeps an attribute that the checkpoint does not have",
        "machine/state.py:read",
        "vars(machine).pop(each, None)",
        "pass",
        hunt=_WORKS,
    ),
    Mutant(
        "index-not-rebuilt",
        "46: a restore does not call after_restore",
        "machine/replicated.py:restore",
        "machine.after_restore()",
        "pass",
        hunt="service",
    ),
    Mutant(
        "query-adds-a-key",
        "46: a query adds a key to a defaultdict on one node",
        "machine/_calls.pyx:run",
        "len(mapping) > size",
        "False",
        hunt="test machine/test_calls.py::test_a_query_does_not_change_the_state",
    ),
    Mutant(
        "state-converted-again",
        "38: each command converts the old state again",
        "machine/replicated.py:_take_over",
        "running.old, running.changed = None, before.changed",
        "running.changed = before.changed",
        hunt="service",
    ),
    Mutant(
        "restored-state-not-converted",
        "38: an old state from a checkpoint is taken for that of a new group, and is dropped at the upgrade",
        "machine/replicated.py:restore",
        "running.changed = changed",
        "running.changed = False",
        hunt=_CONVERSION + "test_the_state_is_converted_once_at_the_instance_of_the_upgrade",
    ),
    Mutant(
        "converted-state-not-checked",
        "46: the conversion leaves a value that no checkpoint can contain",
        "machine/old_conversion.py:convert",
        "after.write(machine, _Nowhere())",
        "pass",
        hunt=_CONVERSION + "test_a_hook_that_leaves_an_old_object_loses_nothing",
    ),
)
