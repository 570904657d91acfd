"""``paxos admin drop-data`` for a stopped lone node. It needs no class, and leaves the deletion to the next start (rule 90)."""

from collections.abc import Sequence

from paxos.errors import ConfigError
from paxos.group.system.recorded_schemas import DROPS_FILE, NO_SCHEMAS, RecordedSchemas, read_schemas, write_schemas
from paxos.offline.rehearsal import Rehearsal, replayed
from paxos.offline.replay import StoredGroup
from paxos.offline.stopped_node import StoppedNode
from paxos.status import UnusedData
from paxos.typed.releases.data_drops import Name, by_kind, count_group, summed, used_names


def count_data(node: StoppedNode, *, also_used: bool) -> list[UnusedData]:
    """Like :meth:`paxos.Admin.unused_data`. With ``also_used``, it includes the names of the node's last class."""
    if len(node.system().members) > 1:
        raise ConfigError(f"the cluster of {node.path} has other members. Ask a running one, with --at ADDRESS")
    first, found = StoredGroup(node, alone=True), list[UnusedData]()
    kinds = {"": ""} | {name: kind for name, kind in first.kinds.items() if name in first.held}
    for kind, known in sorted(first.classes.items()):
        used, groups = set() if also_used else used_names(known), dict[int, dict[Name, int]]()
        for name in [name for name in kinds if kinds[name] == kind]:
            source = StoredGroup(node, name, first=first, alone=True) if name else first
            with replayed(source, source.without_code(), 0, None, Rehearsal(name)) as copy:
                list(count_group(copy.stored_states(), used, groups.setdefault(source.id, {})))
        found += summed(first.cluster_token, kind, known, used, groups)
    return found


def order_drops(node: StoppedNode, tickets: Sequence[bytes]) -> None:
    """Adds drops to the node's file. The directory must have been locked since the count."""
    first, files = StoredGroup(node, alone=True), node.folder.files()
    ordered = read_schemas(files, first.cluster_token, DROPS_FILE)
    for kind, of_kind in by_kind(tickets).items():
        drops = [each.drop(first.classes[kind]) for each in of_kind]
        ordered[kind] = RecordedSchemas(drops=(*ordered.get(kind, NO_SCHEMAS).drops, *drops))
    write_schemas(files, first.cluster_token, ordered, DROPS_FILE)
