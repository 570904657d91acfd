"""A release that would change a meaning silently is refused, and the advice in the refusal works (rules 84, 89 and 90)."""

import importlib
import itertools
import re
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import paxos
from commands import printed
from nodes import DEADLINE, book
from paxos.offline import restore
from paxos.offline.rehearsal import rehearse
from paxos.testing import SimCluster
from paxos.typed.releases.schema import Schema
from recorded_kinds import Kind, decorators_in
from simulation.brought_back import newest_checkpoint
from tests.support.releases import roll
from tests.support.two_releases import HEAD, module

SOURCE = """
import random, secrets
class Level(enum.Enum):
    A1 = 1
    A2 = 2
@dataclass(frozen=True)
class Limit:
    most: int
    least: int = 0
@dataclass(frozen=True)
class Salted:
    most: int
    salt: str = secrets.token_hex()
{top}
{above}
@dataclass
class Row:
    title: str
    {field}
{decorator}
class M(paxos.Replicated):
    rows: paxos.Table[int, Row]
    {body}
    @paxos.command
    def do(self, code: str) -> Any:
        *statements, result = code.split("; ")
        exec("; ".join(statements), globals() | locals())
        return eval(result, globals() | locals())
"""
UNIQUE = "by_title = paxos.Index[Row]('rows', 'title', unique=True)"
_NUMBERS = itertools.count()
type Release = Callable[..., Any]


def text_of(**parts: str) -> str:
    return SOURCE.format_map(dict.fromkeys(["top", "above", "field", "decorator", "body"], "") | parts)


@pytest.fixture
def release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Release:
    """Makes a class that has a source file. Its module may import from ``SETTINGS``."""
    monkeypatch.syspath_prepend(tmp_path)

    def make(settings: str = "", **parts: str) -> Any:
        name = f"silent_release_{next(_NUMBERS)}"
        (tmp_path / f"{name}_settings.py").write_text(settings)
        (tmp_path / f"{name}.py").write_text(HEAD + text_of(**parts).replace("SETTINGS", f"{name}_settings"))
        importlib.invalidate_caches()
        return importlib.import_module(name).M

    return make


def alone(path: Path, code: Any, statements: str) -> Any:
    with paxos.SyncNode.open(path, node_id=1, cluster=book(1), state_machine=code, mirror=False) as node:
        return node.execute(code.do(statements), timeout=DEADLINE)


def drop_as_advised(refusal: str) -> None:
    printed(0, *shlex.split(refusal.rpartition(": paxos ")[2]), "--yes")


# -- another value in the body of the class


def numbered(release: Release, parts: dict[str, str]) -> list[Any]:
    return [release(**{name: text.replace("#", number) for name, text in parts.items()}) for number in "12"]


@pytest.mark.parametrize(
    "parts",
    [
        {"body": "fee: int = -60 * #"},
        {"body": "fee: Decimal = Decimal('0.#')"},
        {"body": "fee: tuple = (Level.A#, datetime.timedelta(days=1))"},
        {"body": "fee: Limit = Limit(most=#)"},
        {"body": "fee: int = FEE", "top": "FEE: Final = #"},
        {"body": "fee: int = FEE", "top": "from SETTINGS import PRICE as FEE", "settings": "PRICE = #"},
        {"body": "fee: int = SETTINGS.FEE", "top": "import SETTINGS", "settings": "FEE = #"},
        {"body": "fee: int = #\n    def bill(self, row): row.fee = self.fee"},
    ],
    ids=str,
)
def test_another_literal_for_an_attribute_that_nothing_assigns_is_refused(release: Release, parts: Any) -> None:
    old, new = numbered(release, parts)
    assert "M.fee is stored" in Kind(old).refusal(new)


@pytest.mark.parametrize(
    "parts",
    [
        {"body": "fee: int = #\n    def charge(self): self.fee += 1"},
        {"body": "fee: int = #\n    def configure(self, name, value): setattr(self, name, value)"},
        {"body": "fee: str = secrets.token_hex()"},
        {"body": "fee: Salted = Salted(1)"},
        {"body": "fee: str = SALT", "top": "SALT = ''\nif True: SALT = secrets.token_hex()"},
        {"body": "fee: float = SALT", "top": "from SETTINGS import SALT", "settings": "import random\nSALT = random.random()"},
        {"field": "fee: int = #"},
    ],
    ids=str,
)  # fmt: skip
def test_a_counter_a_computed_value_and_a_field_may_begin_with_another_value(release: Release, parts: Any) -> None:
    assert len(Kind(*numbered(release, parts)).known.schemas) == 2


def test_a_class_without_source_may_have_another_value() -> None:
    assert len(Kind(*[module(text_of(body=f"fee: int = {fee}"))["M"] for fee in (1, 2)]).known.schemas) == 2


def test_a_value_that_the_cluster_has_taken_blocks_no_restart_and_no_rollback(release: Release) -> None:
    body = "fee: int = {}\n    salt: str = secrets.token_hex()"
    kind = Kind(*[module(text_of(body=body.format(fee)))["M"] for fee in (1, 2, 3)])  # as an older library has
    for fee in 3, 2, 1:
        kind.start(release(body=body.format(fee)), 1, 2, 3)
    assert "M.fee is stored" in kind.refusal(release(body=body.format(4)))


@pytest.mark.parametrize(
    ("body", "fees"),
    [("fee: ClassVar[int] = 25", [25, 25]), ("fee: int = 25\n    def __init__(self): self.fee = 25", [10, 25])],
)
def test_the_advice_for_a_constant_and_for_a_first_value_works(release: Release, body: str, fees: list[int]) -> None:
    async def story() -> None:
        await cluster.execute(old.do("0"))
        with pytest.raises(paxos.SchemaDiffers) as raised:
            await roll(cluster, release(body="fee: int = 25"))
        new = release(body=body, decorator=decorators_in(str(raised.value)) if "ClassVar" in body else "")
        await roll(cluster, new, kinds={"k": new}, nodes=[1, 2, 3])
        groups = cluster.node(1), await cluster.node(1).create_group("new", kind="k")
        assert [await each.execute(new.do("self.fee")) for each in groups] == fees

    old = release(body="fee: int = 10")
    with SimCluster(old, kinds={"k": old}) as cluster:
        cluster.run(story())


def test_a_lone_node_may_drop_the_old_constant(release: Release, tmp_path: Path) -> None:
    alone(tmp_path / "data", release(body="fee: int = 10"), "0")
    with pytest.raises(paxos.SchemaDiffers) as raised:
        alone(tmp_path / "data", new := release(body="fee: int = 25"), "0")
    drop_as_advised(str(raised.value))
    assert alone(tmp_path / "data", new, "self.fee") == 25


# -- a likely rename


@pytest.mark.parametrize(
    ("default", "advice", "balances"),
    [(" = 0", "stored_as", [7]), (" = 0", "retired", [0]), (" = 0", "drop", [0]), ("", "stored_as", [7]), ("", "drop", [])],
)  # fmt: skip
def test_a_lone_node_asks_whether_a_field_was_renamed(
    release: Release, tmp_path: Path, default: str, advice: str, balances: list[int]
) -> None:
    alone(tmp_path / "data", release(field=f"euros: int{default}"), "self.rows[0] = Row('', 7); 0")
    with pytest.raises(paxos.SchemaDiffers) as raised:
        alone(tmp_path / "data", release(field=f"balance: int{default}"), "0")
    if advice == "drop":
        drop_as_advised(str(raised.value))
    new = release(
        field=f"balance: int{default}", above="".join(re.findall(rf"@paxos\.{advice}\(.*?\)", str(raised.value)))
    )
    assert alone(tmp_path / "data", new, "[each.balance for each in self.rows.values()]") == balances


@pytest.mark.parametrize("line", ["{}: paxos.Table[int, str]", "{}: int = 0"])
def test_a_table_and_an_attribute_may_have_been_renamed_too(release: Release, line: str) -> None:
    known = Kind(release(body=line.format("a"))).known
    with pytest.raises(paxos.SchemaDiffers, match=r'stored_as\(b="a"'):
        Schema({0: release(body=line.format("b"))}).validate("", known, lone=True)


@pytest.mark.parametrize("field", ["", "b: str = ''", "earlier: int = 0; c: str = ''"])
def test_a_lone_node_only_warns_if_no_new_name_has_the_type_of_the_lost_one(release: Release, field: str) -> None:
    known = Kind(plain := release(), release(field="earlier: int = 0"), plain, release(field="a: int = 0")).known
    (warning,) = Schema({0: release(field=field, body=UNIQUE)}).validate("", known, lone=True)
    assert "lacks the stored name a" in warning


def test_a_restore_needs_the_release_that_has_moved_the_data(release: Release, tmp_path: Path) -> None:
    first, today = release(field="euros: int = 0"), release(field="cents: float = 0", above="@paxos.retired('euros')")
    with paxos.SyncNode.open(tmp_path / "old", node_id=1, cluster=book(1), state_machine=first, mirror=False) as node:
        node.execute(first.do("self.rows[0] = Row('', 7); 0"), timeout=DEADLINE)
        node.admin.backup(tmp_path / "backup")
    restore(tmp_path / "backup", to=tmp_path / "new", nodes=[1], copy=False)
    with pytest.raises(paxos.SchemaDiffers, match=r"does not show Row\.euros.* no values for Row\.cents"):
        alone(tmp_path / "new/1", today, "0")
    alone(tmp_path / "new/1", release(field="euros: int = 0; cents: float = 0"), "self.rows[0].cents = 700; 0")
    assert alone(tmp_path / "new/1", today, "self.rows[0].cents") == 700


@pytest.mark.parametrize("field", ["a: int = 0; b: int = 0", ""])
def test_a_restored_cluster_takes_a_schema_that_only_adds_or_only_removes(release: Release, field: str) -> None:
    kind = Kind(release(field="a: int = 0"))
    kind.known = kind.known.after_restore()
    kind.start(release(field=field), 1)
    assert kind.known.last_number == 2


# -- the default of a release that the rows have refused


async def after_a_refused_release(cluster: SimCluster, mistake: Any) -> None:
    await cluster.execute(mistake.do("self.rows.update({1: Row(''), 2: Row('')})"))
    for node in range(1, len(cluster.nodes) + 1):
        with pytest.raises(paxos.SchemaDiffers, match="by_title"):
            await roll(cluster, mistake, nodes=[node])


@pytest.mark.parametrize("nodes", [1, 3])
def test_the_rows_never_show_the_default_of_a_refused_release(release: Release, nodes: int) -> None:
    async def story() -> None:
        await after_a_refused_release(cluster, release(field="public: bool = True", body=UNIQUE))
        with pytest.raises(paxos.SchemaDiffers, match=r"Row\.public the default True") as raised:
            await roll(cluster, corrected := release(field="public: bool = False"), nodes=[1])
        await roll(cluster, release(field="public: bool = False", above=decorators_in(str(raised.value))), nodes=[1])
        assert await cluster.node(1).execute(corrected.do("self.rows[1].public")) is False

    with SimCluster(release(), nodes=nodes, on_alarm=lambda alarm: None) as cluster:
        cluster.run(story())


def test_a_rehearsal_refuses_that_default_too(release: Release) -> None:
    async def story() -> None:
        await after_a_refused_release(cluster, release(field="public: bool = True", body=UNIQUE))
        await roll(cluster, release(above="@paxos.retired('public')"), nodes=[1])
        await cluster.node(1).admin.checkpoint()
        with newest_checkpoint(cluster, 1, "") as source:
            assert "the default True" in str(rehearse(source, release(field="public: bool = False")).problem)

    with SimCluster(release(), nodes=1, on_alarm=lambda alarm: None) as cluster:
        cluster.run(story())


@pytest.mark.parametrize("field", ["x: str = 'same'", "x: str = secrets.token_hex()"])
def test_the_same_default_and_a_varying_one_follow_a_refused_release(release: Release, field: str) -> None:
    async def story() -> None:
        await after_a_refused_release(cluster, mistake := release(field=field, body=UNIQUE))
        await roll(cluster, release(field=field), nodes=[1])
        first = mistake().do("Row('').x")
        assert await cluster.node(1).execute(mistake.do("self.rows[1].x")) == first

    with SimCluster(release(), nodes=1, on_alarm=lambda alarm: None) as cluster:
        cluster.run(story())


def test_a_default_that_has_led_may_change_after_a_refused_release(release: Release) -> None:
    async def story() -> None:
        await after_a_refused_release(cluster, release(field="x: int = 1", body=UNIQUE))
        for field in "x: int = 1", "x: int = 2; y: int = 0":
            await roll(cluster, code := release(field=field), nodes=[1])
        assert await cluster.node(1).execute(code.do("self.rows[1].x, Row('').x")) == (1, 2)

    with SimCluster(release(), nodes=1, on_alarm=lambda alarm: None) as cluster:
        cluster.run(story())


# -- a dropped name


def test_a_cluster_gives_each_use_of_a_dropped_name_another_stored_name(release: Release) -> None:
    async def story() -> None:
        code, stored = first, ["note"]
        for _ in range(2):
            await cluster.execute(code.do("self.rows[0] = Row('', 'private'); 0"))
            await roll(cluster, release(above=f"@paxos.retired('{stored[-1]}')"), nodes=[1, 2])
            await cluster.node(1).admin.drop_data(await cluster.node(1).admin.unused_data())
            with pytest.raises(paxos.SchemaDiffers, match=r"Row\.note was dropped") as raised:
                await roll(cluster, first, nodes=[1])
            stored += re.findall(r'note="(\w+)"', str(raised.value))
            code = release(field="note: str = ''", above=decorators_in(str(raised.value)))
            await roll(cluster, code, nodes=[1, 2])
            assert await cluster.execute(code.do("self.rows[0].note")) == ""
        assert stored == ["note", "note_2", "note_3"]

    with SimCluster(first := release(field="note: str = ''"), nodes=2) as cluster:
        cluster.run(story())


def test_a_name_that_was_used_again_at_a_lone_node_stays_in_a_cluster(release: Release) -> None:
    async def story() -> None:
        await roll(cluster, release(above="@paxos.retired('note')"))
        await cluster.node(1).admin.drop_data(await cluster.node(1).admin.unused_data())
        await roll(cluster, first)
        (kind := Kind()).known = cluster.cluster.replicas[0].groups.first.agreed.versions.classes[""]
        kind.start(first, 2, 3)
        kind.start(release(field="note: str = ''; more: int = 0"), 1)
        assert kind.known.drops
        assert len(kind.known.members) == 3

    with SimCluster(first := release(field="note: str = ''"), nodes=1) as cluster:
        cluster.run(story())
