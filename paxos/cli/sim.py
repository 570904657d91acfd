"""``paxos sim``: runs a test with ``@simulate``, without pytest."""

import contextvars
import inspect
import traceback
from functools import partial
from pathlib import Path

import click

from paxos.cli.app_option import load_name
from paxos.cli.files import showing_progress
from paxos.cli.params import parsed
from paxos.errors import shell_command
from paxos.testing.settings import Settings, current, parse_keep
from paxos.testing.simulation import NothingChosen, Simulated, SimulationFailed

SAMPLE = "paxos.testing.sample:no_ticket_is_lost_or_sold_twice"


def _load(text: str) -> tuple[str, Simulated[[]]]:
    test = load_name(text, "MODULE:TEST, for example test_shop:test_orders for the file test_shop.py")
    if not isinstance(test, Simulated):
        raise ValueError(f"{text} is not a simulation: name a function that has the decorator @paxos.testing.simulate")
    try:
        inspect.signature(test).bind()
    except TypeError as error:
        raise ValueError(f"{text} needs more than the cluster ({error}): run it with pytest") from error
    return text, test


@click.command(
    "sim",
    epilog="""\b
Examples:
  paxos sim                                             # the sample in paxos/testing/sample.py
  paxos sim test_shop:test_orders --seeds 1000
  paxos sim test_shop:test_orders --seed 17 --trace timeline.json
""",
)
@click.argument("simulation", metavar="[MODULE:TEST]", default=SAMPLE, callback=parsed(_load))
@click.option("--seeds", type=click.IntRange(1), help="Run this many seeds.  [default: as the test says]")
@click.option("--seed", type=click.IntRange(0, 2**63 - 1), help="Run only this seed.")
@click.option("--keep", metavar="3,7|none", callback=parsed(parse_keep), help="Keep only these faults of --seed.")
@click.option(
    "--trace",
    type=click.Path(dir_okay=False, writable=True),
    help="Write the timeline of --seed to this file, for https://ui.perfetto.dev.",
)
def command(
    simulation: tuple[str, Simulated[[]]],
    seeds: int | None,
    seed: int | None,
    keep: tuple[int, ...] | None,
    trace: str | None,
) -> None:
    """Test a state machine on simulated clusters with random faults.

    TEST is a function with the decorator @paxos.testing.simulate. The same seed always gives the same run. If a seed fails,
    the command prints the faults that cause this, and a command that repeats the run. The exit status is then 1.
    """
    name, test = simulation
    if seed is not None and seeds is not None:
        raise click.UsageError("give --seed for one seed, or --seeds for their number, but not both")
    if seed is None and (keep is not None or trace is not None):
        raise click.UsageError("--keep and --trace need --seed, because each seed has its own faults")
    if trace is not None and not Path(trace).parent.is_dir():
        raise click.UsageError(f"--trace {trace}: there is no folder {Path(trace).parent}")

    def again(seed: int, keep: str) -> str:
        return shell_command("paxos sim", name, seed=seed, keep=keep)

    context = contextvars.copy_context()
    try:
        with showing_progress() as show:
            context.run(current.set, Settings(seed, seeds, keep, trace, command=again, progress=partial(show, "seeds")))
            context.run(test)
    except (SimulationFailed, NothingChosen) as failure:
        if failure.__cause__ is not None:
            traceback.print_exception(failure.__cause__)
        click.echo(failure)
        raise SystemExit(1) from None
    click.echo(f"{test.__name__} passed: {test.report}")
