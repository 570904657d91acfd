"""Lets newer code apply the values that a stopped node still has to replay. This is the one exception to rule 38."""

from __future__ import annotations

import os

from msgspec.structs import replace

from paxos.errors import ConfigError, kind_title
from paxos.group.checkpoints.checkpoint import CheckpointStore
from paxos.group.system.deploy.schemas import GUIDE, AcceptedCode, Schemas, StoppedVersion
from paxos.native.log._python_files import Files
from paxos.offline.stopped_node import StoppedNode


def accept_code(directory: str | os.PathLike[str]) -> dict[str, AcceptedCode]:
    """Records the operator's permission in a data directory. Returns the accepted code of each kind.

    :raises ConfigError: the node has no typed state, or it has other members and its code has stopped no group. Or
        the state before a failed instance cannot be rebuilt.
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
            noted = schemas.stopped.get(kind, {})
            stops = {id_: stop for id_, stop in noted.items() if _still_holds(stop, kind, node.checkpoint_files(id_))}
            if stops or alone:
                # Keep the earlier stops, because replays need them.
                earlier = schemas.accepted[kind].stops if stops and kind in schemas.accepted else {}
                accepted[kind] = AcceptedCode(schemas.newest(kind), earlier | stops, alone)
        if not accepted:
            raise ConfigError(
                "this cluster has several nodes, and its code has stopped no group here. So the old code can still apply its "
                f"values: start it, or add a copy of it with `paxos freeze MODULE:CLASS --from OLD_CHECKOUT`; see {GUIDE}"
            )
        replace(schemas, accepted=schemas.accepted | accepted).write(files, system.signature)
        return accepted


def _still_holds(stop: StoppedVersion, kind: str, files: Files | None) -> bool:
    """Whether no checkpoint is newer than the stop. Raises ConfigError if the state before the stop cannot be rebuilt."""
    saved = max([each.instance for each in CheckpointStore(files).list()], default=0) if files else 0
    if files and saved < stop.instance and not stop.replayable:
        raise ConfigError(
            f"{kind_title(kind)} has stopped at instance {stop.instance}. This node has neither a checkpoint of the state before "
            "it nor a frozen copy of the old code, so new code could change acknowledged writes. Add the copy to the new code "
            "with `paxos freeze MODULE:CLASS --from OLD_CHECKOUT`, start the node, stop it when the group has failed again, and "
            "repeat this command. If the alarm names a value, you can instead leave it out with `paxos admin skip`"
        )
    return not 0 < stop.instance < saved
