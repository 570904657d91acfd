"""``@simulate`` runs a test once per seed on a simulated cluster with faults. If a run fails, ``@simulate`` looks for
the faults that cause the failure.

    @simulate(Counter, seeds=200)
    async def test_counter(cluster):
        while cluster.now < cluster.seconds:
            await cluster.propose(b"1")

Each seed is one run of a new cluster. Faults occur while the test runs. After the test, the faults end, and all nodes
must catch up and agree. The report of a failure contains the command that repeats the failure.
"""

import asyncio
import functools
import inspect
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Concatenate, Protocol, Unpack, cast, runtime_checkable

from paxos.config import NodeOptions
from paxos.errors import ConfigError, error_parts
from paxos.machine.inspection import signature_of
from paxos.machine.statemachine import StateMachineFactory
from paxos.testing.cluster import SECOND
from paxos.testing.faults import Fault, fewest
from paxos.testing.settings import Settings, current
from paxos.testing.simcluster import Invariant, SimCluster, fault_kinds, schedule_for
from paxos.testing.simlinks import Links
from paxos.testing.trace import write as write_trace

type Body[**P] = Callable[Concatenate[SimCluster, P], Coroutine[Any, Any, object]]


@dataclass(slots=True)
class Report:
    """Counts of what happened in a simulation. A test proves nothing if nothing happens in it."""

    seeds: int = 0
    seconds: float = 0.0
    """Simulated seconds of all runs together."""
    chosen: int = 0
    """Chosen instances."""
    values: int = 0
    """Values in these instances."""
    faults: Counter[str] = field(default_factory=Counter)
    """For each kind of fault, the number of faults that had an effect."""
    hashes: dict[int, int] = field(default_factory=dict)
    """For each seed, a hash of all events of its run, in order."""

    def add(self, cluster: SimCluster) -> None:
        """Adds the counts of a run that has ended."""
        self.seeds += 1
        self.seconds += cluster.now
        self.chosen += cluster.cluster.world.chosen
        self.values += cluster.values
        self.faults.update(cluster.faults.hits)
        self.hashes[cluster.seed] = cluster.hash

    def __str__(self) -> str:
        return (
            f"{self.seeds} {'seed' if self.seeds == 1 else 'seeds'}, {self.seconds:,.1f} simulated s, "
            f"{self.faults.total():,} faults, {self.values:,} values chosen"
        )


class NothingChosen(AssertionError):
    """No value was chosen in any run, so the test has tested nothing."""


class SimulationFailed(AssertionError):
    """A seed failed. ``__cause__`` is the error of the test.

    The message lists the faults that cause the failure, and a command that repeats the failure.
    """

    __reduce__ = error_parts

    def __init__(self, text: str, *, seed: int, schedule: list[Fault], keep: list[int], report: Report) -> None:
        super().__init__(text)
        self.seed = seed
        #: The faults that cause the failure, and their numbers in the full schedule of the seed.
        self.schedule = schedule
        self.keep = keep
        #: The report on all runs up to the failure.
        self.report = report


@runtime_checkable
class Simulated[**P](Protocol):
    """A test that was decorated with ``@simulate``. pytest runs it like any test function, and you can call it
    yourself."""

    __name__: str

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Runs all seeds. Raises SimulationFailed or NothingChosen."""

    def run(self, seed: int, keep: Iterable[int] | None = None, *args: Any, **kwargs: Any) -> Report:
        """Runs one seed.

        ``keep`` contains the numbers of the faults to keep. None keeps all faults. ``args`` are passed to the test.
        """

    def schedule(self, seed: int) -> list[Fault]:
        """Returns the schedule of faults for a seed."""

    @property
    def report(self) -> Report:
        """The report on the most recent call of this test."""


@dataclass(slots=True)
class _Run:
    """One run of one seed."""

    error: BaseException | None
    at: float
    keep: list[int]
    cluster: SimCluster
    again: bool = True
    """Whether a second run with the same seed failed in the same way."""


@dataclass(frozen=True, slots=True)
class _Plan:
    """The parameters of ``simulate``."""

    machine: StateMachineFactory | None
    kinds: Mapping[str, StateMachineFactory] | None
    body: Callable[..., Coroutine[Any, Any, object]]
    at: int
    """The position of the cluster among the test's parameters: 1 if the first parameter is ``self``, else 0."""
    seeds: Sequence[int]
    nodes: int
    faults: str | Sequence[str]
    seconds: float
    invariant: Invariant | None
    limit: float | None
    links: Links | None
    options: dict[str, Any]

    @property
    def name(self) -> str:
        return self.body.__name__

    def schedule(self, seed: int) -> list[Fault]:
        return schedule_for(seed, self.nodes, self.seconds, fault_kinds(self.faults))

    def once(self, seed: int, keep: Sequence[int], args: Any, kwargs: Any, trace: str | None = None) -> _Run:
        """Runs a seed with only those faults of its schedule whose numbers are in ``keep``.

        The cluster of the returned run is closed. Only its counts can still be used.
        """
        whole = self.schedule(seed)
        cluster = SimCluster(
            self.machine, kinds=self.kinds, nodes=self.nodes, seed=seed, faults=self.faults, seconds=self.seconds,
            invariant=self.invariant, limit=self.limit, links=self.links,
            schedule=[whole[number] for number in keep], **self.options,
        )  # fmt: skip
        error: BaseException | None = None
        if trace is not None:
            cluster.cluster.world.record()
        with cluster:
            try:
                cluster.run(self.body(*args[: self.at], cluster, *args[self.at :], **kwargs))
                cluster.run(cluster.settle())
            except (Exception, asyncio.CancelledError) as found:
                error = found
            except BaseException as found:
                # pytest.fail() raises a BaseException, so that no test catches it by accident.
                if type(found).__name__ != "Failed":
                    raise
                error = found
            run = _Run(error, cluster.now, list(keep), cluster)
            if trace is not None:
                write_trace(trace, cluster.cluster, cluster.faults)
        return run

    def shrink(self, run: _Run, args: Any, kwargs: Any) -> _Run:
        """Looks for a run of the same seed that fails in the same way with fewer faults.

        If the failure does not repeat, returns the original failure with ``again=False``.
        """
        seed, whole = run.cluster.seed, self.schedule(run.cluster.seed)

        def fails(keep: Sequence[int]) -> _Run | None:
            found = self.once(seed, keep, args, kwargs)
            return found if type(found.error) is type(run.error) else None

        earlier = [number for number in run.keep if whole[number].at <= run.at * SECOND]
        best = fails(earlier)
        if best is not None:
            best = fewest(earlier, fails) or best
            repeated = fails(best.keep)
            if repeated is not None and repeated.at == best.at:  # with real chance, a run may fail again by luck
                return best
        return _Run(run.error, run.at, earlier, run.cluster, again=False)

    def text(self, run: _Run, before: int, whole: list[Fault], settings: Settings) -> str:
        """Returns the error message for a seed that failed."""
        error = run.error
        lines = [
            f"{self.name} fails with seed {run.cluster.seed}"
            + (f", after {before} seeds that passed" if before else "")
            + f", {run.at:.3f} simulated seconds in:",
            "",
            *(f"    {line}" for line in f"{type(error).__name__}: {error}".splitlines()),
            "",
        ]
        if not run.again:
            lines += [
                "A second run with the same seed did not fail in this way. So the test depends on something besides the seed:",
                "a real clock, real chance, the order of a set, or what an earlier run left in a global variable.",
                "In a command, self.paxos.now and self.paxos.random repeat. datetime.now(), uuid4() and secrets do not.",
                "",
            ]
        if run.keep:
            which = "that it needs" if run.again else "before the failure"
            lines.append(f"Faults {which} ({len(run.keep)} of {len(whole)}):")
            lines += [f"    {number:3}  {whole[number]}" for number in run.keep]
        else:
            lines.append("It needs no faults." if run.again else "There were no faults before the failure.")
        keep = ",".join(map(str, run.keep)) or "none"
        if settings.command is not None:
            command = settings.command(run.cluster.seed, keep)
        else:
            command = f"{self.name}.run({run.cluster.seed}, keep={run.keep})"
        lines += ["", f"To {'repeat it' if run.again else 'try it again'}:  {command}"]
        return "\n".join(lines)

    def play(self, settings: Settings, args: Any, kwargs: Any) -> Report:
        """Runs all seeds of the test, or only the seeds that the settings select."""
        __tracebackhide__ = True
        seeds: Sequence[int] = self.seeds
        if settings.seed is not None:
            seeds = [settings.seed]
        elif settings.seeds is not None:
            seeds = range(settings.seeds)
        report = Report()
        trace = settings.trace if len(seeds) == 1 else None
        for seed in seeds:
            whole = self.schedule(seed)
            keep = list(range(len(whole))) if settings.keep is None else list(settings.keep)
            if keep and max(keep) >= len(whole):
                raise ConfigError(
                    f"there is no fault {max(keep)} in the schedule of seed {seed}, which has {len(whole)}"
                )
            run = self.once(seed, keep, args, kwargs, trace)
            report.add(run.cluster)
            if settings.progress is not None:
                settings.progress(report.seeds, len(seeds))
            if run.error is None:
                continue
            if settings.keep is None:
                run = self.shrink(run, args, kwargs)
            if settings.trace is not None:
                self.once(seed, run.keep, args, kwargs, settings.trace)
            raise SimulationFailed(
                self.text(run, report.seeds - 1, whole, settings),
                seed=seed, schedule=[whole[number] for number in run.keep], keep=run.keep, report=report,
            ) from run.error  # fmt: skip
        if not report.values:
            raise NothingChosen(
                f"{self.name}: no value was chosen ({report}), so nothing was tested. Does the test propose "
                "values, and wait long enough for them to be chosen?"
            )
        return report


def _seeds(seeds: int | Iterable[int]) -> Sequence[int]:
    if isinstance(seeds, bool) or not isinstance(seeds, int | Iterable):
        raise ConfigError(f"seeds={seeds!r} must be a number of seeds, or the seeds themselves")
    found = range(seeds) if isinstance(seeds, int) else list(seeds)
    if not all(isinstance(seed, int) and not isinstance(seed, bool) for seed in found):
        raise ConfigError(f"seeds={seeds!r} must be a number of seeds, or the seeds themselves")
    if not found or min(found) < 0:
        raise ConfigError(f"seeds={seeds!r}: give at least one seed, and none below 0")
    return found


def simulate[**P](
    machine: StateMachineFactory | None = None,
    *,
    kinds: Mapping[str, StateMachineFactory] | None = None,
    seeds: int | Iterable[int] = 200,
    nodes: int = 3,
    faults: str | Sequence[str] = "all",
    seconds: float = 10.0,
    invariant: Invariant | None = None,
    limit: float | None = None,
    links: Links | None = None,
    **options: Unpack[NodeOptions],
) -> Callable[[Body[P]], Simulated[P]]:
    """Turns ``async def test(cluster, ...)`` into a test that runs once per seed. :class:`SimCluster` explains the
    parameters that are not described here.

    Faults occur during the first ``seconds`` simulated seconds of the test. When the test ends, all faults end, and
    nodes that are down start again. Then all nodes must apply the same instances within a limited time. A seed fails
    if:

    - the test or the ``invariant`` raises;
    - replicas give different results, or end in different states (``digest()``, if the state machine has one);
    - a node breaks a rule of the protocol;
    - the nodes do not catch up in time.

    :param seeds: the number of seeds (from 0 on), or the seeds themselves.
    :raises ConfigError: a parameter is invalid. The decorator raises this at once, before the test runs.
    :raises TypeError: the decorated function is not an ``async def`` that takes the cluster.
    """
    fault_kinds(faults)
    chosen_seeds = _seeds(seeds)
    SimCluster.check(machine, nodes=nodes, seconds=seconds, options=options, kinds=kinds, links=links)

    def decorate(body: Body[P]) -> Simulated[P]:
        if not inspect.iscoroutinefunction(body):
            raise TypeError(f"@simulate needs an `async def` that takes the cluster, not {body!r}")
        signature = signature_of(body)
        parameters = list(signature.parameters.values())
        at = 1 if parameters and parameters[0].name == "self" else 0
        if len(parameters) <= at:
            raise TypeError(f"@simulate: {body.__name__}() must take the cluster as its first parameter")
        plan = _Plan(
            machine, kinds, body, at, chosen_seeds, nodes, faults, seconds, invariant, limit, links, {**options}
        )

        @functools.wraps(body)
        def test(*args: P.args, **kwargs: P.kwargs) -> None:
            __tracebackhide__ = True
            settings = current.get()
            done.report = report = plan.play(settings, args, kwargs)
            if settings.report is not None:
                settings.report(plan.name, report)

        def run(seed: int, keep: Iterable[int] | None = None, *args: Any, **kwargs: Any) -> Report:
            return plan.play(Settings(seed=seed, keep=None if keep is None else tuple(keep)), args, kwargs)

        done = cast(Any, test)
        # pytest looks for a fixture for each parameter. So hide the cluster, which is not a fixture.
        del parameters[at]
        done.__signature__ = signature.replace(parameters=parameters, return_annotation=None)
        done.run = run
        done.schedule = plan.schedule
        done.report = Report()
        return cast("Simulated[P]", test)

    return decorate
