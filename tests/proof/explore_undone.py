"""Explores the vote on an undone call (rule 78), with the stories and faults of ``explore_votes``.

Each call has a letter as its name, and the state is the word of the calls that have succeeded. The calls "p" and "q" always
succeed. They enclose the others in one instance. Further moments are the first attempt of each node, and the proposal of each
record. Such a proposal waits until the fault of its moment is complete. The word "and" joins the steps of a fault.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any
from unittest.mock import patch

import paxos
from hosts import host_of, set_host
from paxos.group.checks import skip_vote
from paxos.group.system.records import Failed
from paxos.group.system.skip_list import record_in
from paxos.group.tasks.messages import AskSkip, SkipReply
from proof.explore_votes import KINDS, NODES, Scope, Votes, all_outcomes, require

#: The outcome "a" is a success, "K" is a bug (rule 64), and "M" is an error of the host. "O" is such an error only at the first
#: attempt, so each wrong repetition changes the state. "T" is the same with the time limit.
UNDONE = {*"MOT"}
#: Seconds until a paused node counts as failed. The real time would only make the runs longer.
PATIENCE_SECONDS = 3.0


class Word(paxos.Replicated):
    emits = str
    time_limit = 1
    letters: paxos.Table[int, str]

    def __init__(self, compute: Callable[..., str] = str) -> None:
        set_host(self, compute)

    @paxos.command
    def call(self, name: str) -> str:
        self.letters[len(self.letters)] = name
        self.emit("word", self.show())
        outcome = host_of(self)(name, self.paxos.instance)
        for _ in range(5000 * (outcome == "T")):
            pass
        if outcome != "a":
            raise KeyError(name) if outcome == "K" else MemoryError(name)
        return self.show()

    @paxos.command
    def other(self) -> str:
        return self.show()

    @paxos.query
    def show(self) -> str:
        return "".join(self.letters.values())


class ThreadWord(Word):
    own_thread = True


class Undone(Votes):
    CODES = Word, ThreadWord

    def __init__(self, kind: str, vote: str, faults: dict[str, str]) -> None:
        self.hosts: dict[str, str] = {}  # by call: its outcome at each node
        self.members = {1, 2, 3}
        self.witnesses: set[int] = set()  # the members when the calls were made
        self.restarted: set[int] = set()  # since then
        self.instances: dict[str, int] = {}
        self.attempts: dict[tuple[int, str], str] = defaultdict(str)  # the outcomes of a call at a node
        self.counted: dict[str, set[int]] = defaultdict(set)  # by call: the nodes whose failure may count
        self.finished: set[str] = set()  # the calls that some node has run to their end
        self.refused: set[str] = set()  # the calls whose callers have got an error of the host
        self.bound: dict[int, str] = {}  # by node: the last call of which it has said that its failure counts
        self.whole: set[str] = set()  # the words that must not end within an instance
        self.complaints: list[str] = []  # an exception in a command would only fail its call
        self.last_undone = ""
        self.question: AskSkip | None = None  # the first one about the call "x"
        self.delays: dict[str, asyncio.Task[None]] = {}  # by moment: the fault for which a proposal waits
        self.retried = self.excused = False  # `excused`: the vote may need an operator
        super().__init__(kind, vote, faults)
        self.cluster.may_raise += (TimeoutError,)
        self.patches.enter_context(patch.object(skip_vote, "PATIENCE_SECONDS", PATIENCE_SECONDS))
        self.patches.enter_context(patch.object(skip_vote.Skipping, "_decide", lambda *all_: self.decide(*all_)))

    def reach(self, moment: str) -> bool:
        if is_new := not self.ended and moment not in self.moments:
            self.moments.append(moment)
            self.begin(self.do(*self.due.get(moment, "").split(" and ")))
        return is_new

    async def decide(self, vote: Any, record: Any, deadline: int, decide: Any = skip_vote.Skipping._decide) -> None:
        """A delayed proposal is on its way, so the node goes on with its other work."""

        async def propose_after(fault: asyncio.Task[None]) -> None:
            while not fault.done():
                await vote._tasks.sleep(0.1)
            with suppress(paxos.PaxosError):
                await decide(vote, record, vote._peers.deadline(2))

        moment = f"{type(record).__name__} {self.last_undone} is proposed"
        if self.reach(moment) and moment in self.due:
            self.delays[moment] = self.tasks[-1]
            vote._tasks.start(propose_after(self.tasks[-1]))
        if moment in self.delays and not self.delays[moment].done():
            raise paxos.OutcomeUnknown("the proposal is delayed")
        await decide(vote, record, deadline)

    # -- the checks

    def compute(self, node: int, name: str, instance: int) -> str:  # type: ignore[override]
        before, outcome = self.attempts[node, name], self.hosts.get(name, "aaaa")[node - 1]
        outcome = "a" if before and outcome in "OT" else outcome
        if name == "x" and node in self.agreed:
            self.complaints.append(f"node {node} runs a call that it has agreed to skip")
        if before and self.bound.get(node) == name and not (name in self.finished or self.retried):
            self.complaints.append(f"node {node} runs {name} again without a reason")
        if len(before) > 8:
            self.complaints.append(f"node {node} runs {name} again and again")
        if outcome not in UNDONE:
            self.finished.add(name)
        elif not before and node not in self.restarted:
            self.counted[name].add(node)
            self.last_undone = name
        if name in self.hosts and not before:
            self.reach(f"node {node} runs {name}")
        self.attempts[node, name] += outcome
        self.instances[name] = instance
        return outcome

    def send(self, peers: Any, receiver: int, message: Any) -> None:  # type: ignore[override]
        if isinstance(message, AskSkip):
            self.question = self.question or message
        elif isinstance(message, SkipReply) and message.counts:
            node = peers._engine.node.node_id
            self.bound[node] = "y" if self.attempts[node, "y"] else "x"
        super().send(peers, receiver, message)

    async def see(self, call: Callable[[], Awaitable[str]], *, answer: str = "") -> str | None:  # type: ignore[override]
        """Notes a word that leaves a node. ``answer`` is the name of the call that returns it."""
        try:
            word = await call()
        except paxos.PaxosError as error:
            if isinstance(error, paxos.CommandFailed) and not isinstance(error.__cause__, KeyError):
                self.refused.add(answer)
            return None
        (self.shown if answer else self.whole).add(word)
        return word

    def stopped(self) -> list[int]:
        return [node for node in sorted(self.members) if self.failed(node, self.name)]

    def is_automatic(self, name: str) -> bool:
        """Whether the nodes must come to a decision by themselves."""
        if name in self.finished:
            return {*self.hosts[name]} <= {*"aOT"} or {*self.hosts[name]} == {"K"}
        return self.counted[name] >= self.members

    def judge_calls(self) -> None:
        require(not self.complaints, "; ".join(self.complaints[:1]))
        for name in self.refused:
            require(name not in self.finished, f"{name} is shown as failed, but a node has finished it")
            require(self.counted[name] >= self.witnesses, f"{name} fails, but only {self.counted[name]} may count")
        require(all("q" in word for word in self.whole if "p" in word), f"a paused node shows {self.whole}")

    async def common_word(self) -> str:
        words = {node: await self.see(partial(self[node].read, Word.show(), timeout=20)) for node in self.members}
        for node in self.members if self.question else ():  # a member that was away might ask now
            reply = self[node]._calls.group.skip_vote._answer(self.question)
            require("x" in self.finished or not reply.succeeded, f"node {node} invents a success")
            if reply.decided and isinstance(record_in(reply.record), Failed):
                self.refused.add("x")
        self.judge_calls()
        require(len({*words.values()} | {None}) == 2 and None not in words.values(), f"the nodes serve {words}")
        return words.popitem()[1] or ""

    async def restart_as_told(self) -> None:
        last = {each.node_id: each for each in self.alarms if each.kind in ("apply-failed", "restart-needed")}
        for node in sorted(last.keys() & self.stopped()):
            if last[node].cause == "value-skipped" or isinstance(last[node].error, KeyError):
                await self.do_restart(str(node))

    async def remove_witnesses(self, node: int) -> None:
        """A node that has agreed to a skip never runs the call. So the operator gives the call up (rule 33)."""
        applier = self[node]._calls.group.applier
        for witness in applier.failures.witnesses(applier.machines.failed) if applier.machines.failed else ():
            require("a" in self.attempts[witness, "x"], f"node {witness} is a false witness")
            await self.do(f"kill {witness}", f"remove {witness}")

    async def repair(self) -> None:
        """Does what the alarms say, after the hosts have been repaired."""
        self.hosts = {name: "KKKK" for name, outcomes in self.hosts.items() if outcomes.count("K") > 2}
        for _ in range(4):
            if not (stopped := self.stopped()):
                return
            if self.agreed:
                await self.remove_witnesses(min(self.agreed))
            await self.do(f"skip {min(self.agreed)}" if self.agreed else f"again {stopped[0]}", "wait 1")
            await self.restart_as_told()
            await self.sleep(PATIENCE_SECONDS + 1)
        require(not self.stopped(), f"the operator cannot bring back the nodes {self.stopped()}")

    async def judge(self) -> None:
        await self.sleep(1)
        await asyncio.gather(*self.delays.values())
        self.ended = True
        await self.do("hear", "start 1234", f"wait {PATIENCE_SECONDS + 3}")
        self.judge_calls()
        if not (self.excused or self.agreed) and all(map(self.is_automatic, self.hosts)):
            with suppress(TimeoutError):
                await self.until(lambda: not self.stopped())
            require(not self.stopped(), f"the nodes {self.stopped()} need an operator")
        await self.repair()
        await asyncio.gather(*self.tasks)
        word = await self.common_word()
        require(len(word) == len({*word}) and {*word} >= self.instances.keys() & {*"pq"}, f"the state is {word}")
        if not self.skipped:  # an operator may overrule a minority (rule 33)
            self.refused |= self.instances.keys() - {*word, "k"}
            shown = self.shown | self.whole
            require(all(map(word.startswith, shown)), f"the state is {word}, but nodes have shown {shown}")
            require(all(each.kind != "diverged" for each in self.alarms), "a node has diverged")
        assert self.instances["p"] == self.instances["q"], "the calls do not share an instance"
        require(not (self.skipped and "x" in word), "the state has a skipped call")
        await self.do_restart("1234")
        await self.restart_as_told()
        require(not self.stopped(), f"the nodes {self.stopped()} stop in a replay")
        require(await self.common_word() == word, "a replay gives another state")

    # -- the steps

    async def play(self, steps: list[str]) -> None:
        if "alone" not in steps:
            await self.do_join()
        if self.name:
            await self.node(1).create_group(self.name, kind="shop")
        for node in self.members:
            await self[node].execute(Word.other(), timeout=20)
        await self.sleep(0.5)
        await self[(await self[1].status()).leader_id].admin.transfer(1)
        await self.do(*steps)
        await self.judge()

    async def do_alone(self) -> None:
        """The story begins without the observer."""

    async def do_outcomes(self, outcomes: str, name: str = "x") -> None:
        self.hosts[name] = outcomes
        for replica in self.cluster.replicas if "T" in outcomes else ():
            replica.call_clock.line_seconds = 1e-3

    async def do_call(self, node: str, way: str = "execute", names: str = "pxq") -> None:
        self.taker, self.witnesses, self.restarted, self.excused = int(node), {*self.members}, set(), False
        self.begin(self.see(partial(self[node].execute, Word.other()), answer="other"))  # the first call travels alone
        for name in names:
            call = partial(self[node].execute, key=name) if way == "key" else getattr(self[node], way)
            self.begin(self.see(partial(call, Word.call(name), timeout=20), answer=name))
        await self.sleep(0.4)

    async def do_subscribe(self, node: str) -> None:
        async def event() -> str:
            word = (await anext(self[node].events("", timeout=20))).value
            require(self.attempts[int(node), "q"], "a paused node publishes an event")
            return word

        self.begin(self.see(event, answer="p"))
        await self.sleep(0.5)

    async def do_checkpoint(self, node: str) -> str:
        await self[node].admin.checkpoint()
        return "".join(self.machine(int(node), group=self.name).letters.values())

    async def do_save(self, nodes: str) -> None:
        for node in nodes:
            self.begin(self.see(partial(self.do_checkpoint, node)))
        await self.sleep(0.5)

    async def order(self, node: str, *, retry: bool) -> bool:
        """An operator may act before the alarm of this node, with the numbers from the alarm of another one."""
        with suppress(paxos.PaxosError):
            values = [self[each]._calls.group.applier.machines.failed for each in (node, *self.agreed)]
            if value := next(filter(None, values), None):
                self.retried |= retry
                await self[node].admin.skip(*value, retry=retry, timeout=4)
                return True
        return False

    async def do_skip(self, node: str) -> None:
        if await self.order(node, retry=False):
            self.skipped = True

    async def do_again(self, node: str) -> None:
        await self.order(node, retry=True)

    async def do_serves(self, node: str) -> None:
        require(await self.see(partial(self[node].read, Word.show())), f"node {node} has not gone on")

    async def do_pad(self) -> None:
        """Fills the log, so that a node which catches up gets the call long before the next record."""
        group = self[1]._calls.group
        for _ in range(100):
            group.proposals.submit_unchecked(group.tasks.future(), bytes(30_000), 1 << 62, 0xFFFF_FFFC)
            await self.sleep(0.01)

    async def do_lag(self, node: str) -> None:
        """A read gets its index now, but its node handles that only together with the next instances."""
        self.begin(self.see(partial(self[node].read, Word.show())))
        await self.sleep(1e-5)
        self.cluster.world.pause_python(int(node) - 1, True)
        self.loop.call_later(0.1, self.cluster.world.pause_python, int(node) - 1, False)
        await self.sleep(0.02)

    async def do_hang(self, node: str) -> None:
        """The log of this node stores nothing for a second."""
        self.cluster.world.disk(int(node) - 1, hang=10**9)

    async def do_create(self) -> None:
        """The story goes on in a new group."""
        self.name = "new"
        await self.node(1).create_group(self.name, kind="shop")

    async def do_fill(self, node: str) -> None:
        self.excused = True
        self.cluster.world.disk(int(node) - 1, full=True)

    async def do_free(self) -> None:
        for node in NODES:
            self.cluster.world.disk(node - 1, full=False)

    async def do_hear(self) -> None:
        await super().do_hear()
        await self.do_free()

    async def do_kill(self, nodes: str) -> None:
        self.restarted.update(map(int, nodes))
        self.excused |= len(self.hosts) > 1  # a node that holds the second call cannot vouch for the first
        await super().do_kill(nodes)

    async def do_start(self, nodes: str) -> None:
        for node in {*map(int, nodes)} & self.members:
            await self.start(node)

    async def do_restart(self, nodes: str, outcomes: str = "") -> None:
        await self.do(f"kill {nodes}", outcomes and f"outcomes {outcomes}", f"start {nodes}", "wait 1")

    async def do_wipe(self, node: str, outcomes: str = "") -> None:
        self.excused = True
        await self.do_kill(node)
        await super().do_wipe(node)
        self.bound.pop(int(node), None)
        await self.do(outcomes and f"outcomes {outcomes}", f"start {node}", "wait 2")

    async def do_join(self) -> None:
        self.excused = True
        await self.node(1).admin.add(4, "node4:7000", observer=True)
        self.members.add(4)
        await self.sleep(1.5 * bool(self.taker))

    async def do_remove(self, node: str) -> None:
        self.excused = True
        self.members.discard(int(node))
        await self.node(1).admin.remove(int(node))
        await self.sleep(0.5 * bool(self.taker))

    async def do_promote(self) -> None:
        self.excused = True
        await self.do_change("4")


def scope(name: str, about: str, *stories: str, faults: str = "") -> Scope:
    return Scope(name, about, "skip", stories, faults, Undone)


RECORDS = "Failing|Failed x is proposed"
FAULTS = "restart 1|3|4|1234, deafen 1|3, wipe 3|4, fill 1|3"
ORDERS = "remove 3|4, promote, again 1|3, skip 1|3, look 1|3"

# fmt: off
SMALL = (
    scope(
        "undone", "a call is undone on some nodes, or on all",
        "first, outcomes OOOO, subscribe 1, deafen 3, lag 2, call 1, look 1, restart 2",
        "first, outcomes OOOa|MaMM, deafen 4, call 4",
        "first, outcomes OOOO, isolate 3, call 1, restart 3",
        "first, outcomes OOOa, deafen 4, call 4, remove 4",
        "first, outcomes OOOO, call 1; Failed x is proposed: again 3 and wait 0|1",
    ),
)
PROOFS = (
    scope(
        "undone-records", "members change, or an operator acts, just before a record",
        f"first, alone, outcomes OOOa, deafen 3, call 1, pad, hear, deafen 4; {RECORDS}: join",
        f"first, outcomes OOOO, call 1; {RECORDS}: wipe|remove|again|skip|restart|fill 3",
        "first, alone, outcomes OOOa, deafen 4, call 1; Failed x is proposed: join",
        "first, alone, outcomes OOOa, deafen 3, call 1, pad, hear, wait 1, join",
        "first, outcomes OOOO, deafen 3, call 1, again 2; TryAgain x is proposed: hear and wait 1",
        "first, crowd, outcomes OOOO, call 1; Failed x is proposed: again 2 and cut 1234 and wipe 4",
    ),
    scope(
        "undone-late", "a node loses its success, its failure or its log",
        "first, outcomes OOaO, deafen 3, call 3, restart|wipe 3 MMMM",
        "first, outcomes aaaa, call 1, wait 5?, restart 1234 MMMM",
        "first, outcomes OOOO, fill 3, call 1, free, restart 3",
        "first, alone, outcomes OOaO, deafen 3, hang 3, create?, call 1, restart 3 MMMM",
        "first, outcomes aaOa, deafen 3, call 1, wait 5, serves 3",
        "first, outcomes OOOO, deafen 4, call 1, skip 1, again 4; node 2 gets AskSkip to agree from node 1: deafen 1",
        "first, crowd, outcomes OOOO, call 1, wait 1, cut 124; Failed x is proposed: isolate|kill 3",
        "first, crowd, outcomes OOOO, call 1, wait 1, cut 1234, wipe 4",
    ),
    scope(
        "undone-two", "two bad calls in one instance, or a bug before the bad call",
        "first, outcomes OOOO|OaOO, outcomes TTTT|TTTa y, call 2 execute pxyq",
        "first, outcomes KKKK|aKaa k, outcomes OOOO, call 1 execute pkxq",
        "first, outcomes KKKK k, outcomes OOOO|OaOO, deafen 1234 verdict, call 1 execute k, call 2",
    ),
)
NIGHTLY = (
    scope("undone-all", "each set of nodes fails", f"{KINDS}, {all_outcomes('aO')}, call 1|4"),
    scope(
        "undone-kinds", "the shorter scopes in the other kinds of groups",
        *[story.replace("first", "named|thread") for each in SMALL + PROOFS for story in each.stories],
    ),
    scope("undone-faults", "each fault at each moment of a failure", "first, outcomes OOOO, call 2", faults=FAULTS),
    scope("undone-orders", "the same for each order of an operator", "first, outcomes OOOO, call 2", faults=ORDERS),
    scope(
        "undone-success", "faults at each moment, if one node has succeeded",
        "first, outcomes OOaO, call 3", faults="restart 3|1234 MMMM, wipe 3 MMMM, restart 1, remove 3, skip 1, save 3",
    ),
    scope(
        "undone-disks", "a disk is full, or the log is cut, while a group waits",
        "first|named, outcomes OOOO, fill 3, call 1, again|skip 1, restart 3",
        "first|named, crowd, outcomes OOOO, deafen 3, call 1, wait 4, cut 1234, restart 1234?",
    ),
    scope("undone-join", "a node joins at each moment", "first|named|thread, alone, outcomes OOOa, call 1", faults="join"),
    scope(
        "undone-two-faults", "faults at each moment of two votes",
        "thread, alone, outcomes OOOO|OaOO, outcomes OOOa y, call 2 execute pxyq", faults="restart 1|2, again 3, join",
    ),
)
# fmt: on
CI = SMALL + PROOFS
SCOPES = {each.name: each for each in CI + NIGHTLY}
