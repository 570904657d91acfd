"""Mutants of typed state machines: their state in checkpoints, and its conversion at an upgrade."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["STATE"]

_WORKS: Final = "test machine/test_state.py::test_ordinary_python_survives_a_checkpoint"
_AT_OPEN: Final = "test machine/test_state.py::test_a_mistake_is_refused_at_open_and_the_advice_works"
_AT_CHECKPOINT: Final = (
    "test machine/test_state.py::test_a_command_or_a_checkpoint_fails_with_the_path_to_the_value_and_the_advice_works"
)
_BY_NAMES: Final = "test machine/deploy/test_by_names.py::"
_NAMES: Final = "test machine/deploy/test_names.py::"

STATE: Final = (
    Mutant(
        "helper-becomes-a-hook",
        "46: a helper of a mixin replaces validate()",
        "machine/hooks.py:check_hooks",
        "kind.__mro__",
        "[kind]",
        hunt="test machine/test_hooks.py::test_a_hook_needs_the_mark",
    ),
    Mutant(
        "class-body-not-checked",
        "46: a list in the class body is taken for a part of the state",
        "machine/tables/declared.py:is_constant",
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
        "machine/codec/classes.py:describe",
        "_slots(kind, container)",
        "{name: each for name, each in _slots(kind, container).items() if container}",
        hunt=_WORKS,
    ),
    Mutant(
        "zone-not-stored",
        "46: a time comes back without its zone",
        "machine/codec/leaves.py:zone_bytes",
        "if value.tzinfo is None:",
        "if True:",
        hunt=_WORKS,
    ),
    Mutant(
        "restore-keeps-attributes",
        "46: a restore keeps an attribute that the checkpoint does not have",
        "machine/state.py:clear",
        "del vars(machine)[name]",
        "pass",
        hunt=_WORKS,
    ),
    Mutant(
        "attribute-needs-no-annotation",
        "46: a command stores an attribute that the schema lacks",
        "machine/tables/_transaction.pyx:accept_attributes",
        "name not in self.annotated",
        "False",
        hunt="test machine/tables/test_tables.py::test_a_call_that_fails_has_changed_nothing",
    ),
    Mutant(
        "attribute-changes-in-place",
        "77: an attribute holds a list, whose changes no undo covers",
        "machine/tables/_transaction.pyx:accept_attributes",
        "not is_scalar(value)",
        "False",
        hunt="test machine/tables/test_without_tables.py::test_no_attribute_ever_holds_a_mutable_value",
    ),
    Mutant(
        "converted-state-not-checked",
        "46: the conversion leaves a value that no checkpoint can contain",
        "machine/deploy/conversion.py:run",
        "self._settle(reader, final)",
        "pass",
        hunt=_BY_NAMES + "test_a_loss_that_only_the_state_shows_fails_the_conversion",
    ),
    Mutant(
        "conversion-drops-an-attribute",
        "46: new code opens although it has no place for an old attribute",
        "machine/deploy/route.py:refuse",
        "if not obstacles:",
        "if True:",
        hunt=_BY_NAMES + "test_a_loss_is_refused_without_the_state",
    ),
    Mutant(
        "conversion-changes-a-default",
        "46: an attribute that no command has set takes the default of the new code",
        "machine/deploy/conversion.py:_take",
        "root.moved(reader.other_defaults(root, kind) | stored)",
        "root.moved(stored)",
        hunt=_BY_NAMES + "test_an_object_and_its_checkpoint_give_the_same_new_state",
    ),
    Mutant(
        "conversion-calls-any-factory",
        "46: a new field gets another random default on each node",
        "machine/deploy/schema_changes.py:defaults_of",
        " and is_deterministic(factory)",
        "",
        hunt=_BY_NAMES + "test_a_loss_is_refused_without_the_state",
    ),
    Mutant(
        "unnamed-change-accepted",
        "46: a conversion resets a field that it does not name",
        "machine/deploy/conversion.py:_compare",
        ":= comparison.unnamed",
        ":= {}",
        hunt=_NAMES + "test_an_unnamed_change_is_refused_with_the_names_that_allow_it",
    ),
    Mutant(
        "converted-row-not-checked",
        "46: a conversion leaves a row that does not fit",
        "machine/deploy/old_tables.py:finish",
        "real.misfit(key, row)",
        "None",
        hunt=_NAMES + "test_a_slip_fails_the_trial",
    ),
    Mutant(
        "reverse-not-tried",
        "46: a reverse first fails in the rollback",
        "machine/replicated.py:convert_state",
        "counts |= _try_reverse(root, new, type(old))",
        "pass",
        hunt=_NAMES + "test_a_slip_fails_the_trial",
    ),
    Mutant(
        "cache-stays-in-place",
        "46: an object that changes its class keeps a value that the old code has cached",
        "machine/deploy/in_place.py:_class_for",
        " or has_cache or not all(_is_ordinary(new, name) for name in names)",
        "",
        hunt="test machine/deploy/test_in_place.py::test_the_result_is_that_of_a_checkpoint",
    ),
)
