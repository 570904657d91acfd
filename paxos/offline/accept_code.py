"""Lets newer code apply the values that a stopped node still has to replay. This is the one exception to rule 38."""

from __future__ import annotations

import os

from msgspec.structs import replace

from paxos.errors import ConfigError
from paxos.offline.stopped_node import StoppedNode
from paxos.system.schemas import GUIDE, Accepted, Schemas


def accept_code(directory: str | os.PathLike[str]) -> dict[str, Accepted]:
    """Notes the operator's leave in a data directory, and returns it by kind.

    :raises ConfigError: the node has no typed state, or it has other members and its code has stopped no group.
    :raises StorageError: the node runs.
    """
    with StoppedNode(directory) as node:
        system, files = node.system(), node.checkpoint_files()
        if files is None or not system.signature or not (schemas := Schemas.read(files, system.signature)).bound:
            raise ConfigError(
                f"{node.path} names no code of a paxos.Replicated. Start the node: its error names the way out"
            )
        alone, accepted = len(system.members) == 1, {}
        for kind in schemas.bound:
            if (stop := schemas.stopped.get(kind)) is not None or alone:
                accepted[kind] = Accepted(schemas.newest(kind) if stop is None else stop.version, stop, alone)
        if not accepted:
            raise ConfigError(
                "this cluster has several nodes, and its code has stopped no group here. So the old code can still apply its "
                f"values: start it, or add a copy of it with `paxos freeze MODULE:CLASS --from OLD_CHECKOUT`; see {GUIDE}"
            )
        replace(schemas, accepted=schemas.accepted | accepted).write(files, system.signature)
        return accepted
