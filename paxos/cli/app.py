"""The commands and their options. The code of each command is in a module with the same name, which is imported only
when the command runs."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from paxos import PaxosError, parse_address
from paxos.kv import Access
from paxos.remote.addresses import parse_endpoint

from .backup_commands import backup, restore
from .certs_command import certs
from .member_commands import member, members, node_id
from .output import complain
from .params import (
    check_address,
    json_option,
    parse_cluster,
    parse_faults,
    parse_keep,
    parse_nodes,
    parse_options,
    parse_seeds,
    parsed,
)
from .target import Target, at_option, login_options

EXAMPLES = """\b
Examples:
  paxos demo
  paxos serve --id 1 --cluster 1=10.0.0.1:7101,2=10.0.0.2:7101,3=10.0.0.3:7101 --data /var/lib/paxos \\
    --secret /etc/paxos/secret --resp 0.0.0.0:6379 --resp-password-file /etc/paxos/password
  paxos bench --clients 1000 --value-size 100 --seconds 5
  paxos verify /var/lib/paxos        # stop the node first
  paxos log /var/lib/paxos
  paxos checkpoint 10.0.0.1:6379
  paxos backup --at 10.0.0.1:6379 monday.paxos
  paxos members --at 10.0.0.1:6379
  paxos member add 4 10.0.0.4:7101 --at 10.0.0.1:6379
  paxos recover /mnt/old2            # after a majority of the nodes was lost for good: shows what is left
"""

RECORD_TYPES = [
    "write", "identity", "formation", "formed", "promise", "accept", "learn", "watermark", "base", "starts", "dropped",
]  # fmt: skip
LEVELS = ["debug", "info", "warning", "error"]


@click.group(
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
    epilog=EXAMPLES,
    invoke_without_command=True,
)
@click.pass_context
def cli(ctx: click.Context) -> None:
    """Run a replicated key-value service that Redis clients can use, and look after its nodes."""
    if ctx.invoked_subcommand is None:
        click.echo(ctx.get_help(), err=True)
        ctx.exit(2)


@cli.command(
    epilog="""\b
Example, on each of three machines with its own --id:
  paxos serve --id 1 --cluster 1=10.0.0.1:7101,2=10.0.0.2:7101,3=10.0.0.3:7101 --data /var/lib/paxos \\
    --secret /etc/paxos/secret --resp 0.0.0.0:6379 --resp-password-file /etc/paxos/password
  redis-cli -h 10.0.0.1 --askpass set greeting hello
"""
)
@click.option("--id", "node_id", type=node_id, required=True, help="Id of this node. It must be in --cluster.")
@click.option("--cluster", metavar="1=HOST:PORT,2=…", callback=parsed(parse_cluster), required=True,
              help="Ids and addresses of all nodes. Names are resolved at each attempt to connect.")  # fmt: skip
@click.option("--bind", metavar="HOST:PORT", callback=parsed(check_address),
              help="Address to listen on for other nodes.  [default: its address in --cluster]")  # fmt: skip
@click.option("--tls", type=click.Path(file_okay=False, path_type=Path),
              help="Folder with the certificates of this node, for TLS between the nodes. `paxos certs` makes it.")  # fmt: skip
@click.option("--secret", type=click.Path(dir_okay=False, path_type=Path),
              help="File with a secret that all nodes share, for TLS without certificates. `paxos certs` makes it.")  # fmt: skip
@click.option("--insecure", is_flag=True,
              help="Talk to nodes without TLS. Anybody who reaches the port for nodes can then act as a member.")  # fmt: skip
@click.option(
    "--data",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    help="Data directory of this node. It is made if it does not exist.",
)
@click.option("--resp", metavar="HOST:PORT", callback=parsed(parse_address), required=True,
              help="Address to listen on for Redis clients. If other machines may reach it, clients need a password or "
              "a certificate. See docs/how-to/redis-security.md.")  # fmt: skip
@click.option("--resp-password-file", type=click.Path(dir_okay=False, path_type=Path),
              help="File with one password for all Redis clients. It gives all rights.")  # fmt: skip
@click.option("--resp-acl-file", type=click.Path(dir_okay=False, path_type=Path),
              help="File with users, their passwords and their rights, like the aclfile of Redis.")  # fmt: skip
@click.option("--resp-tls", metavar="DIR", type=click.Path(file_okay=False, path_type=Path),
              help="Require TLS from Redis clients. DIR has tls.crt and tls.key. The node loads them again when they "
              "change.")  # fmt: skip
@click.option("--resp-client-ca", type=click.Path(dir_okay=False, path_type=Path),
              help="With --resp-tls: Redis clients need a certificate from an authority in this file.")  # fmt: skip
@click.option("--timeout", type=click.FloatRange(0.001, 600), default=5.0, show_default=True,
              help="Seconds until a command that is not finished gets an error.")  # fmt: skip
@click.option(
    "--window",
    type=click.IntRange(1, 64),
    default=8,
    show_default=True,
    help="Number of instances that are proposed at the same time.",
)
@click.option("--groups", type=click.IntRange(1, 1024), default=1, show_default=True, metavar="N",
              help="Spread the keys of a new cluster over N groups. Each has its own master, so large values delay fewer "
              "keys. Commands and transactions with several keys then need keys with the same {tag}. An existing cluster "
              "keeps its number.")  # fmt: skip
@click.option(
    "--reads",
    type=click.Choice(["linearizable", "lease", "stale"]),
    default="linearizable",
    show_default=True,
    help="Consistency of commands that only read. linearizable: they see all acknowledged writes, and cost a round of "
    "messages. lease: the same, but the master needs no messages. The clocks of the nodes must run equally fast. "
    "stale: they see the data of this node, which may be old.",
)
@click.option("--lease", type=click.FloatRange(min=0.1, max=60), metavar="SECONDS",
              help="Length of leases, for --reads lease. The options of the master apply to the whole cluster. After a "
              "master has died, the other nodes must wait for the end of its lease.  [default: 0.25]")  # fmt: skip
@click.option("--require-mount", metavar="PATH",
              help="Mount point of the volume that holds --data. The node refuses to start if nothing is mounted there. "
              "Use this option whenever --data is on a volume of its own.")  # fmt: skip
@click.option("--metrics", metavar="HOST:PORT", callback=parsed(check_address),
              help="Address for Prometheus and health checks, such as 127.0.0.1:9464. The pages are /metrics, /healthz and "
              "/readyz. They need no password, and show no keys or values.")  # fmt: skip
@click.option("--when-removed", type=click.Choice(["exit", "idle"]), default="exit", show_default=True,
              help="Behaviour after this node was removed from the cluster. exit: the process ends with status 0. "
              "idle: it continues to run, and refuses all commands.")  # fmt: skip
@click.option("--follow", metavar="ID,…", callback=parsed(parse_nodes),
              help="Ids of nodes that this node learns from, if it has no vote. It uses the first of them that "
              "answers. If none answers, it chooses another node.")  # fmt: skip
@click.option("--option", "options", metavar="NAME=VALUE", multiple=True, callback=parsed(parse_options),
              help="Another option of the node, such as log_budget=4G or priority=2. You may repeat this. "
              "docs/reference/options.md lists all options.")  # fmt: skip
@click.option("--log-level", type=click.Choice(LEVELS), default="info", show_default=True,
              help="Lowest level of the messages that are logged on stderr.")  # fmt: skip
@click.option("--until-stdin-ends", is_flag=True, hidden=True)
def serve(**given: Any) -> None:
    """Run one node of the key-value service until SIGTERM or Ctrl-C.

    Redis clients can use any node. A write is acknowledged after it is on the disks of a majority.
    """
    from . import serve as module

    files = {name: given.pop(f"resp_{name}") for name in ("password_file", "acl_file", "tls", "client_ca")}
    options = module.ServeOptions(**given, access=Access(**files))
    if options.node_id not in options.cluster:
        named = ", ".join(map(str, options.cluster))
        raise click.BadParameter(f"{options.node_id} is not in --cluster, which names {named}", param_hint="--id")
    if module.same_port(options):
        raise click.BadParameter("it is also the address for other nodes: give another port", param_hint="--resp")
    if options.lease is not None and options.reads != "lease":
        raise click.BadParameter("it needs --reads lease", param_hint="--lease")
    module.run(options)


@cli.command(
    epilog="""\b
Examples:
  paxos demo
  paxos demo --json
  paxos demo --keep        # then: redis-cli -p PORT set greeting hello
"""
)
@json_option
@click.option("--keep", is_flag=True, help="Do not stop the three nodes at the end, and print how to connect to them.")
@click.option("--seconds", type=click.FloatRange(0.5, 60), default=2.5, show_default=True,
              help="Length of each of the three phases of writing.")  # fmt: skip
@click.option(
    "--writers", type=click.IntRange(1, 256), default=16, show_default=True, help="Number of connections that write."
)
@click.option("--data", type=click.Path(file_okay=False, path_type=Path),
              help="An empty directory for the three nodes.  [default: a temporary one]")  # fmt: skip
def demo(**given: Any) -> None:
    """Start three nodes, write, kill the master, restart it, and check that no write was lost.

    The exit status is 0 only if every acknowledged write can be read, and all three nodes have the same values.
    """
    from . import demo as module

    if not asyncio.run(module.demo(module.DemoOptions(**given))):
        raise SystemExit(1)


@cli.command(
    epilog="""\b
Examples:
  paxos bench --clients 1 --value-size 100 --seconds 5
  paxos bench --clients 1000 --value-size 100 --seconds 5 --loop uvloop --json
  paxos bench --clients 10 --batch 100 --value-size 100     # 1,000 values under way at any time
"""
)
@click.option(
    "--nodes",
    type=click.IntRange(1, 9),
    default=3,
    show_default=True,
    help="Number of nodes, each in a process of its own.",
)
@click.option("--clients", type=click.IntRange(1, 100_000), default=1, show_default=True,
              help="Number of clients. Each has one call under way.")  # fmt: skip
@click.option("--value-size", type=click.IntRange(0, 10 << 20), default=100, show_default=True,
              help="Size of a value in bytes.")  # fmt: skip
@click.option("--seconds", type=click.FloatRange(0.1, 3600), default=5.0, show_default=True,
              help="Length of the measurement.")  # fmt: skip
@click.option(
    "--warmup",
    type=click.FloatRange(0, 60),
    default=1.0,
    show_default=True,
    help="Seconds of load before the measurement.",
)
@click.option("--batch", type=click.IntRange(1, 100_000), default=1, show_default=True,
              help="Number of values in one call. With more than 1, the clients call propose_many.")  # fmt: skip
@click.option("--window", type=click.IntRange(1, 64), default=8, show_default=True,
              help="Number of instances that are proposed at the same time.")  # fmt: skip
@click.option("--groups", type=click.IntRange(0, 10_000), default=0, metavar="N",
              help="Spread the clients over N groups, led by all nodes.  [default: only the first group]")  # fmt: skip
@click.option("--loop", type=click.Choice(["asyncio", "uvloop"]), default="asyncio", show_default=True,
              help="The event loop of the nodes and their clients.")  # fmt: skip
@click.option("--remote", is_flag=True, help="Propose at another node instead of the master.")
@click.option("--data", type=click.Path(file_okay=False, path_type=Path),
              help="A directory on the disk to measure.  [default: a temporary one]")  # fmt: skip
@json_option
def bench(**given: Any) -> None:
    """Measure a cluster on this machine: values per second, latency, and the messages and disk writes for each value.

    The clients run in the process of the master and use the asyncio API. At most 32 of them measure the latency.
    """
    from . import bench as module

    asyncio.run(module.bench(module.BenchOptions(**given)))


directory_argument = click.argument(
    "directory", metavar="DIR", type=click.Path(exists=True, file_okay=False, path_type=Path)
)


@cli.command(
    epilog="""\b
Examples:
  paxos verify /var/lib/paxos
  paxos verify /var/lib/paxos --json | jq '.findings[]'
  paxos verify /backup/monday.paxos
"""
)
@click.argument("path", metavar="DIR|FILE", type=click.Path(exists=True, path_type=Path))
@json_option
def verify(path: Path, as_json: bool) -> None:
    """Check every byte of a stopped node's data directory, or of a backup. The command changes nothing.

    For each problem the command prints the place, the effect at the next start, and what to do.

    \b
    Exit status:
      0  nothing is damaged; an incomplete last write is no damage
      1  something is damaged
      2  DIR cannot be checked, for example because a node runs on it
    """
    from . import verify as module

    if not path.is_dir():
        from .backup import check

        check(path, as_json)
    elif not module.run(path, as_json):
        raise SystemExit(1)


@cli.command(
    epilog="""\b
Examples:
  paxos log /var/lib/paxos                                    # the node, its cluster, its segments
  paxos log /var/lib/paxos --records --limit 20
  paxos log /var/lib/paxos --records --from 1000 --to 1010
  paxos log /var/lib/paxos --records --type promise --type base --json
  paxos log /var/lib/paxos --instance 1003 --hex              # one value, and its place in the log
"""
)
@directory_argument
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
@click.option("--type", "types", type=click.Choice(RECORD_TYPES), multiple=True,
              help="With --records: only records of this type. You may repeat this. write: show the writes to the log "
              "instead of single records.")  # fmt: skip
@click.option("--limit", type=click.IntRange(min=1), help="With --records: the largest number of records to print.")
@click.option(
    "--instance", type=click.IntRange(min=0), help="Print the value of this instance, and its place in the log."
)
@click.option(
    "--group", type=click.IntRange(min=0), help="Show only the group with this id. 0: the first group. Without this "
    "option, --records shows the records of all groups, and the rest is about the first group."
)  # fmt: skip
@click.option("--hex", "as_hex", is_flag=True, help="With --instance: print the whole value in hexadecimal.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object in each line.")
def log(**given: Any) -> None:
    """Show the content of a stopped node's log.

    Without options it prints the state of the node, its cluster, and the segments of the log.

    \b
    Exit status:
      0  the log is undamaged
      1  the log is damaged, or does not have the instance
      2  DIR cannot be read, for example because a node runs on it
    """
    from . import log as module

    options = module.LogOptions(**given)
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
    if not module.run(options):
        raise SystemExit(1)


@cli.command(
    epilog="""\b
Examples:
  paxos checkpoint 10.0.0.1:6379
  paxos checkpoint unix:/run/app/paxos.sock --timeout 600 --json
"""
)
@click.argument("address", callback=parsed(parse_endpoint))
@click.option("--timeout", type=click.FloatRange(min=0.1), default=3600.0, show_default=True,
              help="Seconds after which the command gives up.")  # fmt: skip
@login_options("address")
@json_option
def checkpoint(address: Target, timeout: float, as_json: bool) -> None:
    """Make a checkpoint on a running node. ADDRESS is that of its --resp or serve=.

    When the command ends, the checkpoint is on disk and was verified. The node may then delete the part of the log that
    the checkpoint covers.
    """
    from . import checkpoint as module

    asyncio.run(module.run(address, timeout, as_json))


@cli.command(
    epilog="""\b
Example:
  paxos copy 10.0.0.1:6379 10.0.0.1:6380 --old-password-file old.txt --new-password-file new.txt
"""
)
@click.argument("old", metavar="OLD", callback=parsed(parse_address))
@click.argument("new", metavar="NEW", callback=parsed(parse_address))
@login_options("old", "old-")
@login_options("new", "new-")
def copy(old: Target, new: Target) -> None:
    """Copy all keys of a running key-value service to a new one, for example to one with another number of groups.

    OLD and NEW are the addresses of one node of each service, as in its --resp. Stop all clients first. NEW must have no
    keys. If a client writes to OLD meanwhile, the command fails and names the keys that differ.
    """
    from . import copy as module

    asyncio.run(module.run(old, new))


@cli.command(
    epilog="""\b
Example:
  paxos skip 1003 5 1a2b3c4d --at 10.0.0.1:6379
"""
)
@click.argument("instance", metavar="INSTANCE", type=click.IntRange(0))
@click.argument("place", metavar="PLACE", type=click.IntRange(0))
@click.argument("checksum", metavar="CHECKSUM")
@at_option
def skip(instance: int, place: int, checksum: str, at: Target) -> None:
    """Skip a value that no node of the key-value service can apply.

    The alarm apply-failed names INSTANCE, PLACE and CHECKSUM. Ask a node that has raised this alarm. Afterwards these
    nodes build their state again, without the value. See docs/how-to/repair.md.
    """
    from . import skip as module

    asyncio.run(module.run(at, instance, place, checksum))


@cli.command(
    epilog="""\b
Example:
  paxos upgrade --at unix:/run/app/paxos.sock
"""
)
@at_option
def upgrade(at: Target) -> None:
    """Put new rules and formats in force, after all nodes have the new code.

    Afterwards no node can go back to the old code. If some members still have it, the command names them. See
    docs/how-to/change-your-code.md.
    """
    from . import upgrade as module

    asyncio.run(module.run(at))


@cli.command(
    epilog="""\b
Examples:
  paxos recover /mnt/old2                                                  # only prints a report
  paxos recover /mnt/old2 --new-cluster --to /srv/new                      # asks first
  paxos recover /mnt/old2 /mnt/old4 --new-cluster --to /srv/new --nodes 1,2,3 --yes --json
"""
)
@click.argument("directories", metavar="DIR...", nargs=-1, required=True,
                type=click.Path(exists=True, file_okay=False, path_type=Path))  # fmt: skip
@click.option(
    "--new-cluster", is_flag=True, help="Make the new cluster. Without this option the command only prints the report."
)
@click.option("--to", metavar="DIR", type=click.Path(path_type=Path),
              help="A new directory. DIR/ID becomes the data directory of the new node ID.")  # fmt: skip
@click.option("--nodes", metavar="1,2,…", callback=parsed(parse_nodes),
              help="Ids of the new nodes.  [default: those of the old voters]")  # fmt: skip
@click.option("--copies", is_flag=True, help="The directories are copies, such as backups. Also accepts a majority.")
@click.option("--no-quarantine", is_flag=True, help="Do not use the logs in quarantine/ of the directories.")
@click.option("--accept-loss", is_flag=True,
              help="Make the new cluster even if some chosen values are in none of the directories.")  # fmt: skip
@click.option("--dry-run", is_flag=True, help="Only print the report, even with --new-cluster.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@click.option("--json", "as_json", is_flag=True, help="Print only one JSON object. With --new-cluster it needs --yes.")
def recover(**given: Any) -> None:
    """Build a new cluster after a majority of the nodes was lost for good. Acknowledged writes may be lost.

    DIR is the data directory of a stopped node, or a log in its quarantine/. Give all directories that are left. The
    command does not change them.

    The report says which instances are kept, and which may be lost. With --new-cluster the command also makes the data
    directories of a new cluster, which old nodes cannot join. It refuses if a majority of undamaged nodes is left:
    start those nodes instead. With --copies it makes a new cluster from copies of any nodes, for example to test it.

    \b
    Exit status:
      0  the report was printed, and the new cluster was made if you asked for it
      1  a new cluster cannot be made, or would be unsafe
      2  DIR cannot be read, for example because a node runs on it
    """
    from . import recover as module

    options = module.RecoverOptions(**given)
    if options.new_cluster and options.to is None:
        raise click.UsageError("--new-cluster needs --to DIR, the place for the new directories")
    if options.new_cluster and options.as_json and not (options.yes or options.dry_run):
        raise click.UsageError("--new-cluster with --json needs --yes: look at the report first, without --new-cluster")
    module.run(options)


@cli.command(
    epilog="""\b
Examples:
  paxos sim --seeds 0:1000 --nodes 3 --minutes 0.5 --faults all
  paxos sim --seeds 0:1000 --faults crash,disk --json
  paxos sim --seeds 17 --trace timeline.json        # one run; open the file at https://ui.perfetto.dev
  paxos sim --seeds 0:100000 --ray --ray-address auto
"""
)
@click.option("--seeds", metavar="A:B", callback=parsed(parse_seeds), default="0:100", show_default=True,
              help="The seeds from A to B - 1, or a single seed, which gives a more detailed report.")  # fmt: skip
@click.option("--nodes", type=click.Choice(["1", "2", "3", "4", "5", "7", "9", "mixed"]), default="3",
              show_default=True,
              help="Number of nodes in each cluster. mixed: 3 or 5, depending on the seed.")  # fmt: skip
@click.option("--minutes", type=click.FloatRange(0.01, 600), default=0.5, show_default=True,
              help="Simulated minutes with faults for each seed. Some time without faults follows.")  # fmt: skip
@click.option("--rate", type=click.FloatRange(0.1, 2000), default=30.0, show_default=True,
              help="Operations in each simulated second.")  # fmt: skip
@click.option("--spares", type=click.IntRange(0, 20), default=0, show_default=True,
              help="Number of additional nodes. With 1 or more, the simulation constantly adds, removes, replaces and "
              "destroys members.")  # fmt: skip
@click.option("--groups", type=click.Choice([*map(str, range(21)), "mixed"]), default="mixed", metavar="N|mixed",
              show_default=True,
              help="Number of groups besides the first one, at most 20. mixed: a part of the seeds has groups.")  # fmt: skip
@click.option("--workload", type=click.Choice(["registers", "service", "mixed"]), default="mixed", show_default=True,
              help="registers: clients propose bytes. service: clients execute typed commands in groups, with keys, timers, "
              "large values and a rolling upgrade. mixed: each of them in half of the seeds.")  # fmt: skip
@click.option("--faults", metavar="all|none|KIND,…", callback=parsed(parse_faults), default="all", show_default=True,
              help="Kinds of faults, or groups of kinds. A wrong name prints a list of all names.")  # fmt: skip
@click.option(
    "--keep",
    metavar="3,7|none",
    callback=parsed(parse_keep),
    help="With one seed: use only the faults with these numbers.",
)
@click.option("--jobs", type=click.IntRange(1, 1024), help="Number of processes.  [default: one for each core]")
@click.option("--trace", type=click.Path(dir_okay=False, writable=True, path_type=Path),
              help="With one seed: write a timeline for Perfetto to this file.")  # fmt: skip
@click.option("--no-shrink", is_flag=True, help="Do not reduce the faults of a failed seed to those that are needed.")
@click.option("--ray", is_flag=True, help="Run on a Ray cluster (pip install 'cypaxos[ray]').")
@click.option(
    "--ray-address",
    metavar="ADDRESS",
    help="Address of the Ray cluster, or auto.  [default: start one on this machine]",
)
@json_option
def sim(**given: Any) -> None:
    """Simulate clusters with random faults, and check every step against the rules of the protocol.

    Complete nodes run with a simulated clock, network and disk. The seed determines all events, so the same seed always
    gives the same run. If a rule is broken, the command prints the seed, the faults that are needed, and a command that
    repeats the run. The exit status is then 1.
    """
    from . import sim as module

    options = module.SimOptions(**given)
    if len(options.seeds) != 1 and (options.keep is not None or options.trace is not None):
        raise click.UsageError("--keep and --trace are for one seed: --seeds 17")
    if options.ray_address is not None and not options.ray:
        raise click.UsageError("--ray-address goes with --ray")
    if not module.simulate(options):
        raise SystemExit(1)


cli.add_command(backup)
cli.add_command(restore)
cli.add_command(members)
cli.add_command(certs)
cli.add_command(member)


def run(arguments: Sequence[str] | None) -> int:
    """Runs the command line. Prints an error as one line on stderr, and returns the exit status."""
    try:
        given = list(arguments) if arguments is not None else None
        status = cli.main(given, prog_name="paxos", standalone_mode=False)
    except click.UsageError as error:
        path = error.ctx.command_path if error.ctx is not None else "paxos"
        message = " ".join(error.format_message().split())
        complain(f"{path}: {message} (see {path} --help)")
        return 2
    except (click.Abort, KeyboardInterrupt):
        complain("paxos: interrupted")
        return 130
    except asyncio.CancelledError:
        complain("paxos: terminated")
        return 143
    except (PaxosError, OSError) as error:
        complain(f"paxos: {' '.join(str(error).split()) or type(error).__name__}")
        return 1
    except SystemExit as error:
        return error.code if isinstance(error.code, int) else 1
    # Without its standalone mode, click returns the exit status or the result of the command.
    return status if isinstance(status, int) else 0
