"""A class with only immutable attributes is transactional, although it has no table (rule 77)."""

from __future__ import annotations

import io
import logging
from typing import Any

import pytest

import paxos
from paxos.machine.deploy.schema import UNDO, schema_of
from paxos.machine.replicated import convert_state, state_in
from paxos.testing import SimCluster
from two_releases import FROZEN, moved, releases, steps_between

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
    ("FEE = 1; own_thread = True; rates: ClassVar[dict] = {}",),
    ("x: tuple[tuple[str, Decimal | uuid.UUID | datetime.date | http.HTTPStatus | Literal[1]], ...] = ()",),
    ("x: paxos.FrozenOrderedSet[int]", "", "self.x = paxos.FrozenOrderedSet([1])"),
    ("x: paxos.Transient[Callable[[], None] | None] = None",),
    ("@property\ndef x(self): ...\n@x.setter\ndef x(self, value): self.credit += value", "", "self.x = 0"),
    ("def unused(self): self.x = []",),  # a frozen copy lacks it
    ("@paxos.query\ndef show(self) -> dict: return vars(self)",),  # a query changes without an upgrade
    ("", "", "self.add_effect(1)", "paxos.recipes.Outbox[int]"),
    ("", "", "pass", "paxos.recipes.Counter"),
    ("", "", "self.void_ticket('', '', True)", "paxos.recipes.Outbox[int]"),
    ("", "@dataclass"),
    *[("x: Order | None = None", f"{each} a: int", "self.x = Order(a=1)") for each in FROZEN],
]
KEPT = [
    *[(f"x: {each}", "", "self.x = ([],)") for each in ("Any", "object", "tuple", "tuple[Any, ...]", "Sequence[int]")],
    *[(f"x: {each}",) for each in ("dict[int, int] | None", "Final", "Hashable", "AnyStr", "paxos.Transient[int]")],
    *[
        (f"x: {each}", "import array, random, types")
        for each in ("random.Random", "array.array", "types.SimpleNamespace")
    ],
    ("x: Order", "class Order(TypedDict): a: int"),
    ("x: Order", ORDER + "a: Any"),
    ("x: Order", "class Order(Protocol): ..."),
    ("x: Order", ORDER + "a: int\n@dataclass(frozen=True)\nclass Large(Order): b: list[int]"),
    ("x: Order", "class Order(pydantic.BaseModel, frozen=True): _a: list[int] = []", "self.x = Order()"),
    ("x: Order", "class Order(pydantic.BaseModel, frozen=True, extra='allow'): ...", "self.x = Order(a=[])"),
    ("def __init__(self): self.x = 0",),
    ("def __post_init__(self): self.x = []", "@dataclass"),
    ("def __attrs_post_init__(self): self.x = []", "@attrs.define(slots=False)"),
    ("x = 0", "", "self.x += 1"),
    ("def wake_at(self): ...\ndef wake(self): self.x = []",),
    *[("", "", each) for each in ("self.x = []", "setattr(self, 'x', [])", "self.__dict__['x'] = []")],
]


@pytest.mark.parametrize("case", UNDONE + KEPT, ids=" ".join)
def test_the_attributes_decide_whether_a_command_is_undone(case: tuple[str, ...]) -> None:
    card = cards(*case)[0]()
    assert card.pay(1) == 4
    with pytest.raises(ValueError, match=r"^$"):
        card.pay(10)
    assert card.credit == (4 if case in UNDONE else -6)
    assert (("paid", 10) not in card.paxos.emitted) == (UNDO in schema_of(state_in(card))) == (case in UNDONE)


def test_the_code_in_force_decides_and_the_upgrade_tells_the_change(caplog: pytest.LogCaptureFixture) -> None:
    old, new = cards("«→x: Any = None»")

    async def credit_after_a_refusal(node: paxos.Node, kind: Any) -> Any:
        with pytest.raises(ValueError, match=r"^$"):
            await node.execute(kind.pay(10))
        return await node.execute(kind.pay(-5))

    async def main() -> None:
        logging.getLogger("paxos").setLevel(logging.WARNING)  # until the simulation ends
        await cluster.node(1).execute(old.pay(5))
        assert await credit_after_a_refusal(cluster.node(1), old) == 5
        for id_ in 1, 2, 3:
            node = await cluster.deploy(id_, new)
        assert await credit_after_a_refusal(node, new) == 10
        await node.execute(new.pay(5))
        await node.admin.upgrade()
        assert await credit_after_a_refusal(node, new) == 0

    with SimCluster(old, allow_half_done=True) as cluster:
        cluster.run(main())
    assert "Since version 1: the undo is missing in this code" in caplog.text


def test_a_conversion_may_call_commands_but_leaves_nothing_mutable() -> None:
    old, new = cards("«→def upgrade_from_1(self, old): self.pay(0)»")
    assert moved(old(), new).credit == 5
    old, new = cards("x: tuple[int, ...] = ()", helper="«self.x = [1]; vars(self)→pass»")
    (card := old()).pay(1)
    with pytest.raises(TypeError, match=r"M\.x is a list"):
        convert_state(card, new, schema_of(state_in(card)), steps_between(card, new()))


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
    card: Card

    def __init__(self) -> None:
        self.card = Card()

    @paxos.command
    def refuse(self) -> None:
        self.card.refuse()


def test_a_state_machine_within_a_state_behaves_the_same_after_a_restore() -> None:
    first, restored = Wallet(), Wallet()
    first.snapshot(stream := io.BytesIO())
    restored.restore(io.BytesIO(stream.getvalue()))
    for wallet in first, restored:
        with pytest.raises(KeyError):
            wallet.refuse()
        assert wallet.card.credit == 5
