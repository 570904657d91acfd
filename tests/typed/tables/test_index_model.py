"""In random programs, each index equals a sort of its table: within a command, after it, and in other code (rule 79)."""

import copy
import io
import random
from dataclasses import dataclass
from typing import Any

import pytest

import paxos
from lone_leader import LoneLeader
from marks import long_cases
from paxos.typed.tables._transaction import TRANSACTIONS

pytestmark = pytest.mark.slow


class No(Exception):
    pass


@dataclass
class Row:
    owner: str
    rank: tuple[int, ...]
    code: int | None


DOMAINS: dict[str, list[Any]] = {
    "owner": ["", "a", "a\0", "b" * 900],  # long texts make many blocks
    "rank": [(), (255,), (255, 1)],
    "code": [None] * 4 + [*range(250, 258)],
}
KEYS = ["", "k", "k\0", "l", "m" * 300]
INDEXES = {"by_owner": ("owner", "rank"), "by_code": ("code",), "by_rank": ("rank",)}


def interpret(self: Any, steps: list[Any], hand: list[Row], seen: list[Any]) -> None:
    for verb, key, field, row, index, more in steps:
        match verb:
            case "put":
                self.rows[key] = Row(**row)
            case "take":
                hand += filter(None, [self.rows.get(key)])
            case "edit" if hand:
                setattr(hand[len(key) % len(hand)], field, row[field])
            case "touch" if key in self.rows:
                setattr(self.rows[key], field, row[field])
            case "delete" if key in self.rows:
                del self.rows[key]
            case "move" if key in self.rows:
                self.rows[KEYS[KEYS.index(key) - 1]] = self.rows.pop(key)
            case "find":
                seen.append((row["code"] in self.by_code, copy.copy(self.by_code.get(row["code"]))))
            case "count":
                seen.append(len(getattr(self, index)))
            case "range":
                seen.append([(at, copy.copy(each)) for at, each in getattr(self, index).items(**more)])
            case "loop":
                for at, each in getattr(self, index).items(**more[0]):
                    seen.append((at, copy.copy(each)))
                    setattr(each, field, row[field])
                    interpret(self, more[1], hand, seen)
            case "call":
                self.inner(more[1], hand, seen)
            case "clear":
                self.rows.clear()
            case "raise":
                raise No


class Bare(paxos.Replicated):
    rows: paxos.Table[str, Row]

    @paxos.command(raises=No)
    def outer(self, steps: list[Any]) -> list[Any]:
        interpret(self, steps, [], seen := [])
        return seen

    @paxos.command
    def inner(self, steps: list[Any], hand: list[Row], seen: list[Any]) -> None:
        interpret(self, steps, hand, seen)


class Real(Bare):
    by_owner = paxos.Index[Row]("rows", "owner", "rank")
    by_code = paxos.Index[Row]("rows", "code", unique=True)
    by_rank = paxos.Index[Row]("rows", "rank")


class Other(Bare):
    """A release in which the same names mean something else."""

    by_owner = paxos.Index[Row]("rows", "rank")
    by_code = paxos.Index[Row]("rows", "code")


class Sort:
    """An index of the model."""

    def __init__(self, rows: dict[str, Row], name: str) -> None:
        self.rows, self.fields, self.unique = rows, INDEXES[name], name == "by_code"

    def entries(self) -> list[tuple[Any, ...]]:
        found = [(*(getattr(row, name) for name in self.fields), key) for key, row in self.rows.items()]
        return sorted(each for each in found if None not in each)

    def items(self, reverse: bool = False, **bounds: Any) -> Any:
        tests = {
            "start": lambda key, bound: key >= bound,
            "stop": lambda key, bound: key < bound,
            "after": lambda key, bound: key < bound if reverse else key > bound,
            "prefix": lambda key, bound: key[: len(bound)] == bound,
        }
        for entry in self.entries()[:: -1 if reverse else 1]:
            key = entry[0] if self.unique else entry
            if all(tests[name](key, bound) for name, bound in bounds.items()) and entry in self.entries():
                yield key, self.rows[entry[-1]]

    def get(self, key: object) -> Row | None:
        return next((row for at, row in self.items() if at == key), None)

    def __contains__(self, key: object) -> bool:
        return self.get(key) is not None

    def __len__(self) -> int:
        return len(self.entries())


class Model:
    inner = interpret

    def __init__(self) -> None:
        self.rows: dict[str, Row] = {}

    def __getattr__(self, name: str) -> Sort:
        return Sort(self.rows, name)

    def outer(self, steps: list[Any]) -> list[Any]:
        before = {key: copy.copy(row) for key, row in self.rows.items()}
        try:
            interpret(self, steps, [], seen := [])
            if len(dict(self.by_code.items())) < len(self.by_code):
                raise paxos.DuplicateKey("")
        except Exception:
            self.rows = before
            raise
        return seen


def bounds_for(rng: random.Random, index: str) -> dict[str, Any]:
    bounds: dict[str, Any] = {"reverse": rng.random() < 0.5}
    for name in [each for each in ("start", "stop", "after", "prefix") if rng.random() < 0.25]:
        key = (*(rng.choice(DOMAINS[each]) for each in INDEXES[index]), rng.choice(KEYS))
        if index != "by_code":
            bounds[name] = key if name == "after" else key[: rng.randint(1, len(key) - (name == "prefix"))]
        elif name != "prefix" and key[0] is not None:
            bounds[name] = key[0]
    return bounds


def program(rng: random.Random, depth: int = 0) -> list[Any]:
    verbs = ["put", "take", "edit", "touch"] * 3 + ["delete", "move", "find", "count", "range", "range", "raise"]
    steps = []
    for verb in rng.choices(
        (verbs + ["loop", "loop", "call"] * (depth < 2)) * 3 + ["clear"], k=rng.randrange(3 if depth else 9)
    ):
        row, index = {name: rng.choice(each) for name, each in DOMAINS.items()}, rng.choice([*INDEXES])
        more: Any = bounds_for(rng, index)
        if verb in ("loop", "call"):
            more = more, program(rng, depth + 1)
        steps.append((verb, rng.choice(KEYS), rng.choice([*DOMAINS]), row, index, more))
    return steps


def outcome(call: Any, argument: Any) -> object:
    try:
        return call(argument)
    except (No, paxos.DuplicateKey) as error:
        return type(error)


@pytest.mark.parametrize("seeds", [range(6), *long_cases(range(10, 1010))], ids=["600 programs", "100,000 programs"])
def test_each_index_equals_a_sort_of_its_table(seeds: range) -> None:
    for seed in seeds:
        rng, model, alone, applied = random.Random(seed), Model(), Real(), Real()
        leader = LoneLeader(applied)
        TRANSACTIONS[id(alone)].least_allowance = -1  # this object releases each row as soon as it can
        for _ in range(100):
            call = Real.outer(steps := program(rng))
            expected = outcome(model.outer, steps)
            write = applied.snapshot(stream := io.BytesIO())
            assert outcome(alone.outer, steps) == expected, (seed, steps)
            assert outcome(leader.execute, call) == expected, (seed, steps)
            if rng.random() < 0.1:  # a restart from a checkpoint that was written during the command
                write()
                applied.restore(io.BytesIO(stream.getvalue()))
                leader.applied.apply_changes(leader.changes, max)
                leader.lead(Real)
            if rng.random() < 0.03:
                leader.lead(rng.choice([Bare, Other]))
                if leader.cls is Other:
                    assert len(leader.tentative.machine.by_code) == len(model.rows), seed
                leader.lead(Real)
            for name in INDEXES:
                assert [*getattr(applied, name).items()] == [*getattr(model, name).items()], (seed, steps)
            assert alone.digest() == applied.digest(), (seed, steps)
