"""Named locks. A lock is a lease on the steady time, so it becomes free when its holder dies.

Each attempt to get a lock is a *claim*, with a random id. A release hands the lock to the first waiting claim, and wakes only
this claim. Waiters write nothing, so the lock cannot know whether they are alive. A claim that has waited long must therefore
confirm its grant quickly. If a holder times out, the lock asks all its waiters to confirm at once. So 1,000 dead waiters cost
no more time than two.

    acquire -> waits in the queue -> holds the lock -> release, or the lease ends

A waiter *confirms* by calling ``acquire`` again. A ``Grant`` event without a token asks it to do so, and the claim expires if
it does not. Asking all waiters is a *roll call*. *Steady time* is the monotonic clock that the log records. An *epoch* begins
with each restore or recovery, and its fencing tokens are above those of earlier epochs.

:class:`Lock` is the state machine. ``_Claim`` is the caller's side of one claim. ``_AnyLock`` maps ``with`` blocks to claims.
"""

import asyncio
import inspect
import math
import os
import sys
import threading
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from itertools import islice
from types import FrameType, TracebackType
from typing import Annotated, Any, ClassVar, Final, overload

import msgspec

from paxos import ConfigError, Event, Group, NotAvailable, OutcomeUnknown, PaxosError, SyncGroup, Table, command, query
from paxos.api.waiting import finish
from paxos.group.calls.retry import LEASES
from paxos.recipes.base import Recipe, schedule
from paxos.recipes.handle import TEMPORARY_ERRORS, AnyGroup, Callee, Handle, Seconds, is_number, renewal_timeout
from paxos.recipes.loop_or_thread import WATCH_SECONDS, Renewals, clock_of_loop
from paxos.recipes.subscriber import Subscriber

Name = Annotated[str, msgspec.Meta(max_length=1000)]
ClaimId = Annotated[bytes, msgspec.Meta(max_length=32)]

#: The holder relies on only this fraction of the lease. The rest is a margin for the holder's clean-up and for clock drift.
SURE_SHARE: Final = 0.75
#: A waiter that is asked to confirm its claim must do so within this many seconds, or within its lease if that is shorter.
ANSWER_SECONDS: Final = 2.0
#: A waiter need not confirm its grant if it has sent a command within this many seconds, and within a quarter of its lease.
RECENT_SECONDS: Final = 5.0
#: If a holder has kept the lock for less than this many seconds, the next holder will probably be quick, too.
BRIEF_SECONDS: Final = 0.1
#: For this many seconds, a caller tries to withdraw a claim, and the lock refuses a claim that was withdrawn.
WITHDRAWAL_SECONDS: Final = 600.0
#: A caller that is cancelled waits at most this many seconds for its withdrawal. The withdrawal then continues in the background.
FAREWELL_SECONDS: Final = 0.25
#: The minimum timeout of a command in seconds, even if ``wait`` ends earlier. The first command may need six round trips.
MIN_TIMEOUT_SECONDS: Final = 4.0
#: A caller that gives up waits at most this many seconds to learn which process holds the lock.
HOLDER_QUERY_SECONDS: Final = 1.0
#: One ``wake`` expires, or requests confirmation from, at most this many claims.
CLAIMS_AT_ONCE: Final = 50
_TOPICS: Final = "locks/"


class LockLost(PaxosError):
    """The lease of a lock could not be renewed in time. Another process may have had the lock while the block ran."""


class LockBusy(PaxosError, TimeoutError):
    """Others have held a lock for the whole time of ``wait``. The block has not begun. The text names the holder's process."""


@dataclass(frozen=True, slots=True)
class Grant:
    """Tells a waiter that it has the lock. The lease began at the waiter's ``acquire`` call with this ``number``.

    Without a token, the waiter must call ``acquire`` again.
    """

    token: int | None
    number: int = 0


@dataclass(slots=True)
class _Entry:
    """A claim in the state."""

    lease: float
    heard: float  # the time of its last `acquire`; states store this name, so it stays
    place: int = 0  # among the waiters
    number: int = 0  # the number of that `acquire`
    until: float | None = None  # when the claim expires; None: it waits, and need not confirm
    asked: bool = False  # whether the claim must confirm by calling `acquire` again
    called: bool = False  # whether a roll call (a check of all waiters) has asked for that confirmation


@dataclass(slots=True)
class _Line:
    """A lock that is held."""

    holder: bytes
    token: int = 0  # 0 is lower than the tokens of any epoch
    since: float = 0.0
    waiting: int = 0
    places: int = 0  # the place of the newest waiter


def _topic(claim: bytes) -> str:
    return f"{_TOPICS}{claim.hex()}/"


class Lock(Recipe):
    """A state machine with any number of locks. :meth:`on` returns one of them."""

    emits: ClassVar[Any] = Grant
    _paxos_maintenance = True  # leases must expire even in a paused copy, where the holders never release their locks
    _paxos_urgent: ClassVar[tuple[bytes, ...]] = b"acquire(name,claim", b"renew(name,token", b"release(name,claim"
    _paxos_unordered: ClassVar[tuple[bytes, ...]] = b"acquire(name,claim", b"renew(name,token"

    _lines: Table[str, _Line]
    _lock_claims: Table[tuple[str, bytes], _Entry]
    _lock_waiters: Table[tuple[str, int], bytes]  # by lock and place
    _ends: Table[tuple[float, str, bytes], None]
    _roll_calls: Table[str, tuple[int, int]]  # for each lock: the range of places that must still be asked to confirm
    _paxos_last_roll_call: str = ""  # the lock that had the last turn
    _withdrawn: Table[bytes, float]
    _withdrawn_by_end: Table[tuple[float, bytes], None]
    _paxos_token: int = 0
    _paxos_processes: Table[tuple[str, bytes], str]  # who has made each claim; only for people

    @command
    def acquire(
        self, name: Name, claim: ClaimId, lease: Seconds, wait: bool = False, number: int = 0, process: Name = ""
    ) -> int | None:
        """Takes a lock for ``lease`` seconds from now. Returns its fencing token, or None if another claim holds the lock.

        With ``wait``, the claim then joins the queue. You may repeat the call: the claim keeps its token, or its place.
        ``number`` tells these calls apart. The claim's ``Grant`` event carries the number of the last call.
        ``process`` tells people who has made the claim.
        """
        if claim in self._withdrawn:
            return None
        if name in self._lines:
            self._paxos_expire_if_due(
                name, self._lines[name].holder
            )  # a busy leader runs this command before the timer
        if (lock := self._lines.get(name)) is None:
            lock = self._lines[name] = _Line(claim)
        if claim == lock.holder and self._is_outdated(lock.token):
            self._give(lock, claim)
        if (entry := self._lock_claims.get((name, claim))) is None:
            if claim != lock.holder:
                if not wait:
                    return None
                lock.waiting, lock.places = lock.waiting + 1, lock.places + 1
                self._lock_waiters[name, lock.places] = claim
            entry = self._lock_claims[name, claim] = _Entry(lease, self.paxos.steady, lock.places)
            if process:
                self._paxos_processes[name, claim] = process
        entry.heard, entry.number, entry.asked, entry.called = self.paxos.steady, number, False, False
        holds = claim == lock.holder
        self._end_at(name, claim, self.paxos.steady + entry.lease if holds else None)
        return lock.token if holds else None

    @command
    def renew(self, name: Name, token: int) -> bool:
        """Restarts the holder's lease. Returns False if the token no longer holds the lock."""
        if (lock := self._lines.get(name)) is None or lock.token != token:
            return False
        claim = lock.holder
        self._end_at(name, claim, self.paxos.steady + self._lock_claims[name, claim].lease)
        return True

    @command
    def release(self, name: Name, claim: ClaimId, for_good: bool = False) -> int | None:
        """Ends a claim that holds a lock or waits for it. Returns the token that it has held until now, or None.

        With ``for_good``, an ``acquire`` of this claim that is still in flight does nothing.
        """
        if for_good:
            # Each new withdrawal removes old ones, so they need no timer.
            for _, old in islice(self._withdrawn_by_end.keys(stop=(self.paxos.steady,)), 2):
                schedule(self._withdrawn, self._withdrawn_by_end, old, None)
            if claim not in self._withdrawn:
                schedule(self._withdrawn, self._withdrawn_by_end, claim, self.paxos.steady + WITHDRAWAL_SECONDS)
        return self._end_claim(name, claim) if (name, claim) in self._lock_claims else None

    @query
    def holder(self, name: Name) -> int | None:
        """Returns the token that holds a lock, or None if the lock is free."""
        return self._lines[name].token if name in self._lines else None

    @query
    def _paxos_holder_process(self, name: Name) -> str:
        """Returns the process that holds a lock. It is empty if the lock is free, or if its holder has named none."""
        return self._paxos_processes.get((name, self._lines[name].holder), "") if name in self._lines else ""

    @query
    def waiting(self, name: Name) -> int:
        """Returns the number of claims that wait for a lock."""
        return self._lines[name].waiting if name in self._lines else 0

    @query
    def grant(self, name: Name, claim: ClaimId) -> Grant | None:
        """Returns the event that a waiter has missed, or None if it must go on waiting."""
        entry = self._lock_claims.get((name, claim))
        if entry is None or entry.asked:
            return Grant(None)
        lock = self._lines[name]
        if claim != lock.holder:
            return None
        return Grant(None) if self._is_outdated(lock.token) else Grant(lock.token, entry.number)

    def wake_at(self) -> float | None:
        if self._roll_calls:
            return 0.0
        return next(iter(self._ends))[0] if self._ends else None

    def wake(self) -> None:
        for _ in range(CLAIMS_AT_ONCE):
            if self._ends and (first := next(iter(self._ends)))[0] <= self.paxos.steady:
                self._paxos_expire_if_due(*first[1:])
            elif self._roll_calls:
                self._call_next()
            else:
                return

    def _paxos_expire_if_due(self, name: str, claim: bytes) -> None:
        entry = self._lock_claims[name, claim]
        if entry.until is None or entry.until > self.paxos.steady:
            return
        if self._end_claim(name, claim) is not None and not entry.called and self.waiting(name):
            self._roll_calls[name] = 0, self._lines[name].places + 1  # waiters may have died with the holder

    def _is_outdated(self, token: int) -> bool:
        """Returns whether a token is from an earlier epoch. Higher tokens may have been issued before the restore (rule 43)."""
        return token < self.paxos.next_number(0)

    def _give(self, lock: _Line, claim: bytes) -> None:
        """Makes a claim the holder, with a new fencing token."""
        self._paxos_token = self.paxos.next_number(self._paxos_token)
        lock.holder, lock.token, lock.since = claim, self._paxos_token, self.paxos.steady

    def _end_at(self, name: str, claim: bytes, until: float | None) -> None:
        """Sets the time at which a claim expires. None: it does not expire."""
        entry = self._lock_claims[name, claim]
        if entry.until is not None:
            del self._ends[entry.until, name, claim]
        entry.until = until
        if until is not None:
            self._ends[until, name, claim] = None

    def _end_claim(self, name: str, claim: bytes) -> int | None:
        """Removes a claim. If it held the lock, hands the lock on, and returns its token."""
        self._end_at(name, claim, None)
        self._paxos_processes.pop((name, claim), None)
        entry, lock = self._lock_claims.pop((name, claim)), self._lines[name]
        if claim != lock.holder:
            del self._lock_waiters[name, entry.place]
            lock.waiting -= 1
            return None
        token = lock.token
        if lock.waiting:
            self._hand_over(name, lock)
        else:
            del self._lines[name]
        return token

    def _hand_over(self, name: str, lock: _Line) -> None:
        waiters = iter(self._lock_waiters.values(prefix=(name,)))
        entry = self._lock_claims[name, claim := next(waiters)]
        del self._lock_waiters[name, entry.place]
        lock.waiting -= 1
        if lock.waiting and self.paxos.steady - lock.since < BRIEF_SECONDS:
            # Ask the following waiter to confirm now, so that its command shares an instance with the next release.
            after = next(waiters)
            if not (self._lock_claims[name, after].asked or self._is_recent(self._lock_claims[name, after])):
                self.emit(_topic(after), Grant(None))
        self._give(lock, claim)
        if not entry.asked and self._is_recent(entry):
            self._end_at(name, claim, entry.heard + entry.lease)
            self.emit(_topic(claim), Grant(lock.token, entry.number))
        else:
            self._ask(name, claim)

    def _is_recent(self, entry: _Entry) -> bool:
        return self.paxos.steady - entry.heard < min(RECENT_SECONDS, entry.lease / 4)

    def _ask(self, name: str, claim: bytes) -> None:
        """Asks a claim to confirm, and gives it a deadline for that."""
        entry = self._lock_claims[name, claim]
        if not entry.asked:
            entry.asked = True
            self._end_at(name, claim, self.paxos.steady + min(ANSWER_SECONDS, entry.lease))
            self.emit(_topic(claim), Grant(None))

    def _call_next(self) -> None:
        """Asks the next waiter of a roll call to confirm. The locks take turns, so that a long queue delays no other lock."""
        later = self._roll_calls.keys(after=self._paxos_last_roll_call)
        name = self._paxos_last_roll_call = next(iter(later or self._roll_calls))
        start, stop = self._roll_calls.pop(name)
        for (_, place), claim in islice(self._lock_waiters.items(start=(name, start), stop=(name, stop)), 1):
            self._ask(name, claim)
            self._lock_claims[name, claim].called = True
            if place + 1 < stop:
                self._roll_calls[name] = place + 1, stop

    @overload
    @classmethod
    def on(
        cls,
        group: Group,
        name: str,
        *,
        lease: float = 10.0,
        wait: float = math.inf,
        timeout: float = 10.0,
        machine: int | None = None,
    ) -> AsyncLock: ...
    @overload
    @classmethod
    def on(
        cls,
        group: SyncGroup,
        name: str,
        *,
        lease: float = 10.0,
        wait: float = math.inf,
        timeout: float = 10.0,
        machine: int | None = None,
    ) -> SyncLock: ...
    @classmethod
    def on(
        cls,
        group: AnyGroup,
        name: str,
        *,
        lease: float = 10.0,
        wait: float = math.inf,
        timeout: float = 10.0,
        machine: int | None = None,
    ) -> AsyncLock | SyncLock:
        """Returns the lock ``name`` of a group that has a :class:`Lock`. For ``machine``, see :meth:`paxos.Group.execute`.

        :param name: text of up to 1,000 characters.
        :param lease: seconds after the death of a holder until the lock is free; at least 0.1.
        :param wait: seconds after which a waiter gives up with :exc:`LockBusy`. 0: give up at once unless the lock is free.
        :param timeout: a waiter gives up with ``NotAvailable`` after this many seconds without reaching a node that has a leader.
        :raises InvalidValue: ``name`` or ``lease`` is not valid.
        :raises ConfigError: ``wait`` or ``timeout`` is not valid.
        """
        Lock.acquire(name, b"", lease)  # checks the arguments
        if not (is_number(wait) and wait >= 0):
            raise ConfigError(f"wait={wait!r:.80} must be a number of seconds, at least 0. math.inf means no limit")
        terms = _Terms(Lock, group, machine, timeout, name, lease=lease, wait=wait if wait < 1e9 else math.inf)
        return AsyncLock(terms) if isinstance(group, Group) else SyncLock(terms)


@dataclass(frozen=True, kw_only=True)
class _Terms(Callee[Lock]):
    """The arguments of :meth:`Lock.on`."""

    lease: float
    wait: float


class _Claim(Handle):
    """One attempt to get a lock, from its first command to its release. ``user`` is its task or thread, if that is certain."""

    def __init__(self, terms: _Terms, user: object) -> None:
        timeout = min(terms.timeout, max(terms.wait, MIN_TIMEOUT_SECONDS))
        super().__init__(Callee(Lock, terms.group, terms.machine, timeout))
        self._terms, self._id = terms, b""
        self._number, self._asked = 0, 0.0  # the number of the last `acquire`, and a time before it was sent
        self._unsure = False  # whether an `acquire` may still be in flight
        self.has_left = self._is_released = False
        self._renewals = Renewals(self._runner, "paxos-lock")  # they go on while the release waits for cancelled writes
        self._lost = False
        self._process = os.getpid()
        self._now = clock_of_loop() if isinstance(terms.group, Group) else self._runner.now
        self.user = user
        #: Identifies the stack frame that contains the ``with`` block, if that frame is known.
        self.frame_key: object = None
        self.token = 0
        #: The time until which the lock is certainly held.
        self.sure = -math.inf
        #: Runs if a renewal shows that the lock was lost before the time ``sure``.
        self.on_loss: Callable[[], None] | None = None
        self._trouble: PaxosError | None = None  # why the last renewal has failed

    def holds(self) -> bool:
        """Returns whether this claim still holds the lock. Thread-safe. Once it has returned False, it never returns True."""
        return self._lasts() and not self.has_left

    def _lasts(self) -> bool:
        if self._now() >= self.sure or self._process != os.getpid():
            self._lost = True
        return not self._lost

    def has_lapsed(self) -> bool:
        """Returns whether the lease has run out, in the block or while the release waits. Thread-safe."""
        return not (self._is_released or self._lasts())

    def seconds_until_check(self) -> float:
        return min(self.sure - self._now(), WATCH_SECONDS)

    def stands_in_way(self, terms: _Terms, user: object) -> bool:
        """Returns whether ``user`` holds the lock of ``terms`` with this claim."""
        own = self._terms
        same = (own.group, own.machine, own.name) == (terms.group, terms.machine, terms.name)
        return same and user is not None and user is self.user and self.holds()

    async def take(self, lock: object) -> int:
        """Waits for the lock. The lease is then renewed until ``leave`` is called, or until nothing refers to ``lock``."""
        try:
            with (subscriber := Subscriber.borrow(self._callee)) as self._id:
                await self._wait(subscriber)
            self._renewals.start(self._until_renewal(self._asked), partial(self._renew, weakref.ref(lock)))
        except BaseException as error:
            self._renewals.stop()
            if isinstance(error, GeneratorExit):  # the coroutine is destroyed, so it must not await
                self._withdraw_later()
            elif self._may_exist(error):
                await self._release(MIN_TIMEOUT_SECONDS if isinstance(error, LockBusy) else FAREWELL_SECONDS)
            raise
        return self.token

    def _may_exist(self, error: BaseException) -> bool:
        """Whether the state may still have this claim. A refusal with ``wait=0`` leaves no claim, nor does an invalid call."""
        if isinstance(error, LockBusy):
            return self._terms.wait > 0
        return not isinstance(error, TypeError | ConfigError)

    async def _wait(self, subscriber: Subscriber) -> None:
        terms = self._terms
        until = self._now() + terms.wait
        while (token := await self._acquire(until)) is None:
            missed = Lock.grant(terms.name, self._id)
            if not terms.wait or (news := await subscriber.wait(_TOPICS, self._id, missed, None, until)) is None:
                raise await self._busy()
            grant = news.value if isinstance(news, Event) else news
            # The event may be stale. The claim may even have lost that grant, and rejoined the queue.
            if grant.token is not None and grant.number == self._number and self._is_fresh():
                token = grant.token
                break
        self.token, self.sure = token, self._asked + SURE_SHARE * terms.lease

    def _is_fresh(self) -> bool:
        """Returns whether a lease from the last ``acquire`` leaves time for its first renewal (rule 52)."""
        return self._now() < self._asked + self._terms.lease / 2

    async def _acquire(self, until: float) -> int | None:
        """Returns the token, or None if another claim holds the lock."""
        terms, now = self._terms, self._now
        timeout = min(terms.timeout, max(until - now(), MIN_TIMEOUT_SECONDS))
        give_up = now() + timeout
        while now() < give_up:
            self._number, self._asked = self._number + 1, now()
            call = Lock.acquire(terms.name, self._id, terms.lease, terms.wait > 0, self._number, self._runner.process())
            self._unsure = True
            try:
                token = await self._execute(call, timeout=timeout)
            except OutcomeUnknown as error:  # the claim is withdrawn, so the outcome does not matter to the caller
                raise NotAvailable(
                    f"the lock {terms.name!r:.80} was not taken, because no answer came in time"
                ) from error
            self._unsure = False
            if token is None or self._is_fresh():
                return token
        raise NotAvailable(
            f"the lock {terms.name!r:.80} was not taken, because each answer needed more than half of lease={terms.lease!r}. "
            "Try again, or use a longer lease"
        )

    async def _busy(self) -> LockBusy:
        terms = self._terms
        text = f"the lock {terms.name!r:.80} did not become free within wait={terms.wait!r} seconds"
        ask = Lock._paxos_holder_process(terms.name)
        try:  # a stale read needs no majority
            holder = await self._runner.result(
                self._group.read(ask, consistency="stale", timeout=HOLDER_QUERY_SECONDS, machine=self._machine)
            )
        except PaxosError as error:
            return LockBusy(f"{text}. Its holder is unknown: {error}")
        return LockBusy(f"{text}. Its holder is {holder}" if holder else text)

    def _until_renewal(self, asked: float) -> float:
        return max(asked + self._terms.lease / 8 - self._now(), 0)

    async def _renew(self, lock: weakref.ref[object]) -> float | None:
        lease, asked = self._terms.lease, self._now()
        if not self._lasts():
            return None
        if lock() is None and not self.has_left:  # the lock was garbage-collected, so nobody can leave the block
            self.user, self._lost = None, True
            await self._release(lease / 4)
            return None
        timeout = renewal_timeout(lease, max(self.sure - asked, 0))
        try:
            renewed = await self._execute(Lock.renew(self._terms.name, self.token), timeout=timeout)
        except PaxosError as error:  # if no attempt succeeds, the claim expires at the time `sure`
            self._trouble = error
            return self._until_renewal(asked)
        if renewed and self._lasts():
            self.sure, self._trouble = asked + SURE_SHARE * lease, None
            return self._until_renewal(asked)
        self._lost = True
        if self.on_loss is not None:
            self.on_loss()
        return None

    async def leave(self) -> LockLost | None:
        """Releases the lock. Returns the error for the caller if the lock was not held all the time."""
        if self._process != os.getpid():  # a fork has copied the block, and the parent still relies on the lock
            return LockLost(f"the lock {self._terms.name!r:.80} (token {self.token}) belongs to the parent process")
        held = self.holds()
        if await self._release(min(self._terms.lease / 4, self._terms.timeout)) and held:
            return None
        why = "" if self._trouble is None else f": {self._trouble}"
        return LockLost(
            f"the lease of the lock {self._terms.name!r:.80} (token {self.token}) was not renewed in time{why}"
        )

    async def _release(self, timeout: float) -> bool:
        """Ends the claim, now or later. Returns False if its token certainly did not hold the lock."""
        try:
            return await self._send_release(timeout) == self.token
        except TEMPORARY_ERRORS:
            self._withdraw_later()
        except PaxosError:  # such as NodeClosed; the claim ends by itself
            self._renewals.stop()
        except BaseException:
            self._withdraw_later()
            raise
        return True

    async def _send_release(self, timeout: float) -> int | None:
        self.has_left = True
        token = await self._execute(Lock.release(self._terms.name, self._id, self._unsure), timeout=timeout)
        self._is_released = True
        self._renewals.stop()
        return token

    def _withdraw_later(self) -> None:
        if not self._runner.try_to_spawn(self._withdraw(), "paxos-lock"):
            self._lost = True

    async def _withdraw(self) -> None:
        await self._insist(partial(self._send_release, MIN_TIMEOUT_SECONDS), WITHDRAWAL_SECONDS)
        self._renewals.stop()


#: The blocks that this task or thread has entered. A new task inherits them, and so does ``asyncio.to_thread``.
_entered: Final[ContextVar[tuple[weakref.ref[_Claim], ...]]] = ContextVar("paxos-lock", default=())
#: Functions with these names enter a ``with`` block on behalf of their caller.
_ENTERING: Final = frozenset({"__enter__", "__aenter__", "enter_context", "enter_async_context"})
_ASYNC: Final = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


def _frame_key(frame: FrameType) -> object:
    """Identifies a stack frame without referencing it. A reference would keep an abandoned lock alive."""
    return id(frame), frame.f_code


class _AnyLock:
    """The base of the locks for asyncio and for threads."""

    def __init__(self, terms: _Terms) -> None:
        self._terms = terms
        self._claims: list[_Claim] = []  # there are several only if the earlier ones have lost the lock

    async def _enter(self, user: object, frame: FrameType | None) -> _Claim:
        terms = self._terms
        # Check the context, not only the thread: a pool thread may have entered a block for another request.
        around = [other for each in _entered.get() if (other := each()) is not None and not other.has_left]
        if terms.wait == math.inf and any(each.stands_in_way(terms, user) for each in around):
            raise RuntimeError(
                f"this task or thread holds the lock {terms.name!r:.80} already, so it would wait for itself. If another "
                "one ends that block, give Lock.on() a limit with wait="
            )
        claim = _Claim(terms, user)
        while frame is not None and frame.f_code.co_name in _ENTERING:
            frame = frame.f_back
        if frame is not None and (isinstance(terms.group, SyncGroup) or frame.f_code.co_flags & _ASYNC):
            claim.frame_key = _frame_key(frame)  # skipped for a task that only enters the block
        del frame
        await claim.take(self)
        self._claims.append(claim)
        _entered.set(tuple(weakref.ref(each) for each in (*around, claim)))
        return claim

    def _own(self, *, leaves: bool = False) -> _Claim | None:
        """Returns the claim of the innermost block around the caller.

        The task or thread cannot identify a block: generators share one, and a block may start helpers. A caller in no block
        gets the oldest claim, so it never relies on a later holder. With ``leaves``, a claim with no known frame is preferred.
        """
        claims = self._claims[:]
        if len(claims) < 2:
            return claims[0] if claims else None
        by_frame = {each.frame_key: each for each in claims}
        frame: FrameType | None = sys._getframe(1)
        while frame is not None:
            if (claim := by_frame.get(_frame_key(frame))) is not None:
                return claim
            frame = frame.f_back
        for entered in reversed(_entered.get()):
            if (claim := entered()) in claims:
                return claim
        return claims[0] if not leaves else next((each for each in claims if each.frame_key is None), claims[0])

    def _take_own(self) -> _Claim:
        if (claim := self._own(leaves=True)) is None:
            raise RuntimeError(f"no block of this object holds the lock {self._terms.name!r:.80}")
        self._claims.remove(claim)
        return claim

    def is_held(self) -> bool:
        """Returns whether the block that calls this method still holds the lock. It asks no node, so you may call it often.

        After False, the block never gets the lock back, and its end raises :exc:`LockLost`.
        """
        return (claim := self._own()) is not None and claim.holds()


class SyncLock(_AnyLock):
    """A lock for threads: ``with lock as token:``. It works as :class:`AsyncLock` does. Several threads may use the same object.

    Threads of the library renew the lease. Nothing can cancel the block, so call :meth:`is_held` between its steps.
    :exc:`LockLost` is raised at the end of the block.
    """

    def __enter__(self) -> int:
        return finish(self._enter(threading.current_thread(), sys._getframe().f_back)).token

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        lost = finish(self._take_own().leave())
        if lost is not None and not isinstance(error, KeyboardInterrupt | SystemExit):
            raise lost


class AsyncLock(_AnyLock):
    """A lock for asyncio: ``async with lock as token:``. Several tasks may use the same object.

    Waiters get the lock in the order of their arrival. You may cancel a waiter at any time. While the block runs, the lease is
    renewed. If this fails, the block is cancelled before the lease ends, and the statement raises :exc:`LockLost`. A block in an
    asynchronous generator is not cancelled, because its task may be in other code. That block raises ``LockLost`` on exit.

    A stalled process cannot cancel anything. So send the token with each request, and let the receiver refuse
    any token that is lower than the highest token it has seen. The lease also runs while the holder's machine sleeps.

    ``paxos inspect state`` shows the processes of all holders and waiters, in the table ``_paxos_processes``.
    """

    def __init__(self, terms: _Terms) -> None:
        super().__init__(terms)
        self._guards: dict[_Claim, _Guard] = {}

    async def __aenter__(self) -> int:
        task = None if _in_generator(sys._getframe()) else asyncio.current_task()
        claim = await self._enter(task, sys._getframe().f_back)
        if task is not None:
            self._guards[claim] = _Guard(claim, task)
        return claim.token

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        claim = self._take_own()
        guard = self._guards.pop(claim, None)
        cancelled_by_lock = guard is not None and guard.end()
        lost = await claim.leave()
        if isinstance(error, asyncio.CancelledError) and not cancelled_by_lock:
            return  # other code cancelled the task, and expects the CancelledError
        if lost is not None and not isinstance(error, KeyboardInterrupt | SystemExit):
            raise lost


def _in_generator(frame: FrameType | None) -> bool:
    """Returns whether a coroutine runs in an asynchronous generator, other than the generator of a context manager."""
    while frame is not None and frame.f_code.co_flags & _ASYNC:
        is_generator, frame = frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR, frame.f_back
        if is_generator and (frame is None or frame.f_code.co_name != "__aenter__"):
            return True
    return False


class _Guard:
    """Cancels the task of a block when its claim no longer holds the lock."""

    def __init__(self, claim: _Claim, task: asyncio.Task[object]) -> None:
        self._claim, self._task = claim, task
        self._earlier = task.cancelling()
        self._cancelled = False
        self._timer = task.get_loop().call_later(claim.seconds_until_check(), self._check)
        claim.on_loss = self._check
        LEASES.set((*LEASES.get(), self._is_lost))

    def _is_lost(self) -> bool:
        return self._cancelled or self._claim.has_lapsed()

    def _check(self) -> None:
        self._timer.cancel()
        if self._claim.holds():
            self._timer = self._task.get_loop().call_later(self._claim.seconds_until_check(), self._check)
        elif not self._cancelled and self._claim.user is self._task:
            self._cancelled = self._task.cancel()

    def end(self) -> bool:
        """Disarms the guard. Returns True if this guard, and nobody else, has cancelled the task."""
        self._timer.cancel()
        self._claim.on_loss = None
        LEASES.set(tuple(each for each in LEASES.get() if each != self._is_lost))
        return self._cancelled and self._task.uncancel() <= self._earlier
