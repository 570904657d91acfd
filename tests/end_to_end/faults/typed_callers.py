"""The callers of ``execute``, ``read`` and locks, at a node or through a client."""

import asyncio
import contextlib
import functools
import itertools
import os
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import app  # the release on this machine

import paxos
from end_to_end.faults.history import ACKNOWLEDGED, BROKEN, KEYS, LONG_CALLS, REFUSED, UNKNOWN, Call, Caller, Place
from paxos.recipes import Lock, LockBusy, LockLost

READS = ("linearizable", "linearizable", "lease", "stale")
WRITES = ("execute", "execute", "propose", "keyed", "abandon", "undo")
BURSTS = ("slow execute", "slow keyed", "slow propose", "slow many")
#: The mean time between the bursts of one caller, for each machine. So more machines do not keep the leaders busier.
BURST_EVERY_SECONDS = 5
BURST_CALLS = 6


class InThread:
    """Lets a task use a client for threads."""

    def __init__(self, target: Any) -> None:
        self._target = target

    def __getattr__(self, name: str) -> Any:
        return functools.partial(asyncio.to_thread, getattr(self._target, name))


class Typed(Caller):
    def __init__(self, place: Place, name: str, model: str, target: Any) -> None:
        super().__init__(place, f"{model} {name}", model)
        self.target = target
        self.kinds = itertools.cycle([WRITES, READS])
        self.machine = app.Objects if model == "objects" else app.Tables

    @property
    def group(self) -> Any:
        return self.group_of(self.target)

    def group_of(self, target: Any) -> Any:
        group = target if self.model == "objects" else target.group(self.model)
        return InThread(group) if isinstance(target, paxos.SyncClient) else group

    @contextlib.contextmanager
    def undone(self, call: Call) -> Iterator[None]:
        """Records the state that the exception of a command shows."""
        try:
            yield
        except app.Undone as error:
            call.saw(error.args)
            raise

    def outcome_of(self, error: Exception, call: Call) -> str:
        if isinstance(error, paxos.CommandFailed):
            return REFUSED if isinstance(error.__cause__, TimeoutError) or "bad luck" in str(error) else BROKEN
        if isinstance(error, paxos.InvalidValue | paxos.KeyReused | paxos.VersionRefused | paxos.StateMachineFailed):
            return BROKEN
        if isinstance(error, paxos.Refused | app.Undone | LockBusy | LockLost):
            return REFUSED
        if isinstance(error, paxos.OutcomeUnknown | paxos.ResultNotKept):
            return REFUSED if call.kind == "undo" else UNKNOWN
        return BROKEN

    async def work(self) -> None:
        burst_at = self.next_burst()
        while True:
            if self.model != "lock" and time.monotonic() > burst_at and self.may_call():
                await self.burst(self.choose.choice(BURSTS))
                burst_at = self.next_burst()
            if self.may_call():
                kind = self.choose.choice(next(self.kinds))
                # A long call delays all groups of its leader. So only one caller of a machine makes them.
                if self.name == "tables by a client" and (
                    self.choose.random() < 0.02 or os.path.exists(f"{self.place.folder}/{LONG_CALLS}")
                ):
                    kind = "long"
                await (self.lock() if self.model == "lock" else self.read(kind) if kind in READS else self.write(kind))
            await asyncio.sleep(self.pause())

    async def watch(self) -> None:
        """Only reads. So a young read is waiting whenever its node returns from a fault, and has not caught up."""
        while True:
            if self.may_call():
                self.part -= self.choose.random() < 0.2
                if (await self.read(self.choose.choice(["linearizable", "lease"]), 0.7)).note and self.took > 0.5:
                    continue
            await asyncio.sleep(self.choose.uniform(0, 0.3 * len(self.place.sockets)))

    async def read(self, kind: str, timeout: float = 3) -> Call:
        options = {"consistency": kind if kind in READS else "linearizable", "timeout": timeout}
        with self.attempt(kind) as call:
            call.saw(await self.group.read(self.machine.get(call.part), **options))
        return call

    def begin_append(self, call: Call) -> Any:
        """Records a write, and returns its command."""
        keys = self.choose.sample(KEYS, self.choose.randint(1, 3))
        for key in keys:
            call.step("append", key, call.item)
        self.record(call)
        return self.machine.append(call.part, keys, call.item, call.kind)

    def next_burst(self) -> float:
        return time.monotonic() + self.choose.expovariate(1 / (BURST_EVERY_SECONDS * len(self.place.sockets)))

    async def burst(self, kind: str) -> None:
        """Makes slow calls that share a batch, so that the leader must split it."""
        if kind == "slow many":
            await self.write_many(kind)
        else:
            await asyncio.gather(*[self.write(kind) for _ in range(BURST_CALLS)])

    async def write_many(self, kind: str) -> None:
        """Each value counts as a call of its own, with its own outcome."""
        attempts = [contextlib.ExitStack() for _ in range(BURST_CALLS)]
        calls = [attempt.enter_context(self.attempt(kind)) for attempt in attempts]
        commands = [self.begin_append(call) for call in calls]
        try:
            outcomes = await self.group.execute_many(commands, timeout=self.choose.choice([0.1, 3]))
        except paxos.PartialOutcome as error:
            outcomes = error.outcomes
        except Exception as error:
            outcomes = [error] * BURST_CALLS
        for at, (attempt, call, outcome) in enumerate(zip(attempts, calls, outcomes, strict=True)):
            with attempt:
                if isinstance(outcome, Exception):
                    raise outcome
                for key, text in enumerate(outcome[0]):
                    call.step("read", key, text)
                    early = [later.token for later in calls[at + 1 :] if later.token in text.split()]
                    assert not early, f"execute_many has applied {early} before {call.token}"

    async def write(self, kind: str) -> None:
        with self.attempt(kind) as call, self.undone(call):
            command = self.begin_append(call)
            if kind == "long":
                texts, ticket = await self.group.execute(
                    command, key=self.choose.choice([None, call.token]), timeout=30
                )
            elif kind in ("keyed", "slow keyed", "abandon"):
                texts, ticket = await self.settle(call, command)
            else:
                send = self.group.propose if kind.endswith("propose") else self.group.execute
                texts, ticket = await send(command, timeout=self.choose.choice([0.3, 3]))
            call.saw(texts)
        if call.outcome == ACKNOWLEDGED and self.choose.random() < 0.5:
            with self.attempt("ticket"):
                stored = await self.group.read(self.machine.ticket(call.item), timeout=3)
                # Porcupine finds lost writes.
                assert stored in (ticket, None), f"the call {call.token} has returned {ticket}, but stored {stored}"

    async def settle(self, call: Call, command: Any) -> tuple[list[str], app.Ticket]:
        """Gives up early, and then finds out the outcome by the key."""
        try:
            return await self.group.execute(command, key=call.token, timeout=self.choose.choice([0.003, 0.3]))
        except paxos.OutcomeUnknown as error:
            unknown = error
        while time.monotonic_ns() - call.began < 5e9:
            try:
                if call.kind == "abandon" and not (await self.group.abandon(call.token, timeout=1)).applied:
                    raise app.Undone
                return await self.group.execute(command, key=call.token, timeout=1)
            except paxos.CommandFailed:
                raise  # this is the outcome of the key
            except paxos.PaxosError as error:  # a refusal says nothing of the earlier attempts
                if self.outcome_of(error, call) == BROKEN:
                    raise
                await asyncio.sleep(0.2)
        raise unknown

    async def lock(self) -> None:
        """The holder counts as inside from its entry to the moment before the last ``is_held`` that was true."""
        with self.attempt("block") as block:
            handle = Lock.on(
                self.group, "one", lease=self.choose.choice([0.5, 1, 3]), wait=self.choose.choice([0, 0.5])
            )
            async with handle as token:
                # All claims are in one part, because the tokens must rise through all faults.
                entry = replace(
                    block, token=next(self.tokens), part=0, ended=time.monotonic_ns(), outcome=ACKNOWLEDGED, steps=[]
                )
                leaving = replace(entry, token=f"{entry.token}-end", steps=[])
                entry.step("lock", 0, token)
                leaving.step("unlock", 0, token)
                for _ in range(self.choose.choice([1] * 9 + [25])):
                    leaving.began = leaving.ended = time.monotonic_ns()
                    if handle.is_held():
                        self.record(entry, leaving)
                    await asyncio.sleep(0.03)
        await asyncio.sleep(self.pause())
