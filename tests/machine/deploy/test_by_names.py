"""A state converts by names and defaults, and nothing is dropped silently (rule 46).

Each case is the text of a module. ``«old→new»`` marks what a deployment changes in it.
"""

from __future__ import annotations

import io
import sys
import textwrap
from typing import Any

import pytest

from paxos.machine.codec._checksum import ChecksumWalk
from paxos.machine.deploy.arguments import new_like
from paxos.machine.deploy.conversion import convert
from paxos.machine.deploy.route import check_conversion
from paxos.machine.deploy.schema import schema_of
from paxos.machine.deploy.steps import Steps
from paxos.machine.state import state_of, write_pieces
from paxos.machine.tables.stored import pinned, write_tables
from two_releases import modules


def checksum(state: object) -> int:
    return ChecksumWalk(state, sys.maxsize, exact=True).whole(state)


class Deployment:
    """An object of the old class ``M``, on which ``fill`` has run as ``m``. ``hook`` is ``NAMES => BODY``, or a body."""

    def __init__(self, text: str, fill: str = "", hook: str = "") -> None:
        self.old, self.new = modules(text)
        self.before, self.after = (state_of(each["M"](), newest=False) for each in (self.old, self.new))
        self.hook = bool(hook)
        if hook:
            names, _, body = hook.rpartition(" => ")
            exec(f"@paxos.conversion({names})\ndef upgrade_from_1(self, old):\n{textwrap.indent(body, ' ')}", self.new)
            self.new["M"].upgrade_from_1 = self.new["upgrade_from_1"]
        self.serving = self.old["m"] = self.old["M"]()
        self.schema = schema_of(self.before)
        exec(fill, self.old)

    def check(self) -> None:
        check_conversion(self.schema, self.after, Steps(("upgrade_from_1",) * self.hook))

    def convert(self, source: Any = None) -> Any:
        convert(
            source or (self.serving, self.before),
            self.schema,
            made := self.new["M"](),
            self.after,
            Steps(("upgrade_from_1",) * self.hook),
            trial=True,
        )
        self.after.write(made, io.BytesIO())
        return made

    def gives(self, claim: str) -> None:
        self.check()
        self.before.write(self.serving, written := io.BytesIO())
        write_tables(pinned(self.serving), lambda stream: write_pieces(written, stream))
        digest = checksum(self.serving)
        made = [self.convert(), self.convert(io.BytesIO(written.getvalue()))]
        assert (checksum(made[0]), checksum(self.serving)) == (checksum(made[1]), digest)
        for each in made:
            assert eval(claim, self.new | {"m": each}), vars(each)


def machine(body: str, classes: str = "") -> str:
    return f"{classes}\nclass M(paxos.Replicated):\n {body}\n"


def holding(classes: str) -> str:
    return machine("x: list[A] | None = None", classes)


STYLES = [
    "@dataclass(frozen=True)\nclass A:",
    "@dataclass(frozen=True, slots=True)\nclass A:",
    "@attrs.frozen(cache_hash=True)\nclass A:",
    "class A(pydantic.BaseModel, frozen=True):",
    "class A(msgspec.Struct, frozen=True):",
    "class A(NamedTuple):",
]
KEYED = "x: dict[A, A] | None = None"


@pytest.mark.parametrize("style", [*STYLES, f"«{STYLES[0]}→{STYLES[4]}»"])
def test_fields_are_added_reordered_and_widened(style: str) -> None:
    text = machine(KEYED, f"{style} «a: int; b: str→b: str; a: int | None; c: int = 7»")
    Deployment(text, "k = A(a=1, b='b'); m.x = {A(a=2, b=''): k, k: k}").gives(
        "[k.a for k in m.x] == [2, 1] and m.x[A(a=1, b='b', c=7)] is [*m.x][1]"
    )


@pytest.mark.parametrize("style", STYLES)
def test_a_renamed_field_arrives_in_a_record(style: str) -> None:
    hook = (
        "drops=['x'] => (k, v), = old.x.items()\nassert not hasattr(k, 'f')\nself.x = {A(b=k.a): A(b=old.x.pop(v).a)}"
    )
    text = machine(KEYED, f"{style}\n «a→b»: int\n def f(self): ...")
    for each in hook, "renames={'A.a': 'b'} => pass":
        Deployment(text, "m.x = {A(a=1): A(a=1)}", each).gives("m.x == {A(b=1): A(b=1)}")


INDEXED = """
@dataclass
class B: «n: int→k: int»
@dataclass
class A:
 parts: list[B]; total: paxos.Transient[int] = 0
 def after_restore(self): self.total = sum(each.«n→k» for each in self.parts)
"""
COLORS = "class A(enum.StrEnum): «RED = 'r'→PINK = 'p'»; BLUE = 'b'"
RENAMED = holding("@dataclass\nclass A: «a→b»: int = 0")
ITEMS = "@dataclass\nclass A: «a→b»: int\nclass M(Dict[A]): pass"
# The text, what the commands did, upgrade_from_1, and what holds afterwards.
CONVERTED = {
    "new attribute": (
        machine("def __init__(self): self.a = 1«→; self.b = [2]»"),
        "m.a = 5",
        "",
        "vars(m) == {'a': 5, 'b': [2]}",
    ),
    "only a command has set it": (machine("a: Any"), "m.last = [m]", "", "m.last[0] is m"),
    "class body": (
        machine(
            "FEE = «1→2»; a: str = «'a = ['→''»; b: Decimal = Decimal(«1→2»); c: A = A.«X→Y»",
            "class A(enum.Enum): X = 1; Y = 2",
        ),
        "",
        "",
        "(m.FEE, m.a, m.b, m.c) == (2, 'a = [', 1, A.X)",
    ),
    "default moves into __init__": (machine("a: int = 1\n def __init__(self): «pass→self.a = 2»"), "", "", "m.a == 1"),
    "renamed default": (machine("«a→b»: Decimal = Decimal(«1→2»)"), "", "drops=['a'] => self.b = old.a", "m.b == 1"),
    "body of a nested class": (
        holding("class A: a: int = «1→2; b: int = 3»"),
        "m.x = [A()]",
        "",
        "(m.x[0].a, m.x[0].b) == (1, 3)",
    ),
    "factories": (
        holding(
            "@dataclass\nclass B: n: list = field(default_factory=lambda: [Decimal(1)])\n@dataclass\n"
            "class A: a: int«→; b: B = field(default_factory=B); c: Any = field(default_factory=paxos.OrderedSet)»"
        ),
        "m.x = [A(1), A(2)]",
        "",
        "m.x == [A(1), A(2)] and m.x[0].b is not m.x[1].b",
    ),
    "pydantic": (
        holding("class A(pydantic.BaseModel): a: int«→; b: list[int] = [1]; _c: int = 3»"),
        "m.x = [A(a=1), A(a=2)]",
        "",
        "m.x[0] == A(a=1) and m.x[0]._c == 3 and m.x[0].b is not m.x[1].b",
    ),
    "pydantic root": (
        "class M(paxos.Replicated, pydantic.BaseModel): a: int = 1«→; b: int = 2; _c: int = 3»",
        "m.a = 5",
        "",
        "(m.a, m.b, m._c) == (5, 2, 3)",
    ),
    "long cycle": (
        holding("class A(NamedTuple): «to: list; n: int→n: int; to: list; c: int = 7»"),
        "m.x = last = []\nfor n in range(300): last.append(A(last := [], n))\nlast.append(m.x)",
        "",
        "(at := m.x) and all(at[0][::2] == (n, 7) and (at := at[0].to) for n in range(300)) and at[0] is m.x",
    ),
    "members": (holding("class A(enum.Enum): «→N = enum.auto(); »X = enum.auto()"), "m.x = [A.X]", "", "m.x == [A.X]"),
    "flags": (
        holding("class A(enum.Flag): «→N = enum.auto(); »X = enum.auto(); Y = enum.auto(); BOTH = X | Y"),
        "m.x = [A.X | A.Y, A.X, A(0)]",
        "",
        "m.x == [A.X | A.Y, A.X, A(0)]",
    ),
    "enum of a library": (
        machine("x: http.HTTPStatus = http.HTTPStatus.OK"),
        "m.x = http.HTTPStatus(404)",
        "",
        "m.x is http.HTTPStatus(404)",
    ),
    "renamed member": (
        holding(COLORS),
        "m.x = [*A]",
        "changes=['x'] => self.x = [A.PINK if a == 'r' else a for a in old.x]",
        "m.x == [*A]",
    ),
    "optional key": (
        holding("class A(TypedDict): a: int«→; b: NotRequired[int]»"),
        "m.x = [{'a': 1}]",
        "",
        "m.x == [{'a': 1}]",
    ),
    "renamed class": (
        machine("x: «A→B» | None = None", "class «A→B»(dict): pass"),
        "m.x = A(a=1)",
        "changes=['x'] => self.x = B(old.x)",
        "m.x == {'a': 1}",
    ),
    "transient": (holding(INDEXED.replace("→k", "→n")), "m.x = [A([B(2)])]", "", "m.x[0].total == 2"),
    "records in a new object": (
        holding(INDEXED),
        "m.x = [A([B(2)])]",
        "drops=['x'] => self.x = old.x\nfor a in self.x: a.parts = [B(b.n) for b in a.parts]",
        "m.x[0].total == 2",
    ),
    "helper": (
        RENAMED + " def take(self, was): self.x = [A(e.a) for e in was.x]",
        "m.x = [A(1)]",
        "renames={'A.a': 'b'} => self.take(old)",
        "m.x == [A(1)]",
    ),
    "items": (ITEMS.replace("«a→b»: int", "a: int«→; b: int = 2»"), "m.set('k', A(1))", "", "m.get('k') == A(1, 2)"),
    "renamed in items": (
        ITEMS,
        "m.set('k', A(1)); m.set('l', A(2))",
        "renames={'A.a': 'b'} => self.delete('l')",
        "m.page('').items == [('k', A(1))]",
    ),
    "given up": (machine("«a→b»: int = 0"), "m.a = 1", "drops=['a'] => pass", "vars(m) == {}"),
}


@pytest.mark.parametrize("case", CONVERTED)
def test_an_object_and_its_checkpoint_give_the_same_new_state(case: str) -> None:
    *deployment, claim = CONVERTED[case]
    Deployment(*deployment).gives(claim)


@pytest.mark.parametrize(
    ("narrow", "wide"),
    [
        ("int", "float"),
        ("dict[str, list[int]]", "Mapping[str, Sequence[int | str]]"),
        ("tuple[int, int]", "tuple[int, ...]"),
        ("Literal['a | b', ']']", "Literal['a | b', ']', 'c']"),
        ("tuple[int, str]", "Sequence"),
        ("Literal['a']", "str"),
        ("dict[Annotated[int, msgspec.Meta(ge=0, le=5)], str]", "dict[int | None, str]"),
        ("B", "A"),
    ],
)
def test_a_type_may_widen_but_not_narrow(narrow: str, wide: str) -> None:
    classes = "class A: pass\nclass B(A): pass"
    Deployment(machine(f"x: «{narrow}→{wide}»", classes)).check()
    with pytest.raises(TypeError, match=r"M\.x was `"):
        Deployment(machine(f"x: «{wide}→{narrow}»", classes)).check()


def with_factory(factory: str) -> str:
    return holding(f"ids = iter(range(9))\n@dataclass\nclass A: a: int«→; b: Any = field(default_factory={factory})»")


REFUSED = [
    (
        machine("«a→b»: int = 0"),
        "",
        r"M.a is gone. Give M this method:\s+@paxos.conversion\(renames={.a.: .b.}\)\s+def upgrade_from_1\(self, old\)",
    ),
    (
        machine("def __init__(self): self.«a→b» = 0"),
        "self.a = [old.b for _ in ()]",
        "M.a is gone. Give M.upgrade_from_1 these names",
    ),
    (machine("a: «int→paxos.Transient[int]» = 0"), "", "M.a is gone"),
    (RENAMED, "", "A.a is gone"),
    (RENAMED, "self.x = [A() for _ in old.x]", "A.a is gone"),
    (holding(INDEXED), "", "B.n is gone"),
    (ITEMS, "pass", "A.a is gone"),
    ("class M(Dict[«int→str»]): pass", "", r"(?s)each item was `int`.*self.upgrade_items\("),
    (holding(COLORS), "", "A.RED is gone"),
    (holding("class A: pass\nclass «B→C»(A): pass"), "", "the class B is gone"),
    (holding("class A(«dict→list»): pass"), "", "another sort of class"),
    (holding("class A(TypedDict): a: int«→; b: int»"), "", "A.b is new"),
    (holding("A = collections.namedtuple('A', '«a b→a»')"), "", "A.b is gone"),
    (holding("class A:\n def __init__(self): self.a = 1«→; self.b = []»"), "", "A.b is new"),
    (holding("class A:\n def __init__(self): self.a = 1«; self.b = []→»"), "", "A.b is gone"),
    (machine("def __init__(self): self.x = A()", "@dataclass\nclass A: «a→b»: int = 0"), "", "A.a is gone"),
    *[
        (with_factory(each), "", "A.b is new")
        for each in ("uuid.uuid4", "datetime.date.today", "lambda: datetime.date.today()", "lambda: next(ids)")
    ],
]


@pytest.mark.parametrize(("text", "hook", "words"), REFUSED, ids=range(len(REFUSED)))
def test_a_loss_is_refused_without_the_state(text: str, hook: str, words: str) -> None:
    deployment = Deployment(text, "", hook)
    for step in (deployment.check, deployment.convert):
        with pytest.raises(TypeError, match=words):
            step()


def test_a_method_that_has_run_does_not_cover_a_later_loss() -> None:
    deployment = Deployment(machine("«a→b»: int = 0"), "", "drops=['a'] => self.b = old.a")
    deployment.hook = False
    with pytest.raises(TypeError, match="def upgrade_from_2"):
        deployment.check()


FOUND = [
    (
        RENAMED,
        "m.x = [A()]",
        "renames={'A.a': 'b'} => self.x = old.x; self.x[0].a",
        r"M.x\[0\] is still an old value, and A.a is gone",
    ),
    (holding("@dataclass«→(slots=True)»\nclass A: pass"), "m.x = [A()]; m.x[0].note = 1", "", "A cannot store note"),
    (machine("«pass→a: paxos.Transient[int]»"), "m.a = 1", "", "M.a is no longer stored"),
    (machine("def __init__(self): self.a = «[]→{}»"), "", "", "M.a was `list`, and is `dict` now"),
    (machine("pass", "class A: pass"), "m.a = A()", "", "no annotation of the new code names the class A"),
    (
        machine("pass", "class A: pass"),
        "m.a = [A()]",
        "for _ in old.a: self.a.append(1); assert len(self.a) < 9",
        "still an old",
    ),
    (machine("pass"), "m.a = lambda: 0", "", "M.a is still an old value, and it is not data"),
    (machine("a: Any = None"), "", "self.a = {1}", "after the conversion, M.a is a built-in set"),
]


@pytest.mark.parametrize(("text", "fill", "hook", "words"), FOUND, ids=range(len(FOUND)))
def test_a_loss_that_only_the_state_shows_fails_the_conversion(text: str, fill: str, hook: str, words: str) -> None:
    (deployment := Deployment(text, fill, hook)).check()
    with pytest.raises(TypeError, match=words):
        deployment.convert()


def test_new_code_is_the_way_out_of_a_state_that_no_checkpoint_can_hold() -> None:
    text = machine("x: «list→list[A]»", "class E(enum.Enum): X = 1\n@dataclass\nclass A: a: E«→; b: int = 2»")
    fill = "m.x = [A(E.X)]; m.s = m.t = {'b', 'a'}; m.d = collections.defaultdict(lambda: 0, a=1)"
    deployment = Deployment(text, fill, "changes=['d'] => self.d = collections.defaultdict(int, old.d)")
    made = deployment.convert()
    assert (made.x, [*made.s], made.d) == (eval("[A(E.X, 2)]", deployment.new), ["a", "b"], {"a": 1})
    assert made.s is made.t
    assert type(deployment.serving.s) is set


@pytest.mark.parametrize("style", STYLES)
def test_a_frozen_class_gets_its_own_arguments_in_its_own_classes(style: str) -> None:
    init = "def __init__(self, «→new=0, »limits: list[A] = (), told: Callable = None, seen=None): self.got = limits, told, seen"
    deployment = Deployment(machine(init, f"class E(enum.Enum): X = «1→2»\n{style} a: E«→; b: int = 0»"))
    limits, seen = eval("[A(a=E.X, b=5)]", deployment.new), list[int]()
    made: Any = new_like(deployment.old["M"], deployment.new["M"], (1, limits), {"told": print, "seen": seen})
    assert made.got[:2] == (eval("[A(a=E.X)]", deployment.old), print)
    assert made.got[2] is seen
