"""Named queues. Each item is delivered at least once: it is redelivered unless its worker acknowledges it in time."""

import math
import os
from typing import Any, Self, overload

from paxos import Group, SyncGroup, command
from paxos.api.waiting import blocking, finish
from paxos.recipes.handle import AnyGroup, Callee, Handle, wait_limit
from paxos.recipes.jobs import Delay, Job, JobMachine, Name
from paxos.recipes.workers import AsyncJobs, Rules, SyncJobs, Worker


class Queue[T = Any](JobMachine[T]):
    """A state machine with any number of queues. Names have up to 1,000 characters. :meth:`on` returns one queue.

    Items are plain data, and workers get exact copies. Name classes of your own in a subclass, so that the nodes know them:
    ``class Mails(Queue[Welcome | Invoice])``. The commands of a subclass may call ``self.put``.
    """

    @command
    def put(self, name: Name, item: Any, delay: Delay = 0) -> int:
        """Adds a copy of an item to a queue, and returns its id. A worker can take it after ``delay`` seconds."""
        return self._add_job(name, item, delay)

    @overload
    @classmethod
    def on(
        cls, group: Group, name: str, *, visibility: float = 30.0, attempts: int | None = 10, pause: float = 1.0,
        machine: int | None = None, timeout: float = 10.0,
    ) -> AsyncQueue[T]: ...  # fmt: skip
    @overload
    @classmethod
    def on(
        cls, group: SyncGroup, name: str, *, visibility: float = 30.0, attempts: int | None = 10, pause: float = 1.0,
        machine: int | None = None, timeout: float = 10.0,
    ) -> SyncQueue[T]: ...  # fmt: skip
    @classmethod
    def on(
        cls, group: AnyGroup, name: str, *, visibility: float = 30.0, attempts: int | None = 10, pause: float = 1.0,
        machine: int | None = None, timeout: float = 10.0,
    ) -> AsyncQueue[T] | SyncQueue[T]:  # fmt: skip
        """Returns the queue ``name`` of a node, a client or a group, for asyncio or for threads.

        The first three options concern the jobs that this object takes.

        :param visibility: seconds after the last sign of life of a worker until another one can take its job.
        :param attempts: an item becomes a dead letter when the attempt with this number fails. None: never.
        :param pause: seconds until the next attempt, after an exception in the block of ``job()``. The pause doubles with each
            attempt, up to 10 minutes.
        :param machine: the id of the state machine; see :meth:`paxos.Group.execute`.
        :param timeout: seconds that each call may take. A waiting worker gets :exc:`paxos.NotAvailable` after this long without a
            node that knows a leader.
        :raises InvalidValue, ConfigError: the name or an option is not valid.
        """
        callee, rules = Callee(cls, group, machine, timeout, name), Rules(visibility, attempts, pause)
        return (AsyncQueue if isinstance(group, Group) else SyncQueue)(callee, rules)


class _QueueHandle(Handle[Queue[Any]]):
    def __init__(self, callee: Callee, rules: Rules) -> None:
        super().__init__(callee)
        self._machine_class.count_jobs(self._name)  # checks the name
        self._worker = Worker(callee, rules)


class AsyncQueue[T = Any](_QueueHandle, AsyncJobs[T]):
    """A queue, for asyncio. :meth:`Queue.on` returns it. Several tasks may use the same object.

    ``async for job in queue`` calls :meth:`get` again and again. The errors are those of :meth:`paxos.Group.execute`.
    """

    async def put(self, item: T, *, delay: float = 0.0, key: str | None = None) -> int:
        """Adds an item, and returns its id. A worker can take it after ``delay`` seconds.

        Calls with the same ``key`` add only one item.
        """
        return await self._execute(self._machine_class.put(self._name, item, delay), key)

    def job(self) -> AsyncJobBlock[T]:
        """Waits for a job, and keeps it while a block runs: ``async with queue.job() as job:``.

        Leaving the block calls :meth:`ack`. An exception calls :meth:`nack`, and propagates to the caller. If the block has
        called either method itself, the exit does nothing. The block is not interrupted if the worker loses the job, for example
        because it is cut off. So a job may run twice at the same time.
        """
        return AsyncJobBlock(self._worker)

    @overload
    async def get(self, timeout: None = None) -> Job[T]: ...
    @overload
    async def get(self, timeout: float) -> Job[T] | None: ...
    async def get(self, timeout: float | None = None) -> Job[T] | None:
        """Waits for a job, and hides it for ``visibility`` seconds. Returns None after ``timeout`` seconds without one.

        A call that is cancelled or fails hides no job, and uses up no attempt. An item that this process cannot read counts as a
        failed attempt: the call logs it, and goes on with the next item.
        """
        return await self._worker.take(wait_limit(timeout))

    async def ack(self, job: Job[T]) -> bool:
        """Deletes an item, because its work is done. A late ack works, too. Returns False if the item was already gone."""
        return await self._worker.ack(job)

    async def nack(self, job: Job[T], *, delay: float = 0.0, error: str = "") -> bool:
        """Ends an attempt as failed. The item is retried after ``delay`` seconds, or it becomes a dead letter with ``error``.

        Returns False, and changes nothing, if the attempt was already over.
        """
        return await self._worker.nack(job, delay, error)

    async def extend(self, job: Job[T], seconds: float | None = None) -> bool:
        """Hides a job for ``seconds`` from now, or for ``visibility``. Returns False if the attempt was already over."""
        return await self._worker.extend(job, seconds)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Job[T]:
        return await self.get()


class SyncQueue[T = Any](_QueueHandle, SyncJobs[T]):
    """Like :class:`AsyncQueue`, but for threads: ``with queue.job() as job:``, or ``for job in queue:``."""

    put = blocking(AsyncQueue[T].put)
    ack = blocking(AsyncQueue.ack)
    nack = blocking(AsyncQueue.nack)
    extend = blocking(AsyncQueue.extend)

    def job(self) -> SyncJobBlock[T]:
        """Waits for a job, and keeps it while a block runs; see :meth:`AsyncQueue.job`. Other threads extend the job."""
        return SyncJobBlock(self._worker)

    @overload
    def get(self, timeout: None = None) -> Job[T]: ...
    @overload
    def get(self, timeout: float) -> Job[T] | None: ...
    def get(self, timeout: float | None = None) -> Job[T] | None:
        """Waits for a job; see :meth:`AsyncQueue.get`."""
        job: Job[T] | None = finish(AsyncQueue.get(self, timeout))  # type: ignore[call-overload]
        return job

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Job[T]:
        return self.get()


class _JobBlock[T = Any]:
    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._used = False

    async def _enter(self) -> Job[T]:
        if self._used:
            raise RuntimeError("each block needs its own call of job()")
        self._used = True
        job = await self._worker.take(math.inf)
        assert job is not None
        self._job, self._process = job, os.getpid()
        await self._worker.begin(job, self)
        return job

    async def _exit(self, _type: object, error: BaseException | None, _trace: object) -> None:
        if self._process == os.getpid():  # after a fork in the block, the job belongs to the parent
            await self._worker.end(self._job, error, stopped=not isinstance(error, Exception))


class AsyncJobBlock[T = Any](_JobBlock[T]):
    """The result of :meth:`AsyncQueue.job`."""

    async def __aenter__(self) -> Job[T]:
        return await self._enter()

    __aexit__ = _JobBlock._exit


class SyncJobBlock[T = Any](_JobBlock[T]):
    """The result of :meth:`SyncQueue.job`."""

    def __enter__(self) -> Job[T]:
        return finish(self._enter())

    __exit__ = blocking(_JobBlock._exit)
