"""Generated releases with their reverses: a sound one gives the state of a model, and one with a slip is refused (rule 46)."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest

from two_releases import FROZEN, MUTABLE, moved, releases

ROWS = 4
HOLDERS = {"paxos.Table[int, Order]": "pass", "dict[int, Order]": "self.orders = {}", "list[Order]": "self.orders = []"}
#: The keys of a second table, which no method touches: their type, and the key of row n.
KEYS = {
    "tuple[Size, int]": "(Size.LARGE if n % 2 else Size.SMALL, n)",
    "tuple[Size«→ | None», Decimal]": "(Size.LARGE, Decimal(n) / 4)",
    "int«→ | None»": "n",
    "tuple[bool, «bool→...»] | None": "(n > 1, n > 2) if n else None",
}
#: For each type: its default, and the value in row n, which is never the default.
TYPES = {
    "int": ("0", "n + 1"),
    "str": ("''", "f'text {n}'"),
    "bool": ("False", "True"),
    "Decimal": ("Decimal(0)", "Decimal(n) + Decimal('0.50')"),
    "Size": ("Size.SMALL", "Size.LARGE"),
    "Address | None": ("None", "Address(f'city {n}')"),
    "tuple[int, ...]": ("()", "(n, 7)"),
}
#: For each slip: the words of its refusal.
SLIPS = {
    "forgets a field": r"Order.kept: .* changed",
    "misspells a field": "amuont|amount.* unset",
    "changes another field": r"Order.kept: .* changed",
    "leaves a row out": "unset",
    "removes a row": "orders: 1 of",
    "changes the source": "read-only",
    "changes an attribute": "count: 1 of 1",
    "lacks the name": "Order.amount",
}


@dataclass
class Side:
    """One release: its fields with their types and values, and what its method sets in each row from the other side's row."""

    fields: dict[str, tuple[str, str]] = field(default_factory=dict)
    sets: dict[str, str] = field(default_factory=dict)

    def body(self) -> str:
        return "; ".join(f"{name}: {hint} = {TYPES[hint][0]}" for name, (hint, _) in self.fields.items())

    def rows(self) -> str:
        return f"[Order({', '.join(f'{name}={each[1]}' for name, each in self.fields.items())}) for n in range({ROWS})]"


class Release:
    def __init__(self, seed: int) -> None:
        dice = self.dice = Random(seed)
        self.style, self.holder = dice.choice(MUTABLE + FROZEN), dice.choice([*HOLDERS])
        self.slip, self.slips_back = dice.choice([*SLIPS]) if seed % 2 else "", dice.random() < 0.5
        self.old, self.new = old, new = Side(), Side()
        self.names: dict[str, Any] = {"renames": {}, "changes": ["Order.amount"], "drops": []}
        for name in ["kept", *(f"field_{each}" for each in range(dice.randrange(5)))]:
            self._add_field(name, "keep" if name == "kept" else dice.choice(["keep", "rename", "drop", "add"]))
        old.fields["amount"] = "int", "n + 1"
        if self.slip == "leaves a row out" or dice.random() < 0.5:
            new.fields["amount"] = "str", "str(n + 1)"
            new.sets["amount"], old.sets["amount"] = "str(was.amount)", "int(was.amount)"
        else:
            new.fields["amount"] = "int", "(n + 1) * 100"
            new.sets["amount"], old.sets["amount"] = "row.amount * 100", "row.amount // 100"
        new.fields = dict(dice.sample([*new.fields.items()], len(new.fields)))
        if self.slip == "lacks the name":
            self.names["changes"] = []

    def _add_field(self, name: str, how: str) -> None:
        default, value = TYPES[hint := self.dice.choice([*TYPES])]
        if how == "add":
            self.new.fields[name] = hint, default
            return
        self.old.fields[name] = hint, value
        if how == "keep":
            self.new.fields[name] = hint, value
        elif how == "rename":
            self.new.fields[f"new_{name}"], self.names["renames"][f"Order.{name}"] = (hint, value), f"new_{name}"
        else:
            self.names["drops"].append(f"Order.{name}")
            self.old.sets[name] = "old." * value.startswith(("Size", "Address")) + value

    def _method(self, side: Side, target: str, source: str, slip: str) -> str:
        sets = {
            "amuont" if (slip, name) == ("misspells a field", "amount") else name: each
            for name, each in side.sets.items()
        }
        if slip == "changes another field":
            sets["kept"] = TYPES[side.fields["kept"][0]][0]
        if slip == "changes the source":
            target, sets = source, {"kept": TYPES[side.fields["kept"][0]][0]}
        given = ", ".join(f"{name}={each}" for name, each in sets.items())
        if slip == "forgets a field" or (not slip and self.dice.random() < 0.3):
            rest = [f"{name}=row.{name}" for name in side.fields if name not in sets and not (slip and name == "kept")]
            change = f"{target}.orders[n] = {'old.' * (side is self.old)}Order({', '.join([given, *rest])})"
        elif self.style in FROZEN or self.dice.random() < 0.3:
            change = f"{target}.orders[n] = paxos.replace(row, {given})"
        else:
            change = "; ".join(f"row.{name} = {each}" for name, each in sets.items())
        last = {"removes a row": f"del {target}.orders[2]", "changes an attribute": f"{target}.count = 0"}
        return (
            f"  for n in range({ROWS - (slip == 'leaves a row out')}):\n"
            f"   row, was = {target}.orders[n], {source}.orders[n]; {change}\n  {last.get(slip, '')}\n"
        )

    def text(self) -> str:
        fill = "self.orders.extend(rows())" if "list" in self.holder else "self.orders.update(enumerate(rows()))"
        keys = self.dice.choice([*KEYS])
        ranks = f"ranks: paxos.Table[{keys}, int]" if "Table" in self.holder else ""
        fill += f"; self.ranks.update(({KEYS[keys]}, n) for n in range({ROWS}))" * bool(ranks)
        return f"""
class Size(enum.Enum): «SMALL = 1; LARGE = 2→LARGE = 2; SMALL = 1»
@dataclass
class Address: city: str
{self.style} «{self.old.body()}→{self.new.body()}»
def rows(): return «{self.old.rows()}→{self.new.rows()}»
class M(paxos.Replicated):
 orders: {self.holder}
 {ranks}
 count: int = 0
 def __init__(self): {HOLDERS[self.holder]}
 @paxos.command
 def fill(self) -> None: self.count = 9; {fill}
«→ @paxos.conversion(**{self.names})
 def upgrade_from_1(self, old):
{self._method(self.new, "self", "old", "" if self.slips_back else self.slip)}
 def downgrade_to_1(self, old):
{self._method(self.old, "old", "self", self.slip if self.slips_back else "")}»"""


def judge(release: Release, text: str) -> None:
    def content(machine: Any) -> object:
        ranks = repr(getattr(machine, "ranks", None))
        return machine.count, ranks, len(machine.orders), [repr(machine.orders[n]) for n in range(ROWS)]

    old, new = releases(text)
    (machine := old()).fill()
    (model := new()).fill()
    before = content(machine)
    if release.slip:
        with pytest.raises((TypeError, ValueError, AttributeError), match=SLIPS[release.slip]):
            moved(machine, new)
    else:
        machine = moved(machine, new)
        assert content(machine) == content(model)
        machine = moved(machine, old, drop=[f"Order.{each}" for each in release.new.fields])
    assert content(machine) == before


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(16), id="few"),
        pytest.param(range(16, 200), id="many", marks=pytest.mark.proof),
        *(
            pytest.param(range(first, first + 490), id=str(first), marks=[pytest.mark.proof, pytest.mark.nightly])
            for first in range(200, 10_000, 490)
        ),
    ],
)
def test_a_sound_release_passes_and_a_slip_changes_nothing(seeds: range) -> None:
    for seed in seeds:
        text = (release := Release(seed)).text()
        try:
            judge(release, text)
        except BaseException as error:
            error.add_note(f"seed {seed}, {release.slip}:{text}")
            raise
