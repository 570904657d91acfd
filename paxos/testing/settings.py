"""Settings for the simulations that are about to run. The pytest plugin and ``paxos sim`` fill them in.

This module is separate from the simulator, so that the plugin can import it quickly.
"""

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final


@dataclass(frozen=True, slots=True)
class Settings:
    """Settings that replace the parameters of a simulation. A setting of None leaves its parameter unchanged."""

    seed: int | None = None
    """Run only this seed."""
    seeds: int | None = None
    """Run this many seeds."""
    keep: tuple[int, ...] | None = None
    """Play only the faults with these numbers in the seed's schedule."""
    trace: str | None = None
    """Write the timeline of the run that failed, or of the only run, to this file."""
    command: Callable[[int, str], str] | None = None
    """Returns the command that repeats a run, from its seed and the numbers of its faults."""
    progress: Callable[[int, int], None] | None = None
    """A function to call after each seed, with the number of seeds so far, and the total number of seeds."""
    report: Callable[[str, Any], None] | None = None
    """A function to call after each simulation, with the name of the simulation and its ``Report``."""


current: Final[ContextVar[Settings]] = ContextVar("paxos.testing.settings", default=Settings())  # noqa: B039  # frozen


def parse_keep(text: str) -> tuple[int, ...]:
    """Parses the numbers of the faults to keep, or ``none``. Raises ValueError."""
    parts = [part.strip() for part in text.split(",")]
    if parts == ["none"]:
        return ()
    if not all(part.isdecimal() for part in parts):
        raise ValueError(f"{text!r} is not a list of fault numbers, such as 3,7,9, or none")
    return tuple(sorted({int(part) for part in parts}))
