"""The port of ``paxos run`` for Redis clients."""

import asyncio
import contextlib
import itertools
import logging
from typing import Final

import paxos
from paxos.cli.run_process import WATCH_EVERY_SECONDS, raise_file_limit
from paxos.cli.run_settings import REDIS, RedisSettings, RunSettings
from paxos.cli.run_systemd import notify_started
from paxos.config import DEFAULTS, own_name_known, parse_address, reachable_from
from paxos.group.tasks.background import in_thread
from paxos.kv import KvServer
from paxos.kv.access import RedisGate
from paxos.kv.cluster import offer_address
from paxos.kv.memory import lower_memory_limit
from paxos.kv.server import MAX_CLIENTS
from paxos.listening import listen
from paxos.remote.server.budgets import Share, connections_for

logger = logging.getLogger("paxos")

#: File descriptors reserved for the node: a fixed number for its log, its checkpoints and this program, plus some for each peer.
_OWN_FILES: Final = 40
_FILES_PER_NODE: Final = 2
#: Warn if the open-file limit allows fewer clients than this.
FEW_CLIENTS: Final = 3000
#: The length of leases in seconds, unless ``redis.lease`` gives one.
_LEASE_SECONDS: Final = 0.25


def client_limit(nodes: int) -> int:
    """Returns how many clients may connect to a node of a cluster with ``nodes`` nodes.

    Each client needs a descriptor, and the system limits their number. So this function first raises the limit of this
    process as far as possible. Raises ConfigError if the limit leaves no descriptor for a client.
    """
    own = _OWN_FILES + _FILES_PER_NODE * nodes
    soft = raise_file_limit()
    clients = connections_for(soft).available(Share(operator=True))
    if clients >= MAX_CLIENTS:
        return MAX_CLIENTS
    way_out = "To raise the limit, use LimitNOFILE= of systemd, or ulimit -n"
    if soft <= own:
        raise paxos.ConfigError(f"this process may open only {soft} files, but a node needs {own + 1}. {way_out}")
    clients = min(clients, soft - own)
    logger.log(
        logging.WARNING if clients < FEW_CLIENTS else logging.INFO,
        "at most %d clients can connect at the same time, because this process may open only %d files. %s",
        clients, soft, way_out,
    )  # fmt: skip
    return clients


class RedisPort:
    """A socket that listens for Redis clients. Raises ConfigError if the address or its protection is not usable."""

    def __init__(self, settings: RunSettings, redis: RedisSettings) -> None:
        self._settings = settings
        self._redis = redis
        self._max_clients = client_limit(len(settings.cluster))
        self.socket = listen(parse_address(redis.bind), "redis.bind")
        try:
            RedisGate(redis, paxos.Options(**settings.options)).protect(self.socket)
        except paxos.ConfigError:
            self.socket.close()
            raise

    async def start(self, node: paxos.Node) -> None:
        """Begins to serve. Until the Redis group exists, commands with keys get the error ``UNAVAILABLE``."""
        settings = self._settings
        if settings.options.get("metrics") and not (settings.state_machine or settings.kinds or settings.databases):
            from paxos.remote.metrics.health import require_group  # lazy: only metrics need prometheus_client

            require_group(node, REDIS)
        self._server = KvServer(
            node,
            group=lambda: _group_of_keys(node),
            timeout=self._redis.timeout,
            max_value=settings.options.get("max_value", DEFAULTS.max_value),
            max_clients=self._max_clients,
            reads=self._redis.reads,
            access=self._redis,
        )
        await self._server.start(sock=self.socket.dup())  # a duplicate, because the socket outlives this server

    async def close(self) -> None:
        """Stops listening, and ends all connections."""
        self.socket.close()
        await self._server.close()

    async def look_after(self, node: paxos.Node) -> None:
        """Maintains the group that holds the keys. If the group is dropped and re-created, switches to the new group."""
        while True:
            async for _ in node.admin.group_changes():  # wait until the Redis group exists
                with contextlib.suppress(paxos.UnknownGroup):
                    group = self._server.batcher.group
                    break
            else:
                return  # the node is closed
            await self._publish_settings(group)
            await self._server.close()  # disconnect the clients: their WATCHes are not valid in a re-created group
            await self.start(node)

    async def _publish_settings(self, group: paxos.Group) -> None:
        """Publishes this node's memory limit, address and lease length to the Redis group. Returns when the group is dropped."""
        host, port = parse_address(self._redis.bind)
        if reachable_from(host) == "nowhere":  # a wildcard address: advertise this node's host from cluster= instead
            host, _ = parse_address(self._settings.cluster[self._settings.node_id])
        lease = (self._redis.lease or _LEASE_SECONDS) if self._redis.reads == "lease" else 0.0
        while True:
            try:
                await group.wait_ready()
                await lower_memory_limit(group)
                await offer_address(group, host, port)
                await _set_lease(group, lease)
            except paxos.UnknownGroup:
                return
            except paxos.PaxosError as error:  # retry: the group may yet elect a leader, or move back to this node
                logger.debug("the group of the keys is not ready: %s", error)
            await asyncio.sleep(WATCH_EVERY_SECONDS)


def _group_of_keys(node: paxos.Node) -> paxos.Group:
    """Returns the Redis group, or raises UnknownGroup. Checks the kind, as Redis commands could halt a group of another kind."""
    if not any(info.name == info.kind == REDIS and not info.dropping for info in node.groups().result()):
        raise paxos.UnknownGroup(f"this node knows no group {REDIS!r} of the kind {REDIS!r} yet: see its log")
    return node.group(REDIS)


async def open_port(settings: RunSettings, redis: RedisSettings) -> RedisPort:
    """Listens as soon as the name in ``redis.bind`` resolves."""
    for waited in itertools.count():
        if await in_thread(own_name_known, settings.node_id, settings.cluster, redis.bind, waited):
            break
        notify_started()
        await asyncio.sleep(1)
    return RedisPort(settings, redis)


async def _set_lease(node: paxos.Group, seconds: float) -> None:
    """Whenever this node becomes the leader, sets the lease length to ``seconds``, unless it already has this value.

    So the current leader's settings win, and replace any lease length that was configured earlier.
    """
    own = (await node.status()).node_id
    async for leader in node.leaders():
        if leader is None or leader.node_id != own:
            continue
        while await node.leader() == leader and (old := (await node.status()).lease) != seconds:
            try:
                await node.admin.set_lease(seconds)
            except paxos.PaxosError as error:
                logger.warning("the length of leases was not set: %s", error)
                await asyncio.sleep(WATCH_EVERY_SECONDS)
            else:
                logger.info("leases last %g s now, as the settings of this leader say (before: %g s)", seconds, old)
                break
