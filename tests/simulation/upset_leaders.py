"""A part of the workloads with typed classes: records that make the write sets of a leader void, and blocked leaders."""

import asyncio
import random
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final
from unittest.mock import patch

from paxos.errors import OutcomeUnknown, Refused
from paxos.group.system.records import Quota
from paxos.group.tasks.completion import NOBODY
from paxos.testing.cluster import SECOND
from paxos.testing.faults import Fault
from paxos.testing.simcluster import SimCluster
from paxos.typed.write_sets.write_set_sender import WriteSetSender

__all__ = ["upset_leaders"]

#: A leader hands over after one second (rule 78).
BLOCKED_SECONDS: Final = 0.05, 0.9, 1.2, 3.0


async def upset_leaders(sim: SimCluster, groups: Sequence[str], hits: Counter[str]) -> None:
    """Works until the faults end. The caller keeps the names in ``groups`` up to date."""
    await asyncio.gather(_change_bases(sim, groups, hits), _overtake_write_sets(sim), _block_leaders(sim, hits))


async def _change_bases(sim: SimCluster, groups: Sequence[str], hits: Counter[str]) -> None:
    """In half of the runs, sets limits that no caller reaches. Each such record changes the base (rule 86)."""
    dice = random.Random(f"bases {sim.seed}")
    rate = dice.choice([0, 0, 1, 10])
    while rate and sim.now + (pause := dice.expovariate(rate)) < sim.seconds:
        await asyncio.sleep(pause)
        with suppress(Refused, OutcomeUnknown):
            node, name = sim.node(dice.choice(sim.cluster.replicas).id), dice.choice(groups)
            admin = (node.group(name) if name else node).admin
            match dice.randrange(3):
                case 0:
                    await admin.set_key_limit(dice.randint(100_000, 200_000), timeout=0.2)
                case 1:
                    await admin.set_quota(dice.choice([0, 1 << 40]), timeout=0.2)
                case 2:
                    await admin.resume(timeout=0.2)
            hits["bases changed"] += 1


async def _overtake_write_sets(sim: SimCluster) -> None:
    """In half of the runs, puts such a record just before some write sets. A random time would rarely hit that moment."""
    dice = random.Random(f"overtaken {sim.seed}")
    share, send = dice.choice([0, 0, 0.05, 0.3]), WriteSetSender.send

    def send_late(sender: WriteSetSender, *arguments: Any) -> None:
        if dice.random() < share:
            with suppress(Refused):
                sender.proposals.submit_record(NOBODY, Quota(0).encode(), 1)
        send(sender, *arguments)

    with patch.object(WriteSetSender, "send", send_late):
        await asyncio.sleep(sim.seconds - sim.now)


async def _block_leaders(sim: SimCluster, hits: Counter[str]) -> None:
    """In a third of the runs with faults, stops the Python code of the leader of any group from time to time."""
    dice = random.Random(f"blocked leaders {sim.seed}")
    if dice.random() >= 1 / 3 or not sim.schedule:
        return
    while sim.now + (pause := dice.expovariate(0.4)) < sim.seconds:
        await asyncio.sleep(pause)
        if (leader := sim.cluster.leader(dice.choice([0, *sim.cluster.rows()]))) is not None:
            sim.faults.play([Fault(0, "pause-python", leader.id, int(dice.choice(BLOCKED_SECONDS) * SECOND))])
            hits["leaders blocked"] += 1
