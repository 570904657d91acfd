"""``paxos serve``: runs a node of the key-value service in this process."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import resource
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import click

import paxos
from paxos import Access
from paxos.cli.params import parsed
from paxos.cli.running import (
    WATCH_PERIOD,
    NodeArguments,
    Say,
    gather_options,
    keep_running,
    node_options,
    opened,
    raise_file_limit,
    run,
    until,
)
from paxos.config import DEFAULTS, address_text, own_name_known, parse_address, reachable_from
from paxos.kv import KvServer, KvStateMachine, offer_memory
from paxos.kv.access import RedisGate
from paxos.kv.cluster import offer_address
from paxos.kv.groups import KIND, key_groups, number_of_groups, wait_for_leaders
from paxos.kv.server import MAX_CLIENTS
from paxos.server.listener import listen

logger = logging.getLogger("paxos")

#: Number of descriptors that a node needs itself: for its log, its checkpoints and this program, and for each other
#: node.
_OWN_FILES: Final = 40
_FILES_PER_NODE: Final = 2
#: Seconds that a node waits for the leaders of all groups before it serves clients.
_LEADERS_WITHIN: Final = 5.0


@dataclass(frozen=True)
class ServeOptions(NodeArguments):
    """The options of ``paxos serve``."""

    resp: tuple[str, int]
    timeout: float
    groups: int
    """The number of groups that have the keys. The log of an existing cluster has its own number, which counts."""
    reads: paxos.Consistency
    lease: float | None
    access: Access = field(default_factory=Access)


def same_port(options: ServeOptions) -> bool:
    """Returns whether clients and other nodes would connect to the same address."""
    host, port = parse_address(options.bind or options.cluster[options.node_id])
    other, resp = options.resp
    return port == resp and (host == other or "nowhere" in (reachable_from(host), reachable_from(other)))


def client_limit(nodes: int) -> int:
    """Returns how many clients may connect to a node of a cluster with ``nodes`` nodes.

    Each client needs a descriptor, and the system limits their number. So this function first raises the limit of this
    process as far as possible. Raises ConfigError if the limit leaves no descriptor for a client.
    """
    own = _OWN_FILES + _FILES_PER_NODE * nodes
    soft = raise_file_limit(MAX_CLIENTS + own)
    if soft == resource.RLIM_INFINITY or soft >= MAX_CLIENTS + own:
        return MAX_CLIENTS
    way_out = "To raise the limit, use LimitNOFILE= of systemd, or ulimit -n"
    if soft <= own:
        raise paxos.ConfigError(f"this process may open only {soft} files, but a node needs {own + 1}. {way_out}")
    logger.warning(
        "at most %d clients can connect at the same time, because this process may open only %d files. %s",
        soft - own, soft, way_out,
    )  # fmt: skip
    return soft - own


async def serve(options: ServeOptions, say: Say, stop: asyncio.Event) -> None:
    """Runs a node until ``stop`` is set. Raises an error if the node cannot start."""
    max_clients = client_limit(len(options.cluster))
    while not stop.is_set():
        options = await _run(options, say, stop, max_clients)


async def _run(options: ServeOptions, say: Say, stop: asyncio.Event, max_clients: int) -> ServeOptions:
    """Runs a node until ``stop`` is set, or until the node must be opened again. Returns the options for that."""
    again = asyncio.Event()

    def on_groups(count: int) -> None:
        nonlocal options
        _warn_of_groups(options.groups, count)
        options = replace(options, groups=count)
        again.set()

    host, port = options.resp
    waited = 0
    while not await asyncio.to_thread(
        own_name_known, options.node_id, options.cluster, address_text(host, port), waited
    ):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), 1)
            return options
        waited += 1
    # Listen first. If the port is in use, the error must come before any change in the data directory.
    sock = listen(options.resp, "--resp")
    try:
        RedisGate(options.access).protect(sock)
        async with opened(
            options, say, stop, again, state_machine=KvStateMachine, kinds={KIND: KvStateMachine}
        ) as node:
            ends = (stop, again)
            if node is not None and (groups := await until(ends, _groups(node, options.groups))) is not None:
                await _serve(node, groups, options, say, sock, ends, max_clients, on_groups)
    finally:
        sock.close()
    return options


async def _groups(node: paxos.Node, wanted: int) -> Sequence[paxos.Group]:
    """Returns the groups that have the keys, as soon as they serve. If the node itself has them, returns at once."""
    if wanted == 1 and await number_of_groups(node) == 1:
        return [node]
    groups = await key_groups(node, wanted)
    if len(groups) != wanted:
        _warn_of_groups(wanted, len(groups))
    await wait_for_leaders(groups, _LEADERS_WITHIN)
    return groups


def _warn_of_groups(wanted: int, count: int) -> None:
    logger.warning(
        "--groups %d has no effect: the keys of this cluster are in %d group%s since it was formed. "
        "docs/how-to/groups.md shows how to move them", wanted, count, "" if count == 1 else "s",
    )  # fmt: skip


async def _serve(
    node: paxos.Node,
    groups: Sequence[paxos.Group],
    options: ServeOptions,
    say: Say,
    sock: socket.socket,
    ends: tuple[asyncio.Event, ...],
    max_clients: int,
    on_groups: Callable[[int], None],
) -> None:
    """Serves clients until one of the events in ``ends`` is set.

    Calls ``on_groups`` if the cluster has its keys in several groups, and ``--groups`` does not say so.
    """
    max_value = options.options.get("max_value", DEFAULTS.max_value)
    server = KvServer(
        node,
        timeout=options.timeout,
        max_value=max_value,
        max_clients=max_clients,
        reads=options.reads,
        groups=groups,
        access=options.access,
    )
    await server.start(sock=sock)

    async def offer() -> None:
        await offer_memory(node, groups=groups)
        if len(groups) == 1 and (count := await number_of_groups(node)) > 1:
            on_groups(count)

    try:
        host, port = options.resp
        shown = f"-h {host} " if host not in ("127.0.0.1", "0.0.0.0", "localhost") else ""
        shown += "--tls --cacert FILE " if options.access.tls else ""
        say(
            f"paxos: node {options.node_id} is ready for Redis clients on {host}:{port} (redis-cli {shown}-p {port}), "
            f"log writes: {(await node.status()).log_mode}, data: {options.data}"
        )
        if reachable_from(host) == "nowhere":  # clients use the name that the other nodes use
            host, _ = parse_address(options.cluster[options.node_id])
        lease = (options.lease or 0.25) if options.reads == "lease" else 0.0
        beside = [offer(), *(_set_lease(group, lease) for group in groups)]
        if server.spread:
            beside.append(offer_address(node, host, port))
        await keep_running(node, options, ends, *beside)
    finally:
        await server.close()


async def _set_lease(node: paxos.Group, seconds: float) -> None:
    """Whenever this node becomes the leader, sets the length of leases to ``seconds``, unless it already has this
    value.

    So the options of the leader decide, and no lease of earlier options remains.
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
                await asyncio.sleep(WATCH_PERIOD)
            else:
                logger.info(
                    "leases last %g s now, as --reads and --lease of this leader say (before: %g s)", seconds, old
                )
                break


@click.command(
    "serve",
    epilog="""\b
Example, on each of three machines with its own --id:
  paxos serve --id 1 --cluster 1=10.0.0.1:7101,2=10.0.0.2:7101,3=10.0.0.3:7101 --data /var/lib/paxos \\
    --secret /etc/paxos/secret --resp 0.0.0.0:6379 --resp-password-file /etc/paxos/password
  redis-cli -h 10.0.0.1 --askpass set greeting hello
""",
)
@node_options
@click.option("--resp", metavar="HOST:PORT", callback=parsed(parse_address), required=True,
              help="Address to listen on for Redis clients. If other machines may reach it, clients need a password or "
              "a certificate. See docs/how-to/redis-security.md.")  # fmt: skip
@click.option("--resp-password-file", type=click.Path(dir_okay=False, path_type=Path),
              help="File with one password for all Redis clients. It gives all rights.")  # fmt: skip
@click.option("--resp-acl-file", type=click.Path(dir_okay=False, path_type=Path),
              help="File with users, their passwords and their rights, like the aclfile of Redis.")  # fmt: skip
@click.option("--resp-tls", metavar="DIR", type=click.Path(file_okay=False, path_type=Path),
              help="Require TLS from Redis clients. DIR has tls.crt and tls.key. The node loads them again when they "
              "change.")  # fmt: skip
@click.option("--resp-client-ca", type=click.Path(dir_okay=False, path_type=Path),
              help="With --resp-tls: Redis clients need a certificate from an authority in this file.")  # fmt: skip
@click.option("--timeout", type=click.FloatRange(0.001, 600), default=5.0, show_default=True,
              help="Seconds until a command that is not finished gets an error.")  # fmt: skip
@click.option("--groups", type=click.IntRange(1, 1024), default=1, show_default=True, metavar="N",
              help="Spread the keys of a new cluster over N groups. Each has its own leader, so large values delay fewer "
              "keys. Commands and transactions with several keys then need keys with the same {tag}. An existing cluster "
              "keeps its number.")  # fmt: skip
@click.option(
    "--reads",
    type=click.Choice(["linearizable", "lease", "stale"]),
    default="linearizable",
    show_default=True,
    help="Consistency of commands that only read. linearizable: they see all acknowledged writes, and cost a round of "
    "messages. lease: the same, but the leader needs no messages. The clocks of the nodes must run equally fast. "
    "stale: they see the data of this node, which may be old.",
)
@click.option("--lease", type=click.FloatRange(min=0.1, max=60), metavar="SECONDS",
              help="Length of leases, for --reads lease. The options of the leader apply to the whole cluster. After a "
              "leader has died, the other nodes must wait for the end of its lease.  [default: 0.25]")  # fmt: skip
def command(**given: Any) -> None:
    """Run one node of the key-value service until SIGTERM or Ctrl-C.

    Redis clients can use any node. A write is acknowledged after it is on the disks of a majority.
    """
    files = {name: given.pop(f"resp_{name}") for name in ("password_file", "acl_file", "tls", "client_ca")}
    gather_options(given)
    options = ServeOptions(**given, access=Access(**files))
    if same_port(options):
        raise click.BadParameter("it is also the address for other nodes: give another port", param_hint="--resp")
    if options.lease is not None and options.reads != "lease":
        raise click.BadParameter("it needs --reads lease", param_hint="--lease")
    run(options, functools.partial(serve, options))
