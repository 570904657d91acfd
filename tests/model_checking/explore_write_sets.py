"""Explores the write sets of a typed group (rules 64 and 86 to 89).

``write_set_nodes`` has the nodes, and ``write_set_checker`` the checks.
Both nodes may lead at once. The log is worse than a real one: it takes proposals in any order, twice, or never. A *story* is a
list of steps, and each step names a method ``do_...`` of ``World``. A step that finds nothing to do has no effect. ``Stories``
tries each fault before each step. ``Walks`` draws long stories at random, and shortens one that fails.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count, product
from random import Random
from unittest.mock import patch

from msgspec.structs import replace

import paxos
from model_checking.explore_groups import Result, Schedule
from model_checking.explore_votes import alternatives, require
from model_checking.write_set_checker import NOT_RUN, Attempt, Call, Command, Rare, Truth, is_refusal, results_of
from model_checking.write_set_nodes import (
    CHECKSUMS,
    FULL_BYTES,
    FULL_OF_TIMERS_BYTES,
    PART_BYTES,
    RELEASES,
    SECOND,
    Desk,
    Node,
    Proposal,
    evict_results,
    machines_of,
    restore,
    saved,
    time_taken,
)
from paxos.group.system import caller_table as callers
from paxos.group.system import records as r
from paxos.group.system.answers import DONE, Runs
from paxos.group.system.machines import Machines
from paxos.group.tasks.completion import complete
from paxos.native.engine.engine_events import GivenRequest, RequestEnd
from paxos.testing import Violation
from paxos.typed import tentative
from paxos.typed.state_without_class import StateWithoutClass
from paxos.typed.tables import backfills
from paxos.typed.tables.loading import extended_layout
from paxos.typed.tables.stored import stores_in
from paxos.typed.write_sets import _branch, _write_set_loop

#: The table of callers has room for two of the three clients. It always takes the caller "n", which is a node.
MOST_CALLERS = 2
CALLERS = {"n": bytes(16)} | {name: callers.client_name(b"user", False, name.encode()) for name in "abc"}
STEP_NS = 1000
MOST_CALL_BYTES = 2 * PART_BYTES
MOST_WRITE_SET_BYTES = FULL_OF_TIMERS_BYTES + FULL_BYTES + MOST_CALL_BYTES
#: In the step "load", a proposal needs so many rounds to reach the log.
DELAY_ROUNDS = 2
#: The step "flow" must end within so many rounds. Beside a timer with a backlog, one call may need four.
MOST_ROUNDS = 1000
#: After the faults, a call must end within so many further attempts.
MOST_RETRIES = 3
RECORDS = {
    "pause": r.NewEpoch(0, paused=True), "resume": r.Resume(), "quota": r.Quota(7), "no-quota": r.Quota(0),
    "short-keys": r.Lifetime(5 * SECOND), "long-keys": r.Lifetime(40 * SECOND), "one-key": r.KeyLimit(1),
    "many-keys": r.KeyLimit(100), "reset": r.ResetTime(), "other": r.CheckAgain(),
}  # fmt: skip


@dataclass(slots=True)
class Instance:
    proposals: list[Proposal]
    runs: Runs
    results: list[Sequence[object]]
    truth: Truth
    #: Whether the table of callers evicts its results after this instance.
    evicts: bool = False

    def apply(self, machines: Machines, number: int) -> list[Sequence[object]]:
        results = machines.apply(number, self.runs)
        if self.evicts:
            evict_results(machines)
        return results


class World:
    """One run. At first, node 1 leads a group that has no state yet."""

    def __init__(self) -> None:
        self.now, self.numbers = 0, count(1)
        self.calls: list[Call] = []
        self.requests: list[bytes] = []  # the receipts of the attempts in the network
        self.attempts: dict[bytes, Attempt] = {}  # by receipt
        self.schema_steps: dict[Call, bytes] = {}
        self.settled: set[bytes] = set()
        self.proposed: list[Proposal] = []
        self.log: list[Instance] = []
        self.checkpoint: tuple[int, bytes] | None = None
        self.deposed: set[Node | None] = set()  # a real log loses a proposal only if the ballot of its leader ends
        self.is_corrupt = False
        self.nodes = {name: Node(int(name), self.clock, self.proposed) for name in "12"}
        self.write_sets: list[tuple[r.WriteSet, bool]] = []
        self.begin_tool()
        self.choose([Proposal(r.AddSchema("", 0, 0, 1, [], (0,), CHECKSUMS["first"], "", "").encode(), [])])
        self.do("apply 1, apply 2, elect 1")

    def clock(self) -> int:
        while time_taken:
            self.now += time_taken.pop()
        return self.now

    def begin_tool(self) -> None:
        """The tool applies each instance at once, and without the class."""
        self.tool = machines_of(StateWithoutClass())
        for number, instance in enumerate(self.log):
            instance.apply(self.tool, number)
        self.tool.system.replication.watchers.append(
            lambda _, write_set, is_valid: self.write_sets.append((write_set, is_valid))
        )

    def do(self, steps: str) -> None:
        for name, *arguments in map(str.split, filter(None, steps.split(", "))):
            self.now += STEP_NS
            getattr(self, f"do_{name}")(*arguments)

    # -- the checks

    def choose(self, proposals: list[Proposal]) -> None:
        """Appends an instance to the log, and checks it."""
        runs = [(r.WRITE_SETS_ID if each.node else r.SYSTEM_ID, [each.record, *each.receipts]) for each in proposals]
        runs.append((r.SYSTEM_ID, [r.Stamp(0, self.now, 1, self.now, len(self.log), 0).encode()]))
        truth, keys = self.log[-1].truth.copy() if self.log else Truth(), self.tool.agreed.keys
        keys_before, known = len(keys), len(self.write_sets)
        state = self.tool.system.replication.states[0]
        tables = {*state.present().tables}
        try:
            results = self.tool.apply(len(self.log), runs)
        except ValueError as error:
            raise Violation(f"all nodes stop: {error}") from error
        for each in proposals:  # records come before the write sets of their instance
            truth.take_record(None if each.node else r.decode(each.record))
        write_sets = iter(self.write_sets[known:])
        for each, (result, *answers) in zip(proposals, results, strict=False):
            if each.record.startswith((r.WriteSet.PREFIX, r.JoinParts.PREFIX)) and result is DONE:
                write_set, is_valid = next(write_sets)
                if is_valid:
                    attempts = [self.attempts[receipt] for receipt in each.receipts]
                    for receipt in each.node.overdue.intersection(each.receipts):
                        self.attempts[receipt].is_overdue = True
                    truth.take_write_set(write_set, attempts, answers, self.now, self.calls)
                    continue
                truth.note(
                    Rare.SPLIT_IN_VOID_WRITE_SET, any(NOT_RUN in request.outcomes for request in write_set.requests)
                )
            require(all(map(has_no_outcome, answers)), "a caller gets an outcome without a valid write set")
        require(tables <= state.present().tables.keys(), "a layout has lost a table")
        require(len(keys) <= max(keys.limit, keys_before), "the group has too many keys")
        clients = [name for name, *_ in self.tool.system.callers.decided() if name != CALLERS["n"]]
        require(len(clients) <= MOST_CALLERS, "the group has too many callers")
        self.log.append(Instance(proposals, runs, results, truth))

    def look_at(self, node: Node) -> None:
        """A node must show the state after its last instance, whatever it has run as a leader."""
        machines = node.machines
        if not machines.system.replication.reads_wait:
            truth = self.log[node.applied].truth
            require(machines.machines[0].read(Desk.show()) == truth.show(), "a read differs from the log")
            require(machines.system.events.end == len(truth.draws), "the events differ from the log")
            require(
                machines.agreed.context.steady == truth.paxos.steady, "the time has moved without a valid write set"
            )
        for cause, error in node.alarms:
            is_expected = (
                self.is_corrupt
                if cause == "tentative-differs"
                else isinstance(error, OSError | OverflowError | MemoryError)
            )
            require(is_expected, f"a leader raises the alarm {cause}: {error!r}")

    def settle(self, receipt: bytes, answer: object) -> None:
        """Gives a caller the first answer to an attempt. None: the engine has refused it."""
        if receipt in self.settled:
            return
        self.settled.add(receipt)
        attempt = self.attempts[receipt]
        call, rest = attempt.call, []
        # Attempts leave out commands at the front. So the results line up at the end, whichever attempt was applied.
        for command, result in zip(reversed(attempt.commands), reversed(results_of(attempt, answer)), strict=False):
            if is_refusal(result):
                command.attempts -= 1
                require(
                    command.attempts or command not in self.log[-1].truth.outcomes, "a call is refused, but it has run"
                )
            if result is NOT_RUN:
                rest.insert(0, command)
        if call.is_open and (call.head is None or not (answer is None or has_no_outcome(answer))):
            call.is_open = False
            if rest:
                self.send_rest(call, rest)

    def finish(self) -> None:
        """After the faults, each late attempt arrives. Then each open call must end, and a new one must run."""
        self.do("calm, execute n add 1000")
        last = self.calls[-1]
        retries: Counter[Call] = Counter()  # the rest of a batch is a new call, with retries of its own
        while calls := [each for each in self.calls if each.is_open and each.head is not None]:
            for call in calls:
                require(retries[call] < MOST_RETRIES, "a call never ends")
                retries[call] += 1
                self.send(call)
            self.do("flow")
        require(self.log[-1].truth.has_run(last), "the group runs no more calls")
        require(not self.nodes["1"].taken, "the leader keeps a receipt for ever")
        applied = self.tool.system.replication.states[0].checksum()
        for node in self.nodes.values():
            require(node.machines.system.replication.states[0].checksum() == applied, "the nodes have different rows")
        if (branch := self.nodes["1"].leader_work._branch) is not None:
            require(branch.states[0].journal.checksum() == applied, "the leader goes on with wrong rows")
        require(self.nodes["2"].leader_work._branch is None, "a follower has a tentative state")

    # -- steps of the callers. They see what node 1 has applied

    def commands(self, verbs: str) -> list[Command]:
        return [Command(verb, self.now) for verb in verbs.split("+")]

    def call(self, commands: list[Command], head: object) -> None:
        self.calls.append(Call(commands, head, self.now))
        self.send(self.calls[-1])

    def send(self, call: Call) -> None:
        attempt = Attempt(call, call.commands[call.left_out :], next(self.numbers))
        for command in attempt.commands:
            command.attempts += 1
        self.requests.append(r.RECEIPT + b"%d" % attempt.number)
        self.attempts[self.requests[-1]] = attempt

    def send_rest(self, call: Call, rest: list[Command]) -> None:
        """The rest of a batch gets a new number. Calls with keys keep their expiry."""
        self.call(rest, self.next_head(call.head.caller, "30") if isinstance(call.head, r.Calls) else call.head)
        self.calls[-1].is_rest = True

    def times(self, seconds: str) -> tuple[int, int]:
        """Returns the start of a key's lifetime, and the expiry of its call."""
        agreed = self.nodes["1"].machines.agreed
        return agreed.times.steady, agreed.times.steady + min(int(seconds) * SECOND, agreed.keys.lifetime)

    def next_head(self, caller: bytes, seconds: str) -> r.Calls:
        own = [each for each in self.calls if getattr(each.head, "caller", None) == caller]
        watermark = min([each.head.number for each in own if each.is_open], default=len(own))
        return r.Calls(0, 0, 0, caller, len(own), watermark, self.times(seconds)[0] + int(seconds) * SECOND, b"")

    def do_execute(self, caller: str, verbs: str, seconds: str = "30") -> None:
        self.call(self.commands(verbs), self.next_head(CALLERS[caller], seconds))

    def do_keyed(self, names: str, verbs: str, seconds: str = "30") -> None:
        """Each letter of ``names`` is the key of one verb."""
        pairs = zip(names, verbs.split("+"), strict=True)
        commands = [Command(verb, self.now, name.encode() * 16) for name, verb in pairs]
        self.call(commands, r.KeyedCalls(0, 0, 0, *self.times(seconds), 0, b""))

    def do_abandon(self, name: str) -> None:
        self.call([], r.AbandonKey(*self.times("30"), 0, name.encode() * 16))

    def do_propose(self, verbs: str) -> None:
        self.call(self.commands(verbs), None)

    def do_ask(self) -> None:
        self.call([], None)

    def do_retry(self, index: str = "-1") -> None:
        if calls := [each for each in self.calls if each.is_open and each.head is not None]:
            self.send(calls[int(index) % len(calls)])

    def do_miss(self) -> None:
        """The callers get no answers to their attempts so far."""
        self.settled.update(self.attempts)

    def do_shorten(self) -> None:
        """A caller gives up the first command of a batch. It repeats the others, and awaits only this attempt."""
        for call in reversed(self.calls):
            if call.is_open and call.head is not None and call.left_out + 1 < len(call.commands):
                self.settled.update(receipt for receipt, each in self.attempts.items() if each.call is call)
                call.left_out += 1
                self.send(call)
                return

    def do_hurry(self, seconds: str = "0") -> None:
        """The newest request reaches its leader with only so much time left."""
        if self.requests:
            self.attempts[self.requests[-1]].left_ns = int(float(seconds) * SECOND)

    def do_quit(self) -> None:
        """The callers give up. Their attempts are still on the way."""
        for call in self.calls:
            call.is_open = False

    # -- schema steps. They are computed from what node 1 has applied, and that node keeps the first release

    def request_schema_step(self, layout: bytes | None) -> None:
        machines = self.nodes["1"].machines
        seen = machines.agreed.schemas_seen
        step = (
            r.SchemaStep()
            if layout is None
            else r.SchemaStep(machines.system.replication.view.basis(seen), {0: layout}, seen)
        )
        self.do_ask()
        self.schema_steps[self.calls[-1]] = step.encode()
        self.calls[-1].is_schema_step = True

    def do_enter(self, release: str) -> None:
        """Asks to record a class. If it is there, asks for a page of its index."""
        if (state := self.nodes["1"].machines.system.replication.states[0]).has_layout:
            self.request_schema_step(extended_layout(state.present(), RELEASES[release], CHECKSUMS[release]))

    def do_forget(self) -> None:
        if (state := self.nodes["1"].machines.system.replication.states[0]).has_layout:
            self.request_schema_step(state.present().with_schemas([CHECKSUMS["first"]]).layout())

    # -- steps of the engines and the log

    def do_wait(self, seconds: str) -> None:
        self.now += int(float(seconds) * SECOND)

    def do_elect(self, name: str) -> None:
        self.do_depose(name)
        node = self.nodes[name]
        node.round = next(self.numbers)
        node.events.append(node.round)

    def do_depose(self, name: str) -> None:
        """The engine refuses the requests whose receipts it has not proposed (rule 87)."""
        node = self.nodes[name]
        while node.taken:
            self.settle(node.taken.pop(), None)
        node.round = 0
        node.events.append(0)

    def do_deliver(self, name: str, index: str = "-1") -> None:
        """A leader gets a request, by default the newest. The wall clock of node 2 is behind."""
        node = self.nodes[name]
        if not (self.requests and node.round):
            return
        attempt = self.attempts[receipt := self.requests.pop(int(index) % len(self.requests))]
        head, values = attempt.call.head, [Desk.call(each.verb).data for each in attempt.commands]
        if isinstance(head, r.KeyedCalls):
            head = replace(head, rest=b"".join(each.key * 2 for each in attempt.commands))
        if head is None:
            into, values = (0, values) if values else (r.SYSTEM_ID, [self.schema_steps.get(attempt.call, r.ASK_TIME)])
        elif len(values) <= 1:
            into, values = r.SYSTEM_ID, [b"".join([head.encode(), *values])]
        else:
            into, values = r.CALLS_ID, [replace(head, count=len(values)).encode(), *values]
        node.taken.add(receipt)
        wall = self.now + (100 - 20 * node.id) * SECOND
        deadline = node.now() + attempt.left_ns
        node.events.append(GivenRequest(0, into, values, receipt, node.applied + 1, wall - node.now(), deadline))

    def do_record(self, name: str) -> None:
        self.proposed.append(Proposal(RECORDS[name].encode(), []))

    def do_choose(self, index: str = "0") -> None:
        if self.proposed:
            self.choose([self.proposed.pop(int(index) % len(self.proposed))])

    def do_batch(self) -> None:
        """One instance takes all proposals."""
        if self.proposed:
            self.choose([*self.proposed])
            self.proposed.clear()

    def do_evict(self) -> None:
        self.choose([])
        evict_results(self.tool)
        instance = self.log[-1]
        instance.evicts, instance.truth.evicted = True, frozenset(instance.truth.batches)

    def do_double(self) -> None:
        self.proposed += self.proposed[-1:]

    def do_lose(self) -> None:
        if self.proposed and (lost := self.proposed.pop(0)).node:
            self.deposed.add(lost.node)
            lost.node.fail(lost.seq, paxos.OutcomeUnknown("the leader has changed"))

    # -- steps of the nodes

    def do_hear(self, name: str) -> None:
        self.nodes[name].hear()

    def do_run(self, name: str) -> None:
        self.nodes[name].run()
        self.look_at(self.nodes[name])

    def do_apply(self, name: str, most: str = "1000") -> None:
        node = self.nodes[name]
        for instance in self.log[node.applied + 1 :][: int(most)]:
            results = instance.apply(node.machines, node.applied + 1)
            node.applied += 1
            require(results == instance.results, "two nodes give different answers")
            self.look_at(node)
            for proposal, (result, *answers) in zip(instance.proposals, results, strict=False):
                if proposal.node is node and proposal.seq in node.awaited:
                    complete(node.awaited.pop(proposal.seq), result)
                for receipt, answer in zip(proposal.receipts, answers, strict=True):
                    attempt = self.attempts[receipt]
                    if attempt.call in self.log[node.restored].truth.batches:
                        instance.truth.note(
                            Rare.SPLIT_REPEATED_AFTER_CHECKPOINT, NOT_RUN in results_of(attempt, answer)
                        )
                    if name == "1":
                        self.settle(receipt, answer)

    def do_save(self) -> None:
        self.checkpoint = len(self.log) - 1, saved(self.tool)

    def do_fetch(self, name: str) -> None:
        """A running node takes the last checkpoint."""
        node = self.nodes[name]
        if self.checkpoint is not None and self.checkpoint[0] > node.applied:
            passed = self.log[node.applied + 1 : self.checkpoint[0] + 1]
            restore(node.machines, self.checkpoint[1])
            node.applied = node.restored = self.checkpoint[0]
            node.restores += 1
            for proposal in [each for instance in passed for each in instance.proposals if each.node is node]:
                node.fail(proposal.seq, paxos.OutcomeUnknown("a checkpoint covers the record"))
            self.look_at(node)

    def do_restart(self, name: str, release: str = "") -> None:
        self.nodes[name].round = 0
        self.nodes[name] = Node(int(name), self.clock, self.proposed, release or self.nodes[name].release)
        self.do(f"fetch {name}, elect {name}")

    def do_restore(self, lost: str) -> None:
        """A new cluster begins without the last instances. The proposals of the old one still arrive."""
        del self.log[max(1, len(self.log) - int(lost)) :]
        self.do_quit()
        self.do_miss()
        self.requests, self.checkpoint = [], None
        self.begin_tool()
        self.choose([Proposal(r.NewEpoch(1000 * next(self.numbers)).encode(), [])])
        self.do("restart 1, restart 2, apply 1")

    def do_corrupt(self, name: str) -> None:
        """The tentative state gets a row that no call has written."""
        if (branch := self.nodes[name].leader_work._branch) is not None and branch.runs_calls:
            stores_in(branch.states[0].machine)["unused"].rows.swap(b"\1", b"\1")
            self.is_corrupt = True

    def do_stumble(self, name: str) -> None:
        """A leader runs a request, and then lacks the memory to propose its write set."""
        self.nodes[name].lacks_memory = True
        self.do_lead(name)
        self.nodes[name].lacks_memory = False

    # -- steps that consist of others

    def do_lead(self, name: str, index: str = "-1") -> None:
        self.do(f"deliver {name} {index}, hear {name}, run {name}")

    def do_commit(self, name: str) -> None:
        self.do(f"lead {name}, choose -1, apply {name}")

    def do_begin(self) -> None:
        """The group gets its first state."""
        self.do("ask, flow")

    def do_flow(self) -> None:
        """Node 1 gets all requests, and works until nothing is on its way."""
        for _ in range(MOST_ROUNDS):
            self.do("apply 1")
            self.do("deliver 1 0, " * len(self.requests) + "hear 1, run 1")
            if not self.proposed:
                return self.do("apply 2")
            self.do("batch")
        raise Violation("the leader proposes without end")

    def do_fill(self) -> None:
        self.do("enter sorted, flow, " * 6)

    def do_calm(self) -> None:
        """The faults end. Node 1 keeps its ballot if it can, so that a new one does not hide a leader that is stuck."""
        if not self.nodes["1"].round or self.nodes["1"] in self.deposed:
            self.do("elect 1")
        self.do("depose 2, hear 2, flow")
        if self.nodes["1"].machines.system.replication.view.extended:  # another release has made the first state
            self.do("enter first, flow, " * 6)

    def do_crowd(self) -> None:
        """Requests arrive one by one, and nothing is chosen. A slow timer must not run a page for each."""
        self.do("calm, begin, propose trickle, flow, " + "propose add, lead 1, " * 3)
        require(len(self.proposed) == 1, "the callers of a write set wait for further pages of a timer")

    def do_load(self, verb: str, record: str) -> None:
        """While write sets are always on their way, a record overtakes them. A later call must run at its first attempt."""
        self.do("calm, begin")
        born: dict[Proposal, int] = {}
        for round_ in range(20):
            self.do(f"propose {verb if round_ == 8 else 'add'}, lead 1")
            if round_ == 2 or record == "other":
                self.do(f"record {record}, choose -1")
            for proposal in [*self.proposed]:
                if born.setdefault(proposal, round_) + DELAY_ROUNDS <= round_:
                    self.do("choose")
            self.do("apply 1")
        require(self.log[-1].truth.has_run(self.calls[8 - 20]), "under load, write sets stay void")
        require(self.log[-1].truth.has_run(self.calls[9 - 20]), "a write set has overtaken its base")


def has_no_outcome(answer: object) -> bool:
    return isinstance(answer, RequestEnd) and answer.code != 0


@patch.multiple(callers, MOST_CALLERS=MOST_CALLERS, MOST_BATCHES=2 * MOST_CALLERS)
@patch.object(backfills, "PAGE_ROWS", 2)
@patch.multiple(tentative, MOST_CALL_BYTES=MOST_CALL_BYTES, MOST_WRITE_SET_BYTES=MOST_WRITE_SET_BYTES)
@patch.object(_branch, "FULL_BYTES", FULL_BYTES)
@patch.multiple(
    _write_set_loop, WRITE_SET_BYTES=FULL_BYTES, FULL_BYTES=FULL_BYTES, FULL_OF_TIMERS_BYTES=FULL_OF_TIMERS_BYTES
)
def log_of(story: str) -> list[Instance]:
    """Plays a story with small limits. Raises Violation."""
    world = World()
    world.do(story)
    world.finish()
    return world.log


def violation_in(steps: Sequence[str]) -> str | None:
    try:
        log_of(", ".join(steps))
    except Violation as violation:
        return str(violation)
    return None


def play(steps: list[str], result: Result) -> None:
    """Raises Violation with the steps that the violation needs."""
    try:
        log = log_of(", ".join(steps))
    except Violation as violation:
        for size in 32, 8, 1, 1:
            for at in reversed(range(0, len(steps), size)):
                if violation_in(fewer := steps[:at] + steps[at + size :]) == str(violation):
                    steps = fewer
        raise Violation(f"{violation} ({', '.join(steps)})") from None
    result.runs += 1
    result.reached.update(log[-1].truth.reached)


def variants(*stories: str) -> list[str]:
    return [", ".join(filter(None, steps)) for story in stories for steps in product(*alternatives(story))]


@dataclass(frozen=True, slots=True)
class Stories:
    """Plays each story with each choice of up to ``depth`` faults, before any of its steps."""

    name: str
    about: str
    stories: Sequence[str]
    depth: int

    def run(self, schedule: Schedule, result: Result) -> list[Schedule]:
        if not schedule:
            return [(story,) for story in variants(*self.stories)]
        story, *faults = schedule
        steps = story.split(", ")
        places = range(faults[-1][0] if faults else 1, len(steps) + 1)
        for at, fault in reversed(faults):
            steps.insert(at, fault)
        play(steps, result)
        return [(*schedule, each) for each in product(places, FAULTS)] if len(faults) < self.depth else []


@dataclass(frozen=True, slots=True)
class Walks:
    """Plays a random story for each seed. Each leaves out some kinds of steps, so that the others meet more often."""

    name: str
    about: str
    seeds: range

    def run(self, schedule: Schedule, result: Result) -> list[Schedule]:
        if not schedule:
            return [(f"seed {seed}",) for seed in self.seeds]
        dice = Random(schedule[0])
        weights = {step: weight * dice.choice([1, 3]) for step, weight in WORK.items()}
        weights |= {step: weight * dice.choice([0, 0, 1, 3]) for step, weight in TROUBLE.items()}
        kinds = dice.choices([*map(variants, weights)], [*weights.values()], k=200)
        play([*map(dice.choice, kinds)], result)
        return []


# fmt: off
FAULTS = variants(
    "lose", "double", "choose -1", "quit", "retry", "wait 40", "corrupt|stumble 1", "elect|restart 1", "save, restart|fetch 1",
    "restore 1", "record pause|short-keys|one-key, choose -1", "elect 2, apply 2, retry, lead|commit 2", "abandon k, lead 1",
    "enter sorted, lead 1", "hurry", "shorten", "miss, evict",
)
VERBS = "add|pay|gamble|clear|lock|jam"
SPLIT = "bulky+add+pay|add+bulky+gamble|bulky+bulky+add"
#: The steps of a walk, with their weights.
WORK = {"lead 1": 8, "lead 1 0": 1, "choose": 6, "apply 1 1|1|9": 6, "ask": 1}
TROUBLE = {
    f"execute a {VERBS}|add+pay 0|3|30, lead 1?": 6, f"execute a|b|c|n {VERBS} 3|30": 4, f"propose {VERBS}|pay+add": 2,
    f"keyed k|l {VERBS} 3|30, lead 1?": 5, "execute n large|huge|add+huge+pay": 1, "abandon k|l": 2, "retry 0|-1|-2": 4,
    "wait 0.1|1|4": 3, "wait 9.995|40": 1, "deliver 1|2 0|-1": 3, "hear|run 1|2": 3, "elect 2?, apply 2 1|9, lead|commit 2": 4,
    "elect 1": 1, "depose 1, run 1?, hear 1?, elect 1": 0.5, "choose 1|-1": 1, "batch": 2, "double": 1, "lose": 0.5,
    "save?, fetch 1|2": 1, "restart 1|2": 0.3, "restore 0|1|3": 0.2, "corrupt 1|2": 0.3, f"record {'|'.join(RECORDS)}": 2,
    "record short-keys|long-keys|resume": 1, "quit": 2, "stumble 1": 0.5,
    "enter sorted|sorted|wide, lead 1|1|2?": 5, "forget, lead 1?": 0.5, "restart 2 first|sorted|wide": 0.5,
    f"execute a|n {SPLIT}|loud+loud, retry|shorten?, lead 1?": 4, f"propose {SPLIT}": 1, "hurry 0|0|0.05": 2,
    f"keyed klm|kll|mkk|lkl {SPLIT} 3|30, retry?, hurry?, lead 1?": 3, "shorten": 1, "miss?, evict?": 1.5,
    "propose trickle|flood|drain|drain, lead 1": 0.5,
}
SHORT = (
    "execute a add, lead 1, choose, apply 1, run 1",  # the first state
    "begin, execute a pay, retry, lead 1, propose add, lead 1, batch, apply 1",  # a late attempt of a failed call
    "begin, keyed k gamble, lead 1, retry, lead 1, choose, apply 1",
    "begin, execute a large, lead 1, batch, apply 1, choose",
    "begin, execute a bulky+bulky+add, retry, lead 1, choose, apply 1",
)
STORIES = (
    *SHORT,
    # two leaders
    "begin, elect 2, execute a add+pay, lead 1, retry, lead 2, propose clear, lead 2, choose 0|1, apply 1, choose -1",
    "begin, propose add, lead 1, propose add, lead 1, double?, choose 1, apply 1",
    "begin, record quota, double, choose, apply 1, propose add, lead 1, double, choose -1, choose",
    "begin, propose add, lead 1, record quota|pause, choose -1",
    "begin, propose add, commit 1, propose clear|add+huge+pay, commit 1, corrupt 1?",
    "begin, propose add, lead 1, execute a add|large, stumble 1",
    # callers and keys
    "begin, execute a add 3, retry, lead 1, lead 1",
    "begin, execute a add 3, retry, commit 1, wait 4, execute b add, commit 1",
    "begin, execute a add, quit, execute a add 0|30, lead 1, execute a add, lead 1, choose?, apply 1, lead 1",
    "begin, execute a add, lead 1, execute b add, lead 1, execute c add, lead 1",
    "begin, record one-key, flow?, keyed k add, lead 1, keyed l add, lead 1",
    "begin, record short-keys, flow?, keyed k add 3, retry, lead 1, wait 6, lead 1",
    "begin, keyed k add, lead 1?, abandon k, lead 1, lead 1",
    "record short-keys, begin, keyed k add, retry, commit 1, wait 4, ask, commit 1, keyed k add, retry, lead 1, wait 2",
    # split batches
    "begin, elect 2, execute a bulky+add, lead 1, retry, hurry?, commit 2",
    "begin, execute a bulky+bulky+add, shorten, lead 1 0|-1, choose, evict?, save, fetch 1",
    "begin, execute a add+add, retry, hurry, lead 1, lead 1",
    "begin, propose bulky+add+add, hurry?, lead 1",
    "begin, execute a loud+loud, retry, propose loud",
    "begin, keyed kll|klk bulky+add+add, retry, lead 1, abandon l?, lead 1",
    "record one-key, begin, keyed k add, retry, hurry, lead|commit 1, lead 1",
    # timers with a backlog
    "begin, propose trickle|flood, commit 1, execute a add+loud, hurry 0.05?, lead 1, propose loud",
    "begin, propose flood, commit 1, execute a add, lead 1, lose, elect 1",
    # leases and timers
    "begin, wait 5, propose lock, commit 1, wait 6, ask, commit 1, wait 5, ask, commit 1",
    "begin, elect 2, propose lock, commit 2, wait 9.995, ask, commit 2",
    "begin, wait 5, propose lock, commit 1, save, apply|fetch 2, elect 2, wait 6, ask, commit 2",
    "begin, propose lock+jam, commit 1, record pause?, wait 11, begin, elect 1, propose jam, commit 1, wait 2",
    # layouts
    "begin, enter sorted, enter wide, lead 1, lead 1",
    "begin, propose add+add+add, enter sorted, lead 1, lead 1, restart 2 sorted, fill, propose add, commit 2, forget",
    "begin, propose lock, flow, restart 2 sorted, apply 2, ask, lead 2, enter sorted, commit 2, propose add",
)
SMALL = (
    Stories("write-sets", "two leaders, late attempts, keys, split batches, leases and timers",
            (*STORIES, "load add|large quota|other", "crowd"), 0),
    Walks("write-sets-walks", "random steps of callers, leaders and the log", range(10)),
)
LONG = (
    Stories("write-sets-faults", "each fault before each step of the stories", STORIES, 1),
    Walks("write-sets-long", "more random steps", range(10, 1500)),
)
NIGHTLY = (
    Stories("write-sets-pairs", "each pair of faults in the short stories", SHORT, 2),
    Walks("write-sets-longest", "many more random steps", range(1500, 10_000)),
)
# fmt: on
CI = SMALL + LONG
SCOPES = {scope.name: scope for scope in CI + NIGHTLY}
