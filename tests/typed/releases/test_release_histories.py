"""Generated histories of releases in a cluster, against a model of the pages (rules 84, 85, 89 and 90).

They have canaries, rollbacks, drops, restored groups and old callers. Each deployment is rehearsed first.
``HISTORY_SEEDS`` has the first seeds of the nightly test, which plays 100 histories from each.
"""

import copy
import functools
import os
import random
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from typing import Any

import pytest

import paxos
from marks import long_cases, nightly
from paxos.logger import logger
from paxos.offline.backups.restore_group import GroupRestore
from paxos.offline.rehearsal import Rehearsal, rehearse
from paxos.offline.replay import GroupSource
from paxos.testing import SimCluster
from simulation.brought_back import call, newest_checkpoint
from tests.support.two_releases import module

STEPS = 14
SOURCE = """
{retired}
@dataclass(kw_only=True)
class Row:
    phone: {phone}
    {fields}
@dataclass
class Form:
    title: str = ""
    {form}
class M(paxos.Replicated):
    rows: paxos.Table[int, Row]
    @paxos.command
    def add(self, key: int, phone: str | None, value: int) -> dict[str, Any]:
        if key in self.rows:
            del self.rows[key]
        self.rows[key] = Row(phone={stored_phone}, **dict.fromkeys({names}, value))
        return vars(self.rows[key])
    @paxos.command
    def update(self, key: int, form: Form) -> None:
        for name in {names}:
            setattr(self.rows[key], name, getattr(form, name))
    @paxos.command
    def update_by_name(self, key: int, {parameters}) -> None:
        self.update(key, Form(**{{name: value for name, value in locals().items() if name in {names}}}))
    @paxos.command
    def update_by_dict(self, key: int, form: dict[str, int]) -> None:
        self.update(key, Form(**form))
    @paxos.command
    def other_{command}(self) -> None: ...
    @paxos.query
    def get(self, key: int) -> dict[str, Any]:
        return vars(self.rows[key])
"""


@dataclass(frozen=True)
class Release:
    fields: tuple[tuple[str, int | None], ...]
    """Each name with its default. None: the field is required."""
    retired: frozenset[str] = frozenset()
    is_narrow: bool = False
    command: int = 0

    @property
    def defaults(self) -> dict[str, int | None]:
        return dict(self.fields)

    @property
    def types(self) -> object:
        return tuple((name, default is None) for name, default in self.fields), self.retired, self.is_narrow

    @property
    def shape(self) -> object:
        return self.types, self.command


@functools.cache
def code_of(release: Release) -> dict[str, Any]:
    fields = [f"{name}: int" + ("" if default is None else f" = {default}") for name, default in release.fields]
    optional = [f"{name}: int = {default or 0}" for name, default in release.fields]
    text = SOURCE.format(
        retired=f"@paxos.retired(*{sorted(release.retired)})" if release.retired else "",
        phone="str" if release.is_narrow else "str | None",
        stored_phone="phone or ''" if release.is_narrow else "phone",
        fields="; ".join(fields),
        form="; ".join(optional),
        parameters=", ".join(optional),
        names=[*release.defaults],
        command=release.command,
    )
    return module(text)


@dataclass
class GroupModel:
    rows: dict[int, dict[str, Any]] = field(default_factory=dict)
    first_defaults: dict[str, int] = field(default_factory=dict)
    names: set[str] = field(default_factory=set)
    unchecked: set[object] = field(default_factory=set)

    def record(self, release: Release) -> None:
        self.names |= release.defaults.keys()
        defaults = {name: default for name, default in release.fields if default is not None}
        self.first_defaults = defaults | self.first_defaults

    def shown(self, key: int, release: Release) -> dict[str, Any] | None:
        """Returns None if the release cannot hold the row."""
        row = self.first_defaults | self.rows[key]
        if (release.is_narrow and row["phone"] is None) or not row.keys() >= release.defaults.keys():
            return None
        return {name: row[name] for name in ("phone", *release.defaults)}

    def fits(self, release: Release) -> bool:
        return all(self.shown(key, release) for key in self.rows)

    def drop(self, name: str) -> None:
        self.names.discard(name)
        for values in self.first_defaults, *self.rows.values():
            values.pop(name, None)


FIRST = Release((("a", None),))
NARROW, WITH_B = replace(FIRST, is_narrow=True), Release((("a", None), ("b", 0)))
#: The releases and steps before the random steps. Those alone reach some verdicts only once in 100 histories, or never.
OPENINGS: tuple[tuple[Release | str, ...], ...] = (
    (),
    (),
    (),
    (Release((("a", None), ("b", 0), ("c", 0))), Release((("a", None), ("c", 0)), retired=frozenset("b"))),
    (NARROW, replace(FIRST, command=1), "write", NARROW, replace(NARROW, command=1)),
    (WITH_B, "restore", replace(FIRST, retired=frozenset("b")), "drop", WITH_B, "restore"),
    ("spoil", Release((("a", None), ("b", 1)), is_narrow=True), replace(FIRST, retired=frozenset("b")), WITH_B),
)


class History(SimCluster):
    def __init__(self, seed: int, log: pytest.LogCaptureFixture, stack: ExitStack) -> None:
        super().__init__(code_of(FIRST)["M"], kinds={"k": code_of(FIRST)["M"]}, seed=seed, limit=10_000)
        self.dice, self.log, self.stack, self.hits = random.Random(seed), log, stack, Counter[str]()
        self.running, self.tried, self.recorded = FIRST, [FIRST], [FIRST]
        self.kind, self.dropped = GroupModel(names={"a"}), list[str]()
        self.groups = {"": GroupModel(names={"a"})}
        self.backups: list[tuple[GroupSource, GroupModel, Release]] = []

    def at(self, node: int, group: str) -> Any:
        return self.node(node).group(group) if group else self.node(node)

    # -- the model

    def number(self, release: Release) -> int:
        return next((at for at, each in enumerate(self.recorded, 1) if each.shape == release.shape), 0)

    def schema_refusal(self, new: Release) -> str:
        old = self.running
        if new in self.recorded:
            return ""
        if not self.number(new):
            if old.defaults.keys() - new.defaults.keys() - new.retired:
                return "lacks the stored name"
            if (old.retired & self.kind.names) - new.defaults.keys() - new.retired:
                return "again, so that"
            if any(old.defaults.get(name, 0) is None for name in new.retired):
                return "has no default there"
        for name, default in new.fields:
            accepted = [each.defaults[name] for each in self.recorded if each.shape == new.shape]
            is_known = name in old.defaults or name in old.retired - {*self.dropped}
            if not is_known and default not in (self.kind.first_defaults.get(name, default), *accepted):
                return "withdrawn release"
        return "was dropped" if new.defaults.keys() & {*self.dropped} else ""

    def default_refuses(self, new: Release, running: Release, group: GroupModel) -> bool:
        """Whether the rows would show the default of a release that the group has refused."""
        is_rollback = self.number(new) <= self.number(running) and new.shape not in group.unchecked
        if is_rollback or new.types == running.types or not self.number(running):
            return False
        refused = {each for release in self.recorded if release.shape in group.unchecked for each in release.fields}
        names = (new.defaults.keys() - running.defaults.keys()) & group.first_defaults.keys()
        return any((name, group.first_defaults[name]) in refused - {*new.fields} for name in names)

    def rows_refuse(self, new: Release, running: Release, group: GroupModel) -> bool:
        if group.fits(new) or new.shape == running.shape:
            return False
        if new.types == running.types:
            self.hits["same types"] += 1
            return False
        if self.number(new) > self.number(running):
            return True
        self.hits["refused again"] += new.shape in group.unchecked
        return new.shape in group.unchecked

    def edited(self, release: Release) -> Release:
        fields, name = release.defaults, self.dice.choice("abcd")
        match self.dice.randrange(10):
            case 0 | 1 | 2:
                fields[name] = self.dice.choice([0, 0, 1, 1, None])
                release = replace(release, retired=release.retired - {name})
            case 3 | 4 if name in fields:
                del fields[name]
                release = replace(release, retired=release.retired | {name})
            case 5:
                fields.pop(name, None)
                release = replace(release, retired=release.retired - {name})
            case 6 | 7:
                release = replace(release, command=self.dice.randrange(3))
            case _:
                release = replace(release, is_narrow=not release.is_narrow)
        return replace(release, fields=tuple(sorted(fields.items())))

    # -- the steps

    async def roll(self, release: Release, *nodes: int) -> None:
        for node in nodes:
            code = code_of(release)["M"]
            await (await self.deploy(node, code, kinds={"k": code})).wait_ready(60)

    async def checkpoint(self, group: str) -> Any:
        await self.at(1, group).admin.checkpoint()
        return newest_checkpoint(self, 1, group)

    async def rehearsed(self, release: Release) -> list[Rehearsal]:
        reports = []
        for name in self.groups:
            with await self.checkpoint(name) as source:
                reports.append(rehearse(source, code_of(release)["M"]))
        return reports

    async def canary(self, release: Release) -> str:
        """Starts node 3 with a release, and compares its verdict with the rehearsal. Returns its refusal."""
        reports, refusal = await self.rehearsed(release), ""
        self.log.clear()
        try:
            await self.roll(release, 3)
        except paxos.SchemaDiffers as error:
            refusal = str(error)
        for name in self.groups if "stored data refuse" in refusal else ():  # the other groups go on to their verdicts
            with suppress(paxos.SchemaDiffers):
                await self.at(3, name).wait_ready(60)
        await self.sleep(2)
        problems = [each.problem for each in reports if each.problem]
        assert any(each in refusal for each in problems) if refusal else not problems
        if not refusal:
            expected = [
                f"group {each.group!r}: {text}" if each.group else text for each in reports for text in each.warnings
            ]
            logged = [each for each in self.log.records if each.module == "eligibility" and vars(each)["node_id"] == 3]
            assert sorted(each.getMessage().removeprefix("node 3: ") for each in logged) == sorted(expected)
            self.hits["warnings"] += len(expected)
        return refusal

    async def try_release(self) -> None:
        new = self.dice.choice([self.edited(self.running), self.edited(self.tried[-1]), self.dice.choice(self.tried)])
        await self.release(new, chance_to_finish=0.5)

    async def release(self, new: Release, chance_to_finish: float) -> None:
        """Tries a release at node 3. Then it goes on to all nodes, or node 3 rolls back."""
        self.tried.append(new)
        if not (expected := self.schema_refusal(new)):
            self.recorded.append(new)
            self.kind.record(new)
            for each in self.groups.values():
                if self.default_refuses(new, self.running, each):
                    self.hits["refused defaults"] += 1
                    expected = "stored data refuse"
                    continue
                each.record(new)
                if self.rows_refuse(new, self.running, each):
                    each.unchecked.add(new.shape)
                    expected = "stored data refuse"
                elif each.fits(new):
                    each.unchecked.discard(new.shape)
        refusal = await self.canary(new)
        assert expected in refusal if expected else not refusal, (self.running, new)
        self.hits[expected or "accepted"] += 1
        if not refusal:
            if len(self.groups) < 3 and self.number(new) != self.number(self.running):
                await self.create_group(new)
            await self.write()
            await self.check_values(3, new)
            may_finish = not any(self.rows_refuse(new, self.running, each) for each in self.groups.values())
            if may_finish and self.dice.random() < chance_to_finish:
                await self.roll(new, 2, 1)
                self.running = new
                return
        await self.roll(self.running, 3)

    async def create_group(self, canary: Release) -> None:
        await self.node(1).create_group(name := f"g{len(self.groups)}", kind="k")
        await self.sleep(2)
        self.groups[name] = GroupModel()
        for release in canary, self.running:
            self.groups[name].record(release)

    async def drop(self) -> None:
        await self.node(1).admin.drop_data(unused := await self.node(1).admin.unused_data())
        for name in {each.name[-1] for each in unused if ":Form." not in f":{each.name}"}:
            assert name not in self.running.defaults
            for each in self.kind, *self.groups.values():
                each.drop(name)
            self.recorded = [each for each in self.recorded if name not in each.defaults]
            self.dropped.append(name)
            self.hits["drops"] += 1

    async def restore(self) -> None:
        """Makes a backup, and restores any one as a group."""
        source = self.stack.enter_context(await self.checkpoint(""))
        self.backups.append((source, copy.deepcopy(self.groups[""]), self.running))
        source, saved, then = self.dice.choice(self.backups)
        (model := copy.deepcopy(saved)).record(self.running)
        is_taken = not (self.rows_refuse(self.running, then, model) or self.default_refuses(self.running, then, saved))
        name = f"g{len(self.groups)}"
        async with await self.connect(1) as client:
            restoring = GroupRestore(functools.partial(call, client), source, name).run(code_of(self.running)["M"])
            if not is_taken:
                with pytest.raises(paxos.ConfigError, match="stored data refuse"):
                    await restoring
                return
            warning = (await restoring).warning or ""
        self.groups[name] = model
        model.unchecked.discard(self.running.shape)
        assert "was dropped" not in warning
        assert ("would not fit" not in warning) == model.fits(self.running)
        for each in self.running.defaults.keys() - then.defaults.keys():
            usual = self.running.defaults[each], self.kind.first_defaults.get(each)
            assert model.first_defaults.get(each) in usual or f"Row.{each} = " in warning
        self.hits["restores"] += 1

    async def write(self) -> None:
        for name, model in self.groups.items():
            key, phone = self.dice.randrange(3), self.dice.choice([None, "1", "2", "3"])
            command = code_of(FIRST)["M"].add(key, phone, self.dice.randrange(3))
            model.rows[key] = await self.at(1, name).execute(command, timeout=30)

    async def spoil(self) -> None:
        """Stores a row that refuses each narrow release, under a key that no other step uses."""
        self.groups[""].rows[9] = await self.node(1).execute(code_of(FIRST)["M"].add(9, None, 0), timeout=30)

    async def call_as_old_caller(self) -> None:
        caller, (name, model) = self.dice.choice(self.tried), self.dice.choice([*self.groups.items()])
        key = self.dice.choice([*model.rows])
        if not caller.defaults.keys() <= self.running.defaults.keys() or not (row := model.shown(key, self.running)):
            return
        given, code = dict.fromkeys(caller.defaults, 2), code_of(caller)
        calls = [code["M"].update(key, code["Form"](**given))]
        if caller in self.recorded:
            calls += code["M"].update_by_name(key, **given), code["M"].update_by_dict(key, given)
        update = self.at(2, name).execute(command := self.dice.choice(calls))
        if any(row[each] != (default or 0) for each, default in self.running.fields if each not in given):
            with pytest.raises(paxos.VersionRefused, match="would lose a value"):
                await update
            self.hits[f"{command.name} refused"] += 1
        else:
            await update
            model.rows[key] |= row | given

    async def check_values(self, node: int, release: Release) -> None:
        for name, model in self.groups.items():
            for key in model.rows:
                try:
                    found = await self.at(node, name).read(code_of(release)["M"].get(key), timeout=30)
                except paxos.VersionRefused:
                    found = None
                assert found == model.shown(key, release), (name, key, release)

    async def play(self, opening: tuple[Release | str, ...]) -> None:
        logger.setLevel("WARNING")  # the simulator silences the log while it runs
        for step in opening:
            await self.write()
            await (getattr(self, step)() if isinstance(step, str) else self.release(step, chance_to_finish=1))
            await self.sleep(2)
        for _ in range(STEPS):
            await self.write()
            await self.call_as_old_caller()
            await self.sleep(1)
            await self.dice.choice([self.drop, self.restore, *[self.try_release] * 5])()
            await self.sleep(2)
            await self.check_values(self.dice.randint(1, 3), self.running)
        await self.write()


def play(seeds: range, log: pytest.LogCaptureFixture) -> Counter[str]:
    hits = Counter[str]()
    for seed in seeds:
        print("seed", seed)
        with ExitStack() as stack, History(seed, log, stack) as history:
            history.run(history.play(OPENINGS[seed % len(OPENINGS)]))
        hits += history.hits
    print(hits)
    return hits


@pytest.mark.parametrize("seed", [0, *long_cases(*range(1, 10))])
def test_a_history_changes_no_value_silently(seed: int, caplog: pytest.LogCaptureFixture) -> None:
    play(range(seed, seed + 1), caplog)


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", nightly(*map(int, os.environ.get("HISTORY_SEEDS", "81000 81100").split())))
def test_many_histories_reach_each_verdict(first: int, caplog: pytest.LogCaptureFixture) -> None:
    assert play(range(first, first + 100), caplog).keys() == {
        "accepted", "lacks the stored name", "again, so that", "has no default there", "withdrawn release",
        "stored data refuse", "warnings", "drops", "restores", "same types", "refused again", "refused defaults",
        "was dropped", "update refused", "update_by_name refused", "update_by_dict refused",
    }  # fmt: skip
