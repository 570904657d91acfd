"""A part of the workload ``service``: a tenant whose class gets other arguments on some nodes, and after restarts (rule 38).

The first write set has the fee of its leader. All answers must show this fee, whichever node leads later.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from paxos.api.node import Node
from paxos.errors import OutcomeUnknown, Refused, UnknownGroup
from paxos.testing.cluster import Violation
from paxos.testing.simcluster import SimCluster
from paxos.typed.commands import command
from paxos.typed.replicated import Replicated

__all__ = ["TILL", "TenantWithSettings", "till_of"]

#: The kind of the tenant, and the name of its group.
TILL: Final = "till"
#: The group must serve within this many simulated seconds after the last fault.
SERVED_WITHIN_SECONDS: Final = 90


class Till(Replicated):
    fee: int

    def __init__(self, fee: int) -> None:
        self.fee = fee

    @command
    def charge(self) -> int:
        return self.fee


def till_of(fees: dict[int, int], node: int) -> Till:
    return Till(fees[node])


class TenantWithSettings:
    """Calls a till during the faults. It changes ``fees``, the table of :func:`till_of`."""

    def __init__(self, sim: SimCluster, fees: dict[int, int], hits: Counter[str]) -> None:
        self._sim, self._fees, self._hits = sim, fees, hits
        self._dice = random.Random(f"settings {sim.seed}")
        self._charged: set[int] = set()

    async def run(self) -> None:
        """Works in a third of the runs, and drops the group at the end."""
        sim, dice = self._sim, self._dice
        if dice.random() >= 1 / 3:
            return
        made = False
        while sim.now < sim.seconds:
            self._fees.update({node: dice.choice([0, 0, 2, 5]) for node in self._fees})
            with suppress(Refused, OutcomeUnknown):
                made = made or bool(await self._any_node().create_group(TILL, kind=TILL, timeout=1))
                await self._charge()
            await asyncio.sleep(dice.expovariate(20 / sim.seconds))
        if made:
            await self._surely(self._charge)
            self._hits["tills with other arguments"] += 1
        await self._surely(self._drop)

    def _any_node(self) -> Node:
        return self._sim.node(self._dice.choice(list(self._fees)))

    async def _charge(self) -> None:
        self._charged.add(await self._any_node().group(TILL).execute(Till.charge(), timeout=2))
        if len(self._charged) > 1:
            raise Violation(f"the arguments of a node have changed the fee of the till: {sorted(self._charged)}")

    async def _drop(self) -> None:
        node = self._any_node()
        await node.read_many(())
        with suppress(UnknownGroup):  # an earlier attempt has dropped it
            await node.drop_group(TILL, timeout=2)

    async def _surely(self, call: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                return await call()
            except (Refused, OutcomeUnknown) as error:
                if self._sim.now > self._sim.seconds + SERVED_WITHIN_SECONDS:
                    raise Violation(
                        f"the till still fails {SERVED_WITHIN_SECONDS} s after the last fault: {error!r}"
                    ) from error
            await asyncio.sleep(0.3)
