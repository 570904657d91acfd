"""Mutants of typed state machines: their state in checkpoints."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["STATE"]

_WORKS: Final = "test typed/test_state.py::test_ordinary_python_survives_a_checkpoint"
_AT_OPEN: Final = "test typed/test_state.py::test_a_mistake_is_refused_at_open_and_the_advice_works"
_AT_CHECKPOINT: Final = (
    "test typed/test_state.py::test_a_command_or_a_checkpoint_fails_with_the_path_to_the_value_and_the_advice_works"
)

STATE: Final = (
    Mutant(
        "helper-becomes-a-hook",
        "46: a helper of a mixin replaces validate()",
        "typed/hooks.py:check_hooks",
        "cls.__mro__",
        "[cls]",
        hunt="test typed/test_hooks.py::test_a_hook_needs_the_mark",
    ),
    Mutant(
        "class-body-not-checked",
        "46: a list in the class body is taken for a part of the state",
        "typed/tables/declared.py:is_constant",
        "is_immutable(value)",
        "True",
        hunt=_AT_OPEN,
    ),
    Mutant(
        "class-attribute-lost",
        "46: a checkpoint is made although a command has assigned an attribute of the class",
        "typed/state.py:check_class_values",
        "old is not new",
        "False",
        hunt=_AT_CHECKPOINT,
    ),
    Mutant(
        "slots-not-stored",
        "46: a checkpoint lacks the attributes in slots",
        "typed/codec/classes.py:describe",
        "_slots(cls, container)",
        "{name: each for name, each in _slots(cls, container).items() if container}",
        hunt=_WORKS,
    ),
    Mutant(
        "zone-not-stored",
        "46: a time comes back without its zone",
        "typed/codec/leaves.py:zone_bytes",
        "if value.tzinfo is None:",
        "if True:",
        hunt=_WORKS,
    ),
    Mutant(
        "restore-keeps-attributes",
        "46: a restore keeps an attribute that the checkpoint does not have",
        "typed/tables/attributes.py:_set",
        "self._own.pop(name, None)",
        "pass",
        hunt=_WORKS,
    ),
    Mutant(
        "attribute-needs-no-annotation",
        "46: a command stores an attribute that the schema lacks",
        "typed/tables/_transaction.pyx:accept_attributes",
        "name not in self.annotated",
        "False",
        hunt="test typed/tables/test_tables.py::test_a_call_that_fails_has_changed_nothing",
    ),
    Mutant(
        "attribute-changes-in-place",
        "77: an attribute holds a list, whose changes no undo covers",
        "typed/tables/_transaction.pyx:accept_attributes",
        "not is_scalar(value)",
        "False",
        hunt="test typed/tables/test_without_tables.py::test_no_attribute_ever_holds_a_mutable_value",
    ),
)
