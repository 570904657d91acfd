"""The workload ``sql``: writers and readers of :class:`paxos.sql.Database`, at nodes and at clients whose connections break.

They use the commands of the database, and read the stores of the nodes, as :mod:`paxos.sql.session` and its connections do. They
run no SQL, and have no threads. Some writers die, some are too slow, and some ignore the write lock.

These promises must hold:

- A commit is applied only to the state that its writer has read. A refused commit is never applied.
- Each reader finds exactly the pages of the commits so far, with all that any caller has seen. All nodes end with equal pages.
- No writer overtakes another in the queue. After the faults, dead writers do not keep a new one from the write lock.
"""

import asyncio
import io
import itertools
import os
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, override

from paxos import SnapshotWriter, Tuning
from paxos.api.group import Group
from paxos.errors import CorruptState, NotAvailable, OutcomeUnknown, Refused
from paxos.sql.database import Database
from paxos.sql.page_store import PageReader
from paxos.sql.protocol import (
    MOST_PAGES,
    PAGE_BYTES,
    ZEROS,
    Change,
    Leave,
    Locate,
    Renew,
    Take,
    Verify,
    Write,
    WriteLock,
    WriteOutcome,
    following,
    pack,
    read_located,
    read_lock,
    read_written,
)
from paxos.testing.cluster import Violation
from paxos.testing.faults import Fault
from paxos.testing.simlinks import Links
from simulation.callers import Caller, Callers, CallersCluster
from simulation.member_changes import REQUEST_SECONDS
from simulation.scene import PASSING
from simulation.state_faults import StateFaults
from simulation.store_disk import SimFile, StoreDisk

__all__ = ["History", "SqlCluster", "SqlWriters", "State"]

KIND: Final = "sql"
#: The seconds for which silent writers keep their places.
LEASE_SECONDS: Final = 0.1, 0.3, 1.0
#: After the faults, dead writers may delay a new one by this many seconds: a holder that is asked only then, and some slack.
DELAYED_FOR: Final = max(LEASE_SECONDS) + 1


class State(NamedTuple):
    """A state of a database that a writer has read, or has tried to bring about."""

    position: int
    pages: tuple[bytes, ...]
    read: bytes | None = None
    """The base of the state that its writer has read."""


class History:
    """The checker of one database. All methods may raise Violation."""

    def __init__(self, name: str) -> None:
        self._name = name
        #: The highest position that anybody has seen.
        self.known = 0
        self._states: dict[bytes, State] = {}  # by their bases
        self._bases: dict[int, bytes] = {}  # of the states that are known to be committed, by their positions
        self._refused: set[bytes] = set()
        self._write_locks: dict[int, WriteLock] = {}  # by their serials

    def _violation(self, text: str) -> Violation:
        return Violation(f"the database in group {self._name!r} {text}")

    def tried(self, base: bytes, state: State) -> None:
        """Notes a commit before it is sent."""
        self._states[base] = state

    def refused(self, base: bytes) -> None:
        """Notes that a commit was reported as not committed."""
        self._refused.add(base)

    def saw(self, position: int, base: bytes, pages: Sequence[bytes] | None = None) -> None:
        """Checks that a state follows from the one that its writer has read, and that no other state has its position."""
        self.known = max(self.known, position)
        state = self._states.get(base, State(0, ()))
        if state.position != position:
            raise self._violation(
                f"has a commit at position {position}, but its writer has read position {state.position - 1}"
            )
        if pages is not None and tuple(pages) != state.pages:
            wrong = [
                number for number, pair in enumerate(itertools.zip_longest(pages, state.pages)) if pair[0] != pair[1]
            ]
            raise self._violation(f"has wrong pages at position {position}: {wrong}")
        while state.read is not None and state.position not in self._bases:
            self._bases[state.position] = base
            state = self._states.get(base := state.read, State(0, ()))
        if state.position and self._bases[state.position] != base:
            raise self._violation(f"has two states at position {state.position}")

    def heard(self, write_lock: WriteLock) -> WriteLock:
        """Checks a result or an event, and returns it."""
        self.saw(write_lock.position, write_lock.base)
        # The first instance names the state after its epoch, and does not count as a change.
        if write_lock.serial and self._write_locks.setdefault(write_lock.serial, write_lock) != write_lock:
            raise self._violation(
                f"has two turns with one serial: {write_lock} and {self._write_locks[write_lock.serial]}"
            )
        return write_lock

    def check(self) -> None:
        """Checks that no refused commit was applied, and that no writer has passed another one. Each owner asks only once."""
        for position, base in self._bases.items():
            if base in self._refused:
                raise self._violation(f"has a commit at position {position} that was reported as not committed")
        line: list[int] = []
        gone: set[int] = set()
        for _, write_lock in sorted(self._write_locks.items()):
            before, line = line, [write_lock.holder, *write_lock.queue] if write_lock.holder else []
            stayed = [owner for owner in before if owner in line]
            if line[: len(stayed)] != stayed or not gone.isdisjoint(line):
                raise self._violation(f"has given its turns out of order: the line was {before}, and then {line}")
            gone.update(set(before).difference(line))


class SimDatabase(Database):
    """The real database on the simulated disk."""

    def __init__(self, sim: SqlCluster) -> None:
        super().__init__()
        self._sim, self._opener = sim, partial(SimFile, sim.disk)

    @override
    def commit_instance(self, instance: int, mark: bytes, oldest: int) -> None:
        super().commit_instance(instance, mark, oldest)
        if self._sim.disk.dice.random() < self._sim.syncs:
            self._store.sync_soon()

    @override
    def snapshot(self, writer: SnapshotWriter) -> Callable[[], None]:
        """Checks the pages of each checkpoint. A backup is a copy of one."""
        copy: Any = io.BytesIO()
        write, start = super().snapshot(copy), 4 + len(self._state.encoded())
        pages = self._sim.pages.get(self._state.base, ())

        def check_pages() -> None:
            write()
            if not copy.getvalue().startswith(b"".join(pages), start):
                raise Violation("a checkpoint of a database has wrong pages")
            self._sim.disk.hits["checkpoints checked"] += bool(pages)
            writer.write(copy.getvalue())

        return check_pages


class SqlCluster(CallersCluster):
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
        dice = random.Random(f"sql options {seed}")
        self.disk = StoreDisk(self, seed)
        #: The share of the instances that begin a sync. By itself, a store syncs only after thousands of pages.
        self.syncs = dice.choice([0, 0.1, 0.5])
        #: The pages that the writers have meant, by the base.
        self.pages: dict[bytes, tuple[bytes, ...]] = {}
        super().__init__(
            {KIND: lambda: SimDatabase(self)},
            KIND,
            first,
            nodes=nodes,
            seed=seed,
            seconds=seconds,
            schedule=schedule,
            links=links,
            archive=archive,
            tuning=Tuning(
                batch_bytes=dice.choice([1 << 10, 1 << 14]),
                log_hold=dice.choice([0, 0, 1000]),
                checkpoint_instances=dice.choice([0, 15, 40]),
                scrub_rate=dice.choice([0, 4 << 20]),
            ),
        )
        for replica in self.cluster.replicas:
            replica.folder.after_power_loss = self.disk.after_power_loss if dice.random() < 0.7 else None


class SqlWriters:
    """Runs the workload with ``groups`` named groups. About ``rate`` / 3 writers begin in each second.

    ``changing`` says whether the members change during the run. ``hits`` counts what happened.
    """

    def __init__(self, sim: CallersCluster, *, groups: int, rate: float, changing: bool) -> None:
        assert isinstance(sim, SqlCluster)
        self._sim = sim
        self._dice = dice = sim.random
        self._groups = groups
        self._rate = rate / 3
        self._callers = Callers(sim, clients=dice.choice([1, 2]), breaks=dice.choice([0, 0.02]), changing=changing)
        self.hits = sim.disk.hits = self._callers.hits
        self._histories = {group: History(group) for group in self._callers.groups}
        self._numbers = itertools.count(1)  # of owners and of transactions
        self._huge = dice.random() < 0.1  # whether a transaction may have more pages than one instance can merge

    async def run(self) -> None:
        """Runs the workload until the faults end, and checks all databases. Raises Violation."""
        sim, callers = self._sim, self._callers
        state_faults = StateFaults(sim, self.hits, sim.disk.corrupt, sim.disk.fill)
        await asyncio.gather(
            callers.end_faults(), self._make_groups(), self._operate(), state_faults.run(),
            *(callers.live(client, lambda caller: None, 3) for client in callers.clients),
        )  # fmt: skip
        await callers.finish()
        await asyncio.sleep(max(sim.connections.quiet_at - sim.loop.time(), REQUEST_SECONDS * callers.changing))
        await asyncio.gather(*map(self._check, callers.groups))
        state_faults.check()
        if not callers.changing:
            await sim.settle()

    async def _make_groups(self) -> None:
        for name in [f"g{number}" for number in range(self._groups)]:
            self._histories[name] = History(name)
            with suppress(Refused, OutcomeUnknown):
                await self._callers.make_group(name, KIND)

    async def _operate(self) -> None:
        """Begins writers and readers at random times, and waits for none of them."""
        sim, dice, callers = self._sim, self._dice, self._callers

        operations: list[Callable[[Group, History], Awaitable[object]]]
        operations = [self._in_turn, self._out_of_turn, self._read, self._listen]

        async def operate(caller: Caller, group: str) -> None:
            (operation,) = dice.choices(operations, [6, 2, 3, 1])
            try:
                await operation(callers.handle(caller, group), self._histories[group])
            except PASSING as error:
                self.hits[f"ended with {type(error).__name__}"] += 1

        while sim.now + (pause := dice.expovariate(self._rate)) < sim.seconds:
            await asyncio.sleep(pause)
            if (caller := dice.choice(callers.all)).up:
                task = callers.start(caller, operate(caller, dice.choice(callers.groups)))
                if dice.random() < 0.15:
                    sim.loop.call_later(dice.choice([0.003, 0.02, 0.2]) * dice.random(), task.cancel)
                    self.hits["callers that die"] += 1

    # -- readers

    async def _listen(self, handle: Group, history: History) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(1), handle.events("write_lock") as events:
                async for event in events:
                    history.heard(read_lock(event.value))
                    self.hits["events"] += 1

    async def _read(self, handle: Group, history: History) -> tuple[bytes, State]:
        """Makes a linearizable read, and returns the base and the state in the store of the node."""
        known = history.known
        path, write_lock, _ = read_located(await handle.read(Locate().encode(), timeout=1))
        if history.heard(write_lock).position < known:
            raise Violation(
                f"a read of a database shows position {write_lock.position}, but a caller had seen {known} before"
            )
        if not os.path.exists(path):
            raise NotAvailable("the node has replaced its store")
        pages: list[bytes] = []
        try:
            with closing(PageReader(Path(os.fsdecode(path)))) as store:
                serving, position, base, root = store.look()
                if not serving or position < write_lock.position:
                    raise CorruptState("the store does not serve, or has lost its head")
                for number in range(root[2]):
                    pages.append(store.read(root, number, 1))
        except CorruptState as error:
            self.hits["corruption reported"] += 1
            await handle.read(Verify(len(pages)).encode(), consistency="stale")
            raise NotAvailable(f"a reader has found corruption: {error}") from error
        history.saw(position, base, pages)
        self.hits["read"] += 1
        return base, State(position, tuple(pages))

    # -- writers

    async def _in_turn(self, handle: Group, history: History, patience: float = 3) -> bool:
        """Waits for the write lock, and makes some transactions. Returns whether the last one was committed."""
        dice, owner, lease = self._dice, next(self._numbers), self._dice.choice(LEASE_SECONDS)
        end = self._sim.now + patience
        write_lock = history.heard(read_lock(await handle.execute(Take(owner, lease).encode(), timeout=1)))
        while owner in write_lock.queue and self._sim.now < end:
            self.hits["waits"] += 1
            await asyncio.sleep(lease / 4)
            write_lock = history.heard(read_lock(await handle.execute(Renew(owner, False).encode(), timeout=1)))
        committed = False
        for left in reversed(range(dice.choice([1, 1, 3]) if write_lock.holder == owner else 0)):
            committed = await self._transact(handle, history, owner, keep=left > 0)
        if dice.random() < 0.7:  # otherwise it keeps the write lock until its time is over
            history.heard(read_lock(await handle.execute(Leave(owner).encode(), timeout=1)))
        return committed

    async def _out_of_turn(self, handle: Group, history: History) -> None:
        """Makes two transactions at once. Mostly they change different pages, so only their base can keep them apart."""
        writers = [self._transact(handle, history, next(self._numbers), keep=False) for _ in range(2)]
        for outcome in await asyncio.gather(*writers, return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome

    def _changes(self, old: Sequence[bytes]) -> tuple[int, list[Change]]:
        """Returns the new size and the changes of a random transaction."""
        dice, stamp = self._dice, b"transaction %d" % next(self._numbers)
        if self._huge and dice.random() < 0.2:
            size, count = MOST_PAGES + 20, len(old)
        else:
            size, count = max(min(len(old), 12) + dice.choice([-4, 0, 0, 0, 1, 3]), 1), dice.choice([1, 1, 2, 6])
            stamp += dice.randbytes(dice.choice([0, 0, 700]))
        kept = min(size, len(old))
        numbers = sorted(dice.sample(range(kept), min(count, kept))) + list(range(len(old), size))
        return size, [
            (n, old[n] if n < len(old) else ZEROS, (b"%d, %b" % (n, stamp)).ljust(PAGE_BYTES)) for n in numbers
        ]

    async def _transact(self, handle: Group, history: History, owner: int, *, keep: bool) -> bool:
        """Reads, and commits changes in one value or in several. Returns whether they were committed."""
        dice, restless = self._dice, self._sim.now < self._sim.seconds
        base, state = await self._read(handle, history)
        size, changes = self._changes(state.pages)
        pages = dict(enumerate(state.pages[:size])) | {number: new for number, _, new in changes}
        is_invalid = restless and dice.random() < 0.05
        if is_invalid:
            changes[-1] = changes[-1][0], b"!" * PAGE_BYTES, changes[-1][2]
        step = MOST_PAGES // 2 if len(changes) > 20 else dice.choice([1, 2, 20, 20])
        onto = base
        for start in range(0, len(changes), step):
            if restless and dice.random() < 0.1:
                await asyncio.sleep(dice.choice(LEASE_SECONDS) * 1.2)
            packed, last = pack(changes[start : start + step]), start + step >= len(changes)
            command = Write(owner, onto, packed, size if last else None, keep).encode()
            onto = following(onto, packed, size if last else None)
            if last:
                self._sim.pages[onto] = tuple(pages.values())
                history.tried(onto, State(state.position + 1, tuple(pages.values()), base))
            if (
                outcome := await self._write(partial(handle.execute, command, timeout=2), history, onto)
            ) != WriteOutcome.DONE:
                if outcome == WriteOutcome.INVALID and not is_invalid:
                    raise Violation(f"the changes of a writer that has read position {state.position} do not fit")
                self.hits[f"writes that are {outcome.name}"] += 1
                return False
        history.saw(state.position + 1, onto)
        self.hits["answered"] += 1
        self.hits["commits in several values"] += len(changes) > step
        self.hits["huge commits"] += len(changes) > MOST_PAGES
        return True

    async def _write(self, execute: Callable[[], Awaitable[bytes]], history: History, name: bytes) -> WriteOutcome:
        while True:
            try:
                outcome, write_lock = read_written(await execute())
            except Refused:
                history.refused(name)
                raise
            history.heard(write_lock)
            if outcome != WriteOutcome.AGAIN:
                if outcome != WriteOutcome.DONE:
                    history.refused(name)
                return outcome

    # -- after the last fault

    async def _check(self, group: str) -> None:
        """Checks that a new writer gets the write lock in time, and that all nodes have the newest state."""
        sim, callers, history = self._sim, self._callers, self._histories[group]

        async def write() -> None:
            if not await self._in_turn(callers.handle(callers.at_nodes, group), history, DELAYED_FOR):
                raise NotAvailable("a writer has not committed")

        async def read(node: int) -> None:
            await self._read(sim.node(node).group(group) if group else sim.node(node), history)

        await callers.repeat(f"a transaction in group {group!r}", write)
        for replica in sim.cluster.replicas:
            if replica.log_corruption is None and not callers.changing:
                await callers.repeat(f"a read of group {group!r} at node {replica.id}", partial(read, replica.id))
        history.check()
