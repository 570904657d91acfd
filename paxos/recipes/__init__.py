"""Ready-made parts for services, built on the public API alone: a dict, counters, locks, queues, and a job for one node."""

from __future__ import annotations

from paxos.recipes.counter import AsyncCounter, Counter, SyncCounter
from paxos.recipes.dictionary import AsyncDict, AsyncWatch, Change, Dict, SyncDict, SyncWatch
from paxos.recipes.leader import run_on_master
from paxos.recipes.lock import AsyncLock, Lock, LockBusy, LockLost, SyncLock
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
    "LockBusy",
    "LockLost",
    "Queue",
    "SyncCounter",
    "SyncDict",
    "SyncLock",
    "SyncWatch",
    "run_on_master",
]
