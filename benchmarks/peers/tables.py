"""Makes Markdown tables from the results, for the terminal and for the documents."""

from __future__ import annotations

import math
import re

from harness.load import SLOW, SLOW_CALL

from .loads import LOADS, LONG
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
#: The goals for the calls that programs make. Each has a title, a system with its load, the same for the yardstick, and the least
#: ratio of their rates. None: there is no goal.
CALL_RATIOS = (
    ("`execute`, 100 under way", ("execute", "100"), ("asyncio", "100"), None),
    ("`execute`, 1,000 under way", ("execute", "1000"), ("asyncio", "1000"), None),
    ("`execute`, 100 under way", ("execute", "100"), ("dragonboat", "100"), None),
    ("`execute`, 1,000 under way", ("execute", "1000"), ("dragonboat", "1000"), 1.3),
    ("`execute` with keys", ("execute", "key"), ("execute", "1000"), 0.6),
    ("`execute` at a client", ("execute", "client"), ("execute", "1000"), 0.4),
    ("`execute` from 16 threads", ("threads-execute", "threads"), ("threads", "threads"), None),
    ("linearizable typed reads", ("execute", "read"), ("asyncio", "1000"), 0.7),
)
#: The loads that look like services. Each has our system, the peer, and the goal for the ratio of their rates.
SERVICES = (
    ("groups100", "execute", "dragonboat-groups", 1.5),
    ("groups1000", "execute", "dragonboat-groups", 2),
    ("web1", "web", "postgresql", None),
    ("web64", "web", "postgresql", None),
)
#: All systems, each with a load, that the table of calls needs.
CALL_WINDOWS = {window for row in CALL_RATIOS for window in row[1:3]}
YARDSTICKS = {"asyncio": "`propose(bytes)`", "threads": "`propose(bytes)`", "execute": "`execute`"}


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


def judged(ratio: float, goal: float | None) -> tuple[str, str]:
    """Returns the cells for the goal and for the ratio."""
    text = f"{ratio:.2f} {TIMES}".replace("nan", "-")
    return ("", text) if goal is None else (f"≥ {goal} {TIMES}", verdict(text, ratio - goal))


def measured(results: Results, system: str, load: str, figure: str = "values_per_s") -> float:
    return results.systems.get(system, Measured("", "")).median(load, figure) or math.nan


def calls(results: Results) -> str:
    rows = [["load", "measured", "compared with", "goal", "ratio"]]
    for title, own, (system, load), goal in CALL_RATIOS:
        ours, theirs = measured(results, *own), measured(results, system, load)
        yardstick = YARDSTICKS.get(system, system)
        rows.append([title, f"{number(ours)}/s", f"{yardstick}: {number(theirs)}/s", *judged(ours / theirs, goal)])
    return table(rows, texts=4)


def services(results: Results) -> str:
    rows = [["load", "peer", "calls/s", "p50 ms", "p99 ms", "processor µs for a call", "goal", "ratio of calls/s"]]
    for load, own, peer, goal in SERVICES:
        cells = [
            "; ".join(number(factor * measured(results, system, load, figure)) for system in (own, peer))
            for figure, factor in (("values_per_s", 1), ("p50_ms", 1), ("p99_ms", 1), ("cpu_s", 10))
        ]
        ratio = measured(results, own, load) / measured(results, peer, load)
        rows.append([LOADS[load].title, f"`{peer}`", *cells, *judged(ratio, goal)])
    busy = f"The load average of the machine was {number(median(results.load_average))}, with the benchmark itself."
    return f"{table(rows, texts=2)}\n\nA cell has the figure of this library, and then that of the peer. {busy}"


def long(results: Results) -> str:
    runs = [(system.title, run) for system in results.systems.values() for run in system.windows.get(LONG, [])]
    rows = [
        ["a long run", "s", "checkpoints", "median second", "worst second", "longest call: ms", "MB: start, end, most"]
    ]
    for title, run in runs:
        share = run["worst_per_s"] / (run["values_per_s"] or math.nan)
        rows.append([
            title, f"{run['seconds']:g}", f"{run['checkpoints']:g}", number(run["values_per_s"]),
            f"{number(run['worst_per_s'])} = {share:.2f} {TIMES}", number(run["max_ms"]),
            ", ".join(number(run[name]) for name in ("first_mb", "last_mb", "most_mb")),
        ])  # fmt: skip
    if not runs:
        return "These results have no long run."
    return "\n\n".join([table(rows), *(slow_calls(run) for _, run in runs)])


def slow_calls(run: dict[str, float]) -> str:
    causes = [f"{name.removeprefix(SLOW)} ({count:g})" for name, count in run.items() if name.startswith(SLOW)]
    return f"The causes of the batches that took over {1000 * SLOW_CALL:g} ms: {', '.join(causes) or 'there was none'}."


def details(results: Results) -> str:
    parts = []
    for name, load in LOADS.items():
        rows = [[load.title, "values/s", "slowest", "fastest", "p50 ms", "p99 ms", "processor s", "MB"]]
        for system in results.systems.values():
            if name != LONG and (rates := system.all(name)):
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
    parts = {part.__name__: part for part in (goals, calls, services, long, details, summary, conditions, versions)}
    return re.sub(
        r"(<!-- peers: (\w+) -->).*?(<!-- end -->)",
        lambda found: f"{found[1]}\n\n{parts[found[2]](results)}\n\n{found[3]}",
        document,
        flags=re.DOTALL,
    )
