"""Makes Markdown tables from the results, for the terminal and for the documents."""

from __future__ import annotations

import math
import re

from .loads import LOADS
from .results import Measured, Results, median

TIMES = "\N{MULTIPLICATION SIGN}"
#: The load, the peer, and how many times its throughput the library should reach.
RATIOS = (
    ("1000", "dragonboat", 1.3),
    ("100", "dragonboat", 2),
    ("16k", "dragonboat", 1.1),
    ("256k", "dragonboat", 1.1),
    ("set50", "redis", 0.8),
    ("set50x16", "redis", 0.8),
)


def number(value: float) -> str:
    if math.isnan(value):
        return "-"
    return f"{value:,.0f}" if value >= 99.95 else f"{value:#.3g}"


def table(rows: list[list[str]], texts: int = 1) -> str:
    """The first row is the head. The first ``texts`` columns are aligned to the left."""
    widths = [max(3, *map(len, column)) for column in zip(*rows, strict=True)]
    rule = ["-" * (width - 1) + ("-" if i < texts else ":") for i, width in enumerate(widths)]
    return "\n".join(
        "| " + " | ".join((cell.ljust if i < texts else cell.rjust)(widths[i]) for i, cell in enumerate(row)) + " |"
        for row in [rows[0], rule, *rows[1:]]
    )


def verdict(text: str, margin: float) -> str:
    return "not measured" if math.isnan(margin) else f"{text}, {'met' if margin >= 0 else 'MISSED'}"


def goals(results: Results) -> str:
    columns: dict[str, Measured] = {}  # the library and the service under one loop share a column
    for system in results.systems.values():
        if system.column:
            columns.setdefault(system.column, Measured("", "")).windows.update(system.windows)
    rows = [["load", "goal", *columns]]
    for load, peer, goal in RATIOS:
        theirs = results.systems.get(peer, Measured("", "")).median(load) or math.nan
        ratios = [ours.median(load) / theirs for ours in columns.values()]
        cells = [verdict(f"{ratio:.2f} {TIMES}", ratio - goal) for ratio in ratios]
        rows.append([LOADS[load].title, f"≥ {goal} {TIMES} {peer} ({number(theirs)}/s)", *cells])
    write, trip = median(results.write_ms), median(results.round_trip_ms)
    formula = f" = 0.06 + 1.1 {TIMES} ({write:.3f} + {trip:.3f})"
    for title, load, figure, limit, unit, why in (
        ("1 call under way, p50", "1", "p50_ms", 0.06 + 1.1 * (write + trip), "ms", formula),
        ("processor time per 100,000 values, 1,000 calls", "1000", "cpu_s", 0.6, "s", ""),
        ("memory of the largest node, 1,000 calls", "1000", "memory_mb", 50, "MB", ""),
    ):
        found = [ours.median(load, figure) for ours in columns.values()]
        cells = [verdict(f"{number(value)} {unit}", limit - value) for value in found]
        rows.append([title, f"≤ {limit:.3g} {unit}{why}", *cells])
    return table(rows, texts=2)


def details(results: Results) -> str:
    parts = []
    for name, load in LOADS.items():
        rows = [[load.title, "values/s", "slowest", "fastest", "p50 ms", "p99 ms", "processor s", "MB"]]
        for system in results.systems.values():
            if rates := system.all(name):
                others = [system.median(name, figure) for figure in ("p50_ms", "p99_ms", "cpu_s", "memory_mb")]
                rows.append([system.title, *map(number, [median(rates), min(rates), max(rates), *others])])
        if rows[1:]:
            parts.append(table(rows))
    return "\n\n".join(parts)


def summary(results: Results) -> str:
    columns = {
        "1 call: p50 ms": ("1", "p50_ms"),
        "100 calls: values/s": ("100",),
        "1,000 calls: values/s": ("1000",),
        "16 calls of 256 KiB: values/s": ("256k",),
    }
    rows = [
        [system.title, *(number(system.median(*cell)) for cell in columns.values())]
        for system in results.systems.values()
        if "1" in system.windows
    ]
    return table([["system", *columns], *rows])


def conditions(results: Results) -> str:
    return (
        f"The run was on {results.date}, with {results.machine}.\n"
        f"Each figure is the median of {results.rounds} windows of {results.seconds:g} s.\n"
        f"A bare durable write took {median(results.write_ms):.3f} ms, "
        f"and a bare round trip {median(results.round_trip_ms):.3f} ms."
    )


def versions(results: Results) -> str:
    rows = [[system.title, f"`{name}`", system.version] for name, system in results.systems.items()]
    return table([["system", "name for `--systems`", "version"], *rows], texts=3)


def fill(document: str, results: Results) -> str:
    """Replaces the text between ``<!-- peers: NAME -->`` and ``<!-- end -->`` by what the function NAME returns."""
    parts = {part.__name__: part for part in (goals, details, summary, conditions, versions)}
    return re.sub(
        r"(<!-- peers: (\w+) -->).*?(<!-- end -->)",
        lambda found: f"{found[1]}\n\n{parts[found[2]](results)}\n\n{found[3]}",
        document,
        flags=re.DOTALL,
    )
