"""``paxos doctor``: checks a machine before it gets a node."""

from __future__ import annotations

import json
import logging
import resource
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import click

import paxos
from paxos.cli.files import exit_on_sigterm, showing_progress
from paxos.cli.params import check_address, json_option, node_id, parse_cluster, parsed
from paxos.cli.processes import free_ports
from paxos.cli.running import parse_options
from paxos.cli.serve import client_limit
from paxos.config import parse_address, reachable_from
from paxos.kv.server import MAX_CLIENTS
from paxos.offline.doctor import Doctor, Finding, passed_on

_COLOURS: Final = {"ok": "green", "warning": "yellow", "problem": "red"}
_FOLDER: Final = click.Path(file_okay=False, path_type=Path)
_FILE: Final = click.Path(dir_okay=False, path_type=Path)


def _descriptors(nodes: int) -> Iterator[Finding]:
    soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    try:
        clients = client_limit(nodes)
    except paxos.ConfigError as error:
        yield passed_on("descriptors", error)
        return
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    text = f"`paxos serve` may open {most} files, enough for {clients} clients"
    if clients < MAX_CLIENTS:
        yield Finding("descriptors", "warning", f"{text}: raise the limit with LimitNOFILE= of systemd, or ulimit -n")
    else:
        yield Finding("descriptors", "ok", text + f"; your own program gets {soft}" * (soft < most))


@click.command(
    "doctor",
    epilog="""\b
Examples:
  paxos doctor --data /var/lib/paxos/data
  paxos doctor --data /var/lib/paxos/data --id 1 --cluster 1=10.0.0.1:7101,2=10.0.0.2:7101,3=10.0.0.3:7101 \\
    --tls /etc/paxos/tls --resp-tls /etc/paxos/tls
  paxos doctor --data data --json | jq '.findings[] | select(.level != "ok")'
""",
)
@click.option("--data", type=_FOLDER, required=True, help="Data directory of the node. It need not exist.")
@click.option("--id", "own", type=node_id, help="Id of the node. Needed with --cluster or --tls.")
@click.option("--cluster", metavar="1=HOST:PORT,2=…", callback=parsed(parse_cluster),
              help="Ids and addresses of all nodes.  [default: three nodes on this machine]")  # fmt: skip
@click.option("--join", metavar="HOST:PORT", callback=parsed(lambda text: check_address(text) if text else None),
              help="Address of the member at which the node will join.")  # fmt: skip
@click.option("--bind", metavar="HOST:PORT", callback=parsed(check_address), help="Address to listen on for nodes.")
@click.option("--tls", type=_FOLDER, help="Folder with the certificates of the node.")
@click.option("--secret", type=_FILE, help="File with the secret that all nodes share.")
@click.option("--insecure", is_flag=True, help="The node will talk to nodes without TLS.")
@click.option("--resp-tls", "--serve-tls", "clients", type=_FOLDER, help="Folder with the certificate for clients.")
@click.option(
    "--resp-client-ca", "--serve-client-ca", "client_ca", type=_FILE, help="File with the clients' authorities."
)
@click.option("--require-mount", metavar="PATH", help="Mount point of the volume that holds --data.")
@click.option("--option", "options", metavar="NAME=VALUE", multiple=True, callback=parsed(parse_options),
              help="Another option of the node, such as log_budget=4G. You may repeat this.")  # fmt: skip
@json_option
def command(
    data: Path, own: int | None, cluster: dict[int, str] | None, bind: str | None, clients: Path | None,
    client_ca: Path | None, options: dict[str, Any], as_json: bool, **more: Any,
) -> int:  # fmt: skip
    """Check this machine before it gets a node, and predict the time of a write.

    Run it as the user of the node, with the values that `paxos serve` will get. It measures the disk in a temporary folder, and
    removes that. A node may be running. The exit status is 1 if there is a problem, and 0 if there are only warnings.
    """
    if own is None and (cluster or more["tls"]):
        raise click.UsageError("--cluster and --tls need --id")
    if cluster is not None and own not in cluster:
        raise click.BadParameter(f"{own} is not in --cluster", param_hint="--id")
    if (bind or more["join"]) and not cluster:
        raise click.UsageError("--bind and --join need --cluster")
    if client_ca and not clients:
        raise click.UsageError("--resp-client-ca needs --resp-tls")
    doctor = Doctor(data, paxos.Options(**options, **more))
    hosts = [parse_address(address)[0] for address in cluster.values()] if cluster else ["localhost"] * 3
    if more["join"]:  # the other members are not known, so assume the usual number
        hosts += [parse_address(more["join"])[0]] * max(3 - len(hosts), 0)
    apart = len(set(hosts)) > 1 and any(reachable_from(host) == "anywhere" for host in hosts)
    trial = {n: f"127.0.0.1:{port}" for n, port in enumerate(free_ports(1 if apart else len(hosts)), 1)}
    checks = [
        doctor.volume(), doctor.disk(), _descriptors(len(hosts)), doctor.clock(),
        doctor.certificates(own or 1, clients, client_ca),
        doctor.addresses(own, cluster, bind) if own and cluster else iter(()), doctor.latency(trial, apart),
    ]  # fmt: skip
    findings: list[Finding] = []
    logger = logging.getLogger("paxos")
    level = logger.level
    logger.setLevel(logging.ERROR)  # the warnings of the trial nodes would repeat the findings
    try:
        with exit_on_sigterm(), showing_progress() as progress:
            for done, check in enumerate(checks):
                progress("checking", done, len(checks))
                findings += check
    finally:
        logger.setLevel(level)
    if as_json:
        rows = [finding._asdict() for finding in findings]
        click.echo(json.dumps({"findings": rows, "sync_seconds": doctor.sync, "write_seconds": doctor.write}))
    else:
        for one in findings:
            click.echo(f"{click.style(f'{one.level:8}', _COLOURS[one.level])} {one.check:13} {one.text}")
    return int(any(finding.level == "problem" for finding in findings))
