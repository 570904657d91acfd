"""The results of a run, as the JSON file has them."""

import math
import statistics
from pathlib import Path

import msgspec

#: The fields of ``Results`` that can be measured and published alone.
PARTS = ("tpcc", "workers", "features", "batches", "operations")


class Measured(msgspec.Struct):
    """One system. ``windows`` has the figures of each window, by the name of the load."""

    title: str
    version: str
    windows: dict[str, list[dict[str, float]]] = msgspec.field(default_factory=dict)

    @property
    def is_ours(self) -> bool:
        """Whether this is the library, of this checkout or another one."""
        return self.title.startswith(("this library", "paxos run", "other"))

    def add(self, load: str, window: dict[str, float]) -> None:
        self.windows.setdefault(load, []).append({figure: round(value, 4) for figure, value in window.items()})

    def all(self, load: str, figure: str = "values_per_s") -> list[float]:
        return [window[figure] for window in self.windows.get(load, []) if figure in window]

    def median(self, load: str, figure: str = "values_per_s") -> float:
        return median(self.all(load, figure))


class Results(msgspec.Struct):
    date: str
    machine: str
    seconds: float
    rounds: int = 0
    write_ms: list[float] = msgspec.field(default_factory=list)
    round_trip_ms: list[float] = msgspec.field(default_factory=list)
    task_us: list[float] = msgspec.field(default_factory=list)
    """The processor time of a call that does nothing; see ``measure_task_us``."""
    load_average: list[float] = msgspec.field(default_factory=list)
    problems: list[str] = msgspec.field(default_factory=list)
    systems: dict[str, Measured] = msgspec.field(default_factory=dict)
    scale: float = 1
    """The size of a warehouse of TPC-C or of the workers' table, as a share of the full one."""
    tpcc: Results | None = None
    """TPC-C can be measured and published alone, so it has its own date and conditions."""
    workers: Results | None = None
    """So can the worker processes."""
    features: Results | None = None
    """So can the features."""
    batches: Results | None = None
    """So can the loads of ``--batches``. None: their figures are among the others."""
    operations: Results | None = None
    """So can the benchmarks of ``--operations``. A ``scale`` below 1 marks a run whose times mean nothing."""

    def runs(self) -> list[Results]:
        """Returns this run, and those of its parts."""
        return [self, *(part for name in PARTS if (part := getattr(self, name)))]

    def save(self, path: Path) -> None:
        path.write_bytes(msgspec.json.encode(self) + b"\n")


def median(values: list[float]) -> float:
    """Returns NaN if nothing was measured. Whatever is calculated from it is then NaN, too."""
    return statistics.median(values) if values else math.nan
