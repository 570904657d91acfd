"""A part of the workload ``service``: rows that do not fit the code of an upgrade or a rollback (rule 38)."""

from __future__ import annotations

import random
from contextlib import AbstractContextManager, suppress
from typing import TYPE_CHECKING
from unittest.mock import AsyncMock, patch

from campaign import brought_back
from campaign.ledgers import KIND, THREAD_KIND
from campaign.table_ledgers import AnyTableLedger
from paxos.errors import PaxosError, VersionRefused
from paxos.node.cluster.deploy.trials import Trials

if TYPE_CHECKING:
    from campaign.service import ServiceCluster

__all__ = ["Misfits", "is_misfit", "late_rows"]


def is_misfit(error: VersionRefused) -> bool:
    return "does not fit the data" in str(error)


def late_rows() -> AbstractContextManager[object]:
    """Lets each trial before a new version pass, as if the bad rows were written just after it."""
    return patch.object(Trials, "run", AsyncMock(return_value=(0, [])))


class Misfits:
    """Writes such rows into the ledgers with tables, and corrects them. Repeat each method until it succeeds."""

    def __init__(self, sim: ServiceCluster, dice: random.Random) -> None:
        self._sim, self._dice = sim, dice

    async def spoil(self, key: str) -> None:
        """Hits about half of the groups. The key chooses them, and keeps a late attempt from undoing the correction."""
        for name, node in (await self._hosts()).items():
            if name != brought_back.NAME and random.Random(f"{self._sim.seed} {key} {name}").random() < 0.6:
                await self._call(node, name, key)

    async def correct(self) -> None:
        for name, node in (await self._hosts()).items():
            with suppress(*[PaxosError] if name == brought_back.NAME else []):  # its restore may never end
                await self._call(node, name, None)

    async def _call(self, node: int, name: str, key: str | None) -> None:
        call = AnyTableLedger.spoil(key is not None)
        await self._sim.ledger(self._sim.node(node), name).execute(call, key=key, timeout=1)

    async def _hosts(self) -> dict[str, int]:
        """Returns a node for each group with a ledger, also for those that the service no longer uses."""
        node = self._sim.node(id_ := self._dice.choice([*self._sim.code]))
        await node.read_many((), timeout=1)
        groups = [each for each in await node.groups() if each.kind in ("", KIND, THREAD_KIND) and each.voters]
        return {each.name: self._dice.choice(each.voters) for each in groups} | {"": id_}
