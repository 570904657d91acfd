"""Compares the rows of an import with a running cluster, and then writes them in pages."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

from paxos.api.group import SyncGroup
from paxos.api.tables import load_page
from paxos.errors import InvalidValue, PaxosError
from paxos.offline.exports.import_table import ImportTable, Page
from paxos.typed.table_calls import HAS_OTHER_VALUE

_ADVICE_ON_ROWS: Final = ". To replace it, add --overwrite. To keep it, remove it from the file"
_ADVICE_ON_ATTRIBUTES: Final = (
    ". To keep it, name only the tables after FILE. To replace it, name it there too, and add --overwrite. If it counts keys, "
    "the higher value must stay"
)


class ImportSender:
    """Sends checked rows to the leader. ``counts`` are those of the last pass."""

    def __init__(
        self,
        group: SyncGroup,
        tables: list[ImportTable],
        replaceable: list[ImportTable],
        progress: Callable[[str, int, int], None],
    ) -> None:
        self._group, self._tables, self._replaceable, self._progress = group, tables, replaceable, progress
        self._done, self._total = 0, sum(each.count for each in tables)
        self.counts: dict[str, Counter[str]] = {}

    def compare(self) -> None:
        try:
            self._send_all(dry=True)
        except PaxosError as error:
            raise PaxosError(f"{error}. Nothing was imported") from error

    def write(self, warn: Callable[[str], None]) -> None:
        try:
            self._send_all(dry=False)
        except BaseException:
            warn(
                f"the import has stopped after {self._done:,} of {self._total:,} rows and attributes, and perhaps one "
                "more page. They stay. Repeat the command to import the rest"
            )
            raise

    def _send_all(self, dry: bool) -> None:
        self._done = 0
        for table in self._tables:
            self.counts[table.title] = Counter()
            for page in table.pages():
                self._send(table, page, dry)
                self._progress("comparing" if dry else "writing", self._done, self._total)

    def _send(self, table: ImportTable, page: Page, dry: bool) -> None:
        remote = self._group.tables(table.owner, machine=table.machine)
        rows = [(key, value) for _, key, value in page]
        overwrite = table in self._replaceable
        try:
            loaded = load_page(remote, table.name, rows, overwrite=overwrite, dry=dry, assign=table.is_assigned)
        except InvalidValue as error:
            if len(page) == 1:
                raise PaxosError(f"{page[0][0]}: {str(error).removesuffix('. Nothing was changed')}") from error
            # Either the page is beyond the limits of a call, or one of its rows is. Halving it finds that row.
            self._send(table, page[: len(page) // 2], dry)
            self._send(table, page[len(page) // 2 :], dry)
            return
        if loaded.problem:
            position, text = loaded.problem
            if text.endswith(HAS_OTHER_VALUE):
                text += _ADVICE_ON_ATTRIBUTES if table.is_attribute else _ADVICE_ON_ROWS
            raise PaxosError(f"{page[position][0]}: {text}")
        self.counts[table.title].update(new=loaded.new, replaced=loaded.replaced, equal=loaded.equal)
        self._done += len(page)
