"""Explores small scopes exhaustively: a few events happen to three real cores in every possible order.

    python -m model_checking.explore --list
    python -m model_checking.explore rivals resume

**The model.** There are three nodes. The model checker calls the C functions of ``_core.pxd`` for each node, as the engine
does for a real node. All three nodes are voters, unless a scope changes the membership. Time does not pass. These
events happen in every order:

- A node receives a message. Every sent message can be delivered at any later time, any number of times, or never. So
  the model includes loss, delay, reordering and duplication.
- The oldest k records of a node become durable, for every k.
- A node crashes and restarts from its disk. Any number of its oldest pending records may have reached the disk.
- A node stands for election, even if it is leader. The other nodes agree at once, because safety must not depend on
  their consent.
- A node gets a value to propose, or the deadlines of all its values pass.
- A leader is asked for other voters. An observer may become a voter. A voter may be removed, or may return as another
  incarnation. A change that is chosen at instance c comes into force at c + alpha. Here, alpha is 1 or 2.
- A node loses its disk, and restarts as another incarnation that knows only the first membership.
- A node that knows a change to be chosen sends the new membership to the others. They may receive it long before they
  know the instances below the change.

The scope says how often each event may happen, and at which nodes. A node reports chosen instances at once. It also
sends the chosen values at once, because another node could ask for them at any time.

**What is checked** in every state (see ``WRONGS``). A value is chosen when a quorum has durably accepted it under one
ballot.

- At most one value is chosen for each instance, and no chunk is chosen at two instances. The check uses all acceptances
  that were ever durable, so it covers the whole history.
- A node treats a value as chosen only after it is chosen. The chain checksum matches the chosen values.
- A node sends a promise, acceptance, report or refusal only after the records for it are durable. The same holds for
  every frame with the node's own ballot. A promise is never lowered, not even by a restart.
- Under one ballot, only one value is proposed for each instance. A node stands for election only with a ballot that it
  has neither used nor promised before.
- A chunk that was reported as certainly not executed is never chosen.

In scopes with membership changes, the voters of an instance follow from the values chosen at lower instances.
``_electorate`` computes these voters from the acceptances on the disks. It does not use the memberships in the cores. A
quorum is then a majority of these voters, and an acceptance counts only if the right incarnation made it.
``_electorate`` also checks:

- A node accepts a value only at an instance whose voters are known. These are the instances below i + alpha, where i is
  the first instance without a chosen value.
- A node accepts a value only under a ballot that a majority of the voters of the instance have durably promised.
- After new voters have chosen a value, a majority of them durably know that all earlier instances are chosen. From then
  on, the disks of removed nodes may be destroyed.

**Reads** (rule 20) arrive at any moment. The index of a read must cover all instances that any node had delivered by then.
Only voters confirm a round, ``_electorate`` counts their answers again, and a waiting read has a timer. A question replaces
the round only if it names its sender's promise, and neither node has promised more than the leader's ballot. Repeated questions
of two starts of a node could cause rounds without end. So a leader gets no questions after one round more than the scope needs.

**Why it is fast.** The effect of an event depends only on the node where it happens. So the core runs only once for
each pair of a saved node and an event, and the model checker looks up the result of all other transitions. A state consists
of only three numbers. Saved nodes are compared byte by byte, not by hashes.

**What is left out**, and why the search still finds all errors:

1. Some frames are not needed, or have the same effect as others:

   - prevotes, and answers to heartbeats unless the scope has reads, because elections do not need them here;
   - questions of learners, because nodes send the answers without being asked;
   - repeated Accepts, because the first Accept can still be delivered, and heartbeats have the same watermark;
   - the heartbeats of a leader before a value is chosen, because its Accepts have the same effect;
   - the kinds of frames that the scope does not include, because a network may lose them;
   - the watermark of the sender, in frames where it only makes the receiver ask for instances.

2. The saved form of a core leaves out times, the random generator and counters, because no scope depends on them. It
   also leaves out an Accept that came too early, because this Accept can be delivered again.
3. If a node cannot crash any more, its records become durable at once. A later time would only delay its messages and
   its own votes. But all messages can be late anyway, and a late vote of the node has the same effect as late votes of
   other nodes. The exception is a node that is the only voter: its records become durable one by one. A node that
   counts its vote before the vote is durable is still found, by the scopes with crashes.
4. Some nodes are neither leader nor candidate, and will not stand for election, propose or read again. For such a node, the
   fields for these roles are cleared.
5. A message is dropped if it can never have an effect again. Examples are answers for a ballot that its owner has given
   up, and messages below a promise or watermark that survives every crash.

With ``plain``, the last three simplifications are off. The tests compare the results with and without them.

The model has one group, because a second one could show no other errors. The cores of two groups share no memory. They
share the log, so a crash keeps the oldest records of both groups up to one place. But for each group alone, these are
just its own oldest records, and the model tries every number of them. So every run with two groups is a run of this model
for each of them. The engine has everything that groups share. So the scopes with two groups run whole engines: see
``explore_groups``.

The model has no timers besides the events above. It also has no checkpoints, leases and log files. A record is
either complete or missing. The tests of the log cover corrupt and incomplete files.
"""

import argparse
import re
import struct
import sys
import time
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial

from model_checking import explore_groups, explore_votes, explore_write_sets
from model_checking._model_checker import ModelChecker

PREVOTE = 16
BATCH, CHANGE, LEADER = 1, 2, 3
KINDS = {
    9: "Members", 18: "Prepare", 19: "Report", 20: "Promise", 21: "Reject", 22: "Accept", 23: "Accepted", 24: "Heartbeat",
    25: "HeartbeatReply", 27: "Learned", 28: "Forward", 29: "ForwardRefused", 32: "ReadIndex", 33: "ReadIndexReply",
}  # fmt: skip
VOTING = frozenset({"Prepare", "Report", "Promise", "Accept", "Accepted"})
NEWS = frozenset({"Heartbeat", "Learned"})
REJECTS = frozenset({"Reject"})
FORWARDS = frozenset({"Forward", "ForwardRefused"})
LEARNING = frozenset({"Learned"})
TABLES = frozenset({"Learned", "Members"})
READING = VOTING | {"Heartbeat", "HeartbeatReply", "ReadIndex", "ReadIndexReply"}
PORTION = 100_000
"""Number of states to expand between two checks of the limit on states."""

Numbers = tuple[int, int, int]


@dataclass(frozen=True)
class Scope:
    """The limits of a search. A tuple has one entry for each node."""

    name: str
    about: str
    elections: Numbers
    """How often a node stands for election, over all restarts."""
    values: Numbers = (0, 0, 0)
    """How many values a node gets to propose, over all restarts."""
    crashes: Numbers = (0, 0, 0)
    all_crashes: int = 0
    """The maximum number of crashes of all nodes together."""
    voters: str = "123"
    """The first voters. The other nodes are observers."""
    changes: tuple[str, str, str] = ("", "", "")
    """The membership changes that each node is asked for while it is leader.

    "13" makes nodes 1 and 3 the voters. "12 123" first makes nodes 1 and 2 the voters, and then all three nodes. 3' is
    node 3 after it has lost its disk.
    """
    losses: Numbers = (0, 0, 0)
    """How often a node loses its disk: 0 or 1."""
    alpha: int = 64
    """A change that is chosen at instance c is in force from instance c + alpha."""
    expiries: Numbers = (0, 0, 0)
    """How often the deadlines of all values of a node pass."""
    reads: Numbers = (0, 0, 0)
    """How many reads arrive at a node, over all restarts: at most 4."""
    partitioned: str = ""
    """Two nodes between which all messages are lost. This makes a scope much smaller."""
    quiet: bool = False
    """Whether heartbeats are lost unless a read waits at their sender. This makes a scope with reads much smaller."""
    window: int = 2
    instances: int = 2
    """The number of instances. Accepts for higher instances are lost."""
    carried: frozenset[str] = VOTING
    plain: bool = False
    """Turns off simplifications 3 to 5 (see above). The search then takes much longer."""


_reads = partial(Scope, reads=(1, 0, 0), carried=READING)
_split = partial(_reads, partitioned="12", carried=READING | LEARNING)
_moves = partial(_reads, alpha=2, instances=4, carried=READING | LEARNING)
# In the scopes ask-*, a follower reads, and its question may replace the round.
_asks = partial(_reads, reads=(0, 0, 1), partitioned="12", quiet=True)
_asks_in_change = partial(_moves, reads=(0, 0, 1), voters="12", quiet=True)
CI = (
    Scope("rivals", "two leaders, one value each", (1, 1, 0), (1, 1, 0)),
    Scope("return", "a leader comes back after another one; window 1", (2, 1, 0), (1, 0, 0), window=1),
    Scope("three", "two leaders, two values, three instances", (1, 1, 0), (2, 0, 0), instances=3),
    Scope("voter", "two leaders, one value; the third node crashes", (1, 1, 0), (1, 0, 0), (0, 0, 1), 1),
    Scope("leader", "two leaders, one value; its proposer crashes", (1, 1, 0), (1, 0, 0), (1, 0, 0), 1),
    Scope(
        "lives",
        "one node is leader before and after a crash, with a value each time",
        (2, 0, 0),
        (2, 0, 0),
        (1, 0, 0),
        1,
    ),
    Scope("twice", "two leaders, only no-ops; any two nodes crash", (1, 1, 0), (0, 0, 0), (1, 1, 1), 2),
    Scope(
        "news",
        "two leaders, one value; all frames that report chosen instances",
        (1, 1, 0),
        (1, 0, 0),
        carried=VOTING | NEWS,
    ),
    Scope(
        "late",
        "as news, but without the value; a proposer crashes and then learns the missed instances",
        elections=(1, 1, 0),
        crashes=(1, 0, 0),
        all_crashes=1,
        carried=VOTING | NEWS,
    ),
    Scope("refused", "two leaders, one value; refusals", (1, 1, 0), (1, 0, 0), carried=VOTING | REJECTS),
    Scope(
        "forward",
        "two leaders; the value of the second is forwarded, refused, or given up at its deadline",
        elections=(1, 1, 0),
        values=(0, 1, 0),
        expiries=(0, 1, 0),
        carried=VOTING | FORWARDS,
    ),
    Scope(
        "join",
        "two voters; one leader replaces a voter and then reverses this change, the other asks for all three nodes; "
        "all frames",
        elections=(1, 1, 0),
        carried=VOTING | NEWS | TABLES,
        window=2,
        instances=5,
        voters="12",
        changes=("13 12", "123", ""),
        alpha=2,
    ),
    Scope(
        "newcomer",
        "two voters and a new one; each is leader once; all frames that report chosen instances",
        elections=(1, 1, 1),
        carried=VOTING | NEWS | TABLES,
        instances=4,
        voters="12",
        changes=("123", "", ""),
        alpha=2,
    ),
    Scope(
        "shrink",
        "two voters, two leaders; one asks for node 3 as the only voter, the other for node 1",
        elections=(1, 1, 0),
        carried=VOTING | TABLES,
        instances=4,
        voters="12",
        changes=("3", "1", ""),
        alpha=2,
    ),
    Scope(
        "grow",
        "one voter; one leader asks for all three nodes as voters, the other for node 3 alone",
        elections=(1, 1, 0),
        carried=VOTING | TABLES,
        instances=4,
        voters="1",
        changes=("123", "3", ""),
        alpha=2,
    ),
    Scope(
        "dispute",
        "two voters; each of two leaders asks for another change; three elections; refusals",
        elections=(2, 1, 0),
        carried=VOTING | LEARNING | REJECTS,
        window=1,
        instances=3,
        voters="12",
        changes=("13", "123", ""),
        alpha=1,
    ),
    Scope(
        "busy",
        "two voters; a new node replaces one of them and becomes leader; both nodes forward a value",
        elections=(1, 0, 1),
        values=(0, 1, 1),
        carried=VOTING | LEARNING | FORWARDS,
        instances=5,
        voters="12",
        changes=("13", "", ""),
        alpha=2,
    ),
    Scope(
        "remove",
        "three voters; two leaders ask to remove different voters",
        elections=(1, 1, 0),
        carried=VOTING | LEARNING,
        instances=4,
        changes=("12", "13", ""),
        alpha=2,
    ),
    Scope(
        "resume",
        "two voters, two leaders, two changes; any node crashes",
        elections=(1, 1, 0),
        crashes=(1, 1, 1),
        all_crashes=1,
        carried=VOTING | LEARNING,
        instances=4,
        voters="12",
        changes=("13", "123", ""),
        alpha=2,
    ),
    Scope(
        "replace",
        "three voters, two leaders; the third node loses its disk and becomes a member again",
        elections=(1, 1, 0),
        carried=VOTING | LEARNING,
        window=1,
        instances=3,
        changes=("123'", "", ""),
        losses=(0, 0, 1),
        alpha=1,
    ),
    Scope(
        "catch-up",
        "as replace, with one leader and alpha 2; all frames that report chosen instances",
        elections=(1, 0, 0),
        carried=VOTING | NEWS | TABLES,
        instances=4,
        changes=("123'", "", ""),
        losses=(0, 0, 1),
        alpha=2,
    ),
    _split("read-deposed", "two leaders that do not hear each other; both read", (1, 1, 0), reads=(2, 1, 0)),
    _split("read-between", "as read-deposed, but their follower reads", (1, 1, 0), reads=(0, 0, 2)),
    _split("read-voter", "two leaders; their follower crashes", (1, 1, 0), (0, 0, 0), (0, 0, 1), 1, reads=(2, 1, 0)),
    _reads("read-lives", "a leader restarts", (2, 1, 0), (0, 0, 0), (1, 0, 0), 1, reads=(2, 0, 0), partitioned="12"),
    _reads("read-observer", "an observer reads and crashes", (1, 0, 0), (1, 0, 0), (0, 0, 1), 1, "12", reads=(0, 0, 2)),
    _moves("read-swap", "an observer replaces a voter", (1, 0, 0), voters="12", changes=("13", "", "")),
    _moves("read-shrink", "the leader becomes the only voter", (1, 0, 0), voters="12", changes=("1", "", "")),
    _split("read-grow", "a new voter leads", (2, 1, 0), voters="1", changes=("123", "", ""), alpha=1, instances=3),
    # Node 1 steps down when it fetches what node 2 has chosen. So it needs a second election to read after the change.
    _moves(
        "read-replace",
        "a lost disk",
        (2, 1, 0),
        changes=("123'", "", ""),
        losses=(0, 0, 1),
        partitioned="12",
        quiet=True,
    ),
    _reads("read-rivals", "two leaders that hear each other", (1, 1, 0)),
    _split("ask-both", "two leaders; one of them and their follower read", (1, 1, 0), reads=(1, 0, 1)),
    _asks("ask-lives", "two leaders; the reader crashes", (1, 1, 0), (0, 0, 0), (0, 0, 1), 1, reads=(0, 0, 2)),
    _asks("ask-return", "the reader's leader restarts", (2, 0, 0), (0, 0, 0), (1, 0, 0), 1),
    _asks_in_change("ask-stayer", "a third voter is added", (1, 0, 0), changes=("123", "", ""), reads=(0, 2, 0)),
    _asks_in_change("ask-swap", "one reader replaces the other", (1, 0, 0), changes=("13", "", ""), reads=(0, 1, 1)),
    _asks_in_change(
        "ask-grow",
        "two new voters; one leads, one reads",
        (2, 1, 0),
        voters="1",
        changes=("123", "", ""),
        partitioned="12",
    ),
    _asks_in_change(
        "ask-replace",
        "two leaders; the reader loses its disk",
        elections=(1, 1, 0),
        voters="123",
        changes=("123'", "", ""),
        losses=(0, 0, 1),
        partitioned="12",
    ),
)
LARGE = (
    Scope("again", "a leader comes back after another one", (2, 1, 0), (1, 0, 0)),
    Scope("tower", "two leaders, three values, three instances", (1, 1, 0), (2, 1, 0), instances=3),
    Scope("stubborn", "three elections, only no-ops; refusals", (2, 1, 0), carried=VOTING | REJECTS),
    Scope(
        "outlived",
        "three elections, only no-ops; the first leader or the third node crashes",
        (2, 1, 0),
        (0, 0, 0),
        (1, 0, 1),
        1,
    ),
    Scope(
        "all-news",
        "two leaders, only no-ops; all frames that report chosen instances; any node crashes",
        elections=(1, 1, 0),
        crashes=(1, 1, 1),
        all_crashes=1,
        carried=VOTING | NEWS,
    ),
    Scope(
        "notice",
        "two leaders, one value, heartbeats; the third node crashes",
        elections=(1, 1, 0),
        values=(1, 0, 0),
        crashes=(0, 0, 1),
        all_crashes=1,
        carried=VOTING | {"Heartbeat"},
    ),
    Scope(
        "everything",
        "two leaders, one forwarded value; every kind of frame that writes need",
        elections=(1, 1, 0),
        values=(0, 1, 0),
        carried=VOTING | NEWS | REJECTS | FORWARDS | TABLES,
    ),
    Scope(
        "hearsay",
        "three voters, two leaders; one voter is removed; nodes tell one another who the members are",
        elections=(1, 0, 1),
        carried=VOTING | TABLES,
        instances=4,
        changes=("13", "", ""),
        alpha=2,
    ),
    Scope(
        "leaver",
        "three voters, two leaders; one voter is removed, and one that stays crashes",
        elections=(1, 1, 0),
        crashes=(0, 1, 0),
        all_crashes=1,
        carried=VOTING | LEARNING,
        window=1,
        instances=3,
        changes=("12", "", ""),
        alpha=1,
    ),
    Scope(
        "successor",
        "as replace, with alpha 2",
        elections=(1, 1, 0),
        carried=VOTING | LEARNING,
        instances=4,
        changes=("123'", "", ""),
        losses=(0, 0, 1),
        alpha=2,
    ),
)
SCOPES = {scope.name: scope for scope in (*CI, *LARGE)}


@dataclass(frozen=True)
class Result:
    """The results of a search."""

    scope: Scope
    states: int
    transitions: int
    """Events that changed the state of a node or sent a message."""
    steps: int
    """Transitions for which the core ran. The results of all others were looked up."""
    chosen: int
    """States in which some instance has a chosen value."""
    filled: int
    """States in which the chosen value of some instance is a proposed value, not a no-op."""
    outcomes: int
    """Different sets of chosen values. Sets that later grow are counted, too."""
    choices: int
    """Different chosen values of each instance, summed over all instances."""
    leaders: int
    """Ballots under which a node was leader."""
    rivals: int
    """States in which two nodes are leader, each under its own ballot."""
    moved: int
    """States in which the voters after a membership change have chosen a value."""
    changes: int
    """The most changes of the voters that were complete in one state."""
    covered: int
    """The most instances that an answered read had to cover. At a node that crashes, only reads after its last crash count."""
    shortcuts: dict[str, int]
    """Steps in which a leader answers a question without a round, by situation. See ``SHORTCUTS`` in ``_model_checker``."""
    frames: int
    """Different frames sent, counted for each receiver."""
    depth: int
    """The number of events after which every state can be reached."""
    complete: bool
    seconds: float
    violation: str | None
    schedule: tuple[str, ...]
    """The steps of the shortest way to the violation."""

    def __str__(self) -> str:
        state = "VIOLATION" if self.violation else "complete" if self.complete else "not complete"
        return (
            f"{self.scope.name}: {state}, {self.states:,} states, {self.chosen:,} of them with something chosen "
            f"and {self.filled:,} with more than no-ops, {self.choices} values chosen in {self.outcomes} "
            f"outcomes, {self.leaders} ballots with a leader, {self.rivals:,} states with two leaders, "
            f"{self.moved:,} after a change, {self.transitions:,} transitions, {self.steps:,} steps of the core, "
            f"reads covered {self.covered} instances, depth {self.depth}, {self.seconds:.1f} s"
            + (f"; answers without a round: {self.shortcuts}" if self.shortcuts else "")
        )


def _voters(word: str) -> int:
    """The voters as a mask. Bit 8 + i stands for the second incarnation of node i."""
    mask = 0
    for digit, mark in re.findall(r"([123])('?)", word):
        mask |= (0x101 if mark else 1) << int(digit) - 1
    return mask


def explore(scope: Scope, max_states: int = 0, *, progress: bool = False) -> Result:
    """Searches a scope until its end, the first violation, or about ``max_states`` states (0: no limit)."""
    begun = time.monotonic()
    checker = ModelChecker(
        window=scope.window,
        instances=scope.instances,
        carried=sum(1 << (kind - PREVOTE) for kind, name in KINDS.items() if kind > PREVOTE and name in scope.carried),
        elections=scope.elections,
        values=scope.values,
        expiries=scope.expiries,
        crashes=scope.crashes,
        all_crashes=scope.all_crashes,
        voters=_voters(scope.voters),
        alpha=scope.alpha,
        changes=[[_voters(word) for word in words.split()] for words in scope.changes],
        losses=scope.losses,
        tables="Members" in scope.carried,
        reads=scope.reads,
        partitioned=_voters(scope.partitioned),
        quiet=scope.quiet,
        plain=scope.plain,
    )
    done = False
    while not done and (max_states == 0 or checker.counts()["states"] < max_states):
        done = checker.run(min(PORTION, max_states or PORTION))
        if progress:
            counts = checker.counts()
            print(
                f"\r{scope.name}: {counts['states']:,} states, {counts['waiting']:,} of them waiting, "
                f"depth {counts['depth']}",
                end="\x1b[K",
                file=sys.stderr,
                flush=True,
            )
    if progress:
        print("\r", end="\x1b[K", file=sys.stderr, flush=True)
    counts = checker.counts()
    del counts["waiting"]
    violation = checker.wrong()
    return Result(
        scope,
        **counts,
        shortcuts=checker.shortcuts(),
        complete=done and violation is None,
        seconds=time.monotonic() - begun,
        violation=violation,
        schedule=tuple(_step(*step) for step in checker.schedule()),
    )


# ---- schedules in words ----


def _step(
    node: int,
    event: str,
    number: int,
    frame: bytes | None,
    sent: list[tuple[int, bytes]],
    told: dict[int, bytes],
    leader: bool,
) -> str:
    text = {
        "receive": "receives ",
        "durable": f"makes {number} more record(s) durable",
        "crash": f"crashes after {number} more record(s) reached the disk, and restarts",
        "stand": "stands for election",
        "submit": "gets a value to propose",
        "expire": "sees the deadlines of its values pass",
        "change": "is asked to change the members",
        "lose": "loses its disk, and restarts as another incarnation",
        "read": f"gets a read that must cover {number} instance(s)",
    }[event]
    if frame is not None:
        text += f"{_frame(frame)} from {_sender(frame)}"
    notes = []
    by_text: dict[str, list[str]] = {}
    for receiver, one in sent:
        by_text.setdefault(_frame(one), []).append(str(receiver))
    notes += [f"sends {what} to {' and '.join(to)}" for what, to in by_text.items()]
    notes += [f"learns that {_value(value)} is chosen at {instance}" for instance, value in told.items()]
    if leader:
        notes.append("is leader")
    return f"node {node} {text}" + "".join(f"; {note}" for note in notes)


def _sender(frame: bytes) -> int:
    return int(struct.unpack_from("<I", frame, 20)[0])


def _ballot(data: bytes, at: int) -> str:
    round_, _, _, node = struct.unpack_from("<QQQI", data, at)
    return f"{round_}.{node}"


def _value(data: bytes) -> str:
    """Describes a value, which is given with its head."""
    kind, data = data[8], data[16:]
    if kind == BATCH:
        return _chunks(data)
    if kind == CHANGE:
        return f"change {_table(data)}"
    return f"node {data[0]} as leader" if kind == LEADER else "a no-op"


def _table(data: bytes) -> str:
    version, count = struct.unpack_from("<II", data)
    voters = ""
    at = 8
    for _ in range(count):
        node, role, incarnation, _, _, _, address = struct.unpack_from("<IIQQQII", data, at)
        at += 40 + address
        if node and role == 0:
            voters += f"{node}'" if incarnation > 100 else str(node)
    return f"{version + 1} to voters {voters}"


def _chunks(data: bytes) -> str:
    found = []
    at = 0
    while at < len(data):
        size, _, origin, restart_count, seq = struct.unpack_from("<IIIIQ", data, at)
        found.append(f"value {seq} of node {origin}" + (f" (start {restart_count})" if restart_count > 1 else ""))
        at += 32 + size
    return " + ".join(found)


def _frame(frame: bytes) -> str:
    name = KINDS[frame[13]]
    (chosen,) = struct.unpack_from("<Q", frame, 48)
    body = frame[64:]
    known = f", {chosen} chosen" if chosen and name in ("Promise", "Accept", "Heartbeat") else ""
    if name == "Members":
        version, _, _, _, _, in_force, as_of = struct.unpack_from("<IIQQQQQ", body)
        return f"Members({version} changes, in force from {in_force}, valid from {as_of})"
    if name == "Learned":
        return f"Learned({struct.unpack_from('<Q', body)[0]}: {_value(body[16:])})"
    if name == "ReadIndex":
        token, start = struct.unpack_from("<QI", body, 32)
        return f"ReadIndex(read {token} of start {start}, promised {_ballot(body, 0)})"
    if name == "ReadIndexReply":
        token, start = struct.unpack_from("<QI", body)
        return f"ReadIndexReply(read {token} of start {start}: {body[16]})"
    text = f"{name}({_ballot(body, 0)}"
    if name == "Prepare":
        text += f" from {struct.unpack_from('<Q', body, 64)[0]}"
    elif name == "Report":
        text += f", {struct.unpack_from('<Q', body, 64)[0]}: {_value(body[80:])} under {_ballot(body, 32)}"
    elif name == "Promise":
        text += f", {struct.unpack_from('<I', body, 44)[0]} reports"
    elif name == "Reject":
        text += f", promised {_ballot(body, 32)}"
    elif name == "Accept":
        text += f", {struct.unpack_from('<Q', body, 32)[0]}: {_value(body[48:])}"
    elif name == "Accepted":
        text += f", {struct.unpack_from('<Q', body, 32)[0]}"
    elif name.startswith("Heartbeat") and (sent := struct.unpack_from("<Q", body, 32 if "Reply" in name else 48)[0]):
        text += f", round {sent % 1000 + 1}"
    elif name == "Forward":
        text += f", {_chunks(body[40:])}"
    return text + known + ")"


# ---- the command line ----

OF_NODES = explore_groups.SCOPES | explore_votes.SCOPES | explore_write_sets.SCOPES


def explore_named(name: str, most: int = 0, *, progress: bool = False) -> Result | explore_groups.Result:
    """Explores a scope of the core, or one with whole nodes."""
    if name in SCOPES:
        return explore(SCOPES[name], most, progress=progress)
    return explore_groups.explore(OF_NODES[name], most, progress=progress)


def _listing(scopes: Iterable[Scope]) -> str:
    lines = []
    for scope in scopes:
        bounds = f"elections {scope.elections}, values {scope.values}"
        if scope.all_crashes:
            bounds += f", crashes {scope.crashes}, at most {scope.all_crashes}"
        if any(scope.expiries):
            bounds += f", expiries {scope.expiries}"
        if any(scope.changes):
            bounds += f", voters {scope.voters}, changes {scope.changes}, alpha {scope.alpha}"
        if any(scope.losses):
            bounds += f", losses {scope.losses}"
        if any(scope.reads):
            bounds += f", reads {scope.reads}, partitioned {scope.partitioned or None}"
        bounds += f", window {scope.window}, {scope.instances} instances"
        lines.append(f"  {scope.name:<13} {scope.about}\n{'':16}{bounds}; {', '.join(sorted(scope.carried))}")
    return "\n".join(lines)


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m model_checking.explore",
        description="Explores small scopes exhaustively. "
        "Exit status 1: a violation was found and is printed with its schedule.",
    )
    parser.add_argument(
        "scopes", nargs="*", metavar="SCOPE", help="scopes to explore (default: those that the tests run)"
    )
    parser.add_argument("--list", action="store_true", help="list all scopes and exit")
    parser.add_argument(
        "--max-states", type=int, default=0, metavar="N", help="stop after about N states or runs of a scope"
    )
    options = parser.parse_args(arguments)
    if options.list:
        print("Scopes that the tests run:\n" + _listing(CI) + "\nLarger scopes:\n" + _listing(LARGE))
        print("Scopes with two groups on one log, with the votes in Python, and with write sets:")
        for scope in OF_NODES.values():
            print(f"  {scope.name:<18} {scope.about}")
        return 0
    if unknown := [name for name in options.scopes if name not in SCOPES and name not in OF_NODES]:
        parser.error(f"no such scope: {', '.join(unknown)} (see --list)")
    failed = False
    for name in options.scopes or [
        scope.name for scope in (*CI, *explore_groups.CI, *explore_votes.CI, *explore_write_sets.CI)
    ]:
        result = explore_named(name, options.max_states, progress=sys.stderr.isatty())
        print(result, flush=True)
        if result.violation is not None:
            failed = True
            print(f"  {result.violation}, after:")
            for number, step in enumerate(result.schedule, 1):
                print(f"  {number:3}. {step}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
