"""Checks each repeated execution of the log against the checksums that the log records (rule 19).

The purpose is that of etcd's corruption check: to find replicas whose states differ. The *chain checksum* of the protocol covers
the values in the log, so it finds values that differ. This check finds equal values whose effects differ. The cause is a state
machine that is not deterministic, changed code, or another setting of the process. A typed group applies its write sets without
the user's code. There the cause is corrupt memory, or a fault of this library.

:class:`paxos.group.system.records.Check` records divide the log into *ranges*. Each range has two checksums: one of all its
results, and one of the state at its end. The latter comes from the optional method ``digest()`` of the state machines; the
*scope* says which of them take part.

    log:  ... | Check . . . . . . | Check . . . . . . |  next instance
              |<- closed range -->|<-- open range --->|
                                  first               end

A record closes the open range. It carries the checksums on which a majority of the voters has agreed, for that range or for the
one before. :mod:`paxos.group.checks.checksum_vote` writes the records. This module applies them, for ``Machines``: in a node, in
the *mirror* process that makes its checkpoints, and in an offline replay. A copy that differs raises OtherResults, and stops.

No record covers the last instances before a shutdown. So the node saves their checksums, the *tail*, and compares its replay with
them after the restart.

A checksum is None if this copy of the state cannot know it. None is never compared.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec

from paxos.errors import CorruptState, Diverged
from paxos.group.system.records import NO_STATE, Check, Checksums, Scope, sized, take_sized
from paxos.logger import logger
from paxos.machine._checksums import Tally, checksum_of
from paxos.machine.statemachine import StateMachine, has_marks, unwrapped

_LONGEST_JSON_BYTES: Final = 1024  # bytes of the JSON text in a snapshot
#: A replay keeps the checksum after each instance that is within this distance of the end of its log.
NEAR_RESTART_INSTANCES: Final = 64


class OtherResults(Diverged):
    """The checksums of this execution differ from those of an earlier one. ``what`` comes from :func:`describe`."""

    def __init__(self, what: str, instance: int, *, own: bool = False) -> None:
        super().__init__(what)
        self.what = what
        #: The first instance of the range.
        self.instance = instance
        #: Whether the other checksums are those of this node before its restart, and not those of a majority.
        self.own = own


class _Saved(msgspec.Struct, array_like=True):
    revision: int
    first: int
    used: bool
    total: int | None
    closed: Checksums | None


def describe(checksums: Checksums, field: str) -> str:
    """Names one of the two checksums of a range. ``field`` is ``results`` or ``state``."""
    instances = f"instances {checksums.first} to {checksums.end - 1}"
    return f"the results of {instances}" if field == "results" else f"the contents of the state after {instances}"


def difference(own: Iterable[Checksums], others: Iterable[Checksums]) -> tuple[str, int] | None:
    """Returns the first checksum that both sides know and that differs: its name, and the first instance of its range."""
    by_key = {each.key: each for each in others}
    for mine in own:
        if mine.key not in by_key:
            continue
        for field in ("results", "state"):
            ours, theirs = getattr(mine, field), getattr(by_key[mine.key], field)
            if ours is not None and theirs is not None and ours != theirs:
                return describe(mine, field), mine.first
    return None


def ways_on(revision: int) -> str:
    """Returns advice for an operator on how to proceed after a code change."""
    return (
        "If the code or its settings have changed, start the node with the old ones, and make the change as a new "
        f"version. If you know that the change is harmless, give each node results_revision={revision + 1} together "
        "with the new code, and keep this option. See `paxos help repair`"
    )


class Results:
    """The checksums of one copy of the state of a group. It is a part of the system state machine.

    ``revision`` is the option results_revision. None: nothing is computed or compared. ``now()`` reads a clock in ns.
    Use this object only while no other thread uses the state machines.
    """

    __slots__ = (
        "_corruption",
        "_digest_confirmed_end",
        "_lacks_digest",
        "_last_digest_failed",
        "_machines",
        "_near_restart",
        "_newest",
        "_now",
        "_unchanged_since",
        "_warned",
        "before_failure",
        "closed",
        "contradicts_own_tail",
        "cost",
        "digest_wanted",
        "first",
        "revision",
        "tail",
        "tally",
        "totals_near_restart",
    )  # fmt: skip

    def __init__(
        self, machines: Mapping[int, StateMachine], revision: int | None = 0, now: Callable[[], int] = int
    ) -> None:
        self._machines = machines
        self.revision = revision
        self._now = now
        #: The first instance of the open range. It contains the most recent ``Check`` record.
        self.first = 0
        #: The running checksum of the results in the open range.
        self.tally = Tally(revision is not None)
        #: The range before the open one, if the log does not have its checksums yet.
        self.closed: Checksums | None = None
        #: The checksums that this node has computed before its restart, for instances that no record covered.
        self.tail: Check | None = None
        #: The checksums up to the last instance that has failed.
        self.before_failure: Check | None = None
        #: Whether the replay has computed checksums that differ from ``tail``.
        self.contradicts_own_tail = False
        #: The checksum of the results after each instance around the restart, by ``first`` and ``end``.
        #: The checksums that other nodes saved at shutdown may end at one of these instances.
        self.totals_near_restart: dict[tuple[int, int], int] = {}
        self._near_restart = range(0)  # the instances after which the checksum is kept
        self._unchanged_since = 0  # within _near_restart, the state has not changed from this instance on
        #: The ns that the last digests took.
        self.cost = 0
        #: Whether a checkpoint waits for the next digest.
        self.digest_wanted = False
        self._newest: Checksums | None = None  # avoids two digests of the same state
        self._digest_confirmed_end = 0  # the end of the last range whose digest a record has confirmed
        self._lacks_digest = False  # whether the last range with values has ended without a digest
        self._last_digest_failed = False  # whether the last digest failed to produce a majority checksum
        self._warned = False
        self._corruption: CorruptState | None = None

    @property
    def unrecorded(self) -> bool:
        """Whether there are values whose checksums the log does not have."""
        return self.tally.used or self.closed is not None

    def confirms(self, end: int) -> bool:
        """Returns whether the records have confirmed all applied instances below ``end`` (rule 75).

        They must also have confirmed a digest of the state after these instances, if the state has one.
        """
        if not self.unrecorded:
            return not self._lacks_digest or self.scope() == NO_STATE
        recorded_end = self.first if self.closed is None else self.closed.first
        return end <= recorded_end and (end <= self._digest_confirmed_end or self.scope() == NO_STATE)

    def has_compared(self, end: int) -> bool:
        """Whether a record has compared the state after ``end`` or more instances. Also True if no record ever will."""
        if end <= self._digest_confirmed_end or not self.unrecorded:
            return True
        return end <= self.first and self.scope() == NO_STATE

    def totals(self, end: int) -> tuple[int | None, int | None, int | None]:
        """Returns the unrecorded checksums: of the closed range, of its state, and of the open range up to ``end``."""
        closed, total = self.closed, self.tally.total_before(end)  # another thread may apply meanwhile
        return (None, None, total) if closed is None else (closed.results, closed.state, total)

    def want_digest(self) -> None:
        """Requests a check with a digest, even if no value was applied since the last check."""
        self.digest_wanted = True
        self.add_total(0)

    def void(self) -> None:
        """Notes that some results of the open range are not known, or may differ for a good reason."""
        self.tally.known = False
        self.tally.used = True

    def add_total(self, total: int | None) -> None:
        """Adds the checksum of some results that an earlier process has computed. None: it is not known."""
        if total is None:
            self.void()
            return
        self.tally.used = True
        if self.tally.known and total:
            self.tally.forget_totals()
            self.tally.total = (self.tally.total + total) & 0xFFFF_FFFF

    # -- digests

    def _with_digests(self) -> dict[int, Any]:
        machines = {id_: unwrapped(self._machines[id_]) for id_ in sorted(self._machines)}
        return {id_: each for id_, each in machines.items() if callable(getattr(each, "digest", None))}

    def scope(self) -> Scope:
        """Returns the scope that covers each state machine with a ``digest()``."""
        ids = [*self._with_digests()]
        return (checksum_of(ids) | 1) if ids else NO_STATE  # the set bit keeps it apart from NO_STATE

    def _take_digests(self, scope: Scope) -> int | None:
        """Returns the checksum of all digests. None: the scope is empty or not that of this node, or a digest has failed."""
        if scope == NO_STATE or self.revision is None or scope != self.scope():
            return None
        begun = self._now()
        taken = []
        for id_, machine in self._with_digests().items():
            try:
                taken.append(checksum_of(machine.digest()))
            except Exception as error:  # a check must not stop a node whose state may be right
                self._handle_digest_error(id_, error)
                return None
        self.cost = self._now() - begun
        return checksum_of(taken)

    def take_corruption(self) -> CorruptState | None:
        """Returns the corruption that a digest of a stored state has found since the last call, or None."""
        corruption, self._corruption = self._corruption, None
        return corruption

    def _handle_digest_error(self, id_: int, error: Exception) -> None:
        if isinstance(error, CorruptState) and has_marks(self._machines[id_]):
            self._corruption = error
        elif not self._warned:
            self._warned = True
            logger.warning(
                "the state of %s is not compared, because its digest() has raised %r",
                type(unwrapped(self._machines[id_])).__name__, error,
            )  # fmt: skip

    # -- checksums

    def until(self, end: int, scope: Scope, comparable: bool) -> Checksums:
        """Returns the checksums of the open range. The state machines must have applied exactly the instances below ``end``.

        Takes the digests only if ``comparable`` is true.
        """
        key = self.first, end, scope
        if self._newest is None or self._newest.key != key:
            total = self.tally.total if self.tally.known else None
            self._newest = Checksums(*key, total, self._take_digests(scope) if comparable else None)
        return self._newest

    def so_far(self, end: int) -> Check | None:
        """Returns the checksums that the log lacks, without a new digest, or None. ``end`` is the next instance."""
        if not self.unrecorded or self.revision is None:
            return None
        last = Checksums(self.first, end, NO_STATE, self.tally.total if self.tally.known else None, None)
        return Check(
            self.first, self.revision, NO_STATE, [each for each in (self.closed, last) if each and each.first < end]
        )

    def note_failure(self, instance: int, total: int) -> None:
        """Call this if an instance has failed. ``total`` is ``tally.total`` without the results of this instance."""
        self.tally.total = total
        check = self.so_far(instance)
        self.before_failure = check if check is not None and check.checksums else None

    def computed(self) -> list[Checksums]:
        """Returns the checksums that were computed since the last record."""
        return [each for each in (self.closed, self._newest) if each is not None]

    def compare(self, end: int, check: Check, comparable: bool, *, own: bool = False) -> None:
        """Raises OtherResults if the checksums in ``check`` differ. For ``end`` and ``comparable``, see :meth:`until`."""
        self.until(end, check.scope, comparable)
        if check.revision == self.revision and (found := difference(self.computed(), check.checksums)) is not None:
            raise OtherResults(*found, own=own)

    def apply(self, instance: int, record: Check, comparable: bool) -> None:
        """Applies a record, before everything else in its instance. Raises OtherResults."""
        if record.first != self.first or instance == self.first:
            return  # the proposer missed the previous record: applying this one would skip a range of checksums
        self.compare(instance, record, comparable)
        self._compare_tail()  # if done later, this node could send the leader a checksum that it then finds wrong
        if any([each.end == instance and each.results is not None for each in record.checksums]):
            self.totals_near_restart.clear()  # the record covers these instances
        if self.tally.used:
            self._lacks_digest = record.scope == NO_STATE
            if not self._lacks_digest:
                self.digest_wanted = False
        for each in [each for each in record.checksums if each.scope != NO_STATE]:
            self._note_digest(each, instance)
        # If the record lacks the checksums of the range that it closes, keep them for the next record.
        recorded = any([each.end == instance for each in record.checksums])
        self.closed = self._newest if self.tally.used and not recorded else None
        self._begin_range(instance, used=False, total=0)

    def _note_digest(self, agreed: Checksums, instance: int) -> None:
        """A failed digest confirms nothing. If a majority fails twice in a row, the state is treated as having no digest."""
        if agreed.state is None:
            is_settled = self._last_digest_failed
        else:
            is_settled = any([own.key == agreed.key and own.state is not None for own in self.computed()])
        if is_settled:
            self._digest_confirmed_end = max(self._digest_confirmed_end, agreed.end)
        elif agreed.end == instance or not self.tally.used:
            self._lacks_digest = True
        self._last_digest_failed = agreed.state is None

    def begin_at(self, first: int) -> None:
        """For a restored group: forgets the ranges of the old log."""
        self.closed = None
        self._begin_range(first, used=False, total=0)

    def _begin_range(self, first: int, used: bool, total: int | None) -> None:
        self.first = first
        self._newest = None
        self.tally.forget_totals()
        self.tally.used = used
        self.tally.total = total or 0
        self.tally.known = self.tally.enabled and total is not None

    # -- the instances around a restart

    def expect(self, tail: Check | None, chosen: int) -> None:
        """Sets ``tail``. ``chosen`` is the number of instances in the log at startup."""
        self.tail = tail
        if chosen and self.revision is not None:
            self._near_restart = range(max(chosen - NEAR_RESTART_INSTANCES, 0), chosen + NEAR_RESTART_INSTANCES)
        self.jump_to(0)

    @property
    def tail_end(self) -> int:
        """The number of instances that the earlier process had applied. 0: there is no tail."""
        return 0 if self.tail is None else self.tail.checksums[-1].end

    def jump_to(self, end: int) -> None:
        """Call this when skipping ahead to instance ``end``, because the state machines already contain all earlier ones."""
        self._unchanged_since = max(end, self._near_restart.start)
        self._plan_next_stop(end)

    def _plan_next_stop(self, end: int) -> None:
        """Makes the fast path stop at the first instance that needs :meth:`check_near_restart`. ``end`` is the next instance."""
        stops = [self.tail_end - 1]  # the last instance of the tail
        if end < self._near_restart.stop:
            stops.append(max(end, self._near_restart.start))
        self.tally.stop_at = min([each for each in stops if each >= end], default=-1)

    def check_near_restart(self, end: int, empty: bool, comparable: bool) -> None:
        """Keeps the present checksum, and compares it with the tail if that ends here. Raises OtherResults.

        Call this after the instance ``tally.stop_at``. ``empty``: that instance had no values.
        """
        if end - 1 in self._near_restart:
            if not empty:
                self._unchanged_since = end
            if self.tally.used and self.tally.known:
                self.totals_near_restart[self.first, end] = self.tally.total
        self._plan_next_stop(end)
        if self.tail is not None and end == self.tail_end:
            self.until(end, self.tail.scope, comparable)
            self._compare_tail()

    def _compare_tail(self) -> None:
        if self.tail is None or self.tail.revision != self.revision:
            return
        if (found := difference(self.computed(), self.tail.checksums)) is not None:
            self.contradicts_own_tail = True
            self.closed = self._newest = None  # these suspect checksums must not contribute to a majority
            raise OtherResults(*found, own=True)

    def contradicts(self, tail: Checksums, scope: Scope, end: int, comparable: bool) -> str | None:
        """Names a checksum in another node's ``tail`` that differs from the local one, if any. ``end`` is the next instance."""
        own_results = self.totals_near_restart.get((tail.first, tail.end))
        if tail.results is not None and own_results is not None and own_results != tail.results:
            return describe(tail, "results")
        # A digest describes the present state. So it is comparable only if no value was applied since the end of the tail.
        unchanged = end - 1 in self._near_restart and self._unchanged_since <= tail.end <= end
        if tail.state is not None and unchanged and comparable and self._take_digests(scope) not in (None, tail.state):
            return describe(tail, "state")
        return None

    # -- checkpoints

    def snapshot(self, write: Callable[[bytes], object]) -> None:
        """Writes the state to a checkpoint."""
        total = self.tally.total if self.tally.known else None
        text = msgspec.json.encode(_Saved(self.revision or 0, self.first, self.tally.used, total, self.closed))
        write(sized(text))

    def restore(self, take: Callable[[int], bytes]) -> None:
        """Reads the state. ``take(size)`` returns the next bytes. Raises ValueError if the data is not valid."""
        saved = msgspec.json.decode(take_sized(take, _LONGEST_JSON_BYTES, "checksums"), type=_Saved)
        closed, total = saved.closed, saved.total
        if saved.revision != self.revision:  # the checksums of another revision cannot be compared
            closed = None if closed is None else closed.unknown()
            total = None
        self.closed = closed
        self._lacks_digest = closed is not None and closed.scope == NO_STATE
        self._begin_range(saved.first, saved.used, total if saved.used else 0)
