"""The campaign of the database, with real processes: ``make sql-campaign ARGS="--seconds 1800"``.

Three machines have a node and two processes with callers each. A round puts in one or two faults, heals them, and waits until
each caller commits again. ``sql_judge`` judges the history at the end. The seed draws the same faults again, but the
timing of the processes differs. Times only shape the faults. No verdict depends on them, except for the long deadline of a wait.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import netns
import paxos
import shim
from paxos.sql.protocol import PAGE
from paxos.system.marks import REPAIRS
from process_cluster import DEADLINE, TOP, Cluster, Node, wait_until
from proof import sql_callers
from proof.sql_callers import GROUP, MAX_VALUE, THREADS
from proof.sql_judge import ACKNOWLEDGED, BROKEN, Transaction, judge

#: With these limits, the nodes make a checkpoint every few seconds, and a node that was away must often fetch one.
OPTIONS = {
    "max_value": MAX_VALUE, "log_budget": 4 << 20, "tuning.segment_bytes": 1 << 18, "tuning.batch_bytes": MAX_VALUE,
    "tuning.log_hold": 50, "tuning.checkpoint_instances": 400,
}  # fmt: skip
RATE = 40  # transactions in a second, of all callers together


class Machine(Node):
    """A node and the processes of its callers. They share the disk, the network and the power."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.socket = f"unix:{self.base}/socket"
        self.full = self.base / "full"
        self.callers: dict[str, subprocess.Popen[bytes]] = {}

    def program(self, function: Callable[..., None], **arguments: object) -> list[str]:
        return ["-m", sql_callers.__name__, function.__name__, json.dumps(arguments)]

    def arguments(self) -> list[str]:
        (secret := self.base / "secret").write_text("5e" * 32)
        return [
            "-m", "paxos", "run", "--node-id", str(self.id), "--cluster", self.cluster.addresses(), "--path", str(self.data),
            f"--set=serve={self.socket}", f"--set=secret={secret}", f"--set=databases={GROUP}", "--set=auto_init=true",
            *(f"--set={name}={value}" for name, value in OPTIONS.items()),
        ]  # fmt: skip

    def run(self, function: Callable[..., None], **arguments: object) -> None:
        process = self.spawn(self.program(function, address=self.socket, **arguments))
        try:
            assert process.wait(2 * DEADLINE) == 0, self.last_words()
        finally:
            process.kill()
            process.wait()

    def sets_lease(self) -> bool:
        """Only the leader can."""
        with contextlib.suppress(paxos.PaxosError), paxos.connect_sync(self.socket) as client:
            client.group(GROUP).admin.set_lease(0.5)
            return True
        return False

    def kill_callers(self, *names: str) -> None:
        for name in names or list(self.callers):
            process = self.callers.pop(name)
            process.kill()
            process.wait(DEADLINE)

    def statuses(self) -> list[paxos.NodeStatus]:
        """The status of the first group and of the database, or nothing if the node does not answer now."""
        with contextlib.suppress(paxos.PaxosError), paxos.connect_sync(self.socket, timeout=0.2) as client:
            return [client.status(), client.group(GROUP).status()]
        return []


class Machines(Cluster):
    node_class = Machine

    def environment_of(self, node: Machine) -> Mapping[str, str]:
        path = os.pathsep.join([str(TOP / "tests"), os.environ.get("PYTHONPATH", "")])
        return {
            **shim.environment(self.library, node.data, state=node.state, lie=self.lie, full=node.full),
            "PYTHONPATH": path,
        }

    def close(self) -> None:
        for machine in self:
            machine.kill_callers()
        super().close()


class History:
    """Reads what the callers record."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.by_token: dict[str, Transaction] = {}
        #: The acknowledged transactions since the last call of ``forget``.
        self.recent: list[Transaction] = []
        self.since = 0.0
        self.writes = 0
        self._read: dict[Path, int] = {}

    def read(self) -> list[Transaction]:
        for path in self.folder.glob("*.history"):
            if path.stat().st_size == self._read.setdefault(path, 0):
                continue
            with path.open("rb") as file:
                file.seek(self._read[path])
                *lines, _ = file.read().split(b"\n")  # a kill may have cut off the last line
            for line in lines:
                self._read[path] += len(line) + 1
                one = Transaction(**json.loads(line))
                assert one.outcome != BROKEN, f"an error that no fault explains, in {one.token}: {one.error}"
                self.by_token[one.token] = one
                if one.outcome == ACKNOWLEDGED:
                    self.writes = max(self.writes, one.seen + one.writes)
                    if one.began > self.since:
                        self.recent.append(one)
        return self.recent

    def forget(self) -> None:
        self.read()
        self.recent, self.since = [], time.monotonic()


class Campaign:
    """Each fault is a context manager that gets its victims. What it leaves dead, :meth:`heal` starts again."""

    def __init__(
        self, cluster: Machines, network: netns.Network | None, seed: int, rate: float, processes: int
    ) -> None:
        self.cluster, self.network, self.seed, self.processes = cluster, network, seed, processes
        self.choose = random.Random(seed)
        self.machines: list[Machine] = list(cluster)
        self.pause = len(self.machines) * processes * THREADS / rate
        self.history = History(cluster.base)
        self.counts: Counter[str] = Counter()
        self.leader = 0
        self._names = itertools.count()

    # -- the faults

    @contextlib.contextmanager
    def kill(self, victims: Sequence[Machine]) -> Iterator[None]:
        self.wait_for_a_commit(victims)
        for machine in victims:
            machine.kill()
        yield

    @contextlib.contextmanager
    def pause_nodes(self, victims: Sequence[Machine]) -> Iterator[None]:
        self.wait_for_a_commit(victims)
        with _stopped([machine.process for machine in victims if machine.process]):
            yield

    @contextlib.contextmanager
    def kill_callers(self, victims: Sequence[Machine]) -> Iterator[None]:
        self.wait_for_a_commit(victims)
        for machine in victims:
            machine.kill_callers()
        yield

    @contextlib.contextmanager
    def pause_callers(self, victims: Sequence[Machine]) -> Iterator[None]:
        self.wait_for_a_commit(victims)
        with _stopped([process for machine in victims for process in machine.callers.values()]):
            yield

    @contextlib.contextmanager
    def partition(self, victims: Sequence[Machine]) -> Iterator[None]:
        links = [(one.id, other.id) for one in victims for other in self.machines if other is not one]
        back = [link[::-1] for link in links]
        self.network.cut_all(self.choose.choice([links + back, links + back, links, back, [links[0], back[0]]]))
        yield
        self.network.heal()

    @contextlib.contextmanager
    def power_loss(self, victims: Sequence[Machine]) -> Iterator[None]:
        self.wait_for_a_commit(victims)
        for process in [each for machine in victims for each in (machine.process, *machine.callers.values()) if each]:
            process.kill()
        for machine in victims:
            machine.kill()
            machine.kill_callers()
            seed = None if self.cluster.lie else self.choose.choice([None, self.choose.randrange(1 << 32)])
            self.counts["writes that a power loss undid"] += shim.power_loss(machine.data, machine.state, seed).undone
        yield

    def blackout(self, victims: Sequence[Machine]) -> contextlib.AbstractContextManager[None]:
        return self.power_loss(self.machines)

    @contextlib.contextmanager
    def full_disk(self, victims: Sequence[Machine]) -> Iterator[None]:
        for machine in victims:
            machine.full.touch()
        time.sleep(1)  # only some writes need room
        yield
        for machine in victims:
            machine.full.unlink(missing_ok=True)

    @contextlib.contextmanager
    def lost_disk(self, victims: Sequence[Machine]) -> Iterator[None]:
        """Only one disk is lost. The callers of its machine live on, and still have the old files open."""
        machine = victims[0]
        machine.kill()
        with _stopped(list(machine.callers.values())):
            shutil.rmtree(machine.data)
            machine.data.mkdir()
            (machine.state / "undo").write_bytes(b"")
        yield

    @contextlib.contextmanager
    def damage(self, victims: Sequence[Machine]) -> Iterator[None]:
        """Flips bits in the store, under a running node or a killed one."""
        for machine in victims:
            choose = random.Random(self.choose.random())  # the number of draws depends on the files
            if choose.random() < 0.5:
                machine.kill()
            if files := store_files(machine.data):
                with contextlib.suppress(FileNotFoundError), choose.choice(files).open("r+b", buffering=0) as file:
                    size = os.fstat(file.fileno()).st_size
                    for offset in choose.sample(range(size), min(size, choose.choice([1, 3, 30]))):
                        for byte in os.pread(file.fileno(), 1, offset):
                            os.pwrite(file.fileno(), bytes([byte ^ 1 << choose.randrange(8)]), offset)
                            self.counts["flipped bits"] += 1
        yield

    @contextlib.contextmanager
    def lost_writes(
        self, victims: Sequence[Machine], *, misplaced: bool = False, whole: bool = False
    ) -> Iterator[None]:
        """Takes back writes of the last moments in the store, under a running node or a killed one."""
        for machine in victims:
            choose = random.Random(self.choose.random())  # the number of draws depends on the files
            for path in store_files(machine.data):
                with contextlib.suppress(FileNotFoundError), path.open("r+b", buffering=0) as file:
                    old = file.read()
                    time.sleep(choose.choice([0.2, 1]))
                    if choose.random() < 0.3:
                        machine.kill()
                    new = path.read_bytes()
                    old, slots = old.ljust(len(new), b"\0"), range(0, len(new), PAGE)
                    written = [at for at in slots if old[at : at + PAGE] != new[at : at + PAGE]]
                    choose.shuffle(written)
                    for at in written if whole else written[: choose.choice([1, 3, 30])]:
                        os.pwrite(file.fileno(), old[at : at + PAGE], at)
                        if misplaced:
                            os.pwrite(file.fileno(), new[at : at + PAGE], choose.choice(slots))
                        self.counts["writes that a store lost"] += 1
        yield

    def misplaced_writes(self, victims: Sequence[Machine]) -> contextlib.AbstractContextManager[None]:
        return self.lost_writes(victims, misplaced=True)

    def old_store(self, victims: Sequence[Machine]) -> contextlib.AbstractContextManager[None]:
        return self.lost_writes(victims, whole=True)

    # -- the rounds

    def begin(self) -> None:
        self.cluster.start()
        self.wait(self.all_vote, "all nodes vote")
        self.machines[0].run(sql_callers.make_tables)
        self.wait(lambda: any(map(Machine.sets_lease, self.machines)), "the database has leases")
        self.heal()

    def round(self, faults: Sequence[str]) -> None:
        with contextlib.ExitStack() as stack:
            hit: set[Machine] = set()
            for fault in faults:
                time.sleep(self.choose.uniform(0, 1))
                others = [machine for machine in self.machines if machine.id != self.leader]
                self.choose.shuffle(others)
                others.insert(self.choose.choice([0, 0, 1, 2]), self.cluster.nodes[self.leader])
                victims = self.machines if fault == "blackout" else others[: self.choose.choice([1, 1, 1, 2, 3])]
                self.say(f"{fault} at {[machine.id for machine in victims]}; the leader was {self.leader}")
                stack.enter_context(getattr(self, fault)(victims))
                self.counts[fault] += 1
                hit.update(victims)
            self.history.forget()
            time.sleep(self.choose.choice([0, 0.3, 1, 3]))
            if len(hit) == 1:
                others = {machine.id for machine in self.machines if machine not in hit}
                self.wait(
                    lambda: others <= {one.node for one in self.history.read() if one.writes},
                    f"the callers at the nodes {others} commit without the third machine",
                )
        self.heal()

    def heal(self) -> None:
        """Starts what is dead. Waits until all nodes vote, each caller commits, and each process gets new stale reads."""
        self.history.forget()
        known = self.history.writes
        self.cluster.start()
        for machine in self.machines:
            while len(machine.callers) < self.processes:
                name = f"{self.seed}-{next(self._names)}"
                given = {"node_id": machine.id, "address": machine.socket, "folder": str(self.cluster.base)}
                given |= {"name": name, "pause": self.pause, "audits": not machine.callers}
                machine.callers[name] = machine.spawn(machine.program(sql_callers.callers, **given))
        self.wait(self.all_vote, "all nodes vote and apply values")
        names = [name for machine in self.machines for name in machine.callers]
        threads = [f"{name}.{number}" for name in names for number in range(THREADS)]
        self.wait_for_each(threads, lambda one: one.writes, "all callers commit")
        self.wait_for_each(
            names, lambda one: one.kind == "stale" and one.seen > known, "all processes get new data from a stale read"
        )
        self.counts["longest healing, ms"] = max(
            self.counts["longest healing, ms"], int(1000 * (time.monotonic() - self.history.since))
        )

    def all_vote(self) -> bool:
        """Restarts a node as its operator must: if its database was damaged again and again."""
        found = [machine.statuses() for machine in self.machines]
        for machine, statuses in zip(self.machines, found, strict=True):
            error = "".join(one.state_machine_error or "" for one in statuses)
            if f"built again {REPAIRS} times" in error:
                self.counts["restarts after much damage"] += 1
                machine.kill()
                machine.start()
        if not all(
            each and all(one.votes and one.leader_id and not one.state_machine_error for one in each) for each in found
        ):
            time.sleep(0.2)  # each look needs new connections
            return False
        self.leader = found[0][1].leader_id
        return True

    @contextlib.contextmanager
    def audit(self) -> Iterator[None]:
        """Holds the writes until each node has checked the same state of its whole file."""

        def same_state() -> bool:
            audits = {(one.seen, one.audit[1], one.node) for one in self.history.read() if one.audit}
            return len(self.machines) in Counter(each[:2] for each in audits).values()

        hold = self.cluster.base / "hold"
        hold.touch()
        self.history.forget()
        self.wait(same_state, "all nodes have the same state")
        self.counts["audits"] += 1
        yield
        hold.unlink()

    def finish(self) -> None:
        file = self.cluster.base / "journal"
        with self.audit():
            for machine in self.machines:
                machine.kill_callers()
            self.history.read()
            self.machines[0].run(sql_callers.save_journal, file=str(file))
        judge(self.history.by_token.values(), json.loads(file.read_text()))

    def run(self, seconds: float, faults: Sequence[str]) -> None:
        """Each fault comes at least once, however long that takes."""
        self.begin()
        end, deck = time.monotonic() + seconds, []
        while time.monotonic() < end or not all(self.counts[fault] for fault in faults):
            deck = deck or self.choose.sample(faults, len(faults))
            self.round([deck.pop() for _ in range(min(len(deck), self.choose.choice([1, 2])))])
            if self.choose.random() < 0.2:
                with self.audit():
                    pass
        self.finish()

    # -- waiting and reporting

    def wait_for_a_commit(self, victims: Sequence[Machine]) -> None:
        """Waits a little for a moment at which a caller of the victims commits, and so has the turn."""
        names = [name for machine in victims for name in machine.callers]
        files = [path for name in names for path in self.cluster.base.glob(f"{name}.*.history")]
        end = time.monotonic() + 1
        while time.monotonic() < end and not any(b'"ended": 0.0' in _last_line(path) for path in files):
            time.sleep(0.002)

    def wait_for_each(self, names: Sequence[str], done: Callable[[Transaction], object], what: str) -> None:
        """Waits for a transaction of each of these processes or threads."""

        def missing() -> list[str]:
            tokens = [one.token for one in self.history.read() if done(one)]
            return [name for name in names if not any(token.startswith(f"{name}.") for token in tokens)]

        self.wait(lambda: not missing(), what, missing)

    def describe(self, missing: Sequence[str]) -> Iterator[str]:
        """Yields the last transactions and the stacks of the callers with these names. The outputs get all stacks."""
        for machine in self.machines:
            for name, process in machine.callers.items():
                start = machine.output.stat().st_size
                process.send_signal(signal.SIGUSR1)
                time.sleep(0.5)
                if own := [each for each in missing if each.partition(".")[0] == name]:
                    yield f"--- waiting for {', '.join(own)} at node {machine.id}; it is {time.monotonic():.1f} now"
                    for path in sorted(self.cluster.base.glob(f"{name}.*.history")):
                        yield _last_line(path).decode()[:300]
                    yield machine.output.read_bytes()[start:].decode(errors="replace")

    def wait(self, condition: Callable[[], object], what: str, missing: Callable[[], list[str]] = list) -> None:
        def check() -> object:
            for machine in self.machines:
                machine.check_alive()
                for name, process in machine.callers.items():
                    assert process.poll() is None, f"the callers {name} have ended with {process.returncode}"
            return condition() or time.sleep(0.05)

        try:
            wait_until(check, what)
        except AssertionError as error:
            failed = [one for one in self.history.by_token.values() if one.error and one.began > self.history.since]
            errors = Counter(f"node {one.node}, {one.kind}: {one.error}" for one in failed).most_common(12)
            lines = [str(error), *(f"{count} x {text}" for text, count in errors), *map(Node.last_words, self.machines)]
            raise AssertionError("\n".join([*lines, *self.describe(missing())])) from None

    def say(self, text: str) -> None:
        print(f"{time.strftime('%H:%M:%S')} after {self.history.writes} writes: {text}", flush=True)

    def __str__(self) -> str:
        outcomes = Counter(
            f"{one.kind}, {one.outcome if one.ended else 'killed'}" for one in self.history.by_token.values()
        )
        return "\n".join(
            f"{count:8} {name}" for name, count in [*sorted(outcomes.items()), *sorted(self.counts.items())]
        )


FAULTS = (
    "kill", "pause_nodes", "kill_callers", "pause_callers", "partition", "power_loss", "blackout", "full_disk", "lost_disk",
    "damage", "lost_writes", "misplaced_writes", "old_store",
)  # fmt: skip


@contextlib.contextmanager
def _stopped(processes: Sequence[subprocess.Popen[bytes]]) -> Iterator[None]:
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for process in processes:
            process.send_signal(signal.SIGCONT)


def _last_line(path: Path) -> bytes:
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - 1000))
        return file.read().rstrip().rpartition(b"\n")[2]


def store_files(data: Path) -> list[Path]:
    """The stores of a node."""
    files = [
        Path(folder, name)
        for folder, _, names in os.walk(data)
        for name in names
        if Path(folder).match("group-*/state/*")
    ]
    return sorted(path for path in files if path.suffix == ".db")


@contextlib.contextmanager
def campaign(
    folder: Path,
    library: Path,
    seed: int,
    *,
    partitions: bool,
    rate: float = RATE,
    processes: int = 2,
) -> Iterator[Campaign]:
    """Gives a campaign with its files in ``folder``, and ends all its processes.

    Each machine has so many ``processes`` with callers. Partitions need root and ``ip``.
    """
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(netns.Network(3)) if partitions else None
        places = {"hosts": network.hosts, "prefixes": network.prefixes} if network else {}
        cluster = stack.enter_context(contextlib.closing(Machines(folder, library=library, **places)))
        yield Campaign(cluster, network, seed, rate, processes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 20))
    parser.add_argument("--rate", type=float, default=RATE, help="transactions in a second, of all callers together")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS)
    given = parser.parse_args()
    if "partition" in given.faults and (reason := netns.missing()):
        parser.error(f"{reason}. Name the faults other than partition with --faults")
    folder = Path(tempfile.mkdtemp(prefix="paxos-sql-"))
    print(f"seed {given.seed}. After a failure, {folder} keeps the histories, the logs and the data.", flush=True)
    partitions = "partition" in given.faults
    with campaign(folder / "run", shim.build(folder), given.seed, partitions=partitions, rate=given.rate) as running:
        try:
            running.run(given.seconds, given.faults)
        finally:
            print(running)
    print("no acknowledged transaction is lost, there is no anomaly, and all nodes have the same sound file")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
