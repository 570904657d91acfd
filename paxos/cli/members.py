"""``paxos members`` and ``paxos member``: show and change the members of a running cluster. Both commands connect to
one node of the cluster."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final

import click

from .resp_client import RequestFailed, request
from .target import Target

#: The node ends a request after a time limit. The command waits this number of seconds longer for the answer.
GRACE: Final = 5.0
#: The number of groups that are printed without --all.
SHOWN: Final = 20
_MAYBE: Final = "The change may still happen"


async def run(at: Target, words: tuple[str, ...], timeout: float, as_json: bool, every: bool = False) -> None:
    """Makes a change, and prints the members. ``words`` are the arguments of ``PAXOS.MEMBER``. Without arguments, this
    function only prints the members. ``every``: print all groups, not only ``SHOWN``.

    Raises :class:`RequestFailed`, also if the node has not joined a cluster yet.
    """
    if words:
        change = ("PAXOS.MEMBER", *words, "TIMEOUT", f"{timeout:g}")
        try:
            fields, reply = await request(
                at, *change, timeout=timeout + GRACE, late=f". {_MAYBE}: check with paxos members"
            )
        except asyncio.CancelledError:
            click.echo(f"interrupted. {_MAYBE}", err=True)
            raise
    else:
        fields, reply = await request(at, "PAXOS.MEMBERS")
    told = _plain(reply)
    node = int(fields["paxos_node_id"])
    if not told["members"]:
        raise RequestFailed(f"node {node} has not joined a cluster yet")
    if as_json:
        click.echo(json.dumps(told))
        return
    for line in _lines(told, node, words, every):
        click.echo(line)


def _plain(reply: list[Any]) -> dict[str, Any]:
    """Turns a reply, a flat list of keys and values, into a dictionary."""
    told = _pairs(reply)
    told["pending"] = bool(told["pending"])
    told["members"] = [_pairs(row) for row in told["members"]]
    told["groups"] = [{**group, "here": bool(group["here"])} for group in map(_pairs, told.get("groups", ()))]
    return told


def _pairs(row: list[Any]) -> dict[str, Any]:
    values = [value.decode() if isinstance(value, bytes) else value for value in row]
    return dict(zip(values[::2], values[1::2], strict=True))


def _lines(told: dict[str, Any], node: int, words: tuple[str, ...], every: bool) -> list[str]:
    rows = [("node", "role", "address", "data directory")]
    for member in told["members"]:
        role = member["role"] if member["replaces"] is None else f"{member['role']}, for {member['replaces']}"
        known = member["incarnation"][:8] or "not joined yet"
        rows.append((str(member["node_id"]), role, member["address"] or "as in --cluster", known))
    pending = "; a change of the voters is not in force yet" if told["pending"] else ""
    head = f"members, version {told['version']}, as node {node} knows them{pending}"
    return [head, *_columns(rows), *_groups(told["groups"], every), *_advice(told, words)]


def _columns(rows: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


def _groups(groups: list[dict[str, Any]], every: bool) -> Iterator[str]:
    """Describes the groups. Those with something under way come first, because they may hold up a change."""
    if not groups:
        return
    rows = [_group(group) for group in groups]
    rows.sort(key=lambda row: not row[-1])
    yield ""
    yield f"groups besides the first one: {len(rows)}, with something under way: {sum(bool(row[-1]) for row in rows)}"
    if masters := Counter(group["master"] for group in groups if group["master"]):
        yield ", ".join(f"node {node} leads {count}" for node, count in sorted(masters.items()))
    yield from _columns([("group", "master", "voters", "under way"), *(rows if every else rows[:SHOWN])])
    if len(rows) > SHOWN and not every:
        yield f"… and {len(rows) - SHOWN} more: paxos members --all shows them"


def _group(group: dict[str, Any]) -> tuple[str, ...]:
    work = [f"node {node} joins" for node in group["joining"]] + [f"node {node} leaves" for node in group["leaving"]]
    if group["here"] and not group["master"]:
        work.append("waits for a master")
    master = str(group["master"] or "none") if group["here"] else "ask a voter"
    return group["name"], master, ",".join(map(str, group["voters"])), ", ".join(work)


def _advice(told: dict[str, Any], words: tuple[str, ...]) -> list[str]:
    """Returns the command that starts the new node, if it has not joined yet."""
    if not words or words[0] not in ("ADD", "REPLACE"):
        return []
    new = int(words[2] if words[0] == "REPLACE" else words[1])
    if not any(member["node_id"] == new and not member["incarnation"] for member in told["members"]):
        return []
    named = [f"{member['node_id']}={member['address']}" for member in told["members"] if member["address"]]
    known = len(named) == len(told["members"])
    there = ",".join(named if known else ["LIST", *named])
    where = "" if known else ". For LIST, give the --cluster of the other nodes"
    return [
        f"now start node {new}, with an empty directory: paxos serve --id {new} --cluster {there} --data … --resp …{where}",
        f"if the other nodes have --secret or --tls, add the same --secret FILE, or --tls DIR for node {new}",
    ]
