"""Runs state machines that keep their state on disk: opens, verifies, commits and repairs their files (rules 56 to 58).

Like an on-disk state machine in dragonboat, a state machine with ``open_files`` stores its applied index in the same transaction
as its changes. Here it stores a whole *mark* with each instance: see :class:`Mark`. The applier, the recovery and the repair in
paxos/group/applying call this module. Marks solve two problems.

**1. The files may not belong to this log** (rule 56). A mark names the cluster, the log, the group, and the *chain checksum*,
which covers all values up to its instance. The state is unverified until the log or a checkpoint reaches the newest mark with the
same chain checksum. Until then, reads and checkpoints wait. A state that does not fit is *set aside*: its folder is renamed and
kept, because it may be the last copy of some values.

**2. The system state is only in memory** (rule 57). This is the library's own state, such as idempotency keys and events. After a
restart it must replay instances that the state machine has stored already, and must not apply again. The marks stand in for the
state machine there: each mark supplies the results and the events of its instance.

    snapshot of the system state           newest mark = replay_target
       |---- results and events come from marks ----|---- apply_batch runs, and commits new marks ---->
       |<-------------- reads wait ---------------->|

Periodically, a mark also contains a snapshot of the system state before its instance. The replay begins there, so older marks can
be deleted. A group with several state machines never stores such snapshots, because each state machine may have lost different
instances. The replay of such a group begins at a checkpoint.

**Repair** (rule 58). CorruptState concerns one node, so it must never become the result of a value. The node sets the folder
aside, and builds the state again from a checkpoint and the log. Reads wait until the state is as new as before.

    corrupt files:   note_corruption -> empty_folders -> rewind_to_start -> load_system -> replay -> finish_replay
    full disk:       require_repair --> reopen ---------------------------> load_system -> replay -> finish_replay
"""

import io
import logging
import operator
import threading
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from paxos.alarm import Alarms
from paxos.errors import ConfigError, CorruptState, NodeClosed, caught_corruption, error_repr, error_text
from paxos.group.system.answers import MAX_RESULT_BYTES, Runs, packed
from paxos.group.system.folders import Folders
from paxos.group.system.group_table import GroupTable
from paxos.group.system.machines import Machines
from paxos.group.system.records import SYSTEM_ID
from paxos.group.system.results import Results
from paxos.group.system.shared_folders import SharedFolder
from paxos.group.system.skip_list import SkipList
from paxos.machine._checksums import Tally
from paxos.machine.statemachine import StateMachine, has_marks, share_hook, stores_state
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.protocol._codec import checksum
from paxos.status import id_of

FORMAT: Final = 1
#: A mark includes the system state after this many bytes of values and marks, or twice that state's size if that is more.
MARK_SNAPSHOT_AFTER_BYTES = 4 << 20
#: The fixed cost of replaying one instance, expressed in bytes of values.
INSTANCE_COST_BYTES: Final = 1024
#: The largest system state in a mark, since writes wait while it is stored. Above this size, the replay begins at a checkpoint.
LARGEST_MARK_SNAPSHOT_BYTES = 32 << 20
#: A group rebuilds a corrupt state at most MOST_REPAIRS times in REPAIRS_WITHIN_NS. Beyond that, the files are not the cause.
MOST_REPAIRS: Final = 3
REPAIRS_WITHIN_NS: Final = 3600 * 10**9
#: The node reads back this many marks of a new state, so that a bug in storing them shows now, not at the next start.
MARKS_READ_BACK: Final = 2
NEVER_COMPARED: Final = "it has values that the log of this node lacks, and no other node can confirm them any more"

#: The stored form of a result: the result itself, a one-item list with its MessagePack encoding, or 0 if it is not kept.
_Stored = bytes | list[bytes] | int | None
#: The number, the topic and the value of an event.
_Event = tuple[int, bytes, bytes]
_NOT_KEPT: Final = object()


class Mark(msgspec.Struct, array_like=True, omit_defaults=True):
    """The content of a mark. Four bytes with its CRC-32C come before it."""

    format: int
    cluster_token: bytes
    """Empty if the engine had not reported it yet."""
    incarnation: bytes
    group: int
    machine: int
    instance: int
    chain: int
    """The chain checksum after the instance."""
    results: list[_Stored] | None = None
    """None if the mark was written by a restore."""
    revision: int | None = None
    total: int | None = None
    """The contribution of the results to the checksum of rule 19, under ``revision``. None: it was not computed."""
    events: list[_Event] = []
    system: bytes = b""
    """The system state before the instance, followed by the table of groups."""


_encode: Final = msgspec.msgpack.encode
_decode: Final = msgspec.msgpack.Decoder(Mark).decode


class _TooLarge(Exception):
    """The system state does not fit into a mark."""


class _Bounded(io.BytesIO):
    def write(self, data: bytes, /) -> int:  # type: ignore[override]
        if self.tell() + len(data) > LARGEST_MARK_SNAPSHOT_BYTES:
            raise _TooLarge
        return super().write(data)


class _Files:
    """One state machine with marks, and its folder."""

    def __init__(self, machine: StateMachine, folder: Path, shared: SharedFolder | None) -> None:
        self.machine = machine
        self.folder = folder
        self._shared = shared  # lets other processes read the folder
        self.is_open = False
        #: The file that publishes this node's lease to other processes.
        self.lease: Path | None = None
        self.openings = 0
        #: The marks passed to a new state. None: the state is not new, or enough marks were read back.
        self.marks_to_read_back: dict[int, bytes] | None = None
        #: The events of the present instance.
        self.events: list[_Event] = []
        #: The newest mark found at startup. It is reset to None once the log or a checkpoint has reached its instance.
        self.unverified_mark: Mark | None = None
        #: Whether the log lacks some values up to ``unverified_mark``. If so, the state may be their last copy.
        self.is_ahead_of_log = False
        #: The path of the state that the present repair has set aside, if the log had confirmed all of it.
        self.set_aside_path: Path | None = None

    def open(self) -> None:
        self.openings += 1
        self.marks_to_read_back = None
        self.is_open = True  # set first: `open_files` may raise after it has opened some of its files
        if self._shared is not None:
            self._shared.take_over(self.folder)
        self.machine.open_files(self.folder)
        if self._shared is not None:
            self._shared.show(self.folder, share_hook(self.machine))
            self.link_lease()

    def link_lease(self) -> None:
        if self._shared is not None and self.lease is not None:
            self._shared.show_lease(self.folder, self.lease)

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            if self._shared is not None:
                self._shared.hide(self.folder)
            self.machine.close_files()

    def marks(self) -> dict[int, bytes]:
        """Returns the stored marks in the order of their instances. Raises ConfigError if they are not pairs."""
        found = self.machine.marks()
        marks = {}
        for pair in found if isinstance(found, Iterable) else [found]:
            try:
                instance, mark = pair
                # A corrupt database may return any type for a mark. Treat a wrong type like a wrong checksum.
                marks[operator.index(instance)] = (
                    bytes(mark) if isinstance(mark, bytes | bytearray | memoryview) else b""
                )
            except TypeError, ValueError:
                raise ConfigError(f"marks() must return pairs of an int and bytes, but gave {pair!r:.60}") from None
        return dict(sorted(marks.items()))

    def read_back(self, instance: int, mark: bytes, oldest: int) -> None:
        """Raises ConfigError unless a new state returns its marks, even on another thread (as happens after a restore)."""
        assert self.marks_to_read_back is not None
        self.marks_to_read_back[instance] = mark
        given = self.marks_to_read_back
        if len(given) >= MARKS_READ_BACK:
            self.marks_to_read_back = None  # this is the last time
        stored = self.marks()
        if (error := _error_on_a_thread(self.marks)) is not None:
            raise ConfigError(
                f"marks() has raised {error_repr(error)} on another thread. The node calls a state machine from several "
                "threads, one after the other. With sqlite3, connect with check_same_thread=False"
            ) from error
        if wrong := [at for at, data in given.items() if at >= oldest and stored.get(at) != data]:
            raise ConfigError(
                f"marks() does not return the mark that commit_instance() has got for instance {wrong[0]}. Store each mark as "
                "it is, delete only those below `oldest`, and return all others"
            )


class MarkedMachines(Machines):
    """The state machines of a group in which at least one has marks. For the first parameters, see :class:`Machines`.

    Use it on one thread at a time, except where a method says otherwise.
    """

    def __init__(
        self,
        machines: Mapping[int, StateMachine],
        last: MutableMapping[int, int],
        skips: SkipList,
        results: Results,
        table: GroupTable | None,
        first_epoch: int,
        engine: GroupEngine,
        folders: Folders,
        alarms: Alarms,
        mark_snapshot_after: int | None = None,
        shared: SharedFolder | None = None,
    ) -> None:
        super().__init__(machines, last, skips, results, table, first_epoch)
        self._engine, self._folders, self._alarms = engine, folders, alarms
        self._files = {
            id_: _Files(each, folders.of(engine.id, id_), shared) for id_, each in machines.items() if has_marks(each)
        }
        self._cluster_token = b""  # empty until the cluster is bootstrapped
        self._incarnation = bytes.fromhex(engine.node.incarnation)
        # By state machine and instance: the stored marks that the replay has not reached yet.
        self._stored_marks: dict[int, dict[int, Mark]] = {id_: {} for id_ in self._files}
        self._current_marks: dict[int, Mark] = {}  # by state machine: the mark of the present instance, stored or new
        self._due_events: deque[tuple[_Event, int]] = deque()  # (event, machine) from stored marks, to re-emit
        self._oldest_needed = 0  # the first instance whose mark a replay may need
        self._snapshot_after_bytes = mark_snapshot_after or MARK_SNAPSHOT_AFTER_BYTES
        self._bytes_until_snapshot = self._snapshot_after_bytes  # at 0 or below, the next new mark gets a snapshot
        self.replays_from_checkpoint = len(machines) > 1  # True while the marks get no snapshots
        self._table = table  # the real table of groups; during a repair, `system.table` is a scratch table
        self._initial_system = self._system_state(io.BytesIO())  # the snapshot before instance 0
        self._system_to_load = b""  # the snapshot for the next `load_system`, if any
        #: Reads and checkpoints wait until this instance is applied, because the state is unverified or was rewound. -1: none.
        self.replay_target = -1
        #: The times at which corruption was recently found.
        self.repairs: tuple[int, ...] = ()
        self._is_rebuilding = False  # whether the replay is building the state again
        self._lacks_checkpoint = False  # whether the in-memory state machines must still be rewound to a checkpoint
        self._lock = threading.Lock()  # protects the next two fields
        self._file_users = 0
        self._closed = False
        #: Whether the files are closed for good. May be read on any thread.
        self.ended = False

    # -- startup

    def open_all(self, wrong: str | None) -> None:
        """Opens the files, and sets ``last_loaded`` and ``replay_target`` from the marks.

        Sets a state aside if its marks do not fit. ``wrong`` is the reason why an earlier run has found the state wrong, if any.
        """
        log = self._engine.recovered()
        self._cluster_token = bytes.fromhex(log.cluster_token) if log.bootstrapped else b""
        for id_, files in self._files.items():
            self._folders.prepare(files.folder)
            if files.lease is None:  # this node may be elected again before its old lease is over
                self._folders.revoke_lease(files.folder)
            # On a full disk, the flag may exist only in memory.
            files.is_ahead_of_log |= self._folders.is_ahead(files.folder)
            try:
                files.open()
                marks = self._read_marks(id_)
                if marks:
                    why_unusable = wrong or self.skips.stored_in(max(marks))
                    if why_unusable is not None:
                        raise CorruptState(why_unusable)
            except CorruptState as error:
                self._replace_folder(id_, error)
                marks = {}
            self._stored_marks[id_] = marks
            files.marks_to_read_back = None if marks else {}
            self._last[id_] = max(marks, default=-1)
            files.unverified_mark = marks.get(self._last[id_])
            if not marks:
                self._clear_unverified(files)
            self._oldest_needed = max(self._oldest_needed, min(marks, default=0))
            self.replay_target = max(self.replay_target, self._last[id_])
            with_snapshot = [mark for mark in marks.values() if mark.system]
            if len(self._machines) == 1 and with_snapshot:
                newest = with_snapshot[-1]
                self._system_to_load = newest.system
                self._last[SYSTEM_ID] = newest.instance - 1
                self._bytes_until_snapshot = max(self._snapshot_after_bytes, 2 * len(newest.system))

    def share_lease(self) -> None:
        """Publishes the lease in a file beside the first folder. Safe while another thread applies values."""
        files = self._files[min(self._files)]
        try:
            if files.lease is None:
                files.lease = self._folders.share_lease(files.folder, self._engine.share_lease)
                files.link_lease()
        except OSError as error:
            self._alarms.log(logging.WARNING, "no file can show the lease, so readers must ask for it: %s", error)

    def request_log_chains(self, first_instance: int) -> None:
        """Asks the log for its chain checksum at each unverified mark, to learn whether it has the values of that state.

        ``on_log_chain`` gets the answers before any fetch of a checkpoint ends. Only a checkpoint removes values from the
        log. So an earlier run has already checked a state below ``first_instance``, where the log begins.
        """
        for files in self._files.values():
            if (mark := files.unverified_mark) is not None and mark.instance >= first_instance:
                self._engine.ask_chain(mark.instance)

    def assume_ahead_of_log(self, instances: range) -> None:
        """Treats states at these instances as ahead of the log: a checkpoint may replace them before ``on_log_chain`` runs."""
        for files in self._files.values():
            if files.unverified_mark is not None and files.unverified_mark.instance in instances:
                files.is_ahead_of_log = True
                self._store_ahead_flag(files)

    def on_log_chain(self, instance: int, chain: int) -> None:
        """Receives the chain checksum of the chosen and accepted values in the log. Safe while another thread applies.

        Accepted values are included, because after a crash the log rarely says that its last values were chosen.
        """
        for files in self._files.values():
            if (mark := files.unverified_mark) is not None and mark.instance == instance and mark.chain != chain:
                files.is_ahead_of_log = True
                self._store_ahead_flag(files)

    def _clear_unverified(self, files: _Files) -> None:
        """Call this when a stored state is confirmed to match the log, or has been removed from its folder."""
        files.unverified_mark = None
        if files.is_ahead_of_log:
            files.is_ahead_of_log = False
            self._store_ahead_flag(files)

    def _store_ahead_flag(self, files: _Files) -> None:
        try:
            self._folders.note_ahead(files.folder, files.is_ahead_of_log)
        except OSError as error:  # the flag remains in memory
            self._alarms.log(logging.ERROR, "cannot note whether %s is ahead of the log: %s", files.folder, error)

    def marks_allow_replay(self) -> bool:
        # The replay begins at `first`, and needs a mark with results from each stored state.
        first = self._last[SYSTEM_ID] + 1
        return all(
            [first in marks and marks[first].results is not None for marks in self._stored_marks.values() if marks]
        )

    def _read_marks(self, id_: int) -> dict[int, Mark]:
        marks = {}
        for instance, data in self._files[id_].marks().items():
            if len(data) <= 4 or checksum(data[4:]).to_bytes(4, "little") != data[:4]:
                raise CorruptState(f"the mark of instance {instance} has a wrong checksum")
            try:
                mark = marks[instance] = _decode(data[4:])
            except msgspec.DecodeError as error:
                raise CorruptState(f"the mark of instance {instance} cannot be read: {error}") from None
            if (why := self._why_foreign(mark, id_, instance)) is not None:
                raise CorruptState(f"the mark of instance {instance} {why}")
        return marks

    def _why_foreign(self, mark: Mark, id_: int, instance: int) -> str | None:
        """Returns why the mark does not belong to this node, state machine and instance, or None if it does."""
        if mark.format != FORMAT:
            return f"has the format {mark.format}, but this release knows {FORMAT}"
        if mark.cluster_token and self._cluster_token and mark.cluster_token != self._cluster_token:
            return f"belongs to another cluster (cluster id {id_of(mark.cluster_token.hex())})"
        if mark.incarnation != self._incarnation:
            # The other log may have had wrong values, and the system state in a mark is loaded before its chain is compared.
            return "belongs to another log than this node has now"
        if (mark.group, mark.machine, mark.instance) != (self._engine.id, id_, instance):
            return (
                f"belongs to instance {mark.instance} of state machine {mark.machine} in the group with id {mark.group}"
            )
        return None

    def _replace_folder(self, id_: int, error: CorruptState, *, keep: bool = True, confirmed: bool = False) -> None:
        """Gives a state machine an empty folder. The old one is set aside if ``keep`` is true, and deleted otherwise.

        ``confirmed``: the old state was verified against the log, so it is not the last copy of any value.
        """
        files = self._files[id_]
        self._close_corrupt(files)
        if keep:
            aside = self._set_aside(id_, error_text(error))
            if confirmed:
                files.set_aside_path = aside
                self._folders.remove_replaced(files.folder)
        else:
            self._folders.empty(files.folder)
        self._clear_unverified(files)
        for _ in range(MOST_REPAIRS - 1):  # the disk may also spoil the first writes to the new folder
            try:
                files.open()
                return
            except CorruptState as again:
                self._alarms.log(logging.WARNING, "the new folder is corrupt, too, and is emptied again: %s", again)
                self._close_corrupt(files)
                self._folders.empty(files.folder)
        files.open()

    def _close_corrupt(self, files: _Files) -> None:
        try:
            files.close()
        except CorruptState as again:
            self._alarms.log(logging.WARNING, "close_files() of a corrupt state has raised %r", again)

    def _set_aside(self, id_: int, why: str) -> Path:
        aside = self._folders.set_aside(self._files[id_].folder, why)
        self._alarms.sound(
            "state-set-aside",
            "the stored state of %s cannot be used: %s. It was moved to %s. This node builds the "
            "state again from a checkpoint and the log. Keep that folder until the group works, and has all its data",
            type(self.agreed.machines[id_]).__name__, why, aside, path=str(aside),
        )  # fmt: skip
        return aside

    def load_system(self) -> bool:
        """Loads the system state from which the replay starts. Returns whether the table of groups has changed."""
        if not self._system_to_load:
            return False
        reader = io.BytesIO(self._system_to_load)
        self.system.restore(reader)
        self._system_to_load = b""
        self.agreed.check_restored([SYSTEM_ID])
        if self.system.table is not None:
            self.system.table.restore(reader, self.agreed.context.instance)
        return self._table is not None and self.system.table is self._table

    def _system_state(self, writer: io.BytesIO) -> bytes:
        self.system.snapshot(writer)
        if self.system.table is not None:
            self.system.table.snapshot(writer)
        return writer.getvalue()

    # -- an instance

    def apply_marked(self, chain: int, instance: int, runs: Runs) -> list[Sequence[object]]:
        """Like ``apply``, but also commits the instance. Raises CorruptState if a stored state does not fit the log."""
        present, last = self._current_marks, self._last
        self._prepare_marks()
        for id_, files in self._files.items():
            files.events = []  # a failed instance may have left stale events
            if instance > last[id_]:
                present[id_] = self._new_mark(id_, instance, chain, [])
            else:
                present[id_] = self._take_stored_mark(id_, instance, chain)
        snapshot_is_due = self._bytes_until_snapshot <= 0 and instance > max(last.values())
        snapshot = self._snapshot_for_mark() if snapshot_is_due else b""
        caught_corruption()  # forgets an earlier error, so that `_raise_caught` sees only those of this instance
        forgotten = self.agreed.forgotten
        results = self.apply(instance, runs)
        try:
            _raise_caught()
            self._commit_all(instance, sum([sum(map(len, values)) for _, values in runs]), snapshot)
        except BaseException:
            self.finish_table_records(instance, ())
            raise
        # A snapshot may copy the marks, and a node that has purged may fetch it. So the next mark replaces them (rule 105).
        if self.agreed.forgotten != forgotten:
            self._bytes_until_snapshot = 0
        return results

    @property
    def fast_path(self) -> bool:
        """Whether the next instance may take the fast path. It must neither need a stored mark nor store the system state."""
        return self.replay_target < 0 and self._bytes_until_snapshot > 0

    def commit_applied(self, instance: int, chain: int, values: list[bytes], results: list[object]) -> bool:
        """Commits an instance that the fast path has given to the only state machine. Returns ``fast_path``."""
        self._prepare_marks()
        if self.agreed.has_timers:
            watched(self.agreed.plan_wake)
        (id_,) = self._files
        mark = self._current_marks[id_] = self._new_mark(id_, instance, chain, None)
        self._put_results_in_mark(mark, results)
        self._commit_all(instance, sum(map(len, values)), b"")
        return self.fast_path

    def note_failed_instance(self, instance: int) -> None:
        """Call this after an instance has failed on the fast path. The repair must then reach that instance."""
        self._current_marks.update({id_: self._new_mark(id_, instance, 0, None) for id_ in self._files})

    def _prepare_marks(self) -> None:
        """Raises CorruptState if no instance may be committed. Fetches the cluster token for new marks, once it exists."""
        if (found := self.results.take_corruption()) is not None:
            raise found
        if self._lacks_checkpoint:
            raise CorruptState("the checkpoint for its repair cannot be used")
        if not self._cluster_token and self._engine.node.bootstrapped():
            self._cluster_token = bytes.fromhex(self._engine.node.cluster_token())

    def _commit_all(self, instance: int, value_bytes: int, snapshot: bytes) -> None:
        """Commits the instance in each state machine that has not stored it yet. ``snapshot`` is usually empty."""
        if snapshot:
            self._oldest_needed = instance
        replay_cost = INSTANCE_COST_BYTES + value_bytes
        for id_, mark in self._current_marks.items():
            if instance > self._last[id_]:
                files = self._files[id_]
                mark.system = snapshot
                mark.events = files.events
                files.events = []
                replay_cost += self._commit(mark) - len(snapshot)
        self._bytes_until_snapshot -= replay_cost

    def _comparable(self, end: int) -> bool:
        return self.corruption is None and super()._comparable(end)

    def _new_mark(self, id_: int, instance: int, chain: int, results: list[_Stored] | None) -> Mark:
        return Mark(FORMAT, self._cluster_token, self._incarnation, self._engine.id, id_, instance, chain, results)

    def _commit(self, mark: Mark) -> int:
        """Lets the state machine commit its transaction together with the mark. Returns the size of the mark in bytes."""
        data = _encode(mark)
        data = checksum(data).to_bytes(4, "little") + data
        files = self._files[mark.machine]
        oldest = min(self._oldest_needed, mark.instance)
        files.machine.commit_instance(mark.instance, data, oldest)
        if files.marks_to_read_back is not None:
            files.read_back(mark.instance, data, oldest)
        return len(data)

    def _snapshot_for_mark(self) -> bytes:
        """Returns the system state for a mark, or no bytes if it is too large or there are several state machines."""
        snapshot = b""
        if len(self._machines) == 1:
            with suppress(_TooLarge):
                snapshot = self._system_state(_Bounded())
        self.replays_from_checkpoint = not snapshot
        if snapshot:
            self._bytes_until_snapshot = max(self._snapshot_after_bytes, 2 * len(snapshot))
        else:  # a failed attempt is expensive, so the next one comes much later
            self._bytes_until_snapshot = 8 * LARGEST_MARK_SNAPSHOT_BYTES
        return snapshot

    def _take_stored_mark(self, id_: int, instance: int, chain: int) -> Mark:
        """Verifies and returns the stored mark of an instance that is replayed. Queues its events."""
        self.check_chain(instance, chain)
        mark = self._stored_marks[id_].pop(instance, None)
        if mark is None or mark.results is None:
            raise CorruptState(f"it lacks the mark of instance {instance}, which no checkpoint of this node replaces")
        if mark.events:
            self._due_events = deque(sorted([*self._due_events, *[(event, id_) for event in mark.events]]))
        return mark

    def check_chain(self, instance: int, chain: int) -> None:
        """Raises CorruptState if a stored state was built from values that differ from the chosen ones, up to this instance."""
        for id_, marks in self._stored_marks.items():
            if (mark := marks.get(instance)) is not None and mark.chain != chain:
                raise CorruptState(f"its values up to instance {instance} are not those in the log")
            if mark is not None and mark is self._files[id_].unverified_mark:
                self._clear_unverified(self._files[id_])

    def _apply_instance(self, instance: int, runs: Runs) -> list[Sequence[object]]:
        results = super()._apply_instance(instance, runs)
        # Emit the stored events now: `apply` may next compare the checksum of the results, which covers the events.
        if self._due_events:
            self._emit_stored_events()
            if self._due_events:
                raise CorruptState(f"the events in the mark of instance {instance} do not follow the earlier ones")
        return results

    def _apply_to_machine(self, id_: int, instance: int, values: list[bytes]) -> Sequence[object]:
        if (mark := self._current_marks.get(id_)) is None:  # a state machine without marks
            return super()._apply_to_machine(id_, instance, values)
        if instance <= self._last[id_]:  # a replay: the mark stands in for the state machine
            if mark.results is None or len(mark.results) != len(values):
                raise CorruptState(
                    f"it has applied other values of instance {instance} than the cluster, which skips some"
                )
            if values:
                self.results.add_total(mark.total if mark.revision == self.results.revision else None)
            return [_unpack_result(stored) for stored in mark.results]
        results = super()._apply_to_machine(id_, instance, values)
        self._put_results_in_mark(mark, results)
        return results

    def _put_results_in_mark(self, mark: Mark, results: Sequence[object]) -> None:
        mark.results = [
            each if type(each) is bytes and len(each) <= MAX_RESULT_BYTES else _pack_result(each) for each in results
        ]
        if self.results.revision is not None:
            tally = Tally(True)  # the group's tally also counts events, but a replay adds those separately
            tally.add(mark.instance, mark.machine, list(results))
            mark.revision, mark.total = self.results.revision, tally.total

    def _emit(self, id_: int, topic: bytes, data: bytes) -> None:
        if self._due_events:
            self._emit_stored_events()
        self.system.events.add(id_, topic, data)
        if (files := self._files.get(id_)) is not None:
            files.events.append((self.system.events.end, topic, data))

    def _emit_stored_events(self) -> None:
        """Adds the stored events that are next by number. Events of other state machines may be interleaved with them."""
        due, log = self._due_events, self.system.events
        while due:
            (number, topic, data), id_ = due[0]
            if number != log.end + 1:
                break
            due.popleft()
            log.add(id_, topic, data)

    # -- checkpoints

    def deletion_progress(self) -> int:
        return self._folders.steps

    def note_checkpoint(self, instance: int) -> None:
        if self.replays_from_checkpoint:
            self._oldest_needed = max(self._oldest_needed, instance - 1)

    @contextmanager
    def restoring(self, ids: Container[int], instance: int, chain: int, cluster_token: bytes) -> Iterator[None]:
        replaced = {id_: files for id_, files in self._files.items() if id_ in ids}
        with self.keep_files_open():
            for id_, files in replaced.items():
                files.close()
                if files.is_ahead_of_log and files.unverified_mark is not None:
                    self._set_aside(id_, f"{NEVER_COMPARED} (up to instance {files.unverified_mark.instance})")
                self._clear_unverified(files)
                self._stored_marks[id_] = {}
                self._folders.begin_restore(files.folder)
                files.open()
            yield
            if SYSTEM_ID in ids:
                self._system_to_load = b""
                self._lacks_checkpoint = False
                self._due_events.clear()
            if replaced:
                self._oldest_needed = instance
            if replaced or self.agreed.forgotten:  # the marks may be older than a purge (rule 105)
                self._bytes_until_snapshot = 0
            for id_, files in replaced.items():
                self._commit(
                    msgspec.structs.replace(self._new_mark(id_, instance, chain, None), cluster_token=cluster_token)
                )
                # A process loses its locks on a file when it closes any descriptor of it. So only closed files are synced.
                files.close()
                self._folders.end_restore(files.folder)
                files.open()

    # -- a corrupt state

    def openings(self) -> int:
        return sum(files.openings for files in self._files.values())

    @property
    def has_state_in_memory(self) -> bool:
        """Whether a state machine of the group has its state in memory. Only a checkpoint can rewind that state."""
        return not all([stores_state(each) for each in self._machines.values()])

    def note_corruption(self, error: CorruptState) -> None:
        """Sets ``corruption``. A repair then calls ``empty_folders``, ``rewind_to_start`` and ``load_system``."""
        now = self._engine.now()
        self.repairs = (*[at for at in self.repairs if now - at < REPAIRS_WITHIN_NS], now)
        self.require_repair(error)

    def require_repair(self, error: BaseException) -> None:
        """Sets ``corruption``, unless a repair is pending. After a full disk, a repair calls ``reopen`` and ``load_system``."""
        self.corruption = self.corruption or error
        self.system.events.withdraw_unpublished()  # the events may come from an instance that was not committed
        self.results.void()

    def empty_folders(self, error: CorruptState) -> None:
        """Sets the folders aside. Deletes a state that is still being rebuilt, because it cannot be the last copy."""
        for id_ in self._files:
            self._stored_marks[id_] = {}
            self._replace_folder(id_, error, keep=not self._is_rebuilding, confirmed=self.replay_target < 0)

    def rewind_to_start(self, applied: int) -> None:
        """Rewinds the group to before instance 0. In-memory state machines must then restore a checkpoint."""
        # Reads have seen the instances up to `applied`. The table of groups may also include the failed instance.
        begun = [mark.instance for mark in self._current_marks.values()]
        self.replay_target = max(applied, *begun, self.replay_target if self._is_rebuilding else 0)
        self.corruption = None
        self._is_rebuilding = True
        self._lacks_checkpoint = self.has_state_in_memory
        if self._table is not None:
            self.system.use_table(GroupTable())  # replay into a scratch table: other groups still use the real one
        self._last.update({id_: machine.last_applied() for id_, machine in self.machines.items()})
        self._last.update(dict.fromkeys(self.half_restored, -1))
        self._system_to_load = self._initial_system
        self._oldest_needed = 0
        self._bytes_until_snapshot = 0
        self._due_events.clear()
        self.results.jump_to(0)
        self.results.take_corruption()  # discards an error that concerns the old files
        self.forget_failure()

    def has_space(self) -> bool:
        """Returns whether the disks of the folders have space. May be called on any thread."""
        return all([self._folders.has_space(files.folder) for files in self._files.values()])

    def reopen(self, applied: int) -> None:
        """Discards the open transactions, and rewinds to the stored marks, as a starting node does. Keeps the folders."""
        error, was_rebuilding, old_target = self.corruption, self._is_rebuilding, self.replay_target
        for files in self._files.values():
            files.close()
        self.rewind_to_start(applied)
        # The folders are kept, so no new rebuild begins. And the repair stays pending if `open_all` raises.
        self.corruption = error
        self._is_rebuilding = was_rebuilding
        self.replay_target = max(old_target, self.replay_target)
        self.open_all(None)
        self.corruption = None

    def table_reached(self, applied: int) -> int | None:
        """Returns the last instance applied to the table of groups. None: the table cannot advance without the state."""
        if self._table is None or self.system.table is not self._table or self.system.torn:
            return None
        return applied if self.table_applied_through is None else self.table_applied_through

    def is_catching_up(self) -> bool:
        """Returns whether the state must not be used, because a repair is pending or ``replay_target`` is not applied yet."""
        return self.corruption is not None or self.replay_target >= 0

    def finish_replay(self) -> bool:
        """Call this when ``replay_target`` is applied. Returns whether the table of groups has changed."""
        self.replay_target = -1
        self._is_rebuilding = False
        for files in self._files.values():
            if files.set_aside_path is not None:
                self._folders.note_replaced(files.set_aside_path)
                files.set_aside_path = None
        for marks in self._stored_marks.values():
            marks.clear()
        if self._table is None or self.system.table is None or self.system.table is self._table:
            return False
        # The scratch table of the repair has caught up, so its content replaces that of the real table.
        copy = io.BytesIO()
        self.system.table.snapshot(copy)
        self._table.restore(io.BytesIO(copy.getvalue()), self.agreed.context.instance)
        self.system.use_table(self._table)
        return True

    # -- closing; these methods may be called on any thread

    @contextmanager
    def keep_files_open(self) -> Iterator[None]:
        with self._lock:
            if self._closed and not self._file_users:
                raise NodeClosed("the state machines have closed their files")
            self._file_users += 1
        try:
            yield
        finally:
            with self._lock:
                self._file_users -= 1
                closes = self._closed and not self._file_users
            if closes:
                self._close_files()

    def leave_open(self) -> None:
        """Keeps the files open forever, because an abandoned thread may still use them."""
        with self._lock:
            self._file_users += 1

    def close(self) -> None:
        """Closes the files, as soon as no thread is inside ``keep_files_open``."""
        with self._lock:
            closes = not self._closed and not self._file_users
            self._closed = True
        if closes:
            self._close_files()

    def _close_files(self) -> None:
        for files in self._files.values():
            try:
                files.close()
            except Exception as error:  # the node must still close everything else
                self._alarms.log(logging.ERROR, "close_files() has raised %r", error)
        self.ended = True


def watched[T](method: Callable[..., T], *arguments: object) -> T:
    """Calls a state machine. If the state machine has caught a CorruptState, raises that error again."""
    caught_corruption()
    result = method(*arguments)
    _raise_caught()
    return result


def apply_watched(machine: StateMachine, instance: int, values: Sequence[bytes]) -> Sequence[object]:
    return watched(computed, machine.apply_batch, instance, values)


def computed(method: Callable[..., Sequence[object]], *arguments: object) -> list[object]:
    """Returns the results of a method as a list. A lazy sequence or a generator could run the state machine's code later."""
    results = method(*arguments)
    return results if type(results) is list else list(results)


def _raise_caught() -> None:
    if (caught := caught_corruption()) is not None:  # the state machine has turned the exception into a result
        raise caught


def _error_on_a_thread(function: Callable[[], object]) -> Exception | None:
    errors = []

    def call() -> None:
        try:
            function()
        except Exception as error:
            errors.append(error)

    thread = threading.Thread(target=call, name="paxos-marks", daemon=True)
    with suppress(RuntimeError):  # if no thread can be started, skip the check rather than stop the group
        thread.start()
        thread.join()
    return errors[0] if errors else None


def _pack_result(result: object) -> _Stored:
    if result is None:
        return None
    return 0 if (data := packed(result)) is None else [data]


def _unpack_result(stored: _Stored) -> object:
    if isinstance(stored, list):
        return msgspec.msgpack.decode(stored[0])
    return _NOT_KEPT if isinstance(stored, int) else stored
