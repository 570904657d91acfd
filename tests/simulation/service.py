"""The workload ``service``: a service with tenants that uses only the public classes.

All features run together. Clients call ``execute`` with and without keys, with small values and with values that travel
in parts. Each group has a typed state machine that uses the agreed time and timers. Tenants come and go. An operator
deploys new code: see :mod:`simulation.restarts`.

Each state machine lists all that it has applied. At the end, ``check`` compares this list with the answers to clients.

The workload ``files`` is the same service with its state on disk: see :mod:`simulation.disk_ledgers` and
:mod:`simulation.upgrades`.

In each group, these promises must hold:

- Each request is applied at most once, and all its answers come from that execution. A refused request is never applied.
- A read shows all that any client has seen before. So does the exception of a command, and its state must have existed.
- The times never go back, and each timer fires. Between two requests, no more steady time passes than real time.
- The newest schema among the voters comes to lead. At the end, each voter serves the last release.
- All voters end with the same state, and each tenant with its configured number of voters.
- Each call ends before its time limit, also at a node that closes.
"""

import asyncio
import itertools
import math
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, cast
from zlib import crc32

from paxos import Tuning
from paxos.alarm import Alarm
from paxos.api.client import Client
from paxos.api.group import Group
from paxos.api.node import Node
from paxos.config import NodeOptions
from paxos.errors import (
    CommandFailed,
    CorruptCheckpoint,
    InvalidValue,
    KeyReused,
    NotAvailable,
    OutcomeUnknown,
    PartialOutcome,
    PaxosError,
    Refused,
    StateMachineFailed,
    UnknownVersion,
    VersionRefused,
)
from paxos.machine._calls import Query
from paxos.machine.calls import Outcome
from paxos.machine.statemachine import StateMachineFactory
from paxos.testing.cluster import EPOCH_NS, SECOND, Disk, Violation
from paxos.testing.faults import Fault
from paxos.testing.simcluster import SimCluster
from paxos.testing.simlinks import Links
from simulation.all_faults import AllFaults
from simulation.as_bytes import as_bytes
from simulation.brought_back import bring_back
from simulation.disk_ledgers import ON_DISK, corrupt_ledger, with_companion
from simulation.ledger_readers import LedgerReader
from simulation.ledgers import (
    EMITS,
    HOST_DICE,
    KIND,
    LUCKY,
    SIMPLE,
    THREAD_KIND,
    AnyLedger,
    AnyNewLedger,
    Entry,
    Release,
    Stumble,
)
from simulation.long_logs import TALLY, THREAD_TALLY, Tally, ThreadTally, TroubledTenant, Troubles, check_logs
from simulation.many_groups import Majorities
from simulation.member_changes import REQUEST_SECONDS
from simulation.poisoned_values import POISON, Poisoned, SkippingOperator
from simulation.procedures import SlowOperator
from simulation.restarts import Restarts
from simulation.reused_names import WITNESS, ReusedNames, Witness
from simulation.settings import TILL, TenantWithSettings, Till, till_of
from simulation.state_faults import StateFaults
from simulation.table_ledgers import WITH_TABLES, AnyTableLedger, account_of
from simulation.undone_calls import FATES, STRAINED, STRAINS, HostError, Strain
from simulation.upgrades import Upgrades
from simulation.upset_leaders import upset_leaders

__all__ = ["FIRST", "Answers", "Service", "ServiceCluster", "check"]


#: The name by which this workload knows the first group.
FIRST: Final = ""
#: Each call must succeed within this many simulated seconds after the last fault.
SERVED_WITHIN_SECONDS: Final = 90
#: The longest time limit of a call that may go through a client, in seconds.
LONGEST_CALL_SECONDS: Final = 3.0
#: Faults set wall clocks wrong by an hour. The agreed time must stay within this many seconds of the right time.
TIME_ERROR_SECONDS: Final = 2 * 3600
#: The seconds by which the wall clock of a single node may be ahead.
YEAR_SECONDS: Final = 365 * 86400
#: All calls at a node must end within this many simulated seconds after the node has closed.
ENDED_WITHIN_SECONDS: Final = 0.01
#: The causes with which strained calls may fail.
HOST_ERRORS: Final = HostError, MemoryError, RecursionError, TimeoutError


@dataclass(slots=True)
class Answers:
    """The answers that the clients of one group have got."""

    results: list[Entry] = field(default_factory=list)
    refused: list[str] = field(default_factory=list)
    """The requests that were reported as not executed."""
    applied: list[str] = field(default_factory=list)
    """The requests that ``abandon`` has reported as applied."""
    length: int = 0
    """The largest number of entries that any answer has shown."""
    asked: dict[str, float] = field(default_factory=dict)
    """The real time at which each request was first sent."""
    answered: dict[int, float] = field(default_factory=dict)
    """The real time of the first answer with each entry, by its place."""
    with_key: dict[str, tuple[bytes, bool]] = field(default_factory=dict)
    """The payload of each request with a key, and whether the request sets a timer."""
    entries: list[Entry] = field(default_factory=list)
    """The entries of the group when it was last checked."""
    epoch: int = 0
    """The epoch of the group when it was last checked."""

    def saw(self, length: int) -> None:
        self.length = max(self.length, length)


def _check_steady_time(group: str, answers: Answers, entries: Sequence[Entry]) -> None:
    """Checks all pairs of entries: a lease of any length that begins at one entry must not end early at a later one."""
    ahead, strictest = -math.inf, None  # the most by which the real time of a request was ahead of its steady time
    for entry in entries:
        if answers.answered.get(entry.place, math.inf) - entry.steady < ahead - 1e-6:
            raise Violation(
                f"group {group!r} ends a lease early: the steady time is too fast from {strictest} to {entry}"
            )
        if (lead := answers.asked.get(entry.request, -math.inf) - entry.steady) > ahead:
            ahead, strictest = lead, entry


def check(group: str, answers: Answers, entries: Sequence[Entry]) -> None:
    """Checks the final entries of a group, and checks that they explain all answers."""
    applied: dict[str, Entry] = {}
    for entry in entries:
        if entry.request == POISON:
            raise Violation(f"group {group!r} has the effects of a skipped value: {entry}")
        first = applied.get(entry.request)
        if entry.request and first is not None:
            raise Violation(f"group {group!r} has applied a request twice: {first} and {entry}")
        applied[entry.request] = entry
        if abs(entry.time - EPOCH_NS / SECOND) > TIME_ERROR_SECONDS:
            raise Violation(f"the agreed time of group {group!r} is far from all wall clocks: {entry}")
    for before, after in itertools.pairwise(entries):
        if after.time < before.time or after.steady < before.steady:
            raise Violation(f"the time of group {group!r} goes back from {before} to {after}")
    _check_steady_time(group, answers, entries)
    for result in answers.results:
        if result.place >= len(entries) or entries[result.place] != result:
            raise Violation(f"a client got {result}, but group {group!r} has no such entry")
    for request in answers.applied:
        if request not in applied:
            raise Violation(f"abandon has called the request {request} applied, but group {group!r} has no such entry")
    for request in answers.refused:
        if request in applied:
            raise Violation(f"a client was refused, but group {group!r} has {applied[request]}")


class ServiceCluster(SimCluster):
    """The cluster of the service. The ``first`` nodes bootstrap it. ``code`` has the release that each node runs.

    All nodes begin with ``release``, and perhaps with the ``disks`` of a restore. With ``on_disk``, the ledgers are in files.
    """

    _faults_class = AllFaults

    def __init__(
        self,
        seed: int,
        nodes: int,
        first: int,
        seconds: float,
        schedule: Sequence[Fault],
        disks: Mapping[int, Disk] | None = None,
        *,
        on_disk: bool = False,
        release: int = 1,
        links: Links | None = None,
        archive: str | None = None,
        zones: Mapping[int, str] | None = None,
    ) -> None:
        dice = random.Random(f"service options {seed}")
        code = Release(release)
        self.code = dict.fromkeys(range(1, nodes + 1), code)
        self.on_disk, self.zones = on_disk, zones
        #: Whether the ledgers are those of :mod:`simulation.table_ledgers`.
        self.tables = not on_disk and seed % 11 in (2, 3, 6, 9)
        #: Whether some calls meet errors of the hosts, or the time limit.
        self.strained = not on_disk and random.Random(f"strained {seed}").random() < 0.5
        #: Whether each run of a command has another outcome.
        self.lucky = seed % 4 != 1
        HOST_DICE.seed(f"hosts {seed}")
        self.releases = ON_DISK if on_disk else WITH_TABLES if self.tables else SIMPLE
        self._companions = on_disk and random.Random(f"companions {seed}").random() < 0.3
        plain, with_thread = self._machines_of(code)
        self._disks = disks
        self._first = first
        self.troubles = Troubles()
        #: The argument that the till gets at the next start of each node.
        self.fees = dict.fromkeys(self.code, 0)
        self.alarms: Counter[str] = Counter()
        self._first_has_thread = dice.random() < 0.25
        #: The operator follows this procedure after the last fault, if the state of the cluster allows it.
        (self.procedure,) = random.Random(f"procedure {seed}").choices(["retire", "change members", ""], [2, 3, 15])
        long_log = self.procedure == "retire"  # then the logs still have the values of version 1
        super().__init__(
            with_thread if self._first_has_thread else plain,
            kinds={KIND: plain, THREAD_KIND: with_thread, WITNESS: Witness},
            nodes=nodes,
            seed=seed,
            seconds=seconds,
            schedule=schedule,
            links=links,
            archive=archive,
            zones=zones,
            check_results=dice.random() < 0.9,
            on_alarm=self._reopen_if_asked,
            log_budget=1 << (24 if long_log else 20),
            tuning=Tuning(
                segment_bytes=1 << 17,
                batch_bytes=dice.choice([1 << 10, 1 << 14]),
                log_hold=dice.choice([0, 1000]) or 1000 * long_log,
                checkpoint_instances=dice.choice([0, 15, 40]),
            ),
            max_value=1 << 15,
        )
        self.skipping = SkippingOperator(self)

    def _machines_of(self, code: Release) -> list[StateMachineFactory]:
        """Returns the state machines of a release: without their own thread, and with it."""
        return [with_companion(ledger) if self._companions else ledger for ledger in self.releases[code]]  # type: ignore[arg-type]

    def ledger(self, at: Node | Client, group: str) -> Group:
        """Returns a handle of a group that takes the calls of ``AnyLedger``."""
        handle = at if group == FIRST else at.group(group)
        return as_bytes(handle) if self.on_disk else handle

    def replaying_code(self) -> dict[str, StateMachineFactory]:
        """Returns code for all versions, by kind."""
        (plain, with_thread), tally = self._machines_of(Release(3)), partial(Tally, Troubles(), 0)
        ledgers = {FIRST: with_thread if self._first_has_thread else plain, KIND: plain, THREAD_KIND: with_thread}
        return ledgers | {WITNESS: Witness, TILL: partial(Till, 0), TALLY: tally, THREAD_TALLY: tally}

    def install(self, node: int, code: Release) -> None:
        """Gives a node other code, for its next start."""
        self.code[node] = code
        if not code.old_rules:
            # The node stops at old values, until it has a checkpoint.
            self.cluster.may_raise += (UnknownVersion,)
        plain, with_thread = self._machines_of(code)
        self._factories[node] = with_thread if self._first_has_thread else plain
        self._kinds[node] |= {KIND: plain, THREAD_KIND: with_thread, WITNESS: Witness}

    def _reopen_if_asked(self, alarm: Alarm) -> None:
        """Opens a node again if its alarm asks for it, as ``paxos run`` does."""
        # The alarm has no error if the node has agreed to a skip before its restart.
        has_stopped = alarm.cause == "apply-failed" and not isinstance(alarm.error, Poisoned | None)
        if isinstance(alarm.error, CorruptCheckpoint) and CorruptCheckpoint in self.cluster.may_raise:
            has_stopped = False  # a fault has failed a read during a restore, and the node must recover by itself
        has_bug = alarm.cause == "command-failed" and not isinstance(alarm.error, (Stumble, *HOST_ERRORS))
        if alarm.cause == "diverged" or alarm.kind == "bug" or has_stopped or has_bug:
            raise Violation(f"node {alarm.node_id} has an alarm: {alarm.text} ({alarm.error!r})") from alarm.error
        self.skipping.hear(alarm)
        self.alarms[alarm.cause] += 1
        if alarm.cause == "place-taken":
            self.faults.reopen(self.cluster.replicas[alarm.node_id - 1])

    def _below(self, nodes: int, options: NodeOptions) -> tuple[list[bool], list[int], dict[str, Any]]:
        for node, kinds in self._kinds.items():
            kinds[TILL] = partial(till_of, self.fees, node)
            kinds[TALLY] = partial(Tally, self.troubles, node)
            kinds[THREAD_TALLY] = partial(ThreadTally, self.troubles, node)
        direct, drifts, below = super()._below(nodes, options)
        below |= {"parts": (600, 300), "first": self._first, "disks": self._disks}
        return direct, drifts, below | {"may_raise": (Poisoned, StateMachineFailed)}


class Service:
    """Runs the service on a cluster with ``tenants`` groups besides the first one. ``hits`` counts what happened.

    The clients make about ``rate`` calls per second. ``changing`` says whether the members change during the run. With
    ``leased``, some reads use leases.
    """

    def __init__(self, sim: ServiceCluster, *, tenants: int, rate: float, changing: bool, leased: bool) -> None:
        self.hits: Counter[str] = Counter()
        self._sim = sim
        self._dice = sim.random
        self._tenants = tenants
        self._rate = rate
        self.changing = changing
        self._leased = leased
        self._majorities = Majorities(sim.cluster, sim.faults, changing=changing)
        self.groups = [FIRST]  # the groups that were made, and that no client has tried to drop
        self.answers: defaultdict[str, Answers] = defaultdict(Answers)
        self._requests = itertools.count()
        #: The numbers of voters that each tenant may want. None: all. A call without an answer leaves several.
        self.wanted: dict[str, set[int | None]] = {}
        #: The same, with the numbers that later calls have replaced.
        self.ever_wanted: defaultdict[str, set[int | None]] = defaultdict(set)
        #: The dice for the calls that go through a client. None: in this run, all calls are made at nodes.
        self._remote = random.Random(f"clients of the service {sim.seed}") if sim.seed % 7 in (0, 3) else None
        #: The subscriber of each group. None: in this run, the ledgers emit nothing.
        self.subscribers: dict[str, LedgerReader] | None = (
            {} if sim.on_disk or sim.tables or sim.seed % 8 in (4, 5, 6) else None
        )
        self.state_faults = StateFaults(sim, self.hits, corrupt_ledger)
        self.deployments = Upgrades(sim, self) if sim.on_disk else Restarts(sim, self)
        self._connected: Client | None = None
        self._known = list(sim.code)  # the nodes whose addresses the client is given
        self._calm_since = sim.seconds  # the time of the last fault, or of the last step of an operator

    async def run(self) -> None:
        """Runs the workload until the faults end, and checks all groups. Raises Violation."""
        clients = self._dice.choice([2, 3, 5])
        self._follow(FIRST)
        skipping = asyncio.create_task(self._skip_poisoned_values())
        skipping.add_done_callback(lambda task: task.cancelled() or task.result())  # an error ends the run at once
        troubled = TroubledTenant(self._sim, self._sim.troubles, self._voters_for_tenant, self.hits)
        settings = TenantWithSettings(self._sim, self._sim.fees, self.hits)
        await asyncio.gather(
            self._end_faults(), self._change_tenants(), self._roll_out(), self._set_clocks(), self._reuse_names(),
            self._move_tenants(), self._set_one_clock(), self._close_a_node(), *([troubled.run()] if self._tenants else []),
            *(self._client(clients / self._rate) for _ in range(clients)),
            *([self._strain_hosts()] if self._sim.strained else []),
            *([self._call_across_releases(), self._change_rows_of_others()] if self._sim.tables else []),
            *([self._bring_back()] if self._tenants else []),
            *([self.state_faults.run()] if self._sim.on_disk else [self._stumble()]),
            *([settings.run()] if self._tenants and not self._sim.on_disk else []),
            *([] if self._sim.on_disk else [upset_leaders(self._sim, self.groups, self.hits), self._peek()]),
        )  # fmt: skip
        if self.changing:
            await asyncio.sleep(REQUEST_SECONDS + 1)  # until then, the last requests may still change the members
        await self._check_all()  # while the troubled tenant still fails or hangs
        await troubled.recover()
        if await self._follow_procedure():
            self._calm_since = self._sim.now
            await self._check_all()
        skipping.cancel()
        for subscriber in (self.subscribers or {}).values():
            subscriber.stop()

    async def _end_faults(self) -> None:
        await asyncio.sleep(self._sim.seconds)
        self._sim.faults.stop()

    # -- calls

    def _any_node(self) -> int:
        """Returns the id of a random running node."""
        running = [replica.id for replica in self._sim.cluster.replicas if replica.up]
        if not running:
            raise NotAvailable("all nodes are down")
        return self._dice.choice(running)

    def _handle(self, node: int, group: str) -> Group:
        return self._sim.ledger(self._sim.node(node), group)

    async def _caller(self, node: int, group: str) -> tuple[Group, type[AnyLedger]]:
        """Returns a handle, and the class for its calls. In some runs, half of the handles are those of a client."""
        if self._remote is None or self._remote.random() < 0.5:
            code = self._sim.releases[self._sim.code[node]].plain
            return self._handle(node, group), code if issubclass(code, AnyLedger) else AnyLedger
        if self._connected is None:
            self._connected = await self._sim.connect(*self._known, breaks=0.1)
        self.hits["calls through a client"] += 1
        return self._sim.ledger(self._connected, group), AnyLedger  # it fits each node

    async def repeat[T](self, group: str, what: str, attempt: Callable[[], Awaitable[T]]) -> T | None:
        """Repeats a call until it succeeds. Returns None if the group is dropped first."""
        pause, begun = (
            0.02,
            self._sim.now,
        )  # the step before may have waited long, for example for the retry of a checkpoint
        while group in self.groups:
            try:
                return await attempt()
            except KeyReused as error:
                raise Violation(f"{what} in group {group!r} has a key of its own, but: {error}") from error
            except (Refused, OutcomeUnknown) as error:
                self.hits["refused" if isinstance(error, Refused) else "unknown"] += 1
                if self._sim.now > max(self._calm_since, begun) + SERVED_WITHIN_SECONDS:
                    raise Violation(
                        f"{what} in group {group!r} still fails {SERVED_WITHIN_SECONDS} s after the last fault: {error!r}"
                    ) from error
            await asyncio.sleep(pause)
            pause = min(2 * pause, 0.5)
        return None

    async def _execute(self, group: str, request: str, payload: bytes, key: str | None, timer: bool = False) -> Entry:
        """Makes one call of ``execute`` at a random node, and notes its result."""
        node = self._any_node()
        timeout = self._dice.choice([0.05, 1.0, LONGEST_CALL_SECONDS])
        self.answers[group].asked.setdefault(request, self.real_time())
        handle, code = await self._caller(node, group)
        entry = await handle.execute(code.enter(request, payload, timer), key=key, timeout=timeout)
        self._note(group, request, payload, entry)
        return entry

    def real_time(self) -> float:
        """Returns seconds. A jump of a steady clock stands for a suspension of its machine, during which real time passes."""
        return self._sim.now + self._sim.faults.jumped / SECOND

    def _note(self, group: str, request: str, payload: bytes, entry: Entry) -> None:
        if (entry.request, entry.checksum) != (request, crc32(payload)):
            raise Violation(f"request {request} in group {group!r} got the result of another value: {entry}")
        answers = self.answers[group]
        answers.results.append(entry)
        answers.answered.setdefault(entry.place, self.real_time())
        answers.saw(entry.place + 1)
        self.hits["answered"] += 1
        self.hits["answered with a ticket"] += bool(entry.mark)
        self.hits[f"answered by release {entry.release}"] += 1

    # -- the clients

    async def _client(self, pause: float) -> None:
        operations = (self._with_key, self._without_key, self._new_command, self._read, self._give_up, self._in_batches)
        while self._sim.now < self._sim.seconds:
            (operation,) = self._dice.choices(operations, (4, 2, 1, 2, 1, 1))
            await operation(self._dice.choice(self.groups))
            await asyncio.sleep(self._dice.expovariate(1 / pause))

    def _follow(self, group: str) -> None:
        async def reach() -> tuple[Group, Query[int]]:
            handle, code = await self._caller(self._any_node(), group)
            return handle, code.length()

        if self.subscribers is not None:
            name = f"the subscriber of group {group!r}"
            self.subscribers[group] = LedgerReader(name, reach, lambda: self._sim.alarms["apply-failed"] > 0, self.hits)

    def _new_request(self) -> tuple[str, bytes]:
        """Returns the name and the payload of a new request. The larger payloads travel in parts."""
        size = self._dice.choice([0, 0, 20, 20, 700, 2000])
        self.hits["values in parts"] += size > 600
        name = f"{'r' if self.subscribers is None else EMITS}{next(self._requests)}"
        return name + LUCKY * self._sim.lucky, self._dice.randbytes(size)

    async def _with_key(self, group: str) -> None:
        """Repeats a request until it has a result. Some requests run at two nodes at once, or are sent again later."""
        request, payload = self._new_request()
        timer, chance = self._dice.random() < 0.2, self._dice.random()
        self.answers[group].with_key[request] = payload, timer

        def call() -> Awaitable[Entry | None]:
            return self.repeat(group, request, lambda: self._execute(group, request, payload, request, timer))

        if chance < 0.15:
            await asyncio.gather(call(), call())
        elif await call() is None:
            return
        elif chance < 0.3:
            await asyncio.sleep(self._dice.expovariate(5))
            await call()
            self.hits["keys repeated"] += 1
        elif chance < 0.4:
            try:
                await self._execute(group, request, payload + b"other", request)  # ``check`` finds it if it is applied
            except KeyReused:
                self.hits["keys reused"] += 1
            except Refused, OutcomeUnknown:
                self.hits["unknown"] += 1

    async def _give_up(self, group: str) -> None:
        """Abandons a key while its call may be in flight. ``check`` finds it if the answer is wrong."""
        request, payload = self._new_request()

        async def call() -> None:
            try:
                await self._execute(group, request, payload, request)
            except Refused, OutcomeUnknown:
                self.hits["unknown"] += 1

        async def ask() -> Outcome:
            handle, _ = await self._caller(self._any_node(), group)
            return await handle.abandon(request, timeout=1)

        async def abandon() -> None:
            await asyncio.sleep(self._dice.choice([0, 0.001, 0.05]))
            outcome = await self.repeat(group, request, ask)
            if outcome is None:
                return
            self.hits["keys abandoned too late" if outcome.applied else "keys abandoned"] += 1
            (self.answers[group].applied if outcome.applied else self.answers[group].refused).append(request)
            await call()

        await asyncio.gather(call(), abandon())

    async def _without_key(self, group: str) -> None:
        """Makes a single call. The node may propose the value several times, but must apply it at most once."""
        request, payload = self._new_request()
        try:
            await self._execute(group, request, payload, None)
        except Refused:
            self.answers[group].refused.append(request)
            self.hits["refused"] += 1
        except OutcomeUnknown:
            self.hits["unknown"] += 1

    async def _in_batches(self, group: str) -> None:
        """Makes calls without keys that share a batch: with ``execute_many``, or in one iteration of the event loop."""
        timeout = self._dice.choice([0.05, 1.0, LONGEST_CALL_SECONDS])
        requests = [self._new_request() for _ in range(3)]
        for request, _ in requests:
            self.answers[group].asked[request] = self.real_time()
        outcomes: Sequence[object]
        try:
            handle, code = await self._caller(self._any_node(), group)
            calls = [code.enter(request, payload, False) for request, payload in requests]
            if self._dice.random() < 0.5:
                outcomes = await handle.execute_many(calls, timeout=timeout)
            else:
                together = [handle.execute(call, timeout=timeout) for call in calls]
                outcomes = await asyncio.gather(*together, return_exceptions=True)
        except PartialOutcome as error:
            outcomes = error.outcomes
        except (Refused, OutcomeUnknown) as error:
            outcomes = [error] * len(requests)
        for (request, payload), outcome in zip(requests, outcomes, strict=True):
            if isinstance(outcome, Refused):
                self.answers[group].refused.append(request)
            elif isinstance(outcome, OutcomeUnknown):
                self.hits["unknown"] += 1
            elif isinstance(outcome, BaseException):
                raise outcome
            else:
                self._note(group, request, payload, cast("Entry", outcome))
                self.hits["answered in batches"] += 1

    async def _stumble(self) -> None:
        """With tables, and in a third of the other runs, makes calls that raise after their changes."""
        sim, dice = self._sim, random.Random(f"stumble {self._sim.seed}")
        if dice.random() >= 1 / 3 and not sim.tables:
            return
        while sim.now + (pause := dice.expovariate(20 / sim.seconds)) < sim.seconds or (
            sim.tables and not self.deployments.done
        ):
            await asyncio.sleep(pause)
            await self._raise(dice.choice(self.groups), dice)

    async def _raise(self, group: str, dice: random.Random) -> None:
        """Makes one such call. It must leave no entry, as if it was refused. Its exception shows a state, as a read does."""
        request, payload = self._new_request()
        declared, answers = dice.random() < 0.5, self.answers[group]
        known = answers.length
        try:
            handle, code = await self._caller(self._any_node(), group)
            call = (code.decline if declared else code.stumble)(request, payload)
            await handle.execute(call, key=dice.choice([None, request]), timeout=1)
        except (Stumble, CommandFailed) as error:
            entry, before = cast("Stumble", error if declared else error.__cause__).args
            if entry.request != request:
                raise Violation(f"request {request} in group {group!r} got the exception of {entry}") from error
            if entry.place < known:
                raise Violation(f"an exception in group {group!r} shows {entry}, after {known} entries") from error
            answers.saw(entry.place)
            answers.results += [before] if before else []
            answers.refused.append(request)
            self.hits["declined calls undone" if declared else "failed calls undone"] += 1
        except Refused:
            self.answers[group].refused.append(request)
        except OutcomeUnknown:
            self.hits["unknown"] += 1
        else:
            raise Violation(f"request {request} in group {group!r} has raised, but its caller got a result")

    async def _strain_hosts(self) -> None:
        """Makes calls whose runs meet errors of the host, or take about the time limit. Some follow a crash."""
        sim, dice = self._sim, random.Random(f"strain {self._sim.seed}")
        while sim.now < sim.seconds:
            await asyncio.sleep(dice.expovariate(20 / sim.seconds))
            group, node = dice.choice(self.groups), dice.choice([*sim.code])
            others = [other for other in sim.code if other != node]
            if sim.schedule and sim.now < sim.seconds and len(sim.nodes) == len(sim.code) > 2 and dice.random() < 0.3:
                sim.faults.play([Fault(0, "kill", dice.choice(others), SECOND // 2)])
            await asyncio.gather(*[self._strain(group, node, dice) for _ in range(dice.choice([1, 1, 2]))])

    async def _strain(self, group: str, node: int, dice: random.Random) -> None:
        """Makes one such call. With a key it is made twice, and ``check`` finds it if only one of both fails."""
        name, payload = self._new_request()
        request = f"{EMITS}{STRAINED} {name}"
        strain = STRAINS[request] = Strain([dice.choice(FATES) for _ in range(dice.choice([1, 1, 3]))])
        STRAINS[f"timer of {request}"] = Strain([HostError] if dice.random() < 0.2 else [])
        key = dice.choice([None, request])
        for _ in range(1 if key is None else 2):
            try:
                entry = await self._handle(node, group).execute(AnyLedger.strain(request, payload), key=key, timeout=2)
            except CommandFailed as error:
                self.answers[group].refused.append(request)
                self.hits[f"undone calls failed with {type(error.__cause__).__name__}"] += 1
                self.hits["calls failed while a node is down"] += len(self._sim.nodes) < len(self._sim.code)
            except (Refused, OutcomeUnknown) as error:
                if key is None and isinstance(error, Refused):
                    self.answers[group].refused.append(request)
            else:
                self._note(group, request, payload, entry)
        self.hits["calls that have run again"] += strain.runs > 1

    async def _peek(self) -> None:
        """Makes stale reads at all nodes. ``check`` finds it if one shows an entry of a write set that turns out void."""
        sim, dice = self._sim, random.Random(f"peek {self._sim.seed}")
        while sim.now < sim.seconds:
            await asyncio.sleep(dice.expovariate(5))
            group = dice.choice(self.groups)
            for node in sim.nodes:
                with suppress(Refused):
                    if entry := await sim.ledger(node, group).read(
                        AnyLedger.newest(), consistency="stale", timeout=0.01
                    ):
                        self.answers[group].results.append(entry)

    async def _call_across_releases(self) -> None:
        """Sends an object of any release to the leader. Its names and defaults must survive both ways."""
        sim, dice = self._sim, random.Random(f"other releases {self._sim.seed}")
        while sim.now < sim.seconds or not self.deployments.done:
            await asyncio.sleep(dice.expovariate(20 / sim.seconds))
            own = dice.choice([1, 2, 3])
            code: Any = sim.releases[Release(own)].plain
            try:
                handle, _ = await self._caller(self._any_node(), dice.choice(self.groups))
                signed = await handle.execute(code.sign(account_of(own, [0])), timeout=1)
            except (Refused, OutcomeUnknown) as error:
                if isinstance(error, VersionRefused | InvalidValue):
                    raise Violation(f"a caller of release {own} was refused: {error}") from error
                continue
            other = next((each for each in (1, 2, 3, 4) if signed == account_of(own, [0, each])), None)
            if other is None:
                raise Violation(f"a caller of release {own} has sent {account_of(own, [0])}, and got {signed}")
            self.hits["calls of an older release"] += own < other
            self.hits["calls of a newer release"] += own > other

    async def _change_rows_of_others(self) -> None:
        """Sends rows back that a node has read with its own class. The ledgers notice if that erases a field."""
        sim, dice = self._sim, random.Random(f"rows of others {self._sim.seed}")
        while sim.now < sim.seconds or not self.deployments.done:
            await asyncio.sleep(dice.expovariate(30 / sim.seconds))
            group, number = dice.choice(self.groups), dice.randrange(1, 5)
            await self._refusable(group, AnyTableLedger.widen, "rows too wide for the leader")
            with suppress(Refused, OutcomeUnknown):
                handle = self._handle(node := self._any_node(), group)
                code = type(sim.machine(node))
                await handle.read(code.length(), timeout=0.3)  # compares all rows and indexes with the model
                if (account := await handle.read(code.take(number), timeout=0.3)) is not None:
                    try:
                        await handle.execute(code.put_back(number, account), timeout=0.3)
                        self.hits["rows sent back"] += 1
                    except VersionRefused:
                        self.hits["rows sent back and refused"] += 1

    async def _new_command(self, group: str) -> None:
        """Calls the command of release 2, also at nodes that lack it."""
        code: Any = AnyNewLedger if self._sim.on_disk else self._sim.releases[Release(2)].plain
        entry = await self._refusable(group, code.enter_new, "too early")
        if entry is not None and entry.release == 1:
            raise Violation(f"group {group!r} has applied a command of release 2 too early: {entry}")

    async def _refusable(self, group: str, command: Callable[[str, bytes], Any], refusal: str) -> Entry | None:
        """Makes a call that only some releases take. After a refusal, no other leader may run a late attempt of it."""
        request, payload = self._new_request()
        try:
            handle, _ = await self._caller(self._any_node(), group)
            key = self._dice.choice([None, request])
            entry: Entry = await handle.execute(command(request, payload), key=key, timeout=1)
        except Refused as error:
            self.answers[group].refused.append(request)
            self.hits[refusal if isinstance(error, VersionRefused) else "refused"] += 1
        except OutcomeUnknown:
            self.hits["unknown"] += 1
        else:
            self._note(group, request, payload, entry)
            return entry
        return None

    async def _read(self, group: str) -> None:
        answers = self.answers[group]
        known = answers.length
        try:
            node = self._any_node()
            handle, code = await self._caller(node, group)
            length = await handle.read(
                code.length(), consistency="lease" if self._leased else "linearizable", timeout=1
            )
        except Refused:
            self.hits["refused"] += 1
            return
        if length < known:
            raise Violation(
                f"a read at node {node} shows {length} entries of group {group!r}, but a client had seen {known} before"
            )
        answers.saw(length)
        self.hits["read"] += 1

    async def _close_a_node(self) -> None:
        """In a quarter of the runs, closes a node while calls arrive. No call may wait for its time limit."""
        sim, dice = self._sim, random.Random(f"close {self._sim.seed}")
        if dice.random() >= 0.25:
            return
        await asyncio.sleep(dice.uniform(0, sim.seconds))
        replica = dice.choice(sim.cluster.replicas)
        if not replica.up:
            return
        node, calls = sim.node(replica.id), []
        for number in range(12):
            if number == 3:
                closing = asyncio.create_task(node.close())
            calls.append(asyncio.create_task(self._patient_call(node, dice.choice(self.groups), dice.randrange(6))))
            await asyncio.sleep(dice.choice([0, 0, 0, 0.0002, 0.002]))
        await closing
        _, waiting = await asyncio.wait(calls, timeout=ENDED_WITHIN_SECONDS)
        if waiting:
            raise Violation(f"node {replica.id} has closed, but {len(waiting)} of its calls still wait")
        self.hits["calls while a node halts"] += len([call.result() for call in calls])
        sim.faults.held.discard(replica.id)
        sim.faults.revive(replica)

    async def _patient_call(self, node: Node, group: str, which: int) -> None:
        """Makes one of six calls, with a long time limit."""
        request = f"r{next(self._requests)}"
        try:
            handle = self._sim.ledger(node, group)
            if which < 2:
                self.answers[group].asked[request] = self.real_time()
                entry = await handle.execute(
                    AnyLedger.enter(request, b"", False), key=(None, request)[which], timeout=60
                )
                self._note(group, request, b"", entry)
            elif which == 2:
                await handle.read(AnyLedger.length(), timeout=60)
            elif which == 3:
                await handle.admin.checkpoint()
            elif which == 4:
                await handle.wait_ready()
            else:
                await self._sim.ledger(node, "unknown").read(AnyLedger.length(), timeout=60)
        except Refused:
            self.answers[group].refused.append(request)
        except PaxosError, OSError:  # a checkpoint passes on the errors of its disk
            self.hits["unknown"] += 1

    # -- the operator

    async def _bring_back(self) -> None:
        """In a third of the runs, brings the last checkpoint of a group back under a new name (rule 73)."""
        sim, dice = self._sim, random.Random(f"bring back {self._sim.seed}")
        if dice.random() < 1 / 3:
            await bring_back(sim, dice, self.groups, partial(self.repeat, FIRST), self.hits)

    async def _change_tenants(self) -> None:
        """Makes the groups of the tenants. From time to time, drops one group and makes another one."""
        names = (f"t{number}" for number in itertools.count())
        kinds = self._dice.sample([KIND, KIND, THREAD_KIND], 1 if self._sim.on_disk and self.deployments.varied else 3)
        while self._tenants and self._sim.now < self._sim.seconds:
            name = next(names)
            try:
                node = self._sim.node(self._any_node())
                kind = self._dice.choice(kinds)
                voters = self._voters_for_tenant(node)
                await node.create_group(name, kind=kind, voters=voters, timeout=1)
            except PaxosError:
                await asyncio.sleep(0.1)
                continue
            self.groups.append(name)
            self._follow(name)
            self.wanted[name] = {None if voters is None else len(voters)}
            self.ever_wanted[name] |= self.wanted[name]
            self.hits["groups made"] += 1
            if len(self.groups) > self._tenants + 1:
                self.groups.remove(name := self._dice.choice(self.groups[1:]))
                if self.subscribers:
                    self.subscribers.pop(name).stop()
                with suppress(PaxosError):
                    await self._sim.node(self._any_node()).drop_group(name, timeout=1)
                    self.hits["groups dropped"] += 1
            if len(self.groups) > self._tenants:
                await asyncio.sleep(min(self._dice.expovariate(0.3), max(self._sim.seconds - self._sim.now, 0)))

    async def _skip_poisoned_values(self) -> None:
        """In a third of the runs, proposes values that no node can apply. Then repairs the groups until it is cancelled."""
        sim, dice = self._sim, random.Random(f"poison {self._sim.seed}")

        async def poison() -> None:
            await asyncio.sleep(dice.uniform(0.1, 0.8) * sim.seconds)
            with suppress(PaxosError):
                node = self._any_node()
                await self._handle(node, dice.choice(self.groups)).propose(AnyLedger.poison(), timeout=1)

        if dice.random() < 1 / 3:
            await asyncio.gather(
                sim.skipping.run(self._handle, self.hits), *(poison() for _ in range(dice.randint(1, 2)))
            )

    async def _reuse_names(self) -> None:
        """In half of the runs with tenants, drops a group and makes it again."""
        if self._tenants and self._dice.random() < 0.5:
            await ReusedNames(self._sim, self._voters_for_tenant, self._leased, self.hits).run()

    async def _move_tenants(self) -> None:
        """Gives a tenant other voters from time to time."""
        unanswered: defaultdict[str, set[int | None]] = defaultdict(
            set
        )  # these calls may take effect at any later time
        while self._sim.now + (pause := self._dice.expovariate(0.2)) < self._sim.seconds:
            await asyncio.sleep(pause)
            if (name := self._dice.choice(self.groups)) == FIRST:
                continue
            with suppress(PaxosError):
                node = self._sim.node(self._any_node())
                voters = self._voters_for_tenant(node)
                count, earlier = None if voters is None else len(voters), unanswered[name].copy()
                for counts in (self.wanted, self.ever_wanted, unanswered):
                    counts[name].add(count)
                await node.admin.set_voters(name, voters, timeout=self._dice.choice([0.1, 5]))
                unanswered[name], self.wanted[name] = earlier, {count, *earlier}
                self.hits["groups moved"] += 1

    def _voters_for_tenant(self, node: Node) -> tuple[int, ...] | None:
        """Returns the voters for a group. None: all voters of the cluster."""
        sound = sorted(set(node.members().result().voters).difference(self._sim.faults.rotten))
        voters = None
        if len(sound) >= 3 and self._dice.random() < 0.6:
            voters = tuple(self._dice.sample(sound, self._dice.choice([3, 3, len(sound)])))
        self._majorities.note_new_group(voters)
        return voters

    async def _set_clocks(self) -> None:
        """Sets the wall clocks of all nodes wrong once, as a bad time server would."""
        await asyncio.sleep(self._dice.uniform(0, self._sim.seconds / 2))
        error = self._dice.choice([0, -30, -30, 30])
        for replica in self._sim.cluster.replicas:
            self._sim.set_clock(replica.id, error + self._dice.uniform(-1, 1))

    async def _set_one_clock(self) -> None:
        """In a quarter of the runs, sets one wall clock a year ahead. The node is a voter of some groups, or of none.

        While the members change, one node may be the majority of a group. Then its clock would rightly count.
        """
        sim, dice = self._sim, random.Random(f"one clock {self._sim.seed}")
        if dice.random() < 0.25 and not self.changing and len(sim.cluster.replicas) >= 3:
            await asyncio.sleep(dice.uniform(0, sim.seconds))
            sim.set_clock(dice.choice(sim.cluster.replicas).id, YEAR_SECONDS)
            self.hits["clocks a year ahead"] += 1

    async def _roll_out(self) -> None:
        """Deploys new code. If that outlasts the faults, one client goes on."""
        sim = self._sim

        async def call() -> None:
            await asyncio.sleep(max(sim.seconds - sim.now, 0))
            while self.deployments.varied and not self.deployments.done:
                await self._dice.choice([self._with_key, self._without_key, self._read])(self._dice.choice(self.groups))
                await asyncio.sleep(self._dice.expovariate(5))

        # A kind begins with the code that the members have. A spare node with the old code could then not join.
        while self._tenants and len(self.groups) == 1 and sim.now < sim.seconds:
            await asyncio.sleep(0.1)
        await asyncio.gather(self.deployments.run(), call())

    # -- after the last fault

    async def _follow_procedure(self) -> bool:
        """In some runs, changes the members or removes old rules. Returns whether it has done so."""
        sim, dice = self._sim, random.Random(f"changed members {self._sim.seed}")
        nodes = [replica.id for replica in sim.cluster.replicas]
        # These procedures destroy a disk. So all other nodes must be voters, and must still have their logs.
        if not sim.procedure or self.changing or len(nodes) < 3 or sim.faults.rotten or sim.faults.older:
            return False
        sim.cluster.end_copies()
        operator = SlowOperator(sim, nodes, self.hits)
        await operator.settle()
        if sim.procedure == "retire":
            pruned = Release(self.deployments.last, old_rules=not sim.on_disk)
            await operator.remove_old_rules(self._checkpoint_ledgers, lambda node: sim.install(node, pruned))
            self.hits["old values at a new disk"] += sim.alarms["unknown-version"] > 0
            return True
        first, second = dice.sample(nodes, 2)
        await (operator.remove(first) if dice.random() < 0.6 else operator.give_up(first, WITNESS))
        if dice.random() < 0.5:
            await operator.replace(second, first)
            await operator.add(second)
        else:
            await operator.add(first)
        return True

    async def _checkpoint_ledgers(self, id_: int) -> None:
        node = self._sim.node(id_)
        await self._handle(id_, FIRST).read(
            AnyLedger.length()
        )  # a node that has just started does not know all groups yet
        names = [
            group.name for group in await node.groups() if group.kind in (KIND, THREAD_KIND) and id_ in group.voters
        ]
        for handle in [self._handle(id_, name) for name in (FIRST, *names)]:
            await handle.read(AnyLedger.length())
            await handle.admin.checkpoint()

    async def _check_all(self) -> None:
        if self._connected is not None:  # a late request of the client may still change the states
            await asyncio.sleep(max(self._sim.connections.quiet_at - self._sim.loop.time(), 0) + LONGEST_CALL_SECONDS)
        await asyncio.gather(*map(self._check, self.groups))
        await check_logs(self._sim)
        self.state_faults.check()

    def hosts(self, group: str) -> list[int]:
        """Returns the ids of the voters of a group, except those that cannot start because their log is corrupt."""
        newest = self._sim.cluster.newest()
        if newest is None:
            raise NotAvailable("all nodes are down")
        node = self._sim.node(newest.id)
        found = (
            [node.members().result().voters]
            if group == FIRST
            else [g.voters for g in node.groups().result() if g.name == group]
        )
        if not found or not found[0]:
            raise NotAvailable(f"node {newest.id} does not know the voters of the group")
        return [id_ for id_ in found[0] if self._sim.cluster.replicas[id_ - 1].log_corruption is None]

    async def _check_voters(self, group: str) -> None:
        """Raises NotAvailable unless a tenant has the voters that it wants, as far as there are nodes."""
        members, voters = set(self.hosts(FIRST)), set(self.hosts(group))
        if any(replica.log_corruption is not None for replica in self._sim.cluster.replicas):
            return  # a node that cannot start may hold up a change, until its operator acts
        counts = {min(count or len(members), len(members)) for count in self.wanted[group]}
        info = [each for each in await self._sim.node(self._any_node()).groups() if each.name == group]
        if len(voters) not in counts or not voters <= members or not info or info[0].joining or info[0].leaving:
            raise NotAvailable(f"the group must have {counts} of the voters {members}, but it is {info}")

    async def _check(self, group: str) -> None:
        """Checks that each voter of a group serves the new rules, and that all voters have the same correct state."""
        name = f"r{next(self._requests)}"

        async def execute_everywhere() -> None:
            nonlocal name
            for node in self.hosts(group):
                request = f"{name} at node {node}"
                entry = await self._handle(node, group).execute(AnyNewLedger.enter_new(request, b""), key=request)
                self._note(group, request, b"", entry)
                if entry.release != self.deployments.last:
                    name = f"r{next(self._requests)}"
                    raise NotAvailable(f"node {node} has made {entry} after the last deployment")

        async def read_everywhere() -> dict[int, list[Entry]]:
            states = {}
            for node in self.hosts(group):
                states[node], timers = await self._handle(node, group).read(AnyLedger.state())
                self.answers[group].epoch = await self._handle(node, group).read(AnyLedger.epoch())
                if timers:
                    raise NotAvailable(f"node {node} still has the timers {timers}")
            return states

        if group != FIRST:
            await self.repeat(group, "the check of the voters", lambda: self._check_voters(group))
        await self.repeat(group, "a command of release 2", execute_everywhere)
        for _ in range(2 * self._sim.tables):  # the last release may have come after all other calls
            await self._raise(group, self._dice)
        states = await self.repeat(group, "the last read", read_everywhere)
        assert states
        (first, entries), *others = states.items()
        for node, other in others:
            if other != entries:
                ours, theirs = next(pair for pair in itertools.zip_longest(entries, other) if pair[0] != pair[1])
                raise Violation(f"group {group!r} has {ours} on node {first}, but {theirs} on node {node}")
        check(group, self.answers[group], entries)
        if self.subscribers and group in self.subscribers:
            await self.subscribers[group].check([entry.request for entry in entries])
        if self._sim.on_disk:
            await self.repeat(group, "the kept results and events", partial(self._check_kept, group, entries))
        self.answers[group].entries = list(entries)
        await self.repeat(group, "the check of the releases", partial(self.deployments.check, group))
        self.hits["timers"] += sum(not entry.request for entry in entries)

    async def _check_kept(self, group: str, entries: Sequence[Entry]) -> None:
        """Checks that each voter has all results of keys, and all events. No replay brings them back to a state on disk."""
        sent = self.answers[group].with_key
        keyed = [entry for entry in entries if entry.request in sent]
        for node in self.hosts(group):
            handle = self._handle(node, group)
            calls = [handle.execute(AnyLedger.enter(e.request, *sent[e.request]), key=e.request) for e in keyed]
            for entry, result in zip(keyed, await asyncio.gather(*calls, return_exceptions=True), strict=True):
                if isinstance(result, Refused | OutcomeUnknown) and not isinstance(result, KeyReused):
                    raise result
                if result != entry:
                    raise Violation(f"node {node} gives {result!r} for the key of {entry} in group {group!r}")
            self.hits["kept results checked"] += len(keyed)
            if self.subscribers and group in self.subscribers:
                await self.subscribers[group].check_kept(f"node {node}", handle, [entry.request for entry in entries])
