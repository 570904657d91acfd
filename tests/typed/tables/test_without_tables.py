"""A command that raises has changed no attribute, also in a class without a table (rule 77)."""

import contextlib
import io
from typing import Any

import pytest

import paxos
from two_releases import FROZEN, releases

CARD = """
{before}
class M({base}):
    emits = int
    credit: int = 5

    @paxos.command(raises=ValueError)
    def pay(self, amount: int) -> int:
        self.credit -= amount
        self.emit("paid", amount)
        self.helper()
        if self.credit < 0:
            raise ValueError
        return self.credit

    def helper(self): {helper}
    {body}
"""
ORDER = "@dataclass(frozen=True)\nclass Order: "


def cards(body: str = "", before: str = "", helper: str = "pass", base: str = "paxos.Replicated") -> list[Any]:
    return releases(CARD.format(body=body.replace("\n", "\n    "), before=before, helper=helper, base=base))


UNDONE = [
    ("",),
    ("FEE = 1; time_limit = 5; rates: ClassVar[dict] = {}",),
    ("x: tuple[tuple[str, Decimal | uuid.UUID | datetime.date | http.HTTPStatus | Literal[1]], ...] = ()",),
    ("x: frozenset[int]", "", "self.x = frozenset([1])"),
    ("@property\ndef x(self): ...\n@x.setter\ndef x(self, value): self.credit += value", "", "self.x = 0"),
    ("@paxos.query\ndef show(self) -> dict: return vars(self)",),  # a query changes without an upgrade
    ("", "", "self.add_effect(1)", "paxos.recipes.Outbox[int]"),
    ("", "", "pass", "paxos.recipes.Counter"),
    ("", "", "self.void_ticket('', '', True)", "paxos.recipes.Outbox[int]"),
    ("", "@dataclass"),
    *[("x: Order | None = None", f"{each} a: int", "self.x = Order(a=1)") for each in FROZEN],
    *[(f"x: {each}", "", "self.x = (self.credit,)") for each in ("Any", "object", "tuple", "Sequence[int]")],
    *[("x: int", "", each) for each in ("setattr(self, 'x', self.credit)", "self.__dict__['x'] = self.credit")],
]


@pytest.mark.parametrize("case", UNDONE, ids=" ".join)
def test_a_command_that_raises_is_undone(case: tuple[str, ...]) -> None:
    card = cards(*case)[0]()
    card._paxos_check()
    assert card.pay(1) == 4
    before = dict(vars(card))
    with pytest.raises(ValueError, match=r"^$"):
        card.pay(10)
    assert vars(card) == before
    assert ("paid", 10) not in card.paxos.emitted


#: The annotation of ``x``, the code above the class, and a value that can change in place.
MUTABLE = [
    *[(each, "", "([],)") for each in ("Any", "object", "tuple", "tuple[Any, ...]", "Sequence[int]", "Final")],
    *[
        (hint, "import array, random, types", f"{name}({argument})")
        for name, argument in [("random.Random", 1), ("array.array", "'b'"), ("bytearray", ""), ("types.SimpleNamespace", "")]
        for hint in (name, "Any")
    ],
    ("Order", "class Order(TypedDict): a: int", "Order(a=1)"),
    ("Order", "class Order(str): ...", "Order()"),
    ("Order", ORDER + "a: Any", "Order([])"),
    ("Order", ORDER + "a: int\n@dataclass(frozen=True)\nclass Large(Order): b: list[int]", "Large(1, [])"),
    ("Order", "class Order(pydantic.BaseModel, frozen=True): _a: int = 0", "Order()"),
    ("Order", "class Order(pydantic.BaseModel, frozen=True, extra='allow'): ...", "Order(a=[])"),
]  # fmt: skip


@pytest.mark.parametrize(("hint", "before", "value"), MUTABLE)
def test_no_attribute_ever_holds_a_mutable_value(hint: str, before: str, value: str) -> None:
    with pytest.raises(TypeError, match=r"M\.x.* can change in place"):
        cards(f"x: {hint}", before, f"self.x = {value}")[0]().pay(1)
    if hint != "Final":  # with a value, that is a constant of the class
        with pytest.raises(TypeError, match=r"M\.x.* can change in place"):
            cards(f"x: {hint} = {value}", before)[0]()


def test_a_generic_class_may_get_its_arguments() -> None:
    card = cards(base="paxos.Replicated, Generic[AnyStr]")[0][str]()
    card._paxos_check()
    assert card.pay(1) == 4


@pytest.mark.parametrize("value", ["(*self.x, [])", "([], *self.x)", "(self.x[0], [], self.x[2])", "[]"])
@pytest.mark.parametrize("name", ["x", "y"])
def test_a_mutable_value_fails_the_whole_command(name: str, value: str) -> None:
    body = "x: tuple[int, ...]; y: int\ndef __init__(self): self.credit, self.x, self.y = 5, (1, 2, 3), 0"
    card = cards(body, helper=f"self.{name} = {value}")[0]()
    with pytest.raises(TypeError, match=rf"M\.{name}.* is a list"):
        card.pay(1)
    assert vars(card) == {"credit": 5, "x": (1, 2, 3), "y": 0}


def test_an_attribute_that_takes_the_place_of_another_is_undone() -> None:
    body = "x: int; y: int\ndef __init__(self): self.credit, self.x = 5, 0"
    card = cards(body, helper="\n        if self.credit > 0: del self.x; self.y = 0")[0]()
    card.pay(1)
    with pytest.raises(ValueError, match=r"^$"):
        card.pay(10)
    assert vars(card) == {"credit": 4, "y": 0}


@pytest.mark.parametrize("count", [1, 40])
def test_an_undo_goes_back_to_the_last_commit(count: int) -> None:
    body, helper = ("; ".join(text.format(at) for at in range(count)) for text in ("x{}: int = 0", "self.x{} += 1"))
    card = cards(body, helper=helper)[0]()
    for done in 1, 2, 3:
        card.pay(1)
        with pytest.raises(ValueError, match=r"^$"):
            card.pay(10)
        assert [*vars(card).values()] == [5 - done] + [done] * count


class Card(paxos.Replicated):
    credit: int = 5

    @paxos.command
    def refuse(self) -> None:
        self.credit -= 1
        raise KeyError


class Wallet(paxos.Replicated):
    cards: paxos.Table[int, Card]

    def __init__(self) -> None:
        self.cards[0] = Card()

    @paxos.command
    def refuse(self) -> None:
        with contextlib.suppress(KeyError):
            self.cards[0].refuse()


def test_a_state_machine_within_a_state_behaves_the_same_after_a_restore() -> None:
    first, restored = Wallet(), Wallet()
    first.snapshot(stream := io.BytesIO())
    restored.restore(io.BytesIO(stream.getvalue()))
    for wallet in first, restored:
        wallet.refuse()
        assert wallet.cards[0].credit == 5
