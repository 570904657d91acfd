"""``paxos sim``: simulates clusters with many seeds, or repeats the run of one seed."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

from paxos import ConfigError
from paxos.testing import campaign, spread, timeline
from paxos.testing.campaign import Outcome, Plan
from paxos.testing.faults import KINDS

__all__ = ["SimOptions", "simulate"]


@dataclass(frozen=True)
class SimOptions:
    """The options of ``paxos sim``."""

    seeds: range
    nodes: str
    minutes: float
    rate: float
    spares: int
    groups: str
    workload: str
    faults: tuple[str, ...]
    keep: tuple[int, ...] | None
    jobs: int | None
    trace: Path | None
    no_shrink: bool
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
        lots: Iterator[spread.Lot] = spread.on_ray(
            options.plan, options.seeds.start, options.seeds.stop, options.ray_address
        )
    else:
        lots = spread.local(options.plan, options.seeds.start, options.seeds.stop, options.jobs or spread.cores())
    stopped = False
    with _progress(options, len(options.seeds)) as step, contextlib.closing(lots):  # type: ignore[type-var]
        try:
            for lot in lots:
                played += lot.seeds
                total.add(lot.total)
                findings += lot.findings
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
    return not findings


@contextlib.contextmanager
def _progress(options: SimOptions, seeds: int) -> Iterator[Any]:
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
    if not total.chosen:
        console.print("[bold]nothing was chosen, so these simulations have tested nothing[/bold]")


# -- one seed


def _explain(options: SimOptions, seed: int) -> dict[str, Any]:
    """Repeats the run of a failed seed. Returns the violation, the faults that cause it, and a command that repeats the
    run."""
    plan = options.plan
    outcome = campaign.run(plan, seed)
    if outcome.violation is None:
        return {"seed": seed, "violation": "it did not happen again", "schedule": [], "replay": None}
    best = campaign.shrink(plan, outcome) if not options.no_shrink else outcome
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
    words = ["paxos sim", f"--seeds {seed}", f"--nodes {plan.nodes or 'mixed'}", f"--minutes {plan.seconds / 60:g}"]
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
    words.append(f"--keep {','.join(map(str, keep)) or 'none'}")
    return " ".join(words)


def _tell(found: dict[str, Any]) -> None:
    click.echo(f"\nVIOLATION with seed {found['seed']}: {found['violation']}")
    if found["replay"] is None:
        return
    click.echo(f"faults that are needed ({len(found['schedule'])} of {found['faults_before_shrinking']}):")
    for line in found["schedule"]:
        click.echo(f"  {line}")
    click.echo(f"to repeat it, with a timeline:\n  {found['replay']} --trace timeline.json")


def _replay(options: SimOptions) -> bool:
    seed = options.seeds.start
    full = campaign.schedule_of(options.plan, seed)
    schedule = full
    if options.keep is not None:
        if options.keep and options.keep[-1] >= len(full):
            raise ConfigError(f"--keep {options.keep[-1]}: seed {seed} has {len(full)} faults, numbered from 0")
        schedule = [full[number] for number in options.keep]
    begun = time.monotonic()
    entries = 0

    def look(cluster: Any, faults: Any) -> None:
        nonlocal entries
        assert options.trace is not None
        entries = timeline.write(options.trace, cluster, faults)

    outcome = campaign.run(options.plan, seed, schedule, look if options.trace is not None else None)
    wall = time.monotonic() - begun
    found = None
    if outcome.violation is not None:
        best = campaign.shrink(options.plan, outcome) if not options.no_shrink and options.keep is None else outcome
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
