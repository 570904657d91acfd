"""Adds frozen copies to the user's source tree, proves them, and removes those that nothing needs."""

from __future__ import annotations

import importlib
import os
import re
import shutil
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Final

from paxos.archive.archive_format import Archive
from paxos.codec.classes import type_name
from paxos.errors import ConfigError, DamagedBackup, error_text, listed
from paxos.machine.conversion import check_conversion
from paxos.machine.declarations import CONVERT, Rules
from paxos.machine.frozen import INIT, PRUNED, Package, folder_of, packages_in, series_of
from paxos.machine.imported import is_installed, is_standard
from paxos.machine.nondeterminism import checked_constants, refusal_of
from paxos.machine.replicated import new_object, state_in
from paxos.machine.schema import CODE, IN_ATTRIBUTES, STORAGE, Schema, differences, identity, schema_of
from paxos.machine.statemachine import StateMachine, StateMachineFactory, make_machines
from paxos.offline.archive_catalog import Catalog, choose_cluster, is_archive
from paxos.offline.backup_reader import group_in_backup
from paxos.offline.extract import Extract
from paxos.offline.stopped_node import silent
from paxos.status import GroupInfo

_ABOUT: Final = (
    '"""Frozen copies of state machines, written by `paxos freeze`. Deploy them with the rest of the code."""\n'
)


def typed_machines(factory: StateMachineFactory) -> dict[int, StateMachine]:
    """Returns new objects of the user's own typed classes, by id. Other state machines need no copy. Raises ConfigError."""
    made = make_machines(factory)
    return {id_: each for id_, each in made.items() if each.commands_of and not is_standard(type(each).__module__)}


def code_to_keep(
    own: str | None, places: Collection[str], used: Mapping[int, int | None], groups: Collection[GroupInfo]
) -> dict[str, set[str]]:
    """Returns the checksums that the archive ``own`` needs, and each backup or archive in ``places``.

    ``used`` has the id of each member's archive. Raises ConfigError unless all these archives are given.
    """
    archives = [Archive.at(each) for each in (own, *filter(is_archive, places)) if each]
    needed = {each: _code_in_backup(each) for each in places if not is_archive(each)}
    ours, missing = [], set(used)
    for archive in archives:
        for id_ in archive.clusters() or [choose_cluster(archive, None)]:
            catalog = Catalog(archive, id_, silent)
            needed.setdefault(f"the archive {archive.store.place}", set()).update(_code_in_archive(catalog))
            if (found := catalog.archive.identity()) and found[1] in used.values():
                ours.append(catalog)
                missing -= {node for node in used if used[node] == found[1]}
    if missing:
        raise ConfigError(
            f"the archive of node {min(missing)} may need old copies, so no copy was removed. Name that archive, or a new copy "
            "of its folder, with --keep-for, or give the node's settings with -c. The node must have reached that archive"
        )
    # A group may still wait for its first upload.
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
    """Returns the checksums of the code that any moment of a cluster in an archive may need. Raises PaxosError."""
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


def _new_result_fields(old: Rules, new: Rules) -> Iterator[str]:
    """Yields the fields that the results of old calls may have now, and that old callers lack."""
    # Only the text of a shape has all its classes. The shape of Page[Line] checks nothing about Line.
    texts = [each.signature.result.text for calls in (old.commands, old.queries) for each in calls.methods.values()]
    now = {type_name(kind): fields for kind, fields in new.known.fields.items() if kind in new.known.classes}
    classes, aliases = dict(old.known.fields), dict(old.known.aliases)
    for name in (name for text in texts for name in re.findall(r"[\w.]+", text)):  # the list grows meanwhile
        texts.append(aliases.pop(name, ""))
        for kind in [each for each in classes if name in map(type_name, each.__mro__)]:
            fields = classes.pop(kind)
            texts += [shape.text for shape in fields.values()]
            yield from (f"{type_name(kind)}.{each}" for each in now.get(type_name(kind), ()) if each not in fields)


def proven_files(machine: StateMachine) -> dict[str, bytes]:
    """Returns the files of a copy of the live class, after it has loaded them and compared them with it. Raises ConfigError."""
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


class Series:
    """The copies of the class of a new ``machine``. The methods yield lines for the user, and raise ConfigError."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine, self._owner = machine, type(machine)
        try:
            self._files = proven_files(machine)
        except ConfigError as error:
            raise refusal_of([self._owner]) or error from None  # the scan knows the line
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
        """Adds the copy from an earlier checkout, before that of the present code."""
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
        """Checks all copies and the conversion to the present code. ``write``: also add or refresh the copy of that code."""
        for each in self._copies:
            each.check_text()
        if (refusal := refusal_of([self._owner])) is not None:
            if not self._has_present_rules():
                raise refusal
            yield f"warning: {refusal}"  # this code may be in force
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
            if fields := " or ".join(_new_result_fields(old.rules, state_in(self._machine).rules)):
                changes.append(
                    f"warning: a client with the old code cannot read a result that sets {fields}. Its command runs, but "
                    "raises Applied. Deploy the clients first, with a default for each new field"
                )
        if write:
            self._copies = [*earlier, self._write(folder, self._files)]
        yield f"wrote {_shown(folder)}" if write else "no copy has the present code"
        yield from changes

    def _changes(self, earlier: list[Package]) -> Iterator[str]:
        last, state, hook = earlier[-1], state_in(self._machine), self._facts.conversion
        ran = [each.folder.name for each in earlier if each.facts.conversion == hook]
        try:
            before = _schema(self._machine, last.load(self._owner))
            if before[STORAGE] == IN_ATTRIBUTES:
                check_conversion(before, schema_of(state), state, hook=bool(hook and not ran))
        except TypeError as error:
            used = f"The present {CONVERT} came with {ran[0]}. " if hook and ran else ""
            raise ConfigError(
                f"{self._owner.__name__} cannot follow {_shown(last.folder)}: {error}\n\n{used}If no node has ever run the "
                "code of that copy, you can delete the copy instead"
            ) from None
        yield f"changes since {last.folder.name}:"
        yield from (f"- {each}" for each in differences(before, schema_of(state)))
        if hook:
            yield f"{CONVERT} came with {ran[0]}, and does not run again" if ran else f"{CONVERT} runs at the upgrade"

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
            with (self._folder / INIT).open("a", encoding="utf-8") as file:  # an old backup must not miss a conversion
                print(PRUNED.format(each.folder.name, each.facts.checksum, each.facts.conversion), file=file)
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

    def _write(self, folder: Path, files: Mapping[str, bytes]) -> Package:
        self._check_folder()
        draft = self._folder / ".unfinished"  # no node may see half of a copy
        if draft.exists():
            shutil.rmtree(draft)
        for path, data in files.items():
            (draft / path).parent.mkdir(parents=True, exist_ok=True)
            (draft / path).write_bytes(data)
        if not (self._folder / INIT).exists():  # packaging tools take only such folders
            (self._folder / INIT).write_text(_ABOUT, encoding="utf-8")
        if folder.exists():
            shutil.rmtree(folder)
        return Package(draft.rename(folder), files)


def _shown(folder: Path) -> str:
    return str(folder.relative_to(Path.cwd()) if folder.is_relative_to(Path.cwd()) else folder)
