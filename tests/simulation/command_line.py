"""``make simulate``: simulates clusters with many seeds, or repeats the run of one seed."""

import contextlib
import json
import secrets
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

from model_checking._rare_states import NAMES, ONLY_IN_SEARCH
from paxos import ConfigError
from paxos.cli.params import json_option, parsed
from paxos.testing import trace
from paxos.testing.faults import GROUPS, KINDS
from paxos.testing.settings import parse_keep
from simulation import parallel_seeds, runner
from simulation.runner import Outcome, Plan


@dataclass(frozen=True)
class SimOptions:
    """The options of ``make simulate``."""

    seeds: range
    nodes: str
    minutes: float
    rate: float
    spares: int
    groups: str
    workload: str
    links: str
    archive: str
    faults: tuple[str, ...]
    keep: tuple[int, ...] | None
    jobs: int | None
    trace: Path | None
    no_shrink: bool
    rare_states: bool
    ray: bool
    ray_address: str | None
    as_json: bool

    @property
    def plan(self) -> Plan:
        """What happens in each simulation."""
        nodes = 0 if self.nodes == "mixed" else int(self.nodes)
        return Plan(
            nodes=nodes,
            seconds=self.minutes * 60,
            kinds=self.faults,
            rate=self.rate,
            spares=self.spares,
            groups=None if self.groups == "mixed" else int(self.groups),
            workload=self.workload,
            links=None if self.links == "mixed" else self.links == "all",
            archive=None if self.archive == "mixed" else self.archive == "all",
        )


def simulate(options: SimOptions) -> bool:
    """Runs the simulations and prints the results. Returns True if no rule was broken."""
    if len(options.seeds) == 1:
        return _replay(options)
    return _campaign(options)


# -- many seeds


def _campaign(options: SimOptions) -> bool:
    begun = time.monotonic()
    total, findings, played = Outcome(), [], 0
    if options.ray:
        lots: Iterator[parallel_seeds.Lot] = parallel_seeds.on_ray(
            options.plan, options.seeds.start, options.seeds.stop, options.ray_address
        )
    else:
        lots = parallel_seeds.local(
            options.plan, options.seeds.start, options.seeds.stop, options.jobs or parallel_seeds.cores()
        )
    stopped = False
    with _progress(len(options.seeds)) as step, contextlib.closing(lots):  # type: ignore[type-var]
        try:
            for lot in lots:
                played += lot.seeds
                total.add(lot.total)
                findings += lot.findings
                for finding in lot.findings:  # at once, because a long run may be killed
                    click.echo(f"seed {finding.seed} has failed: {finding.violation}", err=True)
                step(lot.seeds, len(findings))
        except KeyboardInterrupt:
            stopped = True
    findings.sort(key=lambda finding: finding.seed)
    wall = time.monotonic() - begun
    if options.as_json:
        report = _report(options, total, played, wall)
        report["stopped"] = stopped
        report["violations"] = [_explain(options, f.seed) if i < 3 else {"seed": f.seed, "violation": f.violation}
                                for i, f in enumerate(findings)]  # fmt: skip
        click.echo(json.dumps(report))
    else:
        _print(options, total, played, wall)
        for number, finding in enumerate(findings):
            if number == 3:
                click.echo(f"… and {len(findings) - 3} more: seeds {', '.join(str(f.seed) for f in findings[3:])}")
                break
            _tell(_explain(options, finding.seed))
        if stopped:
            click.echo(f"stopped after {played} of {len(options.seeds)} seeds", err=True)
    if stopped:
        raise KeyboardInterrupt
    missed = _missed(total) if options.rare_states else []
    for name in missed:
        click.echo(f"NOT TESTED: no run has reached the state {name!r}", err=True)
    return not findings and not missed


def _missed(total: Outcome) -> list[str]:
    return [name for name in NAMES if not total.rare_states[name] and name not in ONLY_IN_SEARCH]


@contextlib.contextmanager
def _progress(seeds: int) -> Iterator[Any]:
    """Shows a progress bar on stderr, if stderr is a terminal. Yields the function that updates the bar."""
    console = Console(stderr=True)
    columns = (TextColumn("seeds"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn(),
               TextColumn("{task.fields[found]} found"))  # fmt: skip
    with Progress(*columns, console=console, disable=not console.is_terminal, transient=True) as progress:
        task = progress.add_task("seeds", total=seeds, found=0)

        def step(more: int, found: int) -> None:
            progress.update(task, advance=more, found=found)

        yield step


def _report(options: SimOptions, total: Outcome, played: int, wall: float) -> dict[str, Any]:
    return {
        "seeds": played,
        "first_seed": options.seeds.start,
        "nodes": options.plan.nodes,
        "simulated_seconds": round(total.seconds, 3),
        "events": total.events,
        "values_chosen": sum(total.operations[name] for name in ("answered", "of bursts")),
        "instances_chosen": total.chosen,
        "ballots": total.elections,
        "faults": dict(sorted(total.faults.items())),
        "operations": dict(sorted(total.operations.items())),
        "world": {name: count for name, count in sorted(total.world.items()) if name != "events"},
        "rare_states": {name: total.rare_states[name] for name in NAMES},
        "wall_seconds": round(wall, 3),
        "events_per_core_second": round(total.events / total.wall) if total.wall else 0,
        "simulated_seconds_per_core_second": round(total.seconds / total.wall, 1) if total.wall else 0,
    }


def _print(options: SimOptions, total: Outcome, played: int, wall: float) -> None:
    report = _report(options, total, played, wall)
    table = Table(box=None, show_header=False)
    table.add_column()
    table.add_column(justify="right")
    for name in ("seeds", "simulated_seconds", "events", "values_chosen", "instances_chosen", "ballots"):
        table.add_row(name.replace("_", " "), f"{report[name]:,}")
    table.add_row("faults that had an effect", f"{sum(report['faults'].values()):,}")
    table.add_row("events per second and core", f"{report['events_per_core_second']:,}")
    table.add_row("simulated seconds per second and core", f"{report['simulated_seconds_per_core_second']:,}")
    console = Console()
    console.print(table)
    if report["faults"]:
        console.print("faults: " + ", ".join(f"{kind} {count:,}" for kind, count in report["faults"].items()))
    if total.operations["connections"]:
        of_clients = "connections", "fail-overs", "batches", "requests to the leader"
        names = [name for name in report["operations"] if name.startswith(of_clients)]
        console.print("clients: " + ", ".join(f"{name} {total.operations[name]:,}" for name in names))
    if lives := total.world["lives with links"]:
        console.print(f"links: lives {lives:,}, bursts checked {total.operations['bursts checked']:,}")
    for title in "archive: ", "zones: ":
        if counts := [
            f"{name.removeprefix(title)} {n:,}" for name, n in report["operations"].items() if name.startswith(title)
        ]:
            console.print(title + ", ".join(counts))
    if options.rare_states:
        for name, count in report["rare_states"].items():
            console.print(f"{count:>12,}  {name}", highlight=False, soft_wrap=True)
    if not total.chosen:
        console.print("[bold]nothing was chosen, so these simulations have tested nothing[/bold]")


# -- one seed


def _explain(options: SimOptions, seed: int) -> dict[str, Any]:
    """Repeats the run of a failed seed. Returns the violation, the faults that cause it, and a command that repeats the
    run."""
    plan = options.plan
    outcome = runner.run(plan, seed)
    if outcome.violation is None:
        return {"seed": seed, "violation": "it did not happen again", "schedule": [], "replay": None}
    best = runner.shrink(plan, outcome) if not options.no_shrink else outcome
    return _violation(options, outcome.schedule, best)


def _violation(options: SimOptions, full: list[Any], best: Outcome) -> dict[str, Any]:
    places: dict[Any, list[int]] = {}
    for number, fault in enumerate(full):
        places.setdefault(fault, []).append(number)
    keep = sorted(places[fault].pop(0) for fault in best.schedule)
    return {
        "seed": best.seed,
        "violation": best.violation,
        "schedule": [str(fault) for fault in best.schedule],
        "faults_before_shrinking": len(full),
        "keep": keep,
        "replay": _command(options, best.seed, keep),
    }


def _command(options: SimOptions, seed: int, keep: list[int]) -> str:
    plan = options.plan
    words = [f"--seeds {seed}", f"--nodes {plan.nodes or 'mixed'}", f"--minutes {plan.seconds / 60:g}"]
    if plan.kinds != KINDS:
        words.append(f"--faults {','.join(plan.kinds) or 'none'}")
    if plan.rate != Plan().rate:
        words.append(f"--rate {plan.rate:g}")
    if plan.spares:
        words.append(f"--spares {plan.spares}")
    if plan.groups is not None:
        words.append(f"--groups {plan.groups}")
    if plan.workload != "mixed":
        words.append(f"--workload {plan.workload}")
    if plan.links is not None:
        words.append(f"--links {options.links}")
    if plan.archive is not None:
        words.append(f"--archive {options.archive}")
    words.append(f"--keep {','.join(map(str, keep)) or 'none'}")
    return " ".join(words)


def _tell(found: dict[str, Any]) -> None:
    click.echo(f"\nVIOLATION with seed {found['seed']}: {found['violation']}")
    if found["replay"] is None:
        return
    click.echo(f"faults that are needed ({len(found['schedule'])} of {found['faults_before_shrinking']}):")
    for line in found["schedule"]:
        click.echo(f"  {line}")
    click.echo(f"to repeat it, with a timeline:\n  make simulate ARGS='{found['replay']} --trace timeline.json'")


def _replay(options: SimOptions) -> bool:
    seed = options.seeds.start
    full = runner.schedule_of(options.plan, seed)
    schedule = full
    if options.keep is not None:
        if options.keep and options.keep[-1] >= len(full):
            raise ConfigError(f"--keep {options.keep[-1]}: seed {seed} has {len(full)} faults, numbered from 0")
        schedule = [full[number] for number in options.keep]
    begun = time.monotonic()
    entries = 0

    def write_trace(cluster: Any, faults: Any) -> None:
        nonlocal entries
        assert options.trace is not None
        entries = trace.write(options.trace, cluster, faults)

    outcome = runner.run(options.plan, seed, schedule, write_trace if options.trace is not None else None)
    wall = time.monotonic() - begun
    found = None
    if outcome.violation is not None:
        best = runner.shrink(options.plan, outcome) if not options.no_shrink and options.keep is None else outcome
        found = _violation(options, full, best)
    if options.as_json:
        report = _report(options, outcome, 1, wall)
        report["violations"] = [] if found is None else [found]
        report["hash"] = f"{outcome.hash:016x}"
        click.echo(json.dumps(report))
    else:
        _print(options, outcome, 1, wall)
        click.echo(f"hash of all events: {outcome.hash:016x}")
        if found is not None:
            _tell(found)
    if options.trace is not None and not options.as_json:
        click.echo(f"wrote {entries:,} entries to {options.trace}; open it at https://ui.perfetto.dev")
    return found is None


def parse_seeds(text: str) -> range:
    """Parses ``A:B``, the seeds from A to B - 1, or a single seed. ``new:N`` draws N seeds, and prints them."""
    first, colon, end = text.partition(":")
    if first == "new" and end.isdecimal() and int(end):
        start = 10**6 + secrets.randbelow(10**9)  # the tests have played the low seeds
        click.echo(f"new seeds: --seeds {start}:{start + int(end)}", err=True)
        return range(start, start + int(end))
    if not first.isdecimal() or (colon and not end.isdecimal()):
        raise ValueError(f"{text!r} is not A:B, such as 0:1000, or one seed, such as 17")
    seeds = range(int(first), int(end) if colon else int(first) + 1)
    if not seeds:
        raise ValueError(f"{text!r} contains no seed: A:B means the seeds from A to B - 1")
    return seeds


def parse_faults(text: str) -> tuple[str, ...]:
    """Parses ``all``, ``none``, or a list of kinds and groups. The error for an unknown name lists all names."""
    groups = {**GROUPS, **{kind: (kind,) for kind in KINDS}, "all": KINDS, "none": ()}
    kinds: list[str] = []
    for name in text.split(","):
        if name not in groups:
            known = "; ".join(f"{group} ({', '.join(members)})" for group, members in GROUPS.items())
            raise ValueError(f"there is no fault {name!r}. Use all, none, or some of: {known}")
        kinds += groups[name]
    return tuple(dict.fromkeys(kinds))


@click.command(
    "simulation",
    epilog="""\b
Examples:
  make simulate ARGS='--seeds 0:1000 --nodes 3 --minutes 0.5 --faults all'
  make simulate ARGS='--seeds 0:1000 --faults crash,disk --json'
  make simulate ARGS='--seeds 17 --trace timeline.json'        # one run; open the file at https://ui.perfetto.dev
  make simulate ARGS='--seeds 0:100000 --ray --ray-address auto'
""",
)
@click.option("--seeds", metavar="A:B", callback=parsed(parse_seeds), default="0:100", show_default=True,
              help="The seeds from A to B - 1, or a single seed, which gives a more detailed report. "
              "new:N draws N seeds, and prints them.")  # fmt: skip
@click.option("--nodes", type=click.Choice(["1", "2", "3", "4", "5", "7", "9", "mixed"]), default="3",
              show_default=True,
              help="Number of nodes in each cluster. mixed: 3 or 5, depending on the seed.")  # fmt: skip
@click.option("--minutes", type=click.FloatRange(0.01, 600), default=0.5, show_default=True,
              help="Simulated minutes with faults for each seed. Some time without faults follows.")  # fmt: skip
@click.option("--rate", type=click.FloatRange(0.1, 2000), default=30.0, show_default=True,
              help="Operations in each simulated second.")  # fmt: skip
@click.option("--spares", type=click.IntRange(0, 20), default=0, show_default=True,
              help="Number of additional nodes. With 1 or more, the simulation constantly adds, removes, replaces and "
              "destroys members.")  # fmt: skip
@click.option("--groups", type=click.Choice([*map(str, range(21)), "mixed"]), default="mixed", metavar="N|mixed",
              show_default=True,
              help="Number of groups besides the first one, at most 20. mixed: a part of the seeds has groups.")  # fmt: skip
@click.option("--workload", type=click.Choice(["registers", "service", "clients", "events", "files", "sql", "traffic",
                                               "archives", "zones", "rows", "reads", "purges", "mixed"]),
              default="mixed", show_default=True,
              help="registers: clients propose bytes. service: clients execute typed commands in groups, with keys, timers, "
              "large values and deployments. clients: every call that writes, over connections that break. "
              "events: subscriptions and the recipes, over such connections. "
              "files: the service with its state on disk. sql: writers of a replicated database. "
              "traffic: large values and a burst in one group, on thin and long links. "
              "archives: short runs of registers with an archive. "
              "zones: the service on nine nodes in three zones, with groups that move. "
              "rows: operators change rows, while releases differ. "
              "mixed: one of them, depending on the seed.")  # fmt: skip
@click.option("--links", type=click.Choice(["all", "none", "mixed"]), default="mixed", show_default=True,
              help="Which seeds have links with a rate and a delay, which behave like TCP. mixed: a fifth.")  # fmt: skip
@click.option("--archive", type=click.Choice(["all", "none", "mixed"]), default="mixed", show_default=True,
              help="Which seeds keep an archive, and restore from it. mixed: a fifth.")  # fmt: skip
@click.option("--faults", metavar="all|none|KIND,…", callback=parsed(parse_faults), default="all", show_default=True,
              help="Kinds of faults, or groups of kinds. A wrong name prints a list of all names.")  # fmt: skip
@click.option(
    "--keep",
    metavar="3,7|none",
    callback=parsed(parse_keep),
    help="With one seed: use only the faults with these numbers.",
)
@click.option("--jobs", type=click.IntRange(1, 1024), help="Number of processes.  [default: one for each core]")
@click.option("--trace", type=click.Path(dir_okay=False, writable=True, path_type=Path),
              help="With one seed: write a timeline for Perfetto to this file.")  # fmt: skip
@click.option("--no-shrink", is_flag=True, help="Do not reduce the faults of a failed seed to those that are needed.")
@click.option("--rare-states", is_flag=True,
              help="Print how often the precondition of each safety rule was reached, and fail if one never was. "
              "This needs --spares, and some hundred seeds.")  # fmt: skip
@click.option("--ray", is_flag=True, help="Run on a Ray cluster (pip install ray).")
@click.option(
    "--ray-address",
    metavar="ADDRESS",
    help="Address of the Ray cluster, or auto.  [default: start one on this machine]",
)
@json_option
def command(**given: Any) -> None:
    """Simulate clusters with random faults, and check every step against the rules of the protocol.

    Complete nodes run with a simulated clock, network and disk. The seed determines all events, so the same seed always
    gives the same run. If a rule is broken, the command prints the seed, the faults that are needed, and a command that
    repeats the run. The exit status is then 1.
    """
    options = SimOptions(**given)
    if len(options.seeds) != 1 and (options.keep is not None or options.trace is not None):
        raise click.UsageError("--keep and --trace are for one seed: --seeds 17")
    if len(options.seeds) == 1 and options.rare_states:
        raise click.UsageError("--rare-states needs many seeds: --seeds new:800 --spares 3")
    if options.trace is not None and not options.trace.parent.is_dir():
        raise click.UsageError(f"--trace {options.trace}: there is no folder {options.trace.parent}")
    if options.workload == "traffic" and (options.links == "none" or options.spares):
        raise click.UsageError("--workload traffic always has links, and no spares")
    if options.workload == "zones" and options.spares:
        raise click.UsageError("--workload zones always has nine nodes, and no spares")
    if options.ray_address is not None and not options.ray:
        raise click.UsageError("--ray-address goes with --ray")
    if not simulate(options):
        raise SystemExit(1)
