"""Compares the rows of an import with a running cluster, and then writes them in pages.

A *page* is the batch of rows in one call. The comparison sends the same pages as a dry run. A *counter* is an int attribute,
from which the program may take new keys. An attribute is *absent* if no command or import has assigned it.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final

from paxos.api.group import SyncGroup
from paxos.api.tables import load_page
from paxos.errors import ConfigError, InvalidValue, PaxosError, listed
from paxos.offline.exports.header import title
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

    def check_counters(self, warn: Callable[[str], None], *, only_warn: bool) -> None:
        """Refuses the import or warns, if it leaves out an int attribute. Call this after :meth:`compare`."""
        left_out = set[str]()
        for table in [each for each in self._tables if not each.is_attribute]:
            names = self._counters_left_out(table)
            left_out.update(names)
            if names and self.counts[table.title]["new"] and not only_warn:
                raise PaxosError(
                    f"the import leaves out {listed(names)}. If that counts the keys of {table.title}, new rows would overwrite "
                    "imported ones. Import it too, or set it to the highest key or above in `paxos shell` first. If you have set "
                    "it, or if it counts no keys, add --ignore-counters. Nothing was imported"
                )
        if left_out:
            warn(f"not imported: {listed(sorted(left_out))}. If that counts the keys, check it in `paxos shell`")

    def _counters_left_out(self, table: ImportTable) -> list[str]:
        """Returns a text for each counter. The shell needs the name in the code, and an import the stored one."""
        imported, texts = {each.title for each in self._tables if each.count}, []
        for stored, name in table.counters().items():
            if (text := title(table.machine, name)) not in imported:
                texts.append(text if name == stored else f"{text} (stored as {title(table.machine, stored)})")
        return texts

    def warn_of_first_values(self, warn: Callable[[str], None]) -> None:
        """Warns if the import fills absent attributes of a class with ``__init__``. Call this after :meth:`compare`.

        An absent attribute may still have a value that matters, such as a salt.
        """
        filled = [each for each in self._tables if each.is_attribute and self.counts[each.title]["new"]]
        if names := [each.title for each in filled if each.owner.__init__ is not object.__init__]:
            warn(f"the import replaces any value that __init__ has given to {listed(names)}")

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
        except TypeError as error:
            raise ConfigError(f"{error}. Check --app and --group") from error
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
