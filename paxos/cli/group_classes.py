"""Finds the user's typed classes for a group of a running cluster."""

import sys
from contextlib import redirect_stdout
from typing import Any

from paxos import ConfigError, Replicated, UnknownGroup
from paxos.cli.config_option import app_of
from paxos.cli.target import Target
from paxos.errors import listed
from paxos.offline.replay import machines_of


def group_classes(at: Target, group: str, app: Any) -> dict[int, type[Replicated]]:
    """Returns the classes of ``--app``, or else those of the settings, by machine id. Fails at once if the node is down."""
    kinds = {each.name: each.kind for each in at.run(lambda client: client.groups())}
    if group and group not in kinds:
        raise UnknownGroup(f"{at.address} knows no group {group!r}. Its groups: {listed(sorted(kinds)) or 'none'}")
    with redirect_stdout(sys.stderr):  # the user's code may print
        machines = machines_of(app or app_of(kinds.get(group, "")))
    classes = {}
    for id_, machine in sorted(machines.items()):
        if not isinstance(machine, Replicated):
            raise ConfigError(
                f"{type(machine).__name__} is no paxos.Replicated, so it has no tables. For a SQL database, use "
                "`paxos sql`. For a state machine of bytes, use `paxos inspect state` or paxos.connect()"
            )
        classes[id_] = type(machine)
    return classes
