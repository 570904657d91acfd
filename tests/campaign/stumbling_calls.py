"""A part of the workload ``service``: a tenant whose calls raise an undeclared exception on some nodes, or on all (rule 64).

Each answer shows all calls that have succeeded so far. So the judge finds each acknowledged outcome that changes later.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final
from weakref import WeakSet

from paxos.errors import CommandFailed, Diverged, OutcomeUnknown, PaxosError, Refused, UnknownGroup
from paxos.machine.commands import command, query
from paxos.machine.replicated import Replicated
from paxos.testing.cluster import Violation
from paxos.testing.simcluster import SimCluster

__all__ = ["DIARY", "Stumble", "StumblingTenant", "diary_of"]

#: The kind of the tenant, and the name of its group.
DIARY: Final = "diary"
#: A node that has acknowledged a call may be overruled only after so many seconds. Clocks drift.
SILENT_SECONDS: Final = 2.9
#: The group must serve within this many simulated seconds after the last fault.
SERVED_WITHIN_SECONDS: Final = 90


class Stumble(Exception):
    """An ordinary bug."""


#: The diaries of the odd nodes. An attribute would be a part of the state.
_ODD: Final[WeakSet[Replicated]] = WeakSet()


class Diary(Replicated):
    """Lists the calls that have succeeded. Each is a sign and a number. "-" fails everywhere, and "?" fails on odd nodes."""

    signs: str = ""

    @command
    def write(self, sign: str) -> str:
        before, self.signs = self.signs, f"{self.signs} {sign}"
        if sign[0] == "-" or (sign[0] == "?" and self in _ODD):  # paxos: allow
            raise Stumble(before)
        return self.signs

    @query
    def show(self) -> str:
        return self.signs


class ThreadDiary(Diary):
    own_thread = True


def diary_of(seed: int, odd: set[int], node: int) -> Diary:
    diary = Diary() if seed % 3 else ThreadDiary()
    if node in odd:
        _ODD.add(diary)
    return diary


class StumblingTenant:
    """Calls a diary during the faults. It fills ``odd``, the set of :func:`diary_of`. ``now()`` reads the real time."""

    def __init__(self, sim: SimCluster, odd: set[int], now: Callable[[], float], hits: Counter[str]) -> None:
        self._sim, self._odd, self._now, self._hits = sim, odd, now, hits
        self._dice = random.Random(f"stumbling {sim.seed}")
        self._nodes = [replica.id for replica in sim.cluster.replicas]
        self._seen: dict[int, dict[str, float]] = {}  # by place: the time of the first answer with each sign
        self._numbers = itertools.count()
        self._acknowledged: dict[str, float] = {}  # the beginning of each call that has succeeded
        self._failed: list[str] = []

    async def run(self, changing: bool) -> None:
        """Works in a third of the runs, judges the answers, and drops the group. ``changing``: the members change."""
        sim, dice = self._sim, self._dice
        if dice.random() >= 1 / 3:
            return
        # A node that differs from the others would hold up the changes of the members, until its operator acts.
        if not changing and len(self._nodes) >= 3:
            self._odd.update(dice.sample(self._nodes, dice.choice([0, 1, 1, len(self._nodes) - 1])))
        minority = len(self._odd) <= 1
        self._allow_differences(minority)
        calls, made = [], False
        while sim.now < sim.seconds:
            with suppress(PaxosError):
                node = sim.node(dice.choice(self._nodes))
                made = made or bool(await node.create_group(DIARY, kind=DIARY, timeout=1))
                calls += [asyncio.create_task(self._call(node.group(DIARY))) for _ in range(dice.choice([1, 1, 4]))]
            await asyncio.sleep(dice.expovariate(40 / sim.seconds))
        await asyncio.gather(*calls)
        if made and minority:
            while self._odd:
                sim.faults.reopen(sim.cluster.replicas[self._odd.pop() - 1])
            self._saw(await self._surely(lambda node: node.group(DIARY).execute(Diary.write("+"), timeout=5)))
        self._judge(minority)
        if made:
            await self._surely(self._drop)

    def _allow_differences(self, minority: bool) -> None:
        cluster: Any = self._sim.cluster
        if self._odd:
            cluster.may_raise += (Stumble,) if minority else (Stumble, Diverged)
            cluster.compare = partial(
                lambda compare, machine, *more: isinstance(machine.inner, Diary) or compare(machine, *more),
                cluster.compare,
            )

    @staticmethod
    async def _drop(node: Any) -> None:
        await node.read_many(())
        with suppress(UnknownGroup):  # an earlier attempt has dropped it
            await node.drop_group(DIARY, timeout=2)

    async def _surely(self, call: Callable[[Any], Any]) -> Any:
        while True:
            try:
                return await call(self._sim.node(self._dice.choice(self._nodes)))
            except (Refused, OutcomeUnknown) as error:
                if self._sim.now > self._sim.seconds + SERVED_WITHIN_SECONDS:
                    raise Violation(
                        f"the diary still fails {SERVED_WITHIN_SECONDS} s after the last fault: {error!r}"
                    ) from error
            await asyncio.sleep(0.3)

    async def _call(self, group: Any) -> None:
        (what,), begun = self._dice.choices(["+", "-", "?", "linearizable", "stale"], [6, 6, 1, 2, 4]), self._now()
        sign, known = f"{what}{next(self._numbers)}", 0 if what == "stale" else len(self._seen)
        try:
            if len(what) > 1:
                self._saw(await group.read(Diary.show(), consistency=what, timeout=1), known)
                return
            key = self._dice.choice([None, sign])
            self._saw(await group.execute(Diary.write(sign), key=key, timeout=self._dice.choice([0.1, 5])))
            self._acknowledged[sign] = begun
            self._hits["calls that fail on other nodes"] += what == "?" and bool(self._odd)
        except CommandFailed as error:
            self._saw(str(error.__cause__), known)
            self._failed.append(sign)
            self._hits["failed calls"] += 1
        except (Refused, OutcomeUnknown):
            self._hits["unknown"] += 1

    def _saw(self, signs: str, known: int = 0) -> None:
        """``known``: the number of entries that answers had shown before this call began."""
        now, shown = self._now(), signs.split()
        for place, sign in enumerate(shown + ["missing"] * (known - len(shown))):
            self._seen.setdefault(place, {}).setdefault(sign, now)

    def _judge(self, minority: bool) -> None:
        for sign in self._failed:
            if sign[0] == "+" or (sign[0] == "?" and minority):
                raise Violation(f"the call {sign} of the diary has failed, but at most one node has raised")
        for place, seen in self._seen.items():
            if any(sign[0] == "-" for sign in seen):
                raise Violation(f"entry {place} of the diary comes from a call that has raised: {seen}")
            if len(seen) == 1:
                continue
            doubtful = next((sign for sign in seen if sign[0] == "?"), None)
            if minority or doubtful is None:
                raise Violation(f"entry {place} of the diary has changed: {seen}")
            self._hits["nodes overruled"] += 1
            replaced = min(time for sign, time in seen.items() if sign != doubtful)
            if doubtful in self._acknowledged and replaced < self._acknowledged[doubtful] + SILENT_SECONDS:
                raise Violation(f"entry {place} of the diary was acknowledged, and was soon replaced: {seen}")
            return  # from here on, the answers of the node that has succeeded do not count
