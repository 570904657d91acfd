"""A row that a command has changed fits the annotation of its table (rule 77)."""

import dataclasses
import enum
import functools
import re
import types
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, NotRequired, TypeVar

import attrs
import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

import paxos

T = TypeVar("T")


class Base(paxos.Replicated):
    @paxos.command
    def do(self, action: Any) -> None:
        action(self.rows)


def made(name: str, hints: dict[str, Any], *bases: Any, **body: Any) -> Any:
    body |= {"__annotations__": hints, "__module__": __name__}
    return types.new_class(name, bases, exec_body=lambda space: space.update(body))


def shop_of(hint: Any, row: Any) -> Any:
    shop = made("Shop", {"rows": paxos.Table[int, hint]}, Base)()
    shop.do(lambda rows: rows.update({3: row}))
    return shop


def refuses(shop: Any, action: Callable[[Any], object], text: str) -> None:
    before = shop.digest()
    with pytest.raises(TypeError, match=re.escape(f"Shop.rows[3]{text}")):
        shop.do(action)
    assert shop.digest() == before


FIELDS = {"price": float, "tags": list[str]}
STYLES = {
    "dataclass": lambda: dataclass(made("Order", FIELDS)),
    "slots": lambda: dataclass(made("Order", FIELDS), slots=True),
    "frozen": lambda: dataclass(made("Order", FIELDS), frozen=True),
    "attrs": lambda: attrs.define(made("Order", FIELDS)),
    "attrs with a dict": lambda: attrs.define(made("Order", FIELDS), slots=False),
    "msgspec": lambda: made("Order", FIELDS, msgspec.Struct),
    "pydantic": lambda: made("Order", FIELDS, pydantic.BaseModel),
    "pydantic dataclass": lambda: pydantic.dataclasses.dataclass(made("Order", FIELDS)),
    "plain": lambda: made("Order", FIELDS, __init__=lambda self, **fields: vars(self).update(fields)),
}


@pytest.mark.parametrize("style", STYLES)
def test_a_changed_row_must_fit(style: str) -> None:
    shop = shop_of(cls := STYLES[style](), row := cls(price=1.5, tags=[]))
    put, drop = (setattr, delattr) if style == "msgspec" else (object.__setattr__, object.__delattr__)
    refuses(shop, lambda rows: put(rows[3], "price", "1"), ".price is the str '1', but must be float")
    refuses(shop, lambda rows: rows[3].tags.append(None), ".tags[0] is None, but must be str")
    refuses(shop, lambda rows: drop(rows[3], "price"), ".price is missing, but must be float")
    refuses(shop, lambda rows: rows.update({3: None}), " is None, but must be Order")
    refuses(shop, lambda rows: rows.update({3: {}}), " is a dict, but must be Order")
    if hasattr(row, "__dict__"):
        refuses(shop, lambda rows: put(rows[3], "prize", 1), ".prize is not a field of Order")
    shop.do(lambda rows: (put(rows[3], "price", "for a moment"), put(rows[3], "price", 2)))
    assert shop.rows[3].price == 2


class Color(enum.Enum):
    RED = "red"


class Rights(enum.Flag):
    READ, WRITE = 1, 2


class Pair(NamedTuple):
    left: int
    color: Color = Color.RED


class Keys(TypedDict):
    size: int
    color: NotRequired[Color]


@dataclass
class Paint:
    color: Color
    price: Decimal = 0


@dataclass
class Gloss(Paint):
    layers: int = 1


class Address(pydantic.BaseModel):
    city: str
    color: Color = Color.RED
    _note: str = ""


class User(pydantic.BaseModel):
    address: Address | None = None


class Lazy:
    size: int = 0


@attrs.define(slots=False)
class Untyped:
    size = attrs.field()


@pytest.mark.parametrize(
    ("hint", "good", "bad", "text"),
    [
        (int, 1, 1.0, " is the float 1.0, but must be int"),
        (None, None, 0, " is the int 0"),
        (Annotated[int, msgspec.Meta(ge=0)], -1, "", " is the str"),
        (dict[str, Any], {"a": [1]}, {1: 1}, ".keys() is the int 1"),
        (list[int], [0] * 5000, [0] * 5000 + [""], "[5000] is the str"),
        (tuple[int | str, int], ("a", 1), ("a", "a"), "[1] is the str"),
        (list[Keys | None] | tuple[Keys], [None], [{}], "[0]['size'] is missing"),
        (tuple[Keys | dict, Keys], ({}, {"size": 1}), ({},) * 2, "[1]['size'] is missing"),
        (Pair, Pair(1), Pair("1"), "[0] is the str '1', but must be int"),
        (Pair, Pair(1), (1, Color.RED), " is a tuple, but must be Pair"),
        (Keys, {"size": 1}, {"size": 1, "colour": 1}, ".keys() is the str 'colour'"),
        (Keys, {"size": 1}, {"size": 1, "color": "red"}, "['color'] is the str"),
        (Paint, Paint(Color.RED), Paint(Color.RED, 1), ".price is the int 1, but must be decimal.Decimal"),
        (Paint, Gloss(Color.RED), Gloss(Color.RED, layers=""), ".layers is the str"),
        (User, User(address={"city": ""}), User().model_copy(update={"address": {"city": ""}}), ".address is a dict"),
        (User, User(), User(address=Address.model_construct()), ".address.city is missing"),
        (User, User(), User().model_copy(update={"adress": None}), ".adress is not a field of User"),
        (Lazy, Lazy(), Lazy, " is a type"),
        (Untyped, Untyped(1), 1, " is the int"),
    ],
)
def test_the_message_names_the_part_that_does_not_fit(hint: Any, good: Any, bad: Any, text: str) -> None:
    refuses(shop := shop_of(hint, good), lambda rows: rows.update({3: bad}), text)
    with pytest.raises(TypeError) as caught:  # a unit test assigns outside of a command
        shop.rows[3] = bad
    assert f".rows[3]{text}" in str(caught.value)


class Phone(str):
    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> Any:
        return handler(str)


class Page(pydantic.BaseModel, Generic[T]):  # noqa: UP046 (users also write this)
    items: list[T]


@dataclass
class Checked:
    size: int
    as_text = pydantic.field_validator("size")(lambda size: str(size))


class Changed(pydantic.BaseModel):
    size: int | str

    @pydantic.model_validator(mode="after")
    def as_text(self) -> Any:
        self.size = self._undeclared = str(self.size)
        return self


class Parcel(pydantic.BaseModel):
    inner: Changed | None = None

    @pydantic.model_validator(mode="after")
    def check(self) -> Any:
        return self


def test_a_validator_of_the_whole_model_exempts_no_field() -> None:
    with pytest.raises(TypeError, match=r"inner is a dict, but must be Changed \| None.* widen the annotation"):
        shop_of(Parcel, Parcel().model_copy(update={"inner": {"size": 1}}))


class Started(pydantic.BaseModel):
    size: int

    def model_post_init(self, context: Any) -> None:
        self._undeclared = 1


AS_TEXT = pydantic.AfterValidator(lambda value: str(value))
VALUES, EXTRAS = {"model_config": {"use_enum_values": True}}, {"model_config": {"extra": "allow"}}


def validator(mode: Any, field: str = "x") -> dict[str, Any]:
    return {"check": pydantic.field_validator(field, mode=mode)(lambda value: str(value))}


def model_with(hint: Any, body: dict[str, Any]) -> Any:
    return made("Model", {"x": hint, "other": int}, pydantic.BaseModel, other=0, **body)


@pytest.mark.parametrize(
    ("hint", "given", "body"),
    [
        (dict[Color, list[Color | None]], {"red": ["red"]}, VALUES),
        (tuple[Literal[Color.RED], Rights], (Color.RED, 3), VALUES),
        (tuple[Paint, Pair, Keys], ({"color": "red"}, (1, "red"), {"size": 1, "color": "red"}), VALUES),
        (tuple[Paint, Keys], ({"color": "red", "more": 1}, {"size": 1, "more": 1}), EXTRAS),
        (int, 1, validator("after")),
        (int, 1, validator("plain", "*")),
        (Annotated[int, AS_TEXT], 1, {}),
        (list[Annotated[int, AS_TEXT]], [1], {}),
        (pydantic.SkipValidation[int], "a", {}),
        (tuple[pydantic.Json, pydantic.Json[list[int]]], ("[1]", "[1]"), {}),
        (pydantic.JsonValue, {"a": [1, None]}, {}),
        (tuple[Checked, Changed, Started], [{"size": 1}] * 3, {}),
        (Phone, "1", {}),
        (tuple[pydantic.HttpUrl, pydantic.SecretStr, pydantic.IPvAnyAddress], ("http://a.example", "a", "::1"), {}),
        (tuple[pydantic.AwareDatetime, pydantic.ByteSize, pydantic.Base64Str], (0, "1kB", "YQ=="), {}),
        (tuple[Page[int], pydantic.RootModel[list[int]]], ({"items": [1]}, [1]), {}),
        (tuple[set[int], Sequence[int]], (["1"], ("1",)), {}),
        (list[int], ..., {"x": ()}),
        (str, ..., {"x": None}),
    ],
)
def test_what_pydantic_has_validated_fits(hint: Any, given: Any, body: dict[str, Any]) -> None:
    row = (cls := model_with(hint, body))(more=1, **{} if given is ... else {"x": given})
    assert shop_of(cls, row).rows[3] == row


@pytest.mark.parametrize(
    ("hint", "good", "bad", "body"),
    [
        (Color, "red", "red", {}),
        (Color, "red", "green", VALUES),
        (Address, {"city": ""}, Address.model_construct(city="", color="red"), VALUES),
        (int, 1, "1", EXTRAS),
        (int, 1, "1", validator("before")),
        (int, 1, "1", validator("after", "other")),
        (Annotated[pydantic.PositiveInt, pydantic.BeforeValidator(lambda value: value)], 1, "1", {}),
        (pydantic.HttpUrl, "http://a.example", "http://a.example", {}),
        (pydantic.UUID4, uuid.UUID(int=0, version=4), "", {}),
        (set[int], [], [], {}),
    ],
)
def test_other_fields_of_models_are_checked(hint: Any, good: Any, bad: Any, body: dict[str, Any]) -> None:
    shop = shop_of(cls := model_with(hint, body), cls(x=good))
    refuses(shop, lambda rows: setattr(rows[3], "x", bad), ".x")


def test_the_check_runs_no_validator() -> None:
    calls: list[int] = []
    cls = model_with(Annotated[int, pydantic.BeforeValidator(lambda value: calls.append(value) or value)], {})
    shop_of(cls, cls(x=1)).do(lambda rows: setattr(rows[3], "x", 2))
    assert calls == [1]


@dataclass(eq=False)
class Knot:
    others: list[Knot] = dataclasses.field(default_factory=list)
    size: int = 0


def test_a_row_may_have_cycles_but_no_endless_depth() -> None:
    knots = [Knot() for _ in range(30)]
    for each in knots:
        each.others += knots
    refuses(shop := shop_of(Knot, knots[0]), lambda rows: setattr(rows[3], "size", ""), ".others[0].size is the str")
    with pytest.raises(TypeError, match="must be nested less deeply"):
        shop.rows[3] = functools.reduce(lambda inner, _: Knot([inner]), range(600), Knot())


@dataclass
class Link:
    rest: Link | None = None


def test_a_chain_that_is_too_long_is_not_called_a_wrong_type() -> None:
    shop = shop_of(Link, Link())
    with pytest.raises(TypeError, match="must be nested less deeply"):
        shop.rows[3] = functools.reduce(lambda inner, _: Link(inner), range(600), Link())
