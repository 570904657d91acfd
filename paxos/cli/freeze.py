"""``paxos freeze``: writes frozen copies of the user's state machines into the source tree."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable

import click

from paxos import ConfigError, StateMachine
from paxos.cli.app_option import load_app
from paxos.cli.config_option import settings
from paxos.cli.target import Operator, RequestFailed, Target, at_option
from paxos.offline.deploy.checkout import earlier_files
from paxos.offline.deploy.freezing import CopySeries, code_to_keep, typed_machines

EXAMPLES = """\b
Examples:
  paxos freeze shop.state:Shop
  paxos freeze -c node.toml --check
  paxos freeze shop.state:Shop --from v1.4
  paxos freeze -c node.toml --node-id 1 --prune --keep-for oldest.paxos
"""


def _machines(names: tuple[str, ...]) -> list[tuple[str, int, StateMachine]]:
    """Returns a tuple for each class: its import name, the id of its state machine, and an instance of the class."""
    given = settings("state_machine", "kinds")
    if given.folder is not None:  # the same import path as in `paxos run`
        sys.path[:0] = [str(given.folder), os.getcwd()]
    found: dict[type, tuple[str, int, StateMachine]] = {}
    for name in names or filter(None, [given.state_machine, *given.kinds.values()]):
        try:
            app = load_app(name)
        except ValueError as error:
            raise click.UsageError(str(error)) from None
        if not (machines := typed_machines(app)):
            click.echo(f"{name} needs no copy: it is not a paxos.Replicated of your own")
        found |= {type(each): (name, id_, each) for id_, each in machines.items()}
    if not (names or given.state_machine or given.kinds):
        raise click.UsageError("give MODULE:CLASS, or -c FILE with the setting state_machine or kinds")
    return [*found.values()]


def _needed(at: Target, keep_for: tuple[str, ...]) -> tuple[set[str], dict[str, set[str]]]:
    """Returns the checksums of the code versions that are still needed: by the cluster, and by each backup and archive."""
    members = at.run(lambda client: client.ask("OVERVIEW", every_group=False))["members"]
    if silent := [each["node_id"] for each in members if each["code"] is None]:
        raise RequestFailed(
            f"node {silent[0]} does not say which copies it needs. Try again when `paxos status` says healthy"
        )
    archives = {each["node_id"]: each.get("archive_id") for each in members if each["archive_lag"] is not None}
    groups = at.run(Operator.groups) if archives else []
    backups = code_to_keep(settings("archive").options.get("archive"), keep_for, archives, groups)
    return {checksum for each in members for checksum in each["code"]}, backups


def _tell(lines: Iterable[str]) -> None:
    for line in lines:
        click.echo(f"  {line}")


@click.command("freeze", epilog=EXAMPLES)
@click.argument("names", metavar="[MODULE:CLASS]...", nargs=-1)
@click.option("--check", is_flag=True, help="Write nothing. Exit with 1 if a copy is missing, outdated or edited.")
@click.option(
    "--from", "checkout", metavar="CHECKOUT", help="Also copy the code in this folder, or in this revision of git."
)
@click.option(
    "--prune", is_flag=True, help="Remove the old copies that neither the running cluster nor its archive needs."
)
@click.option("--keep-for", metavar="FILE|ARCHIVE", multiple=True,
              help="With --prune: also keep the copies that this backup or archive needs. You may repeat this.")  # fmt: skip
@at_option
def command(
    names: tuple[str, ...],
    check: bool,
    checkout: str | None,
    prune: bool,
    keep_for: tuple[str, ...],
    at: Target | None,
) -> None:
    """Write a frozen copy of your classes, for rolling deployments.

    Run it before each release, and commit the folder paxos_frozen that it writes into your package. During the next
    deployment, a node with newer code serves with this copy until the upgrade. Name what the nodes get as state_machine= or
    in kinds=, or give their settings with -c.

    A copy has the commands, the hooks and the queries, and all that they use in your own modules. It has no installed
    libraries and no data files. You may format it, but nodes refuse a copy that was edited.

    The command lists the changes since the previous copy. It refuses a change that the nodes would refuse at their start. If
    the release that runs now has no copy, add one with --from. For several releases, begin with the oldest.

    Only --prune connects to a node. If several clusters run this code, ask the one that you upgrade last.
    """
    if check + prune + (checkout is not None) > 1:
        raise click.UsageError("give only one of --check, --from and --prune")
    if not prune and (keep_for or at):
        raise click.UsageError("--at and --keep-for need --prune")
    machines, missing = _machines(names), []
    needed, backups = _needed(at, keep_for) if at else (set(), {})
    for name, id_, machine in machines:
        series = CopySeries(machine)
        click.echo(f"{type(machine).__name__}:")
        if checkout is not None:
            if (earlier := earlier_files(name, checkout).get(id_)) is None:
                raise ConfigError(f"in {checkout}, {name} has no paxos.Replicated of your own, so it needs no --from")
            files, mistakes = earlier
            _tell(f"warning: in the earlier code, {each}" for each in mistakes)
            _tell(series.add_earlier(files))
        _tell(series.prune(needed, backups) if prune else series.add_present(write=not check))
        if check and not series.is_complete():
            missing.append(name)
    if missing:
        raise ConfigError(f"the copies are outdated. Run `paxos freeze {' '.join(missing)}`, and commit what it writes")
