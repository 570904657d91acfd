"""``paxos import``: reads and checks a whole file, compares it with the cluster, and only then writes it in pages."""

from __future__ import annotations

import inspect
import sqlite3
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import click

from paxos import InvalidValue, PaxosError, Replicated, SyncGroup, connect_sync
from paxos.api.tables import load_page
from paxos.cli.app_option import app_option
from paxos.cli.files import exit_on_sigterm, showing_progress
from paxos.cli.group_classes import group_classes
from paxos.cli.import_file import FILE_ERRORS, ImportFile
from paxos.cli.import_table import ImportTable, Page, open_spool
from paxos.cli.output import columns, complain
from paxos.cli.target import RequestFailed, Target, at_option
from paxos.errors import listed
from paxos.offline.exports.header import title
from paxos.offline.exports.json_reader import JsonReader
from paxos.typed.codec.classes import describe
from paxos.typed.codec.stored_names import retired_of, stored_name
from paxos.typed.declarations import rules_of
from paxos.typed.table_calls import HAS_OTHER_VALUE, recipe_of

_Classes = dict[int, type[Replicated]]
_ADVICE_ON_ROWS: Final = ". To replace it, add --overwrite. To keep it, remove it from the file"
_ADVICE_ON_ATTRIBUTES: Final = (
    ". To keep it, name only the tables after FILE. To replace it, name it there too, and add --overwrite. If it counts keys, "
    "the higher value must stay"
)


@click.command(
    "import",
    epilog="""\b
Examples:
  paxos import monday.jsonl -c node.toml                     # a whole export
  paxos import monday.sqlite3 users --overwrite -c node.toml # one table of an export
  paxos import users.csv users --key id --dry-run -c node.toml
  paxos import db.sqlite3 users --from-table auth_user --key id --zone utc -c node.toml
""",
)
@click.argument("source", metavar="FILE", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.argument("names", metavar="[NAME]...", nargs=-1)
@click.option("--key", metavar="COLUMN", multiple=True, help="The key, if FILE is no export. Repeat this for a tuple.")
@click.option("--from-table", metavar="TABLE", help="With --key: the table in a SQLite FILE.  [default: NAME]")
@click.option("--skip", metavar="COLUMN", multiple=True, help="With --key: leave out this column. You may repeat this.")
@click.option("--zone", type=click.Choice(["utc", "none"]), help="With --key: the zone of times that name none.")
@click.option("--overwrite", is_flag=True, help="REPLACE rows that have other values, and attributes that you NAME.")
@click.option("--dry-run", is_flag=True, help="Only check and count.")
@click.option("--group", metavar="NAME", default="", help="A named group.  [default: the main state machine]")
@app_option
@at_option
def command(
    source: Path, names: Sequence[str], key: Sequence[str], from_table: str | None, overwrite: bool, dry_run: bool,
    skip: Sequence[str], zone: str | None, group: str, app: Any, at: Target,
) -> None:  # fmt: skip
    """Load JSON Lines, CSV or SQLite into tables.

    The cluster must run. The name of a CSV file must end with .csv.

    A file of `paxos export` brings all its tables and attributes, or those that you NAME. Any other FILE goes into the one table
    NAME, and needs --key.

    All rows are checked before any is written. An equal row counts as imported, so you can repeat an interrupted import.
    The command needs room for the rows in $SQLITE_TMPDIR, $TMPDIR or /var/tmp. See docs/how-to/your-data.md.
    """
    if (key or from_table or skip or zone) and not (key and len(names) == 1):
        raise click.UsageError("a file of another program needs the NAME of one table, and --key")
    if not source.is_file():
        raise click.UsageError(f"{source} is no regular file. Save the data in one first")
    classes = group_classes(at, group, app)
    with exit_on_sigterm(), closing(open_spool()) as spool, showing_progress() as progress:
        file = ImportFile(source, progress)
        try:
            if key:
                tables = [_table_named(names[0], classes, spool, zone)]
                for record in file.foreign(from_table or tables[0].name):
                    tables[0].add_foreign(file, {name: record[name] for name in record if name not in skip}, key)
                if not tables[0].count:
                    raise ValueError("the file has no rows")
            else:
                tables = _read_export(file, names, classes, spool)
        except FILE_ERRORS as error:
            raise RequestFailed(f"{source}{file.place and ', '}{file.place}: {error}. Nothing was imported") from error
        # An old value of a counter would hand out the keys of newer rows. So --overwrite alone replaces no attribute.
        replaceable = [each for each in tables if overwrite and (names or not each.is_attribute)]
        with connect_sync(at.address, **at.keywords()) as client:
            sender = _Sender(client.group(group) if group else client, tables, replaceable, progress)
            sender.compare()
            if not dry_run:
                sender.write()
    outcomes = "new", "replaced", "equal"
    rows = [(name, *(f"{each[what]:,}" for what in outcomes)) for name, each in sender.counts.items()]
    click.echo("\n".join(columns([("name", *outcomes), *rows])))
    if dry_run:
        click.echo("this was a dry run, so nothing was imported")
    elif names and (counters := _counters_left_out(tables)):
        click.echo(f"not imported: {listed(counters)}. If that counts the keys, check it in `paxos shell`")


def _counters_left_out(tables: list[ImportTable]) -> list[str]:
    owners = {each.machine: each.owner for each in tables}
    counters = {
        title(id_, name)
        for id_, owner in owners.items()
        for name, hint in rules_of(owner).hints.items()
        if hint is int and not recipe_of(owner, name)
    }
    return sorted(counters - {each.title for each in tables})


def _table_named(wanted: str, classes: _Classes, spool: sqlite3.Connection, zone: str | None) -> ImportTable:
    known = {title(id_, name): (id_, name) for id_, owner in classes.items() for name in describe(owner).tables}
    if wanted not in known:
        raise ValueError(f"your code has no table {wanted!r}. Its tables: {listed(sorted(known)) or 'none'}")
    id_, name = known[wanted]
    return ImportTable(id_, classes[id_], name, JsonReader(classes[id_], zone=zone), spool)


def _read_export(
    file: ImportFile, names: Sequence[str], classes: _Classes, spool: sqlite3.Connection
) -> list[ImportTable]:
    offered, chosen, recipes = list[str](), dict[str, ImportTable](), set[str]()
    for id_, header in file.header().machines.items():
        owner = classes.get(id_)
        if owner and not names and _has_own_timer(owner):
            own = [title(id_, each) for each in [*header.attributes, *header.tables] if not recipe_of(owner, each)]
            raise ValueError(
                f"{owner.__name__} has a timer, which runs between the pages. So name what to import after FILE, and the table "
                f"of its deadlines last. The export has {', '.join(own)}. If the deadlines are steady times of another group, "
                "restore a backup instead"
            )
        in_code = {stored_name(owner, name): name for name in rules_of(owner).hints} if owner else {}
        for stored in [*header.attributes, *header.tables]:
            offered.append(exported := title(id_, stored))
            name = in_code.get(stored)
            if names and exported not in names:
                continue
            if owner and not names and stored in retired_of(owner):
                complain(f"{exported} is left out, because {owner.__name__} has retired it")
            elif owner is None or name is None or (name in describe(owner).tables) != (stored in header.tables):
                raise ValueError(f"your code lacks {exported:.100}. Check --app and --group, or name what to import")
            elif not names and (recipe := recipe_of(owner, name)):
                recipes.add(recipe.__name__)
            else:
                chosen[exported] = ImportTable(id_, owner, name, JsonReader(owner, header), spool)
    for name in sorted(recipes):
        complain(f"the state of the recipe {name} is left out")
    if missing := [name for name in names if name not in offered]:
        raise ValueError(f"the export lacks {listed(missing)}. It has {listed(offered)}")
    for exported, record in file.exported([name for name, each in chosen.items() if not each.is_attribute]):
        if exported in chosen:
            chosen[exported].add_exported(file, record)
        elif exported not in offered:
            raise ValueError(f"the header of the export does not name {exported!r:.100}")
    # Attributes go first. Otherwise a counter could hand out the key of an imported row to a running program.
    return sorted([chosen[name] for name in dict.fromkeys(names or chosen)], key=lambda each: not each.is_attribute)


def _has_own_timer(owner: type[Replicated]) -> bool:
    return not inspect.unwrap(owner.wake_at).__module__.startswith("paxos.")


class _Sender:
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
            raise RequestFailed(f"{error}. Nothing was imported") from error

    def write(self) -> None:
        try:
            self._send_all(dry=False)
        except BaseException:
            complain(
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
                raise RequestFailed(f"{page[0][0]}: {str(error).removesuffix('. Nothing was changed')}") from error
            # Either the page is beyond the limits of a call, or one of its rows is. Halving it finds that row.
            self._send(table, page[: len(page) // 2], dry)
            self._send(table, page[len(page) // 2 :], dry)
            return
        if loaded.problem:
            position, text = loaded.problem
            if text.endswith(HAS_OTHER_VALUE):
                text += _ADVICE_ON_ATTRIBUTES if table.is_attribute else _ADVICE_ON_ROWS
            raise RequestFailed(f"{page[position][0]}: {text}")
        self.counts[table.title].update(new=loaded.new, replaced=loaded.replaced, equal=loaded.equal)
        self._done += len(page)
