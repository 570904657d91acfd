"""The earlier releases of a class, for tests of deployments."""

from __future__ import annotations

from typing import Any

from paxos.typed.releases.frozen import copies_of
from paxos.typed.releases.source import source_of
from paxos.typed.replicated import Replicated


def frozen_copies(machine: type[Replicated]) -> list[type[Any]]:
    """Returns the copies that ``paxos freeze`` has made of a class, oldest first. Omits any copy of the current code.

    Start a simulated cluster with the last one, and give the live class to :meth:`SimCluster.deploy`.

    :raises ConfigError: a copy was edited, or cannot be imported.
    """
    return [each.load() for each in copies_of(machine) if each.checksum != source_of(machine).checksum]
