"""Two classes hold one state at the same time. Neither they nor their callers misread or erase a value (rule 85)."""

import itertools
from typing import Any

import pytest

import paxos
from lone_leader import record_class
from paxos.machine.context import Context
from paxos.testing import SimCluster
from paxos.typed.bookkeeping import applied_state, join_node
from paxos.typed.outcomes import is_refusal
from paxos.typed.tables._transaction import TRANSACTIONS
from paxos.typed.tables.loading import extended_layout
from paxos.typed.tables.state_check import check_rows
from paxos.typed.tentative import Tentative
from tests.support.releases import roll
from tests.support.two_releases import FROZEN, MUTABLE, modules

pytestmark = pytest.mark.slow

OLD, NEW = 0, 1
SOURCE = """
class C(enum.Enum): X = 1«→; Y = 2»
{classes}
class M(paxos.Replicated):
    {body}
    @paxos.command(raises=KeyError)
    def do(self, code: str, given: Any = None, member: C | None = None) -> None:
        exec(code, globals() | locals())
    @paxos.query
    def ask(self, code: str) -> str:
        return repr(eval(code, globals() | locals()))
def swallow(read):
    try: read()
    except Exception: pass
"""


class Both:
    """A node of each release, without a cluster. The one that gets a command leads."""

    def __init__(self, classes: str, body: str, room: int = 1 << 20) -> None:
        self.code, self.room = modules(SOURCE.format(classes=classes, body=body)), room
        self.classes = [each["M"] for each in self.code]
        self.roots = [cls() for cls in self.classes]
        for root in self.roots:
            join_node(root)
        self.applied = applied_state(self.roots[NEW])
        self.apply_write_set(self.lead(OLD))
        for root in self.roots:
            record_class(root, self.classes[NEW])
            applied_state(root).show_in(root)

    def lead(self, side: int) -> Tentative:
        leader = Tentative(self.roots[side], self.classes[side], Context(), pytest.fail, checksum="first")
        TRANSACTIONS[id(leader.machine)].least_allowance = self.room
        return leader

    def apply_write_set(self, leader: Tentative) -> None:
        changes = leader.journal.take()
        for root in self.roots:
            applied_state(root).apply_changes(changes, print)
        assert self.applied.checksum() == leader.journal.checksum()

    def call(self, code: str, given: str = "None", caller: int = OLD) -> Any:
        return self.classes[caller].do(code, eval(given, self.code[caller]))

    def do(self, side: int, *arguments: Any) -> None:
        leader, call = self.lead(side), self.call(*arguments)
        assert leader.journal.take() == b"", "a new leader changes nothing"
        (outcome,) = leader.run([call.data])
        self.apply_write_set(leader)
        call.method.result(outcome)

    def refuses(self, why: str, side: int, *arguments: Any) -> None:
        before = self.applied.checksum()
        with pytest.raises(paxos.VersionRefused, match=why):
            self.do(side, *arguments)
        assert self.applied.checksum() == before

    def ask(self, side: int, code: str) -> str:
        query = self.classes[side].ask(code)
        return str(query.method.result(self.roots[side].read(query.data)))


VALUE = "@dataclass(frozen=True)\nclass "


@pytest.mark.parametrize("place", ["self.t[0]", "self.anything[0]", "self.a"])
@pytest.mark.parametrize(
    ("classes", "hint", "common", "newer", "why"),
    [
        ("", "C", "C.X", "C.Y", "needs C.Y"),
        ("", "tuple[C, ...]", "(C.X,)", "(C.X, C.Y)", "needs C.Y"),
        ("class F(enum.Flag): X = 1«→; Y = 2»", "F", "F.X", "F.X | F.Y", "needs F.3"),
        ("class F(enum.IntEnum): X = 1«→; Y = 2»", "int | F", "1", "F.Y", "needs F.Y"),
        (f"{VALUE}A: x: int«→ | None»", "A", "A(1)", "A(None)", "x is None"),
        (f"{VALUE}A: x: Any", "A", "A(1)", "A(C.Y)", "needs C.Y"),
        (f"{VALUE}A: ...\n{VALUE}B(A): x: Any", "A", "A()", "B(C.Y)", "needs C.Y"),
        (f"{VALUE}A: «x: int→...»", "A", "None", "A()", "x is missing"),
        ("class A(NamedTuple): n: int«; x: int→»", "A", "None", "A(1)", "x is missing"),
        (f"{VALUE}A: ...\n«→{VALUE}B(A): ...»", "A", "A()", "B()", "needs B"),
        ("«→class S(str): __slots__ = ()»", "str«→ | S»", "'a'", "S('a')", "needs S"),
    ],
)
def test_a_value_that_a_class_cannot_hold_refuses_only_its_readers(
    place: str, classes: str, hint: str, common: str, newer: str, why: str
) -> None:
    both = Both(
        classes, f"t: paxos.Table[int, {hint} | None]; anything: paxos.Table[int, Any]; a: {hint} | None = None"
    )
    both.do(NEW, f"{place} = {newer}")
    both.do(OLD, f"self.t[1] = {common}")
    assert both.ask(OLD, f"self.t[1] == {common}") == both.ask(NEW, f"{place} == {newer}") == "True"
    for read in place, f"swallow(lambda: {place})", f"swallow(lambda: {place}) or self.t[99]":
        both.refuses(why, OLD, f"self.t[2] = None; {read}")
        with pytest.raises(paxos.VersionRefused, match=why):
            both.ask(OLD, read)
    both.do(OLD, f"{place} = None; {place}")
    assert both.ask(OLD, place) == "None"


def test_a_part_that_a_hidden_field_shares_is_checked() -> None:
    both = Both("«class B: ...→»\n@dataclass\nclass A: «old: list[B]; →»new: Any", "t: paxos.Table[int, A]")
    both.do(OLD, "self.t[0] = A(*[[B()]] * 2)")
    both.refuses("needs B", NEW, "self.t[0]")


def test_a_refusal_ends_a_timer_and_spares_the_next_call() -> None:
    (both := Both("", "t: paxos.Table[int, C]")).do(NEW, "self.t[0] = C.Y")
    leader = both.lead(OLD)

    def timer() -> None:
        both.code[OLD]["swallow"](lambda: leader.machine.t[0])

    with pytest.raises(paxos.VersionRefused):
        leader.wake("wake", timer)
    with pytest.raises(paxos.VersionRefused):
        leader.ask(timer)
    call = both.call("self.t[0] = C.X")
    assert call.method.result(*leader.run([call.data])) is None


def test_a_key_with_an_unknown_member_refuses_only_its_readers() -> None:
    both = Both(f"{VALUE}A: c: C", "t: paxos.Table[C, A]; by_c = paxos.Index('t', 'c')")
    both.do(NEW, "self.t[C.X] = self.t[C.Y] = A(C.X)")
    for read in "self.t", "self.t.items()", "self.by_c":
        both.refuses("no member 'Y'", OLD, f"list({read})")
    assert both.ask(OLD, "len(list(self.t.values())), C.X in self.t") == "(2, True)"
    with pytest.raises(TypeError, match=r"M\.t\['C\.Y'\] has a key"):
        list(check_rows(both.applied, both.classes[OLD]))


@pytest.mark.parametrize(
    ("classes", "newer", "own"),
    [
        ("@dataclass\nclass A: ...\n«→@dataclass\nclass B(A): x: int»", "B(1)", "A()"),
        ("class A(TypedDict): x: int«→; y: NotRequired[int]»", "A(x=1, y=2)", "A(x=2)"),
        ("@dataclass\nclass A: c: C; more: A | None«→; y: int = 0»", "A(C.Y, A(C.X, None, 1))", "A(C.X, None)"),
    ],
)
def test_an_assignment_erases_no_field_that_it_cannot_keep(classes: str, newer: str, own: str) -> None:
    (both := Both(classes, "t: paxos.Table[int, A]")).do(NEW, f"self.t[0] = {newer}")
    both.refuses(r"M\.t\[0\].* the release that wrote", OLD, f"self.t[0] = {own}")
    both.do(OLD, f"del self.t[0]; self.t[0] = {own}")


@pytest.mark.parametrize("place", ["self.t[0]", "self.a"])
def test_an_assignment_repairs_a_value_and_keeps_its_other_fields(place: str) -> None:
    body = "t: paxos.Table[int, A]; by_c = paxos.Index('t', 'c'); a: A | None = None; n: int = 0"
    (both := Both(f"{VALUE}A: c: C«→; y: int = 0»", body)).do(NEW, f"{place} = A(C.Y, 5)")
    leader = both.lead(OLD)
    leader.run([both.call("self.n = 1").data, both.call(f"{place} = A(C.X)").data])
    both.apply_write_set(leader)
    assert both.ask(NEW, f"{place} == A(C.X, 5), len(self.by_c) == len(self.t)") == "(True, True)"


def test_the_newer_class_does_not_misread_either() -> None:
    both = Both("", "t: paxos.Table[int, int« | None→»]")
    both.do(OLD, "self.t[0] = None")
    both.refuses("is None, but must be int", NEW, "self.t[0]")


def test_both_classes_see_the_same_attributes() -> None:
    both = Both("", "fee: int = «1→2»«→; tax: int = 7»")
    for side, code, fee in (NEW, "assert self.fee == 1", "1"), (NEW, "del self.fee", "2"), (OLD, "del self.fee", "1"):
        both.do(side, code)
        assert both.ask(OLD, "self.fee") == both.ask(NEW, "self.fee") == fee
    assert both.ask(NEW, "self.tax") == "7"
    for cls, checksum in zip(both.classes, ("first", ""), strict=True):
        assert extended_layout(both.applied.pinned(), cls, checksum) is None


def test_a_class_writes_nothing_before_the_layout_has_it() -> None:
    both, other = Both("", "a: int = 0"), Both("", "b: int = 0")
    with pytest.raises(TypeError, match="has not recorded"):
        Tentative(both.roots[OLD], other.classes[OLD], Context(), print)


def test_the_check_has_pages_and_sees_what_is_written_meanwhile() -> None:
    both = Both("", "t: paxos.Table[int, int« | None→»]")
    both.do(OLD, "self.t.update(dict.fromkeys(range(3000), 1))")
    assert len([*check_rows(both.applied, both.classes[OLD])]) <= 1
    pages = check_rows(both.applied, both.classes[NEW])
    assert len([*itertools.islice(pages, 3)]) == 3
    both.do(OLD, "self.t[0] = None; del self.t[1]")
    with pytest.raises(TypeError, match=r"1 of 2,999 rows .*M\.t\[0\] is None"):
        list(pages)


@pytest.mark.parametrize("error", ["MemoryError", "SystemExit"])
def test_the_check_survives_the_code_of_a_row(error: str) -> None:
    classes = f"{VALUE}A:\n    def __hash__(self): «return 1→raise {error}»"
    both = Both(classes, "t: paxos.Table[int, frozenset[A]« | None→»]")
    both.do(OLD, "self.t[0] = frozenset([A()])")
    with pytest.raises(TypeError, match=error):
        list(check_rows(both.applied, both.classes[NEW]))


def test_a_scan_of_an_index_skips_no_row_that_it_cannot_sort() -> None:
    both = Both(f"{VALUE}A: n: int; x: int«→ | None»", "t: paxos.Table[int, A]; by = paxos.Index('t', 'n', 'x')")
    both.do(NEW, "self.t[0] = A(1, 1); self.t[1] = A(1, None)")
    for bounds in "", "prefix=(1,)", "start=(0, 0), stop=(2, 0)":
        both.refuses("cannot sort", OLD, f"list(self.by.values({bounds}))")
    assert both.ask(OLD, "[*self.by.keys(prefix=(1, 1))], (1, 1, 0) in self.by") == "([(1, 1, 0)], True)"
    both.do(OLD, "del self.t[1]; self.t[2] = A(2, 2); assert len([*self.by]) == 2")


# -- old callers

ORDER = "{}\n    total: int«→; net: int = 0»"


@pytest.mark.parametrize("room", [-1, 1 << 20], ids=["released", "held"])
@pytest.mark.parametrize("style", MUTABLE)
def test_an_old_caller_resets_no_field(style: str, room: int) -> None:
    both, given = Both(ORDER.format(style), "t: paxos.Table[int, Order]", room), "Order(total=2)"
    both.do(NEW, "self.t[0] = Order(total=1, net=4); self.t[1] = Order(total=1)")
    for before in "pass", "del self.t[0]", "self.t.clear()":
        code = f"{before}; self.t[0] = copy.copy(given); self.t.get(1)"
        both.refuses(r"M\.t\[0\] would lose a value of Order\.net", NEW, code, given)
    for code in "self.t[1] = given", "self.t[2] = given", "given.net = 5; self.t[0] = given":
        both.do(NEW, code, given)
    both.do(OLD, "self.t[0] = given", given)
    assert both.ask(NEW, "self.t[0].net") == "5"
    leader = both.lead(NEW)  # a new caller may reset it, also right after an old one
    leader.run([both.call("", given).data, both.call("self.t[0] = given", given, NEW).data])
    both.apply_write_set(leader)
    assert both.ask(NEW, "self.t[0].net") == "0"


@pytest.mark.parametrize("place", ["self.t[0]", "self.a"])
def test_an_old_caller_may_add_and_remove_objects(place: str) -> None:
    both = Both(ORDER.format(FROZEN[0]), "t: paxos.Table[int, tuple[Order, ...]]; a: tuple[Order, ...] = ()")
    both.do(NEW, f"{place} = Order(1), Order(2, 4)")
    both.refuses("Order.net", NEW, f"{place} = (given,)", "Order(2)")
    both.do(NEW, f"{place} = given, *{place}", "Order(3)")
    both.do(NEW, f"{place} = {place}[:2]", "Order(2)")


FORM = f"{VALUE}Form: total: int«→; net: int = 0»"


@pytest.mark.parametrize(
    ("row", "made"),
    [
        *((f"{style}\n    net: int = 0", "Order(net={})") for style in (*MUTABLE, FROZEN[-1])),
        (f"{VALUE}Order: net: int", "Order({})"),
        (f"{VALUE}Order: net: int = 4", "Order({})"),
        (f"{VALUE}Order: net: int | None = None", "Order({} or None)"),
        (f"@paxos.stored_as(amount='net')\n{VALUE}Order: amount: int = 0", "Order({})"),
        (f"@paxos.stored_as(net='net_2')\n{VALUE}Order: net: int = 0", "Order({})"),
        ("class Order(TypedDict): net: int", "dict(net={})"),
        (f"{VALUE}Order: net: int = 0", "[C.X, {{1: (Order({}),)}}]"),
    ],
)
def test_an_old_form_resets_the_field_in_no_other_class(row: str, made: str) -> None:
    both = Both(f"{FORM}\n{row}", "t: paxos.Table[int, Any]; u: paxos.Table[int, Order | Form]")
    both.do(NEW, f"self.t[0] = {made.format(4)}")
    both.refuses("would lose a value of", NEW, store := f"self.t[0] = {made.format('given.net')}", "Form(1)")
    both.do(NEW, f"self.t[0] = {made.format(5)}", "Form(1)")
    both.do(NEW, store, "Form(1)", NEW)
    both.do(NEW, store, "Form(1)")


@pytest.mark.parametrize(
    ("in_form", "in_row", "value"),
    [
        ("float = 0", "float = 0", "2.5"),
        ("float = 0.1", "Decimal", "2"),
        ("set[int] = set()", "list[int]", "[1]"),
        ("list[int] = [2, 1]", "set[int]", "[1]"),
        ("list[int] = [2, 1]", "tuple[int, ...]", "[1, 2]"),
        ("int = 1", "C", "2"),
        ("str = 'usd'", "Annotated[str, pydantic.StringConstraints(to_upper=True)]", "'eur'"),
        ("int | None = None", "int | None; _fill = pydantic.field_validator('net')(lambda value: value or 7)", "2"),
        ("Decimal = '1.5'", "Decimal", "2"),
        ("dict[str, float] = dict(a=0)", "dict[str, float]", "{}"),
        ("Seo = Seo()", "Seo = Seo()", "Seo(words='a')"),
    ],
)
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("made", ["Order(**{}.model_dump())", "{}.model_dump(exclude_unset=True)"])
def test_a_default_counts_also_if_pydantic_converts_or_omits_it(
    in_form: str, in_row: str, value: str, made: str
) -> None:
    classes = (
        f"class Form(pydantic.BaseModel): total: int«→; net: {in_form}»\n{MUTABLE[3]} total: int«→; net: {in_row}»"
    )
    classes = f"class Seo(pydantic.BaseModel): words: str = ''\n{classes}"
    both, store = Both(classes, "t: paxos.Table[int, Order | Form | dict]"), f"self.t[0] = {made.format('given')}"
    for total in 1, 2:
        both.do(NEW, store, f"Form(total={total})")
    both.do(NEW, store, f"Form(total=1, net={value})", NEW)
    both.refuses("would lose a value of", NEW, store, "Form(total=2)")


def test_an_old_form_may_update_a_row_from_before_the_field() -> None:
    fields = "total: int«→; seo: Seo = Seo(); rate: float = 0»"
    classes = (
        f"class Seo(pydantic.BaseModel): words: str = ''\nclass Form(pydantic.BaseModel): {fields}\nclass A(Form): ..."
    )
    both = Both(classes, "t: paxos.Table[int, A | Form]")
    for total, leader in enumerate([OLD, NEW, NEW]):
        both.do(leader, "self.t[0] = A(**given.model_dump())", f"Form(total={total})")
    both.do(NEW, "self.t[0] = A(**dict(given))", "Form(total=9)")


def test_the_check_of_an_old_form_does_not_take_quadratic_time() -> None:
    both = Both(f"{FORM}\n@dataclass\nclass Line: others: Any; net: int = 0", "t: paxos.Table[int, list[Line | Form]]")
    both.do(NEW, "lines = self.t[0] = []; lines += [Line(lines, int(at == 0)) for at in range(2000)]")
    both.do(NEW, "self.t[0].pop()", "Form(1)")
    both.refuses("too many linked objects", NEW, "self.t[0].pop(0)", "Form(1)")


def test_a_copy_of_the_value_in_another_class_does_not_excuse_a_reset() -> None:
    both = Both(f"{FORM}\n{VALUE}A: net: int = 0; other: int = 0", "t: paxos.Table[int, list[A | Form]]")
    both.do(NEW, "self.t[0] = [A(4, 4)]")
    both.refuses("A.net", NEW, "self.t[0] = [A(0), Form(1, 4)]", "Form(1)")
    both.refuses("A.net", NEW, "self.t[0] = [given]", "Form(1)")
    both.do(NEW, "self.t[0] = [A(4, 0)]", "Form(1)")


def test_an_old_form_resets_no_attribute() -> None:
    both = Both(FORM, "net: int = 7; other: int = 4; t: paxos.Table[int, Form]")
    both.do(NEW, "self.net = 4; self.other = 0", "Form(1)")
    for value in "given.net", "7":
        both.refuses(r"would lose a value of M\.net", NEW, f"self.net = {value}", "Form(1)")
    both.do(NEW, "self.net = 0")
    both.do(NEW, "self.net = given.net", "Form(1)")


def test_an_old_leader_does_not_ignore_the_reset_in_a_new_form() -> None:
    both = Both(f"{FORM}\n{ORDER.format(MUTABLE[0])}", "t: paxos.Table[int, Order | Form]")
    both.do(NEW, "self.t[0] = Order(1, 4)")
    both.refuses("caller has sent the default", OLD, "self.t[0] = Order(**vars(given))", "Form(2)", NEW)


@pytest.mark.parametrize("style", [MUTABLE[2], MUTABLE[3]])
def test_each_argument_gets_its_own_copy_of_a_default(style: str) -> None:
    both = Both(f"{style}\n    total: int«→; roles: Any = (dict(a=['reader']),)»", "t: paxos.Table[int, Order]")
    for key in 0, 1:
        both.do(NEW, f"given.roles[0]['a'].append('admin'); self.t[{key}] = given", "Order(total=1)")
    assert both.ask(NEW, "self.t[1].roles") == "({'a': ['reader', 'admin']},)"


def test_an_old_client_of_a_dict_reads_a_newer_value_and_does_not_erase_it() -> None:
    old, new = modules(ORDER.format(MUTABLE[0]) + "\nclass M(Dict[Order]): ...")

    async def story() -> None:
        client = await cluster.connect()
        await client.execute(old["M"].set("a", old["Order"](1)))
        await roll(cluster, new["M"], nodes=[1, 2])
        await cluster.node(1).execute(new["M"].set("a", new["Order"](1, 4)))
        for caller in client, cluster.node(3):
            order = await caller.read(old["M"].get("a"))
            assert order == old["Order"](1)
            with pytest.raises(paxos.VersionRefused, match=r"Order\.net"):
                await caller.execute(old["M"].set("a", order))
        assert (await cluster.node(1).read(new["M"].get("a"))).net == 4
        await client.close()

    with SimCluster(old["M"], seed=1) as cluster:
        cluster.run(story())


# -- new callers

RETURNS = """t: paxos.Table[int, Order]; a: Order | None = None
    @paxos.query
    def get(self, code: str) -> Any: return eval(code)
    @paxos.command
    def take(self, code: str) -> Any: return eval(code)"""


@pytest.mark.parametrize("place", ["self.t[0]", "self.a", "self.t.values()"])
@pytest.mark.parametrize("style", FROZEN[:-1])
def test_a_new_caller_gets_no_default_for_a_hidden_value(style: str, place: str) -> None:
    def get(caller: int, code: str) -> Any:
        query = both.classes[caller].get(code)
        return query.method.result(both.roots[OLD].read(query.data))

    both, stored = Both(ORDER.format(style), RETURNS), place.replace(".values()", "[0]")
    both.do(NEW, f"{stored} = Order(total=1, net=4)")
    with pytest.raises(paxos.VersionRefused, match=r"Order\.net"):
        get(NEW, place)
    call = both.classes[NEW].take(stored)
    with pytest.raises(paxos.Applied, match=r"Order\.net"):
        call.method.result(*both.lead(OLD).run([call.data]))
    assert get(OLD, stored) == both.code[OLD]["Order"](total=1)
    assert get(NEW, f"{stored}.total") == 1
    both.do(NEW, f"{stored} = Order(total=1)")
    assert get(NEW, stored).net == 0


@pytest.mark.parametrize("place", ["self.t[0]", "self.a"])
@pytest.mark.parametrize("style", FROZEN[:-1])
def test_an_old_leader_refuses_a_reset_that_it_cannot_make(style: str, place: str) -> None:
    (both := Both(ORDER.format(style), RETURNS)).do(NEW, f"{place} = Order(total=1, net=4)")
    for given in "Order(total=1)", "Order(total=2)":
        both.refuses(r"Order\.net", OLD, f"{place} = given", given, NEW)
        both.do(OLD, "self.t[1] = given", given, NEW)


def test_an_old_leader_validates_each_call_of_a_batch() -> None:
    (both := Both(ORDER.format(FROZEN[0]), RETURNS)).do(NEW, "self.t[0] = Order(total=1, net=4)")
    calls = [both.call("self.t[0] = given", "Order(total=2)", caller).data for caller in (NEW, NEW, OLD, NEW)]
    assert [*map(is_refusal, both.lead(OLD).run(calls))] == [True, True, False, True]


def test_a_new_client_finds_the_node_that_has_its_field() -> None:
    old, new = modules(ORDER.format(MUTABLE[0]) + "\nclass M(Dict[Order]): ...")
    order, query = new["Order"](1, 4), new["M"].get("a")

    async def story() -> None:
        await cluster.node(1).wait_ready(30)
        await roll(cluster, new["M"], nodes=[3])
        await cluster.node(3).execute(new["M"].set("a", order))
        assert await (await cluster.connect(1, 2, 3)).read(query) == order
        assert await (await cluster.connect(1, 2, 3)).read_many([query]) == [order]
        assert (await (await cluster.connect(1, 2, 3)).read(query, with_cursor=True))[0] == order
        await roll(cluster, old["M"], nodes=[3])
        for caller in cluster.node(1), await cluster.connect(1, 2, 3):
            with pytest.raises(paxos.VersionRefused, match=r"Order\.net"):
                await caller.read(query)
            with pytest.raises(paxos.VersionRefused, match=r"Order\.net"):
                await caller.execute(new["M"].set("a", new["Order"](1)))

    with SimCluster(old["M"], seed=1) as cluster:
        cluster.run(story())
