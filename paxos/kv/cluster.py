"""Serves clients of Redis Cluster: answers ``CLUSTER``.

Such a client asks one node which nodes have which slots, and sends each command to the node of its key. Here every node
serves all keys. So each node says that it has all slots itself, and names the other nodes as its replicas. A client that
loses its node continues at one of these replicas.

Each node writes its own address to the state machine that has the keys, where the other nodes read it;
see :func:`offer_address`.
"""

from binascii import crc_hqx
from typing import TYPE_CHECKING, Final, cast

from paxos.config import address_text, parse_address
from paxos.kv import values as v
from paxos.kv.client_state import Service
from paxos.kv.resp_replies import Map, Reply

if TYPE_CHECKING:
    from paxos import Group

ALL_SLOTS: Final = (0, 16383)


def slot_of(key: bytes) -> int:
    """Answers ``CLUSTER KEYSLOT``. If the key has a hash tag, as in ``{user1}:name``, only the tag is hashed."""
    start = key.find(b"{") + 1
    if start and (end := key.find(b"}", start)) > start:
        key = key[start:end]
    return crc_hqx(key, 0) % 16384


async def offer_address(group: Group, host: str, port: int) -> None:
    """Tells all nodes the address at which this node serves clients. Raises the errors of a proposal."""
    address = address_text(host, port).encode()
    own = (await group.status()).node_id
    known = cast("Map", await group.read(v.encode_bare(v.OP_ADDRESS)))
    if (own, address) not in known.pairs:
        await group.propose(v.encode_address(own, address))


async def _serving(server: Service) -> list[tuple[int, str, int]]:
    """Returns id, host and port of each node that serves clients. This node comes first. Nodes without a connection to
    this one are missing."""
    status = await server.node.status()
    found = await server.batcher.group.read_many([v.encode_bare(v.OP_ADDRESS)], consistency="stale")
    known = {node: parse_address(address.decode()) for node, address in found[0].pairs}
    others = [(node, *known[node]) for node, connected in sorted(status.peers.items()) if connected and node in known]
    own = known.get(status.node_id, ("", server.address[1]))  # empty host: clients keep their current host
    return [(status.node_id, *own), *others]


def _id(node: int) -> bytes:
    return b"%040x" % node  # the ids of Redis Cluster have 40 digits


async def my_id(server: Service) -> Reply:
    """Answers ``CLUSTER MYID``."""
    return _id((await server.node.status()).node_id)


async def slots(server: Service) -> Reply:
    """Answers ``CLUSTER SLOTS``."""
    found: list[Reply] = [[host.encode(), port, _id(node)] for node, host, port in await _serving(server)]
    return [[*ALL_SLOTS, *found]]


async def shards(server: Service) -> Reply:
    """Answers ``CLUSTER SHARDS``."""
    found: list[Reply] = [
        Map(
            [
                (b"id", _id(node)), (b"port", port), (b"ip", host.encode()), (b"endpoint", host.encode()),
                (b"role", b"replica" if index else b"master"), (b"replication-offset", 0), (b"health", b"online"),
            ]
        )
        for index, (node, host, port) in enumerate(await _serving(server))
    ]  # fmt: skip
    return [Map([(b"slots", [*ALL_SLOTS]), (b"nodes", found)])]


async def nodes(server: Service) -> Reply:
    """Answers ``CLUSTER NODES``."""
    (own, host, port), *others = await _serving(server)
    text = b"%b %b:%d@%d myself,master - 0 0 1 connected %d-%d\n" % (_id(own), host.encode(), port, port, *ALL_SLOTS)
    for node, host, port in others:
        text += b"%b %b:%d@%d slave %b 0 0 1 connected\n" % (_id(node), host.encode(), port, port, _id(own))
    return text


async def info(server: Service) -> Reply:
    """Answers ``CLUSTER INFO``."""
    works = (await server.batcher.group.status()).leader_id
    fields = {
        "cluster_state": "ok" if works else "fail", "cluster_slots_assigned": 16384, "cluster_slots_ok": 16384,
        "cluster_slots_pfail": 0, "cluster_slots_fail": 0, "cluster_known_nodes": len(await _serving(server)),
        "cluster_size": 1, "cluster_current_epoch": 1, "cluster_my_epoch": 1,
    }  # fmt: skip
    return "".join([f"{name}:{value}\r\n" for name, value in fields.items()]).encode()
