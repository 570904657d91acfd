"""The fields that a release does not know follow the object of their row (rule 85)."""

from typing import Any

import pytest

import paxos
from paxos.typed.tables._transaction import TRANSACTIONS
from tests.support.two_releases import FROZEN, MUTABLE, machine_text, moved, releases

pytestmark = pytest.mark.slow

TABLES = "t: paxos.Table[int, Order]; u: paxos.Table[int, Order]; boxes: paxos.Table[int, list[Order]]"
FIRST = "self.t.update({1: Order(n=1, coupon='a'), 2: Order(n=2, coupon='b'), 3: Order(n=3)})"


def after(code: str, style: str, room: int = 1 << 20, body: str = TABLES, first: str = FIRST, mark: str = "") -> Any:
    """Runs ``code`` in a release without coupons, and returns the object of the release that has them."""
    knows, lacks = releases(machine_text(f"«→{mark}»\n{style}\n    n: int«; coupon: str = ''→»", body))
    (machine := knows()).run(first)
    machine = moved(machine, lacks)
    TRANSACTIONS[id(machine)].least_allowance = room
    machine.run(f"t, u = self.t, self.u\n{code}")
    return moved(machine, knows)


def coupons(machine: Any) -> str:
    return " ".join(f"{row.n}{row.coupon}" for row in (*machine.t.values(), *machine.u.values()))


@pytest.mark.parametrize("room", [-1, 1 << 20], ids=["released", "held"])
@pytest.mark.parametrize("style", [MUTABLE[0], FROZEN[0]], ids=["mutable", "frozen"])
@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("u[1] = t.pop(1)", "2b 3 1a"),
        ("u[1] = t[1]; del t[1]", "2b 3 1a"),
        ("t[1], t[2] = t[2], t[1]", "2b 1a 3"),
        ("t[1], t[3] = t[3], t[1]", "3 2b 1a"),
        ("t[2] = t.pop(1)", "1a 3"),
        ("t[1] = t.pop(1)", "1a 2b 3"),
        ("t[2] = t.pop(1); t[3]; u[5] = t.pop(2)", "3 1a"),
        ("t[1], t[2] = t[2], t[1]; t[3]; t[1] = Order(n=t[1].n + 5)", "7b 1a 3"),
        ("t[2] = t.pop(1); del t[2]; t[2] = Order(n=7)", "7 3"),
        ("t[2] = t.pop(1); t.clear(); t[2] = Order(n=7)", "7"),
        ("rows = [*t.values()]; t.clear(); t.update(enumerate(rows[::-1]))", "3 2b 1a"),
        ("t[1] = Order(n=7); u[1] = t.pop(1)", "2b 3 7a"),
        ("u[1] = copy.copy(t.pop(1))", "2b 3 1"),
        ("for key in [*t]: t.pop(key); u[key] = Order(n=7)", "7 7 7"),
    ],
)
def test_hidden_values_follow_the_object(code: str, expected: str, style: str, room: int) -> None:
    assert coupons(after(code, style, room)) == expected


@pytest.mark.parametrize("style", [*MUTABLE[1:], *FROZEN[1:]])
def test_a_swap_works_with_each_style_of_class(style: str) -> None:
    assert coupons(after("t[1], t[2] = t[2], t[1]", style)) == "2b 1a 3"


def test_a_failed_move_is_forgotten() -> None:
    knows, lacks = releases(machine_text(f"{MUTABLE[0]}\n    n: int«; coupon: str = ''→»", TABLES))
    (machine := knows()).run(FIRST)
    with pytest.raises(ZeroDivisionError):
        (machine := moved(machine, lacks)).run("self.t[2] = Order.kept = self.t.pop(1); 1 / 0")
    machine.run("self.t[2] = Order(n=7); self.u[1] = Order.kept")
    assert coupons(moved(machine, knows)) == "1a 7b 3 1"


@pytest.mark.parametrize(
    ("code", "expected"),
    [("t[1], self.last = self.last, t[1]", "9z 2b 3 1a"), ("t[3], self.last = self.last, t[3]", "1a 2b 9z 3")],
)
def test_hidden_values_follow_the_object_of_an_attribute(code: str, expected: str) -> None:
    body, first = f"{TABLES}; last: Order | None = None", f"{FIRST}; self.last = Order(9, 'z')"
    machine = after(code, FROZEN[0], body=body, first=first)
    assert f"{coupons(machine)} {machine.last.n}{machine.last.coupon}" == expected


@pytest.mark.parametrize("room", [-1, 1 << 20], ids=["released", "held"])
@pytest.mark.parametrize("style", [MUTABLE[0], *FROZEN])
def test_a_row_does_not_lose_a_value_by_becoming_a_part_of_another(style: str, room: int) -> None:
    with pytest.raises(paxos.VersionRefused, match=r"boxes\[0\]\[0\] .* Order\.coupon"):
        after("self.boxes[0] = [t.pop(1)]; t[2]", style, room)
    assert after("self.boxes[0] = [t.pop(3)]", style, room).boxes[0][0].n == 3
    assert after("self.boxes[0] = [t.pop(1)]", style, room, mark="@paxos.retired('coupon')").boxes[0][0].n == 1


def test_a_row_does_not_lose_a_value_by_becoming_a_part_of_an_attribute() -> None:
    with pytest.raises(paxos.VersionRefused, match=r"recent\[0\] .* Order\.coupon"):
        after("self.recent += (t.pop(1),)", FROZEN[0], body=f"{TABLES}; recent: tuple[Order, ...] = ()")


@pytest.mark.parametrize("room", [-1, 1 << 20], ids=["released", "held"])
@pytest.mark.parametrize(
    ("code", "expected"), [("", "1a 2b 3"), ("t[1] = Order(n=7)", "7a 2b 3"), ("u[1] = t.pop(1)", "2b 3 1a")]
)
def test_a_frozen_row_may_be_a_part_of_another_while_a_row_keeps_its_values(
    code: str, expected: str, room: int
) -> None:
    assert coupons(after(f"self.boxes[0] = [t[1]]; {code}", FROZEN[0], room)) == expected


def test_a_long_command_keeps_no_object_that_it_has_moved_or_deleted() -> None:
    first = "self.t.update({n: Order(n, 'a') for n in range(6000)})"
    code = """import gc
for key in t:
    row = t.pop(key)
    if key % 2:
        u[key] = row
assert sum(type(each) is Order for each in gc.get_objects()) < 2000"""
    assert {row.coupon for row in after(code, MUTABLE[0], 1 << 17, first=first).u.values()} == {"a"}


def test_an_empty_tuple_is_not_moved_from_another_attribute() -> None:
    body = f"{TABLES}; last: tuple[Order, ...] = (); other: tuple[Order, ...] = ()"
    with pytest.raises(paxos.VersionRefused, match=r"Order\.coupon"):
        after("self.last = ()", FROZEN[0], body=body, first="self.last, self.other = (Order(1, 'a'),), ()")
