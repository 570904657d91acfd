"""Remembers across restarts that the stored states of a group differ from those of the other nodes (rule 56).

A restart discards a wrong state in memory. A stored state would outlive the restart, and no replay would show the difference
again. So the node writes the file ``wrong-state`` beside its checkpoints, with the reason.
"""

from collections.abc import Mapping
from typing import Final

from paxos.errors import StorageError
from paxos.native.log._python_files import Files
from paxos.native.log.quarantine_mark import replace

FILE: Final = "wrong-state"


def note_wrong(files: Files, why: str) -> None:
    """Writes the file. It is durable when this function returns. Raises OSError."""
    replace(files, FILE, why.encode())


def why_wrong(files: Files) -> str | None:
    """Returns the reason in the file, or None if there is no file."""
    if FILE not in files.names():
        return None
    with files.open(FILE) as file:
        return file.read(0, min(file.size, 1000)).decode("utf-8", "replace")


def refuse_if_wrong(files: Files, last: Mapping[int, int]) -> None:
    """Raises StorageError if a state machine still has its wrong state. Otherwise removes the file.

    ``last`` maps each state machine to the last instance that it has stored.
    """
    if (why := why_wrong(files)) is None:
        return
    if stored := [id_ for id_, instance in last.items() if instance >= 0]:
        raise StorageError(
            f"state machine {stored[0]} has stored a state that may be wrong: {why}. Move its files to another place, and keep "
            "them and the data directory. Then start the node again: it builds the state anew. If you know that the state is "
            f"right, delete only the file whose name ends with {FILE} in checkpoints/"
        )
    files.remove(FILE)
    files.sync_directory()
