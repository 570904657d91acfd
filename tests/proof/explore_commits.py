"""Explores the commits of a typed group (rules 64 and 86 to 89). ``commit_nodes`` has the nodes, and ``commit_judge`` the checks.

Both nodes may lead at once. The log is worse than a real one: it takes proposals in any order, twice, or never. A *story* is a
list of steps, and each step names a method ``do_...`` of ``World``. A step that finds nothing to do has no effect. ``Stories``
tries each fault before each step. ``Walks`` draws long stories at random, and shortens one that fails.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count, product
from random import Random
from unittest.mock import patch

from msgspec.structs import replace

import paxos
from paxos.group.system import caller_table as callers
from paxos.group.system import records as r
from paxos.group.system.answers import DONE, Runs
from paxos.group.tasks.completion import complete
from paxos.native.engine.engine_events import GivenRequest, RequestEnd
from paxos.testing import Violation
from paxos.typed import tentative
from paxos.typed.tables import chores
from paxos.typed.tables.applied_state import AppliedState
from paxos.typed.tables.loading import extended_layout
from paxos.typed.tables.stored import stores_in
from proof.commit_judge import Call, Truth, is_refusal
from proof.commit_nodes import (
    CHECKSUMS,
    PART_BYTES,
    RELEASES,
    SECOND,
    Desk,
    Node,
    Proposal,
    machines_of,
    restore,
    saved,
)
from proof.explore_groups import Result, Schedule
from proof.explore_votes import alternatives, require

#: The table of callers has room for two of the three clients. It always takes the caller "n", which is a node.
MOST_CALLERS = 2
CALLERS = {"n": bytes(16)} | {name: callers.client_name(b"user", False, name.encode()) for name in "abc"}
STEP_NS = 1000
#: In the step "load", a proposal needs so many rounds to reach the log.
DELAY_ROUNDS = 2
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


class World:
    """One run. At first, node 1 leads a group that has no state yet."""

    def __init__(self) -> None:
        self.now, self.numbers = 0, count(1)
        self.calls: list[Call] = []
        self.requests: list[bytes] = []  # the receipts of the attempts in the network
        self.attempts: dict[bytes, Call] = {}  # by receipt
        self.chores: dict[Call, bytes] = {}
        self.settled: set[bytes] = set()
        self.proposed: list[Proposal] = []
        self.log: list[Instance] = []
        self.checkpoint: tuple[int, bytes] | None = None
        self.deposed: set[Node | None] = set()  # a real log loses a proposal only if the ballot of its leader ends
        self.is_damaged = False
        self.nodes = {name: Node(int(name), lambda: self.now, self.proposed) for name in "12"}
        self.commits: list[tuple[r.Commit, bool]] = []
        self.begin_tool()
        self.choose([Proposal(r.AddClass("", 0, 0, 1, [], (0,), CHECKSUMS["first"], "", "").encode(), [])])
        self.do("apply 1, apply 2, elect 1")

    def begin_tool(self) -> None:
        """The tool applies each instance at once, and without the class."""
        self.tool = machines_of(AppliedState())
        for number, instance in enumerate(self.log):
            self.tool.apply(number, instance.runs)
        self.tool.system.commits.watchers.append(lambda _, commit, is_valid: self.commits.append((commit, is_valid)))

    def do(self, steps: str) -> None:
        for name, *arguments in map(str.split, filter(None, steps.split(", "))):
            self.now += STEP_NS
            getattr(self, f"do_{name}")(*arguments)

    # -- the checks

    def choose(self, proposals: list[Proposal]) -> None:
        """Appends an instance to the log, and judges it."""
        runs = [(r.COMMITS_ID if each.node else r.SYSTEM_ID, [each.record, *each.receipts]) for each in proposals]
        runs.append((r.SYSTEM_ID, [r.Stamp(0, self.now, 1, self.now, len(self.log), 0).encode()]))
        truth, keys = self.log[-1].truth.copy() if self.log else Truth(), self.tool.agreed.keys
        keys_before, known = len(keys), len(self.commits)
        state = self.tool.system.commits.states[0]
        tables = {*state.present().tables}
        try:
            results = self.tool.apply(len(self.log), runs)
        except ValueError as error:
            raise Violation(f"all nodes stop: {error}") from error
        for each in proposals:  # records come before the commits of their instance
            truth.take_record(None if each.node else r.decode(each.record))
        commits = iter(self.commits[known:])
        for each, (result, *answers) in zip(proposals, results, strict=False):
            if each.record.startswith((r.Commit.PREFIX, r.JoinParts.PREFIX)) and result is DONE:
                commit, is_valid = next(commits)
                if is_valid:
                    calls = [self.attempts[receipt] for receipt in each.receipts]
                    truth.take_commit(commit, calls, answers, self.now, self.calls)
                    continue
            require(all(map(has_no_outcome, answers)), "a caller gets an outcome without a valid commit")
        require(tables <= state.present().tables.keys(), "a layout has lost a table")
        require(len(keys) <= max(keys.limit, keys_before), "the group has too many keys")
        clients = [name for name, *_ in self.tool.system.callers.decided() if name != CALLERS["n"]]
        require(len(clients) <= MOST_CALLERS, "the group has too many callers")
        self.log.append(Instance(proposals, runs, results, truth))

    def look_at(self, node: Node) -> None:
        """A node must show the state after its last instance, whatever it has run as a leader."""
        machines = node.machines
        if not machines.system.commits.waits:
            truth = self.log[node.applied].truth
            require(machines.machines[0].read(Desk.show()) == truth.show(), "a read differs from the log")
            require(machines.system.events.end == len(truth.draws), "the events differ from the log")
            require(machines.agreed.context.steady == truth.paxos.steady, "the time has moved without a valid commit")
        for cause, error in node.alarms:
            is_expected = (
                self.is_damaged
                if cause == "tentative-differs"
                else isinstance(error, OSError | OverflowError | MemoryError)
            )
            require(is_expected, f"a leader raises the alarm {cause}: {error!r}")

    def settle(self, receipt: bytes, answer: object) -> None:
        """Gives a caller the first answer to an attempt. None: the engine has refused it."""
        if receipt in self.settled:
            return
        self.settled.add(receipt)
        call = self.attempts[receipt]
        if answer is None or is_refusal(answer):
            call.attempts -= 1
            require(call.attempts or call not in self.log[-1].truth.outcomes, "a call is refused, but it has run")
        if call.head is None or not (answer is None or has_no_outcome(answer)):
            call.is_open = False

    def finish(self) -> None:
        """After the faults, each late attempt arrives. Then each open call must end, and a new one must run."""
        self.do("calm, execute n add 1000")
        for _ in range(3):
            for call in self.calls:
                if call.is_open and call.head is not None:
                    self.send(call)
            self.do("flow")
        require(not any(call.is_open and call.head for call in self.calls), "a call never ends")
        require(self.calls[-1] in self.log[-1].truth.outcomes, "the group runs no more calls")
        require(not self.nodes["1"].taken, "the leader keeps a receipt for ever")
        applied = self.tool.system.commits.states[0].checksum()
        for node in self.nodes.values():
            require(node.machines.system.commits.states[0].checksum() == applied, "the nodes have different rows")
        if (branch := self.nodes["1"].committer._branch) is not None:
            require(branch.states[0].checksum() == applied, "the leader goes on with wrong rows")
        require(self.nodes["2"].committer._branch is None, "a follower has a tentative state")

    # -- steps of the callers. They see what node 1 has applied

    def call(self, verbs: list[str], head: object, key: bytes = b"") -> None:
        self.calls.append(Call(verbs, head, self.now, key))
        self.send(self.calls[-1])

    def send(self, call: Call) -> None:
        call.attempts += 1
        self.requests.append(r.RECEIPT + b"%d" % next(self.numbers))
        self.attempts[self.requests[-1]] = call

    def times(self, seconds: str) -> tuple[int, int]:
        """Returns the start of a key's lifetime, and the expiry of its call."""
        agreed = self.nodes["1"].machines.agreed
        return agreed.times.steady, agreed.times.steady + min(int(seconds) * SECOND, agreed.keys.lifetime)

    def do_execute(self, caller: str, verbs: str, seconds: str = "30") -> None:
        own = [each for each in self.calls if getattr(each.head, "caller", None) == CALLERS[caller]]
        watermark = min([each.head.number for each in own if each.is_open], default=len(own))
        expiry, names = self.times(seconds)[0] + int(seconds) * SECOND, verbs.split("+")
        self.call(names, r.Calls(0, 0, len(names), CALLERS[caller], len(own), watermark, expiry, b""))

    def do_keyed(self, name: str, verb: str, seconds: str = "30") -> None:
        key = name.encode() * 16
        self.call([verb], r.KeyedCalls(0, 0, 1, *self.times(seconds), 0, key + key), key)

    def do_abandon(self, name: str) -> None:
        key = name.encode() * 16
        self.call([], r.AbandonKey(*self.times("30"), 0, key), key)

    def do_propose(self, verbs: str) -> None:
        self.call(verbs.split("+"), None)

    def do_ask(self) -> None:
        self.call([], None)

    def do_retry(self, index: str = "-1") -> None:
        if calls := [each for each in self.calls if each.is_open and each.head is not None]:
            self.send(calls[int(index) % len(calls)])

    def do_quit(self) -> None:
        """The callers give up. Their attempts are still on the way."""
        for call in self.calls:
            call.is_open = False

    # -- chores. They are computed from what node 1 has applied, and that node keeps the first release

    def chore(self, layout: bytes | None) -> None:
        machines = self.nodes["1"].machines
        seen = machines.agreed.classes_seen
        chore = r.Chore() if layout is None else r.Chore(machines.system.commits.view.basis(seen), {0: layout}, seen)
        self.do_ask()
        self.chores[self.calls[-1]] = chore.encode()
        self.calls[-1].is_chore = True

    def do_enter(self, release: str) -> None:
        """Asks to record a class. If it is there, asks for a page of its index."""
        if (state := self.nodes["1"].machines.system.commits.states[0]).has_layout:
            self.chore(extended_layout(state.present(), RELEASES[release], CHECKSUMS[release]))

    def do_forget(self) -> None:
        if (state := self.nodes["1"].machines.system.commits.states[0]).has_layout:
            self.chore(state.present().with_classes([CHECKSUMS["first"]]).layout())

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
        call = self.attempts[receipt := self.requests.pop(int(index) % len(self.requests))]
        values = [Desk.call(verb).data for verb in call.verbs]
        if call.head is None:
            into, values = (0, values) if values else (r.SYSTEM_ID, [self.chores.get(call, r.ASK_TIME)])
        elif len(values) == 1:
            into, values = r.SYSTEM_ID, [replace(call.head, count=0).encode() + values[0]]
        else:
            into, values = r.CALLS_ID if values else r.SYSTEM_ID, [call.head.encode(), *values]
        node.taken.add(receipt)
        wall = self.now + (100 - 20 * node.id) * SECOND
        node.events.append(GivenRequest(0, into, values, receipt, node.applied + 1, wall - node.now()))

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
            results = node.machines.apply(node.applied + 1, instance.runs)
            node.applied += 1
            require(results == instance.results, "two nodes give different answers")
            self.look_at(node)
            for proposal, (result, *answers) in zip(instance.proposals, results, strict=False):
                if proposal.node is node and proposal.seq in node.awaited:
                    complete(node.awaited.pop(proposal.seq), result)
                for receipt, answer in zip(proposal.receipts, answers, strict=True) if name == "1" else ():
                    self.settle(receipt, answer)

    def do_save(self) -> None:
        self.checkpoint = len(self.log) - 1, saved(self.tool)

    def do_fetch(self, name: str) -> None:
        """A running node takes the last checkpoint."""
        node = self.nodes[name]
        if self.checkpoint is not None and self.checkpoint[0] > node.applied:
            passed = self.log[node.applied + 1 : self.checkpoint[0] + 1]
            restore(node.machines, self.checkpoint[1])
            node.applied, node.restores = self.checkpoint[0], node.restores + 1
            for proposal in [each for instance in passed for each in instance.proposals if each.node is node]:
                node.fail(proposal.seq, paxos.OutcomeUnknown("a checkpoint covers the record"))
            self.look_at(node)

    def do_restart(self, name: str, release: str = "") -> None:
        self.nodes[name].round = 0
        self.nodes[name] = Node(int(name), lambda: self.now, self.proposed, release or self.nodes[name].release)
        self.do(f"fetch {name}, elect {name}")

    def do_restore(self, lost: str) -> None:
        """A new cluster begins without the last instances. The proposals of the old one still arrive."""
        del self.log[max(1, len(self.log) - int(lost)) :]
        self.do_quit()
        self.settled.update(self.attempts)
        self.requests, self.checkpoint = [], None
        self.begin_tool()
        self.choose([Proposal(r.NewEpoch(1000 * next(self.numbers)).encode(), [])])
        self.do("restart 1, restart 2, apply 1")

    def do_damage(self, name: str) -> None:
        """The tentative state gets a row that no call has written."""
        if (branch := self.nodes[name].committer._branch) is not None and branch.runs_calls:
            stores_in(branch.states[0].machine)["unused"].rows.swap(b"\1", b"\1")
            self.is_damaged = True

    def do_stumble(self, name: str) -> None:
        """A leader runs a request, and then lacks the memory to propose its commit."""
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
        for _ in range(100):
            self.do("apply 1, " + "deliver 1 0, " * len(self.requests) + "hear 1, run 1")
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
        if self.nodes["1"].machines.system.commits.view.extended:  # another release has made the first state
            self.do("enter first, flow, " * 6)

    def do_load(self, verb: str, record: str) -> None:
        """While commits are always on their way, a record overtakes them. A later call must run at its first attempt."""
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
        require(self.calls[8 - 20] in self.log[-1].truth.outcomes, "under load, commits stay void")
        require(self.calls[9 - 20] in self.log[-1].truth.outcomes, "a commit has overtaken its base")


def has_no_outcome(answer: object) -> bool:
    return isinstance(answer, RequestEnd) and answer.code != 0


@patch.multiple(callers, MOST_CALLERS=MOST_CALLERS, MOST_BATCHES=2 * MOST_CALLERS)
@patch.object(chores, "PAGE_ROWS", 2)
@patch.object(tentative, "MOST_CALL_BYTES", 2 * PART_BYTES)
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
    if (violation := violation_in(steps)) is not None:
        for size in 32, 8, 1, 1:
            for at in reversed(range(0, len(steps), size)):
                if violation_in(fewer := steps[:at] + steps[at + size :]) == violation:
                    steps = fewer
        raise Violation(f"{violation} ({', '.join(steps)})")
    result.runs += 1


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
    "lose", "double", "choose -1", "quit", "retry", "wait 40", "damage|stumble 1", "elect|restart 1", "save, restart|fetch 1",
    "restore 1", "record pause|short-keys|one-key, choose -1", "elect 2, apply 2, retry, lead|commit 2", "abandon k, lead 1",
    "enter sorted, lead 1",
)
VERBS = "add|pay|gamble|clear|lock|jam"
#: The steps of a walk, with their weights.
WORK = {"lead 1": 8, "lead 1 0": 1, "choose": 6, "apply 1 1|1|9": 6, "ask": 1}
TROUBLE = {
    f"execute a {VERBS}|add+pay 0|3|30, lead 1?": 6, f"execute a|b|c|n {VERBS} 3|30": 4, f"propose {VERBS}|pay+add": 2,
    f"keyed k|l {VERBS} 3|30, lead 1?": 5, "execute n large|huge|add+huge+pay": 1, "abandon k|l": 2, "retry 0|-1|-2": 4,
    "wait 0.1|1|4": 3, "wait 9.995|40": 1, "deliver 1|2 0|-1": 3, "hear|run 1|2": 3, "elect 2?, apply 2 1|9, lead|commit 2": 4,
    "elect 1": 1, "depose 1, run 1?, hear 1?, elect 1": 0.5, "choose 1|-1": 1, "batch": 2, "double": 1, "lose": 0.5,
    "save?, fetch 1|2": 1, "restart 1|2": 0.3, "restore 0|1|3": 0.2, "damage 1|2": 0.3, f"record {'|'.join(RECORDS)}": 2,
    "record short-keys|long-keys|resume": 1, "quit": 2, "stumble 1": 0.5,
    "enter sorted|sorted|wide, lead 1|1|2?": 5, "forget, lead 1?": 0.5, "restart 2 first|sorted|wide": 0.5,
}
SHORT = (
    "execute a add, lead 1, choose, apply 1, run 1",  # the first state
    "begin, execute a pay, retry, lead 1, propose add, lead 1, batch, apply 1",  # a late attempt of a failed call
    "begin, keyed k gamble, lead 1, retry, lead 1, choose, apply 1",
    "begin, execute a large, lead 1, batch, apply 1, choose",
)
STORIES = (
    *SHORT,
    # two leaders
    "begin, elect 2, execute a add+pay, lead 1, retry, lead 2, propose clear, lead 2, choose 0|1, apply 1, choose -1",
    "begin, propose add, lead 1, propose add, lead 1, double?, choose 1, apply 1",
    "begin, record quota, double, choose, apply 1, propose add, lead 1, double, choose -1, choose",
    "begin, propose add, lead 1, record quota|pause, choose -1",
    "begin, propose add, commit 1, propose clear|add+huge+pay, commit 1, damage 1?",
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
    Stories("commits", "two leaders, late attempts, keys, leases and timers", (*STORIES, "load add|large quota|other"), 0),
    Walks("commits-walks", "random steps of callers, leaders and the log", range(10)),
)
PROOFS = (
    Stories("commits-faults", "each fault before each step of the stories", STORIES, 1),
    Walks("commits-long", "more random steps", range(10, 1500)),
)
NIGHTLY = (
    Stories("commits-pairs", "each pair of faults in the short stories", SHORT, 2),
    Walks("commits-longest", "many more random steps", range(1500, 10_000)),
)
# fmt: on
CI = SMALL + PROOFS
SCOPES = {scope.name: scope for scope in CI + NIGHTLY}
