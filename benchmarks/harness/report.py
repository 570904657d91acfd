"""Gives the results of the benchmarks to pytest-benchmark, and formats them for the end of a run."""

import itertools
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from pytest_benchmark.fixture import BenchmarkFixture

#: The columns of the last table: the name of the figure, and its heading.
COLUMNS = {
    "values_per_s": "values/s",
    "p50_ms": "p50 ms",
    "p99_ms": "p99 ms",
    "rtts_per_value": "round trips",
    "entries_per_value": "log entries",
    "syncs_per_value": "syncs",
    "messages_per_value": "messages",
}
#: These figures of a window are saved, but the table has no room for them.
SAVED = ("bytes_per_value", "log_bytes_per_value", "elections")
LEGEND = (
    "The last four columns are for each value or read, from the counters of the nodes. Syncs are those of one node.",
    "Round trips are those that a log entry needed until it was chosen. Reads share their round trips.",
)


class Report:
    """Reports times that a benchmark has measured itself.

    pytest-benchmark can only time calls in this process. But the time of such a call would be the length of a window,
    or of a whole scenario. So pytest-benchmark gets :meth:`timer` as its clock, and each of its rounds advances that
    clock by one measured time.
    """

    _now = 0.0

    def __init__(self, benchmark: BenchmarkFixture) -> None:
        self._benchmark = benchmark

    @classmethod
    def timer(cls) -> float:
        return cls._now

    def times(self, group: str, seconds: Iterable[float], figures: Mapping[str, object]) -> None:
        """Reports times in seconds, of which less is better, and further figures. A benchmark reports once."""
        measured = list(seconds)
        rounds = itertools.cycle(measured)  # --benchmark-cprofile adds a round

        def advance() -> None:
            Report._now += next(rounds)

        self._benchmark.group = group
        self._benchmark.extra_info.update(figures)
        self._benchmark.pedantic(advance, rounds=len(measured))

    def windows(self, group: str, windows: Sequence[Mapping[str, Any]], **figures: object) -> None:
        """Reports the time of one value in each result of ``Nodes.window``. The medians become a row of the table."""
        medians = {name: statistics.median(window[name] for window in windows) for name in (*COLUMNS, *SAVED)}
        self.times(group, (1 / window["values_per_s"] for window in windows), medians | figures)


def shown(value: object) -> str:
    if not isinstance(value, float):
        return str(value)
    return f"{value:,.0f}" if abs(value) >= 999.5 else f"{value:.3g}"


def is_row(figures: Mapping[str, object]) -> bool:
    return COLUMNS.keys() <= figures.keys()


def other_figures(results: Mapping[str, Mapping[str, object]], width: int) -> list[str]:
    """Returns lines with the figures that are in no table, by benchmark."""
    lines = []
    for name, figures in results.items():
        if "situation" in figures:
            continue
        hidden = (*COLUMNS, *SAVED) if is_row(figures) else ()
        if parts := [f"  {figure} = {shown(value)};" for figure, value in figures.items() if figure not in hidden]:
            lines.append(name)
            for part in parts:
                if len(lines[-1]) + len(part) > width:
                    lines.append("  ")
                lines[-1] += part
    return lines


def table(results: Mapping[str, Mapping[str, object]]) -> list[str]:
    """Returns the lines of a table, with a row for each benchmark that has measured windows of a load."""
    rows = [[name, *(shown(figures[each]) for each in COLUMNS)] for name, figures in results.items() if is_row(figures)]
    if not rows:
        return []
    rows.insert(0, ["load", *COLUMNS.values()])
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    return [
        *("  ".join([name.ljust(first), *map(str.rjust, cells, widths, strict=False)]) for name, *cells in rows),
        "",
        *LEGEND,
    ]


def links_table(results: Iterable[Mapping[str, Any]]) -> list[str]:
    """Returns the lines of a table with the rows of each situation of ``situations``, and a column for each system."""
    measured = [figures for figures in results if "situation" in figures]
    if not measured:
        return []
    columns = dict.fromkeys((figures["column"] for figures in measured), "-")
    cells: dict[tuple[str, str], dict[str, str]] = {}
    for figures in measured:
        for name, value in figures["rows"]:
            cells.setdefault((figures["situation"], name), dict(columns))[figures["column"]] = shown(value)
    rows, last = [["situation", "result", *columns]], ""
    for (title, name), values in cells.items():
        rows.append(["" if title == last else title, name, *values.values()])
        last = title
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return [
        "  ".join([*map(str.ljust, row[:2], widths, strict=False), *map(str.rjust, row[2:], widths[2:], strict=False)])
        for row in rows
    ]
