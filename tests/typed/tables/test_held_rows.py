"""A command that holds many rows finds each of them under its present fields, and in linear time (rule 79)."""

import copy
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest

import paxos
from paxos.typed.tables._transaction import TRANSACTIONS

COUNT = 200


@dataclass
class Plain:
    code: int


@dataclass(frozen=True)
class Frozen:
    code: int


@dataclass(slots=True)
class Slotted:
    code: int


@dataclass(frozen=True, slots=True)
class FrozenSlotted:
    code: int


@dataclass(frozen=True, slots=True)
class FrozenBase:
    pass


class OwnSlot(FrozenBase):
    __slots__ = ("code",)
    code: int

    def __init__(self, code: int) -> None:
        self.code = code


@dataclass
class SlottedWithDict(Slotted):
    note: str = ""


class Struct(msgspec.Struct):
    code: int


class Model(pydantic.BaseModel):
    code: int


class Validating(pydantic.BaseModel, validate_assignment=True):
    code: int


@pydantic.dataclasses.dataclass(config={"validate_assignment": True})
class ValidatingDataclass:
    code: int


class Items(TypedDict):
    code: int


class Named(NamedTuple):
    code: int


def machine_with(cls: Any) -> Any:
    class Store(paxos.Replicated):
        rows: paxos.Table[int, cls]
        by_code = paxos.Index[Any]("rows", "code", unique=True)

    return Store()


def run(machine: Any, code: Callable[[], object]) -> None:
    TRANSACTIONS[id(machine)].run(machine, code)


def assign(row: Any, code: int) -> None:
    row.code = code  # Python specializes this store after a few rows


def assign_and_keep_the_dict(row: Any, code: int) -> object:
    before, row.code = vars(row), code
    return before


def replace_and_keep_the_dict(row: Any, code: int) -> object:
    before = vars(row)
    object.__setattr__(row, "__dict__", {"code": code})
    return before


def initialize_and_keep_the_dict(row: Any, code: int) -> object:
    before = vars(row)
    row.__init__(code=code)
    return before


def assign_while_an_exception_passes(row: Any, code: int) -> None:
    with pytest.raises(ZeroDivisionError):
        print(assign_and_keep_the_dict(row, code), 1 / 0)


@pytest.mark.parametrize(
    ("cls", "change"),
    [
        *((cls, assign) for cls in (Plain, Slotted, OwnSlot, SlottedWithDict, Struct, Model, Validating)),
        *((cls, assign_and_keep_the_dict) for cls in (Plain, Model, Validating, ValidatingDataclass)),
        *((cls, replace_and_keep_the_dict) for cls in (Plain, Model)),
        (Model, initialize_and_keep_the_dict),
        (Validating, assign_while_an_exception_passes),
        (Plain, lambda row, code: vars(row).update(code=code)),
        (Plain, lambda row, code: setattr(row, "__dict__", {"code": code})),
        (Frozen, lambda row, code: object.__setattr__(row, "code", code)),
        (Items, lambda row, code: row.update(code=code)),
    ],
)
def test_a_lookup_sees_the_change_of_any_row_that_the_command_has_kept(cls: Any, change: Any) -> None:
    store, rows = machine_with(cls), [cls(code=key) for key in range(COUNT)]

    def command() -> None:
        store.rows.update(enumerate(rows))
        for step in 1, 2:
            for key, row in enumerate(rows):
                old, new = (step - 1) * COUNT + key, step * COUNT + key
                assert old in store.by_code
                _kept = change(row, new)
                assert new in store.by_code  # first, because a lookup of `old` would look at this row anyway
                assert old not in store.by_code

    run(store, command)
    assert [*store.by_code] == [*range(2 * COUNT, 3 * COUNT)]


@pytest.mark.parametrize(
    ("keep", "fields_of"),
    [(vars, lambda kept: kept), (weakref.ref, lambda kept: vars(kept()))],
    ids=["its dict", "a weak reference"],
)
def test_a_lookup_sees_a_change_through_something_else_than_the_row(keep: Any, fields_of: Any) -> None:
    store = machine_with(Plain)
    store.rows.update({key: Plain(key) for key in range(COUNT)})

    def command() -> None:
        for key, kept in enumerate([keep(row) for row in store.rows.values()]):
            assert key in store.by_code
            fields_of(kept)["code"] += COUNT
            assert key + COUNT in store.by_code

    run(store, command)


class OtherPlain:
    code = property(lambda _: -1)


def test_a_lookup_sees_that_a_row_has_got_another_class() -> None:
    store, rows = machine_with(Plain), list[Any](map(Plain, range(COUNT)))

    def command() -> None:
        store.rows.update(enumerate(rows))
        for row in rows:
            assert -1 not in store.by_code
            row.__class__ = OtherPlain
            assert -1 in store.by_code
            row.__class__ = Plain

    run(store, command)


def test_rows_may_be_cleared_while_they_are_watched() -> None:
    store, rows = machine_with(Plain), [Plain(key) for key in range(COUNT)]

    def command() -> None:
        store.rows.update(enumerate(rows))
        assert 0 in store.by_code
        store.rows.clear()
        store.rows.update(enumerate(rows, COUNT))
        assert 0 in store.by_code
        _kept = replace_and_keep_the_dict(rows[0], -1)
        assert 0 not in store.by_code

    run(store, command)


def test_an_object_under_two_keys_moves_both_entries() -> None:
    store, rows = machine_with(Plain), [Plain(key) for key in range(COUNT)]

    def command() -> None:
        store.rows.update(enumerate([*rows, rows[0]]))
        assert len(store.by_code.keys(stop=1)) == 2
        rows[0].code = -1
        assert len(store.by_code.keys(stop=0)) == 2
        store.rows[COUNT] = copy.replace(rows[0], code=COUNT)

    run(store, command)
    rows[1].code = -2  # the command has ended, so this object is no row any more
    run(store, lambda: len(store.by_code))
    assert [*store.by_code] == [-1, *range(1, COUNT + 1)]


@pytest.mark.parametrize("base", [Plain, Model, Validating, Named, FrozenSlotted, Slotted])
def test_lookups_read_each_row_a_few_times(base: Any) -> None:
    reads = 0

    class Counting(base):  # type: ignore[misc]
        __slots__ = ()

        def __getattribute__(self, name: str) -> Any:
            nonlocal reads
            reads += name == "code"
            return super().__getattribute__(name)

    store = machine_with(Counting)
    rows = (Counting(code=key) for key in range(COUNT))

    def command() -> None:
        for key, row in enumerate(rows if base is Slotted else [*rows]):  # nothing reports the change of a slot
            if key not in store.by_code:
                store.rows[key] = row

    run(store, command)
    assert len(store.by_code) == COUNT
    assert reads < 10 * COUNT
