"""A read goes on only after a row of its own order, and leaves nothing behind."""

import gc
import weakref

import pytest

import paxos
from paxos.testing import SimCluster
from paxos.typed.tables.pins import pins_of
from tests.api.test_scans import Blog, release, simulate

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("name", "source"), [("posts", "drafts"), ("by_level", "posts")])
def test_a_page_does_not_begin_after_a_row_of_another_order(name: str, source: str) -> None:
    async def story(cluster: SimCluster) -> None:
        tables = cluster.node(1).tables(code)
        await tables.change(tables.to_insert("drafts", 1, "a"))
        with pytest.raises(paxos.InvalidValue, match=f"read from {name}"):
            await tables.page(name, after=await tables.get(source, 1))

    code = release("    posts: paxos", "    drafts: paxos.Table[int, str]\n    posts: paxos")
    simulate(story, code)


def test_the_pins_end_with_their_state_machine() -> None:
    pins = weakref.ref(pins_of(machine := Blog()))
    assert pins() is pins_of(machine)
    del machine
    gc.collect()
    assert pins() is None
