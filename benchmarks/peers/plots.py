"""Draws the plots from the results. Each plot is a table: a load has a row for each system, and a feature has one row."""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from . import tables
from .features.catalog import COMMAND_LINE, FEATURES, INTERFACES, SIZE_FACTOR
from .loads import ALONE, LOADS, MIXES, SETS, SMALL, TPCC_CALLERS, WAREHOUSES, WEB
from .results import Measured, Results, median
from .tables import TIMES, number

OURS, PEER, LOSS, FAINT, STRIPE = "#3585c5", "#b5b5b5", "#c02b1d", "#555555", "#f1f1f1"
#: An inch has 72 points.
WIDTH_POINTS, ROW_POINTS, FONT_POINTS = 648, 13.32, 9
#: The share of the width that the labels take, in a plot of loads and in one of features.
LABEL_SHARE, FEATURE_LABEL_SHARE = 0.26, 0.37
#: The share of the width that the first column of a plot of loads takes. Only that column has bars.
BAR_SHARE = 0.33

#: A column has a heading, the name of its figure, and a factor.
Column = tuple[str, str, float]
PROCESSOR = ("processor\nµs", "cpu_s", 10)
TIMES_OF_CALLS = (("p50\nms", "p50_ms", 1), ("p99\nms", "p99_ms", 1), PROCESSOR)
USUAL = (*TIMES_OF_CALLS, ("memory\nMB", "memory_mb", 1))
COUNTS = (("round\ntrips", "rtts_per_value", 1), ("syncs", "syncs_per_value", 1))
OF_WORKERS = (("read\np50 µs", "read_p50_ms", 1000), ("write\np99 ms", "write_p99_ms", 1), PROCESSOR, *COUNTS)
#: The marker and the colour of each interface.
MARKS = dict(
    zip(
        (*INTERFACES, COMMAND_LINE),
        (("o", "#0072b2"), ("s", "#56b4e9"), ("^", "#d55e00"), ("v", "#e69f00"), ("D", "#009e73")),
        strict=True,
    )
)
MEMORY_MARK = {"memory": ("x", "#000000")}


@dataclass(frozen=True)
class Section:
    """A load. Each row is a system, with its name for that load."""

    title: str
    rows: list[tuple[Measured, str]]


class Sheet:
    """A figure on which x goes from 0 to 1, and y counts the rows from the top."""

    def __init__(self, title: str, rows: float, notes: Sequence[str]) -> None:
        top, bottom = -4.2, rows + len(notes) + 0.5
        self.figure = Figure((WIDTH_POINTS / 72, ROW_POINTS / 72 * (bottom - top)))
        self.axes: Axes = self.figure.add_axes((0, 0, 1, 1), xlim=(-0.01, 1.01), ylim=(bottom, top))
        self.axes.set_axis_off()
        self.text(0, -3.3, title, fontweight="bold", fontsize=FONT_POINTS + 2)
        for place, note in enumerate(notes):
            self.text(0, rows + place + 0.5, note, color=FAINT, fontsize=FONT_POINTS - 0.5)

    def text(self, x: float, y: float, text: str, **style: object) -> None:
        self.axes.text(x, y, text.replace("`", ""), **{"va": "center", "fontsize": FONT_POINTS} | style)

    def heading(self, x: float, text: str, ha: str = "right") -> None:
        self.text(x, -0.6, text, ha=ha, va="bottom", color=FAINT)

    def stripe(self, y: float) -> None:
        self.axes.axhspan(y - 0.5, y + 0.5, color=STRIPE, linewidth=0, zorder=0)


def _section(title: str, rows: Iterable[tuple[Measured | None, str]]) -> Section:
    present = [(system, load) for system, load in rows if system and system.all(load)]
    return Section(title, sorted(present, key=lambda row: not row[0].is_ours))


def _of_load(run: Results, load: str, title: str = "") -> Section:
    return _section(title or LOADS[load].title, ((system, load) for system in run.systems.values()))


def _label(system: Measured, load: str) -> str:
    """A load may have another call than the one in the title of its system."""
    label = system.title.replace("this library, ", "ours: ").replace("(command)", "").replace("(bytes)", "")
    call = LOADS[load].call.partition("(")[0] if load in LOADS else ""
    return label.replace("execute", call or "execute")


def _bar(sheet: Sheet, y: float, system: Measured, load: str, highest: float, best_peer: float) -> None:
    rates, scale = system.all(load), 0.58 * BAR_SHARE / highest  # the rest of the column is for the number
    sheet.axes.barh(y, scale * median(rates), 0.72, LABEL_SHARE, color=OURS if system.is_ours else PEER)
    sheet.axes.hlines(y, *(LABEL_SHARE + scale * end(rates) for end in (min, max)), color="#222222", linewidth=0.8)
    text, loses = number(median(rates)), system.is_ours and median(rates) < 0.95 * best_peer
    if system.is_ours and best_peer:
        text += f"  ({tables.ratio(median(rates), best_peer)})"
    sheet.text(LABEL_SHARE + scale * max(rates) + 0.006, y, text, color=LOSS if loses else "black")


def loads_plot(
    title: str, run: Results, sections: Iterable[Section], columns: Sequence[Column], *, one_scale: bool = False
) -> Figure | None:
    if not (sections := [section for section in sections if section.rows]):
        return None
    notes = [
        f"Medians of {run.rounds} windows; a line goes from the slowest to the fastest. "
        + ("All loads have one scale." if one_scale else "Each load has its own scale."),
        "Blue: this library. In brackets: its ratio to the fastest peer, red where we lose by over 5 %.",
        f"Machine: {run.machine}.",
    ]
    sheet = Sheet(title, sum(len(section.rows) + 1.2 for section in sections), notes)
    step = (1 - LABEL_SHARE - BAR_SHARE) / len(columns)
    places = [LABEL_SHARE + BAR_SHARE + step * (place + 1) for place in range(len(columns))]
    sheet.heading(LABEL_SHARE, "values or calls per second (more is better)", "left")
    for x, (heading, _, _) in zip(places, columns, strict=True):
        sheet.heading(x, heading)
    y = 0.1
    for section in sections:
        sheet.stripe(y)
        sheet.text(0, y, section.title, fontweight="bold")
        scaled = [row for each in (sections if one_scale else [section]) for row in each.rows]
        highest = max(max(system.all(load)) for system, load in scaled)
        best_peer = max((system.median(load) for system, load in section.rows if not system.is_ours), default=0)
        for system, load in section.rows:
            y += 1
            sheet.text(0.01, y, _label(system, load))
            _bar(sheet, y, system, load, highest, best_peer)
            for x, (_, figure, factor) in zip(places, columns, strict=True):
                sheet.text(x, y, number(factor * system.median(load, figure)), ha="right")
        y += 1.2
    return sheet.figure


def _lists_and_groups(results: Results) -> Iterator[Section]:
    run, note = (results.batches, f"; on {results.batches.machine}") if results.batches else (results, "")
    many = (run.systems.get("execute"), "many"), (run.systems.get("dragonboat"), "1000")
    if many[0][0] and many[0][0].all("many"):
        yield _section(LOADS["many"].title + note, many)
    yield _of_load(results, "groups1")
    yield _of_load(run, "groups100", LOADS["groups100"].title + note)
    yield _of_load(results, "groups1000")


def _workers(run: Results) -> Iterator[Section]:
    for load, (title, mix) in MIXES.items():
        rows = [
            (each, (mix.peer or load) if name == "postgresql-workers" else load) for name, each in run.systems.items()
        ]
        if any(each.is_ours and each.all(load) for each in run.systems.values()):
            yield _section(title, rows)


def _tpcc(run: Results) -> Iterator[Section]:
    for warehouses in WAREHOUSES:
        for callers in TPCC_CALLERS["client"]:
            title = f"{warehouses} warehouse{'s' * (warehouses != '1')}, {callers} caller{'s' * (callers > 1)}"
            yield _of_load(run, f"{warehouses}x{callers}", title)
    yield _of_load(run, ALONE, "1 warehouse, one thread, without replication")


def features_plot(
    title: str, run: Results, axis: str, columns: dict[str, float], rows: dict[str, tuple[dict[str, float], list[str]]]
) -> Figure | None:
    """``columns`` has the headings with their right edges. A row has ratios by the name of their mark, and its cells."""
    if not (ratios := [ratio for marks, _ in rows.values() for ratio in marks.values() if ratio > 0]):
        return None
    sheet = Sheet(title, len(rows) + 1, [f"Medians of up to {run.rounds} windows. Machine: {run.machine}."])
    low, high = math.log(min(*ratios, 1) / 1.2), math.log(max(*ratios, 1) * 1.2)
    width = min(columns.values()) - 0.13 - FEATURE_LABEL_SHARE

    def place(ratio: float) -> float:
        return FEATURE_LABEL_SHARE + width * (math.log(ratio) - low) / (high - low)

    sheet.text(FEATURE_LABEL_SHARE + width / 2, -2, axis, ha="center", color=FAINT)
    for tick in (factor * 10.0**power for power in range(-3, 5) for factor in (1, 3)):
        if low <= math.log(tick) <= high:
            sheet.axes.vlines(place(tick), -0.5, len(rows) - 0.5, "black" if tick == 1 else "#cccccc", linewidth=0.8)
            sheet.heading(place(tick), f"{tick:g} {TIMES}", "center")
    for heading, x in columns.items():
        sheet.heading(x, heading)
    used: dict[str, Line2D] = {}
    for y, (name, (marks, cells)) in enumerate(rows.items()):
        if y % 2 == 0:
            sheet.stripe(y)
        sheet.text(0, y, FEATURES[name].title)
        for x, cell in zip(columns.values(), cells, strict=True):
            sheet.text(x, y, cell, ha="right")
        for mark, ratio in marks.items():
            if ratio > 0:
                shape, color = (MARKS | MEMORY_MARK)[mark]
                (used[mark],) = sheet.axes.plot(place(ratio), y, shape, color=color, markersize=6, fillstyle="none")
    names = [name for name in MARKS | MEMORY_MARK if name in used]
    sheet.axes.legend(
        [used[name] for name in names], names, loc="center", bbox_to_anchor=(0.5, len(rows) + 0.3),
        bbox_transform=sheet.axes.transData, ncols=len(names), frameon=False, fontsize=FONT_POINTS, handletextpad=0,
    )  # fmt: skip
    return sheet.figure


def _features(run: Results) -> dict[str, Figure | None]:
    costs = tables.feature_costs(run)
    return {
        "features": features_plot(
            "Each feature: three nodes against one copy of its peer", run,
            "our processor time / the peer's (right of 1: we lose)",
            {"our µs": 0.78, "for a": 0.835, "peer": 0.91, "its µs": 1},
            {
                cost.name: (cost.ratios(), [number(cost.ours()), cost.feature.item, cost.feature.peer, number(cost.theirs())])
                for cost in costs
            },
        ),
        "growth": features_plot(
            f"Each feature at {SIZE_FACTOR} times the size, and its counts for one item", run,
            "time or memory for an item: large / small",
            {"larger size": 0.77, "round\ntrips": 0.85, "syncs": 0.925, "memory\nbytes": 1},
            {
                cost.name: (
                    cost.growth() | {"memory": cost.memory()[1]}, [cost.size(), *cost.counts(), number(cost.memory()[0])]
                )
                for cost in costs
            },
        ),
    }  # fmt: skip


def draw(results: Results, folder: Path) -> None:
    def of_loads(title: str, *loads: str, one_scale: bool = False) -> Figure | None:
        return loads_plot(title, results, [_of_load(results, load) for load in loads], USUAL, one_scale=one_scale)

    empty = Results("", "", 0)
    workers, tpcc = results.workers or empty, results.tpcc or empty
    main = results if results.systems else results.batches or empty
    figures = {
        "writes": of_loads("Small writes on three nodes", *SMALL),
        "sizes": of_loads("Larger values on three nodes", "1k", "16k", "256k"),
        "calls": of_loads("Other ways to call", "key", "client", "read", "threads", "threads100", one_scale=True),
        "groups": loads_plot("Lists and groups", main, _lists_and_groups(results), USUAL, one_scale=True),
        "services": of_loads("A web service, and Redis commands", *WEB, *SETS),
        "workers": loads_plot("Eight worker processes", workers, _workers(workers), OF_WORKERS, one_scale=True),
        "tpcc": loads_plot("The workload of TPC-C", tpcc, _tpcc(tpcc), (*TIMES_OF_CALLS, *COUNTS), one_scale=True),
        **_features(results.features or empty),
    }  # fmt: skip
    for name, figure in figures.items():
        if figure:
            figure.savefig(folder / f"{name}.png", dpi=130)
        else:
            (folder / f"{name}.png").unlink(missing_ok=True)  # it would show an earlier run
