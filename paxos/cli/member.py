"""``paxos member``: changes the members of a running cluster."""

import asyncio
import functools
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import asdict
from typing import Any, Final

import click

from paxos import ConfigError, GroupInfo, Members, PaxosError
from paxos.cli.config_option import settings
from paxos.cli.files import showing_progress
from paxos.cli.output import columns, member_cells
from paxos.cli.params import check_address, json_option, node_id, parse_nodes, parsed
from paxos.cli.run_settings import REDIS
from paxos.cli.target import Operator, Target, at_option
from paxos.errors import listed, shell_command
from paxos.group.members.placement import RebalancePlan, tolerated_losses

#: Seconds between two polls for the reasons why a change is still pending.
POLL_SECONDS: Final = 3.0
#: Seconds for which a plan waits for nodes that join, and seconds after which a rebalancing says what its moves wait for.
PLANNING_SECONDS, SLOW_MOVE_SECONDS = 30.0, 20.0
#: The number of moves that a plan lists before it asks.
MOVES_SHOWN: Final = 30

EXAMPLES: Final = """\
paxos member add 4 10.0.0.4:7101 -c node.toml
paxos member add 6 10.0.0.6:7101 --observer -c node.toml
paxos member replace 2 5 10.0.0.5:7101 -c node.toml      # the machine of node 2 is lost
paxos member remove 1 -c node.toml
paxos member remove 1 --force -c node.toml               # even if no majority of the others is up
paxos member remove 1 --give-up shop -c node.toml        # even if the group shop loses its data
paxos member promote 6 -c node.toml
paxos member move 4 10.0.1.4:7101 -c node.toml
paxos member voters shop 1,2,5 -c node.toml
paxos member voters shop all -c node.toml
paxos member rebalance --replicas 3 -c node.toml         # three copies of each group, spread over all nodes
paxos member rebalance --dry-run -c node.toml
paxos member rebalance --unpin shop --yes -c node.toml
"""


def _examples(command: str) -> str:
    """Returns the end of the help text of a command."""
    lines = [f"  {line}" for line in EXAMPLES.splitlines() if line.startswith(command)]
    return "\n".join(["\b", "Examples:", *lines])


async def _run(client: Operator, change: Callable[[], Awaitable[Members]]) -> tuple[int, dict[str, Any]]:
    """Makes a change. Returns the id of the connected node, and a dict of the members and the reasons for pending changes."""
    own = (await client.status()).node_id
    progress = asyncio.create_task(_show_waiting(client))
    try:
        members = await change()
    except asyncio.CancelledError:
        click.echo("interrupted. The change may still happen", err=True)
        raise
    finally:
        progress.cancel()
    waiting = await _waiting(client) if own in members.ids else None  # a removed node may have exited
    return own, asdict(members) | {"waiting": waiting or []}


def _lines(result: dict[str, Any], node: int) -> list[str]:
    pending = "; a change of the voters is not in force yet" if result["pending"] else ""
    return [
        f"members, version {result['version']}, as node {node} knows them{pending}",
        *columns([("node", "role", "address", "data directory"), *map(member_cells, result["members"])]),
        *(f"waiting: {sentence}" for sentence in result["waiting"]),
    ]


async def _waiting(client: Operator) -> list[str] | None:
    """Returns why membership changes are pending. Returns None on an error, so that the change does not seem to have failed."""
    try:
        return list(await client.ask("WAITING"))
    except PaxosError as error:
        click.echo(f"cannot ask what the change waits for: {error}", err=True)
        return None


async def _show_waiting(client: Operator, after: float = 0.0) -> None:
    """Polls for the reasons why membership changes are pending, and prints each reason once. Begins ``after`` seconds later."""
    shown: set[str] = set()
    await asyncio.sleep(after + POLL_SECONDS)
    while (sentences := await _waiting(client)) is not None:
        for sentence in sentences:
            if sentence not in shown:
                shown.add(sentence)
                click.echo(f"waiting: {sentence}", err=True)
        await asyncio.sleep(POLL_SECONDS)


async def protect_keys(client: Operator, group: str, way_out: str) -> None:
    """Raises ConfigError if ``group`` is the Redis service's group. A node without that group could serve no keys."""
    if group == REDIS and any(info.name == info.kind == REDIS for info in await client.groups()):
        raise ConfigError(
            f"group {group!r} has the keys of the Redis service, and each node serves all keys. {way_out}"
        )


def _advice(result: dict[str, Any], arguments: dict[str, Any]) -> list[str]:
    """Returns the closing lines of the output: how to start a new node that has not joined yet, or the result of ``voters``."""
    if "group" in arguments:
        return [f"group {arguments['group']!r} has its new voters: paxos status --all shows them"]
    new = arguments.get("new")
    not_joined = [member["node_id"] for member in result["members"] if not member["incarnation"]]
    if new not in not_joined:
        return []
    context = click.get_current_context()
    file = context.meta["config"] or "node.toml"
    cluster = {} if context.params["at"] else settings("cluster").cluster  # --at may name another cluster
    addresses = {member["node_id"]: member["address"] or cluster.get(member["node_id"]) for member in result["members"]}
    pairs = [f"{node}={address}" for node, address in addresses.items() if address]
    has_all_addresses = len(pairs) == len(result["members"])
    cluster_option = ",".join(pairs if has_all_addresses else ["LIST", *pairs])
    hint = "" if has_all_addresses else ". For LIST, give the cluster= of the other nodes"
    run = shell_command("paxos run", file, node_id=new, cluster=cluster_option)
    return [
        f"now start node {new}, with an empty directory: {run}{hint}",
        "if the other nodes run your own program, run that instead, with the same id and cluster",
        f"if the other nodes have secret= or tls=, node {new} needs the same secret, or a certificate of its own",
        "a node with join= needs no list of the others, and may keep its directory from before a removal",
    ]


def _change(change: Callable[..., Awaitable[Members]]) -> click.Command:
    """Makes a subcommand of ``paxos member`` from a function that makes a change with a client."""

    @at_option
    @click.option("--timeout", type=click.FloatRange(0.001, 86400), default=30.0, show_default=True,
                  help="Seconds after which the command gives up. The change may still happen.")  # fmt: skip
    @json_option
    @functools.wraps(change)
    def run(at: Target, timeout: float, as_json: bool, **given: Any) -> None:
        late = ". Check with paxos status whether the change has happened"
        node, result = at.run(lambda client: _run(client, lambda: change(client, timeout, **given)), late)
        click.echo(json.dumps(result) if as_json else "\n".join(_lines(result, node) + _advice(result, given)))

    return command.command(epilog=_examples(f"paxos member {change.__name__}"))(run)


@click.group("member", epilog=_examples("paxos member"))
def command() -> None:
    """Change the members of a running cluster, at any of its nodes.

    You may repeat a command: if the change is already made, it succeeds. See `paxos help members`.
    """


@_change
@click.argument("new", metavar="ID", type=node_id)
@click.argument("address", metavar="HOST:PORT", callback=parsed(check_address))
@click.option("--observer", is_flag=True, help="The node learns, but never votes.")
async def add(client: Operator, timeout: float, new: int, address: str, observer: bool) -> Members:
    """Add a node to the cluster. HOST:PORT is where the other nodes find it.

    Start the node before or after this command, with an empty directory. It votes as soon as it has caught up.
    """
    return await client.admin.add(new, address, observer=observer, timeout=timeout)


@_change
@click.argument("id_", metavar="ID", type=node_id)
@click.option("--force", is_flag=True,
              help="Remove the node even if no majority of the remaining voters is connected. If that majority never "
              "returns, the cluster stops for good.")  # fmt: skip
@click.option("--give-up", "groups", metavar="GROUP", multiple=True,
              help="Do not wait for this group. It may lose its majority, or all its data. May be repeated.")  # fmt: skip
async def remove(client: Operator, timeout: float, id_: int, force: bool, groups: tuple[str, ...]) -> Members:
    """Remove a member, and wait until the removal is in force. If the member is the leader, it hands over first.

    The removal waits until each group does without the member, also with --force.
    """
    return await client.admin.remove(id_, force=force, give_up=groups, timeout=timeout)


@_change
@click.argument("old", metavar="OLD", type=node_id)
@click.argument("new", metavar="NEW", type=node_id)
@click.argument("address", metavar="HOST:PORT", callback=parsed(check_address))
async def replace(client: Operator, timeout: float, old: int, new: int, address: str) -> Members:
    """Replace the voter OLD, which may be dead, by the new node NEW.

    The command ends when NEW is a member. Start NEW with an empty directory. As soon as it has caught up, it gets the
    vote, and OLD is removed. Keep the data of OLD as long as `paxos status` lists it.
    """
    return await client.admin.replace(old, new, address, timeout=timeout)


@_change
@click.argument("id_", metavar="ID", type=node_id)
async def promote(client: Operator, timeout: float, id_: int) -> Members:
    """Make an observer a voter, as soon as it has caught up."""
    return await client.admin.promote(id_, timeout=timeout)


@_change
@click.argument("id_", metavar="ID", type=node_id)
@click.argument("address", metavar="HOST:PORT", callback=parsed(check_address))
async def move(client: Operator, timeout: float, id_: int, address: str) -> Members:
    """Change the address at which the other nodes find a member. The member must listen at the new address."""
    return await client.admin.move(id_, address, timeout=timeout)


@_change
@click.argument("group", metavar="GROUP")
@click.argument(
    "ids", metavar="ID,ID,...", callback=parsed(lambda text: None if text.lower() == "all" else parse_nodes(text))
)
async def voters(client: Operator, timeout: float, group: str, ids: tuple[int, ...] | None) -> Members:
    """Give a group other voters, and wait until it has them. The word all means all voters of the cluster.

    From now on the cluster keeps this number of voters for the group, as far as it has nodes. The group is pinned: `paxos
    member rebalance` leaves it where it is.
    """
    if ids is not None:
        await protect_keys(client, group, "So the group must stay on all nodes: add or remove nodes instead")
    await client.admin.set_voters(group, ids, timeout=timeout)
    return await client.members()


def _replicas(text: str) -> int:
    """Parses ``--replicas``. The word all gives 0, because None means that the option is absent."""
    if text.lower() != "all" and not (text.isdecimal() and int(text)):
        raise ValueError(f"{text!r} must be a number of voters, such as 3, or the word all")
    return int(text) if text.isdecimal() else 0


def _plan_lines(plan: RebalancePlan, groups: list[GroupInfo], members: Members, most: int | None) -> Iterator[str]:
    """Describes a plan, with at ``most`` this many of its moves."""
    moves = [move for move in plan.moves if move.before != move.after]
    new = {move.id: move.after for move in moves}
    now = Counter(node for group in groups for node in group.voters)
    then = Counter(node for group in groups for node in new.get(group.id, group.voters))
    if moves:
        rows = [(move.name, *(",".join(map(str, ids)) for ids in (move.before, move.after))) for move in moves[:most]]
        yield from columns([("group", "voters now", "afterwards"), *rows])
        yield f"and {len(moves) - len(rows)} more, which --dry-run lists\n" if len(rows) < len(moves) else ""
    nodes = [(str(node), zone, str(now[node]), str(then[node])) for node, zone in plan.zones.items()]
    yield from columns([("node", "zone", "groups now", "afterwards"), *nodes])
    copies = sum(len({*move.after} - {*move.before}) for move in moves)
    yield f"\nreplicas: {plan.replicas or 'all'}; groups to move: {len(moves)} of {len(groups)}; copies to make: {copies}"
    if plan.pinned:
        yield f"pinned, so not moved: {listed(plan.pinned)}"
    losses = Counter((tolerated_losses(len(move.before)), tolerated_losses(len(move.after))) for move in moves)
    for (before, after), count in sorted(losses.items()):
        if after < before:
            yield f"warning: {count} of the groups will survive fewer losses of nodes: {after} instead of {before}"
    if not plan.replicas:
        yield "note: groups are on all nodes, so more nodes add no capacity. --replicas 3 changes that"
    elif members.observers:
        yield "warning: observers follow only the groups that stay on all nodes"
    if plan.replicas and any(len(move.after) < len(plan.zones) for move in moves):
        yield (
            "warning: callers at an embedded node or a Unix socket cannot follow a group to another machine. "
            "Programs reach all groups with paxos.connect at TCP addresses"
        )


async def _carry_out(client: Operator, plan: RebalancePlan, timeout: float) -> None:
    finished = 0

    async def step(**arguments: object) -> list[int]:
        nonlocal finished
        progress("moving groups", finished, len(plan.moves))
        reasons = asyncio.create_task(_show_waiting(client, after=SLOW_MOVE_SECONDS))
        try:
            ended: list[int] = await client.ask("MOVEGROUPS", timeout, **arguments)
        finally:
            reasons.cancel()
        finished += len(ended)
        return ended

    try:
        with showing_progress() as progress:
            await plan.carry_out(step)
    finally:
        if finished < len(plan.moves):
            text = "Moves that have begun go on. Repeat the command for the rest"
            click.echo(f"stopped after {finished} of {len(plan.moves)} groups. {text}", err=True)


@command.command(epilog=_examples("paxos member rebalance"))
@at_option
@click.option("--replicas", metavar="N", callback=parsed(_replicas),
              help="The number of voters for old and new groups, or the word all. The cluster records it.")  # fmt: skip
@click.option("--unpin", metavar="GROUP", multiple=True, help="Let the cluster place this group. May be repeated.")
@click.option("--dry-run", is_flag=True, help="Only print the plan, with all its moves.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@click.option("--timeout", type=click.FloatRange(0.001, 86400), default=600.0, show_default=True,
              help="Seconds within which the next group must finish its move.")  # fmt: skip
@json_option
def rebalance(
    at: Target, replicas: int | None, unpin: tuple[str, ...], dry_run: bool, yes: bool, timeout: float, as_json: bool
) -> None:
    """Spread the groups evenly over the zones and nodes. Shows its plan, asks, and moves a few groups at a time.

    All groups take writes meanwhile. You may interrupt the command, and repeat it. It refuses while a member is down, or a
    deployment is open. Across machines, each voter needs serve at a TCP address. See `paxos help groups`.
    """

    async def show_plan(client: Operator) -> RebalancePlan:
        plan: RebalancePlan = await client.ask(
            "PLANMOVES", min(timeout, PLANNING_SECONDS), replicas=replicas, unpin=unpin
        )
        lines = _plan_lines(plan, await client.groups(), await client.members(), None if dry_run else MOVES_SHOWN)
        click.echo("\n".join(lines), err=as_json)
        return plan

    async def move_groups(client: Operator) -> None:
        if replicas is not None:
            await client.admin.set_replicas(replicas or None)  # for this call, None means all
        await _carry_out(client, plan, timeout)

    plan = at.run(show_plan)
    if not dry_run:
        if plan.moves and not yes:
            click.confirm("Carry out this plan? (--yes skips this question)", abort=True, err=True)
        at.run(move_groups)
        click.echo("the groups are in place", err=as_json)
    if as_json:
        click.echo(json.dumps(asdict(plan)))
