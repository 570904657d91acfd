"""The digest of a typed state finds each difference, and never accuses a correct node (rule 19)."""

import enum
import io
import uuid
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import Any, override

import attrs
import pydantic
import pytest

import paxos
from other_pythons import OTHERS, output_of
from paxos.group.system.results import Results
from paxos.typed.bookkeeping import applied_state, join_node

pytestmark = pytest.mark.slow


class Color(enum.Enum):
    RED = 1
    BLUE = 2


@dataclass(frozen=True)
class Link:
    number: int
    rest: Link | None = None
    unset: int = field(default=0, init=False)  # only a restored object has it in its __dict__

    @cached_property
    def double(self) -> int:
        return 2 * self.number


@attrs.frozen(cache_hash=True)
class Name:
    text: str


class Model(pydantic.BaseModel, frozen=True):
    number: int
    text: str = "a"


Item = (
    int | float | str | bytes | Decimal | Fraction | date | uuid.UUID | Color | Link | Name | Model
    | tuple[int, ...] | frozenset[int]
)  # fmt: skip


class Holder(paxos.Replicated):
    rows: paxos.Table[int, int]
    items: tuple[Item, ...] = ()
    count: int = 0

    @paxos.command
    def split(self, text: str) -> None:
        self.items = tuple(text.split())


def holding(*items: Any, cls: type[Holder] = Holder) -> Holder:
    machine = cls()
    machine.items, machine.count = items, 1
    return machine


def saved(machine: Holder) -> io.BytesIO:
    machine.snapshot(snapshot := io.BytesIO())
    snapshot.seek(0)
    return snapshot


def compared(machine: Holder) -> int:
    """Returns the checksum that a node sends for this state."""
    results = Results({0: machine})
    state = results.until(1, results.scope(), True).state
    assert state is not None
    return state


def chain(last: int) -> Link:
    link = Link(last)
    for number in range(2000):
        link = Link(number, link)
    return link


def different() -> list[Holder]:
    items = [1, 1.0, "1", b"1", Decimal(1), float("nan"), (1, 2), (2, 1), *Color, Model(number=1, text="a")]
    for n in 1, 2:
        items += [Fraction(1, n), date(2000, 1, n), uuid.UUID(int=n), Name(str(n)), Model(number=n), chain(n)]
        items += [(*range(100_000), n), bytes(10**7) + bytes([n]), n << 100_000, frozenset([n, 3])]
    return [Holder(), *map(holding, items)]


def test_each_difference_counts_at_any_size_and_depth() -> None:
    machines = [*different(), other_row := holding(1), other_count := holding(1)]
    other_row.rows[0] = other_count.count = 2
    assert len({*map(compared, machines)}) == len({each.digest() for each in machines}) == len(machines)


def test_a_restored_state_has_the_digest_of_the_live_one() -> None:
    for machine in different():
        machine.rows[1] = 2
        (copy := Holder()).restore(saved(machine))
        assert compared(copy) == compared(machine)


@pytest.mark.long
def test_another_process_has_the_same_digests() -> None:
    program = "import sys; sys.path += sys.argv[1:]; from test_digests import *; print(*map(compared, different()))"
    expected = [str(compared(each)) for each in different()]
    for python in OTHERS:
        assert output_of(python, program, str(Path(__file__).parent)).split() == expected, python


def test_caches_sharing_and_the_order_of_attributes_do_not_count() -> None:
    one, other = holding(link := Link(1), link, name := Name("a")), holding(Link(1), Link(1), Name("a"))
    assert link.double
    hash(name)
    vars(link)["number"] = vars(link).pop("number")
    vars(one)["items"] = vars(one).pop("items")
    assert compared(one) == compared(other)


class Renamed(Holder):
    pass


def test_the_state_machine_may_be_renamed() -> None:
    assert compared(holding(1, cls=Renamed)) == compared(holding(1))


def test_a_table_or_an_attribute_counts_only_once_it_is_used() -> None:
    """A release of the library may add them to a recipe, while other nodes run the release before."""

    class Grown(Holder):
        more_rows: paxos.Table[int, int]
        limit: int = 5

    assert compared(holding(1, cls=Grown)) == compared(holding(1))


def test_the_digest_follows_the_class_in_force() -> None:
    old, new = holding(1), Renamed()
    old.rows[1] = 2
    join_node(new)
    new.restore(saved(old))
    applied_state(new).show_in(new)
    assert (compared(new), new.digest()) == (compared(old), old.digest())


def test_an_own_digest_is_refused() -> None:
    with pytest.raises(TypeError, match=r"Own defines digest\(\)"):

        class Own(Holder):
            @override
            def digest(self) -> str:
                return ""
