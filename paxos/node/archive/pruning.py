"""Deletes the objects of an archive that are older than its retention window (rule 76).

The *floor* of a group is the instance of its oldest checkpoint that must stay. Earlier checkpoints and values are expired. The
floor ``GONE`` expires a whole dropped group. A *notice* is an object in the archive that lists the floors.

A notice first names the expired objects, and new restores ignore them. The deletion follows a day later. So a restore that is
in progress keeps its files, and needs no write permission. archive_format.py describes the objects, such as volumes and parts.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from paxos.errors import CorruptBackup, StorageError
from paxos.group.system.skip_list import SkipList
from paxos.node.archive.archive_format import GONE, ClusterArchive, Date, Notice, Saved

#: Seconds between a notice and the deletion, unless the window is shorter.
GRACE_SECONDS: Final = 86400


def prune(
    archive: ClusterArchive, clock: Callable[[], Date], unique: int, was_dropped: Callable[[int], bool]
) -> dict[int, str]:
    """Deletes what an old notice has expired, and then writes a new notice. ``unique`` goes into its name.

    Returns the groups with a corrupt checkpoint, and the corruption. Blocks, and raises StorageError.
    """
    now = clock()  # the requests may take long, so this date may end an age, but must not begin one
    notices, checkpoints = archive.notices([]), archive.checkpoints()
    # Delete below the floors of the newest notice whose grace period is over.
    ripe = [name for name, notice in notices.items() if now.since(notice.date) > min(GRACE_SECONDS, archive.window)]
    floors = _floors_with_checkpoints(notices[ripe[-1]], checkpoints) if ripe else {}
    begun = archive.checkpoints("parts")
    skips = {saved.group: SkipList() for saved in checkpoints + begun}  # has all groups of the archive
    emptied = set[str]()
    for volume, index in archive.volumes([]):
        for group in index.spans.keys() - skips.keys():
            skips[group] = SkipList()
        for group, values in index.skips.items():
            for value, decided in values:
                skips[group].add(value, decided)
        if index.spans and all(span.end <= floors.get(id_, -1) for id_, spans in index.spans.items() for span in spans):
            emptied.add(_empty_folder(archive, f"values/{volume}"))
        elif not index.cluster_token:  # no head is readable, so an earlier audit may have left the folder
            emptied.add(f"values/{volume}")
    staying = {saved for saved in checkpoints if saved.instance >= floors.get(saved.group, 0)}
    expired = sorted({*checkpoints} - staying, key=lambda saved: saved.date)  # object locks expire oldest first
    archive.delete(f"checkpoints/{saved.name}" for saved in expired)
    staying.update(archive.checkpoints())  # a checkpoint that could not be deleted keeps its parts
    for saved in begun:
        # No age proves that an upload has ended. But if its last request arrives late, readers ignore it below the floor.
        is_expired = saved.instance < floors.get(saved.group, 0)
        if is_expired and saved not in staying and now.since(saved.date) > archive.window:
            emptied.add(_empty_folder(archive, f"parts/{saved.name}"))
    # A store with real folders goes on listing an empty one, which would cost requests in each scan.
    for parent in sorted({folder.partition("/")[0] for folder in emptied}):
        for folder in sorted(emptied & {f"{parent}/{name}" for name in archive.names(parent, ".+")}):
            with suppress(StorageError):  # it refuses a folder that has objects
                archive.store.delete([f"{archive.id}/{folder}"])
    # The bucket's object lock may last for a whole window.
    archive.delete(name for name in ripe[:-1] if now.since(notices[name].date) > archive.window)

    # Raise the floors for the next notice.
    last = next(reversed(notices.values()), Notice())
    dropped = {
        group: last.dropped.get(group, clock()) for group in skips if group in last.dropped or was_dropped(group)
    }
    floors = {group: floor for group, floor in _floors_with_checkpoints(last, checkpoints).items() if group in skips}
    floors |= {group: GONE for group, date in dropped.items() if now.since(date) > archive.window}
    old = [saved for saved in checkpoints if now.since(saved.date) > archive.window]
    corruption = _raise_floors(
        archive, floors, [each for each in old if not skips[each.group].contains_skipped(each.instance)]
    )
    if (floors, dropped) != (last.floors, last.dropped):
        archive.put(f"expired/{now.steady:012x}{unique:016x}", Notice(clock(), floors, dropped))
    return corruption


def _floors_with_checkpoints(notice: Notice, checkpoints: list[Saved]) -> dict[int, int]:
    """Returns the floors of a notice, without those whose checkpoint the archive has lost since then."""
    present = {(saved.group, saved.instance) for saved in checkpoints}
    return {group: floor for group, floor in notice.floors.items() if floor == GONE or (group, floor) in present}


def _raise_floors(archive: ClusterArchive, floors: dict[int, int], old: list[Saved]) -> dict[int, str]:
    """Raises each floor to the newest of the ``old`` checkpoints that can be read back intact."""
    corruption = {}
    for saved in reversed(old):
        if saved.instance > floors.get(saved.group, 0):
            try:
                archive.checkpoint(saved).verify()
            except CorruptBackup as error:
                corruption[saved.group] = str(error)
            else:
                floors[saved.group] = saved.instance
    return corruption


def _empty_folder(archive: ClusterArchive, folder: str) -> str:
    archive.delete(f"{folder}/{name}" for name in archive.names(folder))
    return folder
