"""The process of ``paxos run``: its signals, its logging, and the opening and closing of its node.

Two events end an open node. ``stop`` also ends the process; a signal sets it. ``reopen`` makes ``run.serve`` open the node
again in the same process; an alarm sets it. With the option ``stop_delay``, the first signal only *announces* the stop: the
node reports that it is not ready, and goes on serving until the delay has passed.
"""

import asyncio
import contextlib
import logging
import os
import resource
import signal
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from typing import Any, Final

import paxos
from paxos.api.node import on_waiting
from paxos.cli.output import Output
from paxos.cli.run_settings import RunSettings
from paxos.cli.run_systemd import notify_started
from paxos.errors import WAS_REMOVED
from paxos.group.tasks.background import in_thread
from paxos.remote.server.rpc_handlers import problems_of

logger = logging.getLogger("paxos")

#: Prints a line to stdout.
type Say = Callable[[str], None]
#: Runs a service until the event is set.
type Service = Callable[[Say, asyncio.Event], Coroutine[Any, Any, None]]

#: Seconds between two checks of the node.
WATCH_EVERY_SECONDS: Final = 1.0
#: Seconds without a leader before the first warning.
_LEADERLESS_SECONDS: Final = 3.0
#: Seconds between the attempts of a removed node with ``join`` to rejoin.
_REJOIN_SECONDS: Final = 2.0
#: Holds the function that the signal handler calls to announce a stop. Empty unless a node with ``stop_delay`` is open.
#: The function returns the delay in seconds at its first call, and 0 at later calls.
_announcers: list[Callable[[], float]] = []


def raise_file_limit() -> int:
    """Lets this process open as many files as the system allows, or 65,536 if it has no limit. Returns the new limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = 65_536 if hard == resource.RLIM_INFINITY else hard
    while soft != hard and soft < limit:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
        except ValueError:  # macOS has a further limit, which getrlimit() does not report
            limit //= 2
        else:
            return limit
    return soft


def new_loop() -> asyncio.AbstractEventLoop:
    """Returns a new event loop. Prefers uvloop if it is installed, because its overhead per command is lower."""
    try:
        import uvloop
    except ImportError as error:
        logger.info("this node uses the event loop of asyncio, which is slower than uvloop: %s", error)
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


def run(service: Service, log_level: str, until_stdin_ends: bool) -> None:
    """Runs a service until SIGTERM or SIGINT. With ``until_stdin_ends``, it also stops when stdin ends.
    Raises an error if the node cannot start."""
    output = Output()
    logging.basicConfig(
        level=log_level.upper(), format="%(asctime)s %(levelname)s %(name)s: %(message)s", handlers=[output]
    )
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)}

    def restore_handlers() -> None:
        while handlers:
            signal.signal(*handlers.popitem())

    os.register_at_fork(after_in_child=restore_handlers)  # or a pool of multiprocessing could not end its processes
    try:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(_with_signals(service, output.say, until_stdin_ends))
    finally:
        restore_handlers()  # a closed uvloop loop leaves its dead handlers installed
        output.end()


async def _with_signals(service: Service, say: Say, until_stdin_ends: bool) -> None:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, _on_signal, stop)
    # The system sends SIGHUP when a terminal closes, and some tools send it after they have rotated log files.
    loop.add_signal_handler(signal.SIGHUP, logger.info, "SIGHUP has no effect")
    if until_stdin_ends:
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
    settings: RunSettings,
    say: Say,
    stop: asyncio.Event,
    reopen: asyncio.Event,
    restart_causes: set[object],
    **machines: Any,
) -> AsyncIterator[paxos.Node | None]:
    """Opens the node, and closes it at the end. Yields None if ``stop`` is set before the node is open.

    An alarm sets ``reopen`` if the node must be reopened. ``restart_causes`` collects the problems that have caused a restart.
    ``machines`` are ``state_machine`` and ``kinds``.
    """

    options: dict[str, Any] = {**settings.options, "serve": settings.serve}

    def on_alarm(alarm: paxos.Alarm) -> None:
        if alarm.kind == "removed" and "join" in options:
            reopen.set()  # an operator may have added the id again
        elif alarm.kind == "removed" and settings.when_removed == "exit":
            end()
        elif alarm.kind == "restart-needed" and (alarm.cause != "old-copy" or options.get("self_repair", True)):
            # Restart only once for each problem. Otherwise two processes with one id could keep replacing each other.
            decision = alarm.text if alarm.cause == "value-skipped" else ""  # one skip may follow another
            if (problem := (alarm.cause, alarm.group, alarm.instance, alarm.index, decision)) in restart_causes:
                logger.error(
                    "this problem has returned after an automatic restart: find its cause, and restart the node"
                )
            else:
                restart_causes.add(problem)
                reopen.set()

    def end() -> None:
        say(f"paxos: node {settings.node_id} has been removed from the cluster, and ends")
        stop.set()

    async def opening() -> paxos.Node | None:
        last_error = ""
        on_waiting.set(notify_started)
        while True:
            try:
                return await paxos.Node.open(
                    settings.need("path"), node_id=settings.node_id, cluster=settings.cluster, bind=settings.bind,
                    on_alarm=on_alarm, **machines, **options,
                )  # fmt: skip
            except paxos.ChangeRefused as error:
                if WAS_REMOVED not in str(error):
                    raise
                notify_started()  # systemd would restart a process that ends before it has started, even with status 0
                if last_error != str(error):
                    last_error = str(error)
                    logger.error("%s", last_error)
                if settings.when_removed == "exit":
                    end()
                    return None
            await asyncio.sleep(_REJOIN_SECONDS)

    node = await until([stop], opening())  # may wait until the host name resolves, or until the node is added
    if node is None:
        yield None
        return
    if options.get("stop_delay"):
        from paxos.metrics import announce_stop  # lazy: other nodes may not need prometheus_client

        _announcers.append(lambda: announce_stop(node))
    try:
        yield node
    finally:
        if _announcers:
            announce = _announcers.pop()
            if announce():
                announce()  # the service ended without a signal, so a delay is useless: this second call cancels it
            else:
                stop.set()  # a node that has received a signal must not be reopened
        await node.close()


async def until[T](ends: Sequence[asyncio.Event], work: Coroutine[Any, Any, T]) -> T | None:
    """Returns the result of ``work``, or None if one of the events is set earlier."""
    task = asyncio.create_task(work)
    waits = [asyncio.create_task(event.wait()) for event in ends]
    await asyncio.wait([task, *waits], return_when=asyncio.FIRST_COMPLETED)
    for wait in waits:
        wait.cancel()
    task.cancel()
    await asyncio.wait([task])
    return None if task.cancelled() else task.result()


async def keep_running(node: paxos.Node, ends: Sequence[asyncio.Event], *beside: Coroutine[Any, Any, None]) -> None:
    """Watches the node, and runs the tasks ``beside``, until one of the events is set or a task raises an error."""
    tasks = [asyncio.create_task(work) for work in (_watch(node), *beside)]
    try:
        await until(ends, asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION))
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


async def _watch(node: paxos.Node) -> None:
    """Logs the problems in the status while there is no leader. Alarms and leader changes are logged by the node itself."""
    loop = asyncio.get_running_loop()
    since = loop.time()
    warn_after = _LEADERLESS_SECONDS
    while True:
        status = await node.status()
        # Before the bootstrap, the node logs its own reasons for waiting.
        if status.leader_id or not status.bootstrapped:
            since = loop.time()
            warn_after = _LEADERLESS_SECONDS
        elif loop.time() - since > warn_after:
            for problem in await in_thread(problems_of, node):
                logger.warning("no leader: %s. %s", problem.text, problem.advice)
            # The time between two warnings doubles.
            warn_after = (loop.time() - since) * 2
        await asyncio.sleep(WATCH_EVERY_SECONDS)
