"""``paxos doctor``: checks whether a machine is fit to run a node."""

import json
import logging
import resource
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

import paxos
from paxos.cli.demo_processes import free_ports
from paxos.cli.files import exit_on_sigterm, showing_progress
from paxos.cli.params import json_option
from paxos.cli.run_redis_port import FEW_CLIENTS, client_limit
from paxos.cli.run_settings import RunSettings, settings_options
from paxos.config import parse_address, reachable_from
from paxos.offline.doctor import Doctor, DoctorFinding, finding_from_message

_COLOURS: Final = {"ok": "green", "warning": "yellow", "problem": "red"}


def _descriptors(nodes: int) -> Iterator[DoctorFinding]:
    soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    try:
        clients = client_limit(nodes)
    except paxos.ConfigError as error:
        yield finding_from_message("descriptors", error)
        return
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    text = f"`paxos run` may open {most} files, enough for {clients} clients"
    if clients < FEW_CLIENTS:
        text += ": raise the limit with LimitNOFILE= of systemd, or ulimit -n"
    elif soft < most:
        text += f"; your own program gets {soft}"
    yield DoctorFinding("descriptors", "warning" if clients < FEW_CLIENTS else "ok", text)


@click.command(
    "doctor",
    epilog="""\b
Examples:
  paxos doctor -c node.toml --node-id 1
  paxos doctor --path /var/lib/paxos/data
  paxos doctor --path data --json | jq '.findings[] | select(.level != "ok")'
""",
)
@click.option("-c", "--config", "file", type=click.Path(dir_okay=False, path_type=Path), help="File of settings.")
@settings_options("path")
@json_option
def command(settings: RunSettings, as_json: bool) -> int:
    """Check this machine before it gets a node. The command also predicts the latency of a write.

    Run it as the user of the node, with the settings that `paxos run` will get. Without a cluster, it assumes three nodes on
    this machine. It measures the disk in a temporary folder, and removes that.
    A node may be running. The exit status is 1 if there is a problem, and 0 if there are only warnings.
    """
    own, cluster, bind, options = settings.node_id, settings.cluster, settings.bind, paxos.Options(**settings.options)
    if not own and (cluster or options.tls):
        raise click.UsageError("the settings cluster and tls need --node-id")
    if (bind or options.join) and not cluster:
        raise click.UsageError("the settings bind and join need --cluster")
    ports = [port for port in (settings.redis, options.access) if port is not None]
    clients = [(Path(port.tls), Path(port.client_ca) if port.client_ca else None) for port in ports if port.tls]
    doctor = Doctor(Path(settings.need("path")), options)
    hosts = [parse_address(address)[0] for address in cluster.values()] if cluster else ["localhost"] * 3
    if options.join:  # the other members are not known, so assume the usual number
        hosts += [parse_address(options.join)[0]] * max(3 - len(hosts), 0)
    on_several_machines = len(set(hosts)) > 1 and any(reachable_from(host) == "anywhere" for host in hosts)
    trial = {n: f"127.0.0.1:{port}" for n, port in enumerate(free_ports(1 if on_several_machines else len(hosts)), 1)}
    checks = [
        doctor.volume(), doctor.disk(), doctor.archive(), _descriptors(len(hosts)), doctor.clock(),
        doctor.certificates(own or 1, clients), doctor.ports(settings.redis.bind if settings.redis else None),
        doctor.addresses(own, cluster, bind) if own and cluster else iter(()), doctor.latency(trial, on_several_machines),
    ]  # fmt: skip
    findings: list[DoctorFinding] = []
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
