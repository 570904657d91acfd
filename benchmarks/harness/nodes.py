"""Starts node processes, calls functions in them, and counts what a load costs for each value."""

import contextlib
import copy
import json
import os
import select
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from ports import free_ports

from . import groups, load, probes, worker
from .machines import Length

NODES = 3
#: Seconds for each call in a node. A call that takes longer fails the benchmark.
CALL_LIMIT_SECONDS = 600.0
#: Seconds until the nodes must be ready, or idle.
STEP_SECONDS = 60.0
#: A machine too busy for its heartbeats can cause an election. So many windows are tried to get one without.
TRIES = 5
#: After the last value, a node writes the new watermark to its log within so many seconds.
LAST_WRITE_SECONDS = 0.3


class Process:
    """A node of any system that answers each request with a line of JSON. Not thread-safe, except for ``pid``."""

    def __init__(self, node_id: int, command: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        self.node_id = node_id
        self._command = command
        self._environment = environment
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int | None:
        return process.pid if (process := self._process) else None

    def spawn(self) -> None:
        """Starts the process. The next :meth:`result` returns when the node is open."""
        # As in `paxos bench`: Ctrl-C goes to this process only, and the scheduler treats the nodes alike.
        self._process = subprocess.Popen(
            self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=self._environment, start_new_session=True
        )

    def send(self, request: bytes) -> None:
        self._process.stdin.write(request)
        self._process.stdin.flush()

    def result(self) -> Any:
        output = select.poll()
        output.register(self._process.stdout, select.POLLIN)
        assert output.poll(CALL_LIMIT_SECONDS * 1000), (
            f"node {self.node_id} has not answered within {CALL_LIMIT_SECONDS:.0f} s"
        )
        line = self._process.stdout.readline()
        assert line, f"node {self.node_id} has ended; its output on stderr says why"
        return json.loads(line)

    def kill(self) -> None:
        if self._process is not None:
            process, self._process = self._process, None
            # A request may be left in the buffer, if the process has ended by itself.
            with contextlib.suppress(BrokenPipeError), process:
                process.kill()


class Member(Process):
    """The process of one node; see ``worker``. Not thread-safe.

    ``environment`` is added to that of this process. With ``checkout``, the node
    uses the library in that folder. ``settings`` are those of :func:`worker.settings`.
    """

    def __init__(
        self,
        node_id: int,
        cluster: Mapping[int, str],
        directory: Path,
        machine: type = Length,
        *,
        environment: Mapping[str, str] | None = None,
        checkout: Path | None = None,
        **settings: Any,
    ) -> None:
        self.data = directory / str(node_id)
        given = worker.settings(node_id, cluster, self.data, machine, **settings)
        command = [sys.executable, "-P", "-m", worker.__name__, given]
        search_path = os.pathsep.join(sys.path if checkout is None else [str(checkout), *sys.path])
        super().__init__(node_id, command, {**os.environ, "PYTHONPATH": search_path, **(environment or {})})

    def client(self, address: str, *, threads: bool = False, **credentials: str) -> Member:
        """Starts a process that has a client of the node at ``address``, in place of a node."""
        other = copy.copy(self)
        other._command = [*self._command[:-1], worker.client_settings(address, threads, **credentials)]
        other.start()
        return other

    def start(self) -> None:
        """Starts the process, and waits until the node is ready."""
        self.spawn()
        self.result()
        self.call(probes.wait_ready, timeout=CALL_LIMIT_SECONDS)

    def begin(self, function: Callable[..., object], **arguments: object) -> None:
        """Begins a call of ``function(node, **arguments)`` in the process. :meth:`result` waits for its end."""
        self.send(worker.request(function, **arguments))

    def call(self, function: Callable[..., object], **arguments: object) -> Any:
        self.begin(function, **arguments)
        return self.result()

    def status(self, *names: str) -> dict[str, Any]:
        return self.call(probes.status, names=names)

    def close(self) -> None:
        """Lets the process close its node and end."""
        self._process.communicate(timeout=STEP_SECONDS)
        assert self._process.returncode == 0, f"node {self.node_id} has failed; its output on stderr says why"


class Nodes:
    """Three ready nodes, each in its own process. Use it as a context manager. Not thread-safe.

    ``settings`` are those of :class:`Member`, and ``each`` has further settings by node. Without ``cluster``, the nodes
    listen on free loopback ports. They make ``group_count`` groups besides the first one, and loads then use only those.
    """

    def __init__(
        self,
        directory: Path,
        machine: type = Length,
        *,
        group_count: int = 0,
        cluster: Mapping[int, str] | None = None,
        each: Mapping[int, Mapping[str, Any]] | None = None,
        **settings: Any,
    ) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.cluster = cluster or {number: f"127.0.0.1:{port}" for number, port in enumerate(free_ports(NODES), 1)}
        if group_count:
            settings["kinds"] = {groups.KIND: machine}
        self.members = {
            number: Member(number, self.cluster, directory, machine, **settings, **(each or {}).get(number, {}))
            for number in self.cluster
        }
        self.groups = groups.names(group_count)
        self._idle_writes: list[float] = []

    def __enter__(self) -> Self:
        try:
            for member in self.members.values():
                member.spawn()
            for member in self.members.values():
                member.result()
            self.call_at(self.members, probes.wait_ready, timeout=STEP_SECONDS)
            if self.groups:
                self.members[self.leader()].call(groups.make, count=len(self.groups))
                self.call_at(self.members, groups.wait_ready, count=len(self.groups), timeout=STEP_SECONDS)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        for member in self.members.values():
            member.kill()

    def call_at(self, numbers: Iterable[int], function: Callable[..., object], **arguments: object) -> dict[int, Any]:
        """Calls a function at these nodes at the same time. Returns the results by node."""
        called = [self.members[number] for number in numbers]
        for member in called:
            member.begin(function, **arguments)
        return {member.node_id: member.result() for member in called}

    def leader(self) -> int:
        """Waits until all nodes name the same leader of the first group, and returns its id."""
        end = time.monotonic() + STEP_SECONDS
        while True:
            found = self.call_at(self.members, probes.status, names=["leader_id"])
            named = {status["leader_id"] for status in found.values()}
            if len(named) == 1 and named <= self.members.keys():
                return named.pop()
            assert time.monotonic() < end, f"no leader within {STEP_SECONDS:.0f} s: {found}"
            time.sleep(0.01)

    def follower(self) -> int:
        return max(self.members.keys() - {self.leader()})

    def counters(self) -> dict[int, dict[str, float]]:
        return self.call_at(self.members, probes.counters, groups=self.groups)

    def growth(self, before: Mapping[int, Mapping[str, float]]) -> dict[int, dict[str, float]]:
        """Returns for each node how much its counters have grown since ``before``."""
        now = self.counters()
        return {number: {name: now[number][name] - then[name] for name in then} for number, then in before.items()}

    def wait_for_idle_logs(self) -> None:
        """Waits until the log writes for earlier values have ended."""
        end = time.monotonic() + STEP_SECONDS
        while self._idle_writes != (writes := [counts["log_writes"] for counts in self.counters().values()]):
            assert time.monotonic() < end, f"the nodes still write after {STEP_SECONDS:.0f} s without a load"
            self._idle_writes = writes
            time.sleep(LAST_WRITE_SECONDS)

    def window(self, call: str = "propose(bytes)", *, at: int = 0, **arguments: Any) -> dict[str, Any]:
        """Runs a load at the node ``at``, or at the leader. ``arguments`` are those of :func:`load.run`.

        Returns the figures of the load, and its costs for each value. A cost is the growth of the nodes' own counters,
        divided by the number of values that the clients have got an answer for. No call is in flight while the counters
        are read. ``counts`` has the growth by node. ``steady`` says that there was no election and no error.
        """
        reads = call.startswith("read")
        if reads:
            self.wait_for_idle_logs()
        leader = self.leader()
        began, before = time.perf_counter(), self.counters()
        found = self.members[at or leader].call(load.run, call=call, groups=self.groups, **arguments)
        assert found["values"], f"no call was completed: {found}"
        counts = self.growth(before)

        def per_value(name: str) -> float:
            return sum(grown[name] for grown in counts.values()) / found["all_values"]

        entries = per_value("proposed_values")
        elections = sum(grown["elections"] for grown in counts.values())
        return found | {
            "rtts_per_value": per_value("read_rounds") if reads else per_value("rounds") / entries,
            "entries_per_value": entries,
            "syncs_per_value": per_value("log_writes") / len(counts),
            "messages_per_value": per_value("frames_sent"),
            "bytes_per_value": per_value("bytes_sent"),
            "log_bytes_per_value": per_value("log_bytes") / len(counts),
            "elections": elections,
            "steady": not elections and not found["errors"],
            "leader": leader,
            "all_seconds": time.perf_counter() - began,
            "counts": counts,
        }

    def steady_window(self, call: str = "propose(bytes)", **arguments: Any) -> dict[str, Any]:
        """Like :meth:`window`, but returns only a window without an election and without an error.

        The record with the checksums of earlier writes may fall into a window of reads. Such a window is repeated, too. If
        reads cost log writes, each window has some, and the caller gets the last one.
        """
        for left in reversed(range(TRIES)):
            found = self.window(call, **arguments)
            disturbed = call.startswith("read") and any(counts["log_writes"] for counts in found["counts"].values())
            if found["steady"] and not (disturbed and left):
                return found
        raise AssertionError(f"each of {TRIES} windows had an election or an error: {found}")
