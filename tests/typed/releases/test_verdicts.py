"""The verdicts on a class at the edges of a release, and the advice in them (rules 84 and 89)."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import paxos
from commands import printed
from nodes import DEADLINE, book
from paxos.group.system.recorded_schemas import KEPT_SCHEMAS, KEPT_VARIANTS, are_variants
from paxos.logger import logger
from paxos.offline import restore
from paxos.offline.rehearsal import Rehearsal, rehearse
from paxos.testing import SimCluster
from paxos.typed.releases.schema import Schema
from recorded_kinds import Kind, decorators_in
from simulation.brought_back import newest_checkpoint
from tests.support.releases import roll
from tests.support.two_releases import module

SOURCE = """
import os, random, time
{above}
{style}
    title: str
    {field}
{decorator}
class M(paxos.Replicated):
    rows: paxos.Table[int, Row]
    {body}
    @paxos.command
    def do(self, code: str) -> None:
        exec(code, globals() | locals())
    @paxos.query
    def ask(self, code: str) -> Any:
        return eval(code, globals() | locals())
"""
MODEL = "class Row(pydantic.BaseModel):"
RETIRED = '@paxos.retired("x")'


def release(field: str = "", above: str = "", *, body: str = "", decorator: str = "", style: str = "") -> Any:
    style = style or "@dataclass\nclass Row:"
    return module(SOURCE.format(field=field, above=above, body=body, decorator=decorator, style=style))["M"]


PLAIN = release()


def simulate(first: Any, story: Callable[[SimCluster], Awaitable[None]], **options: Any) -> None:
    async def run() -> None:
        logger.setLevel("WARNING")  # the simulator silences the log while it runs
        await story(cluster)

    with SimCluster(first, **options) as cluster:
        cluster.run(run())


async def rehearsed(cluster: SimCluster, code: Any) -> Rehearsal:
    await cluster.sleep(1)
    await cluster.node(1).admin.checkpoint()
    with newest_checkpoint(cluster, 1, "") as source:
        return rehearse(source, code)


# -- the default of a withdrawn release


@pytest.mark.parametrize("is_taken_back", [True, False])
@pytest.mark.parametrize(
    ("wrong", "right"),
    [
        ("bool = True", "bool = False"),
        ("bool = True", "bool"),
        ("int = 100", "int = 10"),
        ("str = 'administrator'", "str = 'reader'"),
        ("str = 'read_write'", "str = 'owner_only'"),
        ("str = 'v1'", "str = 'v2'"),
        ("str = 'level-10'", "str = 'level-1'"),
        ("str = 'Europe/Berlin'", "str = 'Europe/London'"),
        ("int = 50_000_000_000", "int = 10_000_000_000"),
        ("datetime.date = datetime.date(2099, 1, 1)", "datetime.date = datetime.date(2027, 2, 1)"),
        ("int = 10 << 30", "int = 1 << 30"),
        ("float = 0.5", "float = 0.25"),
        ("bytes = b'a'", "bytes = b'b'"),
        ("str = 'admin'", "str = 'ordinary user'"),
        ("Decimal = Decimal(7)", "Decimal = Decimal(19)"),
        ("tuple = ('admin',)", "tuple = ()"),
        ("uuid.UUID = uuid.UUID(int=1)", "uuid.UUID = uuid.UUID(int=2)"),
    ],
)
def test_a_corrected_default_needs_another_name(wrong: str, right: str, is_taken_back: bool) -> None:
    (kind := Kind(PLAIN)).start(release(f"x: {wrong}"), 1)
    if is_taken_back:
        kind.start(PLAIN, 1)
    kind.only_warns_elsewhere(release(f"x: {right}"))
    refusal = kind.refusal(release(f"x: {right}"))
    kind.start(release(f"x: {right}", decorators_in(refusal)), 1, 2, 3)


@pytest.mark.parametrize(
    "line", ["x: float = {} / 7", "x: str = 'https://host{}'", "x: datetime.datetime = datetime.datetime(2030, 1, {})"]
)
def test_a_withdrawn_attribute_gets_a_name_that_is_still_free(line: str) -> None:
    kind, decorator = Kind(PLAIN), ""
    for number in 1, 2:
        kind.start(release(body=line.format(number), decorator=decorator), 1)
        kind.start(PLAIN, 1)
        decorator = decorators_in(kind.refusal(release(body=line.format(number + 1), decorator=decorator)))
    kind.start(release(body=line.format(3), decorator=decorator), 1)


def test_a_release_that_comes_too_early_is_told_to_finish_the_previous_one() -> None:
    first, second = release("x: int | None = None"), release("x: int = 0")
    (kind := Kind(PLAIN)).start(first, 1)
    assert "finish that first" in kind.refusal(second)
    kind.start(PLAIN, 1)
    assert "finish that first" not in kind.refusal(second)
    kind.start(first, 1, 2, 3)
    kind.start(second, 1)


def test_the_first_default_may_come_from_a_second_canary() -> None:
    kind = Kind(PLAIN)
    for field in "x: int", "x: int = 1":
        kind.start(release(field), 1)
    assert "Row.x the default 1" in kind.refusal(release("x: int = 2"))


def test_a_name_that_the_majority_has_or_retires_may_get_another_default() -> None:
    Kind(PLAIN, release("x: int = 1"), release("x: int = 2"), release("", RETIRED), release("x: int = 3"))


@pytest.mark.parametrize(
    "make",
    [
        lambda value: release("", f"@dataclass\nclass New: x: int = {value}", body="more: paxos.Table[int, New]"),
        lambda value: release(f"_x: int = {value}", style=MODEL),
    ],
    ids=["new table", "private"],
)
def test_a_default_that_no_older_row_shows_may_be_corrected(make: Any) -> None:
    kind = Kind(PLAIN)
    for value in 1, 2:
        kind.start(make(value), 1)


def test_another_name_gives_the_old_rows_the_corrected_default() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(PLAIN.do("self.rows[0] = Row('old')"))
        await roll(cluster, release("x: int = 1; y: int = 1"), nodes=[3])
        await cluster.execute(PLAIN.do("self.rows[1] = Row('a', 5, 5); self.rows[2] = Row('b', 6)"))
        report = await rehearsed(cluster, corrected := release("x: int = 2"))
        with pytest.raises(paxos.SchemaDiffers) as raised:
            await cluster.deploy(3, corrected)
        assert str(raised.value) == report.problem
        corrected = release("x: int = 2", decorators_in(str(raised.value)))
        await roll(cluster, corrected, nodes=[3, 2, 1])
        assert await cluster.node(1).read(PLAIN.ask("[each.x for each in self.rows.values()]")) == [2, 2, 2]

    simulate(PLAIN, story)


# -- defaults that differ at each start

GENERATED = [
    "datetime.datetime = datetime.datetime.now().replace(microsecond=random.randrange(1, 999_999))",
    "uuid.UUID = uuid.uuid4()",
    "tuple = (1, (uuid.uuid4(),))",
    "float = int(time.time()) + random.uniform(0.1, 0.9)",
    "str = uuid.uuid4()",
]
#: These differ at each start, too. But their values look like those of a correction.
LOOK_CONSTANT = [
    "str = uuid.uuid4().hex",
    "float = random.random() + 0.1",
    "int = time.time_ns()",
    "bytes = os.urandom(6)",
    "datetime.date = datetime.date.fromordinal(random.randrange(1, 10**6))",
]


@pytest.mark.parametrize("default", [*GENERATED, *LOOK_CONSTANT, "int = random.randrange(1000)"])
def test_a_default_that_differs_at_each_start_blocks_no_rollback(default: str) -> None:
    body = f"at: {default}\n    @paxos.command\n    def stamp(self, at: {default}) -> None: ..."
    kind = Kind(release(f"x: {default}", body=body))
    for start in range(KEPT_SCHEMAS + 3 if default.startswith("uuid") else 3):
        kind.start(release(f"x: {default}; y: int = 0", body=body), start % 3 + 1)
    assert len(kind.known.schemas) <= 1 + KEPT_VARIANTS
    kind.start(release(f"x: {default}", body=body), 1)
    assert [kind.known.number(kind.known.members[node]) for node in (1, 2, 3)] == [1, 2, 2]
    assert kind.known.number(kind.known.of_majority()) == kind.known.last_number == 2


@pytest.mark.parametrize("default", GENERATED)
def test_a_new_field_with_such_a_default_is_deployed_and_restarted(default: str) -> None:
    kind = Kind(PLAIN)
    for node, warnings in (1, 0), (1, 1), (2, 1), (3, 0):
        kind.start(release(f"x: {default}"), node)
        assert len(kind.warnings) == warnings


@pytest.mark.parametrize("default", LOOK_CONSTANT)
def test_a_default_that_varies_but_looks_constant_is_replaced(default: str) -> None:
    (kind := Kind(PLAIN)).start(release(f"x: {default}"), 1)
    refusal = kind.refusal(release(f"x: {default}"))
    assert "replace it by a constant" in refusal
    kind.start(release("x: int = 0", decorators_in(refusal)), 1, 2, 3)


@pytest.mark.parametrize("default", GENERATED[:4])
def test_a_withdrawn_release_with_a_generated_default_returns(default: str) -> None:
    Kind(PLAIN, release(f"x: {default}"), PLAIN, release(f"x: {default}; y: int = 0"))


def test_no_row_blocks_the_restart_of_such_a_release() -> None:
    async def story(cluster: SimCluster) -> None:
        for fields in "x: int | None; y: int = 0", "x: int", "x: int":
            for node in 1, 2, 3:
                await roll(cluster, release(f"{fields}; at: float = time.time()"), nodes=[node])
            await cluster.execute(PLAIN.do(f"self.rows[len(self.rows)] = Row('', {None if 'None' in fields else 1})"))

    simulate(release("x: int; at: float = time.time()"), story)


@pytest.mark.parametrize(
    "body",
    [
        "by = paxos.Index('rows', 'title', unique={})",
        "x: Literal[{0}] = {0}",
        "@paxos.query\n    def get(self) -> Literal[{}]: ...",
        "class C(enum.Enum): X = {}\n    t: paxos.Table[int, C]",
    ],
)
def test_no_other_difference_makes_a_variant(body: str) -> None:
    assert not are_variants(*[Schema({0: release(body=body.format(each))}).checksum for each in (True, False)])


# -- missing names


@pytest.mark.parametrize("field", ["x: int", "x: int = field(default_factory=time.time_ns)"])
def test_a_required_field_gets_a_default_before_it_is_retired(field: str) -> None:
    kind = Kind(release(field))
    refusal = kind.refusal(PLAIN)
    assert "first deploy a release with a constant default for x" in refusal
    retiring = release("", decorators_in(refusal))
    kind.only_warns_elsewhere(retiring)
    kind.start(with_default := release("x: int = 0"), 1)
    assert "First deploy a release with a constant default for x" in kind.refusal(retiring)
    kind.start(with_default, 2, 3)
    kind.start(retiring, 1, 2, 3)
    kind.start(release("y: int = 0", decorators_in(kind.refusal(release("y: int = 0")))), 1)


def test_an_attribute_gets_a_default_before_it_is_retired() -> None:
    kind = Kind(release(body="x: int\n    def __init__(self): self.x = 1"))
    retiring = release(decorator=decorators_in(kind.refusal(PLAIN)))
    assert "a new group would lack the value. First deploy a release with a constant default" in kind.refusal(retiring)
    kind.only_warns_elsewhere(retiring)
    kind.start(release(body="x: int = 1"), 1, 2, 3)
    kind.start(retiring, 1)


@pytest.mark.parametrize("body", ["x: paxos.Table[int, int]", "x: int = 1"])
def test_a_table_and_an_attribute_with_a_default_are_retired_at_once(body: str) -> None:
    kind = Kind(release(body=body))
    kind.start(release(decorator=decorators_in(kind.refusal(PLAIN))), 1)


@pytest.mark.parametrize(
    ("style", "old", "new", "decorators"),
    [
        ("", "x: int = 0", "y: int = 0", 2),
        (MODEL, "x: int = 0", "y: int = 0", 2),
        (MODEL, "_x: int = 0", "_y: int = 0", 1),
        (MODEL, "_x: int = 0", "y: int = 0", 1),
        (MODEL, "x: int = 0", "_y: int = 0", 1),
        (MODEL, "model_config = dict(extra='allow')", "y: int = 0", 0),
        ("class Row(TypedDict):", "x: int", "y: NotRequired[int]", 1),
        ("class Row(NamedTuple):", "x: int = 0", "y: int = 0", 2),
    ],
)
def test_each_decorator_in_a_refusal_works(style: str, old: str, new: str, decorators: int) -> None:
    refusal = Kind(first := release(old, style=style)).refusal(release(new, style=style))
    advised = re.findall(r"@paxos\.\w+\(.*?\)", refusal)
    assert len(advised) == decorators
    assert ("keep its first name" in refusal) == old.startswith("_")
    for decorator in advised:
        Kind(first, release(new, decorator, style=style))


@pytest.mark.parametrize(
    ("text", "old", "wrong", "advice", "right"),
    [
        ("@dataclass\nclass A: {}", "x: int", "x: str", "add another name", "x: int; y: str = ''"),
        ("class A(enum.Flag): {}", "X = 1", "Y = 1", "unused value", "Y = 2"),
        ("class A: {}", "__slots__ = ()", "__slots__ = 'x'", "Annotate it, with a constant default", "x: int = 0"),
        ("{}", "class A(list): ...", "class A(dict): ...", "another name", "class B(dict): ...\nA = B"),
        ("@dataclass\nclass A: {}\nEVENT = A", "...", "x: int", "Give it a constant default", "x: int = 0"),
        ("class A: ...\nclass Base(paxos.Replicated): {}", "...", "x: int", "`x: int = ...`", "x: int = 0"),
        ("class A: ...\nBase = Queue[{}]", "int", "str", "Allow both types", "int | str"),
    ],
)
def test_the_other_advice_on_a_schema_works(text: str, old: str, wrong: str, advice: str, right: str) -> None:
    def code(part: str) -> Any:
        machine = "class M(Base): t: paxos.Table[int, A | int]; emits = EVENT"
        return module(f"Base, EVENT = paxos.Replicated, ()\n{text.format(part)}\n{machine}")["M"]

    kind = Kind(code(old))
    assert advice in kind.refusal(code(wrong))
    kind.start(code(right), 1)


# -- warnings


def test_a_node_warns_of_a_skipped_backfill_and_the_skipped_release_helps(caplog: pytest.LogCaptureFixture) -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(PLAIN.do("self.rows[0] = Row('', 5)"))
        (warning,) = (await rehearsed(cluster, last := release("cents: int = 0", RETIRED))).warnings
        assert "does not show Row.x, and no command has filled Row.cents" in warning
        await roll(cluster, last)
        await roll(cluster, release("x: int = 0; cents: int = 0"))
        await cluster.execute(PLAIN.do("self.rows[0].cents = 100 * self.rows[0].x"))
        await roll(cluster, last)
        await roll(cluster, release("cents: int = 0; note: str = ''", RETIRED))
        assert await cluster.node(1).read(PLAIN.ask("self.rows[0].cents")) == 500
        assert [each for each in caplog.messages if "has filled" in each] == [f"node 1: {warning}"]

    simulate(release("x: int = 0"), story)


def test_a_new_sentinel_is_no_sign_of_a_skipped_backfill() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(PLAIN.do("self.rows[0] = Row('', 5)"))
        above = f"import typing_extensions\nUNSET = typing_extensions.Sentinel('UNSET')\n{RETIRED}"
        assert not (await rehearsed(cluster, release("y: int | UNSET = 0", above))).warnings

    simulate(release("x: int = 0; y: int = 0"), story)


# -- a restored cluster


def opened(path: Path, code: Any, node: int = 1) -> paxos.SyncNode:
    return paxos.SyncNode.open(path, node_id=node, cluster=book(1), state_machine=code, mirror=False)


def rehearsal(status: int, code: Any, *where: Any) -> str:
    return printed(status, "inspect", "rehearse", "--app", f"{code.__module__}:M", *where)


def test_after_a_restore_only_types_and_rows_refuse_the_first_class(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with opened(tmp_path / "old", release("x: int")) as node:
        node.execute(PLAIN.do("self.rows[0] = Row('a', 1)"), timeout=DEADLINE)
        node.admin.backup(tmp_path / "backup")
    assert "merely missing only warn" in rehearsal(1, PLAIN, "--backup", tmp_path / "backup")
    restore(tmp_path / "backup", to=tmp_path / "new", nodes=[4, 5], copy=False)
    where, cluster = ("--path", tmp_path / "new/4"), dict(zip((4, 5), book(2).values(), strict=True))
    assert "cannot become" in rehearsal(1, release("x: str"), *where)
    assert "y is missing" in rehearsal(1, release("x: int; y: int"), *where)
    report = rehearsal(0, PLAIN, *where)

    async def start() -> None:
        paths = {id_: tmp_path / f"new/{id_}" for id_ in cluster}
        opening = [
            paxos.Node.open(path, node_id=id_, cluster=cluster, state_machine=PLAIN) for id_, path in paths.items()
        ]
        first, second = await asyncio.gather(*opening)
        async with first, second:
            await first.execute(PLAIN.do("assert self.rows[0].title == 'a'"), timeout=DEADLINE)

    asyncio.run(start())
    (warning,) = {each.partition(": ")[2] for each in caplog.messages if "lacks the stored name x" in each}
    assert warning in report


@pytest.mark.parametrize("first", ["x: int = 0", "x: int = 0; y: int = 0"])
def test_the_release_after_a_restore_is_an_ordinary_one(first: str) -> None:
    kind = Kind(release("x: int = 0"))
    kind.known = kind.known.after_restore()
    kind.start(release(first), 1)
    assert "lacks the stored name x" in kind.refusal(PLAIN)


def test_a_restore_on_other_nodes_remembers_which_class_was_withdrawn() -> None:
    known = Kind(PLAIN, release("x: int = 1"), PLAIN).known.after_restore().of_members([4, 5, 6])
    assert Schema({0: release("y: int = 0")}).validate("", known) == []
    (kind := Kind()).known = known
    kind.start(release("x: int = 2"), 1)
    assert "Row.x the default 1" in kind.warnings[0]
    kind.start(release("x: int = 2", decorators_in(kind.warnings[0])), 1)


def test_a_rehearsal_knows_the_drops_of_a_stopped_node(tmp_path: Path) -> None:
    for code, command in (PLAIN, ""), (release("x: int = 1"), "self.rows[0] = Row('', 5)"), (PLAIN, ""):
        with opened(tmp_path, code) as node:
            node.execute(PLAIN.do(command), timeout=DEADLINE)
    assert "a withdrawn release" in rehearsal(1, release("x: int = 2"), "--path", tmp_path)
    printed(0, "admin", "drop-data", "Row.x", "--path", tmp_path, "--yes")
    assert "warning" not in rehearsal(0, release("x: int = 2"), "--path", tmp_path)


# -- a new group


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("early", [[3], [3, 2]])
def test_a_group_that_is_created_during_a_deployment_runs_commands_after_it(early: list[int], seed: int) -> None:
    old, new = release(body="x: int | None = None"), release(body="x: int = 0")

    async def story(cluster: SimCluster) -> None:
        await roll(cluster, kinds={"k": new}, nodes=early)
        for name in "abcd":
            await (await cluster.node(1).create_group(name, kind="k")).execute(PLAIN.do(""), timeout=1)
        await roll(cluster, kinds={"k": new}, nodes=[1, 2])
        for name in "abcd":
            await cluster.node(1).group(name).execute(PLAIN.do("self.x += 1"))

    simulate(None, story, kinds={"k": old}, seed=seed)


def test_a_group_that_is_created_during_a_rollback_begins_with_the_older_class() -> None:
    async def story(cluster: SimCluster) -> None:
        await roll(cluster, kinds={"k": release(body="x: int | None = None")})
        await roll(cluster, kinds={"k": old}, nodes=[1])
        for name in "abcd":
            await (await cluster.node(2).create_group(name, kind="k")).execute(PLAIN.do("self.x += 1"), timeout=1)

    simulate(None, story, kinds={"k": (old := release(body="x: int = 0"))})


@pytest.mark.parametrize("early", [[3], [3, 2]])
def test_a_new_group_at_an_old_node_takes_the_release_but_not_after_a_rollback(early: list[int]) -> None:
    async def story(cluster: SimCluster) -> None:
        await roll(cluster, kinds={"k": (new := release(body="x: int = 0"))}, nodes=early)
        await (await cluster.node(1).create_group("a", kind="k", voters=[1])).execute(PLAIN.do(""), timeout=1)
        await roll(cluster, kinds={"k": new}, nodes=[1])
        await cluster.node(1).group("a").execute(PLAIN.do("self.x = 1"))
        await roll(cluster, kinds={"k": old}, nodes=[1])
        await cluster.node(1).group("a").execute(PLAIN.do("self.x = None"))
        with pytest.raises(paxos.SchemaDiffers, match="x is None"):
            await roll(cluster, kinds={"k": new}, nodes=[1])

    simulate(None, story, kinds={"k": (old := release(body="x: int | None = None"))})


def test_a_new_group_does_not_wait_for_ever_for_the_newer_class() -> None:
    async def story(cluster: SimCluster) -> None:
        await roll(cluster, kinds={"k": release("x: int = 0")}, nodes=[3])
        with mock.patch.object(cluster.node(3)._runtime.cluster.versions.classes, "update_group"):
            await (await cluster.node(1).create_group("a", kind="k")).execute(PLAIN.do(""))

    simulate(None, story, kinds={"k": PLAIN})
