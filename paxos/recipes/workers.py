"""The calls that workers and operators make to a queue or an outbox. They work with asyncio and with threads.

A *ticket* is the random id of one request for a job; see :mod:`paxos.recipes.jobs`. A request that fails or is cancelled is
withdrawn, so that no job stays hidden. It is *unsure* if its ``take_job`` may still be in flight. A job is *unreadable* if this
process or the leader cannot decode its item, as during a rolling upgrade.
"""

import contextlib
import math
import os
import traceback
import weakref
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from paxos import Command, ConfigError, Overloaded, PaxosError
from paxos.api.waiting import blocking
from paxos.errors import Applied, NotAvailable, OutcomeUnknown, PartialOutcome, ResultNotKept, VersionRefused
from paxos.recipes.handle import TEMPORARY_ERRORS, Callee, Handle, logger, renewal_timeout
from paxos.recipes.jobs import AT_ONCE_SECONDS, CALLS, LONGEST_ERROR_CHARS, Counts, DeadLetter, Job, JobMachine
from paxos.recipes.loop_or_thread import Flag, Renewals
from paxos.recipes.subscriber import Subscriber

#: The longest pause between two attempts in seconds, unless the first pause is longer.
LONGEST_PAUSE_SECONDS: Final = 600.0
#: Seconds for which a clean-up may delay a cancellation or an error. The clean-up then continues in the background.
CLEAN_UP_SECONDS: Final = 1.0
#: The minimum retry delay of an unreadable job, in seconds. Without it, the same worker would take the job again at once.
UNREADABLE_PAUSE_SECONDS: Final = 0.1
#: While another worker of its process is on the wait list, a worker puts off its request for at most this many seconds.
PUT_OFF_SECONDS: Final = 0.25
OVERLOAD_PAUSE_SECONDS: Final = 0.25

# The jobs that ``with`` blocks of this process hold, by ticket.
_renewed: Final[dict[str, Renewals]] = {}
# For each process and queue: a flag that is set when the last worker to join the wait list has stopped waiting.
_last_waiters: Final[weakref.WeakValueDictionary[object, Flag]] = weakref.WeakValueDictionary()


@dataclass(frozen=True)
class Rules:
    """How a worker treats its jobs; see :meth:`Queue.on`. Raises InvalidValue or ConfigError."""

    visibility: float
    attempts: int | None
    pause: float

    def __post_init__(self) -> None:
        JobMachine.take_job("", "0" * 32, self.visibility, self.attempts, False)
        if isinstance(self.pause, bool) or not isinstance(self.pause, int | float) or not 0 <= self.pause <= 86400:
            raise ConfigError(f"pause={self.pause!r:.80} must be a number of seconds from 0 to 86,400")

    def pause_after(self, attempt: int) -> float:
        return min(self.pause * 2.0 ** min(attempt - 1, 60), max(LONGEST_PAUSE_SECONDS, self.pause))


class AsyncJobs[T = Any](Handle[JobMachine[Any]]):
    """An operator's interface to a queue or an outbox, for asyncio."""

    async def counts(self) -> Counts:
        """Returns the numbers of items that are ready, delayed, taken and dead."""
        return await self._read(self._machine_class.count_jobs(self._name))

    async def dead_letters(self, limit: int = 100) -> list[DeadLetter[T]]:
        """Returns the oldest dead letters, at most 1,000, and about 1 MiB of items. Retry or delete them to see the next ones."""
        with contextlib.suppress(TypeError, VersionRefused):  # an unreadable item must not hide the others
            return await self._read(self._machine_class.dead_jobs(self._name, limit))
        letters = await self._read(self._machine_class.dead_jobs(self._name, limit, False))
        for index, letter in enumerate(letters):
            with contextlib.suppress(TypeError, VersionRefused):
                letters[index] = replace(letter, item=await self._read(self._machine_class.job_item(letter.id)))
        return letters

    async def retry(self, id: int) -> bool:
        """Requeues a dead letter, and resets its attempt count. Returns False if there is no dead letter with this id."""
        return await self._execute(self._machine_class.retry_job(self._name, id))

    async def delete(self, id: int) -> bool:
        """Deletes a dead letter or any other item. Returns whether it existed. A worker that is processing it keeps running."""
        return await self._execute(self._machine_class.delete_job(self._name, id))


class SyncJobs[T = Any](Handle[JobMachine[Any]]):
    """Like :class:`AsyncJobs`, but for threads."""

    counts = blocking(AsyncJobs.counts)
    retry = blocking(AsyncJobs.retry)
    delete = blocking(AsyncJobs.delete)
    dead_letters = blocking(AsyncJobs[T].dead_letters)


class Worker(Handle[JobMachine[Any]]):
    """Takes jobs, and ends their attempts. Each of its clean-up commands is idempotent."""

    def __init__(self, callee: Callee, rules: Rules) -> None:
        super().__init__(callee)
        self.rules = rules

    async def take(self, seconds: float) -> Job[Any] | None:
        """Returns the next job, or None if there is none for ``seconds``."""
        until, unreadable = self._runner.now() + seconds, set()
        # The queue is probably empty. Workers that put off their requests join the wait list together, in one write.
        if seconds > 0 and (last := _last_waiters.get((os.getpid(), self._callee))) is not None:
            await last.wait_for(min(seconds, PUT_OFF_SECONDS))
            last.set()
        while True:
            with contextlib.suppress(ResultNotKept):  # retry: the job is back in the queue, before the untried ones
                job = await self._take(until)
                if not isinstance(job, int):  # an int is the id of an unreadable job
                    return job
                # A call that does not wait still looks at each ready job once.
                if self._runner.now() >= until and (seconds > 0 or job in unreadable):
                    return None
                unreadable.add(job)

    async def take_many(self, count: int, done: Sequence[Job[Any]] = ()) -> list[Job[Any]]:
        """Takes up to ``count`` ready jobs in one write, which also deletes the jobs ``done``. Does not wait for jobs."""
        tickets, jobs = [self._runner.new_id().hex() for _ in range(count)], []
        acks = [self._machine_class.delete_job(self._name, job.id) for job in done]
        # Under load, this write waits longer than an ack would. So the renewals go on until it has ended.
        renewals = [_renewed.pop(job.ticket, None) for job in done]
        try:
            try:
                calls = [*acks, *[self._request(each, False) for each in tickets]]
                outcomes = await self._execute_all(calls, self._timeout)
            except PartialOutcome as error:
                outcomes = list(error.outcomes)
            except Applied as error:
                outcomes = [error] * len(calls)
            for ticket, outcome in zip([*[job.ticket for job in done], *tickets], outcomes, strict=True):
                if type(outcome) in (Applied, str):
                    await self._fail_unreadable(ticket, outcome)
                elif isinstance(outcome, BaseException):
                    raise outcome
                elif isinstance(outcome, Job):
                    jobs.append(outcome)
        except GeneratorExit:
            raise  # the event loop is gone
        except BaseException as error:
            await self.give_back(tickets, *acks, unsure=True)
            if isinstance(error, ResultNotKept):
                return []
            raise
        finally:
            for each in filter(None, renewals):
                each.stop()
        return jobs

    async def give_back(self, tickets: Sequence[str], *acks: Command[bool], unsure: bool) -> None:
        """Withdraws requests for jobs; see :meth:`JobMachine.void_ticket`. The write also has the ``acks``."""
        void = self._machine_class.void_ticket
        await self._clean_up(*acks, *[void(self._name, each, unsure) for each in reversed(tickets)])

    def _request(self, ticket: str, wait: bool) -> Command[Job[Any] | str | None]:
        return self._machine_class.take_job(self._name, ticket, self.rules.visibility, self.rules.attempts, wait)

    async def _execute_all(self, calls: Sequence[Command[Any]], timeout: float) -> list[Any]:
        if len(calls) == 1:  # with `execute`, a single call can share a batch with other workers' calls
            return [await self._execute(calls[0], timeout=timeout)]
        return list(await self._runner.result(self._group.execute_many(calls, timeout=timeout, machine=self._machine)))

    async def _ask(self, ticket: str, wait: bool) -> Job[Any] | int | None:
        """Returns the next job, or only its id if it is unreadable. Overload ends the call only at its timeout."""
        left, until = self._timeout, self._runner.now() + self._timeout
        while True:
            try:
                job = await self._execute(self._request(ticket, wait), timeout=left)
            except Overloaded as error:
                if (left := until - self._runner.now() - OVERLOAD_PAUSE_SECONDS) <= 0:
                    raise NotAvailable(f"the group has had no capacity for {self._timeout:g} s: {error}") from error
                await self._runner.sleep(OVERLOAD_PAUSE_SECONDS)
                continue
            except Applied as error:
                if type(error) is not Applied:
                    raise
                job = str(error)
            return await self._fail_unreadable(ticket, job) if isinstance(job, str) else job

    async def _fail_unreadable(self, ticket: str, error: Applied | str) -> int:
        """Fails the attempt at an unreadable job, so that it blocks no other. Returns its id, or 0 if the attempt was over."""
        if (held := await self._read(self._machine_class.ticket_holds(ticket))) is None:
            return 0
        id_, attempt = held
        logger.warning("attempt %d at job %d has failed: %s", attempt, id_, error)
        pause = replace(self.rules, pause=max(self.rules.pause, UNREADABLE_PAUSE_SECONDS)).pause_after(attempt)
        # `spare` prevents a dead letter: during a deployment, the job may be unreadable for all workers for a while.
        await self._execute(self._machine_class.nack_job(ticket, pause, _short(str(error)), spare=True))
        return id_

    async def _take(self, until: float) -> Job[Any] | int | None:
        """Like :meth:`_ask`, but it waits, and asks again after each wake-up, until the time ``until``."""
        wait, unsure, ended = self._runner.now() < until, True, self._runner.flag()
        with (subscriber := Subscriber.borrow(self._callee)) as id_:
            ticket = id_.hex()
            try:
                while (job := await self._ask(ticket, wait)) is None and wait:
                    unsure = False
                    _last_waiters[os.getpid(), self._callee] = ended
                    if await subscriber.wait(CALLS, id_, self._machine_class.ticket_waits(ticket), True, until) is None:
                        break
                    unsure = True
                else:
                    return job
            except GeneratorExit:
                raise  # the event loop is gone
            except BaseException as error:
                await self.give_back([ticket], unsure=unsure)
                if type(error) is OutcomeUnknown:
                    text = f"the queue {self._name!r} has not answered in time. No job was taken"
                    raise NotAvailable(text) from error
                raise
            finally:
                with contextlib.suppress(RuntimeError):  # the event loop is gone
                    ended.set()  # not at the wake-up: the workers behind this one would take its job
        await self.give_back([ticket], unsure=False)
        return None

    async def _clean_up(self, *calls: Command[Any]) -> None:
        """Executes clean-up commands. Retries them in the background if the caller is cancelled again or the node is cut off."""
        try:
            await self._execute_all(calls, CLEAN_UP_SECONDS)
        except (PartialOutcome, *TEMPORARY_ERRORS):
            self._clean_up_later(*calls)
        except (PaxosError, TypeError) as error:  # the original call has usually raised the same error
            logger.debug("%r has failed: %s", calls[0], error)
        except BaseException:
            self._clean_up_later(*calls)
            raise

    def _clean_up_later(self, *calls: Command[Any]) -> None:
        attempt = partial(self._execute_all, calls, self._timeout)
        self._runner.try_to_spawn(self._insist(attempt, self.rules.visibility + min(self._timeout, 600)), "paxos-queue")

    async def _settle(self, jobs: Sequence[Job[Any]], *calls: Command[bool]) -> bool:
        """Ends the attempts at these jobs. A ``with`` block around one of the jobs then does nothing on exit."""
        for job in jobs:
            if (renewals := _renewed.pop(job.ticket, None)) is not None:
                renewals.stop()
        try:
            return all(await self._execute_all(calls, self._timeout))
        except BaseException:
            self._clean_up_later(*calls)
            raise

    async def ack(self, *jobs: Job[Any]) -> bool:
        return await self._settle(jobs, *[self._machine_class.delete_job(self._name, _checked(job).id) for job in jobs])

    async def nack(self, job: Job[Any], delay: float, error: str) -> bool:
        return await self._settle([job], self._machine_class.nack_job(_checked(job).ticket, delay, _short(error)))

    async def extend(self, job: Job[Any], seconds: float | None) -> bool:
        seconds = self.rules.visibility if seconds is None else seconds
        return await self._execute(self._machine_class.extend_job(_checked(job).ticket, seconds))

    # -- blocks

    async def begin(self, job: Job[Any], block: object, limit: float = math.inf) -> None:
        """Keeps extending a job until :meth:`end`, but for no more than ``limit`` seconds, and only while ``block`` exists."""
        renewals, until = Renewals(self._runner, "paxos-queue"), self._runner.now() + limit
        try:
            renewals.start(self.rules.visibility / 4, partial(self._renew, job, weakref.ref(block), until))
        except RuntimeError:  # threads have run out
            await self.give_back([job.ticket], unsure=False)
            raise
        _renewed[job.ticket] = renewals

    async def _renew(self, job: Job[Any], block: weakref.ref[object], until: float) -> float | None:
        if is_gone := block() is None:  # nobody can call `end` any more, for example after a KeyboardInterrupt
            _renewed.pop(job.ticket, None)
        if is_gone or self._runner.now() >= until:
            return None
        period, extend = self.rules.visibility / 4, self._machine_class.extend_job(job.ticket, self.rules.visibility)
        try:
            holds = await self._execute(extend, timeout=renewal_timeout(self.rules.visibility, 3 * period))
        except PaxosError as error:  # leaving the block will hit a lasting error, too
            return period if isinstance(error, TEMPORARY_ERRORS) else None
        if not holds and job.ticket in _renewed:
            logger.warning("job %d was deleted, or its time ran out. Another worker may have it now", job.id)
        return period if holds else None

    async def end(self, job: Job[Any], error: BaseException | None, *, stopped: bool) -> None:
        """Ends the block of a job. An exception of the block is a failed attempt. ``stopped``: the worker was interrupted."""
        if error is None:
            if job.ticket in _renewed:
                await self.ack(job)
        elif (renewals := _renewed.pop(job.ticket, None)) is not None:
            renewals.stop()
            # Stopping a worker does not mean that the job is bad, so the next worker need not wait.
            delay = AT_ONCE_SECONDS if stopped else self.rules.pause_after(job.attempt)
            nack = self._machine_class.nack_job(job.ticket, delay, _short(_described(error)))
            if not isinstance(error, GeneratorExit):
                await self._clean_up(nack)
            else:  # a coroutine that is being closed must not wait
                self._clean_up_later(nack)


def _checked(job: Job[Any]) -> Job[Any]:
    if not isinstance(job, Job):
        raise TypeError(f"this method takes the Job that the queue has given, not {job!r:.80}")
    return job


def _described(error: BaseException) -> str:
    return "".join(traceback.format_exception_only(error)).strip()  # this also works if str() of the error fails


def _short(error: str) -> str:
    return error[:LONGEST_ERROR_CHARS] if isinstance(error, str) else error
