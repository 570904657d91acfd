"""Runs a node in this process. ``paxos serve`` and ``paxos sql node`` share these options, signals and messages."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import resource
import signal
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Final, TypeAlias, TypeVar

import click

import paxos
from paxos.children import open_standard_streams
from paxos.cli.output import Output
from paxos.cli.params import check_address, node_id, parse_cluster, parse_nodes, parsed, window_option
from paxos.errors import WAS_REMOVED

logger = logging.getLogger("paxos")

T = TypeVar("T")
#: Prints a line to stdout.
Say: TypeAlias = Callable[[str], None]
#: Runs a service until the event is set.
Service: TypeAlias = Callable[[Say, asyncio.Event], Coroutine[Any, Any, None]]

#: Seconds between two checks of the node.
WATCH_PERIOD: Final = 1.0
#: Seconds without a leader before the first warning.
_LONELY: Final = 3.0
#: Seconds until a removed node with ``--join`` asks again.
_ASK_AGAIN: Final = 2.0
#: While a node with ``stop_delay`` is open: the call that announces its stop, for the handler of signals.
_announcers: list[Callable[[], float]] = []


@dataclass(frozen=True)
class NodeArguments:
    """The command-line options that each node has."""

    node_id: int
    cluster: dict[int, str]
    bind: str | None
    data: Path
    when_removed: str
    options: dict[str, Any]
    """The options of the node; see :class:`paxos.Options`."""
    log_level: str
    until_stdin_ends: bool


def raise_file_limit(wanted: int) -> int:
    """Lets this process open as many files as the system allows, or ``wanted`` if it has no limit. Returns the new limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = wanted if hard == resource.RLIM_INFINITY else hard
    while soft != hard and soft < limit:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
        except ValueError:  # macOS has a further limit, which getrlimit() does not report
            limit //= 2
        else:
            return limit
    return soft


def new_loop() -> asyncio.AbstractEventLoop:
    """Returns an event loop of uvloop if that is installed, because it needs less time for each command."""
    try:
        import uvloop
    except ImportError as error:
        logger.info("this node uses the event loop of asyncio, which is slower than uvloop: %s", error)
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


def run(options: NodeArguments, service: Service) -> None:
    """Runs a service until SIGTERM or SIGINT. Depending on the options, it also stops after the removal of its node, or when
    stdin ends. Raises an error if the node cannot start."""
    open_standard_streams()
    output = Output()
    logging.basicConfig(
        level=options.log_level.upper(), format="%(asctime)s %(levelname)s %(name)s: %(message)s", handlers=[output]
    )
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)}
    try:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(_with_signals(options, service, output.say))
    finally:
        for number, handler in handlers.items():  # a closed loop of uvloop keeps its handlers, which then do nothing
            signal.signal(number, handler)
        output.end()


async def _with_signals(options: NodeArguments, service: Service, say: Say) -> None:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, _on_signal, stop)
    # The system sends SIGHUP when a terminal closes, and some tools send it after they have moved log files.
    loop.add_signal_handler(signal.SIGHUP, logger.info, "SIGHUP has no effect")
    if options.until_stdin_ends:
        _watch_stdin(loop, stop)
    await service(say, stop)


def _on_signal(stop: asyncio.Event) -> None:
    """Sets ``stop`` after the option ``stop_delay``, or at once at the second signal."""
    if _announcers and (delay := _announcers[0]()):
        logger.info("this node is not ready any more, and stops in %.1f s. A second signal stops it now", delay)
        asyncio.get_running_loop().call_later(delay, stop.set)
    else:
        stop.set()


@contextlib.asynccontextmanager
async def opened(
    options: NodeArguments, say: Say, stop: asyncio.Event, again: asyncio.Event, **machines: Any
) -> AsyncIterator[paxos.Node | None]:
    """Opens the node, and closes it at the end. Yields None if ``stop`` is set before the node is open.

    An alarm sets ``again`` if the node must be opened again. ``machines`` are ``state_machine`` and ``kinds``.
    """

    def on_alarm(alarm: paxos.Alarm) -> None:
        if alarm.kind == "removed" and "join" in options.options:
            again.set()  # an operator may have added the id again
        elif alarm.kind == "removed" and options.when_removed == "exit":
            end()
        elif alarm.kind in ("place-taken", "value-skipped"):
            again.set()

    def end() -> None:
        say(f"paxos: node {options.node_id} has been removed from the cluster, and ends")
        stop.set()

    async def opening() -> paxos.Node | None:
        said = ""
        while True:
            try:
                return await paxos.Node.open(
                    options.data, node_id=options.node_id, cluster=options.cluster, bind=options.bind, on_alarm=on_alarm,
                    **machines, **options.options,
                )  # fmt: skip
            except paxos.ChangeRefused as error:
                if WAS_REMOVED not in str(error):
                    raise
                if said != str(error):
                    said = str(error)
                    logger.error("%s", said)
                if options.when_removed == "exit":
                    end()
                    return None
            await asyncio.sleep(_ASK_AGAIN)

    node = await until([stop], opening())  # it may wait for the name of this machine, or for a place
    if node is None:
        yield None
        return
    if options.options.get("stop_delay"):
        from paxos.metrics import announce_stop  # other nodes need not load prometheus_client

        _announcers.append(lambda: announce_stop(node))
    try:
        yield node
    finally:
        if _announcers:
            announce = _announcers.pop()
            if announce():
                announce()  # no signal has come, and the service has ended: a delay would help nobody
            else:
                stop.set()  # a node that has got a signal must not be opened again
        await node.close()


async def until(ends: Sequence[asyncio.Event], work: Coroutine[Any, Any, T]) -> T | None:
    """Returns the result of ``work``, or None if one of the events is set earlier."""
    task = asyncio.create_task(work)
    waits = [asyncio.create_task(event.wait()) for event in ends]
    await asyncio.wait([task, *waits], return_when=asyncio.FIRST_COMPLETED)
    for wait in waits:
        wait.cancel()
    task.cancel()
    await asyncio.wait([task])
    return None if task.cancelled() else task.result()


async def keep_running(
    node: paxos.Node, options: NodeArguments, ends: Sequence[asyncio.Event], *beside: Coroutine[Any, Any, None]
) -> None:
    """Watches the node, and runs the tasks ``beside``, until one of the events is set."""
    tasks = [asyncio.create_task(work) for work in (_watch(node, options), *beside)]
    try:
        await until(ends, asyncio.Event().wait())
        logger.info("stopping")
    finally:
        for task in tasks:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task


def _watch_stdin(loop: asyncio.AbstractEventLoop, stop: asyncio.Event) -> None:
    """Stops the node when stdin ends, because the parent process has then ended."""
    descriptor = sys.stdin.fileno()

    def readable() -> None:
        if not os.read(descriptor, 4096):
            loop.remove_reader(descriptor)
            stop.set()

    loop.add_reader(descriptor, readable)


async def _watch(node: paxos.Node, options: NodeArguments) -> None:
    """Logs a warning while there is no leader. The node itself logs alarms, and each change of the leader and of the
    connections."""
    loop = asyncio.get_running_loop()
    since = loop.time()
    patience = _LONELY
    while True:
        status = await node.status()
        if status.leader_id:
            since = loop.time()
            patience = _LONELY
        elif loop.time() - since > patience:
            down = [f"{peer} ({options.cluster.get(peer, '?')})" for peer, up in sorted(status.peers.items()) if not up]
            if down:
                text = (
                    "no leader, and no connection to node %s. It may not run, its address in --cluster may be wrong, "
                    "or it refuses this node; a message above says so then"
                )
                logger.warning(text, ", ".join(down))
            else:
                logger.warning(
                    "no leader, although this node reaches all others. If it has a new address, name this address in "
                    "--cluster of all nodes, or move it: paxos member move %d HOST:PORT", options.node_id,
                )  # fmt: skip
            # The time between two warnings doubles.
            patience = (loop.time() - since) * 2
        await asyncio.sleep(WATCH_PERIOD)


LEVELS = ["debug", "info", "warning", "error"]

#: The node options that ``--option`` accepts, with their types. Their values are numbers or yes/no. The other node
#: options have their own command-line options.
PLAIN: Final = {
    option.name: type(option.default)
    for option in (*fields(paxos.Options), *fields(paxos.Tuning))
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
    given["tuning"] = paxos.Tuning(**{f.name: given.pop(f.name) for f in fields(paxos.Tuning) if f.name in given})
    paxos.Options(**given)
    return given


_NODE_OPTIONS: Final = (
    click.option("--id", "node_id", type=node_id, required=True, help="Id of this node. It must be in --cluster."),
    click.option("--cluster", metavar="1=HOST:PORT,2=…", callback=parsed(parse_cluster), required=True,
                 help="Ids and addresses of all nodes. Names are resolved at each attempt to connect."),
    click.option("--join", metavar="HOST:PORT", callback=parsed(lambda text: check_address(text) if text else None),
                 help="Address of any member, as in its --cluster. A new node asks there, and the cluster adds it. --cluster "
                 "then needs only this node. A node with --join never forms a cluster. An empty value has no effect."),
    click.option("--bind", metavar="HOST:PORT", callback=parsed(check_address),
                 help="Address to listen on for other nodes.  [default: its address in --cluster]"),
    click.option("--tls", type=click.Path(file_okay=False, path_type=Path),
                 help="Folder with the certificates of this node, for TLS between the nodes. `paxos certs` makes it."),
    click.option("--secret", type=click.Path(dir_okay=False, path_type=Path),
                 help="File with a secret that all nodes share, for TLS without certificates. `paxos certs` makes it."),
    click.option("--insecure", is_flag=True,
                 help="Talk to nodes without TLS. Anybody who reaches the port for nodes can then act as a member."),
    click.option(
        "--data",
        type=click.Path(file_okay=False, path_type=Path),
        required=True,
        help="Data directory of this node. It is made if it does not exist.",
    ),
    window_option,
    click.option("--require-mount", metavar="PATH",
                 help="Mount point of the volume that holds --data. The node refuses to start if nothing is mounted there. "
                 "Use this option whenever --data is on a volume of its own."),
    click.option("--metrics", metavar="HOST:PORT", callback=parsed(check_address),
                 help="Address for the status page, Prometheus and health checks, such as 127.0.0.1:9464. The pages are /, "
                 "/metrics, /healthz and /readyz. They need no password, and show no keys or values."),
    click.option("--when-removed", type=click.Choice(["exit", "idle"]), default="exit", show_default=True,
                 help="Behaviour after this node was removed from the cluster. exit: the process ends with status 0. "
                 "idle: it continues to run, and refuses all commands. With --join, it waits until it is added again."),
    click.option("--follow", metavar="ID,…", callback=parsed(parse_nodes),
                 help="Ids of nodes that this node learns from, if it has no vote. It uses the first of them that "
                 "answers. If none answers, it chooses another node."),
    click.option("--option", "options", metavar="NAME=VALUE", multiple=True, callback=parsed(parse_options),
                 help="Another option of the node, such as log_budget=4G or priority=2. You may repeat this. "
                 "docs/reference/options.md lists all options."),
    click.option("--log-level", type=click.Choice(LEVELS), default="info", show_default=True,
                 help="Lowest level of the messages that are logged on stderr."),
    click.option("--until-stdin-ends", is_flag=True, hidden=True),
)  # fmt: skip


def node_options(command: Callable[..., None]) -> Callable[..., None]:
    """Adds the options of :class:`NodeArguments` to a command, which passes its arguments to :func:`gather_options`."""
    for option in reversed(_NODE_OPTIONS):
        command = option(command)
    return command


def gather_options(given: dict[str, Any]) -> None:
    """Moves each command-line option with the name of a node option into ``given["options"]``. Checks the id."""
    given["options"]["tuning"] |= paxos.Tuning(window=given.pop("window"))
    given["access"] = paxos.Access(**{f.name: given.pop(f"serve_{f.name}", None) for f in fields(paxos.Access)})
    of_node = {option.name: given.pop(option.name, None) for option in fields(paxos.Options)}
    given["options"] |= {name: value for name, value in of_node.items() if value is not None}
    if given["node_id"] not in given["cluster"]:
        named = ", ".join(map(str, given["cluster"]))
        raise click.BadParameter(f"{given['node_id']} is not in --cluster, which names {named}", param_hint="--id")
