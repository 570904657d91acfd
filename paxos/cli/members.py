"""``paxos members``: shows the members and the groups of a running cluster."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final

import click

from paxos.cli.params import json_option
from paxos.cli.resp_client import RequestFailed, as_dict, request
from paxos.cli.target import Target, at_option

#: The number of groups that are printed without --all.
SHOWN: Final = 20


def print_members(fields: dict[str, str], reply: list[Any], as_json: bool, every: bool = False) -> dict[str, Any]:
    """Prints the reply to ``PAXOS.MEMBERS``, and returns it as a dictionary. ``fields``: the ``INFO`` of the node.

    ``every``: print all groups, not only ``SHOWN``. Raises :class:`RequestFailed` if the node has not joined a cluster yet.
    """
    told = as_dict(reply)
    told["pending"] = bool(told["pending"])
    told["members"] = [as_dict(row) for row in told["members"]]
    told["groups"] = [
        group | {flag: bool(group[flag]) for flag in ("here", "dropping", "failed", "hangs")}
        for group in map(as_dict, told.get("groups", ()))
    ]
    if "waiting" in told:
        told["waiting"] = [sentence.decode() for sentence in told["waiting"]]
    node = int(fields["paxos_node_id"])
    if not told["members"]:
        raise RequestFailed(f"node {node} has not joined a cluster yet")
    click.echo(json.dumps(told) if as_json else "\n".join(_lines(told, node, every)))
    return told


def _lines(told: dict[str, Any], node: int, every: bool) -> list[str]:
    rows = [("node", "role", "address", "data directory")]
    for member in told["members"]:
        role = member["role"] if member["replaces"] is None else f"{member['role']}, for {member['replaces']}"
        known = member["incarnation"][:8] or "not joined yet"
        rows.append((str(member["node_id"]), role, member["address"] or "as in --cluster", known))
    pending = "; a change of the voters is not in force yet" if told["pending"] else ""
    head = f"members, version {told['version']}, as node {node} knows them{pending}"
    waiting = [f"waiting: {sentence}" for sentence in told.get("waiting", ())]
    return [head, *_columns(rows), *waiting, *_groups(told["groups"], every)]


def _columns(rows: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


def _groups(groups: list[dict[str, Any]], every: bool) -> Iterator[str]:
    """Describes the groups. Those that have failed or hang come first, then those that may delay a change."""
    if not groups:
        return
    rows = [_group(group) for group in groups]
    broken = {group["name"] for group in groups if group["failed"] or group["hangs"]}
    rows.sort(key=lambda row: (row[0] not in broken, not row[-1]))
    yield ""
    yield f"groups besides the first one: {len(rows)}, with something under way: {sum(bool(row[-1]) for row in rows)}"
    if masters := Counter(group["master"] for group in groups if group["master"]):
        yield ", ".join(f"node {node} leads {count}" for node, count in sorted(masters.items()))
    yield from _columns([("group", "master", "voters", "under way"), *(rows if every else rows[:SHOWN])])
    if len(rows) > SHOWN and not every:
        yield f"… and {len(rows) - SHOWN} more: paxos members --all shows them"


def _group(group: dict[str, Any]) -> tuple[str, ...]:
    work = [f"node {node} joins" for node in group["joining"]] + [f"node {node} leaves" for node in group["leaving"]]
    if (missing := group["wanted"] - len(group["voters"])) > len(group["joining"]):
        work.append(f"misses {missing} of {group['wanted']} voters")
    if group["failed"]:
        work.append("HAS FAILED on this node")
    if group["hangs"]:
        work.append("HANGS on this node")
    if group["dropping"]:
        work.append("is being dropped")
    if group["here"] and not group["master"]:
        work.append("waits for a master")
    master = str(group["master"] or "none") if group["here"] else "ask a voter"
    return group["name"], master, ",".join(map(str, group["voters"])), ", ".join(work)


@click.command(
    "members",
    epilog="""\b
Examples:
  paxos members --at 10.0.0.1:6379
  paxos members --at unix:/run/app/paxos.sock
  paxos members --at 10.0.0.1:6379 --json | jq '.members[].node_id'
  paxos members --at 10.0.0.1:6379 --json | jq '.groups[] | select(.master == 2) | .name'
""",
)
@at_option
@click.option("--all", "every", is_flag=True, help="Show all groups, not only 20. --json always has all groups.")
@json_option
def command(at: Target, every: bool, as_json: bool) -> None:
    """Show the members of a cluster, as a running node knows them.

    The command fails until this node has joined a cluster.

    If the cluster has groups, the command also shows their masters and voters. Groups that have failed or hang on
    this node come first, then those that change their voters or have no master. Lines that begin with "waiting" say what a
    change waits for.

    \b
    Roles:
      voter     votes, and may become the master
      learner   becomes a voter as soon as it has caught up
      follower  learns and answers reads, but never votes
      leaving   is being removed, and may still vote in groups: keep it until it is no member
    """
    print_members(*asyncio.run(request(at, "PAXOS.MEMBERS")), as_json, every)
