"""The command line of ``make peers``."""

import asyncio
import json
import math
import sys
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, NoReturn

import click
import msgspec

from paxos import Tuning
from paxos.cli.bench import BenchFailed
from paxos.config import Options

from . import operations, page, plots, sharing, tables
from .features.catalog import COMMAND_LINE, FEATURES, INTERFACES, ROWS, SIZE_FACTOR
from .features.rounds import FEATURE_WINDOWS, FeatureRun
from .links import compare
from .loads import ALONE, LOADS, LONG, MIXES, WAREHOUSES
from .operations import OPERATIONS
from .programs import BUILD, TOP, Missing
from .results import PARTS, Results
from .rounds import Run, add_floor, new_results
from .systems import PEERS, System, in_order, ours
from .tpcc.rounds import TpccRun
from .workers import WorkerRun

OURS = ours("", TOP, {})
#: Published figures are medians of at least so many windows.
WINDOWS = 5
TPCC_PARTS = (ALONE, *WAREHOUSES)
ALL_INTERFACES = (*INTERFACES, COMMAND_LINE)
FOLDER = click.Path(file_okay=False, path_type=Path)


def pick(option: str, given: str | None, known: Collection[str]) -> list[str]:
    names = known if given in (None, "all") else given.split(",")
    for name in names:
        if name not in known:
            raise click.BadParameter(f"{name!r} is unknown. Choose from: {', '.join(known)}", param_hint=option)
    return [name for name in known if name in names]


def select(
    systems: str | None, loads: str | None, checkout: Path | None, option: Collection[str], calls: bool, batches: bool
) -> dict[str, System]:
    known = dict(OURS)
    if checkout:
        known |= ours("other", checkout.resolve(), {})
    if option:
        try:
            options = {name: json.loads(value) for name, _, value in (text.partition("=") for text in option)}
            tuning = {
                name.removeprefix("tuning."): options.pop(name) for name in [*options] if name.startswith("tuning.")
            }
            Options.make(**options, tuning=Tuning(**tuning))
            options |= {"tuning": tuning} if tuning else {}
        except (TypeError, ValueError) as error:
            message = (
                f"{' '.join(option)}: {error}. Name an option of Node.open and a JSON value, as in tuning.window=16."
            )
            raise click.BadParameter(message, param_hint="--option") from None
        known |= ours("tuned", TOP, options)
    known = in_order(known | PEERS)
    if calls or batches:
        needed = tables.CALL_WINDOWS if calls else tables.BATCH_WINDOWS
        known = {
            name: replace(system, loads=tuple(load for load in system.loads if (name, load) in needed))
            for name, system in known.items()
        }
    wanted = pick("--loads", loads, LOADS)
    selected = {
        name: replace(known[name], loads=taken)
        for name in pick("--systems", systems, known)
        if (taken := tuple(load for load in wanted if load in known[name].loads))
    }
    if not selected:
        raise click.UsageError(f"None of the systems {systems} takes one of the loads {loads}. Leave out --systems.")
    return selected


def check_complete(results: Results, loads: Mapping[str, Collection[str]]) -> None:
    for name in loads:
        for load in loads[name]:
            least = 1 if load == LONG else WINDOWS
            if name not in results.systems or len(results.systems[name].all(load)) < least:
                raise click.ClickException(
                    f"The documents are unchanged: {name} has fewer than {least} windows of the load {load}. "
                    "--publish needs a complete run."
                )


def check_features(run: Results) -> None:
    """A slow feature has fewer windows than the others, so the run must only have asked for enough."""
    if run.rounds < FEATURE_WINDOWS:
        raise click.ClickException(f"The documents are unchanged: --publish needs --windows={FEATURE_WINDOWS} or more.")
    for name, feature in FEATURES.items():
        for interface in feature.interfaces:
            if math.isnan(tables.measured(run, interface, f"{name} large", "cpu_us")):
                raise click.ClickException(
                    f"The documents are unchanged: the {interface} has no window of {name}. --publish needs a complete run."
                )


def check_operations(run: Results) -> None:
    if run.scale < 1:
        raise click.ClickException("The documents are unchanged: --publish needs --operations without --scale.")
    for name, (_, rows) in OPERATIONS.items():
        for figure in (figure for _, _, *figures in rows for figure in figures):
            if not run.systems[operations.SYSTEM].all(name, figure):
                raise click.ClickException(
                    f"The documents are unchanged: {name} lacks the figure {figure!r}. --publish needs a complete run."
                )


def write_documents(results: Results) -> None:
    """Publishes the parts that have run. The others keep their figures."""
    folder = TOP / "docs/internals/benchmarks"
    published = msgspec.json.decode((folder / "results.json").read_bytes(), type=Results)
    parts = {name: part for name in PARTS if (part := getattr(results, name))}
    if problems := [problem for part in parts.values() for problem in part.problems]:
        raise click.ClickException(f"The documents are unchanged: {problems[0]}")
    if results.features:
        check_features(results.features)
    if results.operations:
        check_operations(results.operations)
    for name, load in tables.BATCH_WINDOWS if results.batches else ():
        check_complete(results.batches, {name: [load]})
    if tpcc := results.tpcc:
        check_complete(tpcc, {"tables": [ALONE], "client": [f"{warehouses}x1" for warehouses in WAREHOUSES]})
    if workers := results.workers:
        check_complete(
            workers, {"workers": MIXES, "postgresql-workers": [name for name in MIXES if not MIXES[name][1].peer]}
        )
    if results.systems:
        loads = {name: system.loads for name, system in (OURS | PEERS).items()}
        apart = tables.BATCH_WINDOWS if results.batches else ()
        check_complete(results, {name: [load for load in loads[name] if (name, load) not in apart] for name in loads})
        results = msgspec.structs.replace(
            results, systems={name: each for name, each in results.systems.items() if name in loads}
        )
        published.batches = None  # this run has newer figures
    kept = {name: getattr(published, name) for name in PARTS}
    results = msgspec.structs.replace(results if results.systems else published, **kept | parts)
    results.save(folder / "results.json")
    plots.draw(results, folder)
    for path in TOP / "README.md", folder.with_suffix(".md"):
        path.write_text(page.fill(path.read_text(), results))
    print(f"README.md and {folder}.md have the new results.")


def refuse_options(names: Collection[str], reason: str) -> None:
    for name in names:
        if click.get_current_context().get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE:
            raise click.UsageError(f"{reason} Leave out --{name}.")


def report(results: Results, out: Path) -> None:
    if results.systems:
        parts = (tables.details, tables.conditions, tables.versions, tables.calls, tables.services, tables.long)
        print(*(part(results) for part in parts), *results.problems, sep="\n\n")
    if results.systems or results.batches:
        print(tables.batches(results), *(results.batches.problems if results.batches else ()), sep="\n\n")
    if results.features:
        parts = (tables.features, tables.features_against_own, tables.features_details)
        print(*(part(results) for part in parts), *results.features.problems, sep="\n\n")
    if results.workers:
        print(tables.workers_details(results), tables.workers(results), *results.workers.problems, sep="\n\n")
    if results.tpcc:
        print(tables.tpcc_details(results), tables.tpcc(results), *results.tpcc.problems, sep="\n\n")
    if run := results.operations:
        print(tables.operations(results, run.systems[operations.SYSTEM].windows), *run.problems, sep="\n\n")
    plots.draw(results, out)
    print(f"\nThe plots are in {out}.")


def run_links(data: Path) -> NoReturn:
    others = click.get_current_context().params.keys() - {"links", "data"}
    refuse_options(others, "--links has its own systems and loads, and only prints a table.")
    data.mkdir(parents=True, exist_ok=True)
    table, problems = compare(data)
    print(table, *problems, sep="\n\n")
    sys.exit(1 if problems else 0)


def run_sharing(checkout: Path | None, scale: float, windows: int, data: Path) -> NoReturn:
    others = click.get_current_context().params.keys() - {"shared_rows", "checkout", "scale", "windows", "data"}
    refuse_options(others, "--sharing has its own systems and loads, and only prints a table.")
    if checkout is None:
        raise click.UsageError("--sharing compares two checkouts. Name the other one with --checkout.")
    data.mkdir(parents=True, exist_ok=True)
    print(asyncio.run(sharing.compare(checkout.resolve(), scale, windows, data)))
    sys.exit(0)


@click.command(
    epilog="""\b
Examples:
  make peers
  make peers ARGS=--calls
  make peers ARGS=--links
  make peers ARGS="--systems all --publish"
  make peers ARGS="--batches --publish"
  make peers ARGS="--features --publish"
  make peers ARGS="--features load.csv,new_index --rows 1000000"
  make peers ARGS="--tpcc --publish"
  make peers ARGS="--tpcc alone,1 --scale 0.1"
  make peers ARGS="--loads long --long 60"
  make peers ARGS="--workers --publish"
  make peers ARGS="--workers lone,requests --scale 0.1"
  make peers ARGS="--operations --publish"
  make peers ARGS="--operations killed,silent"
  make peers ARGS="--sharing --checkout ../before"
  make peers ARGS="--systems asyncio,uvloop,dragonboat --loads 1,1000"
  make peers ARGS="--checkout ../before --systems asyncio,other-asyncio"
  make peers ARGS="--option tuning.window=16 --systems uvloop,tuned-uvloop"
  make peers ARGS="--show build/peers/results.json --publish"
"""
)
@click.option("--systems", metavar="A,B", help=f"Some of: {', '.join(OURS | PEERS)}.  [default: all]")
@click.option("--loads", metavar="A,B", help=f"Some of: {', '.join(LOADS)}.  [default: all]")
@click.option("--calls", is_flag=True, help="Measure only what the table of calls needs.")
@click.option(
    "--batches", is_flag=True, help="Measure only a lone write, execute_many and 100 groups, beside dragonboat."
)
@click.option("--features", is_flag=False, flag_value=",".join(FEATURES), metavar="[A,B]",
              help=f"Measure only the features beside their peers, or some of them: {', '.join(FEATURES)}.")  # fmt: skip
@click.option(
    "--interfaces", metavar="A,B", help=f"For the features, some of: {', '.join(ALL_INTERFACES)}.  [default: all]"
)
@click.option("--rows", type=click.IntRange(SIZE_FACTOR), default=ROWS, show_default=True,
              help="The larger size of the features.")  # fmt: skip
@click.option("--links", is_flag=True, help="Measure only distance and thin links, beside etcd. Takes only --data.")
@click.option("--tpcc", is_flag=False, flag_value=",".join(TPCC_PARTS), metavar="[A,B]",
              help="Measure only TPC-C, or some of its parts: alone (beside sqlite3), 1 and 4 (warehouses).")  # fmt: skip
@click.option("--workers", is_flag=False, flag_value=",".join(MIXES), metavar="[A,B]",
              help=f"Measure only the workers beside PostgreSQL, or some of their loads: {', '.join(MIXES)}.")  # fmt: skip
@click.option("--operations", "situations", is_flag=False, flag_value=",".join(OPERATIONS), metavar="[A,B]",
              help=f"Run only the benchmarks that operators plan with, or some of them: {', '.join(OPERATIONS)}.")  # fmt: skip
@click.option("--sharing", "shared_rows", is_flag=True,
              help="Measure only the costs of a node that shares its rows, beside those of --checkout.")  # fmt: skip
@click.option("--scale", type=click.FloatRange(0.001, 1), default=1, show_default=True,
              help="Size of a warehouse, and of the table of the workers. Below 1, --operations is only a trial.")  # fmt: skip
@click.option("--checkout", type=click.Path(exists=True, file_okay=False, path_type=Path),
              help="Add another built checkout, as the systems other-asyncio, other-serve-asyncio and so on.")  # fmt: skip
@click.option("--option", multiple=True, metavar="NAME=VALUE",
              help="Add the library with this option of Node.open, as tuned-asyncio and so on.")  # fmt: skip
@click.option("--windows", type=click.IntRange(1),
              help=f"Windows for each figure.  [default: {WINDOWS}, and {FEATURE_WINDOWS} for the features]")  # fmt: skip
@click.option("--seconds", type=click.FloatRange(0.1), default=1.3, show_default=True,
              help="Length of a window. Those of the features take a twentieth.")  # fmt: skip
@click.option("--warmup", type=click.FloatRange(0), default=0.3, show_default=True, help="Seconds before a window.")
@click.option("--long", type=click.FloatRange(0.1), default=300, show_default=True, help="Seconds of the long run.")
@click.option("--data", type=FOLDER, default=BUILD, help="A directory on the disk to measure.  [default: build/peers]")
@click.option("--out", type=FOLDER, default=BUILD, help="Where results.json and the plots go.  [default: build/peers]")
@click.option("--show", type=click.File("rb"), help="Measure nothing, and use this results.json.")
@click.option("--publish", is_flag=True, help="Write the tables and plots of a complete run into README and docs.")
def main(
    out: Path,
    data: Path,
    show: Any,
    publish: bool,
    links: bool,
    tpcc: str | None,
    workers: str | None,
    features: str | None,
    situations: str | None,
    interfaces: str | None,
    rows: int,
    shared_rows: bool,
    scale: float,
    windows: int | None,
    seconds: float,
    warmup: float,
    long: float,
    **chosen: Any,
) -> None:
    """Measure the library and other systems in turns.

    The exit status is 1 if a system is missing or has failed.
    """
    windows, feature_windows = windows or WINDOWS, windows or FEATURE_WINDOWS
    try:
        if links:
            run_links(data)
        if shared_rows:
            run_sharing(chosen["checkout"], scale, windows, data)
        out.mkdir(parents=True, exist_ok=True)
        if show:
            results = msgspec.json.decode(show.read(), type=Results)
        else:
            data.mkdir(parents=True, exist_ok=True)
            file = out / "results.json"
            alone = tpcc or workers or features or situations
            everything = not (alone or any(chosen.values()))
            if tpcc:
                refuse_options(chosen, "--tpcc has its own systems and loads.")
            if situations:
                refuse_options(chosen, "--operations has its own systems and loads.")
            if workers:
                refuse_options(chosen.keys() - {"checkout"}, "--workers has its own systems and loads.")
            if features or chosen["batches"]:
                refuse_options(
                    chosen.keys() - {"batches"}, "--features and --batches have their own systems and loads."
                )
            results = new_results(seconds)
            if chosen["batches"]:
                results.batches = Run(select(**chosen), windows, seconds, warmup, long, data, file).measure()
                results.save(file)
            elif not alone:
                results = Run(select(**chosen), windows, seconds, warmup, long, data, file).measure()
            if features or everything:
                names, ways = pick("--features", features, FEATURES), pick("--interfaces", interfaces, ALL_INTERFACES)
                results.features = FeatureRun(names, ways, rows, feature_windows, seconds, data).measure()
                results.save(file)
            if workers or everything:
                mixes = pick("--workers", workers, MIXES)
                results.workers = WorkerRun(mixes, chosen["checkout"], scale, windows, seconds, warmup, data).measure()
                results.save(file)
            if tpcc or everything:
                results.tpcc = TpccRun(pick("--tpcc", tpcc, TPCC_PARTS), scale, windows, seconds, data).measure()
                results.save(file)
            if situations or everything:
                names, run = pick("--operations", situations, OPERATIONS), new_results(seconds)
                run.scale = scale
                add_floor(run, data)
                results.operations = operations.measure(run, names, data)
                results.save(file)
    except msgspec.DecodeError as error:
        raise click.BadParameter(f"{show.name} has no results of this command: {error}", param_hint="--show") from None
    except (BenchFailed, Missing, OSError) as error:
        raise click.ClickException(str(error)) from None
    except KeyboardInterrupt:
        sys.exit(130)
    except asyncio.CancelledError:
        sys.exit(143)
    report(results, out)
    if publish:
        write_documents(results)
    sys.exit(1 if any(run.problems for run in results.runs()) else 0)


if __name__ == "__main__":
    main(prog_name="python -m peers")
