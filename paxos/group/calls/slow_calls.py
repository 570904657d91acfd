"""Breaks down the latency of a slow call, and records the slow calls and commands of a node.

Compiled code compares the time of each call with ``Meter.limit``, so this module runs only for slow ones. All times are ns of
the engine's clock. So in the simulator, only simulated time is measured.
"""

import gc
import logging
import sys
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from paxos.alarm import Alarms
from paxos.errors import group_title
from paxos.group.tasks.garbage import freeze_if_slow
from paxos.machine.calls import context_in
from paxos.native.engine._meter import Meter
from paxos.native.engine._node_engine import NodeEngine

#: For this long after a warning, a call is logged only if it is twice as slow as the last logged call.
QUIET_NS: Final = 5 * 10**9
#: A slow call or command stays in the record for this long.
RECENT_NS: Final = 300 * 10**9
#: The components of a call's latency, each with the advice to give if that component is large.
PARTS: Final = {
    "queue": "The call has waited for earlier commands and queries. Make these faster, or send fewer calls",
    "log write": "Look for other load on the disk of this node, or give the node a faster one",
    "other nodes": "Check the network and the disks of the other nodes, and look for an election or a slow command in their logs",
    "event loop": "Other code has held up the thread that applies values. Move slow work to another thread",
    "apply": "Make the command faster, or split its work. A state machine of bytes may set own_thread = True",
}
#: A full collection takes less than this many ns for each block of memory, so it cannot explain a longer delay.
_NS_PER_BLOCK: Final = 400
_COLLECTED: Final = "; the garbage collector has just walked all objects (if they are many, use tables or gc.freeze())"
_LARGE_ROW: Final = ", and used a row of {:,} bytes in {} (split such a row: give the table a key of two parts)"


class SlowCommand(Struct, frozen=True):
    """Consecutive calls of the same command in one instance, or a query."""

    group: str
    #: Such as ``Bank.audit``. If no single command is the cause: ``apply`` or ``read``.
    name: str
    calls: int
    seconds: float
    #: The size in bytes and the table name of the largest row that the commands used. Set only if that row is very large.
    row: tuple[int, str] | None = None

    def __str__(self) -> str:
        calls = f" for {self.calls} calls" if self.calls > 1 else ""
        row = _LARGE_ROW.format(*self.row) if self.row else ""
        return f"{self.name} in {group_title(self.group)} took {self.seconds:.3f} s{calls}{row}"


class SlowCall(Struct, frozen=True):
    """A call that was slower than the option ``slow_call``."""

    group: str
    #: "write" or "read".
    kind: str
    seconds: float
    #: Seconds for each of ``PARTS``. None: not known.
    parts: dict[str, float | None]
    #: The slowest command for which the call has waited, if one was notably slow.
    command: SlowCommand | None
    #: Whether the call has ended without a result.
    failed: bool
    #: Whether a full garbage collection has run at about the time of the call, and may be the cause.
    collected: bool = False

    @property
    def cause(self) -> str:
        """The part that has taken at least half of the time. Empty: no such part is known."""
        return next((name for name, took in self.parts.items() if 2 * (took or 0) >= self.seconds), "")

    def __str__(self) -> str:
        parts = [f"{name} {'unknown' if took is None else f'{took:.3f} s'}" for name, took in self.parts.items()]
        ending, command = " and failed" if self.failed else "", f"; {self.command}" if self.command else ""
        group = f" in group {self.group!r}" if self.group else ""
        hint = _COLLECTED if self.collected and self.cause not in ("log write", "other nodes") else ""
        return f"a slow {self.kind}{group} took {self.seconds:.3f} s{ending}: {', '.join(parts)}{command}{hint}"


class Slowness(Struct, frozen=True):
    """The slow calls and commands of one node in the last five minutes."""

    #: The calls that were logged, the newest first.
    calls: tuple[SlowCall, ...] = ()
    #: The commands that were slower than the limit, wherever they were called. The slowest comes first.
    commands: tuple[SlowCommand, ...] = ()


class Course(NamedTuple):
    """The timestamps of a call, which show where it spent its time."""

    #: When the engine learned the outcome; see ``Meter.unpack``. 0: not known. None: the call has not waited for the engine.
    moment: int | None
    #: When Python took the outcome from the engine.
    taken: int
    #: When the state machine ran.
    begun: int
    ended: int
    #: For how long the call has waited for other calls to join its batch.
    gathered: int = 0
    #: From when to when this node has run the call as the leader of a typed group.
    ran: tuple[int, int] | None = None
    #: The commands or queries of its batch, which have the context.
    calls: Sequence[object] = ()


class SlowCalls:
    """The slow calls of all groups of a node. ``limit`` is in seconds; 0: no call is slow.

    Any thread may call ``recent`` and ``ran``. Use the other methods on the applying thread.
    """

    def __init__(self, engine: NodeEngine, limit: float, alarms: Alarms, simulated: bool) -> None:
        self.meter: Meter = engine.new_meter()
        self._engine = engine
        self._alarms = alarms
        self._limit = int(limit * 1e9) or self.meter.limit
        # Reports name a command if it takes 1/8 of the limit or more. The logged times are accurate to about `grain`.
        self.meter.limit, self.meter.notable, self.meter.grain = self._limit, self._limit // 8, self._limit // 64
        self._logged_at: int | None = None
        # Each operation on these queues is atomic, including `copy`. Each entry starts with the end time of the call or command.
        self._calls: deque[tuple[int, SlowCall]] = deque(maxlen=8)
        self._notable: deque[tuple[int, bool, SlowCommand]] = deque(maxlen=64)
        self._commands: deque[tuple[int, SlowCommand]] = deque(maxlen=256)
        self._last_run = "", -1, -1
        self._simulated = simulated
        self._collections = deque([self._full_collections()], maxlen=2)  # at the last two calls of `end_quiet`

    def _full_collections(self) -> int:
        """Counts the garbage collections that can delay a call. Timing them would need a hook in the program's collector."""
        return 0 if self._simulated or freeze_if_slow in gc.callbacks else int(gc.get_stats()[2]["collections"])

    def measure(self) -> Meter:
        """Makes all groups count their proposals and values from now on, for the metrics. Any thread may call this."""
        self.meter.counts = True
        return self.meter

    def recent(self) -> Slowness:
        """Returns the recent slow calls and commands, without waiting for the applying thread."""
        since = self._engine.now() - RECENT_NS
        commands = sorted((each for at, each in self._commands.copy() if at > since), key=lambda each: -each.seconds)
        slowest: dict[tuple[str, str], SlowCommand] = {}
        for each in commands:
            slowest.setdefault((each.group, each.name), each)
        calls = tuple(call for at, call in reversed(self._calls.copy()) if at > since)
        return Slowness(calls, tuple(slowest.values())[:8])

    def end_quiet(self, usual: float) -> None:
        """Lets the next slow call log a warning, if the last warning is old enough. Call this once a second.

        ``usual`` is the normal latency in seconds for the network distance between the nodes. A faster call is not reported.
        """
        self._collections.append(self._full_collections())
        if self._logged_at is None or self._engine.now() - self._logged_at >= QUIET_NS:
            self._logged_at = None
            self.meter.limit = max(self._limit, int(usual * 1e9))

    def ran(self, command: SlowCommand, ended: int, *, on_worker: bool) -> None:
        """Records a command that ran for a notable share of the limit. ``on_worker`` means that it blocked only its own group."""
        self._notable.append((ended, on_worker, command))
        if command.seconds * 1e9 >= self._limit:
            self._commands.append((ended, command))

    def note_run(self, group: str, begun: int, ended: int) -> None:
        """Notes when this node has made the write set that it applies now."""
        self._last_run = group, begun, ended

    def run_since(self, group: str, called: int) -> tuple[int, int] | None:
        """Returns ``Course.ran`` for a call that gets its answer now."""
        name, begun, ended = self._last_run
        return (begun, ended) if name == group and begun >= called else None

    def answered(self, group: str, kind: str, called: int, course: Course, now: int, *, alone: bool) -> None:
        """Reports a call that has got its result. ``alone``: its group has no other node."""
        parts: dict[str, int | None] = dict.fromkeys(PARTS)
        # The order of the times: called, waited, sent, ready (the engine has the outcome), taken, begun, ended, now. Between
        # `waited` and `sent`, this node has run the call as a typed leader. Otherwise these two are equal.
        waited, sent = course.ran or (called + course.gathered,) * 2
        parts["apply"] = sent - waited + course.ended - course.begun
        ready = sent
        if course.moment is None:
            parts["log write"] = parts["other nodes"] = 0
        elif course.moment:
            ready, written = self.meter.unpack(course.moment)
            ready = min(max(ready, sent), course.taken)
            if (log := self._written_since(sent, written, ready)) is not None:
                parts["log write"], parts["other nodes"] = log, 0 if alone else ready - sent - log
        if course.moment != 0:
            waits = [(called, waited), (ready, course.taken), (course.ended, now)]
            busy = [self._busy(*wait) for wait in waits]
            if None not in busy:
                others = sum(filter(None, busy))
                parts["queue"] = others + course.begun - course.taken
                parts["event loop"] = sum(end - begin for begin, end in waits) - others
        self._report(group, kind, now - called, parts, called if course.ran else ready, course.calls, failed=False)

    def failed(self, group: str, kind: str, called: int, calls: Sequence[object], *, on_worker: bool) -> None:
        """Reports a call that has ended without a result, if it was slow. ``on_worker``: it may have waited for a worker."""
        now = self._engine.now()
        if now - called >= self.meter.limit:
            parts: dict[str, int | None] = dict.fromkeys(PARTS)
            if not on_worker:
                parts["log write"] = self._written_since(called, self.meter.log_time(now), now)
            self._report(group, kind, now - called, parts, now, calls, failed=True)

    def _written_since(self, called: int, written: int, until: int) -> int | None:
        before = self.meter.log_time_at(called)
        return None if before is None else min(max(written - before, 0), until - called)

    def _busy(self, begin: int, end: int) -> int | None:
        """Returns for how long state machines have run on the applying thread between two times."""
        first, last = self.meter.busy_at(begin), self.meter.busy_at(end)
        return None if first is None or last is None else min(max(last - first, 0), end - begin)

    def _report(
        self,
        group: str,
        kind: str,
        took: int,
        parts: dict[str, int | None],
        since: int,
        calls: Sequence[object],
        failed: bool,
    ) -> None:
        """Logs a warning. It names the slowest command that ended after ``since`` and could have blocked the group."""
        self._logged_at = now = self._engine.now()
        self.meter.limit = 2 * took
        causes = [
            each
            for at, on_worker, each in self._notable.copy()
            if at > since and (each.group == group or not on_worker)
        ]
        seconds = {name: None if part is None else part / 1e9 for name, part in parts.items()}
        command = max(causes, key=lambda each: each.seconds, default=None)
        collected = self._full_collections() > self._collections[0] and took < _NS_PER_BLOCK * sys.getallocatedblocks()
        call = SlowCall(group, kind, took / 1e9, seconds, command, failed, collected)
        self._calls.append((now, call))
        context = next(filter(None, map(context_in, calls)), None)  # only for the log: any user may see a status
        self._alarms.log(logging.WARNING, "%s%s", call, f"; its context: {context!r:.500}" if context else "")
