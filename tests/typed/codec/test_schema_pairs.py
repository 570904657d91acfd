"""Code with a changed schema is refused with the name of the change, or all nodes stay equal. There is no third outcome."""

import copy
import enum
import io
from collections.abc import Collection
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest
from hypothesis import HealthCheck, given, note, settings
from hypothesis import strategies as st

import paxos
from drawn_values import module_of, rounds
from lone_leader import record_class
from paxos.machine.context import Context
from paxos.testing import SimCluster
from paxos.typed.bookkeeping import applied_state, join_node
from paxos.typed.releases.schema import Schema
from paxos.typed.tables.changes import Changes
from paxos.typed.tables.names import names_of
from paxos.typed.tables.state_check import check_rows
from paxos.typed.tentative import Tentative
from tests.support.releases import roll

pytestmark = pytest.mark.slow

#: The values of each plain type. The first two may be defaults.
VALUES: dict[str, list[object]] = {
    "int": [0, 1, 10**20], "float": [0.5, 1, 2.0], "str": ["", "a", "b"], "int | None": [None, 1, 2],
    "tuple[int, ...]": [(), (1,), (1, 2)],
}  # fmt: skip
STYLES = {
    "dataclass": "@dataclasses.dataclass(kw_only=True)\nclass Order:",
    "slots": "@dataclasses.dataclass(kw_only=True, slots=True)\nclass Order:",
    "attrs": "@attrs.define(kw_only=True)\nclass Order:",
    "struct": "class Order(msgspec.Struct, kw_only=True):",
    "pydantic": "class Order(pydantic.BaseModel):",
}
TOP = "import dataclasses, enum\nfrom typing import Any\nimport attrs, msgspec, pydantic\nimport paxos\n"
Entry = tuple[str, int | None]  # a type, and the index of the default in VALUES


@dataclass
class Plan:
    """The schema of a ``Shop`` with the types ``Order`` and ``Color``."""

    style: str
    attributes: dict[str, Entry]
    fields: dict[str, Entry]
    members: dict[str, int]
    commands: dict[str, dict[str, Entry]]
    extra: str = ""
    retired: dict[str, list[str]] = field(default_factory=dict)

    def source(self) -> str:
        def retiring(part: str) -> list[str]:
            return [f"@paxos.retired({name!r})" for name in self.retired.get(part, ())]

        def typed(name: str, entry: Entry) -> str:
            return f"{name}: {entry[0]}" + ("" if entry[1] is None else f" = {VALUES[entry[0]][entry[1]]!r}")

        lines = ["class Color(enum.Enum):", *[f"    {name} = {value}" for name, value in self.members.items()]]
        lines += [*retiring("fields"), STYLES[self.style], *[f"    {typed(*each)}" for each in self.fields.items()]]
        lines += [
            *retiring("attributes"),
            "class Shop(paxos.Replicated):",
            self.extra,
            "    log: paxos.Table[int, Any]",
        ]
        lines += ["    orders: paxos.Table[int, Order]", "    color: Color | None = None"]
        lines += [f"    {typed(*each)}" for each in self.attributes.items()]
        made = ", ".join(
            f"{name}={repr(VALUES[hint][2]) if hint in VALUES else f'Color.{min(self.members)}'}"
            for name, (hint, _) in self.fields.items()
        )
        for command, parameters in self.commands.items():
            written = ", ".join(typed(*each) for each in parameters.items())
            lines += ["    @paxos.command", f"    def {command}(self, *, {written}) -> Order:"]
            lines += [
                f"        self.log[len(self.log)] = {{{', '.join(f'{name!r}: {name}' for name in sorted(parameters))}}}"
            ]
            for name, (hint, _) in sorted(parameters.items()):
                lines += [
                    f"        self.{each} = {name}"
                    for each in sorted(self.attributes)
                    if self.attributes[each][0] == hint
                ]
            lines += [f"        self.orders[len(self.orders)] = made = Order({made})", "        return made"]
        return "\n".join(lines) + "\n"


def entry(dice: Random, part: str) -> Entry:
    hint = dice.choice(
        [*VALUES, *{"attributes": [], "fields": ["Color"], "parameters": ["Color", "Order", "Order"]}[part]]
    )
    return hint, dice.choice([0, 1] if part == "attributes" else [None, 0, 1]) if hint in VALUES else None


def drawn_plan(dice: Random) -> Plan:
    def entries(part: str) -> dict[str, Entry]:
        return {f"{part[0]}_{name}": entry(dice, part) for name in "xyz"[: dice.randint(2, 3)]}

    commands = {name: entries("parameters") for name in ("buy", "sell")}
    commands["buy"]["p_x"] = "Order", None
    return Plan(dice.choice(list(STYLES)), entries("attributes"), entries("fields"), {"RED": 1, "BLUE": 2}, commands)


PARTS = ("attributes", "fields", "parameters", "members", "commands")
CHANGES = [
    *[(part, how) for part in PARTS for how in ("add", "rename", "remove", "reorder")],
    *[(part, how) for part in PARTS[:3] for how in ("retype", "default")],
    ("members", "value"), ("style", ""), ("query", ""),
]  # fmt: skip


def changed(old: Plan, part: str, how: str, dice: Random) -> tuple[Plan, str]:
    """Returns a plan with one change, and the name that a refusal must have."""
    new = copy.deepcopy(old)
    if part == "style":
        new.style = dice.choice([each for each in STYLES if each != old.style])
        return new, "Order"
    if part == "query":
        new.extra = "    @paxos.query\n    def size(self) -> int: return len(self.log)"
        return new, "size"
    found: dict[str, Any] = new.commands[dice.choice(["buy", "sell"])] if part == "parameters" else getattr(new, part)
    name = dice.choice(list(found))
    if how == "add":
        name = "fresh"
        found[name] = 9 if part == "members" else dict(found["buy"]) if part == "commands" else entry(dice, part)
    elif how == "rename":
        found["fresh"] = found.pop(name)
    elif how == "remove":
        del found[name]
    elif how == "reorder":
        name = next(iter(found))
        found[name] = found.pop(name)
    elif how == "value":
        found[name] = 9
    elif how == "retype" or found[name][0] not in VALUES:
        found[name] = dice.choice([each for each in VALUES if each != found[name][0]]), found[name][1]
    else:
        others = [each for each in (0, 1, None)[: 2 if part == "attributes" else 3] if each != found[name][1]]
        found[name] = found[name][0], dice.choice(others)
    return new, name


def plain(value: Any) -> Any:
    """Returns a value without the classes of its module. Scalars keep their types."""
    if isinstance(value, enum.Enum):
        return "member", value.name
    if isinstance(value, paxos.Table):
        return [*map(plain, value.values())]
    if isinstance(value, dict):
        return {name: plain(each) for name, each in value.items()}
    if type(value).__name__.startswith(("Order", "Shop")):
        names = [*type(value).__annotations__, *getattr(value, "__dict__", ())]
        return {name: plain(getattr(value, name)) for name in names}
    return repr(value)


@dataclass
class Code:
    plan: Plan
    module: Any
    shop: Any = field(init=False)

    def __post_init__(self) -> None:
        self.shop = self.module.Shop
        self.checksum = Schema({0: self.shop}).checksum

    def values(self, entries: dict[str, Entry], dice: Random) -> dict[str, Any]:
        """Draws values for some parameters or fields. Some of those with a default are left out."""
        found = {}
        for name, (hint, default) in entries.items():
            if hint == "Order":
                found[name] = getattr(self.module, hint)(**self.values(self.plan.fields, dice))
            elif hint == "Color":
                found[name] = getattr(self.module, hint)[dice.choice(sorted(self.plan.members))]
            elif default is None or dice.randrange(3):
                found[name] = dice.choice(VALUES[hint])
        return found

    def call(self, dice: Random) -> tuple[Any, dict[str, Entry], dict[str, Any]]:
        name = dice.choice(sorted(self.plan.commands))
        given = self.values(self.plan.commands[name], dice)
        return getattr(self.shop, name)(**given), self.plan.commands[name], given


def one_version(plan: Plan) -> Code:
    note(source := TOP + plan.source())
    return Code(plan, module_of(source))


def by_the_rules(old: Plan, new: Plan) -> Code:
    """Keeps each member, gives another type another name and each new name a default, and retires what is gone.

    A required field stays, because one release cannot retire it.
    """
    new = copy.deepcopy(new)
    new.members |= {name: 20 + value for name, value in old.members.items() if name not in new.members}
    for part in "attributes", "fields":
        was, now = getattr(old, part), getattr(new, part)
        for name, (hint, _) in [*now.items()]:
            if name not in was or was[name][0] != hint:
                del now[name]
                now[f"{name}_2"] = hint if hint in VALUES else "int", 0
        now |= {name: (hint, None) for name, (hint, default) in was.items() if default is None and name not in now}
        new.retired[part] = [name for name in was if name not in now]
    return one_version(new)


def refusal(old: Code, new: Code) -> str:
    try:
        Changes(names_of(old.shop), new.shop).check_types()
        Changes(names_of(old.shop), new.shop).check_release()
    except TypeError as error:
        return str(error)
    return ""


def assert_arrived(given: dict[str, Any], logged: dict[str, Any], entries: dict[str, Entry], plan: Plan) -> None:
    """Each value of the caller has arrived, unless the receiver does not know its name and it is the caller's default."""
    for name, value in given.items():
        hint, default = entries[name]
        if name not in logged:
            assert default is not None, f"{name} was dropped"
            assert value == repr(VALUES[hint][default]), f"{name} was dropped"
        elif hint == "Order":
            assert_arrived(value, logged[name], plan.fields, plan)
        else:
            assert logged[name] == value


def without(names: Collection[str], value: Any) -> Any:
    """Removes some names from a result of :func:`plain`, on each level."""
    if isinstance(value, dict):
        return {name: without(names, each) for name, each in value.items() if name not in names}
    return [without(names, each) for each in value] if isinstance(value, list) else value


class Nodes:
    """Three state machines that lead in turn, each with its own class, without a cluster."""

    def __init__(self, code: Code, dice: Random) -> None:
        self.dice, self.codes = dice, [code] * 3
        self.machines = [code.shop() for _ in range(3)]
        self.log: list[bytes] = []
        self.outcomes: list[bytes] = []
        self.snapshots: list[tuple[int, bytes]] = []
        for machine in self.machines:
            join_node(machine)
        self.make_write_set(0)

    def make_write_set(self, leader: int, *calls: bytes) -> None:
        tentative = Tentative(self.machines[leader], self.codes[leader].shop, Context(), pytest.fail)
        self.outcomes += tentative.run(calls)
        self.apply(tentative.journal.take())
        self.machines[leader].snapshot(stream := io.BytesIO())()
        self.snapshots.append((len(self.log), stream.getvalue()))

    def apply(self, changes: bytes) -> None:
        self.log.append(changes)
        for machine in self.machines:
            applied_state(machine).apply_changes(changes, print)
            if not applied_state(machine).is_shown:
                applied_state(machine).show_in(machine)

    def restart(self, index: int, code: Code) -> None:
        """The node starts from any checkpoint of any node, applies the rest of the log, and records its class."""
        start, snapshot = self.dice.choice(self.snapshots)
        join_node(machine := code.shop())
        machine.restore(io.BytesIO(snapshot))
        for changes in self.log[start:]:
            applied_state(machine).apply_changes(changes, print)
        self.apply(record_class(machine, code.shop))
        self.machines[index], self.codes[index] = machine, code
        applied_state(machine).show_in(machine)

    def work(self, *callers: Code) -> None:
        for code in callers * 3:
            call, entries, given = code.call(self.dice)
            index = self.dice.randrange(3)
            leader, own = self.machines[index], self.codes[index]
            before = leader.digest()
            self.make_write_set(index, call.data)
            assert_equal(self.machines, *callers)
            if self.outcomes[-1].startswith(b"\xc1r"):
                assert code is not own
                assert leader.digest() == before
            else:
                retired, last = own.plan.retired.get("fields", ()), len(leader.log) - 1
                assert_arrived(without(retired, plain(given)), plain(leader.log[last]), entries, code.plan)
                if code is own:
                    assert plain(call.method.result(self.outcomes[-1])) == plain(leader.orders[last])


def assert_equal(machines: list[Any], old: Code, new: Code) -> None:
    """All nodes have the same bytes. Each shows the same values under the common names, unless its check refuses them."""
    assert len({machine.digest() for machine in machines}) == 1
    others, states = {*old.plan.fields, *old.plan.attributes} ^ {*new.plan.fields, *new.plan.attributes}, []
    for machine in machines:
        if violation(machine, type(machine)):
            with pytest.raises(paxos.VersionRefused):
                plain(machine)
        else:
            states.append(without(others, plain(machine)))
    assert all(each == states[0] for each in states)


def violation(machine: Any, cls: type) -> str:
    try:
        list(check_rows(applied_state(machine), cls))
    except TypeError as error:
        return str(error)
    return ""


def for_each_change(examples: int, test: Any) -> None:
    """Runs a test for about so many pairs of plans. Each kind of change has its turn."""

    @settings(max_examples=max(1, examples // len(CHANGES)), derandomize=True, suppress_health_check=list(HealthCheck))
    @given(st.integers(0, 2**32))
    def holds(seed: int) -> None:
        dice = Random(seed)
        for part, how in CHANGES if examples >= len(CHANGES) else dice.sample(CHANGES, examples):
            old = drawn_plan(dice)
            test(old, *changed(old, part, how, dice), dice)

    holds()


@pytest.mark.long
@rounds(30, 300)
def test_nodes_of_two_releases_stay_equal(examples: int) -> None:
    def test(old_plan: Plan, new_plan: Plan, name: str, dice: Random) -> None:
        old, new = one_version(old_plan), one_version(new_plan)
        (nodes := Nodes(old, dice)).work(old, old)
        if why := refusal(old, new) or violation(nodes.machines[0], new.shop):
            assert name in why
            new = by_the_rules(old_plan, new_plan)
        for index, code in ((0, new), (0, old), (1, new), (2, new), (0, new), (1, old)):
            nodes.restart(index, code)
            assert_equal(nodes.machines, old, new)
            nodes.work(old, new)
        if old.checksum == new.checksum:
            assert plain(old.shop()) == plain(new.shop())
            assert all(outcome[:1] != b"\xc1" for outcome in nodes.outcomes), "a call was refused"

    for_each_change(examples, test)


@rounds(2, 30)
def test_in_a_simulated_cluster(examples: int) -> None:
    def test(old_plan: Plan, new_plan: Plan, name: str, dice: Random) -> None:
        old, careless, new = one_version(old_plan), one_version(new_plan), by_the_rules(old_plan, new_plan)

        async def work(*callers: Code, surely: Code) -> None:
            for code in callers * 2:
                node = world.node(dice.randint(1, 3))
                try:
                    await node.execute(code.call(dice)[0].data)
                except paxos.VersionRefused, paxos.InvalidValue:
                    if code is surely:
                        raise
                except paxos.OutcomeUnknown as error:  # the first attempt went to a leader that has just restarted
                    if code is surely or not isinstance(error.__cause__, paxos.VersionRefused):
                        raise
            await world.settle()
            assert_equal([world.machine(node) for node in (1, 2, 3)], old, new)
            await world.node(dice.randint(1, 3)).admin.checkpoint()

        async def story() -> None:
            await work(old, surely=old)
            if refusal(old, careless):
                with pytest.raises(paxos.SchemaDiffers, match=name):
                    await world.deploy(1, careless.shop)
            for node in (1, 2, 3, dice.randint(1, 3)):
                await roll(world, new.shop, nodes=[node])
                await work(old, new, surely=new)
            await roll(world, old.shop)
            await work(old, new, surely=old)

        with SimCluster(old.shop, seed=dice.randrange(1000)) as world:
            world.cluster.may_raise += (paxos.SchemaDiffers,)
            world.run(story(), limit=300)

    for_each_change(examples, test)
