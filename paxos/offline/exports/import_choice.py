"""Decides which tables and attributes of a class an import fills. A name that does not fit raises ValueError.

An export has *stored names*, which a rename in the code does not change. ``owner`` is the user's class of a state machine, and
``names`` is the user's selection; empty means all. Without a selection, the import leaves out the names that the class has
*retired*. It cannot bring back the state of *recipes*, the base classes from ``paxos.recipes``.
"""

import sqlite3
from collections.abc import Callable, Sequence
from typing import Final

from paxos.errors import listed, shell_command
from paxos.offline.exports._json_reader import JsonReader
from paxos.offline.exports.header import title
from paxos.offline.exports.import_file import ImportFile
from paxos.offline.exports.import_table import ImportTable
from paxos.typed.base_timers import is_recipe, timers_of
from paxos.typed.codec.classes import describe
from paxos.typed.codec.stored_names import retired_of, stored_name
from paxos.typed.declarations import rules_of
from paxos.typed.replicated import Replicated
from paxos.typed.table_calls import recipe_of
from paxos.typed.tables.index import expiries_of
from paxos.typed.tables.names import ROOT, names_of

_Classes = dict[int, type[Replicated]]
#: Waiting workers have rows in these tables of a queue, even if it has no job.
_WORKER_TABLES: Final = "_job_queues", "_job_waiters", "_job_wait_lists", "_job_timers", "_job_schedule"


def table_named(wanted: str, classes: _Classes, spool: sqlite3.Connection, zone: str | None) -> ImportTable:
    known = {title(id_, name): (id_, name) for id_, owner in classes.items() for name in describe(owner).tables}
    if wanted not in known:
        raise ValueError(f"your code has no table {wanted!r}. Its tables: {listed(sorted(known)) or 'none'}")
    id_, name = known[wanted]
    return ImportTable(id_, classes[id_], name, JsonReader(classes[id_], zone=zone), spool)


def read_export(
    file: ImportFile,
    names: Sequence[str],
    skip: Sequence[str],
    classes: _Classes,
    spool: sqlite3.Connection,
    warn: Callable[[str], None],
) -> list[ImportTable]:
    """Returns the checked rows of an export, in the order in which they must arrive."""
    offered, chosen, recipes = list[str](), dict[str, ImportTable](), set[str]()
    readers: list[JsonReader] = []
    for id_, header in file.header().machines.items():
        owner = classes.get(id_)
        if owner and not names and _has_own_timer(owner):
            own = [title(id_, each) for each in [*header.attributes, *header.tables] if not recipe_of(owner, each)]
            raise ValueError(
                f"{owner.__name__} has a timer, which runs between the pages. So name what to import after FILE, and the table "
                f"of its deadlines last. The export has {', '.join(own)}. If the deadlines are steady times of another group, "
                "restore a backup instead"
            )
        if owner and (used := [each for each in skip if _has_name(id_, owner, each)]):
            raise ValueError(
                f"your code has {listed(used)}, but --skip leaves out only those names of an export that it lacks"
            )
        in_code = {stored_name(owner, name): name for name in rules_of(owner).hints} if owner else {}
        for stored in [*header.attributes, *header.tables]:
            offered.append(exported := title(id_, stored))
            name = in_code.get(stored)
            recipe = _recipe_name(owner, name) if owner and name else ""
            # A lock ends with its holder anyway.
            has_data = header.tables.get(stored) and recipe not in ("", "Lock") and stored not in _WORKER_TABLES
            # With a timer, even an import of everything needs names.
            if owner and has_data and recipe not in skip and (not names or _has_own_timer(owner)):
                raise ValueError(
                    f"the export has data of the recipe {recipe}, which only a backup brings back. To go on without them, "
                    f"add --skip {recipe}"
                )
            if names and exported not in names:
                continue
            if owner and not names and stored in retired_of(owner):
                warn(f"{exported} is left out, because {owner.__name__} has retired it")
            elif name is None and exported in skip:
                continue
            elif owner is None or name is None or (name in describe(owner).tables) != (stored in header.tables):
                raise ValueError(
                    f"your code lacks {exported:.100}. Check --app and --group, or add{shell_command('', skip=exported):.120}"
                )
            elif not names and recipe:
                recipes.add(recipe)
            else:
                readers.append(reader := JsonReader(owner, header, skip=skip))
                chosen[exported] = ImportTable(id_, owner, name, reader, spool)
    for name in sorted(recipes):
        warn(f"the state of the recipe {name} is left out")
    if missing := [name for name in names if name not in offered]:
        raise ValueError(f"the export lacks {listed(missing)}. It has {listed(offered)}")
    for exported, record in file.exported([name for name, each in chosen.items() if not each.is_attribute]):
        if exported in chosen:
            chosen[exported].add_exported(file, record)
        elif exported not in offered:
            raise ValueError(f"the header of the export does not name {exported!r:.100}")
    if defaulted := sorted({name for each in readers for name in each.defaulted}):
        warn(f"the export is older than {listed(defaulted)}. Its rows get the present default, and not an earlier one")
    # Attributes go first. Otherwise a counter could hand out the key of an imported row to a running program.
    return sorted([chosen[name] for name in dict.fromkeys(names or chosen)], key=lambda each: not each.is_attribute)


def _recipe_name(owner: type, name: str) -> str:
    """Returns the recipe of a table or an attribute as users know it, such as Queue for its base JobMachine."""
    recipes = [each for each in owner.__mro__ if each.__module__.startswith("paxos.recipes.")]
    return next((each.__name__ for each in recipes if recipe_of(each, name)), "")


def _has_name(machine: int, owner: type, wanted: str) -> bool:
    names = names_of(owner)
    if wanted in [title(machine, name) for name in names[ROOT].parts]:
        return True
    class_name, _, field = wanted.rpartition(".")
    return any(field in each.parts for name, each in names.items() if name != ROOT and class_name in ("", name))


def _has_own_timer(owner: type[Replicated]) -> bool:
    calls_method = any(each.then for each in expiries_of(owner))
    return calls_method or not all(is_recipe(each.base) for each in timers_of(owner))
