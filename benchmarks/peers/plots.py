"""Draws the plots from the results. A bar is the median, and its line goes from the lowest to the highest window."""

from dataclasses import dataclass
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from .loads import LOADS, SETS, SMALL
from .results import Measured, Results, median
from .systems import PEERS
from .tables import number


@dataclass(frozen=True)
class Panel:
    title: str
    load: str
    figure: str = "values_per_s"
    factor: float = 1


def panel(load: str, factor: float = 1) -> Panel:
    return Panel(LOADS[load].title, load, factor=factor)


#: By file name: the title, and the rows of panels.
PLOTS = {
    "throughput": (
        "Throughput: values per second on three nodes (more is better)",
        [[panel(load) for load in row] for row in (SMALL[:2], SMALL[2:])],
    ),
    "latency": (
        "Latency: milliseconds for a call with 100 bytes (less is better)",
        [
            [Panel(f"{int(load):,} in flight, {name}", load, f"{name}_ms") for name in ("p50", "p95", "p99")]
            for load in ("1", "1000")
        ],
    ),
    "sizes": (
        "Throughput: MB of values per second on three nodes (more is better)",
        [[panel(load, LOADS[load].size / 1e6) for load in ("1k", "16k", "256k")]],
    ),
    "service": ("Throughput: SET commands per second (more is better)", [[panel(load) for load in SETS]]),
}


def bars(axes: Axes, shown: Panel, systems: list[Measured]) -> None:
    peers = {peer.title for peer in PEERS.values()}
    for place, system in enumerate(systems):
        if values := [value * shown.factor for value in system.all(shown.load, shown.figure)]:
            axes.barh(place, median(values), height=0.7, color="#b5b5b5" if system.title in peers else "#3585c5")
            axes.hlines(place, min(values), max(values), color="#222222", linewidth=0.8)
            axes.annotate(number(median(values)), (max(values), place), (4, 0), textcoords="offset points", va="center")
    axes.set_title(shown.title, loc="left", fontsize=10)
    axes.set_yticks(range(len(systems)), [system.title for system in systems])
    axes.set(xticks=[], xlim=(0, axes.get_xlim()[1] * 1.25), ylim=(len(systems) - 0.4, -0.6))
    axes.tick_params(length=0)
    axes.spines[["top", "right", "bottom"]].set_visible(False)


def draw(results: Results, folder: Path) -> None:
    for name, (title, rows) in PLOTS.items():
        path = folder / f"{name}.png"
        panels = [shown for row in rows for shown in row]
        systems = [system for system in results.systems.values() if any(system.all(shown.load) for shown in panels)]
        if not systems:
            path.unlink(missing_ok=True)  # it would show an earlier run
            continue
        figure = Figure((10, 0.7 + len(rows) * (0.5 + 0.27 * len(systems))), layout="constrained")
        figure.suptitle(title, fontweight="bold")
        note = f"Bars and numbers: median of {results.rounds} windows. Lines: lowest to highest. Each panel has its own scale."
        figure.supxlabel(note, fontsize=8, color="#555555")
        for axes, shown in zip(figure.subplots(len(rows), len(rows[0]), sharey=True).flat, panels, strict=True):
            bars(axes, shown, systems)
        figure.savefig(path, dpi=130)
