"""Adds frozen copies to the user's source tree, verifies them, and removes those that nothing needs."""

from __future__ import annotations

import importlib
import itertools
import os
import re
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from paxos.errors import ConfigError, DamagedBackup, error_text, listed
from paxos.machine.codec.classes import describe, own_classes, type_name
from paxos.machine.codec.hints import annotated_names
from paxos.machine.codec.stored_names import stored_name
from paxos.machine.statemachine import StateMachine, StateMachineFactory, make_machines
from paxos.node.archive.archive_format import Archive
from paxos.offline.backups.archive_catalog import Catalog, choose_cluster, is_archive
from paxos.offline.backups.backup_reader import group_in_backup
from paxos.offline.deploy.extract import Extract
from paxos.offline.stopped_node import silent
from paxos.status import GroupInfo
from paxos.typed.declarations import ClassRules
from paxos.typed.releases.frozen import INIT, JOIN, Package, folder_of, packages_in, series_of
from paxos.typed.releases.imported import is_installed, is_standard, own_packages
from paxos.typed.releases.schema import CODE, Schema, check_release, differences, identity, schema_of
from paxos.typed.releases.source import outline_of
from paxos.typed.releases.variables import checked_constants, refusal_of
from paxos.typed.replicated import new_object, state_in
from paxos.typed.state import StateSpec

_ABOUT: Final = (
    '"""Frozen copies of state machines, written by `paxos freeze`. Deploy them with the rest of the code."""\n'
)
#: Begins the last line of a copy's __init__.py. That line names the checksum of the previous copy.
_FOLLOWS: Final = b"# follows "


def typed_machines(factory: StateMachineFactory) -> dict[int, StateMachine]:
    """Returns new objects of the user's own typed classes, by id. Other state machines need no copy. Raises ConfigError."""
    made = make_machines(factory)
    return {id_: each for id_, each in made.items() if each.commands_of and not is_standard(type(each).__module__)}


def code_to_keep(
    own: str | None, locations: Collection[str], used: Mapping[int, int | None], groups: Collection[GroupInfo]
) -> dict[str, set[str]]:
    """Returns the code checksums needed by the archive ``own``, and by each backup or archive in ``locations``.

    ``used`` has the id of each member's archive. Raises ConfigError unless all these archives are given.
    """
    archives = [Archive.at(each) for each in (own, *filter(is_archive, locations)) if each]
    needed = {each: _code_in_backup(each) for each in locations if not is_archive(each)}
    ours, missing = [], set(used)
    for archive in archives:
        for id_ in archive.clusters() or [choose_cluster(archive, None)]:
            catalog = Catalog(archive, id_, silent)
            needed.setdefault(f"the archive {archive.store.location}", set()).update(_code_in_archive(catalog))
            if found := catalog.archive.identities().keys() & used.values():
                ours.append(catalog)
                missing -= {node for node in used if used[node] in found}
    if missing:
        raise ConfigError(
            f"the archive of node {min(missing)} may need old copies, so no copy was removed. Name that archive, or a new copy "
            "of its folder, with --keep-for, or give the node's settings with -c. The node must have reached that archive"
        )
    # A group may be missing from the archives because its first upload is still pending.
    seen = {id_ for catalog in ours for id_ in catalog.rows}  # a dropped group may have had the same name
    for kind, name in {each.kind: each.name for each in groups if ours and each.id not in seen}.items():
        title = f"the group {name!r}, which the given archives lack,"
        needed[title] = _code_in_archive(ours[0]) | _code_from(ours[0], kind, 0)
    return needed


def _code_in_backup(backup: str) -> set[str]:
    """Returns the checksums of the code that is in force in a backup."""
    with group_in_backup(backup, "") as first:
        schemas = first.schemas
    return {each[CODE] for kind in schemas.bound for each in schemas.schema(kind, schemas.newest(kind)).values()}


def _code_in_archive(catalog: Catalog) -> set[str]:
    """Returns the checksums of the code that may be needed to restore any archived moment of a cluster. Raises PaxosError."""
    if catalog.damage:
        raise DamagedBackup(f"the archive may need any code, so no copy was removed: {catalog.damage[0]}")
    oldest = {kind: catalog.schemas.newest(kind) for kind in catalog.schemas.bound}
    for id_ in catalog.ids:
        # Only a checkpoint names its version. A group that begins without one may need each version.
        version = min((each.version if each else 0 for each in catalog.starts(id_)), default=0)
        if (kind := catalog.rows[id_].kind if id_ else "") in oldest:
            oldest[kind] = min(oldest[kind], version)
    return {checksum for kind, first in oldest.items() for checksum in _code_from(catalog, kind, first)}


def _code_from(catalog: Catalog, kind: str, first: int) -> set[str]:
    """Returns the checksums of the versions of a kind from ``first`` on."""
    versions = range(first, catalog.schemas.newest(kind) + 1)
    return {each[CODE] for version in versions for each in catalog.schemas.schema(kind, version).values()}


def _schema(machine: StateMachine, kind: type) -> Schema:
    return schema_of(state_in(new_object(machine, kind)))


def _warnings_for_callers(old: ClassRules, new: ClassRules) -> Iterator[str]:
    """Yields a warning for each change that makes calls of the old code fail."""
    methods = {**old.commands.methods, **old.queries.methods}
    if gone := sorted(methods.keys() - new.commands.methods.keys() - new.queries.methods.keys()):
        yield f"warning: callers with the old code can no longer call {listed(gone)}. Keep a method until nobody calls it"
    received = old.known.classes_in([*(each.signature.result for each in methods.values()), *old.events.values()])
    classes = {type_name(kind): kind for kind in new.known.fields if kind in new.known.classes}
    for kind in [
        each for each in sorted(received & old.known.classes.keys(), key=type_name) if type_name(each) in classes
    ]:
        name, later = kind.__name__, classes[type_name(kind)]
        was = {stored_name(kind, each): each for each in old.known.fields[kind]}
        now = {stored_name(later, each): each for each in new.known.fields[later]}
        if gone := [
            f"{name}.{was[each]}" for each in was if each not in now and was[each] not in describe(kind).defaults
        ]:
            yield (
                f"warning: a caller with the old code cannot read a result or an event without {' or '.join(gone)}. Before "
                "you remove a field, deploy a release that gives it a default"
            )
        if kind in old.sendable and (fields := [f"{name}.{now[each]}" for each in now if each not in was]):
            yield (
                f"warning: a caller with the old code cannot read a result or an event that sets {' or '.join(fields)}, "
                f"because it could erase that value by sending the {name} back in a command. Deploy the clients first, "
                "with a default for each new field"
            )


def _warnings_for_packages(rules: ClassRules) -> Iterator[str]:
    """Yields a warning if the schema depends on installed classes. A copy would import their next release (rule 38)."""
    owner, fields = rules.owner, rules.logged.fields
    kinds = {*own_classes(owner)}
    for kind in *rules.logged.classes, *fields:
        kinds |= {
            each for each in own_classes(kind) if each is kind or {*annotated_names(each)} & {*fields.get(kind, ())}
        }
    is_own = outline_of(owner).program.is_own
    outside = [each for each in kinds if not (is_standard(each.__module__) or is_own(each.__module__))]
    if names := sorted(f"{each.__module__}.{each.__name__}" for each in outside):
        packages = tuple(sorted({*own_packages(owner), *(name.partition(".")[0] for name in names)}))
        yield (
            f"warning: no copy has {listed(names)}, which another package defines. If such a class changes, nodes will not "
            f"start. Before it changes, write `own_packages = {packages}` into {owner.__name__}, freeze again, and deploy that"
        )


def _check_order(old: StateSpec, new: StateSpec, goes_back: bool) -> Iterator[str]:
    """Raises TypeError if nodes would refuse the upgrade. For earlier code it yields a warning, because a rollback may work."""
    try:
        check_release(schema_of(old), new)
    except TypeError:
        if not goes_back:
            raise
        yield "warning: this earlier code cannot follow the last copy, so it starts only after `paxos admin rollback`"


def proven_files(machine: StateMachine) -> dict[str, bytes]:
    """Returns the files of a copy of the live class, after loading the copy and comparing the two. Raises ConfigError."""
    owner = type(machine)
    files, live = (extract := Extract(owner)).files(), schema_of(state_in(machine))
    try:
        frozen = _schema(machine, kind := Package(Path(os.devnull, "copy_0"), files).run(owner))
    except Exception as error:
        raise ConfigError(
            f"a copy of {owner.__name__} does not work without the rest of the program: {error_text(error)}. Define all that "
            "the class needs in .py files, with plain statements and imports"
        ) from error
    other = [] if identity(frozen) == identity(live) else differences(live, frozen) or ["the order of its statements"]
    top = kind.__module__.partition(".")[0]
    content = extract.constants.content
    for each in [each for each in checked_constants(owner) if not each.holder]:
        if content(each.value) != content(vars(importlib.import_module(f"{top}.{each.module.name}")).get(each.name)):
            other.append(f"{each.module.name}.{each.name} has another value")
    if other:
        raise ConfigError(
            f"a copy of {owner.__name__} would differ from it: {listed(other, '; ')}. Give each global its whole value in the "
            "module that defines it, and the same value at each import"
        )
    return files


class CopySeries:
    """The frozen copies of one class. ``machine`` is a new object of it. Methods yield output lines, and raise ConfigError."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine, self._owner = machine, type(machine)
        try:
            self._files = proven_files(machine)
        except ConfigError as error:
            raise refusal_of([self._owner]) or error from None  # prefer the scan's error, which names the line
        folder = folder_of(self._owner)
        assert folder is not None
        self._folder = folder
        everything = packages_in(folder)
        self._copies = series_of(self._owner, everything)
        self._name = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", self._owner.__name__).lower()
        if self._copies:
            self._name = self._copies[0].series
        elif any(each.series == self._name for each in everything):  # another module has a class of this name
            self._name = f"{self._owner.__module__.replace('.', '_')}_{self._name}"
        self._facts = Package(self._next(), self._files).facts

    def _next(self) -> Path:
        return self._folder / f"{self._name}_{self._copies[-1].number + 1 if self._copies else 1:04}"

    def _has_present_rules(self) -> bool:
        return bool(self._copies) and self._copies[-1].facts.checksum == self._facts.checksum

    def is_complete(self) -> bool:
        """Whether the newest copy has the present code, with its queries."""
        return bool(self._copies) and self._copies[-1].facts == self._facts

    def add_earlier(self, files: Mapping[str, bytes]) -> Iterator[str]:
        """Inserts the copy from an earlier checkout before the copy of the present code."""
        earlier = Package(self._next(), files)
        if same := [each for each in self._copies if each.facts.checksum == earlier.facts.checksum]:
            yield f"{_shown(same[-1].folder)} has the earlier code already"
            return
        earlier.load(self._owner)
        if self._has_present_rules():
            present = self._copies.pop()
            moved = self._write(earlier.folder, present.files)
            self._copies += [earlier := self._write(present.folder, files), moved]
        else:
            self._copies.append(self._write(earlier.folder, files))
        yield f"wrote {_shown(earlier.folder)} with the earlier code"

    def add_present(self, *, write: bool) -> Iterator[str]:
        """Checks all copies and the change to the present code. ``write``: also add or refresh the copy of that code."""
        self._check_branches()
        for each in self._copies:
            each.check_text()
        if (refusal := refusal_of([self._owner])) is not None:
            if not self._has_present_rules():
                raise refusal
            yield f"warning: {refusal}"  # only a warning, because this code may be in force already
        yield from _warnings_for_packages(state_in(self._machine).rules)
        earlier = self._copies[:-1] if self._has_present_rules() else self._copies
        changes = [*self._changes(earlier)] if earlier else []
        if self.is_complete():
            yield f"{_shown(self._copies[-1].folder)} has the present code"
            return
        if self._has_present_rules():
            folder, changes = (
                self._copies[-1].folder,
                ["only queries, names or imports have changed: no upgrade is needed"],
            )
        else:
            folder = self._next()
        if self._copies:
            old = state_in(new_object(self._machine, self._copies[-1].load(self._owner)))
            changes += _warnings_for_callers(old.rules, state_in(self._machine).rules)
        if write:
            self._copies = [*earlier, self._write(folder, self._files, earlier)]
        yield f"wrote {_shown(folder)}" if write else "no copy has the present code"
        yield from changes

    def _changes(self, earlier: list[Package]) -> Iterator[str]:
        last, state = earlier[-1], state_in(self._machine)
        goes_back = any(each.facts.checksum == self._facts.checksum for each in earlier)
        try:
            old = state_in(new_object(self._machine, last.load(self._owner)))
            remarks = [*_check_order(old, state, goes_back)]
        except TypeError as error:
            raise ConfigError(
                f"{self._owner.__name__} cannot follow {_shown(last.folder)}. If the code of that copy was rolled back, or was "
                f"never in force, delete the copy, and keep it only in your version control. Otherwise:\n{error}"
            ) from None
        yield f"changes since {last.folder.name}:"
        yield from (f"- {each}" for each in differences(schema_of(old), schema_of(state)))
        yield from remarks

    def _check_branches(self) -> None:
        """Checks that each copy names the previous copy as its predecessor, unless a deletion has left a gap in the numbers."""
        for before, copy in itertools.pairwise(self._copies):
            follows = copy.files[INIT].partition(_FOLLOWS)[2].strip().decode()
            if copy.number == before.number + 1 and follows not in ("", before.facts.checksum):
                raise ConfigError(
                    f"two branches have each frozen: {_shown(copy.folder)} does not follow {before.folder.name}. {JOIN}"
                )

    def prune(self, in_cluster: Collection[str], backups: Mapping[str, Collection[str]]) -> Iterator[str]:
        """Removes the copies before the oldest one whose checksum the cluster or a backup needs."""

        def oldest(needed: Collection[str]) -> int | None:
            return next((at for at, each in enumerate(self._copies) if each.facts.checksum in needed), None)

        if (count := oldest(in_cluster)) is None:
            yield "the cluster runs none of the copies, so all stay"
            return
        yield f"the cluster needs the copies from {self._copies[count].folder.name} on"
        for backup, needed in backups.items():
            if (first := oldest(needed)) is None:
                yield f"no copy has the code of {backup}, so it may need all copies"
            else:
                yield f"{backup} needs the copies from {self._copies[first].folder.name} on"
            count = min(count, first or 0)
        for each in self._copies[:count]:
            self._check_folder()
            shutil.rmtree(each.folder)
            yield f"removed {_shown(each.folder)}"
        if count:
            yield (
                f"backups from before the upgrade to {self._copies[count].folder.name} need the removed copies, and so do "
                "other clusters that have not had that upgrade. For those, take the copies from your version control"
            )

    def _check_folder(self) -> None:
        if is_installed(str(self._folder)):
            raise ConfigError(f"{self._folder} is in an installed package. Run this command in your source tree")

    def _write(self, folder: Path, files: Mapping[str, bytes], earlier: Sequence[Package] = ()) -> Package:
        self._check_folder()
        follows = b"%s%s\n" % (_FOLLOWS, earlier[-1].facts.checksum.encode()) if earlier else b""
        files = {**files, INIT: files[INIT].partition(_FOLLOWS)[0] + follows}
        draft = self._folder / ".unfinished"  # no node may see half of a copy
        if draft.exists():
            shutil.rmtree(draft)
        for path, data in files.items():
            (draft / path).parent.mkdir(parents=True, exist_ok=True)
            (draft / path).write_bytes(data)
        if not (self._folder / INIT).exists():  # packaging tools skip a folder without this file
            (self._folder / INIT).write_text(_ABOUT, encoding="utf-8")
        if folder.exists():
            shutil.rmtree(folder)
        return Package(draft.rename(folder), files)


def _shown(folder: Path) -> str:
    return str(folder.relative_to(Path.cwd()) if folder.is_relative_to(Path.cwd()) else folder)
