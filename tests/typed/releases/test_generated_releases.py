"""Chains of generated releases: a sound one passes, one with a slip is refused, and no stored value changes (rule 85).

A model keeps each value by its stored name. Commands change rows between the releases, and some releases are taken back.
"""

import copy
import enum
import random
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import pytest

from paxos.typed.tables._transaction import TRANSACTIONS
from paxos.typed.tables.row_codec import BareCodec
from paxos.typed.tables.stored import held_by
from paxos.typed.tables.view import Recorded
from tests.support.two_releases import module, moved, upgraded

pytestmark = pytest.mark.slow

STYLES = [
    "@dataclass\nclass {}:",
    "@attrs.define\nclass {}:",
    "class {}(msgspec.Struct):",
    "class {}(pydantic.BaseModel, arbitrary_types_allowed=True):",
    "class {}(NamedTuple):",
]
#: The model has the stored name of a member in its place.
VALUES: dict[str, list[Any]] = {
    "int": [0, 1, 500], "str": ["", "a", "b"], "tuple[int, ...]": [(), (1,), (2, 3)], "Color": ["RED", "GREEN", "BLUE"],
}  # fmt: skip
RELEASES_PER_SEED = 10


@dataclass
class Field:
    name: str
    type: str
    is_optional: bool = False
    default: Any = ...


@dataclass
class Class:
    name: str
    fields: dict[str, Field]  # by stored name
    style: str = ""
    retired: list[str] = field(default_factory=list)


@dataclass
class Release:
    """The table ``rows`` has objects of ``Row``, each with one ``Part``. ``M`` has the attributes."""

    classes: dict[str, Class]
    members: dict[str, str]
    table: str = "rows"
    #: The stored names that the decorators leave out by mistake.
    undeclared: set[str] = field(default_factory=set)

    def literal(self, annotation: str, value: Any) -> str:
        return f"Color.{self.members[value]}" if annotation == "Color" and value else repr(value)

    def decorators(self, stored: str, name: str, names: dict[str, str], retired: list[str]) -> str:
        words = [repr(stored)] if stored != name and stored not in self.undeclared else []
        words += [f"{own}={each!r}" for each, own in names.items() if own != each and each not in self.undeclared]
        text = f"@paxos.stored_as({', '.join(words)})\n" if words else ""
        return text + (f"@paxos.retired(*{retired})\n" if retired else "")

    def text(self) -> str:
        lines = [self.decorators("Color", "Color", self.members, []) + "class Color(enum.Enum):"]
        lines += [f"    {name} = enum.auto()" for name in self.members.values()]
        first = {
            "Part": "size: int",
            "Row": f"part: {self.classes['Part'].name}",
            "M": f"{self.table}: paxos.Table[int, {self.classes['Row'].name}]",
        }
        for stored, cls in self.classes.items():
            names = {each: own.name for each, own in cls.fields.items()} | (
                {"rows": self.table} if stored == "M" else {}
            )
            lines += [self.decorators(stored, cls.name, names, cls.retired) + cls.style.format(cls.name)]
            lines += [f"    {first[stored]}"]
            for each in sorted(cls.fields.values(), key=lambda each: each.default is not ...):
                default = "" if each.default is ... else f" = {self.literal(each.type, each.default)}"
                lines.append(f"    {each.name}: {each.type}{' | None' if each.is_optional else ''}{default}")
        return "\n".join([*lines, "    @paxos.command", "    def nothing(self) -> None: ..."])


class Story:
    def __init__(self, seed: int) -> None:
        self.random, self.names = random.Random(seed), (f"n{number}" for number in range(1000))
        classes = {name: Class(name, {}, self.random.choice(STYLES)) for name in ("Part", "Row")}
        classes["M"] = Class("M", {}, "class {}(paxos.Replicated):")
        for name, cls in classes.items():
            for each in VALUES:
                own = self.new_field(each)
                own.default = own.default if name == "M" or self.random.random() < 0.5 else ...
                cls.fields[own.name] = own
        self.release = Release(classes, {each: each for each in VALUES["Color"]})
        self.code = module(self.release.text())
        self.root = self.code["M"]()
        #: By class, key and stored name.
        self.model: dict[str, dict[int, dict[str, Any]]] = {name: {} for name in classes}
        self.model["M"][0] = {name: each.default for name, each in classes["M"].fields.items()}
        for key in range(4):
            self.write(key, with_part=True)

    def value(self, each: Field) -> Any:
        return self.random.choice(VALUES[each.type] + ([None] if each.is_optional else []))

    def new_field(self, annotation: str) -> Field:
        each = Field(next(self.names), annotation, self.random.random() < 0.4)
        each.default = self.value(each)
        return each

    # -- data

    def drawn(self, stored: str, key: int) -> dict[str, Any]:
        """Gives new values to an object of the model. Returns those that the code must pass."""
        given, values = {}, self.model[stored].setdefault(key, {})
        for name, each in self.release.classes[stored].fields.items():
            if each.default is ... or self.random.random() < 0.5:
                values[name] = self.value(each)
                given[each.name] = eval(self.release.literal(each.type, values[name]), self.code)
            elif stored != "M":
                values[name] = each.default
        return given

    def write(self, key: int, *, with_part: bool = False) -> None:
        machine, classes = self.root, self.release.classes
        table = getattr(machine, self.release.table)

        def command() -> None:
            list(table.values())  # a row that is only read must stay as it is
            part = (
                self.code[classes["Part"].name](size=key, **self.drawn("Part", key)) if with_part else table[key].part
            )
            table[key] = self.code[classes["Row"].name](part=part, **self.drawn("Row", key))
            vars(machine).update(self.drawn("M", 0))

        TRANSACTIONS[id(machine)].least_allowance = self.random.choice([-1, 1 << 20])
        TRANSACTIONS[id(machine)].run(machine, command)

    def check(self) -> None:
        """The class shows the values of the model, and a reader without classes also finds the hidden ones."""
        machine = self.root
        state, rows = held_by(machine), [*getattr(machine, self.release.table).values()]
        for stored, objects in {"M": [machine], "Row": rows, "Part": [each.part for each in rows]}.items():
            for found, values in zip(objects, self.model[stored].values(), strict=True):
                for name, each in self.release.classes[stored].fields.items():
                    assert getattr(found, each.name) == eval(self.release.literal(each.type, values[name]), self.code)
        read = BareCodec(Recorded.decode(state.recorded).forms).decode_row
        bare = [vars(read(data)) for _, data in state.tables["rows"].encoded()]
        attributes = {name: read(data) for name, data in (state.defaults | state.assigned).items()}
        for stored, dicts in {"M": [attributes], "Row": bare, "Part": [vars(each["part"]) for each in bare]}.items():
            for found, values in zip(dicts, self.model[stored].values(), strict=True):
                plain = {
                    name: each.value.decode() if isinstance(each, enum.Enum) else each for name, each in found.items()
                }
                assert {name: plain[name] for name in values} == values

    def values_of(self, stored: str, name: str, default: Any) -> list[Any]:
        return [each.get(name, default) for each in self.model[stored].values()]

    # -- releases

    def edit(self, release: Release) -> None:
        stored, cls = self.random.choice([*release.classes.items()])
        name, each = self.random.choice([*cls.fields.items()])
        match self.random.randrange(11):
            case 0:
                new = self.new_field(self.random.choice([*VALUES]))
                cls.fields[new.name] = new
            case 1:
                each.name = next(self.names)
            case 2 if stored != "M":
                cls.name = next(self.names).upper()
            case 3:
                release.table = next(self.names)
            case 4:
                release.members[self.random.choice([*release.members])] = next(self.names).upper()
                release.members = dict(self.random.sample([*release.members.items()], len(release.members)))
            case 5 if len(cls.fields) > 2 and self.release.classes[stored].fields.get(name, each).default is not ...:
                cls.retired.append(name)
                del cls.fields[name]
            case 6:
                each.default = self.value(each)
            case 7:
                cls.fields = dict(self.random.sample([*cls.fields.items()], len(cls.fields)))
            case 8 if stored != "M":
                cls.style = self.random.choice(STYLES)
            case 9 if each.default is not None and None not in self.values_of(stored, name, each.default):
                each.is_optional = False
            case _:
                each.is_optional = True

    def slip(self, release: Release) -> str:
        """Adds a mistake to a release. Returns a pattern for its refusal."""
        while True:
            stored, cls = self.random.choice([*release.classes.items()])
            name, each = self.random.choice([*cls.fields.items()])
            if name not in self.release.classes[stored].fields:
                continue
            values = self.values_of(stored, name, ...)
            match self.random.randrange(8):
                case 0:
                    del cls.fields[name]
                    return f'retired\\("{name}"\\)'
                case 1:
                    each.name = next(self.names)
                    release.undeclared.add(name)
                    return f'stored_as\\(\\w+="{name}"\\).*retired'
                case 2:
                    each.type = self.random.choice([other for other in VALUES if other != each.type])
                    each.default = self.value(each)
                    return f"{each.name} is stored as .* and cannot become"
                case 3:
                    cls.fields["late"] = Field("late", "int")
                    return "__init__ runs only" if stored == "M" else r"4 of 4 rows .*\[0\].*late is missing"
                case 4 if None in values:
                    each.is_optional, each.default = False, VALUES[each.type][0]
                    count = "" if stored == "M" else rf"{values.count(None)} of 4 rows .*\[{values.index(None)}\].*"
                    return rf"{count}({each.name}|\[\d+\]) is None"  # a named tuple has indexes
                case 5 if stored != "M":
                    cls.name = next(self.names).upper()
                    release.undeclared.add(stored)
                    return f'^If you have renamed .*stored_as\\("{stored}"\\)'
                case 6 if each.type == "Color" and values[0]:
                    release.members[values[0]] = next(self.names).upper()
                    release.undeclared.add(values[0])
                    return f'needs Color.{values[0]}.*stored_as\\(\\w+="{values[0]}"\\)'
                case 7 if self.release.classes[stored].retired:
                    return f'retired\\("{cls.retired.pop(0)}"\\) again'

    def switch(self, release: Release, code: dict[str, Any], move: Any) -> None:
        before = [*held_by(self.root).tables["rows"].encoded()]
        self.root = move(self.root, code["M"])
        assert [*held_by(self.root).tables["rows"].encoded()] == before
        self.release, self.code = release, code
        for stored, cls in release.classes.items():
            for values in self.model[stored].values():
                values.update({name: each.default for name, each in cls.fields.items() if name not in values})
        self.check()

    def step(self, has_slip: bool) -> str:
        release, earlier = copy.deepcopy(self.release), (self.release, self.code)
        for _ in range(self.random.randint(1, 3)):
            self.edit(release)
        if has_slip:
            pattern = self.slip(release)
            with pytest.raises(TypeError, match=pattern):
                upgraded(self.root, module(release.text())["M"])
            self.check()
            return "refused"
        self.switch(release, module(release.text()), upgraded)
        self.write(self.random.randrange(4))
        self.check()
        if self.random.random() < 0.3 and self.fits(earlier[0]):
            later = self.release, self.code
            self.switch(*earlier, moved)
            self.write(self.random.randrange(4))
            if self.fits(release):
                self.switch(*later, moved)
        return "passed"

    def fits(self, release: Release) -> bool:
        fields = [(stored, *each) for stored, cls in release.classes.items() for each in cls.fields.items()]
        return all(each.is_optional or None not in self.values_of(stored, name, ...) for stored, name, each in fields)


def run(seeds: range) -> None:
    outcomes = Counter[str]()
    for seed in seeds:
        print("seed", seed)
        story = Story(seed)
        outcomes.update(story.step(has_slip=bool(number % 2)) for number in range(RELEASES_PER_SEED))
    assert outcomes["passed"] == outcomes["refused"] == len(seeds) * RELEASES_PER_SEED // 2


def test_sound_releases_pass_and_slips_are_refused() -> None:
    run(range(12))


@pytest.mark.long
@pytest.mark.parametrize(
    "first", [0, *(pytest.param(each, marks=pytest.mark.nightly) for each in range(100, 1000, 100))]
)
def test_ten_thousand_releases(first: int) -> None:
    run(range(first, first + 100))
