"""A part of the workload ``service``: commands and timers that meet an error of the host, or the time limit (rule 64)."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from paxos.testing.cluster import Cluster
from paxos.typed.write_sets._branch import Branch
from simulation.watched_branches import running_requests_with

__all__ = ["FATES", "STRAINED", "STRAINS", "HostError", "Strain", "meet_host", "straining_hosts"]


class HostError(OSError):
    """An error that the next leader might not have."""


#: The name of each strained request has this text.
STRAINED: Final = "-strain"
#: One run of a call may meet an error, or a loop of so many rounds. About 5,200 rounds reach the time limit.
FATES: Final = HostError, MemoryError, RecursionError, 0, 4000, 5200, 15_000
LINE_SECONDS: Final = 1e-3


@dataclass(slots=True)
class Strain:
    """The behaviour of the hosts for one request."""

    fates: list[type[Exception] | int] = field(default_factory=list)
    """One for each of the next runs. Later ones succeed, so each wrong repetition changes the state."""
    runs: int = 0


#: By request. The service fills it.
STRAINS: Final[dict[str, Strain]] = {}


def meet_host(request: str) -> None:
    """The last step of a command or a timer."""
    strain = STRAINS.get(request, Strain())
    strain.runs += 1
    fate = strain.fates.pop() if strain.fates else 0
    if not isinstance(fate, int):
        raise fate(request)
    for _ in range(fate):
        pass


@contextmanager
def straining_hosts(cluster: Cluster) -> Iterator[None]:
    """Makes each line of a strained request slow."""
    usual = cluster.replicas[0].call_clock.line_seconds

    def set_speed(line_seconds: float) -> None:
        for replica in cluster.replicas:
            replica.call_clock.line_seconds = line_seconds

    def run_slowly(branch: Branch, into: int, values: list[bytes], until: int | None) -> None:
        set_speed(LINE_SECONDS if any(STRAINED.encode() in value for value in values) else usual)
        try:
            Branch.run(branch, into, values, until)
        finally:
            set_speed(usual)

    try:
        with running_requests_with(run_slowly):
            yield
    finally:
        STRAINS.clear()
