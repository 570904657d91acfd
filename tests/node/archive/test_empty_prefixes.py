"""A bucket with versions goes on listing the prefixes of deleted objects. So does a folder whose files were deleted."""

from pathlib import Path

import pytest

import paxos
from archives import Archiving, notes_in, scene
from paxos.node.archive.archive_format import Archive, Saved
from paxos.offline.backups.archive_catalog import choose_cluster, has_cluster, list_archive
from paxos.testing.simarchive import SimStore

pytestmark = pytest.mark.slow

OLD, NEW = "0" * 16, "1" * 16
VOLUME, CHECKPOINT = f"{1:012x}-{2:016x}", "0-1-2-3-4-5-6-7-8"
OBJECTS = [
    *(f"{folder}/{7:028x}" for folder in ("identities", "kinds", "expired")),
    f"checkpoints/{CHECKPOINT}",
    f"parts/{CHECKPOINT}/0000",
    f"values/{VOLUME}/0000",
]


@pytest.mark.parametrize("last", OBJECTS, ids=lambda name: name.partition("/")[0])
def test_a_cluster_is_listed_until_its_last_object_is_deleted(tmp_path: Path, last: str) -> None:
    archive = Archive.at(tmp_path)
    for name in OBJECTS:
        archive.store.put(f"{OLD}/{name}", b"x")
        (tmp_path / OLD / name).with_name(".DS_Store").touch()
        if name != last:
            (tmp_path / OLD / name).unlink()
    assert archive.clusters() == [OLD]
    (tmp_path / OLD / last).unlink()
    with pytest.raises(paxos.ConfigError, match="has no archive"):
        list_archive(archive)
    archive.store.put(f"{NEW}/{last}", b"x")
    assert (choose_cluster(archive, None), has_cluster(archive, OLD)) == (NEW, False)


@pytest.mark.long
@scene(window=28, nodes=1)
async def test_the_prefixes_of_pruned_objects_are_no_groups_and_no_gaps(
    sim: Archiving, monkeypatch: pytest.MonkeyPatch
) -> None:
    def names(store: SimStore, folder: str) -> list[str]:
        prefixes.update(name.rpartition("/")[0] for name in sim.objects)
        inner = [each.removeprefix(f"{folder}/") for each in prefixes if each.startswith(f"{folder}/")]
        return sorted({*listed(store, folder), *(each.partition("/")[0] for each in inner)})

    prefixes, listed = set[str](), SimStore.names
    monkeypatch.setattr(SimStore, "names", names)
    await sim.nodes[0].create_group("gone", kind="notes")
    await sim.add(7, group="gone")
    await sim.caught_up()
    (info,) = list_archive(sim.archive)
    unfinished = Saved(*[info.groups[1].id, *[1] * (len(Saved._fields) - 1)])
    prefixes.add(f"{info.cluster_id}/parts/{unfinished.name}")
    await sim.nodes[0].drop_group("gone")
    await sim.add(*range(12), pause=10)
    await sim.caught_up()
    empty = prefixes - {name.rpartition("/")[0] for name in sim.objects}
    assert {each.split("/")[1] for each in empty} == {"parts", "values"}
    (info,) = list_archive(sim.archive, verify=True)
    assert ([(each.name, len(each.periods), each.current) for each in info.groups], info.corruption) == (
        [("", 1, True)],
        [],
    )
    assert (notes_in(sim.archive), sim.alarms) == ([*range(12)], [])
