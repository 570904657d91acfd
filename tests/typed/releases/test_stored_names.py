"""Rows, calls, results and events have the stored names, so callers and nodes of two releases work together (rule 85)."""

from itertools import pairwise
from typing import Any

import pytest

import paxos
from paxos.testing import SimCluster
from tests.support.two_releases import FROZEN, MUTABLE, machine_text, module, modules, reads_rows, releases, upgraded

RENAMED = """
«→@paxos.stored_as("Color", SCARLET="RED")»
class «Color→Hue»(enum.Enum):
    «RED→SCARLET» = 1
«→@paxos.stored_as("Order", buyer="customer", a="b", b="a")»
«{old}→{new}»
    «customer→buyer»: str
    color: «Color→Hue»
    «a→b»: int = 0
    «b→a»: int = 0
Row = «Order→Purchase»
ROW = Row(«customer→buyer»="ada", color=«Color→Hue»(1), «a→b»=5)
«→@paxos.stored_as("Late")»
class «Late→Overdue»(Exception): ...
Error = «Late→Overdue»

«→@paxos.stored_as("Shop", purchases="orders", total="count")»
class «Shop→Store»(paxos.Replicated):
    «orders→purchases»: paxos.Table[tuple[«Color→Hue», int], Row]
    «by_customer→by_buyer» = paxos.Index(«"orders", "customer"→"purchases", "buyer"», "color")
    «count→total»: int = 0
    emits = Row

    @paxos.command(raises=Error)
    def put(self, row: Row, is_late: bool = False) -> list[Row]:
        if is_late:
            raise Error()
        self.«count→total» += 1
        self.«orders→purchases»[row.color, self.«count→total»] = row
        self.emit("put", row)
        return list(self.«by_customer→by_buyer».values())
M = «Shop→Store»
"""


def renamed(old: str, new: str) -> list[dict[str, Any]]:
    return modules(RENAMED.format(old=old, new=new.replace("Order", "Purchase")))


@pytest.mark.parametrize("style", [*MUTABLE, FROZEN[-1]])
def test_a_rename_reads_no_row_and_changes_no_checksum(style: str) -> None:
    old, new = renamed(style, style)
    (machine := old["M"]()).put(old["ROW"])
    digest = machine.digest()
    assert not reads_rows(machine, new["M"])
    after = upgraded(machine, new["M"])
    assert (machine.digest(), after.total, [*after.by_buyer.values()]) == (digest, 1, [new["ROW"]])
    outcomes = [each["M"]().apply_batch(0, [each["M"].put(each["ROW"]).data]) for each in (old, new)]
    assert outcomes[0][0][:5] == outcomes[1][0][:5]  # a rehearsal compares these bytes


@pytest.mark.parametrize(("old", "new"), [*((each, each) for each in [*MUTABLE, FROZEN[-1]]), *pairwise(MUTABLE)])
def test_both_callers_work_with_both_releases(old: str, new: str) -> None:
    callers, count = renamed(old, new), 1

    async def call_all() -> None:
        nonlocal count
        client = await cluster.connect()
        for code in callers:
            cls, row = code["M"], code["ROW"]
            assert await client.execute(cls.put(row), key="once") == [row]
            async with client.events(machine=cls) as events:
                rows = await client.execute(cls.put(row))
                assert (await anext(events)).value == row
            count += 1
            assert rows == [row] * count
            if old == new:
                assert getattr(rows[0], "model_fields_set", None) == getattr(row, "model_fields_set", None)
            with pytest.raises(code["Error"]):
                await client.execute(cls.put(row, is_late=True))
        await client.close()

    async def story() -> None:
        await call_all()
        await (await cluster.deploy(1, callers[1]["M"])).wait_ready(timeout=30)
        await call_all()
        await (await cluster.deploy(1, callers[0]["M"])).wait_ready(timeout=30)
        await call_all()

    with SimCluster(callers[0]["M"], nodes=1) as cluster:
        cluster.run(story())


@pytest.mark.parametrize(("added", "is_served"), [("", True), ("; cents: int = 0", False)])
def test_a_retired_field_of_a_caller_is_ignored_unless_it_lacks_a_newer_one(added: str, is_served: bool) -> None:
    classes = f"«→@paxos.retired('price')»\n@dataclass\nclass Order: n: int«; price: int→{added}»"
    old, new = modules(machine_text(classes, "@paxos.command\n    def put(self, order: Order) -> None: ..."))
    data = old["M"].put(old["Order"](1, 5)).data
    if is_served:
        assert repr(paxos.Command.decode(new["M"], data)) == "M.put(order=Order(n=1))"
    else:
        with pytest.raises(paxos.InvalidValue, match=r"Order\.price"):
            paxos.Command.decode(new["M"], data)


def test_subclasses_and_generic_models_follow_a_rename() -> None:
    classes = """
T = TypeVar("T")
«→@paxos.stored_as("Line", n="count")»
class «Line→Item»(pydantic.BaseModel): «count→n»: int
class Gift(«Line→Item»): ...
class Page(pydantic.BaseModel, Generic[T]): first: T
Row = Page[«Line→Item»]
"""
    old, new = releases(machine_text(classes, "t: paxos.Table[int, Row]"))
    (machine := old()).run("self.t[0] = Row(first=Gift(count=2))")
    upgraded(machine, new).run("assert self.t[0] == Row(first=Gift(n=2))")


@pytest.mark.parametrize(
    ("classes", "why"),
    [
        ("@paxos.stored_as\nclass A: ...", "takes names as texts"),
        ("@paxos.retired(['x'])\nclass A: ...", "takes names as texts"),
        ("@paxos.stored_as(y='x')\nclass A(TypedDict): y: int", "keys of a TypedDict"),
        ("@paxos.stored_as(x='y')\nclass A: y: int", "but no x. The name in the code stands on the left"),
        ("@paxos.stored_as(y='x')\nclass A: x: int; y: int", 'A.x and A.y are both stored as "x"'),
        ("@paxos.stored_as(Y='X')\nclass A(enum.Enum): X = 1; Y = 2", "both stored as"),
        ("@paxos.retired('x')\nclass A: x: int", "which the class has retired"),
        ("class B: ...\n@paxos.stored_as('B')\nclass A: b: B", "two classes have the name B"),
        ("class A: ...\n@paxos.retired('t')", "M.t is stored as"),
    ],
)
def test_a_wrong_decorator_is_refused(classes: str, why: str) -> None:
    with pytest.raises(TypeError, match=why):
        module(machine_text(classes, "t: paxos.Table[int, A]"))["M"]()


def test_a_new_field_may_have_the_name_in_the_code_of_a_retired_one() -> None:
    classes = "«→@paxos.retired('x')\n@paxos.stored_as(x='x_2')»\n@dataclass\nclass A: x: «int = 0→str = ''»"
    old, new = releases(machine_text(classes, "t: paxos.Table[int, A]"))
    (machine := old()).run("self.t[0] = A(1)")
    (after := upgraded(machine, new)).run("self.t[0].x += 'a'; self.t[1] = A('b')")
    assert [each.x for each in after.t.values()] == ["a", "b"]
