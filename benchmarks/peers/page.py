"""Writes the generated parts of the README and of the page of benchmarks. They name no date and no commit."""

import re

from . import tables
from .loads import LOADS, MIXES
from .results import PARTS, Results, median
from .tables import measured, number, table

#: The systems of the README with their titles, and their loads.
SUMMARY = {
    "execute": "`execute`",
    "asyncio": "`propose`",
    "dragonboat": "dragonboat",
    "etcd": "etcd",
    "pysyncobj": "PySyncObj (no sync)",
}
SUMMARY_LOADS = ("1", "1000")
#: The loads of the workers that the README shows.
WORKERS_SUMMARY = ("requests", "leases", "lone", "half")


def summary(results: Results) -> str:
    rows = [["writes/s", *(f"{(n := LOADS[load].clients):,} caller{'s' * (n > 1)}" for load in SUMMARY_LOADS)]]
    rows += [
        [title, *(number(measured(results, name, load)) for load in SUMMARY_LOADS)] for name, title in SUMMARY.items()
    ]
    return table(rows)


def workers_summary(results: Results) -> str:
    if not (run := results.workers):
        return tables.NO_WORKERS
    rows = [["calls/s of 8 workers", "this library", "PostgreSQL"]]
    for load in WORKERS_SUMMARY:
        title, mix = MIXES[load]
        rates = measured(run, "workers", load), measured(run, "postgresql-workers", mix.peer or load)
        rows.append([title, *map(number, rates)])
    return table(rows)


def runs(results: Results) -> str:
    rows = [["part", "machine", "windows", "bare write; round trip, ms", "load average"]]
    previous = ""
    for name, run in {"`--systems all`": results, **{f"`--{name}`": getattr(results, name) for name in PARTS}}.items():
        if run:
            windows = f"{run.rounds} of {run.seconds:g} s" if run.rounds else "-"
            windows += f", at {100 * run.scale:g} % of the size" if run.scale < 1 else ""
            floors = "; ".join(number(median(each)) for each in (run.write_ms, run.round_trip_ms))
            machine, previous = "the same" if run.machine == previous else run.machine, run.machine
            rows.append([name, machine, windows, floors, number(median(run.load_average))])
    return table(rows, texts=3)


def versions(results: Results) -> str:
    systems = [each for run in results.runs() for each in run.systems.values() if not each.is_ours]
    texts = [f"{each.title.partition(',')[0]} {each.version}" for each in systems]
    # Go names a version that has no tag by its date and its commit.
    named = {re.sub(r"-\d{14}-\w+", " (unreleased)", part) for text in texts for part in text.split(" with ")}
    return f"The peers were {', '.join(sorted(named, key=str.lower))}."


def operations(results: Results, names: str) -> str:
    return tables.operations(results, names.split(","))


def fill(document: str, results: Results) -> str:
    """Replaces the text between ``<!-- peers: NAME -->`` and ``<!-- end -->`` by what the function NAME returns.

    A word after NAME is the argument of the function.
    """
    known = summary, workers_summary, runs, versions, operations, tables.floor, tables.long
    parts = {part.__name__: part for part in known}
    return re.sub(
        r"(<!-- peers: (\w+)( \S+)? -->).*?(<!-- end -->)",
        lambda found: f"{found[1]}\n\n{parts[found[2]](results, *(found[3] or '').split())}\n\n{found[4]}",
        document,
        flags=re.DOTALL,
    )
