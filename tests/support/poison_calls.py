"""Calls that end or block a real process."""

import ctypes
import os
import re
import resource
import signal
import time

import paxos


def harm(how: str) -> None:
    if how == "regex":
        re.match("(a+)+$", "a" * 99 + "b")
    elif how == "gil":
        ctypes.PyDLL(None).sleep(3600)
    elif how == "segfault":
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        ctypes.string_at(0)
    elif how == "memory":  # what the kernel does to such a process
        os.kill(os.getpid(), signal.SIGKILL)
    elif how == "pause":
        time.sleep(0.6)
        os.kill(os.getpid(), signal.SIGSTOP)
        time.sleep(0.6)
    elif how == "bug":
        raise KeyError(how)
    elif how == "other bug":
        raise ValueError(how)
    elif how == "short":
        sum(range(20_000))
    elif how.isdecimal():
        time.sleep(int(how))


class Risky(paxos.Replicated):
    time_limit = 1.0
    count: int = 0
    planned: str = ""

    @paxos.command
    def do(self, how: str) -> int:
        harm(how)
        self.count += 1
        return self.count

    @paxos.query
    def ask(self, how: str) -> int:
        harm(how)
        return self.count

    @paxos.command
    def plan(self, how: str) -> int:
        self.planned = how
        return 1

    def wake_at(self) -> float | None:
        return 0 if self.planned else None

    def wake(self) -> None:
        harm(self.planned)
        self.count, self.planned = self.count + 100, ""


class Bytes(paxos.StateMachine):
    count = 0

    def apply(self, instance: int, value: bytes) -> int:
        harm(value.decode())
        self.count += 1
        return self.count

    def read(self, query: object) -> int:
        return self.count


class OwnThread(Bytes):
    own_thread = True


class Patient(Risky):
    time_limit = 3600.0
