"""A typed state whose rows are in a temporary file, so that a tool needs little memory for any checkpoint and any log.

``paxos export`` replays a group into it. It takes the same checkpoints and changes as the state of a ``Replicated`` class does.
The attributes and the *layout* (the schema, with its tables and indexes) stay in memory.
"""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

from paxos.offline.exports.growing_file import GrowingFile
from paxos.typed.state_without_class import StateWithoutClass
from paxos.typed.tables._journal import ATTRIBUTES
from paxos.typed.tables._rows import entries_in
from paxos.typed.tables.applied_state import read_changes
from paxos.typed.tables.stored import INDEX_MARK, read_head


class SpooledState(StateWithoutClass):
    """The file ends with ``stack``. This state leaves out the indexes, so its checksum means nothing."""

    def __init__(self, stack: ExitStack) -> None:
        super().__init__()
        file = stack.enter_context(tempfile.NamedTemporaryFile(prefix="paxos-export-"))  # noqa: SIM115
        self._file = GrowingFile(file)
        self._spool = stack.enter_context(closing(self._file.as_database()))
        self._spool.execute("create table rows (name, key, row, primary key (name, key)) without rowid")

    def count(self, table: str) -> int:
        return int(self._spool.execute("select count(*) from rows where name = ?", [table]).fetchone()[0])

    def rows(self, table: str) -> Iterator[tuple[bytes, bytes]]:
        """Yields the stored keys in their order, each with its row."""
        return self._spool.execute("select key, row from rows where name = ? order by key", [table])

    def _read(self, more: Callable[[], bytes]) -> None:
        state, _ = read_head(more)
        for table, section, _ in state.all_rows():
            pieces = self._pieces(more)
            if INDEX_MARK not in section:
                self._spool.executemany("insert into rows values (?, ?, ?)", entries_in(table, pieces))
            for _ in pieces:
                pass
        self._hold(state)

    def _pieces(self, more: Callable[[], bytes]) -> Iterator[bytes]:
        while piece := more():
            self._file.sync_if_due()
            yield piece

    def apply_changes(self, changes: bytes, emit: Callable[[bytes, bytes], object]) -> None:
        self._file.sync_if_due()
        for kind, key, value, table, in_index in read_changes(changes):
            if kind == "layout":
                before = self.present().tables
                self._lay_out(value)
                for dropped in before.keys() - self.present().tables.keys():
                    self._spool.execute("delete from rows where name = ?", [dropped])
            elif table is None or in_index or (kind == "put" and not value):  # a later change has the row
                continue
            elif not table:
                self.sections[ATTRIBUTES].swap(key, value or None)
            elif kind == "put":
                self._spool.execute("replace into rows values (?, ?, ?)", [table, key, value])
            elif kind == "delete":
                self._spool.execute("delete from rows where name = ? and key = ?", [table, key])
            elif kind == "clear":
                self._spool.execute("delete from rows where name = ?", [table])
