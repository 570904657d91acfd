"""An outbox: a command records a side effect in the same instance as its change, and a handler carries it out afterwards.

This is the transactional outbox pattern. The effects are jobs in a queue; see :mod:`paxos.recipes.jobs`. :func:`run_outbox`
repeats these steps for each group, which it calls a *tenant*:

    event -> _want_search -> _search -> _on_taken -> _carry_out (each effect) -> _on_success -> _acknowledge (in batches)

While the group has a backlog, ``_acknowledge`` takes the next effects in the same write, and leads to ``_on_taken``.
"""

import asyncio
import contextlib
import heapq
import inspect
import itertools
import math
import uuid
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, overload

from paxos import Group, Subscription, SyncGroup, command
from paxos.api.waiting import finish
from paxos.errors import ConfigError, EventsLost, NodeClosed, NotHere, PaxosError, UnknownGroup, VersionRefused
from paxos.recipes.base import named_classes
from paxos.recipes.handle import TEMPORARY_ERRORS, AnyGroup, AnySubscription, Callee, logger
from paxos.recipes.jobs import Counts, Job, JobMachine, JobReady
from paxos.recipes.loop_or_thread import runner_for
from paxos.recipes.workers import AsyncJobs, Rules, SyncJobs, Worker
from paxos.typed.codec.hints import choices_of
from paxos.typed.codec.texts import brief

if TYPE_CHECKING:  # a client must not load the engine
    from paxos import Client, Node, SyncClient, SyncNode


_TOPIC: Final = "outbox/"
_NAME: Final = "\0outbox"  # the name of the outbox's queue; the class may also be a Queue with other queues
_IDS: Final = uuid.UUID("5c0b1f0e-7d0a-4c55-9a43-6f7574626f78")
#: The timeout of each call to a group, in seconds.
_TIMEOUT_SECONDS: Final = 5.0
#: No search for effects begins while this many visits (see _Delivery) are running. Visits older than ``_SLOW_VISIT_SECONDS`` are
#: not counted, so slow groups cannot block the others for long.
_MOST_VISITS: Final = 32
_SLOW_VISIT_SECONDS: Final = 0.1
#: Finished effects are deleted together: after _GATHER_SECONDS, or _REST_SECONDS after _GATHER_SHARE of the group's running
#: effects have finished, or once all have. Threads finish one after the other, so without that rest a batch would be a share.
_GATHER_SECONDS, _GATHER_SHARE, _REST_SECONDS = 0.05, 1 / 4, 0.003
#: The maximum number of effects that one search takes.
_MOST_EFFECTS: Final = 256
#: The initial and the maximum backoff after an error in a group, in seconds.
_PAUSE_SECONDS: Final = 0.1, 5.0


@dataclass(frozen=True)
class Effect[T = Any]:
    """One attempt at a side effect, for the handler of :func:`run_outbox`."""

    id: str
    """A UUID that is the same in all attempts, and differs for all other effects. Give it to the receiver, for example as an
    ``Idempotency-Key``."""
    item: T
    """The object that was given to :meth:`Outbox.add_effect`."""
    group: str
    """The name of the group. It is empty for the first group."""
    attempt: int
    """The number of this attempt, from 1."""


class Outbox[T = Any](JobMachine[T]):
    """A base class for your state machine, with the classes of its side effects: ``class Seats(Outbox[Mail | Sms])``.

    Its commands call :meth:`add_effect`, and :func:`run_outbox` carries the effects out. A group may have one outbox.
    """

    def __init_subclass__(cls, **kwargs: Any) -> None:
        # Declaring the effect classes as events puts them in the schema, which decides what `add_effect` accepts.
        cls.emits = (*choices_of(vars(cls).get("emits", ())), *named_classes(cls, JobMachine))
        super().__init_subclass__(**kwargs)

    def add_effect(self, item: T, *, delay: float = 0.0) -> None:
        """Records a copy of a side effect, to be carried out after ``delay`` seconds. Call it in a command or in ``wake``.

        A delay of 0 or less means no delay. A command that raises records no effect.

        :raises TypeError: the class of ``item`` is not declared, or the call is in a query.
        """
        self._add_effect(item, delay)

    @command
    def _add_effect(self, item: Any, delay: float) -> None:
        """This is a command so that a query cannot call it: an effect added by a query would exist on one node only."""
        if not any(type(item) in choices_of(vars(base).get("emits", ())) for base in type(self).__mro__):
            name, class_name = type(self).__name__, type(item).__name__
            raise TypeError(
                f"the class of the effect {brief(item)} is not declared. Name it, as in `class {name}(Outbox[{class_name}])`"
            )
        self._add_job(_NAME, item, delay)

    def _became_ready(self) -> None:
        self.emit(_TOPIC, JobReady())

    @overload
    @classmethod
    def outbox(cls, group: Group, *, timeout: float = 10.0) -> AsyncJobs[T]: ...
    @overload
    @classmethod
    def outbox(cls, group: SyncGroup, *, timeout: float = 10.0) -> SyncJobs[T]: ...
    @classmethod
    def outbox(cls, group: AnyGroup, *, timeout: float = 10.0) -> AsyncJobs[T] | SyncJobs[T]:
        """Returns the outbox of one group for an operator: its counts, and its dead letters."""
        return (AsyncJobs if isinstance(group, Group) else SyncJobs)(Callee(cls, group, None, timeout, _NAME))


def effect_id(group: str, job: Job[Any]) -> str:
    """Returns the id of an effect. It includes the time, because two clusters use the same job ids. A restore keeps the id."""
    return str(uuid.uuid5(_IDS, f"{job.id} {round(job.added * 1e6)} {group}"))


@overload
def run_outbox[T](
    node: Node | Client, outboxes: type[Outbox[T]] | Sequence[type[Outbox[Any]]],
    handler: Callable[[Effect[T]], Awaitable[object]], *, attempts: int | None = None, pause: float = 1.0,
    time_limit: float = 60.0, visibility: float = 10.0, concurrency: int = 8,
) -> Coroutine[Any, Any, None]: ...  # fmt: skip
@overload
def run_outbox[T](
    node: SyncNode | SyncClient, outboxes: type[Outbox[T]] | Sequence[type[Outbox[Any]]],
    handler: Callable[[Effect[T]], object], *, attempts: int | None = None, pause: float = 1.0,
    time_limit: float = 60.0, visibility: float = 10.0, concurrency: int = 8,
) -> None: ...  # fmt: skip
def run_outbox(
    node: Any, outboxes: Any, handler: Callable[[Any], Any], *, attempts: int | None = None, pause: float = 1.0,
    time_limit: float = 60.0, visibility: float = 10.0, concurrency: int = 8,
) -> Coroutine[Any, Any, None] | None:  # fmt: skip
    """Calls ``handler`` for the side effects of all groups, until the node or the client is closed. With asyncio, await it.

    Groups may come and go. A client covers all groups, a node only those it holds. Any number of processes may call this
    function; they share the work. Each effect is carried out at least once, and effects have no order. If the handler raises an
    exception, the function logs it, and the effect gets another attempt. It also logs the errors of a group, and tries again.

    :param outboxes: your subclass of :class:`Outbox`, or a list of such classes.
    :param handler: gets an :class:`Effect`. With asyncio it is an ``async def`` function. Otherwise it runs on pooled threads.
    :param attempts: an effect becomes a dead letter when the attempt with this number fails. None: never.
    :param pause: seconds after the first failed attempt. The pause doubles with each attempt, up to 10 minutes.
    :param time_limit: the timeout of an attempt, in seconds. With asyncio the handler is cancelled. A thread keeps running.
    :param visibility: seconds after the death of this process until another one can take its effects.
    :param concurrency: the maximum number of effects of one group that this call handles at the same time.
    :raises TypeError, ConfigError, InvalidValue: an argument is not valid.
    """
    if not (isinstance(node, Group | SyncGroup) and hasattr(node, "groups")):
        raise TypeError(f"run_outbox() takes a node or a client, and serves all its groups. It has got {node!r:.80}")
    classes = list(outboxes) if isinstance(outboxes, Sequence) else [outboxes]
    if not classes or not all(isinstance(each, type) and issubclass(each, Outbox) for each in classes):
        raise TypeError(f"run_outbox() takes your subclass of Outbox, or a list of such classes, not {outboxes!r:.80}")
    _check_handler(handler, isinstance(node, Group))
    if isinstance(time_limit, bool) or not isinstance(time_limit, int | float) or not 0 < time_limit <= 365 * 86400:
        raise ConfigError(f"time_limit={time_limit!r:.80} must be a number of seconds above 0, and at most a year")
    if type(concurrency) is not int or concurrency < 1:
        raise ConfigError(f"concurrency={concurrency!r:.80} must be a whole number above 0")
    delivery = _Delivery(node, classes, handler, Rules(visibility, attempts, pause), time_limit, concurrency)
    return delivery.run() if isinstance(node, Group) else finish(delivery.run())


def _check_handler(handler: object, with_asyncio: bool) -> None:
    # A lambda, a decorator or an object may return a coroutine. Only a call would show that.
    is_plain = inspect.isfunction(handler) and handler.__name__ != "<lambda>" and not hasattr(handler, "__wrapped__")
    is_async = inspect.iscoroutinefunction(handler)
    is_wrong_style = (is_plain and not is_async) if with_asyncio else is_async
    if not callable(handler) or is_wrong_style:
        wanted = "an `async def`" if with_asyncio else "a plain"
        raise TypeError(f"the handler for this node or client must be {wanted} function, not {handler!r:.80}")


@dataclass(eq=False)
class _Tenant:
    """A group's delivery state. One visit at a time searches for effects, and only it sets the attributes above ``gone``."""

    name: str
    group: AnyGroup
    events: AnySubscription | None = None
    worker: Worker | None = None
    failures: int = 0
    gone: bool = False  # the group is no longer served
    looking: bool = False  # a search is queued or running
    wanted: bool = False
    """Whether the group needs another search for effects."""
    running: set[str] = field(default_factory=set)
    """The tickets of the group's running effects."""


class _Delivery:
    """One call of :func:`run_outbox`. An idle group has only a subscription.

    A *visit* is a task or a thread that takes effects, carries one out, or deletes finished ones.
    Only the dispatcher schedules visits. Other code posts functions for the dispatcher to run, so threads need no lock.
    """

    def __init__(
        self, node: Any, classes: list[type[Outbox[Any]]], handler: Callable[[Any], Any], rules: Rules, time_limit: float,
        concurrency: int,
    ) -> None:  # fmt: skip
        self._node, self._classes, self._handler = node, classes, handler
        self._rules, self._time_limit, self._concurrency = rules, time_limit, concurrency
        self._runner = runner_for(node)
        self._tenants: dict[int, _Tenant] = {}  # by the id of the group
        self._posted: deque[Callable[[], object]] = deque()
        self._wakeup, self._idle = self._runner.flag(), self._runner.flag()
        self._stopped = self._told_of_others = False
        self._due: deque[_Tenant] = deque()  # the tenants whose search waits to begin
        self._visits: dict[object, asyncio.Task[Any] | None] = {}
        self._young: dict[object, float] = {}  # the visits that count towards _MOST_VISITS, and until when
        self._finished: dict[Worker, tuple[_Tenant, list[Job[Any]]]] = {}  # the effects that wait for their deletion
        self._timers: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = itertools.count()

    async def run(self) -> None:
        self._runner.spawn(self._dispatch(), "paxos-outbox")
        try:
            self._post(partial(self._update_tenants, {0: ""}))
            while not await self._follow_groups():
                await self._runner.sleep(1)
        finally:
            self._stopped = True
            self._post(self._stop)
            await self._idle.wait_for(_TIMEOUT_SECONDS)  # meanwhile, the visits return their effects to the queues

    async def _follow_groups(self) -> bool:
        """Returns True when the node or the client is closed, and False after an error."""
        result, changes = self._runner.result, self._node.admin.group_changes()
        step = anext if isinstance(self._node, Group) else next
        try:
            while await result(step(changes, None)) is not None:
                confirmed = False
                with contextlib.suppress(PaxosError):  # a failed first group must not hold up the others
                    await result(self._node.read_many((), timeout=3))  # a client may have moved to a node that lags
                    confirmed = True
                infos = await result(self._node.groups())
                held = [each for each in infos if each.instance is not None or not self._node.in_process]
                if len(held) < len(infos) and not self._told_of_others:
                    self._told_of_others = True
                    logger.info(
                        "run_outbox() at a node skips the groups that only other nodes hold. Run it at every node, or give "
                        "it a client of paxos.connect()"
                    )
                self._post(partial(self._update_tenants, {0: ""} | {each.id: each.name for each in held}))
                if not confirmed:
                    return False
                await self._runner.sleep(_PAUSE_SECONDS[0])  # debounce, so that one listing covers many new groups
        except (NodeClosed, *TEMPORARY_ERRORS) as error:
            logger.debug("the outbox cannot list the groups, and tries again: %s", error)
            return False
        return True

    # -- the dispatcher

    def _post(self, work: Callable[[], object]) -> None:
        self._posted.append(work)
        self._wakeup.set()

    def _later(self, seconds: float, work: Callable[[], object]) -> None:
        heapq.heappush(self._timers, (self._runner.now() + seconds, next(self._numbers), work))

    async def _dispatch(self) -> None:
        try:
            while True:
                self._wakeup.clear()
                while self._posted:
                    self._posted.popleft()()
                now = self._runner.now()
                while self._timers and self._timers[0][0] <= now:
                    heapq.heappop(self._timers)[2]()
                self._young = {visit: until for visit, until in self._young.items() if until > now}
                while self._due and len(self._young) < _MOST_VISITS:
                    self._begin_visit(partial(self._search, self._due.popleft()))
                if self._stopped and not (self._tenants or self._visits or self._finished):
                    return
                until = min(self._young.values()) if self._due else math.inf
                await self._wakeup.wait_for(min(until, self._timers[0][0] if self._timers else until) - now)
        finally:
            self._idle.set()

    def _stop(self) -> None:
        self._update_tenants({})
        for task in filter(None, self._visits.values()):
            task.cancel()

    def _update_tenants(self, names: dict[int, str]) -> None:
        for id_ in [id_ for id_ in self._tenants if id_ not in names]:
            tenant = self._tenants.pop(id_)
            tenant.gone = True
            if (events := tenant.events) is not None:
                events.close()
        for id_, name in names.items():
            if id_ not in self._tenants and not self._stopped:
                self._tenants[id_] = _Tenant(name, self._node.group(name) if name else self._node)
                self._want_search(self._tenants[id_])

    def _want_search(self, tenant: _Tenant, wanted: bool = True) -> None:
        """Queues a search if the group needs one, and can have one now."""
        tenant.wanted |= wanted
        if self._claim_search(tenant):
            self._due.append(tenant)

    def _claim_search(self, tenant: _Tenant) -> bool:
        """Returns whether the caller must begin a search."""
        if due := tenant.wanted and not (tenant.looking or tenant.gone) and self._room(tenant) > 0:
            tenant.wanted, tenant.looking = False, True
        return due

    def _room(self, tenant: _Tenant) -> int:
        return min(self._concurrency - len(tenant.running), _MOST_EFFECTS)

    def _on_search_ended(self, tenant: _Tenant, again: bool) -> None:
        tenant.looking = False
        self._want_search(tenant, again)

    def _on_taken(self, tenant: _Tenant, worker: Worker, jobs: list[Job[Any]]) -> None:
        tenant.running.update(tickets := [job.ticket for job in jobs])
        # A hung thread cannot be stopped. Free its slot after the time limit, so that it does not block its group.
        if isinstance(self._node, SyncGroup):
            self._later(self._time_limit, partial(self._free_slots, tenant, tickets))
        for job in jobs:
            self._begin_visit(partial(self._carry_out, tenant, worker, job))
        self._on_search_ended(tenant, True)

    def _on_success(self, tenant: _Tenant, worker: Worker, job: Job[Any]) -> None:
        """Collects finished effects. They are deleted in one write."""
        _, jobs = self._finished.setdefault(worker, (tenant, []))
        jobs.append(job)
        if (enough := len(jobs) >= _GATHER_SHARE * len(tenant.running)) or len(jobs) == 1:
            pause = 0 if len(jobs) >= len(tenant.running) else _REST_SECONDS if enough else _GATHER_SECONDS
            self._later(pause, partial(self._flush, worker, jobs))

    def _flush(self, worker: Worker, jobs: list[Job[Any]]) -> None:
        if worker in self._finished and self._finished[worker][1] is jobs:
            tenant, _ = self._finished.pop(worker)
            tenant.running.difference_update([job.ticket for job in jobs])
            self._begin_visit(partial(self._acknowledge, worker, tenant, jobs, self._claim_search(tenant)))

    def _free_slots(self, tenant: _Tenant, tickets: list[str]) -> None:
        tenant.running.difference_update(tickets)
        self._want_search(tenant, False)

    def _begin_visit(self, work: Callable[[], Awaitable[None]]) -> None:
        self._young[work], self._visits[work] = self._runner.now() + _SLOW_VISIT_SECONDS, None
        if not self._runner.try_to_spawn(self._visit(work), "paxos-outbox"):  # hung handlers may have taken all threads
            self._later(_PAUSE_SECONDS[0], partial(self._begin_visit, work))

    def _on_visit_ended(self, visit: object) -> None:
        del self._visits[visit]
        self._young.pop(visit, None)

    # -- visits

    async def _visit(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            if isinstance(self._node, Group):
                self._visits[work] = asyncio.current_task()
            await work()
        finally:
            self._post(partial(self._on_visit_ended, work))

    async def _search(self, tenant: _Tenant) -> None:
        """Takes effects. If there are none, arranges another search at the right time."""
        try:
            ready = 0 if tenant.gone else await self._count_ready(tenant)
            worker = await self._worker_of(tenant) if ready else None
            jobs = await worker.take_many(min(ready, self._room(tenant))) if worker else []
            # A paused group hands out no effects. It emits an event when it resumes.
            if worker and (jobs or not (await self._runner.result(tenant.group.status())).paused):
                self._post(partial(self._on_taken, tenant, worker, jobs))
            else:
                if tenant.events is not None:
                    tenant.events.when_ready(partial(self._post, partial(self._want_search, tenant)))
                self._post(partial(self._on_search_ended, tenant, False))
            tenant.failures = 0
        except Exception as error:
            if tenant.events is not None:
                tenant.events.close()
            tenant.events = tenant.worker = None
            if isinstance(error, UnknownGroup) and tenant.name:
                tenant.group = self._node.group(tenant.name)  # after a restore, the handle is out of date
            elif not tenant.failures and not isinstance(error, EventsLost | NodeClosed | NotHere):
                logger.warning("the outbox of the group %r waits, and tries again: %r", tenant.name, error)
            pause = min(_PAUSE_SECONDS[0] * 2 ** min(tenant.failures, 20), _PAUSE_SECONDS[1])
            tenant.failures += 1
            self._post(partial(self._later, pause, partial(self._on_search_ended, tenant, True)))
        finally:
            if tenant.gone and (events := tenant.events) is not None:
                events.close()

    async def _count_ready(self, tenant: _Tenant) -> int:
        """Returns how many effects are ready. If none is, the group's subscription gets an event when an effect becomes ready."""
        result = self._runner.result
        if tenant.events is None:
            try:
                tenant.events = tenant.group.events(_TOPIC, timeout=_TIMEOUT_SECONDS)
                if isinstance(tenant.events, Subscription):
                    await tenant.events.__aenter__()
            except ConfigError:  # the group has no typed state machine
                tenant.events = None
                return 0
        while await result(tenant.events.get(0)) is not None:
            pass
        try:
            counts: Counts = await result(tenant.group.read(Outbox.count_jobs(_NAME), timeout=_TIMEOUT_SECONDS))
        except TypeError, VersionRefused:  # the group has no outbox, but a release may bring one
            return 0
        return counts.ready

    async def _worker_of(self, tenant: _Tenant) -> Worker | None:
        for machine_class in self._classes if tenant.worker is None else ():
            with contextlib.suppress(TypeError):  # the group has another class
                await self._runner.result(tenant.group.read(machine_class.count_jobs(_NAME), timeout=_TIMEOUT_SECONDS))
                tenant.worker = Worker(Callee(machine_class, tenant.group, None, _TIMEOUT_SECONDS, _NAME), self._rules)
                break
        if tenant.worker is None:
            logger.warning("the group %r has side effects, but run_outbox() was not given its class", tenant.name)
        return tenant.worker

    async def _carry_out(self, tenant: _Tenant, worker: Worker, job: Job[Any]) -> None:
        if self._stopped:
            await worker.give_back([job.ticket], unsure=False)
            return
        name, id_ = tenant.name, effect_id(tenant.name, job)
        effect = Effect(id_, job.item, name, job.attempt)
        try:
            await worker.begin(job, self, self._time_limit)
            if isinstance(self._node, Group):
                async with asyncio.timeout(self._time_limit):
                    await self._handler(effect)
            elif inspect.isawaitable(result := self._handler(effect)):
                raise TypeError(f"the handler has returned {result!r:.80}, but threads have no event loop")
        except BaseException as error:
            stopped = self._stopped or isinstance(error, GeneratorExit)
            if not stopped:
                text = "attempt %d at the effect %s of the group %r has failed"
                logger.warning(text, job.attempt, id_, name, exc_info=True)
            try:
                await worker.end(job, error, stopped=stopped)
            finally:
                self._post(partial(self._free_slots, tenant, [job.ticket]))
            if not isinstance(error, Exception):
                raise
        else:
            self._post(partial(self._on_success, tenant, worker, job))

    async def _acknowledge(self, worker: Worker, tenant: _Tenant, jobs: list[Job[Any]], searches: bool) -> None:
        taken: list[Job[Any]] = []
        try:
            with contextlib.suppress(PaxosError):  # the worker keeps trying, and at worst the effects run again
                if searches:
                    taken = await worker.take_many(self._room(tenant), jobs)
                else:
                    await worker.ack(*jobs)
        finally:
            if searches:
                self._post(partial(self._on_taken, tenant, worker, taken))
