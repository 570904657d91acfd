"""Explores the votes that are written in Python: on checksums, skips and verdicts (rules 19, 33, 34 and 64).

Whole nodes run in the simulator: the voters 1, 2 and 3, and the observer 4. Node 1 leads at first. They apply one call, whose
outcome depends on the node. A *story* is a list of steps, and each step names a method ``do_...`` of ``Votes``. The sign "|"
separates alternatives, and the search of ``explore_groups`` plays all their combinations. It can also try each fault at each
*moment*: a node gets a kind of message of the vote from another node for the first time.

The checks use only what the state machines compute, what the nodes send, and what callers see. They count majorities themselves.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import product
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import paxos
from failing import Failing
from hosts import host_of, set_host
from paxos.group.checks.skip_vote import Reply
from paxos.group.members.member_table import node_names
from paxos.group.tasks.messages import AskFailures, AskSkip, Failures, ResultChecksums, SkipReply, decode
from paxos.group.tasks.peers import Peers
from paxos.testing import Violation
from proof.explore_groups import Result, Schedule

NODES = (1, 2, 3, 4)
#: The outcomes "a", "b" and "c" are results. "K" and "L" leave different states behind. "M" is an error of the host
#: that stops its node. The errors on which the nodes vote are the subject of ``explore_undone``.
RAISES = {"K": KeyError, "L": KeyError, "M": SystemError}
#: A node that has acknowledged the call may be overruled if it misses a question after so many seconds: the last before 3 s.
SILENT_SECONDS = 2.7
MESSAGES = {"verdict": (AskFailures, Failures), "skip": (AskSkip, SkipReply), "check": (ResultChecksums,)}


class Note(paxos.Replicated):
    """A failed ``call`` leaves no trace. So ``note`` follows it in the same instance, and lets the state show its outcome."""

    emits = str
    outcome: str = ""

    def __init__(self, compute: Callable[[], str] = str) -> None:
        set_host(self, SimpleNamespace(compute=compute, unnoted=""))

    @paxos.command
    def call(self) -> str:
        outcome = host_of(self).unnoted = host_of(self).compute()
        if outcome in RAISES:
            raise RAISES[outcome](outcome)
        return outcome

    @paxos.command
    def note(self) -> None:
        if (host := host_of(self)).unnoted:  # not after a skip
            self.outcome, host.unnoted = self.outcome + host.unnoted, ""
            self.emit("outcome", self.outcome)

    @paxos.command
    def other(self) -> str:
        return self.outcome

    @paxos.query
    def show(self) -> str:
        return self.outcome


class ThreadNote(Note):
    own_thread = True


def require(holds: object, complaint: str) -> None:
    if not holds:
        raise Violation(complaint)


class Votes(Failing):
    """One run. The ``kind`` of its group is "first", "named", "thread" or "unchecked"."""

    CODES: tuple[Any, Any] = Note, ThreadNote

    def __init__(self, kind: str, vote: str, faults: dict[str, str]) -> None:
        self.name, self.code = "shop" if kind == "named" else "", self.CODES[kind == "thread"]
        self.vote, self.due, self.moments = vote, faults, []
        self.tables = [{1, 2, 3}]  # all sets of voters since the call
        self.outcomes: dict[int, str] = {}  # by node: what the call does there from now on
        self.computed: dict[str, set[int]] = defaultdict(set)  # the nodes that have had each outcome
        self.heard = {node: {node} for node in NODES}  # the nodes whose failed calls each node knows
        self.shown: set[str] = set()  # the outcomes that have left a node
        self.agreed: set[int] = set()
        self.deaf: dict[int, str] = {}  # by node: the vote whose messages it does not get
        self.taker, self.called = 0, 0.0  # the node that took the call, and the time
        self.acknowledged = self.silent = self.skipped = self.ended = False
        self.tasks: list[asyncio.Task[None]] = []
        self.patches = ExitStack()
        super().__init__(self.code, nodes=len(NODES), check_results=kind != "unchecked")
        self.cluster.compare = lambda *anything: None  # type: ignore[method-assign]
        self.cluster.may_raise += (KeyError, MemoryError, SystemError)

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
        if node in self.deaf and isinstance(message, MESSAGES[self.deaf[node]]):
            self.silent |= node == self.taker and self.now > self.called + SILENT_SECONDS
            return
        if self.taker and not self.ended and isinstance(message, MESSAGES[self.vote]):
            step = " to agree" * getattr(getattr(message, "question", message), "agree", False)
            if (moment := f"node {node} gets {type(message).__name__}{step} from node {sender}") not in self.moments:
                self.moments.append(moment)
                self.begin(self.do(self.due.get(moment, "")))
        if self.taker and isinstance(message, Failures):
            self.heard[node].add(sender)
        deliver(peers, sender, data, *only)

    async def see(self, call: Callable[[], Awaitable[str]], *, answer: bool = False) -> str | None:
        """Judges an outcome that leaves a node. ``answer``: it is the answer to the call itself."""
        try:
            outcome = await call()
        except paxos.CommandFailed as error:
            outcome = error.__cause__.args[0]
        except paxos.PaxosError:
            return None
        self.shown.add(outcome)
        self.acknowledged |= answer and outcome not in RAISES
        require(outcome != "M", "an error of the host is an outcome")
        if outcome in RAISES:
            proved = any(any(self.majorities(nodes & self.computed[outcome])) for nodes in self.heard.values())
            require(
                proved, f"the failure {outcome} is shown, but no node has heard of it from a majority of the voters"
            )
            require(self.silent or not self.acknowledged, "an acknowledged call is shown as failed")
        return outcome

    async def states(self) -> dict[int, str | None]:
        """Returns the outcome at each member that has not stopped."""
        members = [node for node in self.tables[-1] | {4} if not self.failed(node, self.name)]
        states = {node: await self.see(partial(self[node].read, self.code.show(), timeout=20)) for node in members}
        require(None not in states.values(), f"a node neither answers nor stops: {states}")
        require(len({*states.values()}) <= 1, f"nodes serve different states: {states}")
        require(not self.computed.get("after agreeing"), "a node has applied a value that it has agreed to skip")
        return states

    async def judge(self) -> None:
        self.ended = True
        await self.do("hear", "start 1234", "wait 6")
        await asyncio.gather(*self.tasks)
        if self.agreed and not self.skipped:  # the error tells the operator to repeat the call
            await self.do(f"skip {min(self.agreed)}", "wait 1")
        states, members = await self.states(), self.tables[-1] | {4}
        results, failures = {each for each in self.computed if each.islower()}, self.shown & {*RAISES}
        # An outcome wins with a majority, unless the call has succeeded at its taker. A result also wins without a rival.
        for outcome, nodes in self.computed.items():
            overruled = outcome in RAISES and any(self.taker in self.computed[each] for each in results)
            wins = all(self.majorities(nodes)) and outcome != "M" and not overruled
            if (wins or (results == {outcome} and not failures)) and not self.agreed:
                right = {node for node in nodes & members if self.outcomes[node] == outcome}
                require(all(states.get(node) == outcome for node in right), f"a right node has stopped: {states}")
            elif len(results) > 1 and not any(self.majorities(nodes)):
                require(outcome not in states.values(), f"the result of a minority is served: {states}")
        # A shown failure and a skip are final. With the right code, each stopped node comes to the same state.
        if self.skipped or (len(results) <= 1 and not self.agreed):
            final = "" if self.skipped else min(failures or results or {"a"})
            require(failures <= {final} and {*states.values()} <= {final}, f"the outcome has changed: {states}")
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
        await self[1].execute(self.code.other())
        await self.sleep(0.5)
        await self[(await self[1].status()).leader_id].admin.transfer(1)
        await self.do(*steps)
        await self.judge()

    async def do(self, *steps: str) -> None:
        for name, *arguments in map(str.split, filter(None, steps)):
            await getattr(self, f"do_{name}")(*arguments)

    def begin(self, work: Any) -> None:
        self.tasks.append(self.loop.create_task(work))

    async def do_alarm(self, node: str) -> None:
        await self.sleep(11)
        require(any(f"only heard the nodes [{node}]" in each.text for each in self.alarms), "no node waits in doubt")

    async def do_wait(self, seconds: str) -> None:
        await self.sleep(float(seconds))

    async def do_outcomes(self, outcomes: str) -> None:
        self.outcomes = dict(zip(NODES, outcomes, strict=True))

    async def do_call(self, node: str, way: str = "execute") -> None:
        self.taker, self.called, self.tables = int(node), self.now, self.tables[-1:]
        self.begin(self.see(partial(self.call_and_note, self[node], way), answer=True))
        await self.sleep(0.4)

    async def call_and_note(self, at: Any, way: str) -> str:
        calls = Note.call(), Note.note()
        if way == "key":
            keyed = [at.execute(call, key=key, timeout=60) for call, key in zip(calls, "kn", strict=True)]
            outcome, _ = await asyncio.gather(*keyed, return_exceptions=True)
        else:
            try:
                outcome, _ = await getattr(at, f"{way}_many")(calls, timeout=60)
            except paxos.PartialOutcome as error:
                outcome, _ = error.outcomes
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    async def do_retry(self, node: str) -> None:
        require(await self.see(partial(self[node].execute, Note.call(), key="k", timeout=20)), "a key has no outcome")

    async def do_write(self, node: str) -> None:
        await self.see(partial(self[node].execute, self.code.other()))

    async def do_subscribe(self, node: str) -> None:
        async def event() -> str:
            return (await anext(self[node].events("", timeout=20))).value

        self.begin(self.see(event))
        await self.sleep(0.5)

    async def do_checkpoint(self, node: str) -> str:
        await self[node].admin.checkpoint()
        return self.machine(int(node), group=self.name).outcome

    async def do_look(self, node: str) -> None:
        reads = [
            partial(self[node].read, self.code.show(), consistency=way) for way in ("linearizable", "lease", "stale")
        ]
        for call in (
            partial(self.do_checkpoint, node),
            partial(self[node].execute, self.code.other(), key="other"),
            *reads,
        ):
            self.begin(self.see(call))
        await self.sleep(0.5)

    async def do_skip(self, node: str) -> None:
        alarm = next(each for each in self.alarms if each.index is not None)
        voters, agreed = self.tables[-1], {*self.agreed}
        reached = {each for each in self._nodes if self.deaf.get(each) != "skip"}
        failed = {each for each in reached if self.failed(each, self.name)}
        applied = (voters | {4}) & reached & self.computed.get("a", set())
        try:
            await self[node].admin.skip(alarm.instance, alarm.index, alarm.checksum, timeout=4)
        except paxos.PaxosError as error:
            require(self.agreed == agreed or not isinstance(error, paxos.Refused), "nodes agree to a refused skip")
            kind, text = paxos.NotAvailable, f"not heard from nodes {str(sorted(voters - failed))[1:-1]}."
            if int(node) not in failed:
                kind, text = paxos.ConfigError, "has not failed at the value"
            elif applied:
                kind, text = paxos.Refused, f"applied by {node_names(applied)}, so"
            right = type(error) is kind and text in str(error)
            possible = int(node) in failed and all(self.majorities(failed)) and not applied
            require(self.due or (right and not possible), f"a skip ends with the wrong error: {error!r}")
        else:
            self.skipped = True
            require(self.due or not applied, "a value is skipped, although a member says that it has applied it")
            require(any(self.majorities(self.agreed - self.computed.get("a", set()))), "a minority has skipped a value")

    async def do_deafen(self, nodes: str, vote: str = "") -> None:
        """These nodes accept and apply values, but get no message of the vote."""
        self.deaf |= dict.fromkeys(map(int, nodes), vote or self.vote)

    async def do_isolate(self, node: str) -> None:
        self.partition([int(node)], sorted({*NODES} - {int(node)}))

    async def do_hear(self) -> None:
        self.deaf.clear()
        self.heal()

    async def do_kill(self, nodes: str) -> None:
        self.silent |= str(self.taker) in nodes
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

    async def do_close(self) -> None:
        # A checkpoint would leave nothing to replay.
        with patch("paxos.node.checkpoints.last_checkpoints.SMALL_STATE_BYTES", 0):
            await asyncio.gather(*[node.close() for node in self.nodes])

    async def do_forget(self) -> None:
        """The next processes do not find the checksums that the last ones have stored."""
        self.patches.enter_context(patch("paxos.node.checks.shutdown_checksums.stored_checksums", return_value={}))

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
    votes: type[Votes] = Votes

    def run(self, schedule: Schedule, result: Result) -> list[Schedule]:
        if not schedule:
            stories = [
                ", ".join(filter(None, steps)) for each in self.stories for steps in product(*_alternatives(each))
            ]
            return [tuple(story.split("; ")) for story in stories]  # a story may end with its own moment and fault
        (kind, *steps), faults = schedule[0].split(", "), dict(each.split(": ") for each in schedule[1:])
        with self.votes(kind, self.vote, faults) as sim, sim.patches:
            sim.patches.enter_context(patch.object(Peers, "receive", lambda *all_: sim.receive(*all_)))
            sim.patches.enter_context(patch.object(Peers, "send", lambda *all_: sim.send(*all_)))
            sim.run(sim.play(steps))
        assert faults.keys() <= {*sim.moments}, "the run has not reached the moment of its fault"
        require(all(alarm.kind != "bug" for alarm in sim.alarms), "a node has raised the alarm bug")
        result.runs += 1
        further = [] if schedule[1:] else [fault for each in _alternatives(self.faults) for fault in each if fault]
        return [(*schedule, f"{moment}: {fault}") for moment in sim.moments for fault in further]


def _alternatives(story: str) -> list[list[str]]:
    """Returns the alternatives of each step. A step that ends with "?" may also be left out."""
    return [
        [""] * step.endswith("?") + [*map(" ".join, product(*[word.split("|") for word in step.rstrip("?").split()]))]
        for step in story.split(", ")
    ]


def all_outcomes(outcomes: str, first: str = "") -> str:
    return "outcomes " + "|".join(map("".join, product(first or outcomes, *[outcomes] * 3)))


KINDS = "first|named|thread|unchecked"
MISSED = "crowd, outcomes MMMM, call 1, skip 1, restart 124, cut 124"

# fmt: off
SMALL = (
    Scope("verdict", "a call fails on some nodes, and some nodes do not hear the others", "verdict", (
        "first, outcomes KaaK, deafen 23, call 1",
        "first, outcomes KLaL|KKLa|MMMM, call 1",
        f"{KINDS}, outcomes KKKa, subscribe 1, deafen 1234, call 1, look 1|2",
        "first, outcomes KKaK, deafen 1234, call 3, alarm 2",
        "first, outcomes KKKa, deafen 4, call 4, wait 2",
    )),
    Scope("verdict-late", "a call fails only in a replay, or its node restarts or fetches a checkpoint", "verdict", (
        "first, outcomes aaaa, call 1, wait 5, forget?, restart 1234 KKKK",
        "first, outcomes aaaa, call 1, write 1, write 1, close, restart 1234 KKKK",
        "first, outcomes KKKK, deafen 1234, call 1|2 key, kill 1, restart 234?, hear, retry 3",
        "unchecked, crowd, outcomes aaKa, deafen 3, call 3 propose, isolate 3, cut 124",
    )),
    Scope("skip", "an operator skips a value that some nodes have applied, or have not judged yet", "skip", (
        "first, outcomes MaaM, call 1, skip 1|2",
        "first, change 4, outcomes MaaM, deafen 23?, call 1, skip 1",
        "first, outcomes MKKM, deafen 23 verdict, call 1, deafen 3?, skip 1",
        "first, outcomes MMaM|KKaK, deafen 3?, hesitate, call 3, checkpoint 3, skip 1",
        "first|named|thread, crowd, outcomes MMMM, call 1, cut 1234, restart 1234, skip 1",
        f"first|named|thread, {MISSED}; node 1 gets SkipReply to agree from node 3: kill 3",
        "first, outcomes MMaM, deafen 3, call 1, skip 1, restart 1234 aaaa; node 2 gets AskSkip to agree from node 1: deafen 1",
        "first, outcomes MMMM, call 1, skip 1, wait 1, wipe 3",
    )),
)
PROOFS = (
    Scope("verdict-all", "each set of nodes fails, with two, three or four voters", "verdict", (
        f"first, change 2|4?, {all_outcomes('aK')}, call 1|4",
    )),
    Scope("skip-all", "the same for a skip", "skip", (f"first, change 2|4?, {all_outcomes('aM', 'M')}, call 1, skip 1|4",)),
    Scope("check-all", "the same for other results", "check", (f"first, change 2|4?, {all_outcomes('ab', 'a')}, call 1",)),
    Scope("verdict-faults", "each fault at each moment of a verdict", "verdict", (
        "first, outcomes KKaK, call 3, wait 4",
    ), "restart 1|2|3|4|1234, deafen 1|2|3, change 2|4"),
    Scope("skip-faults", "restarts with corrected code, or changes of members, at each moment of a skip", "skip", (
        "first, outcomes MMaM, deafen 3, call 1, skip 1",
    ), "restart 1|1234 aaaa, change 4"),
    Scope("skip-missed", "a node ends during a skip, and the others delete the record", "skip", (f"first, {MISSED}",), "kill 3"),
    Scope("check-faults", "restarts, or changes of members, at each moment of a comparison", "check", (
        "first, outcomes baab, call 1, wait 4",
    ), "restart 1|2, change 4"),
)
# fmt: on
CI = SMALL + PROOFS
SCOPES = {scope.name: scope for scope in CI}
