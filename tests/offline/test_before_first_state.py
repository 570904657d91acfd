"""The tools meet a typed group before its first state, and a new cluster before its first class."""

from functools import partial

import pytest

import paxos
from archives import Notes, notes_in, scene
from commands import complaint
from nodes import DEADLINE, book
from paxos.offline.backups.archive_reader import group_in_archive
from paxos.offline.backups.restore_group import GroupRestore
from paxos.offline.history import history
from paxos.offline.rehearsal import rehearse
from simulation.brought_back import call

pytestmark = pytest.mark.slow


class Filled(Notes):
    """A backfill needs format 8. So a new cluster records this class only when all members have answered."""

    @paxos.backfill("items")
    def fill(self, key, item):
        pass


class Plain(paxos.StateMachine):
    """It takes bytes, and accepts any checkpoint."""

    def apply(self, instance, value):
        pass

    def snapshot(self, writer):
        pass

    def restore(self, reader):
        reader.read(1000)


def values_in(archive, code, group=""):
    with group_in_archive(archive, group, None) as source:
        return [*history(source, 0, 1 << 60, code, lambda machine, value: None, print)]


async def bring_back(sim, group, before, code, kind=None):
    with group_in_archive(sim.archive, group, before) as source:
        await GroupRestore(partial(call, await sim.connect(1)), source, "new", kind).run(code, timeout=30)


@scene(factory=Filled, kinds={}, window=600, seed=0)
async def test_a_checkpoint_from_before_the_first_class_fits_typed_code(sim):
    await sim.crash(3)
    await sim.until(lambda: sim.names("checkpoints"), 600)
    with group_in_archive(sim.archive, "", None) as source:
        assert (source.is_typed, bool(source.checkpoints)) == (False, True)
        assert rehearse(source, Filled).problem is None
    assert notes_in(sim.archive, factory=Filled) == values_in(sim.archive, Filled) == []


@scene(factory=Plain, kinds={})
async def test_a_log_of_bytes_refuses_typed_code_once_it_has_a_value(sim):
    await sim.node(1).wait_ready()
    await sim.caught_up()
    assert notes_in(sim.archive) == values_in(sim.archive, Notes) == []
    await sim.add(b"x")
    await sim.caught_up()
    assert len(values_in(sim.archive, Plain)) == 1
    for read in notes_in, partial(values_in, code=Notes):
        with pytest.raises(paxos.SchemaDiffers):
            read(sim.archive)


@scene(factory=Plain)
async def test_named_groups_of_bytes_refuse_typed_code_without_any_value(sim):
    await sim.node(1).create_group("unused", kind="notes")
    await sim.caught_up()
    for group in "", "unused":
        with pytest.raises(paxos.SchemaDiffers):
            values_in(sim.archive, Notes, group)


@scene(factory=Filled)
async def test_a_group_before_its_first_state_passes_a_rehearsal_but_is_not_brought_back(sim):
    """The new group would make a first state of its own, and the empty checkpoint would leave it unable to write."""
    await sim.node(1).create_group("old", kind="notes")
    after = await sim.add(7, group="old") + 1
    await sim.caught_up()
    with group_in_archive(sim.archive, "old", 1) as source:
        source.classes = sim.cluster.replicas[0].group.agreed.versions.classes  # an archive has no schemas
        assert rehearse(source, Filled).problem is None
    for group in "old", "":
        with pytest.raises(paxos.ConfigError, match="no state yet"):
            await bring_back(sim, group, 1, Filled, "notes")
    await bring_back(sim, "old", after, Filled)
    assert await sim.node(2).group("new").read(Filled.all()) == [7]


@scene(factory=Plain)
async def test_typed_code_brings_nothing_into_a_kind_of_bytes(sim):
    await sim.add(b"x")
    await sim.caught_up()
    with pytest.raises(paxos.ConfigError, match="no state yet"):
        await bring_back(sim, "", 1, Notes, "notes")


def test_the_command_line_neither_shows_nor_imports_typed_rows_at_a_group_of_bytes(tmp_path):
    """Timers may have changed the state of bytes, although its log has no value."""
    (rows := tmp_path / "rows.csv").write_text("key,value\n1,2\n")
    at = book(1)[1]
    options = "--app", "archives:Notes", "--at", at
    code = {"state_machine": Plain, "kinds": {"plain": Plain}}
    with paxos.SyncNode.open(tmp_path / "data", node_id=1, cluster=book(1), serve=at, **code) as node:
        node.wait_ready(DEADLINE)
        assert "--group" in complaint(1, "inspect", "state", *options)
        assert "--group" in complaint(1, "import", rows, "items", "--key", "key", *options)
        node.create_group("unused", kind="plain", timeout=DEADLINE)
        assert "--group" in complaint(1, "inspect", "history", *options)
