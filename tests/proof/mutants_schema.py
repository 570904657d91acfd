"""Bugs by which a release changes the meaning of a stored value, or loses it."""

from __future__ import annotations

from proof.mutant import Mutant

_CHANGES = "test typed/releases/test_schema_changes.py::test_"
_HIDDEN = "test typed/releases/test_hidden_values.py::test_"

SCHEMA = (
    Mutant(
        "new-default-changes-rows",
        "85: a row that omits a field gets the default of the new class",
        "typed/tables/row_codec.py:_record",
        "fields.setdefault(field, defaults.get(field, None if old is None else NO_VALUE))",
        "fields[field] = defaults.get(field)",
        hunt=_CHANGES + "a_new_default_affects_only_new_objects",
    ),
    Mutant(
        "new-default-changes-attribute",
        "85: an attribute that no command has assigned follows its default",
        "typed/tables/loading.py:_load_attributes",
        " or codec.encode_row(getattr(owner, name)) != data",
        "",
        hunt=_CHANGES + "a_new_default_affects_only_new_objects",
    ),
    Mutant(
        "missing-name-accepted",
        "85: a rename without its decorator hides the values",
        "typed/tables/changes.py:_missing",
        "gone := _gone(old, new)",
        "gone := []",
        hunt=_CHANGES + "the_classes_alone_refuse_a_release",
    ),
    Mutant(
        "hidden-name-gets-another-type",
        "85: only the names of the class in force keep their types",
        "typed/tables/view.py:__init__",
        "Changes(old.all_names(), owner)",
        "Changes(old.names, owner)",
        hunt=_CHANGES + "a_name_keeps_its_type_while_it_is_hidden",
    ),
    Mutant(
        "narrower-rows-not-checked",
        "85: a narrower field is accepted without a look at the rows",
        "typed/tables/changes.py:_is_narrowed",
        "not self._types.widens(was.allows, now.allows)",
        "False",
        hunt=_CHANGES + "a_wider_type_is_free_and_a_narrower_one_needs_fitting_rows",
    ),
    Mutant(
        "write-erases-hidden-fields",
        "85: a command erases the fields that its class lacks",
        "typed/tables/hidden_values.py:merged",
        "return self._bare.encode_row(result)",
        "return row",
        hunt=_HIDDEN + "a_row_keeps_its_hidden_values",
    ),
    Mutant(
        "withdrawn-value-lost",
        "85: a changed object loses a value that its class has not retired",
        "typed/tables/hidden_values.py:_check_loss",
        "self._retired[name]",
        "values.keys()",
        hunt=_HIDDEN + "a_row_keeps_its_hidden_values",
    ),
    Mutant(
        "hidden-values-show-the-releases",
        "85: the hidden values of a row depend on when a node has released it",
        "typed/tables/_transaction.pyx:with_hidden",
        "self.before if store.original is None else store.original.get(self.key)",
        "self.before",
        hunt=_HIDDEN + "a_row_keeps_its_hidden_values",
    ),
    Mutant(
        "checkpoint-lacks-hidden-tables",
        "85: a checkpoint has only the tables of the class in force",
        "typed/tables/stored.py:held_by",
        "tables | hidden.tables",
        "tables",
        hunt=_HIDDEN + "tables_and_attributes_stay_without_their_classes",
    ),
    Mutant(
        "new-row-inherits-hidden-values",
        "85: a row gets the hidden values of a deleted one",
        "typed/tables/_transaction.pyx:with_hidden",
        "self.key in store.deleted",
        "False",
        hunt=_HIDDEN + "a_row_keeps_its_hidden_values",
    ),
    Mutant(
        "attribute-loses-hidden-fields",
        "85: a changed attribute loses the fields that its class lacks",
        "typed/tables/_transaction.pyx:_with_hidden",
        "replacing(before, ",
        "replacing(None, ",
        hunt=_HIDDEN + "an_attribute_keeps_its_hidden_fields",
    ),
    Mutant(
        "hidden-values-look-like-a-change",
        "85: a nested query fails on a row with hidden values",
        "typed/tables/_transaction.pyx:use",
        "= codec, has_changed",
        "= codec, False",
        hunt=_HIDDEN + "a_row_keeps_its_hidden_values",
    ),
    Mutant(
        "filler-not-read",
        "85: a row without a field does not get its recorded default",
        "typed/codec/_values.pyx:field",
        "layout.fillers[index] is None",
        "True",
        hunt=_HIDDEN + "a_rollback_needs_a_default_for_the_rows_without_the_field",
    ),
    Mutant(
        "fields-in-recorded-order",
        "85: an object gets its attributes in the order of an earlier class",
        "typed/codec/_values.pyx:fields",
        "for index in layout.positions",
        "for index in sorted(layout.positions)",
        hunt=_CHANGES + "the_style_and_the_order_of_a_class_are_free",
    ),
)
