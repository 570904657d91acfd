"""The state of queues and outboxes: jobs that are delivered at least once (rule 53).

A worker labels each request for a job with a random *ticket*. The ticket gets a job, or it joins its queue's wait list. A new
job *calls* one ticket with an event, and its worker asks again. Nothing is reserved for a called worker, because it may be dead.
If nobody takes the job, more and more tickets are called.

    added -> delayed -> ready -> taken -> deleted by an ack
                ^         ^        |
                +---------+--------+  a nack or a timeout; after the last attempt, the job is dead until `retry_job`

A job without a delay is ready at once. A job's timer ends its delay or its visibility timeout. A *void* ticket was withdrawn,
and a late ``take_job`` with it does nothing. Timers use *steady time*, the monotonic clock that the log records. A group is
*paused* if it was restored as a copy; it then hands out no jobs.
"""

import itertools
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Final

import msgspec

from paxos import Table, command, query
from paxos.recipes.base import Recipe, schedule
from paxos.typed.tables._transaction import store_of
from paxos.typed.tables.stored import copy_for

#: The topic prefix of the event that wakes the worker of a waiting ticket. The rest of the topic is the ticket.
CALLS: Final = "queues/"
#: Woken workers have this many seconds to take a job. After that, twice as many workers are woken.
ANSWER_SECONDS: Final = 0.2
#: The maximum number of timers that one ``wake`` handles, and of waiting workers that it notifies.
MOST_WAKES: Final = 32
#: Seconds after which a ticket expires. A live worker then asks again, so only dead workers drop off the wait list.
TICKET_SECONDS: Final = 3600.0
#: A nack with this delay puts its job before the untried ones at once. Without any delay, the job goes behind them.
AT_ONCE_SECONDS: Final = 1e-9
#: After so many attempts, a job that comes back goes behind the others. Jobs that always fail would otherwise starve them.
PREFERRED_ATTEMPTS: Final = 10
#: The maximum length of the error text that a job stores, in characters.
LONGEST_ERROR_CHARS: Final = 1000
#: A list of dead letters stops once its items exceed this many bytes.
LETTER_BYTES: Final = 1 << 20

Name = Annotated[str, msgspec.Meta(max_length=1000)]
Ticket = Annotated[str, msgspec.Meta(min_length=32, max_length=32)]
Delay = Annotated[float, msgspec.Meta(ge=0, le=365 * 86400)]
Visibility = Annotated[float, msgspec.Meta(ge=0.1, le=365 * 86400)]
_Timer = tuple[int, str]  # the kind, and the job, the ticket or the queue
_JOB, _TICKET, _WAIT_LIST, _RESUME = range(4)  # the kinds of timers


@dataclass(frozen=True)
class Job[T = Any]:
    """One attempt of a worker at an item."""

    id: int
    """The number of the item. It is never used again, not even after a restore. It needs 63 bits: in JSON, send it as text."""
    item: T
    attempt: int
    """The number of attempts at the item, including this one."""
    added: float
    """The agreed time at which the item was added, in seconds since 1970."""
    ticket: str = field(repr=False)
    """Uniquely identifies this attempt."""


@dataclass(frozen=True)
class DeadLetter[T = Any]:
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
    added: float
    place: int = 0  # among the ready or the dead jobs of the queue; 0: it is neither
    attempts: int = 0
    ticket: str | None = None  # the ticket of the running attempt
    last: bool = False  # whether that attempt is the last one
    error: str = ""


@dataclass(slots=True)
class _JobQueue:
    """The numbers of jobs and of waiting tickets. A table would have to count them one by one."""

    ready: int = 0
    delayed: int = 0
    taken: int = 0
    dead: int = 0
    waiting: int = 0
    calls: int = 1  # how many waiting workers the last round has woken
    places: int = 0

    def next_place(self) -> int:
        """Returns a place behind all others. Its negative is before all untried jobs."""
        self.places += 1
        return self.places


def _timer_of(id_: int) -> _Timer:
    return _JOB, f"{id_:020}"  # with the zeros, jobs that are due at the same time keep their order


class JobMachine[T = Any](Recipe):
    """The base of :class:`Queue` and :class:`Outbox`. Their handles call these commands and queries."""

    emits: ClassVar[Any] = JobReady
    _paxos_urgent: ClassVar[tuple[bytes, ...]] = b"extend_job(", b"delete_job(", b"nack_job(", b"void_ticket("
    _paxos_unordered: ClassVar[tuple[bytes, ...]] = b"extend_job(", b"delete_job(", b"void_ticket("

    _jobs: Table[int, _StoredJob]
    _job_items: Table[int, Any]  # separate from the jobs, because an item may be large, and its job changes often
    _job_queues: Table[str, _JobQueue]
    _ready_jobs: Table[tuple[str, int], int]  # by queue and place
    _dead_jobs: Table[tuple[str, int], int]
    _job_holders: Table[str, int]  # the job of each ticket that has one
    _job_waiters: Table[str, tuple[str, int]]  # the queue and the place of each waiting ticket
    _job_wait_lists: Table[tuple[str, int], str]  # the reverse
    _job_timers: Table[_Timer, float]  # a ticket with a timer is waiting, or it is void
    _job_schedule: Table[tuple[float, _Timer], None]
    _paxos_newest_job: int = 0

    # -- the calls of workers

    @command
    def take_job(
        self,
        name: Name,
        ticket: Ticket,
        visibility: Visibility,
        attempts: Annotated[int, msgspec.Meta(ge=1)] | None,
        wait: bool,
    ) -> Job[T] | str | None:
        """Returns the next job of a queue, and hides it for ``visibility`` seconds. The job gets at most ``attempts`` attempts.

        Returns None if there is no job, or if the group is paused. With ``wait``, the ticket then joins the wait list.
        If only another release can read the item, the ticket still takes the job, and the result is a text with the reason.
        """
        now = self.paxos.steady
        self._stop_waiting(ticket)
        if ticket in self._job_holders or (_TICKET, ticket) in self._job_timers:
            return None
        if self.paxos.paused:
            self._plan_job_timer((_RESUME, name), now)  # this timer runs as soon as the pause ends
        else:
            self._handle_timers(2)  # an instance may add more timers than its `wake` handles
        queue, found = self._job_queue(name), None
        if queue.ready and not self.paxos.paused:
            id_ = next(iter(self._ready_jobs.values(prefix=(name,))))
            job = self._detach(id_)
            job.attempts += 1
            job.ticket, job.last = ticket, attempts is not None and job.attempts >= attempts
            self._job_holders[ticket] = id_
            self._plan_job_timer(_timer_of(id_), now + visibility)
            queue.taken += 1
            why = store_of(self._job_items).why_unreadable(id_)
            found = f"its item{why}" if why else Job(id_, self._item_of_job(id_), job.attempts, job.added, ticket)
        elif wait:
            self._job_waiters[ticket] = place = name, queue.next_place()
            self._job_wait_lists[place] = ticket
            queue.waiting += 1
            self._plan_job_timer((_TICKET, ticket), now + TICKET_SECONDS)
        self._tidy(name)
        return found

    @command
    def void_ticket(self, name: Name, ticket: Ticket, unsure: bool) -> None:
        """Withdraws a request. Its job goes before the untried ones, and the attempt does not count.

        ``unsure`` says that a ``take_job`` with this ticket may still be in flight. That command then does nothing.
        """
        waited = self._stop_waiting(ticket)
        if (id_ := self._job_holders.get(ticket)) is not None:
            self._detach(id_).attempts -= 1
            self._offer(id_, 0, first=True)
        elif not waited and name in self._job_queues and self._job_queues[name].ready:
            self._call(name, 1)  # wake another worker: this one may have been woken for the ready job
        if unsure:
            self._plan_job_timer((_TICKET, ticket), self.paxos.steady + TICKET_SECONDS)

    @command
    def extend_job(self, ticket: Ticket, visibility: Visibility) -> bool:
        """Hides a job for ``visibility`` seconds from now. Returns False if the attempt of this ticket is over."""
        if (id_ := self._job_holders.get(ticket)) is not None:
            self._plan_job_timer(_timer_of(id_), self.paxos.steady + visibility)
        return id_ is not None

    @command
    def nack_job(
        self,
        ticket: Ticket,
        delay: Delay,
        error: Annotated[str, msgspec.Meta(max_length=LONGEST_ERROR_CHARS)],
        spare: bool = False,
    ) -> bool:
        """Ends an attempt as failed. The job is retried after ``delay`` seconds. Returns False if the attempt was already over.

        With ``spare``, the job is retried even after its last attempt.
        """
        if (id_ := self._job_holders.get(ticket)) is not None:
            self._jobs[id_].last &= not spare
            self._fail(id_, delay, error)
        return id_ is not None

    @command
    def delete_job(self, name: Name, job: int) -> bool:
        """Deletes a job from a queue, whatever its state. Returns whether the job existed."""
        job = int(job)  # a bool is a valid argument, but no valid key
        found = job in self._jobs and self._jobs[job].queue == name
        if found:
            self._detach(job)
            del self._jobs[job], self._job_items[job]
            self._tidy(name)
        return found

    @command
    def retry_job(self, name: Name, job: int) -> bool:
        """Requeues a dead letter, and resets its attempt count. Returns False if the job is not a dead letter of this queue."""
        found = (job := int(job)) in self._jobs and self._dead_jobs.get((name, self._jobs[job].place)) == job
        if found:
            self._detach(job).attempts = 0
            self._offer(job, 0)
        return found

    @query
    def count_jobs(self, name: Name) -> Counts:
        """Returns the numbers of jobs in a queue."""
        queue = self._job_queues.get(name)
        return Counts() if queue is None else Counts(queue.ready, queue.delayed, queue.taken, queue.dead)

    @query
    def dead_jobs(
        self, name: Name, limit: Annotated[int, msgspec.Meta(ge=1, le=1000)], items: bool = True
    ) -> list[DeadLetter[T]]:
        """Returns the first dead letters of a queue, in the order of their death. Without ``items``, each ``item`` is None."""
        letters: list[DeadLetter[Any]] = []
        size = 0.0
        for id_ in itertools.islice(self._dead_jobs.values(prefix=(name,)), limit):
            job, item = self._jobs[id_], None
            if not store_of(self._job_items).why_unreadable(id_):
                item = self._item_of_job(id_)
            letters.append(DeadLetter(id_, item if items else None, job.attempts, job.error))
            if (size := size + self._item_bytes(item)) > LETTER_BYTES:
                break
        return letters

    @query
    def job_item(self, job: int) -> Any:
        """Returns the item of a job, or None if the job is gone."""
        return self._item_of_job(int(job))

    @query
    def ticket_holds(self, ticket: Ticket) -> tuple[int, int] | None:
        """Returns the id of the job that a ticket holds, and the number of the attempt. None: the ticket holds no job."""
        id_ = self._job_holders.get(ticket)
        return None if id_ is None else (id_, self._jobs[id_].attempts)

    @query
    def ticket_waits(self, ticket: Ticket) -> bool:
        """Returns whether a ticket is on a wait list, which means that its worker has not been woken."""
        return ticket in self._job_waiters

    def _item_of_job(self, id_: int) -> Any:
        return self._hand_out(self._job_items, self._job_items.get(id_))

    def _job_queue(self, name: str) -> _JobQueue:
        return self._job_queues.get(name) or self._job_queues.setdefault(name, _JobQueue())

    # -- state transitions of a job

    def _add_job(self, name: str, item: T, delay: float) -> int:
        item, delay = copy_for(self._job_items, item), min(delay, 1e9)  # a subclass's command may pass any number
        id_ = self._paxos_newest_job = self.paxos.next_number(self._paxos_newest_job)
        self._jobs[id_], self._job_items[id_] = _StoredJob(name, self.paxos.now), item
        self._offer(id_, delay)
        return id_

    def _offer(self, id_: int, delay: float, *, first: bool = False, returns: bool = False) -> None:
        """Makes a job ready after ``delay`` seconds. The job is new, or it was detached."""
        job = self._jobs[id_]
        queue = self._job_queue(name := job.queue)
        if delay > AT_ONCE_SECONDS:
            queue.delayed += 1
            self._plan_job_timer(_timer_of(id_), self.paxos.steady + delay)
            return
        place = queue.next_place()
        job.place = -place if first else place - (1 << 62) if returns else place  # returning jobs keep their order
        self._ready_jobs[name, job.place] = id_
        queue.ready += 1
        if queue.ready == 1:
            self._became_ready()
        if queue.waiting:
            self._call(name, 1)

    def _became_ready(self) -> None:
        """A hook that runs when a queue goes from no ready jobs to one."""

    def _detach(self, id_: int) -> _StoredJob:
        """Takes a job out of its present state: taken, delayed, ready or dead."""
        job = self._jobs[id_]
        queue = self._job_queues[job.queue]
        if not job.place:
            self._plan_job_timer(_timer_of(id_), None)
        if job.ticket is not None:
            del self._job_holders[job.ticket]
            job.ticket = None
            queue.taken -= 1
        elif not job.place:
            queue.delayed -= 1
        elif (job.queue, job.place) in self._dead_jobs:
            del self._dead_jobs[job.queue, job.place]
            queue.dead -= 1
        else:
            del self._ready_jobs[job.queue, job.place]
            queue.ready -= 1
        job.place = 0
        return job

    def _fail(self, id_: int, delay: float, error: str) -> None:
        job = self._detach(id_)
        job.error = error
        if job.last:
            queue = self._job_queues[job.queue]
            job.place = queue.next_place()
            self._dead_jobs[job.queue, job.place] = id_
            queue.dead += 1
        else:
            self._offer(id_, delay, returns=delay > 0 and job.attempts < PREFERRED_ATTEMPTS)

    # -- the wait list

    def _call(self, name: str, count: int) -> None:
        """Wakes the workers of the first ``count`` waiting tickets, and takes these tickets off the wait list."""
        for ticket in [*itertools.islice(self._job_wait_lists.values(prefix=(name,)), count)]:
            self._stop_waiting(ticket)
            self.emit(CALLS + ticket, JobReady())
        self._tidy(name)

    def _stop_waiting(self, ticket: str) -> bool:
        """Takes a ticket off its wait list. Returns whether it was on one."""
        if (place := self._job_waiters.get(ticket)) is not None:
            del self._job_waiters[ticket], self._job_wait_lists[place]
            self._job_queues[name := place[0]].waiting -= 1
            self._plan_job_timer((_TICKET, ticket), None)
            self._tidy(name)
        return place is not None

    def _tidy(self, name: str) -> None:
        """Keeps the timer of a wait list running while both jobs and tickets wait. Forgets an empty queue."""
        queue = self._job_queues[name]
        if not (queue.ready and queue.waiting):
            queue.calls = 1
            self._plan_job_timer((_WAIT_LIST, name), None)
            if not (queue.ready or queue.waiting or queue.taken or queue.delayed or queue.dead):
                del self._job_queues[name]
        elif (_WAIT_LIST, name) not in self._job_timers:
            self._plan_job_timer(
                (_WAIT_LIST, name),
                self.paxos.steady + (ANSWER_SECONDS if queue.calls < MOST_WAKES else ANSWER_SECONDS / MOST_WAKES),
            )

    # -- timers

    def _plan_job_timer(self, timer: _Timer, at: float | None) -> None:
        schedule(self._job_timers, self._job_schedule, timer, at)

    def wake_at(self) -> float | None:
        return next(iter(self._job_schedule))[0] if self._job_timers else None

    def wake(self) -> None:
        self._handle_timers(MOST_WAKES)

    def _handle_timers(self, most: int) -> None:
        while most > 0 and self._job_timers and (first := next(iter(self._job_schedule)))[0] <= self.paxos.steady:
            kind, key = timer = first[1]
            most -= 1
            if kind == _WAIT_LIST:
                self._plan_job_timer(timer, None)
                self._job_queues[key].calls = calls = min(2 * self._job_queues[key].calls, MOST_WAKES)
                self._call(key, calls)
                most -= calls
            elif kind == _RESUME:
                self._plan_job_timer(timer, None)
                self._became_ready()
            elif kind == _TICKET:
                if self._stop_waiting(key):
                    self.emit(CALLS + key, JobReady())
                self._plan_job_timer(timer, None)
            elif self._jobs[id_ := int(key)].ticket is not None:
                self._fail(id_, AT_ONCE_SECONDS, "the worker has not answered in time")
            else:
                self._offer(id_, 0, returns=0 < self._detach(id_).attempts < PREFERRED_ATTEMPTS)
