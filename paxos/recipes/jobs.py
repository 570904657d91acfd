"""The state of queues and outboxes: jobs that are delivered at least once (rule 53).

A worker labels each request for a job with a random *ticket*. The ticket gets a job, or it joins its queue's wait list. A new
job *calls* one ticket with an event, and its worker asks again. Nothing is reserved for a called worker, because it may be dead.
If nobody takes the job, more and more tickets are called.
"""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Final, Generic, TypeAlias

import msgspec
from sortedcontainers import SortedList
from typing_extensions import TypeVar

from paxos import Transient, command, query
from paxos.recipes.base import Recipe

T = TypeVar("T", default=Any)

#: The topic prefix of the event that wakes the worker of a waiting ticket. The rest of the topic is the ticket.
CALLS: Final = "queues/"
#: Woken workers have this many seconds to take a job. After that, twice as many workers are woken.
ANSWER: Final = 0.2
#: The maximum number of timers that one ``wake`` handles, and of waiting workers that it notifies.
AT_ONCE: Final = 32
#: Seconds after which a ticket expires. A live worker then asks again, so only dead workers drop off the wait list.
TICKET_LIFETIME: Final = 3600.0
#: The maximum length of the error text that a job stores, in characters.
LONGEST_ERROR: Final = 1000
#: A list of dead letters stops once its items exceed this many bytes.
LETTER_BYTES: Final = 1 << 20

Name: TypeAlias = Annotated[str, msgspec.Meta(max_length=1000)]
Ticket: TypeAlias = Annotated[str, msgspec.Meta(min_length=32, max_length=32)]
Delay: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=365 * 86400)]
Visibility: TypeAlias = Annotated[float, msgspec.Meta(ge=0.1, le=365 * 86400)]
_Timer: TypeAlias = tuple[int, Any]
_JOB, _TICKET, _WAIT_LIST, _RESUME = range(4)  # the kinds of timers


@dataclass(frozen=True)
class Job(Generic[T]):
    """One attempt of a worker at an item."""

    id: int
    """The number of the item. It is never used again, not even after a restore."""
    item: T
    attempt: int
    """The number of attempts at the item, including this one."""
    added: float
    """The agreed time at which the item was added, in seconds since 1970."""
    ticket: str = field(repr=False)
    """Uniquely identifies this attempt."""


@dataclass(frozen=True)
class DeadLetter(Generic[T]):
    """An item that has used up its attempts. It stays until somebody retries or deletes it."""

    id: int
    item: T
    """None if this process cannot decode the item, for example because the item's class is missing."""
    attempts: int
    error: str
    """Why the last attempt has failed."""


@dataclass(frozen=True)
class Counts:
    """The numbers of items in a queue or an outbox."""

    ready: int = 0
    """Items that a worker can take now."""
    delayed: int = 0
    """Items that are waiting for their first or next attempt."""
    taken: int = 0
    dead: int = 0


@dataclass(frozen=True)
class JobReady:
    """The event that tells a worker to ask for a job."""


@dataclass(slots=True)
class _StoredJob:
    queue: str
    item: Any
    added: float
    attempts: int = 0
    ticket: str | None = None  # the ticket of the running attempt
    last: bool = False  # whether that attempt is the last one
    error: str = ""


@dataclass(slots=True)
class _JobQueue:
    # An OrderedDict finds its first key in constant time, however many keys were deleted.
    ready: OrderedDict[int, None] = field(default_factory=OrderedDict)
    dead: OrderedDict[int, None] = field(default_factory=OrderedDict)
    line: OrderedDict[str, None] = field(default_factory=OrderedDict)  # the wait list
    delayed: int = 0
    taken: int = 0
    calls: int = 1  # how many waiting workers the last round has woken


class _JobStore:
    """All data of a :class:`JobMachine` in one object, so that a subclass inherits one attribute, which upgrades carry over."""

    jobs: dict[int, _StoredJob]
    queues: dict[str, _JobQueue]
    holders: dict[str, int]  # the job of each ticket that has one
    waiters: dict[str, str]  # the queue of each waiting ticket
    timers: dict[_Timer, float]  # a ticket with a timer is waiting, or it is void
    newest: int
    by_time: Transient[SortedList]

    def __init__(self) -> None:
        self.jobs, self.queues, self.holders, self.waiters, self.timers = {}, {}, {}, {}, {}
        self.newest = 0
        self.after_restore()

    def after_restore(self) -> None:
        self.by_time = SortedList(zip(self.timers.values(), self.timers, strict=True))

    def plan(self, timer: _Timer, at: float | None) -> None:
        """Sets a timer to a steady time, or removes it."""
        if (before := self.timers.pop(timer, None)) is not None:
            self.by_time.remove((before, timer))
        if at is not None:
            self.timers[timer] = at
            self.by_time.add((at, timer))

    def queue(self, name: str) -> _JobQueue:
        if name not in self.queues:
            self.queues[name] = _JobQueue()
        return self.queues[name]

    def add(self, name: str, item: object, added: float, next_number: Callable[[int], int]) -> int:
        self.newest = next_number(self.newest)
        self.jobs[self.newest] = _StoredJob(name, item, added)
        return self.newest


class JobMachine(Recipe, Generic[T]):
    """The base of :class:`Queue` and :class:`Outbox`. Their handles call these commands and queries."""

    emits: ClassVar[Any] = JobReady

    _jobs: _JobStore

    def _set_up(self) -> None:
        self._jobs = _JobStore()

    def _upgrade_items(self, convert: Callable[[Any], object]) -> None:
        for job in self._jobs.jobs.values():
            job.item = convert(job.item)

    # -- the calls of workers

    @command
    def take_job(
        self,
        name: Name,
        ticket: Ticket,
        visibility: Visibility,
        attempts: Annotated[int, msgspec.Meta(ge=1)] | None,
        wait: bool,
    ) -> Job[T] | None:
        """Returns the next job of a queue, and hides it for ``visibility`` seconds. The job gets at most ``attempts`` attempts.

        Returns None if there is no job, or if the group is paused. With ``wait``, the ticket then joins the wait list.
        """
        store, now = self._jobs, self.paxos.steady
        self._stop_waiting(ticket)
        if ticket in store.holders or (_TICKET, ticket) in store.timers:
            return None
        if self.paxos.paused:
            store.plan((_RESUME, name), now)  # this timer runs as soon as the pause ends
        else:
            self._handle_timers(2)  # an instance may add more timers than its `wake` handles
        queue, found = store.queue(name), None
        if queue.ready and not self.paxos.paused:
            id_, _ = queue.ready.popitem(last=False)
            job = store.jobs[id_]
            job.attempts += 1
            job.ticket, job.last = ticket, attempts is not None and job.attempts >= attempts
            store.holders[ticket] = id_
            store.plan((_JOB, id_), now + visibility)
            queue.taken += 1
            found = Job(id_, job.item, job.attempts, job.added, ticket)
        elif wait:
            queue.line[ticket], store.waiters[ticket] = None, name
            store.plan((_TICKET, ticket), now + TICKET_LIFETIME)
        self._tidy(name)
        return found

    @command
    def void_ticket(self, name: Name, ticket: Ticket, unsure: bool) -> None:
        """Withdraws a request. Its job returns to the front of the queue, and the attempt does not count.

        ``unsure`` says that a ``take_job`` with this ticket may still be in flight. That command then does nothing.
        """
        store = self._jobs
        waited = self._stop_waiting(ticket)
        if (id_ := store.holders.get(ticket)) is not None:
            self._detach(id_).attempts -= 1
            self._offer(id_, 0)
            store.queues[store.jobs[id_].queue].ready.move_to_end(id_, last=False)
        elif not waited and name in store.queues and store.queues[name].ready:
            self._call(name, 1)  # wake another worker: this one may have been woken for the ready job
        if unsure:
            store.plan((_TICKET, ticket), self.paxos.steady + TICKET_LIFETIME)

    @command
    def extend_job(self, ticket: Ticket, visibility: Visibility) -> bool:
        """Hides a job for ``visibility`` seconds from now. Returns False if the attempt of this ticket is over."""
        if (id_ := self._jobs.holders.get(ticket)) is not None:
            self._jobs.plan((_JOB, id_), self.paxos.steady + visibility)
        return id_ is not None

    @command
    def nack_job(
        self,
        ticket: Ticket,
        delay: Delay,
        error: Annotated[str, msgspec.Meta(max_length=LONGEST_ERROR)],
        spare: bool = False,
    ) -> bool:
        """Ends an attempt as failed. The job is retried after ``delay`` seconds. Returns False if the attempt was already over.

        With ``spare``, the job is retried even after its last attempt.
        """
        if (id_ := self._jobs.holders.get(ticket)) is not None:
            self._jobs.jobs[id_].last &= not spare
            self._fail(id_, delay, error)
        return id_ is not None

    @command
    def delete_job(self, name: Name, job: int) -> bool:
        """Deletes a job from a queue, whatever its state. Returns whether the job existed."""
        found = job in self._jobs.jobs and self._jobs.jobs[job].queue == name
        if found:
            self._detach(job)
            del self._jobs.jobs[job]
            self._tidy(name)
        return found

    @command
    def retry_job(self, name: Name, job: int) -> bool:
        """Requeues a dead letter, and resets its attempt count. Returns False if the job is not a dead letter of this queue."""
        found = name in self._jobs.queues and job in self._jobs.queues[name].dead
        if found:
            self._detach(job).attempts = 0
            self._offer(job, 0)
        return found

    @query
    def count_jobs(self, name: Name) -> Counts:
        """Returns the numbers of jobs in a queue."""
        queue = self._jobs.queues.get(name)
        return Counts() if queue is None else Counts(len(queue.ready), queue.delayed, queue.taken, len(queue.dead))

    @query
    def dead_jobs(
        self, name: Name, limit: Annotated[int, msgspec.Meta(ge=1, le=1000)], items: bool = True
    ) -> list[DeadLetter[T]]:
        """Returns the first dead letters of a queue, in the order of their death. Without ``items``, each ``item`` is None."""
        store = self._jobs
        ids = itertools.islice(store.queues[name].dead, limit) if name in store.queues else ()
        letters: list[DeadLetter[Any]] = []
        size = 0.0
        for id_ in ids:
            job = store.jobs[id_]
            letters.append(DeadLetter(id_, job.item if items else None, job.attempts, job.error))
            if (size := size + self._item_bytes(job.item)) > LETTER_BYTES:
                break
        return letters

    @query
    def job_item(self, job: int) -> Any:
        """Returns the item of a job, or None if the job is gone."""
        return self._jobs.jobs[job].item if job in self._jobs.jobs else None

    @query
    def ticket_holds(self, ticket: Ticket) -> tuple[int, int] | None:
        """Returns the id of the job that a ticket holds, and the number of the attempt. None: the ticket holds no job."""
        id_ = self._jobs.holders.get(ticket)
        return None if id_ is None else (id_, self._jobs.jobs[id_].attempts)

    @query
    def ticket_waits(self, ticket: Ticket) -> bool:
        """Returns whether a ticket is on a wait list, which means that its worker has not been woken."""
        return ticket in self._jobs.waiters

    # -- state transitions of a job

    def _add_job(self, name: str, item: T, delay: float) -> int:
        id_ = self._jobs.add(name, item, self.paxos.now, self.paxos.next_number)
        self._offer(id_, min(delay, 1e9))  # clamp the delay: a subclass's command may pass any number
        return id_

    def _offer(self, id_: int, delay: float) -> None:
        """Makes a job ready after ``delay`` seconds. The job is new, or it was detached."""
        name = self._jobs.jobs[id_].queue
        queue = self._jobs.queue(name)
        if delay > 0:
            queue.delayed += 1
            self._jobs.plan((_JOB, id_), self.paxos.steady + delay)
            return
        queue.ready[id_] = None
        if len(queue.ready) == 1:
            self._became_ready()
        if queue.line:
            self._call(name, 1)

    def _became_ready(self) -> None:
        """A hook that runs when a queue goes from no ready jobs to one."""

    def _detach(self, id_: int) -> _StoredJob:
        """Takes a job out of its present state: taken, delayed, ready or dead."""
        store, job = self._jobs, self._jobs.jobs[id_]
        queue = store.queues[job.queue]
        if job.ticket is not None:
            del store.holders[job.ticket]
            job.ticket = None
            queue.taken -= 1
        elif (_JOB, id_) in store.timers:
            queue.delayed -= 1
        else:
            del (queue.ready if id_ in queue.ready else queue.dead)[id_]
        store.plan((_JOB, id_), None)
        return job

    def _fail(self, id_: int, delay: float, error: str) -> None:
        job = self._detach(id_)
        job.error = error
        if job.last:
            self._jobs.queues[job.queue].dead[id_] = None
        else:
            self._offer(id_, delay)

    # -- the wait list

    def _call(self, name: str, count: int) -> None:
        waiting = self._jobs.queues[name].line
        for ticket in [*itertools.islice(waiting, count)]:
            self._stop_waiting(ticket)
            self.emit(CALLS + ticket, JobReady())
        self._tidy(name)

    def _stop_waiting(self, ticket: str) -> bool:
        store = self._jobs
        if (name := store.waiters.pop(ticket, None)) is not None:
            del store.queues[name].line[ticket]
            store.plan((_TICKET, ticket), None)
            self._tidy(name)
        return name is not None

    def _tidy(self, name: str) -> None:
        """Keeps the timer of a wait list running while both jobs and tickets wait. Forgets an empty queue."""
        store, queue = self._jobs, self._jobs.queues[name]
        if not (queue.ready and queue.line):
            queue.calls = 1
            store.plan((_WAIT_LIST, name), None)
            if not (queue.ready or queue.line or queue.taken or queue.delayed or queue.dead):
                del store.queues[name]
        elif (_WAIT_LIST, name) not in store.timers:
            store.plan((_WAIT_LIST, name), self.paxos.steady + (ANSWER if queue.calls < AT_ONCE else ANSWER / AT_ONCE))

    # -- timers

    def wake_at(self) -> float | None:
        return self._jobs.by_time[0][0] if self._jobs.timers else None

    def wake(self) -> None:
        self._handle_timers(AT_ONCE)

    def _handle_timers(self, most: int) -> None:
        store = self._jobs
        while most > 0 and store.timers and store.by_time[0][0] <= self.paxos.steady:
            kind, key = timer = store.by_time[0][1]
            most -= 1
            if kind == _WAIT_LIST:
                store.plan(timer, None)
                store.queues[key].calls = calls = min(2 * store.queues[key].calls, AT_ONCE)
                self._call(key, calls)
                most -= calls
            elif kind == _RESUME:
                store.plan(timer, None)
                self._became_ready()
            elif kind == _TICKET:
                if self._stop_waiting(key):
                    self.emit(CALLS + key, JobReady())
                store.plan(timer, None)
            elif store.jobs[key].ticket is not None:
                self._fail(key, 0, "the worker has not answered in time")
            else:
                self._detach(key)
                self._offer(key, 0)
