"""``paxos member``: changes the members of a running cluster."""

from __future__ import annotations

import asyncio
import functools
import json
from collections.abc import Callable
from typing import Any, Final

import click

from paxos.cli.output import columns, member_cells
from paxos.cli.params import check_address, json_option, node_id, parsed
from paxos.cli.resp_client import RequestFailed, as_dict, request
from paxos.cli.target import Target, at_option

#: The node ends a request after a time limit. The command waits this number of seconds longer for the answer.
GRACE: Final = 5.0
#: Seconds between two questions what a change waits for.
ASK_EVERY: Final = 3.0
_MAYBE: Final = "The change may still happen"

EXAMPLES: Final = """\
paxos member add 4 10.0.0.4:7101 --at 10.0.0.1:6379
paxos member add 6 10.0.0.6:7101 --observer --at 10.0.0.1:6379
paxos member replace 2 5 10.0.0.5:7101 --at 10.0.0.1:6379      # the machine of node 2 is lost
paxos member remove 1 --at 10.0.0.3:6379
paxos member remove 1 --force --at 10.0.0.3:6379               # even if no majority of the others is up
paxos member remove 1 --give-up shop --at 10.0.0.3:6379        # even if the group shop loses its data
paxos member promote 6 --at 10.0.0.1:6379
paxos member move 4 10.0.1.4:7101 --at 10.0.0.1:6379
paxos member voters shop 1,2,5 --at 10.0.0.1:6379
paxos member voters shop all --at 10.0.0.1:6379
"""


def _examples(command: str) -> str:
    """Returns the end of the help text of a command."""
    lines = [f"  {line}" for line in EXAMPLES.splitlines() if line.startswith(command)]
    return "\n".join(["\b", "Examples:", *lines])


async def _run(at: Target, words: tuple[str, ...], timeout: float, as_json: bool) -> None:
    """Makes a change, and prints the members. ``words`` are the arguments of ``PAXOS.MEMBER``."""
    change = ("PAXOS.MEMBER", *words, "TIMEOUT", f"{timeout:g}")
    progress = asyncio.create_task(_show_waiting(at))
    try:
        fields, reply = await request(at, *change, timeout=timeout + GRACE, late=f". {_MAYBE}: check with paxos status")
    except asyncio.CancelledError:
        click.echo(f"interrupted. {_MAYBE}", err=True)
        raise
    finally:
        progress.cancel()
    told = as_dict(reply)
    told["pending"], told["members"] = bool(told["pending"]), [as_dict(row) for row in told["members"]]
    told["waiting"] = [sentence.decode() for sentence in told.get("waiting", ())]
    click.echo(json.dumps(told) if as_json else "\n".join(_lines(told, fields["paxos_node_id"]) + _advice(told, words)))


def _lines(told: dict[str, Any], node: str) -> list[str]:
    pending = "; a change of the voters is not in force yet" if told["pending"] else ""
    return [
        f"members, version {told['version']}, as node {node} knows them{pending}",
        *columns([("node", "role", "address", "data directory"), *map(member_cells, told["members"])]),
        *(f"waiting: {sentence}" for sentence in told["waiting"]),
    ]


async def _show_waiting(at: Target) -> None:
    """Prints what the changes of the members wait for, each sentence once."""
    shown: set[bytes] = set()
    while True:
        await asyncio.sleep(ASK_EVERY)
        try:
            _, reply = await request(at, "PAXOS.MEMBERS")
        except RequestFailed as error:
            click.echo(f"cannot ask what the change waits for: {error}", err=True)
            return
        for sentence in as_dict(reply).get("waiting", ()):
            if sentence not in shown:
                shown.add(sentence)
                click.echo(f"waiting: {sentence.decode()}", err=True)


def _advice(told: dict[str, Any], words: tuple[str, ...]) -> list[str]:
    """Returns the command that starts the new node, if it has not joined yet, or the result of ``voters``."""
    if words[0] == "VOTERS":
        return [f"group {words[1]!r} has its new voters: paxos status --all shows them"]
    if words[0] not in ("ADD", "REPLACE"):
        return []
    new = int(words[2] if words[0] == "REPLACE" else words[1])
    if not any(member["node_id"] == new and not member["incarnation"] for member in told["members"]):
        return []
    named = [f"{member['node_id']}={member['address']}" for member in told["members"] if member["address"]]
    known = len(named) == len(told["members"])
    there = ",".join(named if known else ["LIST", *named])
    where = "" if known else ". For LIST, give the cluster= of the other nodes"
    return [
        f"now start node {new}, with an empty directory: paxos run node.toml --node-id {new} --cluster {there}{where}",
        "if the other nodes run your own program, run that instead, with the same id and cluster",
        f"if the other nodes have secret= or tls=, node {new} needs the same secret, or a certificate of its own",
        "a node with join= needs no list of the others, and may keep its directory from before a removal",
    ]


def _change(words: Callable[..., tuple[object, ...]]) -> click.Command:
    """Makes a subcommand of ``paxos member`` from a function that returns the arguments of ``PAXOS.MEMBER``."""

    @at_option
    @click.option("--timeout", type=click.FloatRange(0.001, 86400), default=30.0, show_default=True,
                  help="Seconds after which the command gives up. The change may still happen.")  # fmt: skip
    @json_option
    @functools.wraps(words)
    def run(at: Target, timeout: float, as_json: bool, **given: Any) -> None:
        asyncio.run(_run(at, tuple(map(str, words(**given))), timeout, as_json))

    return command.command(epilog=_examples(f"paxos member {words.__name__}"))(run)


@click.group("member", epilog=_examples("paxos member"))
def command() -> None:
    """Change the members of a running cluster, at any of its nodes.

    You may repeat a command: if the change is already made, it succeeds. See docs/how-to/members.md.
    """


@_change
@click.argument("id_", metavar="ID", type=node_id)
@click.argument("address", metavar="HOST:PORT", callback=parsed(check_address))
@click.option("--observer", is_flag=True, help="The node learns, but never votes.")
def add(id_: int, address: str, observer: bool) -> tuple[object, ...]:
    """Add a node to the cluster. HOST:PORT is where the other nodes find it.

    Start the node before or after this command, with an empty directory. It votes as soon as it has caught up.
    """
    return "ADD", id_, address, *(["OBSERVER"] if observer else [])


@_change
@click.argument("id_", metavar="ID", type=node_id)
@click.option("--force", is_flag=True,
              help="Remove the node even if no majority of the remaining voters is connected. If that majority never "
              "returns, the cluster stops for good.")  # fmt: skip
@click.option("--give-up", "groups", metavar="GROUP", multiple=True,
              help="Do not wait for this group. It may lose its majority, or all its data. May be repeated.")  # fmt: skip
def remove(id_: int, force: bool, groups: tuple[str, ...]) -> tuple[object, ...]:
    """Remove a member, and wait until the removal is in force. If the member is the leader, it hands over first.

    The removal waits until each group does without the member, also with --force.
    """
    return "REMOVE", id_, *(["FORCE"] if force else []), *(word for name in groups for word in ("GIVEUP", name))


@_change
@click.argument("old", metavar="OLD", type=node_id)
@click.argument("new", metavar="NEW", type=node_id)
@click.argument("address", metavar="HOST:PORT", callback=parsed(check_address))
def replace(old: int, new: int, address: str) -> tuple[object, ...]:
    """Replace the voter OLD, which may be dead, by the new node NEW.

    The command ends when NEW is a member. Start NEW with an empty directory. As soon as it has caught up, it gets the
    vote, and OLD is removed. Keep the data of OLD as long as `paxos status` lists it.
    """
    return "REPLACE", old, new, address


@_change
@click.argument("id_", metavar="ID", type=node_id)
def promote(id_: int) -> tuple[object, ...]:
    """Make an observer a voter, as soon as it has caught up."""
    return "PROMOTE", id_


@_change
@click.argument("id_", metavar="ID", type=node_id)
@click.argument("address", metavar="HOST:PORT", callback=parsed(check_address))
def move(id_: int, address: str) -> tuple[object, ...]:
    """Change the address at which the other nodes find a member. The member must listen at the new address."""
    return "MOVE", id_, address


@_change
@click.argument("group", metavar="GROUP")
@click.argument("ids", metavar="ID,ID,...")
def voters(group: str, ids: str) -> tuple[object, ...]:
    """Give a group other voters, and wait until it has them. The word all means all voters of the cluster.

    From now on the cluster keeps this number of voters for the group, as far as it has nodes.
    """
    return "VOTERS", group, ids
