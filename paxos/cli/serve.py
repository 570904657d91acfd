"""``paxos serve``: runs a node of the key-value service in this process."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import resource
import signal
import socket
import sys
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Final, TypeVar

import click

import paxos
from paxos.children import open_standard_streams
from paxos.cli.output import Output
from paxos.cli.params import check_address, node_id, parse_cluster, parse_nodes, parsed, window_option
from paxos.config import DEFAULTS, address_text, own_name_known, parse_address, reachable_from
from paxos.kv import Access, KvServer, KvStateMachine, offer_memory
from paxos.kv.cluster import offer_address
from paxos.kv.groups import KIND, key_groups, number_of_groups, wait_for_masters
from paxos.kv.server import MAX_CLIENTS
from paxos.remote.listener import listen

logger = logging.getLogger("paxos")

T = TypeVar("T")

#: Seconds between two checks of the node.
_WATCH_PERIOD: Final = 1.0
#: Number of descriptors that a node needs itself: for its log, its checkpoints and this program, and for each other
#: node.
_OWN_FILES: Final = 40
_FILES_PER_NODE: Final = 2
#: Seconds without a master before the first warning.
_LONELY: Final = 3.0
#: Seconds that a node waits for the masters of all groups before it serves clients.
_MASTERS_WITHIN: Final = 5.0


@dataclass(frozen=True)
class ServeOptions:
    """The options of ``paxos serve``."""

    node_id: int
    cluster: dict[int, str]
    bind: str | None
    data: Path
    resp: tuple[str, int]
    timeout: float
    groups: int
    """The number of groups that have the keys. The log of an existing cluster has its own number, which counts."""
    reads: paxos.Consistency
    lease: float | None
    when_removed: str
    options: dict[str, Any]
    """The options of the node; see :class:`paxos.Options`."""
    log_level: str
    until_stdin_ends: bool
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
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        soft = MAX_CLIENTS + own if hard == resource.RLIM_INFINITY else hard
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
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


def new_loop() -> asyncio.AbstractEventLoop:
    """Returns an event loop of uvloop if that is installed, because it needs less time for each command."""
    try:
        import uvloop
    except ImportError as error:
        logger.info("this node uses the event loop of asyncio, which is slower than uvloop: %s", error)
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


def run(options: ServeOptions) -> None:
    """Runs a node until it ends. Raises an error if the node cannot start."""
    open_standard_streams()
    output = Output()
    logging.basicConfig(
        level=options.log_level.upper(), format="%(asctime)s %(levelname)s %(name)s: %(message)s", handlers=[output]
    )
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)}
    try:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(serve(options, output.say))
    finally:
        for number, handler in handlers.items():  # a closed loop of uvloop keeps its handlers, which then do nothing
            signal.signal(number, handler)
        output.end()


async def serve(options: ServeOptions, say: Callable[[str], None]) -> None:
    """Runs a node until SIGTERM or SIGINT. Depending on the options, the node also stops after its removal, or when
    stdin ends.

    ``say`` prints a line. Raises an error if the node cannot start.
    """
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    # The system sends SIGHUP when a terminal closes, and some tools send it after they have moved log files.
    loop.add_signal_handler(signal.SIGHUP, logger.info, "SIGHUP has no effect")
    max_clients = client_limit(len(options.cluster))
    if options.until_stdin_ends:
        _watch_stdin(loop, stop)
    while not stop.is_set():
        options = await _run(options, say, stop, max_clients)


async def _run(
    options: ServeOptions, say: Callable[[str], None], stop: asyncio.Event, max_clients: int
) -> ServeOptions:
    """Runs a node until ``stop`` is set, or until the node must be opened again. Returns the options for that."""
    again = asyncio.Event()

    def on_groups(count: int) -> None:
        nonlocal options
        _warn_of_groups(options.groups, count)
        options = replace(options, groups=count)
        again.set()

    def on_alarm(alarm: paxos.Alarm) -> None:
        if alarm.kind == "removed" and options.when_removed == "exit":
            say(f"paxos: node {options.node_id} has been removed from the cluster, and ends")
            stop.set()
        elif alarm.kind in ("place-taken", "value-skipped"):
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
        options.access.protect(sock)
        opening = asyncio.create_task(
            paxos.Node.open(
                options.data,
                node_id=options.node_id,
                cluster=options.cluster,
                bind=options.bind,
                state_machine=KvStateMachine,
                kinds={KIND: KvStateMachine},
                on_alarm=on_alarm,
                **options.options,
            )
        )
        stopping = asyncio.create_task(stop.wait())
        await asyncio.wait((opening, stopping), return_when=asyncio.FIRST_COMPLETED)
        stopping.cancel()
        if not opening.done():  # it may wait for the name of this machine
            opening.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await (await opening).close()
            return options
        node = await opening
        try:
            ends = (stop, again)
            groups = await _until(ends, _groups(node, options.groups))
            if groups is not None:
                await _serve(node, groups, options, say, sock, ends, max_clients, on_groups)
        finally:
            await node.close()
    finally:
        sock.close()
    return options


async def _until(ends: Sequence[asyncio.Event], work: Coroutine[Any, Any, T]) -> T | None:
    """Returns the result of ``work``, or None if one of the events is set earlier."""
    task = asyncio.create_task(work)
    waits = [asyncio.create_task(event.wait()) for event in ends]
    await asyncio.wait([task, *waits], return_when=asyncio.FIRST_COMPLETED)
    for wait in waits:
        wait.cancel()
    if task.done():
        return await task
    task.cancel()
    await asyncio.wait([task])
    return None


async def _groups(node: paxos.Node, wanted: int) -> Sequence[paxos.Group]:
    """Returns the groups that have the keys, as soon as they serve. If the node itself has them, returns at once."""
    if wanted == 1 and await number_of_groups(node) == 1:
        return [node]
    groups = await key_groups(node, wanted)
    if len(groups) != wanted:
        _warn_of_groups(wanted, len(groups))
    await wait_for_masters(groups, _MASTERS_WITHIN)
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
    say: Callable[[str], None],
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

    host, port = options.resp
    if reachable_from(host) == "nowhere":  # clients use the name that the other nodes use
        host, _ = parse_address(options.cluster[options.node_id])
    lease = (options.lease or 0.25) if options.reads == "lease" else 0.0
    tasks = [asyncio.create_task(work) for work in (_watch(node, options), offer())]
    tasks += [asyncio.create_task(_set_lease(group, lease)) for group in groups]
    if server.spread:
        tasks.append(asyncio.create_task(offer_address(node, host, port)))
    try:
        host, port = options.resp
        shown = f"-h {host} " if host not in ("127.0.0.1", "0.0.0.0", "localhost") else ""
        shown += "--tls --cacert FILE " if options.access.certificates else ""
        say(
            f"paxos: node {options.node_id} is ready for Redis clients on {host}:{port} (redis-cli {shown}-p {port}), "
            f"log writes: {(await node.status()).log_mode}, data: {options.data}"
        )
        waits = [asyncio.create_task(event.wait()) for event in ends]
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for wait in waits:
            wait.cancel()
        logger.info("stopping")
    finally:
        for task in tasks:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
        await server.close()


async def _set_lease(node: paxos.Group, seconds: float) -> None:
    """Whenever this node becomes the master, sets the length of leases to ``seconds``, unless it already has this
    value.

    So the options of the master decide, and no lease of earlier options remains.
    """
    own = (await node.status()).node_id
    async for master in node.masters():
        if master is None or master.node_id != own:
            continue
        while await node.master() == master and (old := (await node.status()).lease) != seconds:
            try:
                await node.admin.set_lease(seconds)
            except paxos.PaxosError as error:
                logger.warning("the length of leases was not set: %s", error)
                await asyncio.sleep(_WATCH_PERIOD)
            else:
                logger.info(
                    "leases last %g s now, as --reads and --lease of this master say (before: %g s)", seconds, old
                )
                break


def _watch_stdin(loop: asyncio.AbstractEventLoop, stop: asyncio.Event) -> None:
    """Stops the node when stdin ends, because the parent process has then ended."""
    descriptor = sys.stdin.fileno()

    def readable() -> None:
        if not os.read(descriptor, 4096):
            loop.remove_reader(descriptor)
            stop.set()

    loop.add_reader(descriptor, readable)


async def _watch(node: paxos.Node, options: ServeOptions) -> None:
    """Logs a warning while there is no master. The node itself logs alarms, and each change of the master and of the
    connections."""
    loop = asyncio.get_running_loop()
    since = loop.time()
    patience = _LONELY
    while True:
        status = await node.status()
        if status.master_id:
            since = loop.time()
            patience = _LONELY
        elif loop.time() - since > patience:
            down = [f"{peer} ({options.cluster.get(peer, '?')})" for peer, up in sorted(status.peers.items()) if not up]
            if down:
                text = (
                    "no master, and no connection to node %s. It may not run, its address in --cluster may be wrong, "
                    "or it refuses this node; a message above says so then"
                )
                logger.warning(text, ", ".join(down))
            else:
                logger.warning(
                    "no master, although this node reaches all others. If it has a new address, name this address in "
                    "--cluster of all nodes, or move it: paxos member move %d HOST:PORT", options.node_id,
                )  # fmt: skip
            # The time between two warnings doubles.
            patience = (loop.time() - since) * 2
        await asyncio.sleep(_WATCH_PERIOD)


LEVELS = ["debug", "info", "warning", "error"]

#: The node options that ``--option`` accepts, with their types. Their values are numbers or yes/no. The other node
#: options have their own command-line options.
PLAIN: Final = {
    option.name: type(option.default)
    for option in fields(paxos.Options)
    if isinstance(option.default, bool | int | float) and option.name not in ("window", "insecure")
}
UNITS: Final = {"K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40}
WORDS: Final = {"yes": True, "no": False, "true": True, "false": False}


def parse_option(text: str) -> tuple[str, bool | int | float]:
    """Parses ``NAME=VALUE``, an option of a node. Raises :class:`paxos.ConfigError`."""
    name, equals, value = text.partition("=")
    if not equals or name not in PLAIN:
        raise paxos.ConfigError(f"{text!r} is not NAME=VALUE with one of these names: {', '.join(sorted(PLAIN))}")
    kind = PLAIN[name]
    try:
        if kind is bool:
            return name, WORDS[value.lower()]
        if kind is int and value[-1:].upper() in UNITS:
            return name, int(value[:-1]) * UNITS[value[-1].upper()]
        return name, kind(value)
    except (KeyError, ValueError):
        wanted = {bool: "yes or no", int: "a whole number, as in 4096 or 64M", float: "a number"}[kind]
        raise paxos.ConfigError(f"{name}={value!r}: give {wanted}") from None


def parse_options(values: tuple[str, ...]) -> dict[str, Any]:
    """Parses all values of ``--option``, and checks them together."""
    given: dict[str, Any] = dict(map(parse_option, values))
    paxos.Options(**given)
    return given


@click.command(
    "serve",
    epilog="""\b
Example, on each of three machines with its own --id:
  paxos serve --id 1 --cluster 1=10.0.0.1:7101,2=10.0.0.2:7101,3=10.0.0.3:7101 --data /var/lib/paxos \\
    --secret /etc/paxos/secret --resp 0.0.0.0:6379 --resp-password-file /etc/paxos/password
  redis-cli -h 10.0.0.1 --askpass set greeting hello
""",
)
@click.option("--id", "node_id", type=node_id, required=True, help="Id of this node. It must be in --cluster.")
@click.option("--cluster", metavar="1=HOST:PORT,2=…", callback=parsed(parse_cluster), required=True,
              help="Ids and addresses of all nodes. Names are resolved at each attempt to connect.")  # fmt: skip
@click.option("--bind", metavar="HOST:PORT", callback=parsed(check_address),
              help="Address to listen on for other nodes.  [default: its address in --cluster]")  # fmt: skip
@click.option("--tls", type=click.Path(file_okay=False, path_type=Path),
              help="Folder with the certificates of this node, for TLS between the nodes. `paxos certs` makes it.")  # fmt: skip
@click.option("--secret", type=click.Path(dir_okay=False, path_type=Path),
              help="File with a secret that all nodes share, for TLS without certificates. `paxos certs` makes it.")  # fmt: skip
@click.option("--insecure", is_flag=True,
              help="Talk to nodes without TLS. Anybody who reaches the port for nodes can then act as a member.")  # fmt: skip
@click.option(
    "--data",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    help="Data directory of this node. It is made if it does not exist.",
)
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
@window_option
@click.option("--groups", type=click.IntRange(1, 1024), default=1, show_default=True, metavar="N",
              help="Spread the keys of a new cluster over N groups. Each has its own master, so large values delay fewer "
              "keys. Commands and transactions with several keys then need keys with the same {tag}. An existing cluster "
              "keeps its number.")  # fmt: skip
@click.option(
    "--reads",
    type=click.Choice(["linearizable", "lease", "stale"]),
    default="linearizable",
    show_default=True,
    help="Consistency of commands that only read. linearizable: they see all acknowledged writes, and cost a round of "
    "messages. lease: the same, but the master needs no messages. The clocks of the nodes must run equally fast. "
    "stale: they see the data of this node, which may be old.",
)
@click.option("--lease", type=click.FloatRange(min=0.1, max=60), metavar="SECONDS",
              help="Length of leases, for --reads lease. The options of the master apply to the whole cluster. After a "
              "master has died, the other nodes must wait for the end of its lease.  [default: 0.25]")  # fmt: skip
@click.option("--require-mount", metavar="PATH",
              help="Mount point of the volume that holds --data. The node refuses to start if nothing is mounted there. "
              "Use this option whenever --data is on a volume of its own.")  # fmt: skip
@click.option("--metrics", metavar="HOST:PORT", callback=parsed(check_address),
              help="Address for Prometheus and health checks, such as 127.0.0.1:9464. The pages are /metrics, /healthz and "
              "/readyz. They need no password, and show no keys or values.")  # fmt: skip
@click.option("--when-removed", type=click.Choice(["exit", "idle"]), default="exit", show_default=True,
              help="Behaviour after this node was removed from the cluster. exit: the process ends with status 0. "
              "idle: it continues to run, and refuses all commands.")  # fmt: skip
@click.option("--follow", metavar="ID,…", callback=parsed(parse_nodes),
              help="Ids of nodes that this node learns from, if it has no vote. It uses the first of them that "
              "answers. If none answers, it chooses another node.")  # fmt: skip
@click.option("--option", "options", metavar="NAME=VALUE", multiple=True, callback=parsed(parse_options),
              help="Another option of the node, such as log_budget=4G or priority=2. You may repeat this. "
              "docs/reference/options.md lists all options.")  # fmt: skip
@click.option("--log-level", type=click.Choice(LEVELS), default="info", show_default=True,
              help="Lowest level of the messages that are logged on stderr.")  # fmt: skip
@click.option("--until-stdin-ends", is_flag=True, hidden=True)
def command(**given: Any) -> None:
    """Run one node of the key-value service until SIGTERM or Ctrl-C.

    Redis clients can use any node. A write is acknowledged after it is on the disks of a majority.
    """
    files = {name: given.pop(f"resp_{name}") for name in ("password_file", "acl_file", "tls", "client_ca")}
    # A command-line option with the name of a node option sets that option.
    of_node = {option.name: given.pop(option.name, None) for option in fields(paxos.Options)}
    given["options"] |= {name: value for name, value in of_node.items() if value is not None}
    options = ServeOptions(**given, access=Access(**files))
    if options.node_id not in options.cluster:
        named = ", ".join(map(str, options.cluster))
        raise click.BadParameter(f"{options.node_id} is not in --cluster, which names {named}", param_hint="--id")
    if same_port(options):
        raise click.BadParameter("it is also the address for other nodes: give another port", param_hint="--resp")
    if options.lease is not None and options.reads != "lease":
        raise click.BadParameter("it needs --reads lease", param_hint="--lease")
    run(options)
