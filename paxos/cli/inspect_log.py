"""``paxos inspect log``: prints the content of a stopped node's log.

``System`` is the Paxos state that the node would have after its next start.
The *chain checksum* covers all chosen values below an instance.
"""

import json
import struct
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from itertools import islice
from pathlib import Path
from typing import Any, Final

import click

from paxos.cli.config_option import config_options, data_directory
from paxos.cli.files import refusing, showing_progress
from paxos.errors import CorruptLog
from paxos.group.members.leadership import LEASE_SHARED, lease_seconds, lease_text
from paxos.offline import id_of
from paxos.offline.log_records import TYPES, WITH_INSTANCE, Record, Value, purpose_of, shown_hex, value_checksum
from paxos.offline.stopped_node import Segment, StoppedNode, System
from paxos.offline.verify import newest_checkpoint

#: The overview names at most this number of groups.
GROUPS_SHOWN: Final = 60


@dataclass(frozen=True)
class LogOptions:
    """The options of ``paxos inspect log``."""

    directory: Path
    records: bool
    first: int | None
    last: int | None
    types: tuple[str, ...]
    limit: int | None
    instance: int | None
    group: int | None
    as_hex: bool
    as_json: bool


def run(options: LogOptions) -> bool:
    """Prints the part of the log that the options select. Returns False if the log is corrupt or does not have the
    instance."""
    with refusing(), StoppedNode(options.directory) as node:
        with showing_progress() as progress:
            try:
                node.read(progress)
            except CorruptLog as error:
                _out(options, {"kind": "corruption", "why": str(error)}, f"CORRUPTION {error}")
                return False
            if options.group and options.group not in node.groups():
                raise click.UsageError(_unknown_group_text(node, options.group))
            if options.instance is None:
                system = node.system(progress, options.group or 0)
        if options.instance is not None:
            return _instance(node, options, options.instance)
        if not options.records:
            _overview(node, options, system)
        else:
            _records(node, options)
        return _print_corruption(node, options, system)


def _unknown_group_text(node: StoppedNode, group: int) -> str:
    if node.has_dropped(group):
        return f"group {group} was dropped, so its records do not count any more; leave --group out to see all records"
    there = ", ".join(map(str, node.groups())) or "none besides the first one, which has the number 0"
    return f"the log has no group {group}. It has these groups: {there}"


def _out(options: LogOptions, fields: dict[str, Any], line: str) -> None:
    click.echo(json.dumps(fields) if options.as_json else line)


# -- the node, its segments


def _overview(node: StoppedNode, options: LogOptions, system: System) -> None:
    found = node.read()
    if found.outcome == "empty":
        _out(
            options,
            {"kind": "node", "outcome": "empty"},
            f"{node.path}: the log has no segment; the next start makes a new log",
        )
        return
    newest = newest_checkpoint(node, options.group or 0)
    groups = node.groups()
    fields = {"kind": "node", "outcome": node.outcome, **_fields(system), "checkpoint": newest,
              "group": options.group or 0, "groups": groups}  # fmt: skip
    if options.as_json:
        click.echo(json.dumps(fields))
    else:
        for line in _lines(system, node.outcome, newest):
            click.echo(line)
        if groups:
            shown = ", ".join(map(str, groups[:GROUPS_SHOWN])) + (" …" if len(groups) > GROUPS_SHOWN else "")
            click.echo(
                f"group         {options.group or 0}; --group shows another one of the {len(groups)} more: {shown}"
            )
        click.echo("")
    for segment in node.segments():
        _out(options, {"kind": "segment", **asdict(segment)}, _segment(segment))


def _fields(system: System) -> dict[str, Any]:
    fields = asdict(system)
    del fields["contradiction"], fields["cluster_token"]
    fields["cluster_id"] = system.cluster_token and id_of(system.cluster_token)
    fields["chain"] = f"{system.chain:08x}"
    fields["promised"] = None if system.promised is None else dict(
        zip(("round", "node", "incarnation"), system.promised, strict=True)
    )  # fmt: skip
    return fields


def _lines(system: System, outcome: str, newest: int | None) -> Iterator[str]:
    yield f"node          {system.node}, incarnation {system.incarnation}, started {system.restart_count} times"
    yield f"log           {outcome}"
    if system.cluster_token is None:
        yield "bootstrap     " + ("none: this node has not joined yet" if outcome in ("good", "torn") else "unknown")
        return
    progress = "finished" if system.bootstrapped else "not finished"
    yield f"bootstrap     {progress}, cluster id {id_of(system.cluster_token)}, alpha {system.alpha}"
    for member in system.first_members:
        yield f"                {_member(member)}"
    yield f"membership    version {system.membership_version}" + (
        "; this incarnation is not a member" if system.outsider else ""
    )
    for member in system.members:
        yield f"                {_member(member)}"
    if system.chosen < system.in_force:
        yield (
            f"                in force from instance {system.in_force} on; below it nodes "
            f"{', '.join(map(str, system.before))} vote"
        )
    if system.chosen < system.as_of:
        yield f"                all instances below {system.as_of} are chosen, but this log does not have all of them"
    leases = lease_text(lease_seconds(system.lease_ns), system.lease_ns > LEASE_SHARED)
    leader = f"node {system.leader}, version {system.leadership}; {leases}" if system.leader else "none yet"
    yield f"leader        {leader}"
    promise = "none" if system.promised is None else f"round {system.promised[0]} of node {system.promised[1]}"
    yield f"promise       {promise}"
    yield f"watermark     {system.chosen} instances known to be chosen, chain checksum {system.chain:08x}"
    yield f"accepted      {system.accepted} instances above it"
    yield f"log begins    at instance {system.first_instance}"
    yield "checkpoint    " + ("none" if newest is None else f"of instance {newest}")


def _member(row: dict[str, Any]) -> str:
    """Returns a line about a member. An incarnation of zeros means that the node has not joined yet."""
    line = f"node {row['node']}  {row['incarnation']}  {row['role']}"
    if row.get("address"):
        line += f" at {row['address']}"
    if row.get("since") and row["role"] not in ("learner", "observer"):
        line += f", votes count from instance {row['since']} on"
    if row.get("instead"):
        line += f", instead of node {row['instead']}"
    return line


def _segment(segment: Segment) -> str:
    if segment.header is None:
        return f"segment {segment.number}  {segment.name}  {segment.size} bytes: the header does not verify"
    header = segment.header
    durable = divmod(header["durable"], header["size"] or 1)  # the size is 0 if the first segment is corrupt
    return (
        f"segment {segment.number}  {segment.name}  {segment.used} of {segment.size} bytes in use, "
        f"{segment.writes} writes, {segment.records} records; header: durable {durable[0]}:{durable[1]}, "
        f"oldest {header['oldest']}"
    )


def _print_corruption(node: StoppedNode, options: LogOptions, system: System) -> bool:
    """Prints where the log is corrupt, if it is. Returns True if the log is intact."""
    found = node.read()
    where, why = found.where, found.why
    if where is None and (record := system.contradiction) is not None:
        where = node.locate(record.position)
        why = f"this record ({record.type}, instance {record.instance}) contradicts the records before it"
    if where is None:
        return True
    name = node.name_of(where[0])
    fields = {"kind": "corruption", "segment": where[0], "name": name, "offset": where[1], "why": why}
    _out(options, fields, f"\nCORRUPTION log/{name}, offset {where[1]}: {why}. Only the part before it is shown")
    return False


# -- records


def _wanted(options: LogOptions, record: Record) -> bool:
    if options.types and record.type not in options.types:
        return False
    if options.group is not None and record.group != options.group:
        return False
    if options.first is None and options.last is None:
        return True
    if record.type not in WITH_INSTANCE:
        return False
    return (options.first or 0) <= record.instance and (options.last is None or record.instance <= options.last)


def _records(node: StoppedNode, options: LogOptions) -> None:
    if options.types == ("write",):
        _writes(node, options)
        return
    for record in islice((record for record in node.records() if _wanted(options, record)), options.limit):
        segment, offset = node.locate(record.position)
        body = record.fields()
        fields: dict[str, Any] = {"kind": "record", "segment": segment, "offset": offset, "type": record.type,
                                  "group": record.group}  # fmt: skip
        about = ""
        if record.type in WITH_INSTANCE:
            fields["instance"] = record.instance
            about = f" {record.instance}"
        if record.group:
            about += f" of group {record.group}"
        words = " ".join(f"{name}={_word(what)}" for name, what in body.items())
        _out(options, fields | {"body": body}, f"{segment}:{offset}  {record.type}{about}  {words}")


def _writes(node: StoppedNode, options: LogOptions) -> None:
    writes = ((number, write) for number in node.numbers() for write in node.writes(number))
    for number, write in islice(writes, options.limit):
        line = f"{number}:{write.offset}  write  restart_count={write.restart_count} length={write.length}"
        line += f" records={write.records}"
        line += " ends the segment" if write.ends else ""
        _out(options, {"kind": "record", "type": "write", "segment": number} | asdict(write), line)


def _word(what: object) -> str:
    if isinstance(what, list):
        return ",".join(map(_word, what))
    if isinstance(what, dict):  # a member, a start, or a series of dropped groups
        return str(what["node"]) if "node" in what else f"{what['first']}-{what['last']}"
    return str(what)


# -- one instance


def _instance(node: StoppedNode, options: LogOptions, instance: int) -> bool:
    system = node.system(group=options.group or 0)
    hits = node.values(instance, options.group or 0)
    state = "chosen" if instance < system.chosen else "accepted, not known to be chosen"
    if not hits:
        why = "it is not in the log"
        if instance < system.first_instance:
            why = f"the log begins at instance {system.first_instance}; `paxos inspect history` shows older ones if it has a copy"
        elif instance >= system.chosen:
            why = f"only {system.chosen} instances are known to be chosen, and this node has accepted no value for it"
        missing = {"kind": "instance", "instance": instance, "state": None, "why": why}
        _out(options, missing, f"instance {instance}: {why}")
        return False
    for count, hit in enumerate(hits):
        body = hit.record.fields()
        value = hit.record.value
        this = state if count == 0 else "an older value"
        values = [] if value is None else list(value.values())
        fields = {"kind": "instance", "instance": instance, "state": this, "type": hit.record.type,
                  "segment": hit.segment, "offset": hit.offset, "body": body,
                  "value": [{"node": node_, "machine": id_, "checksum": value_checksum(data),
                             "hex": shown_hex(id_, data)}
                            for node_, id_, data in values]}  # fmt: skip
        change = _change(value) if value is not None and value.kind == "change" else None
        if change is not None:
            fields["change"] = change
        if value is not None and value.kind == "leader":
            fields["leader"] = value.leader()
        if options.as_json:
            click.echo(json.dumps(fields))
            continue
        where = f"log/{node.name_of(hit.segment)}, offset {hit.offset}"
        click.echo(f"instance {instance}: {this}; {hit.record.type} at {where}")
        click.echo("  " + " ".join(f"{name}={_word(what)}" for name, what in body.items()))
        if change is not None and "members" in change:
            click.echo(f"  changes version {change['version']} of the membership into")
            for member in change["members"]:
                click.echo(f"    {_member(member)}")
        elif change is not None:
            click.echo(f"  {change}")
        if "leader" in fields:
            click.echo(f"  {fields['leader']}")
        for at, (origin, machine, data) in enumerate(values):
            whose = f"value of node {origin}" if origin else "added by the leader"
            shown = f": {shown_hex(machine, data)}" if options.as_hex else ""
            click.echo(
                f"  index {at}, checksum {value_checksum(data)}: {whose}, {purpose_of(machine, data)}, {len(data)} bytes{shown}"
            )
    if not options.as_json:
        click.echo(
            f"`paxos inspect history --from {instance} --to {instance}` decodes the commands of a chosen instance"
        )
    return True


def _change(value: Value) -> dict[str, Any]:
    """Returns the members after a change. The record does not contain the members before the change."""
    try:
        change = value.change()
    except ValueError, struct.error:
        return {"malformed": len(value.data)}
    for row in change["members"]:
        del row["since"]  # this field of a change is not used
    return change


@click.command(
    "log",
    epilog="""\b
Examples:
  paxos inspect log -c node.toml                                      # the node, its cluster, its segments
  paxos inspect log /var/lib/paxos --records --limit 20
  paxos inspect log /var/lib/paxos --records --from 1000 --to 1010
  paxos inspect log /var/lib/paxos --records --type promise --type base --json
  paxos inspect log /var/lib/paxos --instance 1003 --hex              # the bytes of one instance, and where they lie
""",
)
@click.argument(
    "directory", metavar="[DIR]", required=False, type=click.Path(exists=True, file_okay=False, path_type=Path)
)
@config_options
@click.option("--records", is_flag=True, help="Print the records, in the order of the log.")
@click.option(
    "--from",
    "first",
    type=click.IntRange(min=0),
    help="With --records: only records about this instance and later ones.",
)
@click.option(
    "--to",
    "last",
    type=click.IntRange(min=0),
    help="With --records: only records about this instance and earlier ones.",
)
@click.option("--type", "types", type=click.Choice(list(TYPES.values())), multiple=True,
              help="With --records: only records of this type. You may repeat this. write: show the writes to the log "
              "instead of single records.")  # fmt: skip
@click.option("--limit", type=click.IntRange(min=1), help="With --records: the largest number of records to print.")
@click.option(
    "--instance", type=click.IntRange(min=0), help="Print the records with a value for this instance, chosen or not."
)
@click.option(
    "--group", type=click.IntRange(min=0), help="Show only the group with this id. 0: the main state machine. Without this "
    "option, --records shows the records of all groups, and the rest is about the main state machine."
)  # fmt: skip
@click.option("--hex", "as_hex", is_flag=True, help="With --instance: print the whole value in hexadecimal.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object in each line.")
def command(directory: Path | None, **given: Any) -> None:
    """Show the content of a stopped node's log.

    Without options it prints the state of the node, its cluster, and the segments of the log. To see the commands in
    the log, use `paxos inspect history`.

    \b
    Exit status:
      0  the log is intact
      1  the log is corrupt, or does not have the instance
      2  DIR cannot be read, for example because a node runs on it
    """
    options = LogOptions(data_directory(directory), **given)
    first, last, types, instance = options.first, options.last, options.types, options.instance
    if not options.records and (first is not None or last is not None or types or options.limit is not None):
        raise click.UsageError("--from, --to, --type and --limit go with --records")
    if options.records and instance is not None:
        raise click.UsageError(
            "give --records or --instance, not both; for several instances: --records --from 5 --to 9"
        )
    if options.as_hex and instance is None:
        raise click.UsageError("--hex goes with --instance")
    if "write" in types and (len(set(types)) > 1 or {first, last, options.group} != {None}):
        raise click.UsageError(
            "--type write cannot be used with another type, --from, --to or --group: a write has records of all groups "
            "and instances"
        )
    if first is not None and last is not None and first > last:
        raise click.UsageError(f"--from {first} is above --to {last}")
    if not run(options):
        raise SystemExit(1)
