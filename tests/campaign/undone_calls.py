"""A part of the workload ``service``: calls that meet an error of the host or the time limit (rule 78)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final
from unittest.mock import patch

from paxos.testing.cluster import Cluster, Violation, Watched

__all__ = ["STRAINS", "HostError", "Strain", "meet_host", "straining_hosts"]


class HostError(OSError):
    """An error that another node might not have."""


@dataclass(slots=True)
class Strain:
    """The behaviour of the hosts for one request."""

    cluster: Cluster
    nodes: set[int]
    """The nodes at which the next attempt fails. Later ones succeed, so each wrong repetition changes the state."""
    is_slow: bool
    """Whether it exceeds the time limit there."""
    finished: bool = False
    failed: bool = False
    """Whether its caller has got CommandFailed."""

    def judge(self, request: str) -> None:
        if self.finished and self.failed:
            raise Violation(f"request {request} has failed for its caller, but a node has finished it")


#: By request. The service fills it.
STRAINS: Final[dict[str, Strain]] = {}
_applying: Final[list[Watched]] = []


def meet_host(request: str, *, always: bool) -> None:
    """The last step of a command. With ``always``, each attempt fails."""
    strain, replica = STRAINS[request], _applying[-1].replica if _applying else None  # paxos: allow
    if replica is None or replica.cluster is not strain.cluster or replica.copy:
        if not strain.finished:  # a restore may lack the decision. It must not invent an entry then
            raise HostError(request)
        return
    is_hit = always or replica.id in strain.nodes
    strain.nodes.discard(replica.id)
    for _ in range(15_000 * (is_hit and strain.is_slow)):
        pass
    if always or (is_hit and not strain.is_slow):
        raise HostError(request)
    strain.finished = True


@contextmanager
def straining_hosts() -> Iterator[None]:
    """Tells :func:`meet_host` on which node it runs."""
    apply_batch = Watched.apply_batch

    def apply(machine: Watched, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        clock = machine.replica.call_clock
        usual, clock.line_seconds = clock.line_seconds, 1e-3 if STRAINS else clock.line_seconds
        _applying.append(machine)
        try:
            return apply_batch(machine, instance, values)
        finally:
            _applying.pop()
            clock.line_seconds = usual

    try:
        with patch.object(Watched, "apply_batch", apply):
            yield
    finally:
        STRAINS.clear()
