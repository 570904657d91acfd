"""Explores the votes that are written in Python: on checksums and skips (rules 19, 33 and 34).

Whole nodes run in the simulator: the voters 1, 2 and 3, and the observer 4. Node 1 leads at first. They apply one call, whose
outcome depends on the node. A *story* is a list of steps, and each step names a method ``do_...`` of ``Votes``. The sign "|"
separates alternatives, and the search of ``explore_groups`` plays all their combinations. It can also try each fault at each
*moment*: a node gets a kind of message of the vote from another node for the first time.

The checks use only what the state machines compute, what the nodes send, and what callers see. They count majorities themselves.

A value must be skipped only after a majority has agreed, and no node may apply it after it has agreed. In the end, each node
serves the same state or has stopped. No right node stops, and a restart with the right code repairs the others.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import Any
from unittest.mock import patch

import paxos
from failing import Failing
from model_checking.explore_groups import Result, Schedule
from paxos.group.checks.skip_vote import Reply
from paxos.group.members.member_table import node_names
from paxos.group.tasks.messages import AskSkip, ResultChecksums, SkipReply, decode
from paxos.group.tasks.peers import Peers
from paxos.testing import Violation

NODES = (1, 2, 3, 4)
MESSAGES = {"skip": (AskSkip, SkipReply), "check": (ResultChecksums,)}


class Note(paxos.StateMachine):
    """Notes the outcome of the value "call". The outcomes "a" and "b" are results. "M" is an error, which stops the node."""

    def __init__(self, compute: Callable[[], str] = str) -> None:
        self.compute, self.outcome = compute, ""

    def apply(self, instance: int, value: bytes) -> str:
        if value == b"call":
            self.outcome += self.compute()
            if "M" in self.outcome:
                raise MemoryError
        return self.outcome

    def read(self, query: object) -> str:
        return self.outcome

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(self.outcome.encode())

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.outcome = reader.read(100).decode()


class ThreadNote(Note):
    own_thread = True


def require(holds: object, complaint: str) -> None:
    if not holds:
        raise Violation(complaint)


class Votes(Failing):
    """One run. The ``kind`` of its group is "first", "named" or "thread"."""

    def __init__(self, kind: str, vote: str, faults: dict[str, str]) -> None:
        self.name, self.code = "shop" if kind == "named" else "", ThreadNote if kind == "thread" else Note
        self.vote, self.due, self.moments = vote, faults, []
        self.tables = [{1, 2, 3}]  # all sets of voters since the call
        self.outcomes: dict[int, str] = {}  # by node: what the call does there from now on
        self.computed: dict[str, set[int]] = defaultdict(set)  # the nodes that have had each outcome
        self.agreed: set[int] = set()
        self.deaf: set[int] = set()  # the nodes that get no message of the vote
        self.called = self.skipped = self.ended = False
        self.tasks: list[asyncio.Task[None]] = []
        self.patches = ExitStack()
        super().__init__(self.code, nodes=len(NODES), check_results=True)
        self.cluster.compare = lambda *anything: None  # type: ignore[method-assign]
        self.cluster.may_raise += (MemoryError,)

    def _below(self, nodes: int, options: Any) -> Any:
        for node in NODES:
            self._factories[node] = self._kinds[node]["shop"] = partial(self.code, partial(self.compute, node))
        return super()._below(nodes, options)

    def __getitem__(self, node: int | str) -> Any:
        return self.at(int(node), self.name)

    # -- the checks

    def majorities(self, nodes: set[int]) -> list[bool]:
        return [len(voters & nodes) > len(voters - nodes) for voters in self.tables]

    def compute(self, node: int) -> str:
        self.computed["after agreeing" if node in self.agreed else self.outcomes[node]].add(node)
        return self.outcomes[node]

    def send(self, peers: Any, receiver: int, message: Any, send: Any = Peers.send) -> None:
        node = peers._engine.node.node_id
        asks = isinstance(message, AskSkip) and message.agree and node in self.tables[-1]
        if asks or (isinstance(message, SkipReply) and message.question.agree and message.reply == Reply.FAILED):
            self.agreed.add(node)
        send(peers, receiver, message)

    def receive(self, peers: Any, sender: int, data: bytes, *only: Any, deliver: Any = Peers.receive) -> None:
        node, message = peers._engine.node.node_id, decode(data)
        if node in self.deaf and isinstance(message, MESSAGES[self.vote]):
            return
        if self.called and not self.ended and isinstance(message, MESSAGES[self.vote]):
            step = " to agree" * getattr(getattr(message, "question", message), "agree", False)
            if (moment := f"node {node} gets {type(message).__name__}{step} from node {sender}") not in self.moments:
                self.moments.append(moment)
                self.begin(self.do(self.due.get(moment, "")))
        deliver(peers, sender, data, *only)

    async def see(self, call: Callable[[], Awaitable[str]]) -> str | None:
        """Checks an outcome that leaves a node."""
        try:
            outcome = await call()
        except paxos.PaxosError:
            return None
        require("M" not in outcome, "a node shows the state that an error has left")
        return outcome

    async def states(self) -> dict[int, str | None]:
        """Returns the outcome at each member that has not stopped."""
        members = [node for node in self.tables[-1] | {4} if not self.failed(node, self.name)]
        states = {node: await self.see(partial(self[node].read, None, timeout=20)) for node in members}
        require(None not in states.values(), f"a node neither answers nor stops: {states}")
        require(len({*states.values()}) <= 1, f"nodes serve different states: {states}")
        require(not self.computed.get("after agreeing"), "a node has applied a value that it has agreed to skip")
        return states

    async def check_outcome(self) -> None:
        self.ended = True
        await self.do("hear", "start 1234", "wait 6")
        await asyncio.gather(*self.tasks)
        if self.agreed and not self.skipped:  # the error tells the operator to repeat the call
            await self.do(f"skip {min(self.agreed)}", "wait 1")
        states, members = await self.states(), self.tables[-1] | {4}
        results = {each for each in self.computed if each.islower()}
        # A result wins with a majority, or without a rival.
        for outcome, nodes in self.computed.items():
            wins = all(self.majorities(nodes)) and outcome != "M"
            if (wins or results == {outcome}) and not self.agreed:
                right = {node for node in nodes & members if self.outcomes[node] == outcome}
                require(all(states.get(node) == outcome for node in right), f"a right node has stopped: {states}")
            elif len(results) > 1 and not any(self.majorities(nodes)):
                require(outcome not in states.values(), f"the result of a minority is served: {states}")
        # A skip is final. With the right code, each stopped node comes to the same state.
        if self.skipped or (len(results) <= 1 and not self.agreed):
            final = "" if self.skipped else min(results or {"a"})
            require({*states.values()} <= {final}, f"the outcome has changed: {states}")
            if stopped := members - states.keys():
                told = {alarm.node_id for alarm in self.alarms if alarm.cause == "value-skipped"}
                require(not self.skipped or self.due or stopped <= told, "no alarm asks for the restart after a skip")
                self.outcomes = dict.fromkeys(NODES, final or "a")
                await self.restart(*stopped)
                await self.until(lambda: not any(self.failed(node, self.name) for node in stopped))
                require(await self.states() == dict.fromkeys(members, final), "a repair does not give the outcome")

    # -- the steps

    async def play(self, steps: list[str]) -> None:
        await self.node(1).admin.add(4, "node4:7000", observer=True)
        if self.name:
            await self.node(1).create_group(self.name, kind="shop")
        await self[1].execute(b"other")
        await self.sleep(0.5)
        await self[(await self[1].status()).leader_id].admin.transfer(1)
        await self.do(*steps)
        await self.check_outcome()

    async def do(self, *steps: str) -> None:
        for name, *arguments in map(str.split, filter(None, steps)):
            await getattr(self, f"do_{name}")(*arguments)

    def begin(self, work: Any) -> None:
        self.tasks.append(self.loop.create_task(work))

    async def do_wait(self, seconds: str) -> None:
        await self.sleep(float(seconds))

    async def do_outcomes(self, outcomes: str) -> None:
        self.outcomes = dict(zip(NODES, outcomes, strict=True))

    async def do_call(self, node: str) -> None:
        self.called, self.tables = True, self.tables[-1:]
        self.begin(self.see(partial(self[node].execute_many, [b"call", b"other"], timeout=60)))
        await self.sleep(0.4)

    async def do_write(self, node: str) -> None:
        await self.see(partial(self[node].execute, b"other"))

    async def do_checkpoint(self, node: str) -> None:
        await self[node].admin.checkpoint()

    async def do_skip(self, node: str) -> None:
        alarm = next(each for each in self.alarms if each.index is not None)
        voters, agreed = self.tables[-1], {*self.agreed}
        reached = {*self._nodes} - self.deaf
        failed = {each for each in reached if self.failed(each, self.name)}
        applied = (voters | {4}) & reached & self.computed.get("a", set())
        try:
            await self[node].admin.skip(alarm.instance, alarm.index, alarm.checksum, timeout=4)
        except paxos.PaxosError as error:
            require(self.agreed == agreed or not isinstance(error, paxos.Refused), "nodes agree to a refused skip")
            error_type, text = (
                paxos.NotAvailable,
                f"No failure was reported by nodes {str(sorted(voters - failed))[1:-1]}.",
            )
            if int(node) not in failed:
                error_type, text = paxos.ConfigError, "has not failed at the value"
            elif applied:
                error_type, text = paxos.Refused, f"applied by {node_names(applied)}, so"
            right = type(error) is error_type and text in str(error)
            possible = int(node) in failed and all(self.majorities(failed)) and not applied
            require(self.due or (right and not possible), f"a skip ends with the wrong error: {error!r}")
        else:
            self.skipped = True
            require(self.due or not applied, "a value is skipped, although a member says that it has applied it")
            require(any(self.majorities(self.agreed - self.computed.get("a", set()))), "a minority has skipped a value")

    async def do_deafen(self, nodes: str) -> None:
        """These nodes accept and apply values, but get no message of the vote."""
        self.deaf.update(map(int, nodes))

    async def do_hear(self) -> None:
        self.deaf.clear()

    async def do_kill(self, nodes: str) -> None:
        await asyncio.gather(*[self.crash(int(node), power=True) for node in nodes])

    async def do_start(self, nodes: str) -> None:
        for node in {*map(int, nodes)} & (self.tables[-1] | {4}):
            await self.start(node)

    async def do_restart(self, nodes: str, outcomes: str = "") -> None:
        await asyncio.gather(*[self.crash(int(node), power=True) for node in nodes])
        await self.do(outcomes and f"outcomes {outcomes}", f"start {nodes}", "wait 1")

    async def do_wipe(self, node: str) -> None:
        self.agreed.discard(int(node))
        await self.wipe(int(node))

    async def do_hesitate(self) -> None:
        """The operator comes before a failed node looks for a checkpoint."""
        self.patches.enter_context(patch("paxos.group.applying.fetcher.FIRST_PAUSE_SECONDS", 2))

    async def do_change(self, node: str) -> None:
        """Promotes the observer, or removes a voter."""
        self.tables.append(self.tables[-1] ^ {int(node)})
        await (self.node(1).admin.promote if node == "4" else self.node(1).admin.remove)(int(node))
        while {*(await self.node(1).members()).voters} != self.tables[-1]:
            await self.sleep(0.2)

    async def do_crowd(self) -> None:
        await self.node(1).create_group("busy", kind="sum")

    async def do_cut(self, nodes: str) -> None:
        """These nodes delete their log, because the group of the step "crowd" needs the room."""
        await self.do_write(nodes[0])
        await self.cut_log(self.name, (await self[nodes[0]].status()).chosen - 1, *map(int, nodes))


@dataclass(frozen=True, slots=True)
class Scope:
    name: str
    about: str
    vote: str
    stories: tuple[str, ...]
    faults: str = ""

    def run(self, schedule: Schedule, result: Result) -> list[Schedule]:
        if not schedule:
            stories = [
                ", ".join(filter(None, steps)) for each in self.stories for steps in product(*alternatives(each))
            ]
            return [tuple(story.split("; ")) for story in stories]  # a story may end with its own moment and fault
        (kind, *steps), faults = schedule[0].split(", "), dict(each.split(": ") for each in schedule[1:])
        with Votes(kind, self.vote, faults) as sim, sim.patches:
            sim.patches.enter_context(patch.object(Peers, "receive", lambda *all_: sim.receive(*all_)))
            sim.patches.enter_context(patch.object(Peers, "send", lambda *all_: sim.send(*all_)))
            sim.run(sim.play(steps))
        assert faults.keys() <= {*sim.moments}, "the run has not reached the moment of its fault"
        require(all(alarm.kind != "bug" for alarm in sim.alarms), "a node has raised the alarm bug")
        result.runs += 1
        further = [] if schedule[1:] else [fault for each in alternatives(self.faults) for fault in each if fault]
        return [(*schedule, f"{moment}: {fault}") for moment in sim.moments for fault in further]


def alternatives(story: str) -> list[list[str]]:
    """Returns the alternatives of each step. A step that ends with "?" may also be left out."""
    return [
        [""] * step.endswith("?") + [*map(" ".join, product(*[word.split("|") for word in step.rstrip("?").split()]))]
        for step in story.split(", ")
    ]


def all_outcomes(outcomes: str, first: str) -> str:
    return "outcomes " + "|".join(map("".join, product(first, *[outcomes] * 3)))


MISSED = "crowd, outcomes MMMM, call 1, skip 1, restart 124, cut 124"

# fmt: off
SMALL = (
    Scope("skip", "an operator skips a value that some nodes have applied", "skip", (
        "first, outcomes MaaM, call 1, skip 1|2",
        "first, change 4, outcomes MaaM, deafen 23?, call 1, skip 1",
        "first, outcomes MMMM, call 1, deafen 3?, skip 1",
        "first, outcomes MMaM, deafen 3?, hesitate, call 3, checkpoint 3, skip 1",
        "first|named|thread, crowd, outcomes MMMM, call 1, cut 1234, restart 1234, skip 1",
        f"first|named|thread, {MISSED}; node 1 gets SkipReply to agree from node 3: kill 3",
        "first, outcomes MMaM, deafen 3, call 1, skip 1, restart 1234 aaaa; node 2 gets AskSkip to agree from node 1: deafen 1",
        "first, outcomes MMMM, call 1, skip 1, wait 1, wipe 3",
    )),
)
LONG = (
    Scope("skip-all", "each set of nodes fails, with two, three or four voters", "skip", (
        f"first, change 2|4?, {all_outcomes('aM', 'M')}, call 1, skip 1|4",
    )),
    Scope("check-all", "the same for other results", "check", (f"first, change 2|4?, {all_outcomes('ab', 'a')}, call 1",)),
    Scope("skip-faults", "restarts with corrected code, or changes of members, at each moment of a skip", "skip", (
        "first, outcomes MMaM, deafen 3, call 1, skip 1",
    ), "restart 1|1234 aaaa, change 4"),
    Scope("skip-missed", "a node ends during a skip, and the others delete the record", "skip", (f"first, {MISSED}",), "kill 3"),
    Scope("check-faults", "restarts, or changes of members, at each moment of a comparison", "check", (
        "first, outcomes baab, call 1, wait 4",
    ), "restart 1|2, change 4"),
)
# fmt: on
CI = SMALL + LONG
SCOPES = {scope.name: scope for scope in CI}
