"""An old caller erases no field through a dict, or through a parameter that it does not know (rule 85)."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import paxos
from paxos.testing import SimCluster
from tests.support.releases import roll
from tests.support.two_releases import modules

OLD, NEW = (
    each["M"]
    for each in modules("""
@dataclass
class Row:
    title: str
    owner: str = ""
    «→rank: int = 0»
class Form(TypedDict):
    title: str
    «→mark: NotRequired[int]»
class M(paxos.Replicated):
    rows: paxos.Table[int, Row]
    forms: paxos.Table[int, Form]
    «→theme: str = "light"»
    @paxos.command
    def do(self, code: str) -> None:
        exec(code, globals() | locals())
    @paxos.command
    def save(self, title: str«→, rank: int = 0») -> None:
        self.rows[0] = Row(title«→, rank=rank»)
    @paxos.command
    def promote(self«→, rank: int = 5») -> None:
        «pass→self.rows[0].rank = rank»
    @paxos.command
    def assign(self«→, owner: str = ""») -> None:
        self.rows[0].owner = «""→owner»
    @paxos.command
    def save_all(self, forms: list[dict[str, Any]]) -> None:
        self.rows.update({key: Row(**each) for key, each in enumerate(forms)})
    @paxos.command
    def save_named(self, **fields: Any) -> None:
        self.rows[0] = Row("", **fields)
    @paxos.command
    def patch(self, fields: dict[str, Any]) -> None:
        vars(self.rows[0]).update(fields)
    @paxos.command
    def save_form(self, form: Form) -> None:
        self.forms[0] = form
    @paxos.command
    def configure(self«→, theme: str = "light"») -> None:
        «pass→self.theme = theme»
    @paxos.query
    def state(self) -> str:
        return repr((dict(self.rows), dict(self.forms), getattr(self, "theme", None)))
""")
)
FILL = NEW.do("self.rows[0], self.forms[0], self.theme = Row('a', 'ada', 7), dict(title='a', mark=7), 'dark'")
RESETS: list[Callable[[Any], paxos.Command[None]]] = [
    lambda code: code.save("b"),
    lambda code: code.promote(),
    lambda code: code.save_all([{"title": "b"}]),
    lambda code: code.save_named(),
    lambda code: code.save_form({"title": "b"}),
    lambda code: code.configure(),
]


def after_the_deployment(story: Callable[[Any], Awaitable[None]]) -> None:
    """Plays a story with a named group at a client."""

    async def run() -> None:
        await cluster.node(1).create_group("g", kind="k")
        await cluster.node(1).group("g").execute(OLD.save("first"), key="before")
        await roll(cluster, kinds={"k": NEW})
        await story((await cluster.connect()).group("g"))

    with SimCluster(None, kinds={"k": OLD}) as cluster:
        cluster.run(run())


def test_only_a_caller_that_knows_a_field_may_reset_it() -> None:
    async def story(group: Any) -> None:
        for call in RESETS:
            await group.execute(FILL)
            filled = await group.read(NEW.state())
            with pytest.raises(paxos.VersionRefused, match="would lose a value"):
                await group.execute(call(OLD))
            assert await group.read(NEW.state()) == filled
            await group.execute(call(NEW))
            assert await group.read(NEW.state()) != filled, call(NEW)

    after_the_deployment(story)


def test_the_other_calls_of_an_old_caller_work() -> None:
    async def story(group: Any) -> None:
        for call, row in [
            (OLD.assign(), "title='a', owner='', rank=7"),
            (OLD.patch({"title": "b"}), "title='b', owner='ada', rank=7"),
            (OLD.save_all([{"title": "b", "rank": 0}]), "title='b', owner='', rank=0"),
            (OLD.do("self.rows[0] = Row('b')"), "title='b', owner='', rank=0"),
        ]:
            await group.execute(FILL)
            await group.execute(call)
            assert f"Row({row})" in await group.read(NEW.state())
        await group.execute(OLD.save("c"))  # the row has no value to lose

    after_the_deployment(story)


def test_a_retry_may_come_from_another_release_or_from_an_older_library() -> None:
    async def story(group: Any) -> None:
        await group.execute(FILL)
        for call in OLD.save("first"), NEW.save("first"), paxos.Command.decode(NEW, b"save(title)\x86\x05first"):
            await group.execute(call, key="before")
        assert "first" not in await group.read(NEW.state())

    after_the_deployment(story)


def test_a_node_that_does_not_know_the_name_of_a_schema_takes_it_for_an_unused_parameter() -> None:
    data = NEW.save("b").data
    assert paxos.Command.decode(NEW, data.replace(b"(__", b"(xx")).arguments == {"title": "b"}
    with pytest.raises(paxos.InvalidValue, match="has a value"):
        paxos.Command.decode(NEW, data.replace(b"\x91\x01\x80", b"\x01"))
