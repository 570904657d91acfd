"""A part of the workload ``service``: a group comes back under a new name, during the faults (rule 73)."""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from paxos import Client, NotAvailable, PaxosError, UnknownGroup
from paxos.offline.backups.backup_reader import _Copy
from paxos.offline.backups.restore_group import GroupRestore
from paxos.offline.replay import GroupSource
from paxos.offline.stopped_node import silent
from paxos.remote.client.admin_calls import ask
from paxos.remote.client.handles import TargetGroup
from paxos.remote.rpc.rpcs import RPCS
from paxos.testing import SimCluster
from paxos.testing.cluster import Violation
from simulation.ledgers import AnyLedger

if TYPE_CHECKING:
    from simulation.service import ServiceCluster

NAME: Final = "back"


async def call(client: Client, rpc: str, seconds: float, /, **arguments: object) -> Any:
    done = client._link.loop.create_future()
    ask(client._link, done, TargetGroup(), rpc, seconds, RPCS[rpc].encode(arguments))
    return await done


@contextmanager
def newest_checkpoint(sim: SimCluster, node: int, name: str) -> Iterator[GroupSource]:
    """Yields a copy of the newest checkpoint of a group."""
    sim.node(node)  # raises NotAvailable if the node is down
    groups = sim.cluster.replicas[node - 1].groups
    group = groups.get(name) if name else groups.first
    if (manifest := group.checkpoints.retention.newest) is None:
        raise NotAvailable("there is no checkpoint")
    places = [(at, piece) for at, entry in enumerate(manifest.entries) for piece in range(len(entry.pieces))]
    with ExitStack() as stack:
        source = _Copy(name, silent, stack)
        source.take(manifest, [(*place, group.checkpoints.store.piece(manifest, *place)) for place in places])
        source.row, source.classes = groups.table.find(name), groups.first.agreed.versions.classes
        source.first = source.end = manifest.instance
        yield source


async def bring_back(
    sim: ServiceCluster,
    dice: random.Random,
    groups: Sequence[str],
    repeat: Callable[[str, Callable[[], Awaitable[Any]]], Awaitable[Any]],
    hits: Counter[str],
) -> None:
    """Restores some of the ``groups``, checks them, and drops them again."""

    async def drop() -> None:
        with suppress(UnknownGroup):
            await sim.node(dice.choice(list(sim.code))).drop_group(NAME, force=True, timeout=1)

    while sim.now + (pause := dice.expovariate(8 / sim.seconds)) < sim.seconds:
        await asyncio.sleep(pause)
        try:
            await _restore(sim, dice.choice(list(sim.code)), dice.choice(groups), hits)
        except (PaxosError, OSError) as error:
            hits[f"bringing back ended with {type(error).__name__}"] += 1
        await repeat("the drop of the restored group", drop)


async def _restore(sim: ServiceCluster, node: int, name: str, hits: Counter[str]) -> None:
    old = sim.ledger(sim.node(node), name)
    await asyncio.wait_for(old.admin.checkpoint(), 2)  # this one may have been in progress already
    least = await old.read(AnyLedger.length(), timeout=1)
    await asyncio.wait_for(old.admin.checkpoint(), 2)
    with newest_checkpoint(sim, node, name) as source:
        history, _ = await old.read(AnyLedger.state(), timeout=1)
        async with await sim.connect(node, timeout=1) as client:
            factory = sim._kinds[node][source.kind] if name else sim._factories[node]
            assert factory is not None
            made = await GroupRestore(partial(call, client), source, NAME).run(factory, timeout=5)
    hits["groups brought back"] += 1
    hits["first groups brought back"] += not name
    state = None
    for each in sim.nodes:
        with suppress(PaxosError):
            new = sim.ledger(each, NAME)
            (entries, _), epoch = await new.read_many((AnyLedger.state(), AnyLedger.epoch()), timeout=1)
            state = entries if state is None else state
            if entries != state or entries != history[: max(len(entries), least)] or epoch != made.epoch:
                raise Violation(f"{name!r} has {history}, and came back as {made} with {entries} and the epoch {epoch}")
            hits["reads of groups brought back"] += 1
