"""The leader of a typed group runs the calls of all nodes, and proposes commits (rule 86).

    any node             the leader                                          each node
    a request  ------->  the engine hands it to `Committer`
                         `Branch` runs its calls on the tentative state
                         `CommitSender` proposes a commit and receipts  --->  `CommitApplier` applies it on its base
    the answer <-----------------------------------------------------------  the receipt finds its caller

Nothing here answers a caller, and no read sees the tentative state. So a leader may drop its branch at any time.
"""

from __future__ import annotations

import itertools
import logging
from collections import deque
from hashlib import blake2b
from typing import Final

from msgspec.structs import replace

from paxos.alarm import ends_process
from paxos.errors import SchemaDiffers
from paxos.group.calls.proposals import give_back
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.kind_classes import KindClasses
from paxos.group.system.machines import ValueHeld
from paxos.group.system.records import CALLS_ID, COMMIT_ID_BYTES, SYSTEM_ID, Calls, Chore, Commit, KeyedCalls, Work
from paxos.group.system.timers import how_to_resume
from paxos.machine.statemachine import urgent_calls
from paxos.native.engine.engine_events import GivenRequest
from paxos.typed.commits.branch import FULL_BYTES, FULL_OF_TIMERS_BYTES, Branch
from paxos.typed.commits.commit_applier import commits_of
from paxos.typed.commits.commit_sender import CommitSender
from paxos.typed.releases.standing import Standing

#: A commit takes no further request after this many ns or bytes. The disks then work while the leader runs the next one.
COMMIT_NS: Final = 2_000_000
COMMIT_BYTES: Final = 128 << 10
#: While so many requests wait, a commit may take this many ns instead. Its fixed cost would lower the goodput by a tenth.
BACKLOG_REQUESTS: Final = 16
BACKLOG_COMMIT_NS: Final = 10_000_000
#: A commit begins no further call after this many ns. The owner of the batch sends its rest again (rule 88).
SLICE_NS: Final = 50_000_000
#: The leader runs no calls while its pending commits have more bytes. Short calls may change many rows.
PENDING_BYTES: Final = 16 << 20
#: A group without commits for this many seconds frees its tentative state.
IDLE_SECONDS: Final = 10
#: A leader whose class is not able keeps its requests for so many seconds, so that its engine looks for another (rule 78).
KEEP_SECONDS: Final = 2
#: If it finds none, it refuses requests at once. It looks again this many seconds after it began.
KEEP_EVERY_SECONDS: Final = 10
#: The same failure of a call raises its alarm at most once in this many ns.
QUIET_NS: Final = 60 * 10**9


def _may_overtake(request: GivenRequest, urgent: tuple[bytes, ...]) -> bool:
    """Whether a request has only ``urgent`` commands, or none at all."""
    calls = request.values
    if request.into == CALLS_ID:
        calls = calls[1:]
    elif request.into == SYSTEM_ID:
        if calls[0].startswith(Calls.PREFIX):
            return calls[0].startswith(urgent, Calls.LAYOUT.size)
        if calls[0].startswith(KeyedCalls.PREFIX):
            return calls[0].startswith(urgent, KeyedCalls.LAYOUT.size + KeyedCalls.CALL_BYTES)
        return True
    return all(call.startswith(urgent) for call in calls)


class Committer:
    """Makes the commits of one typed group while this node leads it. Use it on the applying thread only.

    ``unique`` differs from that of each other committer, also in a copy of the data directory.
    """

    def __init__(self, group: GroupRuntime, sender: CommitSender, unique: bytes) -> None:
        engine, applier = group.engine, group.applier
        self._engine, self._applier, self._sender = engine, applier, sender
        self._background, self._alarms = group.tasks.background, group.alarms
        self.standing = Standing(group)
        self._system, self._agreed = applier.machines.system, applier.machines.agreed
        #: The requests that the engine has handed to this node, in their order.
        self.inbox: deque[GivenRequest] = deque()
        self._ids = itertools.count(int.from_bytes(blake2b(unique, digest_size=COMMIT_ID_BYTES - 1).digest()))
        self._branch: Branch | None = None
        self._ballot = 0, 0
        self._since, self._restores = engine.now(), applier.restores  # when the applied time was known to have passed
        self._keeps_since: int | None = None
        self._watches_idle = self._has_run_calls = False
        self.slice_ns, self._sorted_at = SLICE_NS, 0
        self._work: Work = {}  # of the last commit
        self._timers_ns = 0  # how long the timers of the last commit have run
        self._full_of_timers: bytes | None = None  # the id of the last commit in which they left no room for a call
        self._alarmed: dict[str, int] = {}
        commits_of(self._system).watchers.append(self._note_applied)
        applier.give_requests_to(self.inbox, self.run)

    @property
    def is_able(self) -> bool:
        """Whether this node could run calls now, if it were the leader."""
        return self._has_state() and self.standing.may_run

    @property
    def unready(self) -> str:
        return self.standing.unready

    @property
    def refusal(self) -> str:
        return self.standing.refusal

    def _has_state(self) -> bool:
        applier = self._applier
        return not (applier.applying or applier.suspended or applier.state.stopped or applier.state.needs_checkpoint)

    def hear(self, classes: KindClasses, refusal: SchemaDiffers | None) -> None:
        self.standing.hear(classes, refusal)

    def follow_leader(self, leader: int, round_: int) -> None:
        """Forgets all requests if the ballot has changed. The engine has then passed them on to the next leader."""
        if self._ballot != (leader, round_):
            self._ballot, self._keeps_since = (leader, round_), None
            self.inbox.clear()
            self.drop_branch()

    def drop_branch(self) -> None:
        """Forgets the tentative state. Its pending commits may still turn out valid."""
        self._branch = None

    def _note_restore(self) -> None:
        """The time of a checkpoint counts from now on, because it may be newer than all that this node has applied."""
        self._since, self._restores = self._engine.now(), self._applier.restores
        self.drop_branch()
        self.standing.update()

    # -- making commits

    def run(self, until: int) -> None:
        """Makes commits for the waiting requests, up to the time ``until`` in ns. Call this after each event of the group."""
        if self._restores != self._applier.restores:
            self._note_restore()
        while self.inbox and not self._applier.state.closed:
            if self._applier.state.stopped:
                self._give_back()
                self.drop_branch()
            elif not self._has_state() or self._sender.is_busy or self.inbox[0].after > self._applier.applied + 1:
                return
            elif not (self.standing.may_run or self._put_chore_first()):
                if self._awaits_relief():
                    return
                self._give_back()
            elif not self._applier.timed_calls(self._commit, self.standing.may_run):
                return
            elif self.inbox and self._engine.now() >= until:
                self._sort_backlog()
                self._engine.poke()
                return

    def _sort_backlog(self) -> None:
        """Lets leases and the library's own requests overtake. Returns a node's excess batches as not run (rule 91).

        The node has sent these before it knew their cost. Nobody would send a proposal again, so it stays.
        """
        if (now := self._engine.now()) - self._sorted_at < SLICE_NS:
            return
        proposals, urgent = self._sender.proposals, urgent_calls(self._applier.by_id.values())
        costs = {origin: ns / calls for origin, (calls, ns) in self._work.items() if calls and proposals.max_wait}
        first, others, waits = [], [], dict.fromkeys(costs, 0.0)
        for request in self.inbox:
            if request.deadline <= now or _may_overtake(request, urgent):
                first.append(request)
            elif request.origin not in costs:
                others.append(request)
            elif waits[request.origin] > proposals.max_wait / 2 and request.into in (SYSTEM_ID, CALLS_ID):
                first.append(replace(request, deadline=now))
            else:
                others.append(request)
                waits[request.origin] += min(
                    len(request.values) * costs[request.origin], SLICE_NS + costs[request.origin]
                )
        self._sorted_at = now
        self.inbox.clear()
        self.inbox.extend(first + others)

    def _put_chore_first(self) -> bool:
        """Returns whether a chore waits. It needs no class, so it overtakes the calls that this leader cannot run."""
        for at, request in enumerate(self.inbox):
            is_chore = request.into == SYSTEM_ID and request.values[0].startswith(Chore.PREFIX)
            if is_chore and request.after <= self._applier.applied + 1:
                del self.inbox[at]
                self.inbox.appendleft(request)
                return True
        return False

    def _awaits_relief(self) -> bool:
        """Returns whether the requests should wait for another leader, because this one cannot run them."""
        if self._agreed.unbound:
            return True  # the first class needs a log without values (rule 84)
        if self._agreed.has_begun:
            self._engine.transfer(0, False)
        now = self._engine.now()
        if self._keeps_since is None or now - self._keeps_since >= KEEP_EVERY_SECONDS * 10**9:
            self._keeps_since = now
            self._background.later(KEEP_SECONDS + 0.1, self._engine.poke)
        return now - self._keeps_since < KEEP_SECONDS * 10**9

    def _give_back(self) -> None:
        give_back(self._engine, [request.receipt for request in self.inbox], has_run=False)
        self.inbox.clear()

    def _commit(self, runs_calls: bool) -> bool:
        """Makes one commit. Returns False if it must wait for the pending ones."""
        receipts: list[bytes] = []
        self._engine.set_working(True)
        try:
            if (branch := self._branch_for(runs_calls)) is None:
                return False
            self._fill(branch, receipts)
            ended = self._sender.proposals.meter.call_begins(self._engine.now())  # the wait for the log begins now
            self._sender.send(branch.end(ended, self._work), receipts, self.drop_branch)
        except BaseException as error:  # not an error of a call, which is its outcome
            give_back(self._engine, receipts, has_run=True)
            self._give_back()
            self.drop_branch()
            if ends_process(error):
                raise
            self._report(f"the leader could not make a commit, because of {type(error).__name__}", error)
        finally:
            self._engine.set_working(False)
        return True

    def _branch_for(self, runs_calls: bool) -> Branch | None:
        branch = self._branch
        if branch is not None and not branch.is_broken():
            if self._timers_ns >= COMMIT_NS and branch.pending:
                return None  # or the callers of that commit would wait for the next page of the timer, too
            if branch.runs_calls is runs_calls and not (branch.is_over or branch.wastes_memory()):
                return branch if branch.pending_bytes <= PENDING_BYTES else None
            if branch.pending:
                return None
        del branch  # so its blocks are free before the next branch needs memory
        self.drop_branch()
        try:
            self._branch = Branch(self._applier.machines, self._since, runs_calls=runs_calls)
        except TypeError as error:
            if self._agreed.has_begun:
                raise
            self.standing.refuse_first_state(error)
            return None
        if not self._agreed.has_begun:
            self._branch.end_with(self.standing.seen(as_leader=True), {})
        if runs_calls and not self._has_run_calls:
            self._has_run_calls = True
            self._branch.retry_timers()  # this process may have a corrected body, which no checksum shows
        if not self._watches_idle:
            self._watches_idle = True
            self._background.later(IDLE_SECONDS, self._free_if_idle)
        return self._branch

    def _fill(self, branch: Branch, receipts: list[bytes]) -> None:
        """Runs timers, and then requests for at least as long. Adds the receipt of each request that it takes."""
        inbox, now, offset = self.inbox, self._engine.now(), self.inbox[-1].wall_offset
        id_, wall = next(self._ids).to_bytes(COMMIT_ID_BYTES), 0 if offset is None else now + offset
        branch.begin(id_, now, wall, self._full_of_timers)
        begun = self._engine.now()
        self._timers_ns, self._work = begun - now, {}
        if branch.timers_bytes >= FULL_OF_TIMERS_BYTES:
            self._full_of_timers = id_
            return
        slice_end = begun + (self._timers_ns if self._timers_ns > self.slice_ns else self.slice_ns)
        now = begun
        while not branch.is_over:
            request = inbox.popleft()
            receipts.append(request.receipt)
            before, calls_before = now, branch.calls_run
            until = request.deadline if request.deadline < slice_end else slice_end
            branch.run(request.into, request.values, until if now < request.deadline else None)
            now = self._engine.now()
            calls, ns = self._work.get(request.origin, (0, 0))
            self._work[request.origin] = calls + branch.calls_run - calls_before, ns + now - before
            if not inbox or inbox[0].after > self._applier.applied + 1 or not branch.runs_calls:
                break
            if self._timers_ns >= COMMIT_NS:
                most_ns, most_bytes = self._timers_ns, FULL_BYTES
            else:
                most_ns, most_bytes = COMMIT_NS if len(inbox) < BACKLOG_REQUESTS else BACKLOG_COMMIT_NS, COMMIT_BYTES
            if now - begun >= most_ns or branch.size() - branch.timers_bytes >= most_bytes:
                break

    def _free_if_idle(self) -> None:
        left = IDLE_SECONDS - (self._engine.now() - self._since) / 1e9
        if self._branch is not None and (left > 0 or self._branch.pending):
            self._background.later(max(left, 1), self._free_if_idle)
        else:
            self._watches_idle = False
            self.drop_branch()

    # -- applied commits

    def _note_applied(self, instance: int, commit: Commit, is_valid: bool) -> None:
        branch = self._branch
        if (work := commit.work.get(self._sender.node_id)) is not None:
            self._sender.proposals.note_work(*work)
        if commit.seen is not None:
            self.standing.update()
            self._engine.poke()  # else the node would not notice, after the fast path
        if not is_valid:
            # Only an own commit counts. After a break, the void commits of the branch before are still to come.
            if branch is not None and any([each.id == commit.id for each in branch.pending]):
                self.drop_branch()
        elif branch is not None and branch.pending and branch.pending[0].id == commit.id:
            self._confirm(branch, instance)
        else:
            self._since = self._engine.now()

    def _confirm(self, branch: Branch, instance: int) -> None:
        own = branch.pending[0]
        self._since = own.made_at
        self._sender.proposals.note_run(own.made_at, own.ended_at)
        if not branch.confirm():
            self.drop_branch()
            self._alarms.sound(
                "tentative-differs",
                "after instance %d, the rows on which this leader runs commands differ from those that it has applied. It goes "
                "on from the applied rows. Check the memory of this machine, and report this as a bug",
                instance, instance=instance,
            )  # fmt: skip
        for what, error in own.failures.items():
            self._report(what, error, instance)

    def _report(self, what: str, error: BaseException, instance: int | None = None) -> None:
        now = self._engine.now()
        if now - self._alarmed.get(what, now - QUIET_NS) < QUIET_NS:
            return
        self._alarmed[what] = now
        if instance is None:
            text = f"{what}: {error}. Nothing was changed, and the callers try again"
        elif isinstance(error, ValueHeld):
            text = f"{what}: {error}. Commands go on. {how_to_resume(self._applier.state.name)}"
        else:
            text = (
                f"{what} at instance {instance}. The nodes go on. The call has changed nothing. Deploy a correction. A command "
                "may also declare the exception with raises="
            )
        self._alarms.sound(
            "command-failed", "%s; see docs/how-to/repair.md. This alarm comes at most once in a minute", text,
            level=logging.ERROR, instance=instance, error=error,
        )  # fmt: skip
