"""``paxos run``: runs a node with the user's classes, SQLite databases and the Redis service, in any combination."""

import asyncio
import contextlib
import functools
import logging
from pathlib import Path
from typing import Any, Final

import click

import paxos.sql
from paxos.cli import run_redis_port
from paxos.cli.app_option import load_apps
from paxos.cli.run_process import WATCH_EVERY_SECONDS, Say, keep_running, opened, raise_file_limit, run, until
from paxos.cli.run_settings import REDIS, SQL, RunSettings, settings_options
from paxos.cli.run_systemd import notify_started
from paxos.config import all_loopback
from paxos.group.tasks.children import open_standard_streams
from paxos.group.tasks.garbage import unfreeze
from paxos.kv import KvStateMachine
from paxos.native.engine._running import end_process_after
from paxos.remote.server.endpoint import SHARES_ROWS, make_folder_above

logger = logging.getLogger("paxos")

#: Seconds between attempts to create a group, and seconds between warnings about failed attempts.
_RETRY_SECONDS: Final = 0.1
_WARN_EVERY_SECONDS: Final = 10.0
_READY: Final = "is ready"
BUILT_IN_KINDS: Final = {SQL: paxos.sql.Database, REDIS: KvStateMachine}


def import_machines(settings: RunSettings) -> dict[str, Any]:
    """Like :func:`load_apps`. Every node also gets the built-in kinds, because another node may create a group of them."""
    apps = load_apps(settings)
    return apps | {"kinds": BUILT_IN_KINDS | apps["kinds"]}


async def serve(settings: RunSettings, machines: dict[str, Any], say: Say, stop: asyncio.Event) -> None:
    """Runs a node until ``stop`` is set, and reopens the node when it needs a restart. Raises an error if it cannot start."""
    raise_file_limit()
    SHARES_ROWS.set(True)
    # Built once, outside the loop, so that reopening the node does not re-create a group that was dropped meanwhile.
    missing = dict.fromkeys(settings.databases or (), SQL) | ({REDIS: REDIS} if settings.redis else {})
    restart_causes: set[object] = set()
    while not stop.is_set():
        reopen = asyncio.Event()
        async with contextlib.AsyncExitStack() as stack:
            # Listen first. If the port is in use, the error must come before any change in the data directory.
            port = await until([stop], run_redis_port.open_port(settings, settings.redis)) if settings.redis else None
            if port:
                stack.enter_context(port.socket)
            if stop.is_set():
                return
            if "serve" not in settings.options:
                make_folder_above(settings.need("path"), settings.options.get("require_mount"))
            if node := await stack.enter_async_context(opened(settings, say, stop, reopen, restart_causes, **machines)):
                for name in missing:
                    node.group(name)  # raises ConfigError if the name is not valid
                if port:
                    await port.start(node)
                    stack.push_async_callback(port.close)
                notify_started()  # all settings have been used, and what follows may need a majority
                maintenance = [port.look_after(node)] if port else []
                await keep_running(node, (stop, reopen), _get_ready(node, settings, missing, say), *maintenance)
        if reopen.is_set():
            unfreeze()


async def _get_ready(node: paxos.Node, settings: RunSettings, missing: dict[str, str], say: Say) -> None:
    """Creates each group in ``missing`` (name: kind), and deletes its entry. Then prints each state until the node is ready."""
    loop = asyncio.get_running_loop()
    warn_at = loop.time() + _WARN_EVERY_SECONDS
    while missing:
        name, kind = next(iter(missing.items()))
        try:
            # Skip create_group if the node already knows the group, because that call needs a majority.
            if (name, kind) not in {(group.name, group.kind) for group in await node.groups()}:
                await node.create_group(name, kind=kind, timeout=5)  # with distant nodes, this can take seconds
            del missing[name]
        except paxos.PaxosError as error:
            if loop.time() >= warn_at:
                warn_at = loop.time() + _WARN_EVERY_SECONDS
                logger.warning("the group %r is not made yet. This node tries again: %s", name, error)
            missing[name] = missing.pop(name)  # retry it last, so that a name conflict does not block the other groups
            await asyncio.sleep(_RETRY_SECONDS)
    for name in (settings.options.get("share") or {}).keys() - {group.name for group in await node.groups()}:
        logger.warning("the setting share names %r, but this node knows no such database yet", name)
    redis = f", and for Redis clients at {settings.redis.bind}" if settings.redis else ""
    said = ""
    while said != _READY:
        if (state := await _state_of(node, settings)) != said:
            details = f"log writes: {(await node.status()).log_mode}, data: {settings.path}"
            say(f"paxos: node {settings.node_id} {state} at {settings.serve}{redis}, {details}")
            said = state
        await asyncio.sleep(WATCH_EVERY_SECONDS)


async def _state_of(node: paxos.Node, settings: RunSettings) -> str:
    """Returns the words for the state of the node. It is ready only if ``wait_ready`` says so."""
    auto_init = settings.options.get("auto_init", all_loopback(settings.cluster, settings.bind))
    if not auto_init and not (await node.status()).bootstrapped:
        return "waits for its cluster (see its log), and listens"
    try:
        await node.wait_ready(_WARN_EVERY_SECONDS)  # with a limit, so that the address is printed soon
    except paxos.SchemaDiffers:
        return "is not ready: its class is refused, or cannot be made (see its log). It listens"
    except paxos.PaxosError:
        return "is not ready yet (see `paxos status`). It listens"
    failed = (await node.status()).state_machine_error
    return "applies no values of its class (see its log), but listens" if failed else _READY


@click.command(
    "run",
    epilog="""\b
Examples:
  paxos run --app shop:Shop --node-id 1 --cluster 1=127.0.0.1:7101 --path data
  paxos run node.toml --node-id 1        # on each of three machines, with its own id

\b
node.toml:
  cluster = { 1 = "10.0.0.1:7101", 2 = "10.0.0.2:7101", 3 = "10.0.0.3:7101" }
  path = "/var/lib/paxos/data"
  secret = "/etc/paxos/secret"
  state_machine = "shop:Shop"            # your class, and/or the next lines
  kinds = { tenant = "shop:Tenant" }
  databases = ["orders"]
  redis.bind = "127.0.0.1:6379"
""",
)
@click.argument("file", required=False, type=click.Path(dir_okay=False, path_type=Path))
@settings_options("node_id", "cluster", "path", "serve")
@click.option("--until-stdin-ends", is_flag=True, hidden=True)
def command(settings: RunSettings, until_stdin_ends: bool) -> None:
    """Run one node until SIGTERM or Ctrl-C. It can have your classes, SQLite databases, or a port for Redis clients.

    FILE has the settings in TOML, under the names that Node.open has. A variable such as PAXOS_NODE_ID replaces a setting of
    the file, and a flag replaces both. See `paxos help run` and `paxos help options`.

    \b
    Exit status:
      0   stopped by a signal, or removed from the cluster
      1   the node cannot start or continue, as when its port is in use
      2   a setting is wrong, or your class cannot be imported
      70  an invariant is broken; see `paxos help repair`, also for 74 and 75
      74  the log cannot be written or read
      75  a call has blocked the node for exit_after_stuck
    """
    if not (settings.state_machine or settings.kinds or settings.redis or settings.databases is not None):
        raise click.UsageError("there is nothing to run: give state_machine (--app), kinds, databases or redis.bind")
    open_standard_streams()  # before the user's modules open their files
    try:
        machines = import_machines(settings)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    end_process_after(settings.exit_after_stuck)
    try:
        run(functools.partial(serve, settings, machines), settings.log_level, until_stdin_ends)
    finally:
        end_process_after(0)
