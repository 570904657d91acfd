"""The workload ``clients``: every call that writes, at nodes and at clients whose connections break.

Each request has a number, and each group lists the numbers that it has applied. The callers note how each call has ended. After
the last late request has arrived, ``check`` compares these notes with the lists. ``check_history`` compares them with the
calls that ``paxos inspect history`` finds in the write sets.

Half of the runs also have overload: bursts of slow calls with short timeouts, and slow timers.
Some of these have it in many groups at once.
A quarter of the runs have *crowds* of clients, whose writes a node holds for a group commit.

These promises must hold:

- No value is applied twice, and a key has at most one applied value. Each result comes from that execution.
- Each error tells the truth: after ``Refused`` the value is never applied, and after ``Applied`` it has been.
- Each answer of ``abandon`` is still true at the end.
- The values of ``execute_many`` keep their order. Each call, and each read, follows all calls that returned before it began.
- Each call ends soon after its time limit. After the faults, each client can write, and each timer works off its backlog.
"""

import asyncio
import itertools
import random
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, Final, cast
from unittest.mock import patch

import msgspec

from paxos import Table, Tuning
from paxos.errors import (
    Applied,
    Fenced,
    KeyReused,
    NotAvailable,
    OutcomeUnknown,
    PartialOutcome,
    PaxosError,
    Refused,
    VersionRefused,
)
from paxos.group.system.answers import MAX_RESULT_BYTES, AnswerCode
from paxos.group.system.records import WriteSet
from paxos.machine.statemachine import SnapshotReader, SnapshotWriter, StateMachine
from paxos.offline.write_set_history import CallReader, LoggedCall, RowChange
from paxos.remote.server._dispatch import GroupCommit
from paxos.testing.cluster import Violation
from paxos.testing.faults import Fault
from paxos.testing.loop import take_time
from paxos.testing.simlinks import Links
from paxos.typed.commands import command, query
from paxos.typed.replicated import Replicated
from simulation.callers import FIRST, MAX_VALUE_BYTES, PART_BYTES, Caller, Callers, CallersCluster
from simulation.member_changes import REQUEST_SECONDS

__all__ = ["ClientCalls", "ClientsCluster", "Notes", "Request", "check", "check_history", "eager_clients", "few_places"]

#: A call of a client must end within this many simulated seconds after its time limit.
ENDED_WITHIN_SECONDS: Final = 1.5
#: The time limits of calls, in seconds.
TIMEOUT_SECONDS: Final = 0.001, 0.02, 0.3, 1.0, 3.0, 3.0, 8.0
#: The mean time between two bursts, and the time limits of their calls.
BURST_EVERY_SECONDS: Final = 3.0
BURST_TIMEOUT_SECONDS: Final = 0.03, 0.1, 0.3, 1.0, 3.0
#: How long a crowd writes. A node holds no write in the first 50 ms.
CROWD_SECONDS: Final = 0.15
#: A value takes this long for each ``_SLOW`` in it.
SLOW_SECONDS: Final = 0.01
_SLOW: Final = b"~"
#: The beginning of a value: the number of the request, and a letter for the kind of its result.
_VALUE: Final = re.compile(rb"<(\d+)>")
_SHORT, _LONG, _DECLINED, _DOUBTFUL = b"s", b"l", b"d", b"v"


class Declined(Exception):
    """The declared exception of a command. Its argument is the result, but the entry is undone."""


class Shown(Exception):
    """The exception of a query. Its argument is what the query has found."""


def _kind_of(value: bytes) -> bytes:
    return value.partition(b">")[2][:1]


def _number_of(value: bytes) -> int:
    return int(value[1:].partition(b">")[0])


def _result(value: bytes, place: int) -> bytes:
    """The result of a request has its number and its place."""
    return b"%d %d " % (_number_of(value), place) + b" " * (MAX_RESULT_BYTES if _kind_of(value) == _LONG else 0)


class Journal(Replicated):
    """Lists the requests that it has applied."""

    entries: Table[int, int]
    pages: int = 0  # the backlog of the timer
    page_seconds: float = 0.0

    @command
    def set_backlog(self, pages: int, page_seconds: float) -> None:
        self.pages, self.page_seconds = pages, page_seconds

    def wake_at(self) -> float | None:
        return 0.0 if self.pages else None

    def wake(self) -> None:
        take_time(self.page_seconds)
        self.pages -= 1

    @query
    def backlog(self) -> int:
        return self.pages

    @command(raises=Declined)
    def enter(self, value: bytes) -> bytes:
        take_time(SLOW_SECONDS * value.count(_SLOW))
        result = _result(value, place := len(self.entries))
        self.entries[place] = _number_of(value)
        if _kind_of(value) == _DECLINED:
            raise Declined(result.decode())
        if _kind_of(value) == _DOUBTFUL and place % 2:  # so a later call with its key may succeed
            raise VersionRefused(f"<{_number_of(value)}>")
        return result

    @query
    def since(self, place: int) -> list[int]:
        return [len(self.entries), *self.entries.values(start=place)]

    @query
    def raise_since(self, place: int) -> list[int]:
        raise Shown(self.since(place))


class PlainJournal(StateMachine):
    """Like ``Journal``, for bytes."""

    def __init__(self) -> None:
        self.entries: list[int] = []

    def apply(self, instance: int, value: bytes) -> bytes:
        if not self.own_thread:  # the simulator gives such methods their own durations
            take_time(SLOW_SECONDS * value.count(_SLOW))
        self.entries.append(_number_of(value))
        return _result(value, len(self.entries) - 1)

    def read(self, query: bytes) -> list[int]:
        return [len(self.entries), *self.entries[int(query) :]]

    def snapshot(self, writer: SnapshotWriter) -> None:
        writer.write(msgspec.msgpack.encode(self.entries))

    def restore(self, reader: SnapshotReader) -> None:
        self.entries = msgspec.msgpack.decode(b"".join(iter(lambda: reader.read(1 << 16), b"")))


class ThreadJournal(PlainJournal):
    own_thread = True


class PickyJournal(PlainJournal):
    """Refuses some values at random. So a node may refuse a part of a batch that another node has proposed."""

    def validate(self, value: bytes) -> None:
        if _kind_of(value) == _DOUBTFUL and random.random() < 0.5:
            raise ValueError("this node does not like the value")


KINDS: Final = {"typed": Journal, "own_thread": ThreadJournal, "bytes": PlainJournal, "validate": PickyJournal}


@dataclass(slots=True, eq=False)
class Request:
    """A value, and how its calls have ended. Only a request with a key has several calls."""

    number: int
    value: bytes
    how: str
    """The method and the caller of the first call."""
    key: str | None = None
    least: int = 0
    """The length of the journal that a caller had seen before the first call."""
    after: Request | None = None
    """The value before this one in a call with many values."""
    outcomes: list[object] = field(default_factory=list)
    """For each call: a result, or an exception. A cancelled call has CancelledError."""

    def __str__(self) -> str:
        return f"request {self.number} ({self.how}; outcomes {[f'{each!r:.200}' for each in self.outcomes]})"


@dataclass(slots=True)
class Notes:
    """The requests of the callers of one group, and the answers to them."""

    requests: list[Request] = field(default_factory=list)
    abandoned: list[tuple[str, bool]] = field(default_factory=list)
    """The answers of ``abandon``: the key, and whether its value was applied."""
    length: int = 0
    """The largest length of the journal that any answer has shown."""


def _place_in(outcome: object, request: Request) -> int | None:
    """Returns the place that a result names. None: the outcome is an error."""
    result = outcome.args[0].encode() if isinstance(outcome, Declined) else outcome
    if isinstance(result, Refused | Applied | OutcomeUnknown | asyncio.CancelledError):
        return None
    if not isinstance(result, bytes):
        raise Violation(f"the type of an outcome does not tell whether the value was applied: {request}")
    number, place = map(int, result.split())
    if number != request.number:
        raise Violation(f"a call has got the result of request {number}: {request}")
    return place


def _check_request(request: Request, places: dict[int, int]) -> None:
    place = places.get(request.number)
    for outcome in request.outcomes:
        if _place_in(outcome, request) not in (None, place):
            raise Violation(f"a result is not that of the execution, which has the place {place}: {request}")
        if isinstance(outcome, Applied) and place is None:
            raise Violation(f"an error says that the value was applied, but it was not: {request}")
        if isinstance(outcome, Applied) and _kind_of(request.value) != _LONG:
            raise Violation(f"the group has lost a short result: {request}")
        if isinstance(outcome, Applied) and request.key is None:
            raise Violation(f"the group has lost the result of a call without a key: {request}")
    if place is None:
        return
    refusals = [each for each in request.outcomes if isinstance(each, Refused)]
    if len(refusals) == len(request.outcomes) or any(isinstance(each, Fenced | KeyReused) for each in refusals):
        raise Violation(f"an error says that the value is never applied, but it was: {request}")
    if place < request.least:
        raise Violation(f"a value has the place {place}, but began after {request.least} entries: {request}")
    # After an unknown outcome, a value may still arrive late.
    before = request.after
    while before is not None and _place_in(before.outcomes[0], before) is None:
        before = before.after
    if before is not None and places[before.number] > place:
        raise Violation(f"the values of one call were applied in another order: {before} and {request}")


def _check_keys(notes: Notes, places: dict[int, int]) -> None:
    applied: dict[str, Request] = {}
    for request in notes.requests:
        if request.key is None or request.number not in places:
            continue
        if (other := applied.setdefault(request.key, request)) is not request:
            raise Violation(f"two values with one key were applied: {other} and {request}")
    traceless = {request.key for request in notes.requests if _kind_of(request.value) == _DECLINED}
    for key, said in notes.abandoned:
        found = applied.get(key)
        if said != (found is not None) and not (said and key in traceless):
            raise Violation(f"abandon({key!r}) has answered applied={said}, but the group has applied {found}")


def check(notes: Notes, entries: Sequence[int]) -> None:
    """Checks that the final entries of a group explain all answers. Raises Violation."""
    requests = {request.number: request for request in notes.requests}
    places: dict[int, int] = {}
    for place, number in enumerate(entries):
        if number not in requests:
            raise Violation(f"request {number} was applied in the wrong group")
        if places.setdefault(number, place) != place:
            raise Violation(f"a value was applied twice, at {places[number]} and {place}: {requests[number]}")
        if _kind_of(requests[number].value) == _DECLINED:
            raise Violation(f"a call that has raised was not undone: {requests[number]}")
    for request in notes.requests:
        for outcome in request.outcomes:  # only its exception shows where a declined call has run
            if isinstance(outcome, Declined) and (shown := _place_in(outcome, request)) is not None:
                if shown > len(entries):
                    raise Violation(f"an exception shows {shown} entries, but the group has {len(entries)}: {request}")
                places.setdefault(request.number, shown)
        _check_request(request, places)
    _check_keys(notes, places)


def check_history(notes: Notes, entries: Sequence[int], calls: Iterable[LoggedCall]) -> None:
    """Checks that the history of a typed group has each entry with its own result, and each answer. Raises Violation."""
    values = {request.number: request.value for request in notes.requests}
    errors, place = set(), 0
    for call in calls:
        if call.error is not None and not call.changes:
            errors.add(call.error)
        elif call.command == "enter" and place < len(entries):  # a late call may follow the last read
            change = RowChange("put", "entries", place, entries[place])
            if call != LoggedCall(0, "enter", _result(values[entries[place]], place), None, [change]):
                raise Violation(f"the history shows request {entries[place]} as {call!r:.400}")
            place += 1
    if place < len(entries):
        raise Violation(f"the history lacks request {entries[place]}")
    # `check` has compared the callers' results with the entries, so only their errors are left.
    for request in notes.requests:
        for outcome in request.outcomes:
            if isinstance(outcome, Declined) and f"raised Declined: {outcome}" not in errors:
                raise Violation(f"the history lacks the exception of {request}")
            if isinstance(outcome, VersionRefused) and not any(each in str(outcome) for each in errors):
                raise Violation(f"the history lacks the refusal of {request}")


def few_places(few: bool) -> AbstractContextManager[object]:
    """Gives all groups tiny tables of callers, so that one attempt of a batch is refused and another one is applied."""
    return patch.multiple("paxos.group.system.caller_table", MOST_CALLERS=5, MOST_BATCHES=6) if few else nullcontext()


def eager_clients(eager: bool) -> AbstractContextManager[object]:
    """Lets all clients go to the leader at once, and soon again. Most would otherwise end before they do."""
    if not eager:
        return nullcontext()
    return patch.multiple("paxos.remote.client.router", BUSY_REQUESTS=1, _AVOID_LEADER_SECONDS=0.2)


def has_eager_clients(seed: int) -> bool:
    return seed % 3 == 2


def has_overload(seed: int) -> bool:
    return seed % 2 == 0


def has_crowds(seed: int) -> bool:
    return random.Random(f"crowds {seed}").random() < 0.25


def has_busy_tenants(seed: int) -> bool:
    """Whether a run has many groups, which get their bursts together."""
    return has_overload(seed) and random.Random(f"busy tenants {seed}").random() < 0.3


class ClientsCluster(CallersCluster):
    """The cluster of this workload. The ``first`` nodes bootstrap it."""

    def __init__(
        self,
        seed: int,
        nodes: int,
        first: int,
        seconds: float,
        schedule: Sequence[Fault],
        links: Links | None,
        archive: str | None = None,
    ) -> None:
        dice = random.Random(f"clients options {seed}")
        max_wait = random.Random(f"max_wait {seed}").choice([0, 0.1, 1]) if has_overload(seed) else 0
        super().__init__(
            KINDS,
            dice.choice(["typed", "typed", "typed", "bytes", "validate", "own_thread"]),
            first,
            nodes=nodes,
            seed=seed,
            seconds=seconds,
            schedule=schedule,
            links=links,
            archive=archive,
            max_wait=max_wait,
            tuning=Tuning(
                batch_bytes=dice.choice([1 << 10, 1 << 14]),
                log_hold=dice.choice([0, 1000]),
                checkpoint_instances=dice.choice([0, 0, 40]),
            ),
        )


class ClientCalls:
    """Runs the workload with ``groups`` named groups, and about ``rate`` operations per second.

    ``changing`` says whether the members change during the run. ``hits`` counts what happened.
    """

    def __init__(self, sim: CallersCluster, *, groups: int, rate: float, changing: bool) -> None:
        self._sim = sim
        self._dice = dice = sim.random
        self._groups = groups
        self._rate = rate
        breaks = dice.choice([0.06, 0.1, 0.16])
        if has_eager_clients(sim.seed):
            breaks /= 10  # so that a connection to the leader lasts for some calls
        # If keys have a short life, calls expire early. A second call with a key may then rightly be applied again.
        self._lifetime = dice.choice([None, None, None, 1, 2])
        self._kinds = {FIRST: sim.first_kind}
        self._notes: defaultdict[str, Notes] = defaultdict(Notes)
        self._numbers = itertools.count()
        self._callers = Callers(sim, clients=dice.choice([2, 3, 4]), breaks=breaks, changing=changing)
        self.hits = self._callers.hits
        # The requests with keys that have no outcome yet, and their groups. A process keeps them on its disk.
        self._unsettled: defaultdict[Caller, dict[Request, str]] = defaultdict(dict)
        self._keyless: dict[bytes, bool] = {}  # for each value of a client's batch: whether it has reached a node
        sim.connections.watch_requests(self._count_repetitions)
        self._histories: defaultdict[int, CallReader] = defaultdict(CallReader)  # by the id of the group
        self._watch_write_sets()

    def _watch_write_sets(self) -> None:
        """Collects the valid write sets during the run, because the logs drop them at each checkpoint."""
        cluster = self._sim.cluster
        compare = cluster.compare_write_set
        assert not cluster.write_sets

        def collect(
            node: int, group: int, instance: int, write_set: WriteSet, checksums: Mapping[int, int] | None
        ) -> None:
            if checksums is not None and (group, instance, write_set.id) not in cluster.write_sets:
                self._histories[group].add(write_set)
                for request in write_set.requests:
                    if not_run := request.outcomes.count(AnswerCode.NOT_RUN):
                        self.hits["batches split" if not_run < len(request.outcomes) else "batches not begun"] += 1
            compare(node, group, instance, write_set, checksums)

        cluster.compare_write_set = collect  # type: ignore[method-assign]

    async def run(self) -> None:
        """Runs the workload until the faults end, and checks all groups. Raises Violation."""
        sim, callers = self._sim, self._callers
        with patch("paxos.remote.server.server.GroupCommit", self._counting_group_commit):
            await asyncio.gather(
                callers.end_faults(), callers.upset_leaders(), self._make_groups(), *map(self._make_calls, callers.all),
                *(callers.live(client, self._take_up_keys, 2) for client in callers.clients), self._overload(),
                *([self._crowds()] if has_crowds(sim.seed) else []),
            )  # fmt: skip
        await callers.finish()
        await asyncio.sleep(
            max(sim.connections.quiet_at - sim.loop.time(), REQUEST_SECONDS + 1 if callers.changing else 0)
        )
        for group in self._kinds:
            await self._check(callers.clients, group)

    async def _make_groups(self) -> None:
        for number in range(self._groups + 1):
            name = f"g{number}" if number else FIRST
            try:
                if number:
                    kind = self._dice.choice(list(KINDS))
                    await self._callers.make_group(name, kind)
                    self._kinds[name] = kind
                if self._lifetime is not None:
                    await self._callers.handle(self._callers.at_nodes, name).admin.set_key_lifetime(
                        self._lifetime, timeout=1
                    )
            except Refused, OutcomeUnknown:
                self.hits["groups not prepared"] += 1

    # -- the processes of the callers

    def _take_up_keys(self, caller: Caller) -> None:
        for request, group in list(self._unsettled[caller].items()):
            self._callers.start(caller, self._settle(caller, group, request))

    async def _make_calls(self, caller: Caller) -> None:
        """Begins operations at random times, and waits for none of them."""
        sim, dice = self._sim, self._dice
        operations = {
            self._execute: 6, self._execute_many: 2, self._propose: 1, self._propose_many: 1, self._with_key: 3,
            self._share_key: 2, self._give_up: 2, self._read: 2, self._read_own_write: 4 * has_eager_clients(sim.seed),
        }  # fmt: skip
        while sim.now + (pause := dice.expovariate(self._rate / len(self._callers.all))) < sim.seconds:
            await asyncio.sleep(pause)
            if not caller.up:
                continue
            group, timeout = dice.choice(list(self._kinds)), dice.choice(TIMEOUT_SECONDS)
            (operation,) = dice.choices(list(operations), list(operations.values()))
            # Calls that begin together share a batch.
            for _ in range(dice.choice([1, 1, 3, 6]) if operation in (self._execute, self._with_key) else 1):
                task = self._callers.start(caller, operation(caller, group, timeout))
                if dice.random() < 0.1:
                    sim.loop.call_later(dice.choice([0, 0.0003, 0.002, 0.1]), task.cancel)

    # -- overload

    async def _overload(self) -> None:
        """From time to time, gives a group more work than it can do within the time limits of the calls."""
        sim, dice = self._sim, self._dice
        mean = min(BURST_EVERY_SECONDS, sim.seconds / 2)
        while has_overload(sim.seed) and sim.now + (pause := dice.uniform(0, 2 * mean)) < sim.seconds:
            await asyncio.sleep(pause)
            group = dice.choice(list(self._kinds))
            if self._is_typed(group) and dice.random() < 0.4:
                self._callers.start(self._callers.at_nodes, self._start_slow_timer(group))
            if has_busy_tenants(sim.seed):
                self.hits["bursts in all groups"] += 1
                for tenant in list(self._kinds):
                    if (caller := dice.choice(self._callers.all)).up:
                        self._burst(caller, tenant)
            for caller in dice.choices(self._callers.all, k=3):
                if caller.up:
                    self._burst(caller, group)
                await asyncio.sleep(dice.choice([0, 0.01, 0.1]))

    def _burst(self, caller: Caller, group: str) -> None:
        """Begins slow calls at once, so that they share a batch. Most batches take longer than one write set may."""
        dice = self._dice
        how = dice.choice(["execute", "execute with a key", "execute_many", "propose", "propose_many"])
        self.hits[f"bursts of {how} at {'clients' if caller.is_client else 'nodes'}"] += 1
        timeouts, slowest = dice.choices(BURST_TIMEOUT_SECONDS, k=2), dice.choice([2, 4, 7])
        paddings = [_SLOW * dice.randint(0, slowest) for _ in range(dice.choice([4, 8, 14]))]
        if how.endswith("_many"):
            self._callers.start(caller, self._write_many(caller, group, how, paddings, timeouts[0]))
            return
        operation = {"execute": self._execute, "execute with a key": self._with_key, "propose": self._propose}[how]
        for padding in paddings:
            task = self._callers.start(caller, operation(caller, group, dice.choice(timeouts), padding))
            if dice.random() < 0.05:
                self._sim.loop.call_later(dice.uniform(0, 0.2), task.cancel)

    async def _start_slow_timer(self, group: str) -> None:
        backlog = Journal.set_backlog(*self._dice.choice([(10, 0.01), (5, 0.08), (1, 1.2)]))
        with suppress(Refused, OutcomeUnknown):
            await self._callers.handle(self._callers.at_nodes, group).propose(backlog, timeout=3)
            self.hits["slow timers"] += 1

    # -- group commit

    def _counting_group_commit(self, loop: asyncio.AbstractEventLoop) -> GroupCommit:
        """A node sets a timer whenever it begins to hold writes."""

        def call_later(seconds: float, time_out: Callable[[], None]) -> asyncio.TimerHandle:
            def run_out() -> None:
                self.hits["holds run out"] += 1
                time_out()

            self.hits["holds of writes"] += 1
            return loop.call_later(seconds, run_out)

        return GroupCommit(cast("asyncio.AbstractEventLoop", SimpleNamespace(time=loop.time, call_later=call_later)))

    async def _crowds(self) -> None:
        """From time to time, several new clients of one node make one write after the other."""
        sim, dice = self._sim, self._dice
        ids = [replica.id for replica in sim.cluster.replicas]
        while sim.now + (pause := dice.uniform(0, min(BURST_EVERY_SECONDS, sim.seconds / 2))) < sim.seconds:
            await asyncio.sleep(pause)
            nodes, groups = dice.sample(ids, len(ids)), dice.choices(list(self._kinds), k=2)
            await asyncio.gather(*(self._join_crowd(nodes, groups) for _ in range(dice.choice([5, 8]))))

    async def _join_crowd(self, nodes: Sequence[int], groups: Sequence[str]) -> None:
        """Cancels a few writes, and closes the client while its last one may be held."""
        sim, dice = self._sim, self._dice
        client = await self._callers.repeat("connect()", lambda: sim.connect(*nodes, breaks=0.002))
        caller = Caller("a client of a crowd", True, client, nodes, {FIRST: client})
        group, end = dice.choice(groups), sim.now + CROWD_SECONDS
        while sim.now < end:
            write = self._callers.start(caller, self._execute(caller, group, 8.0, b""))
            if dice.random() < 0.03:
                sim.loop.call_later(dice.uniform(0, 0.002), write.cancel)
            await asyncio.wait([write], timeout=end - sim.now if dice.random() < 0.3 else None)
            await asyncio.sleep(0.0001)  # a refusal takes no time
        await client.close()
        if caller.tasks:
            await asyncio.wait(caller.tasks)

    # -- one call

    def _is_typed(self, group: str) -> bool:
        return issubclass(KINDS[self._kinds[group]], Replicated)

    async def _call(
        self, caller: Caller, group: str, method: str, argument: object, timeout: float, **more: Any
    ) -> Any:
        """Makes a call. Checks that a client keeps its time limit. A paused node cannot do so."""
        call = getattr(self._callers.handle(caller, group), method)
        until = self._sim.now + timeout + ENDED_WITHIN_SECONDS
        self.hits[
            f"{method}{' with a key' if more.get('key') else ''} at {'clients' if caller.client else 'nodes'}"
        ] += 1
        try:
            return await call(argument, timeout=timeout, **more)
        finally:
            if caller.is_client and self._sim.now > until:
                late = self._sim.now - until + ENDED_WITHIN_SECONDS
                raise Violation(f"{method}() of {caller.name} has ended {late:.1f} s after its timeout={timeout}")

    def _new_request(
        self, caller: Caller, group: str, method: str, key: str | None = None, padding: bytes | None = None
    ) -> Request:
        """The larger values travel in parts, and the largest ones are refused."""
        dice, number, notes = self._dice, next(self._numbers), self._notes[group]
        (kind,) = dice.choices([_SHORT, _LONG, _DECLINED, _DOUBTFUL], [15, 1, self._is_typed(group), 3])
        (size,) = dice.choices([0, 20, 700, MAX_VALUE_BYTES], [150, 100, 49, 1])
        value = b"<%d>%b%b" % (number, kind, b"." * size if padding is None else padding)
        request = Request(number, value, f"{method} at {caller.name}", key, notes.length)
        notes.requests.append(request)
        if method.startswith("execute") and key is None and caller.client is not None:
            self._keyless[b"%d" % number] = False
        return request

    async def _write(self, caller: Caller, group: str, method: str, requests: list[Request], timeout: float) -> None:
        """Makes one call for these requests, and notes their outcomes."""
        typed, many = self._is_typed(group), method.endswith("_many")
        values = [Journal.enter(request.value) if typed else request.value for request in requests]
        key = {} if requests[0].key is None else {"key": requests[0].key}
        outcomes: Sequence[object]
        try:
            result = await self._call(caller, group, method, values if many else values[0], timeout, **key)
            outcomes = result if many else [result]
        except PartialOutcome as error:
            outcomes = error.outcomes
        except (PaxosError, Declined, asyncio.CancelledError) as error:
            outcomes = [error] * len(requests)
        notes = self._notes[group]
        for request, outcome in zip(requests, outcomes, strict=True):
            request.outcomes.append(outcome)
            place = _place_in(outcome, request)
            self.hits["answered" if place is not None else f"ended with {type(outcome).__name__}"] += 1
            if isinstance(outcome, PaxosError) and "no capacity for more clients" in str(outcome):
                self.hits[f"full tables ended with {type(outcome).__name__}"] += 1
            if place is not None:
                notes.length = max(notes.length, place if isinstance(outcome, Declined) else place + 1)
        if isinstance(outcomes[0], asyncio.CancelledError):
            raise outcomes[0]

    def _count_repetitions(self, data: bytes) -> None:
        numbers = [number for number in _VALUE.findall(data) if number in self._keyless]
        self.hits["batches repeated"] += any(map(self._keyless.__getitem__, numbers))
        self._keyless.update(dict.fromkeys(numbers, True))

    # -- the operations

    async def _execute(self, caller: Caller, group: str, timeout: float, padding: bytes | None = None) -> None:
        request = self._new_request(caller, group, "execute", padding=padding)
        await self._write(caller, group, "execute", [request], timeout)

    async def _propose(self, caller: Caller, group: str, timeout: float, padding: bytes | None = None) -> None:
        request = self._new_request(caller, group, "propose", padding=padding)
        await self._write(caller, group, "propose", [request], timeout)

    async def _execute_many(self, caller: Caller, group: str, timeout: float) -> None:
        await self._write_many(caller, group, "execute_many", [None] * self._dice.choice([1, 3, 8]), timeout)

    async def _propose_many(self, caller: Caller, group: str, timeout: float) -> None:
        await self._write_many(caller, group, "propose_many", [None] * self._dice.choice([1, 3, 8]), timeout)

    async def _write_many(
        self, caller: Caller, group: str, method: str, paddings: Sequence[bytes | None], timeout: float
    ) -> None:
        requests = [self._new_request(caller, group, method, padding=padding) for padding in paddings]
        # Proposals have a certain order only within one instance.
        if method == "execute_many" or sum(len(request.value) + 8 for request in requests) < PART_BYTES:
            for before, request in itertools.pairwise(requests):
                request.after = before
        await self._write(caller, group, method, requests, timeout)

    def _new_key(self, caller: Caller, group: str, padding: bytes | None = None) -> Request:
        return self._new_request(caller, group, "execute with a key", f"k{next(self._numbers)}", padding)

    async def _with_key(self, caller: Caller, group: str, timeout: float, padding: bytes | None = None) -> None:
        """Makes a call with a key. If the outcome is unknown, this process or its successor settles the key."""
        request = self._new_key(caller, group, padding)
        if self._lifetime is None:
            self._unsettled[caller][request] = group
        await self._write(caller, group, "execute", [request], timeout)
        if not isinstance(request.outcomes[-1], OutcomeUnknown):
            self._unsettled[caller].pop(request, None)
        elif self._lifetime is None:
            await self._settle(caller, group, request)

    async def _settle(self, caller: Caller, group: str, request: Request) -> None:
        self.hits["keys taken up again"] += 1
        if self._dice.random() < 0.7:
            await self._write(caller, group, "execute", [request], 3.0)
        else:
            await self._abandon(caller, group, request, 3.0)
        self._unsettled[caller].pop(request, None)

    async def _beside(self, caller: Caller, group: str, timeout: float) -> tuple[Caller, Request] | None:
        """Begins a call with a key. Soon returns any caller and the request. None: keys must not be used twice."""
        request = self._new_key(caller, group)
        self._callers.start(caller, self._write(caller, group, "execute", [request], timeout))
        if self._lifetime is not None:
            return None
        await asyncio.sleep(self._dice.choice([0, 0, 0.001, 0.05, 0.5]))
        return self._dice.choice(self._callers.all), request

    async def _share_key(self, caller: Caller, group: str, timeout: float) -> None:
        """Two callers use one key, mostly for the same value."""
        if (found := await self._beside(caller, group, timeout)) is not None:
            other, request = found
            if self._dice.random() < 0.25:
                request = self._new_request(other, group, "execute with a used key", request.key)
            await self._write(other, group, "execute", [request], self._dice.choice(TIMEOUT_SECONDS))

    async def _give_up(self, caller: Caller, group: str, timeout: float) -> None:
        """Abandons a key while its call may be in flight. Then tries the call again."""
        if (found := await self._beside(caller, group, timeout)) is not None:
            other, request = found
            await self._abandon(other, group, request, self._dice.choice(TIMEOUT_SECONDS))
            await self._write(caller, group, "execute", [request], 1.0)

    async def _abandon(self, caller: Caller, group: str, request: Request, timeout: float) -> None:
        assert request.key is not None
        try:
            outcome = await self._call(caller, group, "abandon", request.key, timeout)
        except Refused, OutcomeUnknown:
            return
        self.hits["keys abandoned too late" if outcome.applied else "keys abandoned"] += 1
        self._notes[group].abandoned.append((request.key, outcome.applied))

    async def _entries(self, caller: Caller, group: str, place: int, timeout: float) -> list[int]:
        """Reads the entries from a place on. Checks that the read shows all that any caller has seen, also by an exception."""
        notes = self._notes[group]
        known = notes.length
        since = Journal.raise_since if known % 2 else Journal.since
        query = since(place) if self._is_typed(group) else b"%d" % place
        try:
            length, *entries = await self._call(caller, group, "read", query, timeout)
        except Shown as error:
            length, *entries = error.args[0]
            self.hits["reads that have raised"] += 1
        if length < known:
            raise Violation(f"a read of {caller.name} shows {length} entries of group {group!r}, after {known} before")
        notes.length = max(notes.length, length)
        return list(entries)

    async def _read(self, caller: Caller, group: str, timeout: float) -> None:
        try:
            await self._entries(caller, group, 1 << 30, timeout)
        except Refused:
            self.hits["reads refused"] += 1

    async def _read_own_write(self, caller: Caller, group: str, timeout: float) -> None:
        """A stale read shows the client's earlier write, unless the client has changed its own node meanwhile (rule 94)."""
        if caller.client is None:
            return
        link, request = caller.client._link, self._new_request(caller, group, "execute")
        own = link.router.home.own
        await self._write(caller, group, "execute", [request], timeout)
        if (place := _place_in(request.outcomes[-1], request)) is None:
            return
        query = Journal.since(1 << 30) if self._is_typed(group) else b"%d" % (1 << 30)
        with suppress(Refused):
            (length,) = await self._call(caller, group, "read", query, timeout, consistency="stale")
            if own is not None and link.router.home.own is own and not (link.router.route(group).place or link.closed):
                self.hits["stale reads after a write"] += 1
                if length < place + (not isinstance(request.outcomes[-1], Declined)):
                    raise Violation(
                        f"a stale read of {caller.name} misses its write at place {place} of group {group!r}"
                    )

    # -- after the last fault

    async def _check(self, clients: Sequence[Caller], group: str) -> None:
        """Checks that each client can still write, and that the entries of the group are right."""

        async def write(caller: Caller) -> None:
            request = self._new_request(caller, group, "execute")
            await self._write(caller, group, "execute", [request], 5.0)
            if isinstance(error := request.outcomes[0], Refused | OutcomeUnknown):
                raise error

        async def check_timer() -> None:
            if pages := await self._call(self._callers.at_nodes, group, "read", Journal.backlog(), 5.0):
                raise NotAvailable(f"{pages} pages are left")

        if self._is_typed(group):
            await self._callers.repeat(f"the timer of group {group!r}", check_timer)
        # A corrupt node may be the only node of a client.
        corrupt = any(replica.log_corruption for replica in self._sim.cluster.replicas)
        for caller in [self._callers.at_nodes] if corrupt else clients:
            await self._callers.repeat(f"execute() of {caller.name} in group {group!r}", lambda: write(caller))  # noqa: B023
        entries = await self._callers.repeat(
            "the last read", lambda: self._entries(self._callers.at_nodes, group, 0, 5.0)
        )
        try:
            check(self._notes[group], entries)
            if self._is_typed(group):
                ids = {FIRST: 0} | {row.name: id_ for id_, row in self._sim.cluster.rows().items()}
                check_history(self._notes[group], entries, self._histories[ids[group]].calls())
                self.hits["histories checked"] += 1
        except Violation as error:
            raise Violation(f"in group {group!r} of the kind {self._kinds[group]}, {error}") from error
