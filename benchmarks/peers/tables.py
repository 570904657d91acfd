"""Makes Markdown tables from the results, for the terminal. ``page`` has those of the documents."""

import itertools
import math
from collections.abc import Iterable

from harness.load import SLOW, SLOW_CALL

from .features.catalog import COMMAND_LINE, FEATURES, INTERFACES
from .loads import ALONE, LOADS, LONG, MIXES, TPCC_CALLERS, WAREHOUSES, WORKER_ROWS
from .operations import OPERATIONS, SYSTEM
from .results import Measured, Results, median

TIMES = "\N{MULTIPLICATION SIGN}"
#: The calls that programs make. Each has a title, a system with its load, and the same for the yardstick.
CALL_RATIOS = (
    ("`execute`, 100 in flight", ("execute", "100"), ("asyncio", "100")),
    ("`execute`, 1,000 in flight", ("execute", "1000"), ("asyncio", "1000")),
    ("`execute`, 100 in flight", ("execute", "100"), ("dragonboat", "100")),
    ("`execute`, 1,000 in flight", ("execute", "1000"), ("dragonboat", "1000")),
    ("`execute` with keys", ("execute", "key"), ("execute", "1000")),
    ("`execute` at a client", ("execute", "client"), ("execute", "1000")),
    ("`execute` from 16 threads", ("threads-execute", "threads"), ("threads", "threads")),
    ("linearizable typed reads", ("execute", "read"), ("asyncio", "1000")),
)
#: The loads that look like services. Each has our system and the peer.
SERVICES = (
    ("groups1000", "execute", "dragonboat-groups"),
    ("web1", "web", "postgresql"),
    ("web64", "web", "postgresql"),
)
#: The loads of ``--batches``. Each has our load of ``execute``, and the peer with its load.
BATCHES = (("1", "dragonboat", "1"), ("many", "dragonboat", "1000"), ("groups100", "dragonboat-groups", "groups100"))
BATCH_WINDOWS = {window for load, *peer in BATCHES for window in (("execute", load), tuple(peer))}
#: All systems, each with a load, that the table of calls needs.
CALL_WINDOWS = {window for row in CALL_RATIOS for window in row[1:3]}
YARDSTICKS = {"asyncio": "`propose(bytes)`", "threads": "`propose(bytes)`", "execute": "`execute`"}
NO_WORKERS = "These results have no run of the workers."
NO_FEATURES = "These results have no run of the features."
#: A peak of memory below so many bytes is noise.
LEAST_PEAK_BYTES = 2 << 20
NO_TPCC = "These results have no run of TPC-C."


def number(value: float) -> str:
    """Rounds to two digits, because the windows of one run already differ in the second."""
    if math.isnan(value):
        return "-"
    rounded = float(f"{value:.2g}")
    return f"{rounded:,.0f}" if rounded >= 10 else f"{rounded:#.2g}"


def table(rows: list[list[str]], texts: int = 1) -> str:
    """The first row is the head. The first ``texts`` columns are aligned to the left."""
    widths = [max(3, *map(len, column)) for column in zip(*rows, strict=True)]
    rule = ["-" * (width - 1) + ("-" if i < texts else ":") for i, width in enumerate(widths)]
    return "\n".join(
        "| " + " | ".join((cell.ljust if i < texts else cell.rjust)(widths[i]) for i, cell in enumerate(row)) + " |"
        for row in [rows[0], rule, *rows[1:]]
    )


def ratio(ours: float, theirs: float) -> str:
    share = ours / (theirs or math.nan)
    if math.isnan(share):
        return "-"
    return f"{share:.1g} {TIMES}" if share < 0.1 else f"{share:.1f} {TIMES}"


def measured(results: Results, system: str, load: str, figure: str = "values_per_s") -> float:
    return results.systems.get(system, Measured("", "")).median(load, figure) or math.nan


def calls(results: Results) -> str:
    rows = [["load", "throughput", "compared with", "ratio"]]
    for title, own, (system, load) in CALL_RATIOS:
        ours, theirs = measured(results, *own), measured(results, system, load)
        yardstick = YARDSTICKS.get(system, system)
        rows.append([title, f"{number(ours)}/s", f"{yardstick}: {number(theirs)}/s", ratio(ours, theirs)])
    return table(rows, texts=3)


def _beside_peers(results: Results, loads: Iterable[tuple[str, str, str, str]]) -> str:
    """Each of the ``loads`` is our system with its load, and then the peer with its load."""
    rows = [["load", "peer", "calls/s", "p50 ms", "p99 ms", "processor µs for a call", "ratio of throughput"]]
    for own, load, peer, peer_load in loads:
        both = (own, load), (peer, peer_load)
        cells = [
            "; ".join(number(factor * measured(results, *each, figure)) for each in both)
            for figure, factor in (("values_per_s", 1), ("p50_ms", 1), ("p99_ms", 1), ("cpu_s", 10))
        ]
        ours, theirs = (measured(results, *each) for each in both)
        rows.append([LOADS[load].title, f"`{peer}`", *cells, ratio(ours, theirs)])
    busy = f"The load average of the machine was {number(median(results.load_average))}, with the benchmark itself."
    return f"{table(rows, texts=2)}\n\nA cell has the result of this library, and then that of the peer. {busy}"


def services(results: Results) -> str:
    return _beside_peers(results, [(own, load, peer, load) for load, own, peer in SERVICES])


def batches(results: Results) -> str:
    run = results.batches or results
    return f"{_beside_peers(run, [('execute', *row) for row in BATCHES])}\n{conditions(run)}"


def long(results: Results) -> str:
    runs = [(system.title, run) for system in results.systems.values() for run in system.windows.get(LONG, [])]
    rows = [
        [
            "a long run",
            "seconds",
            "checkpoints",
            "values in the median second",
            "in the worst second",
            "longest call: ms",
            "MB: start, end, most",
        ]
    ]
    for title, run in runs:
        share = ratio(run["worst_per_s"], run["values_per_s"])
        rows.append([
            title, f"{run['seconds']:g}", f"{run['checkpoints']:g}", number(run["values_per_s"]),
            f"{number(run['worst_per_s'])} = {share}", number(run["max_ms"]),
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


def workers(results: Results) -> str:
    """A cell with two figures has ours, and then that of PostgreSQL."""
    if not (run := results.workers):
        return NO_WORKERS
    columns = {"read: p50 µs": ("read_p50_ms", 1000), "write: p99 ms": ("write_p99_ms", 1)}
    rows = [["8 worker processes", "calls/s", "PostgreSQL", "ratio", *columns]]
    for load, (title, mix) in MIXES.items():
        both = ("workers", load), ("postgresql-workers", mix.peer or load)
        ours, theirs = (measured(run, *each) for each in both)
        cells = [
            "; ".join(number(factor * measured(run, *each, name)) for each in both) for name, factor in columns.values()
        ]
        rows.append([title, number(ours), number(theirs), ratio(ours, theirs), *cells])
    return table(rows)


def workers_details(results: Results) -> str:
    if not (run := results.workers):
        return NO_WORKERS
    columns = {
        "read: p99 ms": ("read_p99_ms", 1), "write: p50 ms": ("write_p50_ms", 1), "processor µs": ("cpu_s", 10),
        "local reads, %": ("local_share", 100), "round trips": ("rtts_per_value", 1), "syncs": ("syncs_per_value", 1),
        "messages": ("messages_per_call", 1),
    }  # fmt: skip
    rows = [["load", "system", "calls/s", "slowest", "fastest", *columns]]
    for load, system in itertools.product(MIXES, run.systems.values()):
        if rates := system.all(load):
            figures = [median(rates), min(rates), max(rates)]
            figures += [factor * system.median(load, figure) for figure, factor in columns.values()]
            rows.append([f"`{load}`", system.title, *map(number, figures)])
    used = ", ".join(f"{system.title} {system.version}" for system in run.systems.values())
    return (
        f"{table(rows, texts=2)}\n\n{conditions(run)}\n"
        f"The table had {round(run.scale * WORKER_ROWS):,} rows. The versions were: {used}.\n"
        f"The load average of the machine was {number(median(run.load_average))}, with the benchmark itself."
    )


def floor(results: Results) -> str:
    return f"A call that only awaits a plain future takes {number(median(results.task_us))} µs in asyncio alone."


def conditions(results: Results) -> str:
    return (
        f"The run was on {results.date}, with {results.machine}.\n"
        f"Each result is the median of {results.rounds} windows of {results.seconds:g} s.\n"
        f"A bare durable write took {number(median(results.write_ms))} ms, "
        f"and a bare round trip {number(median(results.round_trip_ms))} ms."
    )


def versions(results: Results) -> str:
    rows = [[system.title, f"`{name}`", system.version] for name, system in results.systems.items()]
    return table([["system", "name for `--systems`", "version"], *rows], texts=3)


def tpcc(results: Results) -> str:
    if not (run := results.tpcc):
        return NO_TPCC
    rows = [["TPC-C's throughput: calls/s", "from a client", "PostgreSQL", "ratio", "in the leader's process"]]
    for warehouses in WAREHOUSES:
        rates = [[measured(run, name, f"{warehouses}x{n}") for n in counts] for name, counts in TPCC_CALLERS.items()]
        size = "1 warehouse" if warehouses == "1" else f"{warehouses} warehouses"
        for title, chosen in ("1 caller", [each[0] for each in rates]), ("the best rate of each", map(max, rates)):
            ours, theirs, at_node = chosen
            rows.append([f"{size}, {title}", number(ours), number(theirs), ratio(ours, theirs), number(at_node)])
    ours, theirs = (10 * measured(run, name, ALONE, "cpu_s") for name in ("tables", "sqlite3"))
    return (
        f"{table(rows)}\n\nA warehouse had {100 * run.scale:g} % of the specified rows. Without replication, a call took "
        f"{number(ours)} µs of processor time.\nThat is {ratio(ours, theirs)} the {number(theirs)} µs of `sqlite3` in memory."
    )


def tpcc_details(results: Results) -> str:
    if not (run := results.tpcc):
        return NO_TPCC
    columns = {
        "p50 ms": ("p50_ms", 1), "p99 ms": ("p99_ms", 1), "processor µs": ("cpu_s", 10),
        "round trips": ("rtts_per_value", 1), "syncs": ("syncs_per_value", 1),
    }  # fmt: skip
    rows = [["system", "warehouses", "callers", "calls/s", "slowest", "fastest", *columns]]
    for warehouses, count, system in itertools.product(WAREHOUSES, TPCC_CALLERS["client"], run.systems.values()):
        if rates := system.all(load := f"{warehouses}x{count}"):
            figures = [median(rates), min(rates), max(rates)]
            figures += [factor * system.median(load, figure) for figure, factor in columns.values()]
            rows.append([system.title, warehouses, str(count), *map(number, figures)])
    used = dict.fromkeys(f"{system.title.partition(',')[0]} {system.version}" for system in run.systems.values())
    return (
        f"{table(rows)}\n\n{conditions(run)}\nThe versions were: {', '.join(used)}.\n"
        f"The load average of the machine was {number(median(run.load_average))}, with the benchmark itself."
    )


def _cost(run: Results, system: str, name: str, size: str = "large") -> float:
    return measured(run, system, f"{name} {size}", "cpu_us")


def _bytes_per_item(system: Measured, load: str) -> float:
    """Takes the highest window, because later ones reuse the memory of the first."""
    return max([*system.all(load, "peak_bytes"), LEAST_PEAK_BYTES]) / system.median(load, "size")


def _times(value: float) -> str:
    return "-" if math.isnan(value) else f"{number(value)} {TIMES}"


class FeatureCost:
    """The figures of one feature, for one item. A figure without an interface is that of the last one that has run."""

    def __init__(self, run: Results, name: str) -> None:
        self._run, self._large = run, f"{name} large"
        self.name, self.feature = name, FEATURES[name]
        self.interfaces = [each for each in self.feature.interfaces if not math.isnan(_cost(run, each, name))]

    def size(self) -> str:
        return f"{measured(self._run, self.interfaces[-1], self._large, 'size'):,.0f} {self.feature.counted}"

    def ours(self, interface: str = "") -> float:
        return _cost(self._run, interface or self.interfaces[-1], self.name)

    def theirs(self, interface: str = "") -> float:
        return _cost(self._run, self.feature.peer_of(interface or self.interfaces[-1]), self.name)

    def ratios(self) -> dict[str, float]:
        return {each: self.ours(each) / self.theirs(each) for each in self.interfaces}

    def growth(self) -> dict[str, float]:
        return {each: self.ours(each) / _cost(self._run, each, self.name, "small") for each in self.interfaces}

    def counts(self) -> list[str]:
        """Returns the round trips and the syncs."""
        system = self._run.systems[self.interfaces[-1]]
        counts = [system.median(self._large, each) for each in ("rtts_per_1000", "syncs_per_1000")]
        return ["< 0.001" if 0 < count < 1 else number(count / 1000) if count else "0" for count in counts]

    def memory(self) -> tuple[float, float]:
        """Returns the bytes and their growth, each for the worst interface. NaN: the feature needs little memory."""
        systems, loads = [self._run.systems[each] for each in self.interfaces], (self._large, f"{self.name} small")
        if (
            not self.feature.is_bulk
            or max(max(each.all(loads[0], "peak_bytes")) for each in systems) <= LEAST_PEAK_BYTES
        ):
            return math.nan, math.nan
        at_large, at_small = (max(_bytes_per_item(each, load) for each in systems) for load in loads)
        return at_large, at_large / at_small


def feature_costs(run: Results) -> list[FeatureCost]:
    return [cost for name in FEATURES if (cost := FeatureCost(run, name)).interfaces]


def _feature_row(cost: FeatureCost) -> list[str]:
    feature, ratios = cost.feature, cost.ratios()
    return [
        feature.title, cost.size(), feature.peer, f"{number(cost.ours())}; {number(cost.theirs())} a {feature.item}",
        *(_times(ratios.get(each, math.nan)) for each in (*INTERFACES, COMMAND_LINE)),
        f"{_times(max(cost.growth().values()))}; {_times(cost.memory()[1])}",
    ]  # fmt: skip


def features(results: Results) -> str:
    if not (run := results.features):
        return NO_FEATURES
    rows = [["feature", "size", "peer", "processor µs", *INTERFACES, COMMAND_LINE, "growth: time; memory"]]
    rows += map(_feature_row, feature_costs(run))
    used = ", ".join(dict.fromkeys(f"{system.title} {system.version}" for system in run.systems.values()))
    return (
        f"{table(rows, texts=3)}\n\n{conditions(run)}\nThe versions were: {used}.\n"
        f"The load average of the machine was {number(median(run.load_average))} at the start."
    )


def features_details(results: Results) -> str:
    if not (run := results.features):
        return NO_FEATURES
    rows = [["feature", "item", "round trips", "syncs", "bytes of memory"]]
    for cost in feature_costs(run):
        rows.append([cost.feature.title, cost.feature.item, *cost.counts(), number(cost.memory()[0])])
    return table(rows, texts=2)


def features_against_own(results: Results) -> str:
    if not (run := results.features):
        return NO_FEATURES
    rows = [["feature", "compared with", *INTERFACES]]
    for name, feature in FEATURES.items():
        if feature.yardstick and FeatureCost(run, name).interfaces:
            ratios = [_cost(run, each, name) / _cost(run, each, feature.yardstick) for each in INTERFACES]
            rows.append([feature.title, FEATURES[feature.yardstick].title, *map(_times, ratios)])
    return table(rows, texts=2)


def operations(results: Results, names: Iterable[str] = OPERATIONS) -> str:
    system = results.operations.systems[SYSTEM] if results.operations else Measured("", "")
    rows = [["situation", "result"]]
    for name in names:
        for title, text, *figures in OPERATIONS[name][1]:
            shown = text.format(*(number(system.median(name, figure)) for figure in figures))
            rows.append([title, shown if name in system.windows else "not measured"])
    return table(rows, texts=2)
