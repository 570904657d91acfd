"""``paxos admin``: the rare tasks of an operator at a running node.

The *first group* has the name "", and messages call it the main state machine. A group's *kind* says which state machines it
has. To *skip* a value means that all nodes leave out a chosen value at which their state machines fail.
"""

import asyncio
import json
import math
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any, Final

import click

from paxos import (
    AccessDenied,
    ConfigError,
    Group,
    NodeClosed,
    NodeStatus,
    NotAvailable,
    OutcomeUnknown,
    PaxosError,
    UnknownGroup,
    VersionRefused,
)
from paxos.cli import admin_drop_data
from paxos.cli.member import protect_keys
from paxos.cli.params import Commands, json_option
from paxos.cli.target import Operator, RequestFailed, Target, at_option
from paxos.errors import group_title, how_to_name, kind_title, listed
from paxos.group.members.leadership import LEASE_MAX_SECONDS, lease_text
from paxos.native.engine.formats import NEWEST_FORMAT
from paxos.status import FailedValue

#: The time limit of upgrade, skip, resume, lease and reset-time, in seconds.
TIMEOUT_SECONDS: Final = 30.0
#: Seconds within which ``paxos run`` begins to open its node again after a skip.
REOPEN_SECONDS = 3.0
#: Number of groups that are checkpointed concurrently, so that one slow group does not delay the others.
GROUPS_AT_ONCE: Final = 4
#: Seconds between two checks whether the state machine of a group hangs during its checkpoint.
HANG_CHECK_SECONDS: Final = 0.25
#: Without ``--json``, the command names at most this number of groups.
GROUPS_SHOWN: Final = 20
RISK: Final = "nodes of the group that are only cut off may still answer reads, and acknowledge writes that are lost"


@click.group("admin", cls=Commands)
def command() -> None:
    """Checkpoint, upgrade, repair, drop or purge groups, and set leases."""


command.add_command(admin_drop_data.command)


def _group(client: Operator, name: str) -> Group:
    return client.group(name) if name else client


@command.command(
    "checkpoint",
    epilog="""\b
Examples:
  paxos admin checkpoint -c node.toml
  paxos admin checkpoint --at unix:/run/app/paxos.sock --group shop --timeout 600 --json
""",
)
@click.option(
    "--group", metavar="NAME", help="Only this group. '' is the main state machine.  [default: all groups on the node]"
)
@click.option("--timeout", type=click.FloatRange(min=0.1), default=3600.0, show_default=True,
              help="Seconds after which the command gives up.")  # fmt: skip
@at_option
@json_option
def checkpoint(at: Target, group: str | None, timeout: float, as_json: bool) -> None:
    """Make a checkpoint of each group on a running node.

    When the command ends, the checkpoints are on disk and were verified. The node then no longer needs the part of the log
    that they cover. If a group fails or its state machine hangs, the other groups still get their checkpoints, and the exit
    status is 1. With --group, the command waits for a state machine that hangs.
    """

    async def work(client: Operator) -> tuple[int, list[dict[str, Any]], list[str]]:
        try:
            async with asyncio.timeout(timeout):
                own = (await client.status()).node_id
                if group is None and (infos := await client.groups()):
                    is_voter = {info.name: own in info.voters and own not in info.leaving for info in infos}
                    # Leave out the groups that neither run nor vote here. Their calls might wait for another node.
                    absent = {info.name for info in infos if info.instance is None and not is_voter[info.name]}
                    here = {name: votes for name, votes in is_voter.items() if name not in absent}
                    made, not_here = await _checkpoint_all(client, {"": True} | here)
                    return own, made, sorted([*absent, *not_here])
                return own, [await _checkpoint(client, group or "", patient=True)], []
        except TimeoutError:
            raise OutcomeUnknown(f"no answer within {timeout:g} s") from None

    node, groups, elsewhere = at.run(
        work, late=". The node may still be making checkpoints. You may repeat the command"
    )
    if as_json:
        click.echo(json.dumps({"node": node, "groups": groups, "elsewhere": elsewhere}))
        return
    for row in groups[:GROUPS_SHOWN]:
        click.echo(f"node {node}: {group_title(row['name'])}: {_outcome(row)}")
    if rest := groups[GROUPS_SHOWN:]:
        new = sum(row["checkpoint"] != row["before"] for row in rest)
        click.echo(f"… and {len(rest)} more groups: {new} have a new checkpoint, and {len(rest) - new} needed none")
    if elsewhere:
        named = ", ".join(map(repr, elsewhere[:GROUPS_SHOWN])) + (", …" if len(elsewhere) > GROUPS_SHOWN else "")
        click.echo(f"no checkpoint of the groups that do not run on node {node} ({len(elsewhere)}): {named}")


async def _checkpoint(client: Operator, name: str, patient: bool) -> dict[str, Any]:
    """Returns the old and the new checkpoint of a group. Unless ``patient``, fails as soon as its state machine hangs."""
    group = _group(client, name)
    status = await group.status(timeout=math.inf)  # a snapshot may block the event loop of the node indefinitely
    row = {"name": name, "before": status.checkpoint, "checkpoint": 0}
    if name and not status.applied and status.state_machine_error is None:
        return row  # a new group has no state until its first leader has taken over
    making = asyncio.ensure_future(group.admin.checkpoint())
    try:
        while patient or not status.hangs or making.done():
            done, _ = await asyncio.wait([making], timeout=None if patient else HANG_CHECK_SECONDS)
            if done:
                return row | {"checkpoint": making.result()}
            status = await group.status(timeout=math.inf)
    except PaxosError:
        raise
    except Exception as error:  # snapshot() of the state machine may raise any exception
        head = f"no checkpoint of {group_title(name)} could be made: " if patient else ""
        raise RequestFailed(f"{head}{error!r}") from error
    finally:
        making.cancel()
    raise RequestFailed(
        "a method of its state machine has not returned within stuck_limit. If the method is only slow, --group waits for it"
    )


async def _checkpoint_all(client: Operator, is_voter: dict[str, bool]) -> tuple[list[dict[str, Any]], list[str]]:
    """Tries all groups, even after a failure. Returns their checkpoints, and the groups that only other nodes hold.

    ``is_voter`` has the names of the groups to try, and says for each whether this node votes in it.
    """
    made: dict[str, dict[str, Any]] = {}
    failed: dict[str, PaxosError] = {}
    elsewhere: list[str] = []

    async def work_through(waiting: Iterator[str]) -> None:
        for name in waiting:
            try:
                made[name] = await _checkpoint(client, name, patient=False)
            except NodeClosed, AccessDenied, OutcomeUnknown:  # the same would happen to each group
                raise
            except UnknownGroup:  # the group was dropped meanwhile
                continue
            except PaxosError as error:
                if isinstance(error, NotAvailable) and not is_voter[name]:
                    elsewhere.append(name)
                else:
                    failed[name] = error

    waiting = iter(is_voter)
    await asyncio.gather(*(work_through(waiting) for _ in range(GROUPS_AT_ONCE)))
    if failed:
        reasons = [f"{group_title(name)}: {failed[name]}" for name in is_voter if name in failed]
        raise RequestFailed(
            f"{len(made)} of the {len(made) + len(failed)} groups on this node have a checkpoint of their present state. "
            f"The others have failed: {listed(reasons, '; ')}"
        )
    return [made[name] for name in is_voter if name in made], elsewhere


def _outcome(row: dict[str, Any]) -> str:
    instances = row["checkpoint"]
    if not instances:
        return "the group has applied nothing yet, so it needs no checkpoint"
    if instances == row["before"]:
        return f"the newest checkpoint already holds all {instances} instances"
    return f"a checkpoint of {instances} instances is on disk, and was read again"


@command.command(
    "upgrade",
    epilog="""\b
Examples:
  paxos admin upgrade -c node.toml
  paxos admin upgrade --group shop --at unix:/run/app/paxos.sock
""",
)
@click.option("--group", metavar="NAME", help="Only the kind of this group, and so ALL groups of this kind. '' is the "
              "main state machine.  [default: all kinds]")  # fmt: skip
@at_option
def upgrade(group: str | None, at: Target) -> None:
    """Put new rules and formats in force. All nodes must have the new code.

    All groups of a kind share one version of the rules, and the whole cluster has one format. There is no way back. If some
    members still have the old code, the command names them. Typed classes need no upgrade. See `paxos help bytes`.
    """
    at.run(lambda client: _upgrade(client, group), late=". You may repeat the command")


async def _upgrade(client: Operator, group: str | None) -> None:
    await client.ask("CATCHUP", TIMEOUT_SECONDS)  # a node that has just started lacks the present groups and versions
    kinds = {"": ""} | {info.name: info.kind for info in await client.groups()}
    if group is not None and group not in kinds:
        raise UnknownGroup(f"there is no group {group!r}: `paxos status --all` lists the groups")
    only = None if group is None else kinds[group]
    before = await client.status()
    old, counts = _versions(before), Counter(kinds.values())
    try:
        await client.admin.upgrade(kind=only, timeout=TIMEOUT_SECONDS)
    except VersionRefused as error:
        new = _versions(await client.status())
        if raised := [
            f"{kind_title(kind)} from version {old[kind]} to {new[kind]}" for kind in new if new[kind] != old[kind]
        ]:
            raise VersionRefused(f"{error}. Raised nevertheless: {', '.join(raised)}") from error
        raise
    after = await client.status()
    new = _versions(after)
    shown = sorted({*counts, *(kind for kind in new if new[kind] != old[kind])}) if only is None else [only]
    for kind in shown:
        groups = f" ({counts[kind]} group{'' if counts[kind] == 1 else 's'})" if kind else ""
        click.echo(f"{kind_title(kind)}{groups}: version {new[kind]} of the rules{_change(old[kind], new[kind])}")
    click.echo(f"the cluster: format {after.format}{_change(before.format, after.format)}")
    if after.format < NEWEST_FORMAT:
        click.echo(f"Format {NEWEST_FORMAT} waits for a node that is down or has an older release. See `paxos status`")
    if any(kind and counts[kind] and old[kind] != new[kind] for kind in shown):
        click.echo(
            "All groups of a kind follow its version, each with its next instance. A group needs a leader for this"
        )


def _versions(status: NodeStatus) -> dict[str, int]:
    return defaultdict(lambda: 1, {"": status.version, **status.kind_versions})


def _change(before: int, now: int) -> str:
    return ", as before" if before == now else f" (before: {before})"


@command.command(
    "skip",
    epilog="""\b
Examples:
  paxos admin skip 1003 5 1a2b3c4d -c node.toml
  paxos admin skip 17 0 9f8e7d6c --group shop --at unix:/run/app/paxos.sock
""",
)
@click.argument("instance", metavar="INSTANCE", type=click.IntRange(0))
@click.argument("index", metavar="INDEX", type=click.IntRange(0))
@click.argument("checksum", metavar="CHECKSUM")
@click.option("--group", metavar="NAME", help="The group of the value. '' is the main state machine.  [default: the main "
              "state machine if the value is there, otherwise the only group that has failed]")  # fmt: skip
@click.option("--yes", is_flag=True, help="Skip the following failures even if a member is silent or has restarted.")
@at_option
def skip(instance: int, index: int, checksum: str, group: str | None, yes: bool, at: Target) -> None:
    """Skip a value that no node can apply.

    The alarm apply-failed names INSTANCE, INDEX, CHECKSUM and the group. Ask a node that has raised this alarm. The command
    also skips the following failures of the same method and error, among the calls that are in the log already. See
    `paxos help repair`.
    """

    async def skip_in(client: Operator, name: str) -> tuple[str, FailedValue | None]:
        status = await _group(client, name).status()
        failure = None if status.hangs else await client.ask("NEXTFAILURE", TIMEOUT_SECONDS, name=name, before=0)
        await _group(client, name).admin.skip(instance, index, checksum, timeout=TIMEOUT_SECONDS)
        return name, failure

    async def work(client: Operator) -> tuple[str, FailedValue | None]:
        try:
            return await skip_in(client, group or "")
        except ConfigError:  # the group has neither failed at this value nor skipped it
            if group is not None or not (name := await _failed_group(client)):
                raise
            return await skip_in(client, name)

    name, first = at.run(work, late=". The value may still be skipped: repeat the command")
    click.echo(f"{_value_title(name, (instance, index, checksum))} is skipped")
    if first is not None and first.value[:2] == (instance, index):
        _skip_following(at, name, first, yes)
    elif first is not None and not first.skipped:
        raise RequestFailed(
            f"{group_title(name)} is stopped at another value ({first.what}). {_how_to_skip(name, first)}"
        )
    click.echo(
        "Now restart each node that has raised the alarm restart-needed, if any. `paxos run` does this by itself"
    )


def _value_title(name: str, value: tuple[int, int, str]) -> str:
    return f"{group_title(name)}: the value at index {value[1]} of instance {value[0]}"


def _how_to_skip(name: str, failure: FailedValue) -> str:
    return f"To skip it: paxos admin skip {' '.join(map(str, failure.value))}{how_to_name(name)[0]}"


def _skip_following(at: Target, name: str, first: FailedValue, yes: bool) -> None:
    """Skips each further value that fails like ``first``, if it was already chosen when ``first`` was reported."""
    while (failure := _next_failure(at, name, first.chosen)) is not None:
        title = f"{_value_title(name, failure.value)} ({failure.what})"
        how = _how_to_skip(name, failure)
        if failure.succeeded:
            raise RequestFailed(
                f"{title} is not skipped, because it has succeeded before. Remove the cause of its failure"
            )
        if failure.what != first.what or failure.value[0] >= first.chosen:
            raise RequestFailed(f"{title} has failed, too, but it is a newer call or has another cause. {how}")
        if failure.unsure and not yes:
            doubt = f"{title} has failed, too. Nodes {failure.unsure} are silent or have restarted, and may have acknowledged it"
            if not sys.stdin.isatty():
                raise RequestFailed(f"{doubt}. {how}. With --yes, that command also skips the following ones")
            click.confirm(f"{doubt}. Skip it?", abort=True, err=True)
        at.run(lambda client: _group(client, name).admin.skip(*failure.value, timeout=TIMEOUT_SECONDS), late=f". {how}")
        click.echo(f"{title} is skipped")


def _next_failure(at: Target, name: str, before: int) -> FailedValue | None:
    """Returns the next value at which the node stops. Waits for the node if it opens again by itself."""
    begun = time.monotonic()
    while True:
        try:
            failure: FailedValue | None = at.run(
                lambda client: client.ask("NEXTFAILURE", TIMEOUT_SECONDS, name=name, before=before)
            )
        except RequestFailed as error:
            if time.monotonic() > begun + TIMEOUT_SECONDS:
                click.echo(f"the following calls were not examined: {error}", err=True)
                return None
        else:
            if failure is None or not failure.skipped:
                return failure
            if time.monotonic() > begun + REOPEN_SECONDS:
                return None
        time.sleep(HANG_CHECK_SECONDS)


async def _failed_group(client: Operator) -> str:
    """Returns the name of the group that ``skip`` means without ``--group``.

    The first group takes precedence, even when the command is repeated, because its alarm suggests a command without ``--group``.
    If several named groups have failed, this function refuses to guess: their failed values may have the same numbers, and a
    skipped value is lost.
    """
    if (await client.status()).state_machine_error is not None:
        return ""
    # A group that does not run here cannot have failed here.
    failed = [info.name for info in await client.groups() if info.failed and info.instance is not None]
    if len(failed) > 1:
        raise ConfigError(
            f"several groups have failed on this node: {listed([*map(repr, failed)])}. Nothing was skipped. Name "
            "the group of the value with --group, as the alarm apply-failed does"
        )
    return failed[0] if failed else ""


@command.command(
    "drop",
    epilog="""\b
Examples:
  paxos admin drop shop -c node.toml
  paxos admin drop shop --force --at unix:/run/app/paxos.sock    # the nodes of the group are gone for good
""",
)
@click.argument("group", metavar="GROUP")
@click.option("--force", is_flag=True,
              help=f"Do without the nodes of the group, because they are gone for good. The risk: {RISK}.")  # fmt: skip
@at_option
@click.option("--timeout", type=click.FloatRange(0.001, 86400), default=30.0, show_default=True,
              help="Seconds after which the command gives up. The drop may still happen.")  # fmt: skip
def drop(group: str, force: bool, at: Target, timeout: float) -> None:
    """Drop a group, and DELETE ITS DATA on all nodes.

    Ask any node. The drop needs a majority of the cluster, and a majority of the nodes of the group. After a drop has begun,
    the cluster finishes it by itself, even if this command fails. See `paxos help groups`.
    """

    async def work(client: Operator) -> None:
        if not force:
            way_out = "Only a group that is lost for good needs a drop, by force. Restart a node after that"
            await protect_keys(client, group, way_out)
        await client.drop_group(group, force=force, timeout=timeout)

    at.run(work, late=". The drop may still happen: check with paxos status")
    click.echo(f"{group_title(group)} is dropped" + (f" by force. The risk: {RISK}" if force else ""))


@command.command("purge", epilog="\b\nExamples:\n  paxos admin purge -c node.toml\n")
@at_option
@click.option("--timeout", type=click.FloatRange(0.001, 86400), default=60.0, show_default=True,
              help="Seconds without progress after which the command gives up. The purge goes on.")  # fmt: skip
def purge(at: Target, timeout: float) -> None:
    """DELETE THE HISTORY on all nodes, so that erased data are gone.

    All members delete the log, the checkpoints, the events and the results from before now, and all data that they have set
    aside. The exit status is 0 only when all have done so. See `paxos help your-data`.
    """
    archives = at.run(lambda client: client.admin.purge(timeout=timeout), late=". You may repeat the command")
    click.echo("all members have purged their data directories")
    for archive in archives:
        click.echo(f"the archive {archive} still has the old data, for up to 1.5 retention windows and a day")
    click.echo("the free pages in files of your own state machines may have old data. Only their class can clear them")
    click.echo("earlier backups and exports still have the old data. The cluster does not know where they are")


@command.command(
    "lease",
    epilog="""\b
Examples:
  paxos admin lease -c node.toml
  paxos admin lease 0.5 --shared --group shop --at unix:/run/app/paxos.sock
""",
)
@click.argument("seconds", metavar="[SECONDS]", required=False, type=click.FloatRange(0, LEASE_MAX_SECONDS))
@click.option("--shared", is_flag=True, help="Each voter reads by the lease. Writes then wait for all voters.")
@click.option("--group", metavar="NAME", default="", help="The group.  [default: the main state machine]")
@at_option
def lease(seconds: float | None, shared: bool, group: str, at: Target) -> None:
    """Show or set the length of a group's leases.

    Set it at the group's leader. 0 switches leases off.
    A read by lease needs no message, but trusts the rate of the clocks. See `paxos help guarantees`.
    """
    if shared and seconds is None:
        raise click.UsageError("--shared needs SECONDS, for example: paxos admin lease 0.5 --shared")

    async def work(client: Operator) -> NodeStatus:
        if seconds is not None:
            await _group(client, group).admin.set_lease(seconds, TIMEOUT_SECONDS, shared=shared)
        return await _group(client, group).status()

    status = at.run(work, late=". You may repeat the command")
    click.echo(f"{group_title(group)}: {lease_text(status.lease, status.lease_shared)}")


@command.command(
    "reset-time",
    epilog="""\b
Examples:
  paxos admin reset-time -c node.toml
  paxos admin reset-time --group shop --at unix:/run/app/paxos.sock
""",
)
@click.option(
    "--group", metavar="NAME", default="", help="The group that has the alarm.  [default: the main state machine]"
)
@at_option
def reset_time(group: str, at: Target) -> None:
    """Set the agreed time of a group back. Use this after the alarm clock-wrong.

    Correct the clocks of all nodes first. Then run this command for each group that has the alarm, at one node of this group.
    The agreed time goes back to the wall clocks of a majority. Leases, timers and keys stay as they are. See
    `paxos help guarantees`.
    """
    at.run(
        lambda client: _group(client, group).admin.reset_time(timeout=TIMEOUT_SECONDS),
        late=". You may repeat the command",
    )
    click.echo(f"{group_title(group)}: the agreed time is set to the wall clocks of a majority")


@command.command(
    "resume",
    epilog="""\b
Examples:
  paxos admin resume --all -c node.toml
  paxos admin resume --group shop --at unix:/run/app/paxos.sock
""",
)
@click.option("--group", metavar="NAME", help="Only this group. '' is the main state machine.")
@click.option("--all", "every", is_flag=True, help="All groups.")
@at_option
def resume(group: str | None, every: bool, at: Target) -> None:
    """Allow the timers, outbox and queues of a restored copy.

    A copy is paused, because the original may have done this work already. After this command, the copy does all work that
    is due. For example, it sends the mails in its outbox. Ask a node that holds the group.

    The command also ends the pause of a timer that has failed, or has ended a process twice.
    """
    if every == (group is not None):
        raise click.UsageError("give exactly one of --group, --all")

    async def work(client: Operator) -> list[str]:
        failed = []
        if every:
            await client.ask("CATCHUP")  # a node that still replays its log does not know all groups
        for name in [group] if group is not None else ["", *(info.name for info in await client.groups())]:
            try:
                await _group(client, name).admin.resume(timeout=TIMEOUT_SECONDS)
            except PaxosError as error:
                if not every or isinstance(error, AccessDenied | NodeClosed):
                    raise
                failed.append(f"{group_title(name)} may still be paused: {error}")
            else:
                click.echo(f"{group_title(name)}: timers, outbox and queues are allowed")
        return failed

    if failed := at.run(work, late=". You may repeat the command"):
        raise RequestFailed("\n".join([*failed, "Repeat the command at a node that runs these groups"]))
