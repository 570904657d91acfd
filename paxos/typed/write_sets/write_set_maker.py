"""The leader of a typed group runs the calls of all nodes, and proposes write sets (rule 86).

    any node             the leader                                                each node
    a request  ------->  the engine hands it to `WriteSetMaker`
                         `Branch` runs its calls on the tentative state
                         `WriteSetSender` proposes a write set and receipts  --->  `WriteSetApplier` applies it on its base
    the answer <-----------------------------------------------------------------  the receipt finds its caller

Nothing here answers a caller, and no read sees the tentative state. So a leader may drop its branch at any time.
The steps for each write set are compiled, in ``_write_set_loop.pyx``.
"""

import contextlib
import logging
import sys
from contextvars import ContextVar
from functools import partial
from hashlib import blake2b
from typing import Final

from msgspec.structs import replace

from paxos.alarm import ends_process
from paxos.errors import NodeClosed, PaxosError, SchemaDiffers, error_text
from paxos.group.applying.applier import Applier
from paxos.group.calls._run_queue import RunQueue
from paxos.group.calls.proposals import give_back
from paxos.group.leader_work import LeaderWork
from paxos.group.system.machines import ValueBlocked
from paxos.group.system.recorded_schemas import RecordedSchemas
from paxos.group.system.records import ASK_TIME, CALLS_ID, SYSTEM_ID, WRITE_SET_ID_BYTES, Calls, KeyedCalls, SchemaStep
from paxos.group.system.timers import how_to_resume
from paxos.machine.calls import MOST_CONTEXT_BYTES
from paxos.machine.statemachine import urgent_calls
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine._timeline import times_after
from paxos.native.engine.engine_events import GivenRequest
from paxos.node.cluster.extension import GroupHost
from paxos.typed._call_context import IN_CALL
from paxos.typed.around import HOOK
from paxos.typed.releases.eligibility import Eligibility
from paxos.typed.tables.tracking import pack_facts
from paxos.typed.write_sets._branch import Branch
from paxos.typed.write_sets._write_set_applier import write_sets_of
from paxos.typed.write_sets._write_set_loop import MISSED_NS, SLICE_NS, WriteSetLoop
from paxos.typed.write_sets.write_set_sender import WriteSetSender

#: A group without write sets for this many seconds frees its tentative state.
IDLE_SECONDS: Final = 10
#: A leader whose class is not eligible keeps its requests for so many seconds, so that its engine looks for another (rule 78).
KEEP_SECONDS: Final = 2
#: If it finds none, it refuses requests at once. It looks again this many seconds after it began.
KEEP_EVERY_SECONDS: Final = 10
#: The same failure of a call raises its alarm at most once in this many ns.
QUIET_NS: Final = 60 * 10**9
#: At a busy node, an answer may need so many ns, and the time of two commands: its own, and the next one.
ANSWER_NS: Final = 2 * 10**9
#: The leader recognises the rests of so many split batches, each by the last bytes of its first call.
MOST_SPLIT_BATCHES: Final = 16
TAIL_BYTES: Final = 64 + MOST_CONTEXT_BYTES  # the calls of many batches may end with the same context
#: The time limit of that request, and the longest pause after its failure, in seconds. A node may start with thousands of groups.
ASK_SECONDS: Final = 30.0
#: Linearizable reads wait for it for at most so many seconds.
DEFER_SECONDS: Final = 2.0

#: The times of the running query. Each call has its own ``Context``, so only a query that reads the time pays for it.
_QUERY_TIMES: Final[ContextVar[tuple[int, int] | None]] = ContextVar("paxos-query-times", default=None)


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


class WriteSetMaker(WriteSetLoop, LeaderWork):
    """Makes the write sets of one typed group while this node leads it. Use it on the applying thread only.

    ``unique`` differs from that of each other maker, also in a copy of the data directory.
    """

    def __init__(
        self, host: GroupHost, engine: GroupEngine, applier: Applier, sender: WriteSetSender, run_queue: RunQueue,
        unique: bytes,
    ) -> None:  # fmt: skip
        write_sets = write_sets_of(applier.machines.system)
        first_id = int.from_bytes(blake2b(unique, digest_size=WRITE_SET_ID_BYTES - 1).digest())
        urgent = urgent_calls(host.agreed.machines.values())
        super().__init__(engine, applier, sender, Eligibility(host, write_sets), run_queue, urgent, first_id)
        self._host, self._agreed, self._alarms = host, host.agreed, host.alarms
        self._background = host.tasks.background
        self._running = applier.machines.running
        self._ballot = 0, 0
        self._ballot_changed_at = 0
        self._asks_time = False
        self._clock_skew = 0  # the ns that seemed missed even after an answer: the leader may know other wall clocks
        self._keeps_since: int | None = None
        self._watches_idle = self._has_run_calls = False
        self._sorted_at = 0
        self._rests: tuple[bytes, ...] = ()
        self._alarmed: dict[str, int] = {}
        write_sets.watchers.append(self._note_applied)
        host.state.watch(lambda _: self.check_time(defers_reads=True))  # the group may have returned to this node
        applier.give_requests_to(self.inbox, self.ask_for_turn)

    def take_request(self, request: GivenRequest) -> bool:
        self.inbox.append(request)
        return True

    def step_down(self) -> None:
        with contextlib.suppress(NodeClosed):  # the engine has ended, or the group was dropped
            self._engine.allow_leading(False)

    @property
    def is_in_call(self) -> bool:
        return bool(self._running.phase)

    @property
    def is_eligible(self) -> bool:
        return self._has_state() and self.eligibility.may_run

    @property
    def unready(self) -> str:
        return self.eligibility.unready

    @property
    def refusal(self) -> str:
        return self.eligibility.refusal

    @property
    def backfills(self) -> list[str]:
        states = (
            write_sets_of(self._applier.machines.system).states.values()
            if self._ballot[0] == self._host.node_id
            else ()
        )
        return [text for state in states for text in state.progress()]

    def set_schemas(self, classes: RecordedSchemas, refusal: SchemaDiffers | None) -> None:
        self.eligibility.set_schemas(classes, refusal)

    def follow_leader(self, leader: int, round_: int) -> None:
        """Forgets all requests if the ballot has changed. The engine has then passed them on to the next leader."""
        if self._ballot != (leader, round_):
            now, had_leader = self._engine.now(), self._ballot[0] != 0
            if not had_leader:  # nobody could renew a lease, so the steady time leaves this time out (rule 45)
                self._since += now - max(self._ballot_changed_at, self._since)
            self._ballot_changed_at = now
            self._ballot, self._keeps_since = (leader, round_), None
            self.inbox.clear()
            self.drop_branch()
            self.check_time(defers_reads=True)

    def _note_restore(self) -> None:
        """The time of a checkpoint counts from now on, because it may be newer than all that this node has applied."""
        self._since, self._restores = self._engine.now(), self._applier.restores
        self.drop_branch()
        self.eligibility.update()
        self.check_time(defers_reads=True)

    # -- the time between write sets (rule 88)

    @property
    def unlogged_ns(self) -> int:
        if self._restores != self._applier.restores or not self._agreed.has_begun:
            return 0
        return (self._engine.now() if self._ballot[0] else self._ballot_changed_at) - self._since

    def present_times(self) -> tuple[int, int]:
        """Returns the steady and the agreed time in ns that a command would get at this node now."""
        if (present := _QUERY_TIMES.get()) is None:
            times, offset = self._agreed.times, self._engine.node.majority_wall_offset()
            present = times_after(times.steady, times.time, self.unlogged_ns, offset and self._engine.now() + offset)
            if IN_CALL.get():
                _QUERY_TIMES.set(present)  # so the times stand still in a query, as in a command
        return present

    def query_facts(self) -> bytes:
        """Returns all that a worker needs for ``self.paxos`` in a query on the applied state."""
        times = self._agreed.times
        runs_on = self._ballot[0] and self._restores == self._applier.restores and not self.misses_time
        return pack_facts(self._agreed.context, times.steady, times.time, self._since if runs_on else None)

    def _missed_ns(self) -> int:
        """Returns by how much the wall clocks have advanced more since the last write set than this node has measured."""
        times, offset = self._agreed.times, self._engine.node.majority_wall_offset()
        return offset + self._since - min(times.time, times.wall)  # the agreed time may be ahead of the clocks

    @property
    def misses_time(self) -> bool:
        """A follower misses time before its start, while it is cut off, and if it applies a write set late.

        Its queries would then see an old steady time, and it would lose that time for good if it became the leader.
        """
        host = self._host
        if not host.state.serves or self._ballot[0] in (0, host.node_id):
            return False
        if abs(self._missed_ns() - self._clock_skew) <= MISSED_NS:
            return False
        return self._agreed.has_begun or not host.has_applied(host.known_chosen())  # a new group has no time yet

    def check_time(self, *, defers_reads: bool = False) -> None:
        if not self.misses_time:
            return
        if defers_reads:
            self._host.defer_reads(True)
            self._background.later(self._host.stretch(DEFER_SECONDS), partial(self._host.defer_reads, False))
        if not self._asks_time:
            self._asks_time = True
            self._host.tasks.start(self._ask_for_time())

    async def _ask_for_time(self) -> None:
        """Asks until it has an answer, because a quiet group gives no other occasion."""
        try:
            async for _ in self._host.tasks.attempts(sys.maxsize, most=ASK_SECONDS):
                if not self.misses_time:
                    return
                asked_at = self._engine.now()
                with contextlib.suppress(PaxosError):
                    await self._host.request_write_set(ASK_TIME, ASK_SECONDS)
                    if self._engine.now() - asked_at <= MISSED_NS:  # else this write set was applied late, too
                        self._clock_skew = self._missed_ns()
                    return
        finally:
            self._asks_time = False
            self._host.defer_reads(False)

    # -- the requests that wait

    def run_leases(self, until: int) -> None:
        """Runs the commands of leases before the turn of this group. No slow command and no timer shares their write set."""
        leases, others = list[GivenRequest](), list[GivenRequest]()
        for request in self.inbox:
            is_lease = _may_overtake(request, self._urgent) and not _may_overtake(request, ())
            (leases if is_lease else others).append(request)
        if leases:
            self.inbox.clear()
            self.inbox.extend(leases)
            timers_until, self._timers_until, self._runs_leases = self._timers_until, 0, True
            try:
                if self.run(until):
                    self.ask_for_turn()
            finally:
                self.inbox.extend(others)
                self._timers_until, self._runs_leases = timers_until, False

    def _is_too_late(self, request: GivenRequest, now: int) -> bool:
        """Whether to skip a request that has waited behind several turns, because its answer might come too late (rule 91)."""
        needed_ns = min(now - request.arrived_at, ANSWER_NS + 2 * self._run_queue.overrun_ns)
        if request.deadline - now >= needed_ns or _may_overtake(request, self._urgent):
            return False
        first_call = request.values[request.into == CALLS_ID]
        for at, tail in enumerate(self._rests):
            if first_call.endswith(tail):
                self._rests = self._rests[:at] + self._rests[at + 1 :]
                return False
        return True

    def _note_split(self, request: GivenRequest, calls_run: int) -> None:
        """Notes the first call that the slice has left of a batch. The rest begins with it, and is never too late."""
        if calls_run and (rest := request.values[calls_run + (request.into == CALLS_ID) :]):
            self._rests = (rest[0][-TAIL_BYTES:], *self._rests)[:MOST_SPLIT_BATCHES]

    def _sort_backlog(self) -> None:
        """Lets leases and the library's own requests overtake. Returns a node's excess batches as not run (rule 91).

        The node has sent these before it knew their cost. Nobody would send a proposal again, so it stays.
        """
        if (now := self._engine.now()) - self._sorted_at < SLICE_NS:
            return
        proposals, urgent = self._sender.proposals, self._urgent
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

    def _put_schema_step_first(self) -> bool:
        """Returns whether a schema step waits. It needs no class, so it overtakes the calls that this leader cannot run."""
        for at, request in enumerate(self.inbox):
            is_schema_step = request.into == SYSTEM_ID and request.values[0].startswith(SchemaStep.PREFIX)
            if is_schema_step and request.after <= self._applier.applied + 1:
                del self.inbox[at]
                self.inbox.appendleft(request)
                return True
        return False

    def _awaits_takeover(self) -> bool:
        """Returns whether the requests should wait for another leader, because this one cannot run them."""
        if self._agreed.unbound:
            return True  # the first class needs a log without values (rule 84)
        if self._agreed.has_begun:
            self._host.transfer_leadership()
        now = self._engine.now()
        if self._keeps_since is None or now - self._keeps_since >= KEEP_EVERY_SECONDS * 10**9:
            self._keeps_since = now
            self._background.later(KEEP_SECONDS + 0.1, self._engine.poke)
        return now - self._keeps_since < KEEP_SECONDS * 10**9

    def _give_back(self) -> None:
        give_back(self._engine, [request.receipt for request in self.inbox], has_run=False)
        self.inbox.clear()

    # -- the branch

    def _new_branch(self, runs_calls: bool) -> Branch | None:
        """Returns None if the first state of the class is refused."""
        if runs_calls and (branch := self._correcting_branch()) is not None:
            return branch
        try:
            branch = Branch(self._applier.machines, self._since, self._engine.now, runs_calls=runs_calls)
        except TypeError as error:
            if self._agreed.has_begun:
                raise
            self.eligibility.refuse_first_state(error)
            return None
        if not self._agreed.has_begun:
            branch.end_with(
                self.eligibility.next_schemas_seen(as_leader=True), self.eligibility.first_layouts(branch.states)
            )
        if runs_calls and not self._has_run_calls:
            self._has_run_calls = True
            branch.retry_timers()  # this process may have a corrected body, which no checksum shows
        if not self._watches_idle:
            self._watches_idle = True
            self._background.later(IDLE_SECONDS, self._free_if_idle)
        return branch

    def _correcting_branch(self) -> Branch | None:
        """Returns a branch whose only write set must precede all calls of this leader, or None.

        It corrects the records of the backfills (rule 101), or a page of an index that has other time zone rules.
        """
        if self._agreed.has_begun and (layouts := self.eligibility.layouts_with_kept_records()):
            branch = Branch(self._applier.machines, self._since, self._engine.now, runs_calls=False)
            branch.end_with(self._agreed.schemas_seen, layouts)
            return branch
        for id_, state in write_sets_of(self._applier.machines.system).states.items():
            for index, own in state.own_entries.items():
                if state.present().is_complete(index) and (changes := own.corrections()):
                    branch = Branch(self._applier.machines, self._since, self._engine.now, runs_calls=False)
                    branch.states[id_].correct_index(index, changes)
                    branch.end_with(self._agreed.schemas_seen, {})
                    return branch
        return None

    def _free_if_idle(self) -> None:
        left = IDLE_SECONDS - (self._engine.now() - self._since) / 1e9
        if self._branch is not None and (left > 0 or self._branch.pending):
            self._background.later(max(left, 1), self._free_if_idle)
        else:
            self._watches_idle = False
            self.drop_branch()

    # -- failures

    def _note_failure(self, error: BaseException, receipts: list[bytes]) -> None:
        """Ends all requests after a write set could not be made. That write set had taken the ``receipts``."""
        give_back(self._engine, receipts, has_run=True)
        self._give_back()
        self.drop_branch()
        if ends_process(error):
            raise error
        self.report(f"the leader could not make a write set, because of {type(error).__name__}", error)

    def _report_differing_rows(self, instance: int) -> None:
        self._alarms.sound(
            "tentative-differs",
            "after instance %d, the rows on which this leader runs commands differ from those that it has applied. It goes "
            "on from the applied rows. Check the memory of this machine, and report this as a bug",
            instance, instance=instance,
        )  # fmt: skip

    def report(self, what: str, error: BaseException, instance: int | None = None) -> None:
        now, subject = self._engine.now(), what.partition("[")[0]  # without the key of a row
        if now - self._alarmed.get(subject, now - QUIET_NS) < QUIET_NS:
            return
        self._alarmed[subject], cause = now, "command-failed"
        if what.startswith(HOOK):
            text = f"{what}: {error_text(error)}. The call has gone on without it. Deploy a correction"
        elif instance is None:
            text = f"{what}: {error}. Nothing was changed, and the callers try again"
        elif isinstance(error, ValueBlocked):
            cause, text = "timer-paused", f"{what}: {error}. Commands go on. {how_to_resume(self._host.state.name)}"
        elif what.startswith("the backfill "):
            text = f"{what}. It soon tries that page again. Correct or delete the row, or deploy a correction"
        else:
            text = (
                f"{what} at instance {instance}. The nodes go on. The call has changed nothing. Deploy a correction. A command "
                "may also declare the exception with raises="
            )
        self._alarms.sound(
            cause, "%s; see `paxos help repair`. This alarm comes at most once in a minute", text,
            level=logging.ERROR, instance=instance, error=error,
        )  # fmt: skip
