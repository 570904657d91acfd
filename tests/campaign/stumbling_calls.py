"""A part of the workload ``service``: a tenant whose calls raise an undeclared exception on some nodes, or on all (rule 64).

Each answer shows the outcomes of all calls so far. So the judge finds each acknowledged outcome that changes later.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from paxos.errors import CommandFailed, Diverged, OutcomeUnknown, PaxosError, Refused, UnknownGroup
from paxos.machine.codec.classes import Transient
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


class Diary(Replicated):
    """Has a sign for each call: "+" if it has succeeded, "-" if it fails everywhere, and "?" if it fails on odd nodes."""

    signs: str = ""
    odd: Transient[bool] = False

    def __init__(self, odd: bool = False) -> None:
        self.odd = odd

    @command
    def write(self, sign: str) -> str:
        self.signs += "+" if sign == "?" and not self.odd else sign
        if self.signs[-1] != "+":
            raise Stumble(self.signs)
        return self.signs

    @query
    def show(self) -> str:
        return self.signs


class ThreadDiary(Diary):
    own_thread = True


def diary_of(seed: int, odd: set[int], node: int) -> Diary:
    return (Diary if seed % 3 else ThreadDiary)(node in odd)


class StumblingTenant:
    """Calls a diary during the faults. It fills ``odd``, the set of :func:`diary_of`. ``now()`` reads the real time."""

    def __init__(self, sim: SimCluster, odd: set[int], now: Callable[[], float], hits: Counter[str]) -> None:
        self._sim, self._odd, self._now, self._hits = sim, odd, now, hits
        self._dice = random.Random(f"stumbling {sim.seed}")
        self._nodes = [replica.id for replica in sim.cluster.replicas]
        self._seen: dict[int, dict[str, float]] = {}  # by place: the time of the first answer with each sign
        self._acknowledged: dict[int, float] = {}  # by place: the beginning of the call that has succeeded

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
            self._saw(signs := await self._surely(lambda node: node.group(DIARY).execute(Diary.write("+"), timeout=5)))
            if len(signs) < len(self._seen):
                raise Violation(f"the diary has {len(signs)} entries, but an answer has shown {len(self._seen)}")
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
        try:
            if len(what) > 1:
                self._saw(await group.read(Diary.show(), consistency=what, timeout=1))
                return
            key = self._dice.choice([None, self._dice.randbytes(8).hex()])
            self._saw(signs := await group.execute(Diary.write(what), key=key, timeout=self._dice.choice([0.1, 5])))
            self._acknowledged[len(signs) - 1] = begun
            self._hits["calls that fail on other nodes"] += what == "?" and bool(self._odd)
        except CommandFailed as error:
            self._saw(str(error.__cause__))
            self._hits["failed calls"] += 1
        except (Refused, OutcomeUnknown):
            self._hits["unknown"] += 1

    def _saw(self, signs: str) -> None:
        now = self._now()
        for place, sign in enumerate(signs):
            self._seen.setdefault(place, {}).setdefault(sign, now)

    def _judge(self, minority: bool) -> None:
        overruled = False  # from then on, the answers of the node that has succeeded do not count
        for place, seen in self._seen.items():
            if "-" in seen and len(seen) > 1:
                raise Violation(f"entry {place} of the diary has changed: {seen}")
            if "?" in seen and minority:
                raise Violation(f"an answer shows entry {place} of the diary as failed, but only one node has raised")
            if "?" in seen and not overruled:
                overruled = True
                self._hits["nodes overruled"] += 1
                if place in self._acknowledged and seen["?"] < self._acknowledged[place] + SILENT_SECONDS:
                    raise Violation(
                        f"entry {place} of the diary was acknowledged, and was soon shown as failed: {seen}"
                    )
