"""Callers record their calls, and the harness reads them. Times are ``time.monotonic_ns``, which all processes share.

A caller records a write before it can take effect, and again with its outcome. So the call of a killed process stays unknown.
"""

import contextlib
import itertools
import json
import os
import random
import time
import traceback
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

ACKNOWLEDGED, REFUSED, UNKNOWN, BROKEN = "acknowledged", "refused", "unknown", "broken"
KEYS = range(4)
#: The steps that change something. porcupine/main.go defines all steps.
WRITES = ("append", "lpop", "rpop", "set", "setnx", "add", "lock")
#: The kinds of the workers' reads, and the note of one that the worker has answered itself.
_QUERIES = ("lone", "read_many", "scan", "long scan", "exception", "request")
LOCAL_READS, LOCAL = (*_QUERIES, *(f"{each} by lease" for each in _QUERIES), "stale"), "local"
#: While a file of this name exists, the callers begin no calls, and each machine audits its database.
HOLD = "hold"
#: While this one exists, the harness has waited long. A caller that has just written leaves the processors to the others.
SLOW = "slow"
#: While this one exists, many calls of the tables take about their time limit.
LONG_CALLS = "long-calls"
#: This file lists the parts that each machine must read at the end.
FINAL = "final"


def present_part() -> int:
    """The callers go on to new keys every four seconds. Each part has a history of its own, so the searches stay short."""
    return int(time.monotonic() / 4)


@dataclass
class Call:
    token: str
    """Its process, the number of its caller, and its own number, joined by dots. A write stores this text."""
    caller: str
    model: str
    kind: str
    part: int
    began: int
    ended: int = 0
    outcome: str = UNKNOWN
    steps: list[dict[str, Any]] = field(default_factory=list)
    note: str = ""
    """The error, the result of an audit, or ``LOCAL``."""

    def step(self, do: str, key: int, text: object) -> None:
        self.steps.append({"do": do, "key": key, "text": str(text)})

    def saw(self, texts: Iterable[str]) -> None:
        for key, text in enumerate(texts):
            self.step("read", key, text)

    @property
    def item(self) -> str:
        return f"{self.token} "

    @property
    def process(self) -> str:
        return self.token.partition(".")[0]

    @property
    def writes(self) -> bool:
        return any(step["do"] in WRITES for step in self.steps)


@dataclass
class Place:
    """The settings of a process with callers. Each list begins with the node on its own machine."""

    process: str
    folder: str
    seed: int
    sockets: list[str]
    redis: list[tuple[str, int]]


class Caller:
    """Makes one call after the other. It holds its connections through all faults, as the worker of a web server does."""

    numbers = itertools.count()
    #: The mean of the seconds between two calls, with three machines. More machines have more callers, and each call costs more.
    PAUSE_SECONDS = 0.3

    def __init__(self, place: Place, name: str, model: str) -> None:
        self.place, self.name, self.model = place, name, model
        prefix = f"{place.process}.{next(self.numbers)}"
        self.tokens = map(f"{prefix}.{{}}".format, itertools.count())
        self.choose = random.Random(f"{place.seed} {prefix}")
        self.part = 0
        #: The seconds of its last call.
        self.took = 0.0
        self._rests_until = 0.0
        self._file = os.open(Path(place.folder, f"{prefix}.history"), os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def may_call(self) -> bool:
        self.part = present_part()  # first, so that no call has a part that began after the hold
        names = [HOLD, SLOW] if time.monotonic() < self._rests_until else [HOLD]
        return not any(os.path.exists(f"{self.place.folder}/{name}") for name in names)

    def pause(self) -> float:
        """Half of the calls follow at once, and so meet others. A busy machine answers slowly, and then gets fewer calls."""
        usual = 4 * self.PAUSE_SECONDS * (len(self.place.sockets) / 3) ** 2
        return self.choose.choice([0, self.choose.uniform(0, usual + min(20 * self.took, 2))])

    def work(self) -> None:
        while True:
            if self.may_call():
                self.once()
            time.sleep(self.pause())

    def once(self) -> None:
        raise NotImplementedError

    def outcome_of(self, error: Exception, call: Call) -> str:
        """BROKEN is for an error that no fault explains."""
        raise NotImplementedError

    def record(self, *calls: Call) -> None:
        """They share a line, so a kill leaves all or none."""
        os.write(self._file, json.dumps([vars(call) for call in calls]).encode() + b"\n")
        if calls[0].writes and calls[0].outcome == ACKNOWLEDGED:
            self._rests_until = time.monotonic() + 10

    @contextlib.contextmanager
    def attempt(self, kind: str) -> Iterator[Call]:
        """An error ends the block, and becomes the outcome."""
        call = Call(next(self.tokens), self.name, self.model, kind, self.part, time.monotonic_ns())
        try:
            yield call
            call.outcome = ACKNOWLEDGED
        except Exception as error:
            call.outcome = self.outcome_of(error, call)
            call.note = traceback.format_exc() if call.outcome == BROKEN else f"{type(error).__name__}: {error!s:.300}"
        call.ended = time.monotonic_ns()
        self.took = (call.ended - call.began) / 1e9
        self.record(call)


class History:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.calls: dict[str, Call] = {}
        #: The time of the last ``forget``.
        self.since = 0
        self._recent: list[Call] = []
        self._read: dict[str, int] = {}

    def read(self) -> list[Call]:
        """Returns the acknowledged calls that began after the last ``forget``."""
        for entry in os.scandir(self.folder):
            if not entry.name.endswith(".history") or entry.stat().st_size == self._read.setdefault(entry.name, 0):
                continue
            with open(entry, "rb") as file:
                file.seek(self._read[entry.name])
                *lines, _ = file.read().split(b"\n")  # a kill may have cut off the last line
            self._read[entry.name] += sum(len(line) + 1 for line in lines)
            for call in (Call(**fields) for line in lines for fields in json.loads(line)):
                assert call.outcome != BROKEN, (
                    f"no fault explains this, in {call.caller}, {call.kind} {call.token}:\n{call.note}"
                )
                self.calls[call.token] = call
                if call.outcome == ACKNOWLEDGED and call.began > self.since:
                    self._recent.append(call)
        return self._recent

    def forget(self) -> None:
        self._recent, self.since = [], time.monotonic_ns()
