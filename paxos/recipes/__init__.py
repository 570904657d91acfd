"""Ready-made parts for services, built on the public API alone: a dict, counters, locks, queues, and a job for one node."""

from __future__ import annotations

from paxos.recipes.counter import AsyncCounter, Counter, SyncCounter
from paxos.recipes.dictionary import AsyncDict, AsyncWatch, Change, Dict, SyncDict, SyncWatch
from paxos.recipes.leader import run_on_master
from paxos.recipes.lock import AsyncLock, Lock, LockLost
from paxos.recipes.queue import AsyncQueue, Job, Queue

__all__ = [
    "AsyncCounter",
    "AsyncDict",
    "AsyncLock",
    "AsyncQueue",
    "AsyncWatch",
    "Change",
    "Counter",
    "Dict",
    "Job",
    "Lock",
    "LockLost",
    "Queue",
    "SyncCounter",
    "SyncDict",
    "SyncWatch",
    "run_on_master",
]
