"""Ready-made parts for services: a dict, counters, locks, queues, an outbox, and a job for one node.

Begin with ``Dict.on``, ``Counter.on``, ``Lock.on``, ``Queue.on``, ``run_outbox`` or ``run_on_leader``. ``paxos help recipes``
has examples. The public commands and queries are those of ``Counter``, those of ``Dict`` except ``page``, ``Lock.holder``,
``Queue.put`` and ``Queue.count_jobs``. All others are private.
"""

# counter, dictionary, lock, queue, outbox, leader   one recipe each
# jobs, workers                                      the state and the calls that queues and outboxes share
# base, handle                                       the base classes of the state machines, and of their callers
# loop_or_thread, subscriber, thread_pool            how a recipe waits, with asyncio or with threads

from paxos.recipes.counter import AsyncCounter, Counter, SyncCounter
from paxos.recipes.dictionary import AsyncDict, AsyncWatch, Change, Dict, SyncDict, SyncWatch
from paxos.recipes.jobs import Counts, DeadLetter, Job
from paxos.recipes.leader import run_on_leader
from paxos.recipes.lock import AsyncLock, Lock, LockBusy, LockLost, SyncLock
from paxos.recipes.outbox import Effect, Outbox, run_outbox
from paxos.recipes.queue import AsyncQueue, Queue, SyncQueue
from paxos.recipes.workers import AsyncJobs, SyncJobs

__all__ = [
    "AsyncCounter",
    "AsyncDict",
    "AsyncJobs",
    "AsyncLock",
    "AsyncQueue",
    "AsyncWatch",
    "Change",
    "Counter",
    "Counts",
    "DeadLetter",
    "Dict",
    "Effect",
    "Job",
    "Lock",
    "LockBusy",
    "LockLost",
    "Outbox",
    "Queue",
    "SyncCounter",
    "SyncDict",
    "SyncJobs",
    "SyncLock",
    "SyncQueue",
    "SyncWatch",
    "run_on_leader",
    "run_outbox",
]
