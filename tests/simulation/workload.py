"""A key-value workload for simulated clusters. Each client calls one operation at a time and records the result.

The state machine has one register for each key. Every value is different, so ``check`` can verify the result of each
value, and notices if a value is applied twice.
"""

import itertools
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from paxos.errors import PartialOutcome, PaxosError, Refused
from paxos.machine.statemachine import SnapshotReader, SnapshotWriter, StateMachine
from paxos.testing.cluster import MS, SECOND, Cluster, SimReplica, Violation
from simulation.callback import Callback
from simulation.sites import round_trips

__all__ = ["LARGEST_BURST", "Client", "Probe", "Registers", "Workload", "machine_for"]

#: Values in one call.
LARGEST_BURST: Final = 300


class Registers(StateMachine):
    """A state machine with a register for each key. Each value has the form ``kind:key:word:word``. The result of a
    value is (instance, answer)."""

    def __init__(self, instance: int = -1, state: Mapping[bytes, bytes] | None = None) -> None:
        self.state = dict(state or {})
        self.instance = instance
        self.journal: list[Sequence[bytes]] = []
        self.base = (instance, dict(self.state))  # instance and state of the restored checkpoint

    def last_applied(self) -> int:
        return self.instance

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        self.instance = instance
        self.journal.append(values)
        state = self.state
        results: list[object] = []
        for value in values:
            kind, key, word, new = value.split(b":")
            old = state.get(key)
            if kind == b"get":
                results.append((instance, old))
            elif kind == b"set":
                state[key] = word
                results.append((instance, None))
            elif kind == b"cas":
                expected = word or None
                if old == expected:
                    state[key] = new
                results.append((instance, old == expected))
            elif kind == b"key":  # an append under a key; `abandon` returns only results that are bytes
                state[key] = (old or b"") + word
                results.append(b"%d %d" % (instance, len(state[key])))
            else:
                state[key] = (old or b"") + word
                results.append((instance, len(state[key])))
        return results

    def read(self, query: bytes) -> tuple[int, bytes | None]:
        return self.instance, self.state.get(query)

    def back(self, instance: int) -> Registers:
        """Returns a copy with the state after ``instance``, as if all later changes had been lost."""
        first, state = self.base
        if instance < first:
            return Registers()  # the state before the checkpoint is unknown, so the copy is empty
        earlier = Registers(first, state)
        for number, values in enumerate(self.journal[: instance - first], first + 1):
            earlier.apply_batch(number, values)
        return earlier

    def snapshot(self, writer: SnapshotWriter) -> None:
        writer.write(b"%d\n" % self.instance)
        for key, word in sorted(self.state.items()):
            writer.write(b"%s:+%s\n" % (key, word))

    def restore(self, reader: SnapshotReader) -> None:
        lines = reader.read(-1).split(b"\n")
        self.instance = int(lines[0])
        self.state = dict(line.split(b":+") for line in lines[1:-1])
        self.base = (self.instance, dict(self.state))
        self.journal = []


def machine_for(mode: str, dice: random.Random, before: Registers | None) -> Registers:
    """Returns the state machine for a node that is starting.

    ``mode`` says how much of the previous state was lost: everything ("memory"), nothing ("durable") or a part ("rolled
    back").
    """
    if before is None or mode == "memory":
        return Registers()
    if mode == "durable":
        return before
    return before.back(dice.randint(-1, before.instance))


class Client:
    """Begins one call after another, each at a random running node."""

    def __init__(self, workload: Workload) -> None:
        self.workload = workload
        self.to: SimReplica | None = None  # the node of the newest call
        self.call = Callback()
        self.call.give_up()  # no call is in flight yet

    def later(self, delay: int, call: Callable[[], None] | None = None) -> None:
        """Waits for ``delay`` ns. Then begins the next operation, or calls ``call``."""
        world = self.workload.cluster.world
        world.call_at(world.now + delay, call or self.step)

    def step(self) -> None:
        """Begins the next operation."""
        raise NotImplementedError

    def process_ended(self, replica: SimReplica) -> None:
        """Handles the end of a node's process. If a call was in flight at this node, it gets no answer."""
        if self.to is replica and not self.call.settled:
            self.call.give_up()
            self.interrupted()

    def interrupted(self) -> None:
        """Goes on after a call that gets no answer."""
        raise NotImplementedError

    def finish(self) -> None:
        """If an operation is still in progress, records that its outcome is unknown."""
        raise NotImplementedError


class PlainClient(Client):
    """Calls each operation once, whatever the outcome."""

    def __init__(self, workload: Workload) -> None:
        super().__init__(workload)
        self.known: dict[bytes, bytes | None] = {}

    def step(self) -> None:
        workload = self.workload
        if workload.over:
            return
        dice = workload.dice
        if dice.random() < workload.bursts:
            workload.burst()
        self.to = to = workload.running(dice)
        if to is None:
            self.later(20 * MS)
            return
        key = b"k%d" % dice.randrange(workload.keys)
        new = b"%d" % workload.next_number()
        kind = dice.random()
        # Some values are longer than a sector, so that a torn write can contain only a part of such a value.
        padding = b"." * dice.choice(workload.paddings)
        logged = True
        if kind < 0.4:
            value = b"get:%b::%b" % (key, new)
            logged = workload.reading.random() >= workload.read_share
        elif kind < 0.75:
            value = b"set:%b:%b:%b" % (key, new, padding)
        elif kind < 0.9:
            value = b"cas:%b:%b:%b" % (key, self.known.get(key) or b"", new)
        else:
            value = b"app:%b:+%b:" % (key, new)
        timeout = dice.choice(workload.timeouts)
        machine = key[-1] % workload.machines  # each key belongs to one of the group's state machines
        try:
            if logged:
                self.call = Callback(partial(self._answered, key, value), partial(self._failed, value))
                to.submit(self.call, value, timeout, machine, workload.group)
            else:
                self.call = Callback(partial(self._read, key, machine, workload.known), partial(self._failed, None))
                leased = workload.leases is not None and workload.leases.random() < 0.7
                to.read(self.call, key, timeout, machine, "lease" if leased else "linearizable", workload.group)
        except Refused as error:
            self.call.set_exception(error)

    def _answered(self, key: bytes, value: bytes, result: tuple[int, bytes | None]) -> None:
        self.workload.answered(value, result, result[0])
        self.workload.outcomes["answered"] += 1
        if value.startswith(b"get:"):
            self.known[key] = result[1]
        self.later(self.workload.pause())

    def _read(self, key: bytes, machine: int, known: int, result: tuple[int, bytes | None]) -> None:
        """Handles the answer to a read without a log entry. ``known`` is ``Workload.known`` when the read began."""
        instance, self.known[key] = result
        if instance < known:
            assert self.to is not None
            raise Violation(
                f"a read at node {self.to.id} began when a client had already seen instance {known}, but its answer "
                f"comes from the older state after instance {instance}"
            )
        if instance >= 0:
            self.workload.saw(instance)
        self.workload.reads[machine, instance].append((key, self.known[key]))
        self.workload.outcomes["read"] += 1
        self.later(self.workload.pause())

    def _failed(self, value: bytes | None, error: PaxosError) -> None:
        if isinstance(error, Refused):
            self.workload.outcomes["refused"] += 1
            if value is not None:
                self.workload.refused.append(value)
            self.later(self.workload.pause())
        else:
            self.interrupted()

    def interrupted(self) -> None:
        self.workload.outcomes["unknown"] += 1
        self.later(self.workload.pause())

    def finish(self) -> None:
        if not self.call.settled:
            self.call.give_up()
            self.workload.outcomes["unknown"] += 1


class Probe:
    """Checks that a node can serve clients: proposes values at this node until one of them gets a result."""

    def __init__(self, workload: Workload, replica: SimReplica) -> None:
        self.workload = workload
        self.replica = replica
        self.answered = False
        workload.probes.append(self)
        self.propose()

    def done(self) -> bool:
        return self.answered

    def set_result(self, result: object, /) -> None:
        self.answered = True

    def set_exception(self, error: BaseException, /) -> None:
        if not isinstance(error, PaxosError):
            raise error
        self.again()

    def again(self) -> None:
        world = self.workload.cluster.world
        world.call_at(world.now + 20 * MS, self.propose)

    def propose(self) -> None:
        if self.answered:
            return
        if self.replica.side(self.workload.group) is None:
            self.again()
            return
        value = self.workload.probe_value()
        try:
            self.replica.submit(self, value, 2.0 + round_trips(self.replica.cluster, 3), group=self.workload.group)
        except Refused as error:
            self.set_exception(error)


class Workload:
    """The clients of one group in a simulated cluster.

    Together, ``clients`` clients call ``rate`` operations per second. These operations use ``keys`` keys, which are
    divided among ``machines`` state machines.
    """

    def __init__(
        self,
        cluster: Cluster,
        dice: random.Random,
        *,
        clients: int,
        keys: int,
        rate: float,
        machines: int = 1,
        group: int = 0,
    ) -> None:
        self.cluster = cluster
        self.group = group
        self.machines = machines
        self.dice = dice
        self.keys = keys
        self.mean = SECOND * clients / rate
        self.bursts = dice.choice([0.0, 0.0, 0.003, 0.02])  # how likely a client is to begin a step with a burst
        self.burst_values = 0  # the values of all bursts so far
        self.paddings: tuple[int, ...] = dice.choice([(0,), (0, 0, 700, 2500)])
        self.timeouts = dice.choice([(0.2, 1.0, 5.0), (0.05, 0.3), (5.0,)])
        self.clients: list[Client] = [PlainClient(self) for _ in range(clients)]
        # Reads have their own random generators, so that they do not change the other choices of the seed.
        self.reading = random.Random(dice.getstate()[1][0])
        self.read_share = self.reading.choice([0.0, 0.5, 0.9])
        #: the random generator that decides whether a read uses a lease; None in clusters without leases
        self.leases: random.Random | None = None
        #: the highest instance that any client knows from an answer
        self.known = -1
        #: values with the results that clients got for them
        self.told: list[tuple[bytes, object]] = []
        #: values that were reported as applied, but without a result
        self.applied: list[bytes] = []
        #: values whose proposals were refused, so they must never be applied
        self.refused: list[bytes] = []
        #: the answers to reads without a log entry, as (key, answer), by state machine and by the instance of the answer
        self.reads: defaultdict[tuple[int, int], list[tuple[bytes, object]]] = defaultdict(list)
        self.outcomes: Counter[str] = Counter()
        self.probes: list[Probe] = []
        self.over = False
        self._numbers = itertools.count(1)

    def use_leases(self, dice: random.Random) -> None:
        """Makes the clients read often, and mostly under leases. ``dice`` decides which reads use a lease."""
        self.leases = dice
        self.read_share = max(self.read_share, 0.5)

    def next_number(self) -> int:
        """Returns a number that no other value of this workload has."""
        return next(self._numbers)

    def probe_value(self) -> bytes:
        """Returns a new value that changes no register of the clients."""
        return b"set:probe:%d:" % self.next_number()

    def start(self) -> None:
        """Starts all clients."""
        for client in self.clients:
            client.later(self.pause())

    def stop(self) -> None:
        """Makes the clients begin no more operations. Operations in progress may still get answers."""
        self.over = True

    def finish(self) -> None:
        """For each operation that is still in progress, records that its outcome is unknown."""
        for client in self.clients:
            client.finish()

    def pause(self) -> int:
        """Returns a random time to wait before a client's next operation, in ns."""
        return int(self.dice.expovariate(1 / self.mean))

    def running(self, dice: random.Random) -> SimReplica | None:
        """Returns a random node that runs the group, or None if there is none."""
        up = [replica for replica in self.cluster.replicas if replica.side(self.group) is not None]
        return dice.choice(up) if up else None

    def process_ended(self, replica: SimReplica) -> None:
        """Tells all clients that the process of this node has ended."""
        for client in self.clients:
            client.process_ended(replica)
        for probe in self.probes:
            if probe.replica is replica:
                probe.again()

    def burst(self) -> None:
        """Proposes more values in one call than the instances in flight can hold."""
        padding = b"x" * self.dice.choice([0, 0, 200, 4000])  # state machines ignore the padding, but the log stores it
        values = []
        for _ in range(self.dice.choice([20, 100, LARGEST_BURST])):
            values.append(b"app:burst:+%d:%b" % (self.next_number(), padding))
        self.burst_values += len(values)

        def settled(outcomes: Sequence[object]) -> None:
            for value, outcome in zip(values, outcomes, strict=True):
                if isinstance(outcome, Refused):
                    self.refused.append(value)
                elif isinstance(outcome, tuple):
                    self.answered(value, outcome, outcome[0])
            self.outcomes["of bursts"] += len(outcomes)

        def failed(error: PaxosError) -> None:
            if isinstance(error, PartialOutcome):
                settled(error.outcomes)

        to = self.running(self.dice)
        if to is None or (side := to.side(self.group)) is None:
            return
        try:
            side.proposals.submit_many(Callback(settled, failed), values, self.dice.choice(self.timeouts), 0)
        except Refused as error:
            settled([error] * len(values))

    # -- what clients have seen

    def saw(self, instance: int) -> None:
        """Notes that a client got an answer from the state after this instance."""
        self.known = max(self.known, instance)
        self.cluster.world.acknowledged(instance, self.group)

    def answered(self, value: bytes, result: object, instance: int) -> None:
        """Notes the result of a value that was applied in this instance."""
        self.told.append((value, result))
        self.saw(instance)

    def check(self) -> None:
        """Checks every answer with state machines that apply the log alone.

        So the order of the log explains all answers. This order also agrees with the times of the operations: a value
        does not exist before its operation begins, and ``PlainClient`` checks that reads see all earlier answers.
        """
        results: dict[bytes, object] = {}
        for (group, number), history in self.cluster.histories.items():
            if group != self.group:
                continue
            alone = Registers()
            for instance, (values, _) in enumerate(history):
                for value, result in zip(values, alone.apply_batch(instance, values), strict=True):
                    if value in results:
                        raise Violation(f"applied twice: {value!r}")
                    results[value] = result
                for key, answer in self.reads.get((number, instance), ()):
                    if alone.state.get(key) != answer:
                        raise Violation(
                            f"a read of {key!r} returned {answer!r}, but after instance {instance} the value is "
                            f"{alone.state.get(key)!r}"
                        )
        for value, result in self.told:
            if results.get(value) != result:
                raise Violation(f"{result!r} was reported for {value!r}, whose only result was {results.get(value)!r}")
        for value in self.applied:
            if value not in results:
                raise Violation(f"reported as applied, but never applied: {value!r}")
        for value in self.refused:
            if value in results:
                raise Violation(f"reported as refused, but applied: {value!r}")
