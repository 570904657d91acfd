"""No row blocks its own repair, and the rules of a release bind only what the state can hold (rules 84 and 89)."""

from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.api.tables import Tables
from paxos.node.cluster.extension import GroupHost
from paxos.testing import SimCluster
from tests.support.releases import roll
from tests.support.two_releases import module

SOURCE = """
from paxos.recipes import Dict, Queue
class Channel(enum.Enum):
    MAIL = 1
    #member
class Color(enum.Enum):
    RED = 1
    #color
@dataclass(frozen=True)
class Inner:
    note: str = ""
@dataclass
class Form:
    text: str = ""
    inner: Inner = Inner()
    color: Color = Color.RED
#above
@dataclass
class Task:
    channel: Channel = Channel.MAIL
    name: str = ""
    data: Any = None
    #field
class M(paxos.Replicated):
    tasks: paxos.Table[int, Task]
    by_name = paxos.Index("tasks", "name")
    usual: Channel = Channel.MAIL
    #body
    @paxos.command
    def do(self, code: str, form: Form | None = None) -> None:
        exec(code, globals() | locals())
    @paxos.query
    def ask(self, code: str) -> str:
        return repr(eval(code, globals() | locals()))
"""
SMS = "#member", "SMS = 2"
HOTFIX = "    @paxos.query", "    @paxos.command\n    def repair(self) -> None: ...\n    @paxos.query"


def release(*edits: tuple[str, str]) -> Any:
    text = SOURCE
    for old, new in edits:
        assert text.count(old) == 1
        text = text.replace(old, new)
    return module(text)["M"]


OLD = release()


def simulate(first: Any, story: Callable[[SimCluster], Awaitable[None]]) -> list[paxos.Alarm]:
    alarms: list[paxos.Alarm] = []
    with SimCluster(first, on_alarm=alarms.append) as cluster:
        cluster.run(story(cluster))
    return alarms


async def take_back(cluster: SimCluster, withdrawn: Any, code: str, old: Any = OLD) -> None:
    await cluster.execute(OLD.do("pass"))
    await roll(cluster, withdrawn)
    await cluster.execute(OLD.do(code))
    await roll(cluster, old)


# -- a release with the running types


@pytest.mark.parametrize(
    ("running", "edit"),
    [
        ((), ("#body", "")),
        ((), ("text: str", "text: bytes | str")),
        ((), ("#body", "by_channel = paxos.Index('tasks', 'channel')")),
        ((("#field", "x: int = 0"),), ("#field", "x: int = 1")),
        ((("#field", "x: int = 0"),), ("    #field", "    y: int = 0\nTask = paxos.stored_as(y='x')(Task)")),
    ],
    ids=["a command", "another form", "an index", "another default", "a rename"],
)  # fmt: skip
def test_rows_never_refuse_a_release_with_the_running_types(running: Any, edit: tuple[str, str]) -> None:
    async def story(cluster: SimCluster) -> None:
        await take_back(cluster, release(SMS, *running), "self.tasks[1] = Task(Channel.SMS)", release(*running))
        await roll(cluster, hotfix := release(HOTFIX, edit))
        await cluster.execute(hotfix.repair())
        await cluster.execute(OLD.do("del self.tasks[1]"))

    assert {alarm.kind for alarm in simulate(release(*running), story)} == {"wrong-code"}


@pytest.mark.parametrize(
    ("running", "edit", "code"),
    [
        ((), ("#field", "x: int = 0"), "self.tasks[1] = Task(Channel.SMS)"),
        ((), ("data: Any = None", "data: Any = field(kw_only=True)"), "self.tasks[1] = Task(Channel.SMS)"),
        ((("#color", "BLUE = 2"),), ("#color", ""), "self.tasks[1] = Task(data=Color.BLUE)"),
        ((), ("#body", "one = paxos.Index('tasks', 'name', unique=True)"), "self.tasks.update({1: Task(), 2: Task()})"),
    ],
    ids=["another field", "a default less", "an enum of a call", "a unique index"],
)
def test_rows_still_refuse_any_other_release(running: Any, edit: tuple[str, str], code: str) -> None:
    async def story(cluster: SimCluster) -> None:
        await take_back(cluster, release(SMS, *running), code, release(*running))
        with pytest.raises(paxos.SchemaDiffers, match="stored data refuse"):
            await roll(cluster, release(HOTFIX, edit), nodes=[3])

    simulate(release(*running), story)


def test_a_refused_release_counts_as_a_rollback_once_a_follower_has_passed_the_check() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(OLD.do("self.tasks[1] = Task(Channel.SMS)"))
        with mock.patch.object(GroupHost, "set_rank"):  # so the release never leads
            with pytest.raises(paxos.SchemaDiffers, match="stored data refuse"):
                await roll(cluster, OLD, nodes=[3])
            await cluster.execute(OLD.do("del self.tasks[1]"))
            await cluster.sleep(5)
            assert (await cluster.node(3).leader()).node_id != 3
            await cluster.crash(3)
        await roll(cluster, release(SMS, HOTFIX), nodes=[1, 2])
        await cluster.execute(OLD.do("self.tasks[1] = Task(Channel.SMS)"))
        await roll(cluster, OLD, nodes=[3])

    simulate(release(SMS), story)


# -- the shell and the import

NEW_CLASS = ("#above", "@dataclass\nclass Extra: ..."), ("#body", "extras: paxos.Table[int, Extra]")
UNREADABLE = {
    "a member": ((SMS,), "Task(Channel.SMS, 'bad')"),
    "a class": (NEW_CLASS, "Task(name='bad', data=Extra())"),
}


@pytest.mark.parametrize("cause", UNREADABLE)
@pytest.mark.parametrize("way", ["table", "index", "delete", "import"])
def test_a_row_that_the_class_cannot_read_is_found_and_repaired(cause: str, way: str) -> None:
    edits, bad = UNREADABLE[cause]

    async def story(cluster: SimCluster) -> None:
        await take_back(cluster, release(*edits), f"self.tasks.update({{1: {bad}, 2: Task(name='good')}})")
        tables: Tables = (await cluster.connect()).tables(OLD)
        row, good = await tables.page("by_name" if way == "index" else "tasks")
        assert (row, good.value.name, good.unreadable) == (await tables.get("tasks", 1), "good", "")
        assert "tasks[1]" in row.unreadable
        assert row.unreadable in repr(row)
        with pytest.raises(paxos.VersionRefused, match="to_put"):
            row.to_update(name="other")
        if way == "import":
            refused = await tables._load("tasks", [(1, good.value)], overwrite=False, dry=False)
            assert refused.problem
            assert (await tables._load("tasks", [(1, good.value)], overwrite=True, dry=False)).replaced == 1
        else:
            await tables.change(row.to_delete() if way == "delete" else row.to_put(good.value))
        left = [each.value.name async for each in tables.scan("by_name")]
        assert left == ["good"] * (1 if way == "delete" else 2)

    simulate(OLD, story)


def test_a_repair_keeps_the_other_fields_of_the_withdrawn_release() -> None:
    async def story(cluster: SimCluster) -> None:
        await take_back(
            cluster,
            new := release(SMS, ("#field", "x: int = 0")),
            "self.tasks.update({1: Task(Channel.SMS, x=5), 2: Task()})",
        )
        tables = cluster.node(1).tables(OLD)
        row, good = await tables.page("tasks")
        await tables.change(row.to_put(good.value))
        await roll(cluster, new)
        assert await cluster.node(1).read(OLD.ask("self.tasks[1].x")) == "5"

    simulate(OLD, story)


def test_a_row_with_an_unknown_class_and_hidden_fields_is_not_replaced_silently() -> None:
    async def story(cluster: SimCluster) -> None:
        new = release(*NEW_CLASS, ("#field", "x: int = 0"))
        await take_back(cluster, new, "self.tasks.update({1: Task(data=Extra(), x=5), 2: Task()})")
        tables = cluster.node(1).tables(OLD)
        row, good = await tables.page("tasks")
        with pytest.raises(paxos.VersionRefused, match="Delete the row first"):
            await tables.change(row.to_put(good.value))
        await tables.change(row.to_delete())

    simulate(OLD, story)


def test_a_thread_finds_and_deletes_a_row_that_the_class_cannot_read(tmp_path: Path) -> None:
    opened = partial(paxos.SyncNode.open, node_id=1, cluster=book(1))
    for code in OLD, release(SMS):
        with opened(tmp_path, state_machine=code) as node:
            node.wait_ready(DEADLINE)
            node.execute(OLD.do("self.tasks[1] = Task([*Channel][-1])"), timeout=DEADLINE)
    with opened(tmp_path, state_machine=OLD, on_alarm=lambda _: None) as node:
        node.wait_ready(DEADLINE)
        tables = node.tables(OLD, timeout=DEADLINE)
        row = tables.get("tasks", 1)
        assert [*tables.scan("tasks")] == [row]
        tables.change(row.to_delete())
        assert tables.count("tasks") == 0


@pytest.mark.parametrize("way", ["shell", "import"])
def test_an_attribute_that_the_class_cannot_read_is_replaced(way: str) -> None:
    async def story(cluster: SimCluster) -> None:
        await take_back(cluster, release(SMS), "self.usual = Channel.SMS")
        tables = cluster.node(2).tables(OLD)
        row = await tables.get("usual")
        assert "M.usual" in row.unreadable
        if way == "import":
            await tables._load("usual", [(None, OLD.usual)], overwrite=True, dry=False, assign=True)
        else:
            await tables.change(row.to_put(OLD.usual))
        assert (await tables.get("usual")).value is OLD.usual

    simulate(OLD, story)


def test_a_client_first_asks_a_node_that_can_read_the_row() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(OLD.do("pass"))
        await roll(cluster, new := release(SMS), nodes=[3])
        await cluster.execute(OLD.do("self.tasks[1] = Task(Channel.SMS)"))
        row = await (await cluster.connect(1, 2, 3)).tables(new).get("tasks", 1)
        assert row.value.channel.name == "SMS"

    simulate(OLD, story)


# -- names bind only the classes that the state names


@pytest.mark.parametrize(
    "edit", [("text: str", "message: str"), ('text: str = ""', "text: int = 0"), ("note: str", "remark: str")]
)
def test_a_form_may_change_freely_beside_a_field_with_any(edit: tuple[str, str]) -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(OLD.do("self.tasks[1] = Task(data=vars(Inner('a')))"))
        await roll(cluster, release(edit))

    assert not simulate(OLD, story)


@pytest.mark.parametrize("value", ["Form()", "Inner()", "[{'a': (Inner(),)}]"])
def test_a_row_takes_no_object_of_a_class_that_only_calls_name(value: str) -> None:
    with pytest.raises(TypeError, match=r"tasks\[1\].data.* has the class \w+, which no annotation of the state names"):
        OLD().do(f"self.tasks[1] = Task(data={value})")


def test_any_takes_members_and_the_classes_of_libraries() -> None:
    OLD().do("self.tasks[1] = Task(data=[Color.RED, Decimal(1), uuid.uuid4(), datetime.date.today(), Task()])")


@pytest.mark.parametrize(("recipe", "call"), [("Queue", "put('q', Form())"), ("Dict", "set('k', Form())")])
def test_the_argument_of_a_recipe_names_a_class(recipe: str, call: str) -> None:
    release(("M(paxos.Replicated)", f"M({recipe}[Form])"))().do(f"self.{call}")
    with pytest.raises(TypeError, match=r"as in Queue\[Form\]"):
        release(("M(paxos.Replicated)", f"M({recipe})"))().do(f"self.{call}")


def test_a_row_stays_writable_when_the_table_that_has_named_its_class_is_retired() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(OLD.do("self.tasks[1] = Task(data=Form('kept'))"))
        await roll(cluster, release(("class M(", "@paxos.retired('drafts')\nclass M(")))
        await cluster.execute(OLD.do("self.tasks[1].name = 'other'"))
        assert await cluster.node(1).read(OLD.ask("self.tasks[1].data.text")) == "'kept'"

    assert not simulate(release(("#body", "drafts: paxos.Table[int, Form]")), story)


@pytest.mark.parametrize("has_run", [True, False])
def test_a_class_that_any_release_has_named_stays_bound(has_run: bool) -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(OLD.do("pass"))
        await roll(cluster, release(("#field", "form: Form | None = None")), nodes=[1, 2, 3] if has_run else [3])
        await roll(cluster, OLD)
        await cluster.execute(OLD.do("self.tasks[1] = Task(data=Form('kept'))"))
        with pytest.raises(paxos.SchemaDiffers, match="Form lacks the stored name text"):
            await roll(cluster, release(("text: str", "message: str")))
        with pytest.raises(paxos.SchemaDiffers, match="stored data refuse"):
            await roll(cluster, release(("text: str", "text: Literal['']")))

    simulate(OLD, story)


@pytest.mark.parametrize("place", ["#field", "#body"])
def test_a_default_of_the_state_takes_no_such_class(place: str) -> None:
    with pytest.raises(TypeError, match=r"the default of \w+.first has the class Inner, which no annotation"):
        release((place, "first: Any = Inner()"))()


@pytest.mark.parametrize(
    ("above", "argument"),
    [
        ("@dataclass\nclass Letter(Form): ...", "Form"),
        ("class Shown(typing.Protocol):\n    text: str\n@dataclass\nclass Letter:\n    text: str = ''", "Shown"),
    ],
    ids=["a base", "a protocol"],
)
def test_the_argument_of_a_recipe_also_names_the_classes_that_it_allows(above: str, argument: str) -> None:
    edits = ("#above", f"import typing\n{above}"), ("form: Form", "form: Letter | Form")
    release(*edits, ("M(paxos.Replicated)", f"M(Queue[{argument}])"))().do("self.put('q', Letter())")


def test_a_nested_command_may_take_a_form_and_refuse_it() -> None:
    OLD().do("import contextlib\nwith contextlib.suppress(KeyError): self.do('raise KeyError', Form())")
