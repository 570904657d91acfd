"""A drop removes the values of a name at any depth, and changes nothing else (rule 90)."""

from collections import Counter
from dataclasses import dataclass, field
from typing import Any, TypedDict

import pydantic
import pytest

import paxos
from dropped_names import NAMES, Retired, Retyped, Shop
from lone_leader import LoneLeader
from paxos.group.system.recorded_schemas import RecordedSchemas
from paxos.group.system.records import Drop
from paxos.machine.context import Context
from paxos.typed.releases.schema import Schema
from paxos.typed.tables.dropping import count_values, layout_after
from paxos.typed.tables.stored import write_state
from paxos.typed.tentative import Tentative
from releases import named

pytestmark = pytest.mark.slow


def drop(leader: LoneLeader, *names: str) -> None:
    """Begins the drop. The next call of ``lead`` with the same class sweeps the rows."""
    tentative = Tentative(leader.root, None, Context(), print)
    tentative.lay_out(layout_after(leader.applied.pinned(), [Drop(b"", 0, name, 0, ("",)) for name in names]))
    leader.applied.apply_changes(tentative.journal.take(), print)
    assert leader.applied.checksum() == tentative.journal.checksum()


def counted(leader: LoneLeader, *names: str) -> list[int]:
    list(count_values(leader.applied.pinned(), counts := Counter(dict.fromkeys(names, 0))))
    return [*counts.values()]


def stored(leader: LoneLeader) -> bytes:
    pieces: list[bytes] = []
    write_state(leader.applied.pinned(), pieces.extend)
    return b"".join(pieces)


def test_a_dropped_name_is_free_for_another_type() -> None:
    leader = LoneLeader(Shop())
    leader.execute(Shop.fill(600))
    leader.lead(Retired)
    assert counted(leader, *NAMES) == [600, 1, 1]
    drop(leader, *NAMES)
    leader.lead(Retired)
    assert b"secret" not in stored(leader)
    leader.lead(Retyped)
    assert leader.view.seen(599) == (599, 7, 0, 8)
    leader.execute(Retyped.mark(5))
    leader.lead(Retired)
    drop(leader, "coupons")
    leader.lead(Retyped)
    assert leader.view.seen(5) == (5, 9, 0, 9)
    leader.lead(Retired)
    drop(leader, *NAMES)
    leader.lead(Retired)
    leader.lead(Shop)
    assert leader.view.seen(5) == (5, "", 0, "")


@dataclass(frozen=True)
class Tag:
    note: str
    size: int


@dataclass
class Box:
    tags: dict[str, list[Tag]]
    note: str
    first: Tag = Tag("secret", 1)
    shared: list[list[int]] = field(default_factory=list)


class Boxes(paxos.Replicated):
    boxes: paxos.Table[int, Box]
    usual: Tag = Tag("secret", 2)
    last: Tag | None = None

    @paxos.command
    def fill(self) -> None:
        self.last = Tag("secret", 3)
        for key in 1, 2:
            self.boxes[key] = Box({"a": [Tag("secret", 4), Tag("secret", 5)]}, "stays", shared=[[1]] * 2)


@named("Tag")
@dataclass(frozen=True)
class BareTag:
    size: int


@named("Box")
@dataclass
class BareBox:
    tags: dict[str, list[BareTag]]
    note: str
    first: BareTag = BareTag(0)
    shared: list[list[int]] = field(default_factory=list)


class BareBoxes(paxos.Replicated):
    boxes: paxos.Table[int, BareBox]
    usual: BareTag = BareTag(0)
    last: BareTag | None = None

    @paxos.command
    def turn(self) -> None:
        self.boxes[2].tags["a"].reverse()


def test_a_required_field_goes_from_inner_objects_attributes_and_defaults() -> None:
    leader = LoneLeader(Boxes())
    leader.execute(Boxes.fill())
    leader.lead(BareBoxes)
    assert counted(leader, "Tag.note") == [5]
    drop(leader, "Tag.note")
    leader.tentative = Tentative(leader.root, BareBoxes, leader.context, print)
    leader.execute(BareBoxes.turn())  # a dropped value refuses no write, even before the sweep
    leader.lead(BareBoxes)
    assert b"secret" not in stored(leader)
    box = leader.view.boxes[1]
    assert box == BareBox({"a": [BareTag(4), BareTag(5)]}, "stays", BareTag(1), [[1], [1]])
    assert box.shared[0] is box.shared[1]
    assert (leader.view.usual, leader.view.last) == (BareTag(2), BareTag(3))


class Idle(paxos.Replicated):
    @paxos.command
    def idle(self) -> None:
        pass


def holding(row: Any, first: object = None) -> Any:
    def begin(self: Any) -> None:
        if first is not None:
            self.rows[1] = first

    hints = {"rows": paxos.Table[int, list[row]], "others": paxos.Table[int, int]}
    return type("Rows", (Idle,), {"__annotations__": hints, "__init__": begin})


def test_a_model_forgets_that_a_dropped_field_was_set() -> None:
    def model(**more: Any) -> Any:
        return pydantic.create_model("Model", size=(int, 0), url=(pydantic.HttpUrl, ...), **more)

    old = model(note=(str, ""))
    leader = LoneLeader(holding(old, [old(size=0, note=note, url="https://a.b/") for note in ("", "secret")])())
    leader.lead(without := holding(model()))
    drop(leader, "Model.note")
    leader.lead(without)
    leader.lead(holding(new := model(note=(int, 7))))
    assert [each.model_fields_set for each in leader.view.rows[1]] == [{"size", "url"}] * 2
    assert leader.view.rows[1] == [new(size=0, url="https://a.b/")] * 2


class Address(TypedDict):
    code: int


@named("Address")
class OtherAddress(TypedDict):
    code: str


@named("Tag")
@dataclass(frozen=True)
class OtherTag:
    note: int
    size: int


def test_a_table_is_in_the_way_if_its_rows_cannot_do_without_a_name() -> None:
    for old, new, row, names in (
        (Address, OtherAddress, {"code": 1}, ["rows"]),
        (Tag, OtherTag, Tag("a", 1), ["Tag.note", "rows"]),
    ):
        before, after = holding(old, [row]), holding(new)
        assert Schema({0: after}).names_in_the_way("", RecordedSchemas(union=Schema({0: before}).description)) == names
        drop(leader := LoneLeader(before()), *names)
        leader.lead(after)
        assert len(leader.view.rows) == 0
