"""``paxos status``: shows a running cluster on one screen. :mod:`paxos.node.status.overview` describes the data."""

import json
import textwrap
import time
from collections.abc import Collection, Iterator
from typing import Any, Final

import click

from paxos.cli.output import columns, member_cells
from paxos.cli.params import json_option
from paxos.cli.target import RequestFailed, Target, at_option
from paxos.errors import WHY_LITTLE_SPACE, listed

#: The exit statuses. 1 and 2 have the same meaning as in all commands.
EXIT: Final = {"healthy": 0, "degraded": 3, "down": 4}
_COLORS: Final = {"healthy": "green", "degraded": "yellow", "down": "red"}
#: The numbers of groups, of alarms and of slow commands and calls that are printed without --all.
GROUPS_SHOWN, ALARMS_SHOWN, SLOW_CALLS_SHOWN = 20, 8, 6
#: Seconds between two views of --watch.
WATCH_EVERY_SECONDS: Final = 2.0
#: Print a note about a certificate that expires within this many seconds.
SOON_SECONDS: Final = 30 * 86400


def _lines(overview: dict[str, Any], every: bool) -> Iterator[str]:
    health = click.style(overview["health"], fg=_COLORS[overview["health"]], bold=True)
    yield f"the cluster is {health}, as node {overview['node_id']} sees it"
    if overview["cluster_id"]:
        yield f"its id is {overview['cluster_id']}, and it was made {_duration(overview['cluster_age'])} ago"
    if overview["members"]:
        yield ""
        yield from _members(overview)
        yield from _links(overview["members"])
        yield from _limits(overview["members"], every)
        yield from _expiring(overview)
    if overview["unused"]:
        yield ""
        yield from _item(
            f"note: values may be stored under names that no member's schema has: {listed(overview['unused'])}",
            "what to do: Nothing, while a release may need them again. To count and delete them: paxos admin drop-data",
        )
    if overview["problems"] or overview["waiting"]:
        yield ""
    for problem in overview["problems"]:
        yield from _item(f"problem: {problem['text']}", f"what to do: {problem['advice']}")
    yield from (f"waiting: {sentence}" for sentence in overview["waiting"])
    yield from _slow(overview["slow"], None if every else SLOW_CALLS_SHOWN)
    yield from _groups(overview, None if every else GROUPS_SHOWN)
    yield from _alarms(overview["alarms"], None if every else ALARMS_SHOWN)


def _item(head: str, *paragraphs: str) -> Iterator[str]:
    yield head
    for text in paragraphs:  # paths and commands stay whole, so that they can be copied
        yield from (f"  {line}" for line in textwrap.wrap(text, 116, break_long_words=False, break_on_hyphens=False))


def _duration(seconds: float) -> str:
    unit, name = next((each for each in ((86400, "d"), (3600, "h"), (60, "min")) if seconds >= 2 * each[0]), (1, "s"))
    return f"{seconds // unit:.0f} {name}"


def _expiring(overview: dict[str, Any]) -> Iterator[str]:
    """Lists certificates that expire soon but have no alarm yet: the alarm may wait for the last fifth of their lifetime."""
    warned = {alarm["node_id"] for alarm in overview["alarms"] if alarm["kind"] == "certificate" and alarm["active"]}
    ends = {
        each["node_id"]: each["certificate_expires"] for each in overview["members"] if each["node_id"] not in warned
    }
    if soon := {node: left for node, end in ends.items() if end and 0 < (left := end - time.time()) < SOON_SECONDS}:
        yield ""
        yield from _item(
            f"note: a certificate of {_nodes(soon)} expires in {_duration(min(soon.values()))}",
            "what to do: Unless a tool renews it, replace it before then; see `paxos help security`",
        )


def _nodes(ids: Collection[int]) -> str:
    return f"node{'s' if len(ids) > 1 else ''} {', '.join(map(str, sorted(ids)))}"


def _members(overview: dict[str, Any]) -> list[str]:
    rows = [
        ["node", "role", "address", "data directory", "release", "lag", "free", "log write", "leads", "certificate",
         "archive lag", "comparison lag", "zone", "build"]
    ]  # fmt: skip
    for member in overview["members"]:
        row = member_cells(member)
        row[1] += ", leader" if member["node_id"] == overview["leader"] else ""
        if member["answers"]:
            write, expires = member["log_write"], member["certificate_expires"]
            left = expires and expires - time.time()
            row += [
                member["release"], str(member["lag"]), f"{member['disk_free'] / 2**30:.1f} GiB",
                "idle" if write is None else f"{write * 1000:.1f} ms", str(member["leads"]) if overview["group_count"] else "",
                "" if left is None else f"{_duration(left)} left" if left > 0 else "EXPIRED",
                "" if member["archive_lag"] is None else f"{member['archive_lag']:.0f} s",
                _duration(member["comparison_lag"]) if member["comparison_lag"] >= 60 else "",  # a short lag is normal
                "" if member["zone"] == member["address"].rpartition(":")[0].strip("[]") else member["zone"],
                member.get("build") or "",
            ]  # fmt: skip
        else:
            row += ["NO ANSWER" if member["connected"] else "NO CONNECTION", *[""] * 9]
        rows.append(row)
    used = [column for column in zip(*rows, strict=True) if any(column[1:])]
    return columns(list(zip(*used, strict=True)))


def _links(members: list[dict[str, Any]]) -> list[str]:
    ids = [member["node_id"] for member in members]
    rows = []
    for member in members:
        links = [link for link in member["links"] or () if link["round_trip"]]
        cells = {link["to"]: f"{link['round_trip'] * 1000:.1f} ms, {link['queued'] >> 10} KiB" for link in links}
        if cells:
            rows.append([f"from {member['node_id']}", *(cells.get(to, "-") for to in ids)])
    return ["", *columns([["round trip, queue", *(f"to {to}" for to in ids)], *rows])] if rows else []


def _limits(members: list[dict[str, Any]], every: bool) -> Iterator[str]:
    """Shows the highest usage of each limit. Always shows database-bytes, because that limit is far below the free space."""
    found = [{**limit, "node": member["node_id"]} for member in members for limit in member["limits"] or ()]
    rows: dict[str, list[str]] = {}
    for limit in sorted(found, key=lambda each: -each["used"] / each["allowed"]):
        name, used, allowed = limit["name"], limit["used"], limit["allowed"]
        if every or 10 * used >= allowed or name == "database-bytes":
            amounts = [f"{n / 2**20:,.1f} MiB" if name.endswith("-bytes") else f"{n:,}" for n in (used, allowed)]
            where = f"node {limit['node']}"
            if limit["group"]:
                where += f", group {limit['group']!r}"
            rows.setdefault(name, [name, f"{100 * used // allowed} %", *amounts, where])
    if rows:
        yield from ["", *columns([["limit", "full", "used", "allowed", "fullest at"], *rows.values()])]
    if "database-bytes" in rows:
        yield f"note: databases may use less than the disk has free, because {WHY_LITTLE_SPACE}"


def _slow(slow: list[dict[str, str]], most: int | None) -> Iterator[str]:
    if not slow:
        return
    yield ""
    yield "slow in the last 5 minutes:"
    for advice in dict.fromkeys(each["advice"] for each in slow[:most]):
        texts = [each["text"] for each in slow[:most] if each["advice"] == advice]
        yield from _item("\n".join(texts), f"what to do: {advice}")
    if most is not None and len(slow) > most:
        yield f"… and {len(slow) - most} more: paxos status --all shows them"


def _groups(overview: dict[str, Any], most: int | None) -> Iterator[str]:
    replicas = f"; replicas: {overview['replicas']}" if overview.get("replicas") else ""
    if not (overview["group_count"] or replicas):
        return
    yield ""
    yield f"groups besides the first one: {overview['group_count']}, of which need attention: {overview['attention']}{replicas}"
    rows = [
        (
            group["name"], str(group["leader"] or "none") if group["here"] else "ask a voter",
            ",".join(map(str, group["voters"])), "; ".join(group["problems"] + group["changes"]),
        )
        for group in overview["groups"][:most]
    ]  # fmt: skip
    if rows:
        yield from columns([("group", "leader", "voters", "attention"), *rows])
    if most is not None and overview["attention"] > len(rows):
        yield f"… and {overview['attention'] - len(rows)} more: paxos status --all shows them"


def _alarms(alarms: list[dict[str, Any]], most: int | None) -> Iterator[str]:
    # Merge identical alarms. A value that fails on one node fails on all, and the repeated text would fill the screen.
    same: dict[tuple[str, str, bool], dict[str, Any]] = {}
    for each in alarms:
        same.setdefault((each["kind"], each["text"], each["active"]), {**each, "nodes": []})["nodes"].append(
            each["node_id"]
        )
    alarms = list(same.values())
    # List one alarm of each cause first, so that the same alarm from many groups does not crowd out other causes.
    firsts = {(alarm["cause"], alarm["active"]): alarm for alarm in reversed(alarms)}
    ordered = sorted(alarms, key=lambda each: (not each["active"], firsts[each["cause"], each["active"]] is not each))
    for alarm in ordered[:most]:
        head = f"alarm {alarm['kind']} at {_nodes(alarm['nodes'])}, {_duration(alarm['age'])} ago"
        yield ""
        if alarm["active"]:
            yield from _item(head, alarm["text"], f"what to do: {alarm['advice']}")
        else:
            yield from _item(f"{head}, has ended", alarm["text"])
    if most is not None and len(alarms) > most:
        yield f"… and {len(alarms) - most} more alarms: paxos status --all shows them"


def _ask(at: Target, every: bool) -> dict[str, Any]:
    overview: dict[str, Any] = at.run(lambda client: client.ask("OVERVIEW", every_group=every))
    return overview


@click.command(
    "status",
    epilog="""\b
Examples:
  paxos status -c node.toml
  paxos status --at unix:/run/app/paxos.sock --watch
  paxos status -c node.toml --json | jq '.members[] | {node_id, lag}'
  paxos status -c node.toml --json --all | jq '.groups[] | select(.leader == 2) | .name'
""",
)
@at_option
@click.option("--all", "every", is_flag=True, help="Show all alarms, limits and groups, also those that are fine.")
@click.option("--watch", is_flag=True, help="Ask again every 2 seconds, until Ctrl-C. With --json: one line each time.")
@json_option
def command(at: Target, every: bool, watch: bool, as_json: bool) -> int:
    """Show the whole cluster: members, groups and alarms.

    One address is enough, because this node asks the others. The command needs no majority, and changes nothing. "lag" counts
    chosen instances that are not applied, and "leads" counts named groups. Lines that begin with "waiting" say what a change
    of the members, a new version of your code, or a paused group waits for. They also name nodes whose builds differ.

    \b
    Roles:
      voter     votes, and may become the leader
      learner   becomes a voter as soon as it has caught up
      observer  learns and answers reads, but never votes
      leaving   is being removed, and may still vote in groups: keep it until it is not a member

    \b
    Exit status:
      0  healthy
      1  no node answers at the address, or it refuses the user
      2  wrong usage
      3  degraded: the cluster takes writes, but something needs attention
      4  down: the main state machine takes no writes, as far as this node can tell
    """
    overview = _ask(at, every)  # outside the `try`, so that a wrong address fails even with --watch
    while True:
        if as_json:
            click.echo(json.dumps(overview))
        elif watch:
            click.clear()
            click.echo(f"{time.strftime('%H:%M:%S')}  " + (overview.get("error") or "\n".join(_lines(overview, every))))
        else:
            click.echo("\n".join(_lines(overview, every)))
        if not watch:
            return EXIT[overview["health"]]
        time.sleep(WATCH_EVERY_SECONDS)
        try:
            overview = _ask(at, every)
        except RequestFailed as error:  # the node may be restarting
            overview = {"error": str(error)}
