"""The base class of state machines. Every node hands its state machine the same values in the same order."""

import inspect
import io
import threading
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, Never, Protocol, get_args
from weakref import WeakSet

from paxos.errors import ConfigError
from paxos.machine.agreed_random import VALIDATING
from paxos.machine.context import Context, context_of, read_without_node, record_event
from paxos.machine.inspection import annotated_names, brief, known_versions, of_library, signature_of
from paxos.machine.topics import Unfit, checked_data, checked_topic

#: State machine ids from this number on are reserved for the library.
FIRST_RESERVED_ID: Final = 0xFFFF_FF00


class SnapshotWriter(Protocol):
    """The object that :meth:`StateMachine.snapshot` writes the state to."""

    def write(self, data: bytes, /) -> object:
        """Appends all of ``data`` to the snapshot. Empty data tells the node that a slow snapshot is still making progress."""


#: The guarantee of a read; see :meth:`paxos.Group.read`.
Consistency = Literal["linearizable", "lease", "stale"]
CONSISTENCIES: Final = get_args(Consistency)


def check_consistency(consistency: str, max_staleness: float | None) -> None:
    """Raises ConfigError unless these are valid arguments of a read."""
    if consistency not in CONSISTENCIES:
        raise ConfigError(f"consistency={consistency!r}: use one of {', '.join(map(repr, CONSISTENCIES))}")
    if max_staleness is not None and not (consistency == "stale" and max_staleness >= 0):
        raise ConfigError(f"max_staleness={max_staleness!r} is a time in seconds, for consistency='stale' only")


def read_exactly(reader: SnapshotReader, size: int, what: str) -> bytes:
    """Returns the next ``size`` bytes. Raises ValueError if there are fewer. ``what`` names the data in the error."""
    data = reader.read(size)
    while data and len(data) < size and (more := reader.read(size - len(data))):
        data += more
    if len(data) < size:
        raise ValueError(f"{what} in the checkpoint end early")
    return data


class SnapshotReader(Protocol):
    """The object that :meth:`StateMachine.restore` reads the state from."""

    def read(self, size: int, /) -> bytes:
        """Returns the next ``size`` bytes. Returns fewer bytes, or none, only at the end of the state."""


#: Sample arguments for each state machine method. They are used to check the signature of an override.
_CALLS: Final[dict[str, tuple[object, ...]]] = {
    "apply": (0, b""), "apply_batch": (0, ()), "validate": (b"",), "last_applied": (), "read": (None,),
    "read_batch": ((),), "snapshot": (None,), "restore": (None,), "local_status": (), "stored_bytes": (),
    "wake_at": (), "wake": (), "open_files": (None,), "close_files": (), "commit_instance": (0, b"", 0), "marks": (),
}  # fmt: skip
#: A state machine has all of these methods, or none.
_OF_MARKS: Final = "open_files", "close_files", "commit_instance", "marks"
#: For each method in _CALLS: the overrides that have already passed the signature check.
_CHECKED: Final[dict[str, WeakSet[object]]] = {method: WeakSet() for method in _CALLS}


def _name_taken(cls: type) -> ConfigError:
    return ConfigError(f"{cls.__name__}: the node sets `paxos`, so give your attribute another name")


def check_storage(cls: type[StateMachine]) -> None:
    """Raises ConfigError if the methods for a state on disk do not fit together."""
    missing = [name for name in _OF_MARKS if getattr(cls, name) is getattr(StateMachine, name)]
    if len(missing) == len(_OF_MARKS):
        if cls.last_applied is not StateMachine.last_applied and cls.apply_batch is StateMachine.apply_batch:
            raise ConfigError(
                f"{cls.__name__} has last_applied() but no apply_batch(). An instance has many values, so after a crash between "
                "two calls of apply(), the node would skip the rest. Define apply_batch(), and commit all its values in one "
                "transaction with the number of the instance; see `paxos help bytes`"
            )
        return
    if missing:
        there = next(name for name in _OF_MARKS if name not in missing)
        raise ConfigError(
            f"{cls.__name__} has {there}() but no {missing[0]}(): a state on disk needs all of {', '.join(_OF_MARKS)}"
        )
    if cls.last_applied is not StateMachine.last_applied:
        raise ConfigError(f"{cls.__name__} has marks(), which takes the place of last_applied(). Remove last_applied()")


class StateMachine:
    """The base class of replicated state machines. Define :meth:`apply`, and :meth:`read` if you want to read the
    state.

    **Threads.** All methods except :meth:`validate` are called on one thread, one after the other. With
    :class:`paxos.Node` this is the thread of the event loop, so ``apply`` should be quick. With :class:`paxos.SyncNode`
    it is a thread of the node. A slow method therefore delays all groups of the node, unless you set :attr:`own_thread`. If
    your other threads use the state directly, protect it with a lock.

    **Determinism.** The result of ``apply`` and the new state must depend on the old state and the value only. Do not
    use clocks, random numbers, ``hash()`` of strings, or the order of a set. The nodes compare their results. If you define a
    method ``digest()`` that returns a checksum of the state, they compare this, too; see ``paxos help repair``.

    **Time.** ``self.paxos.instance`` is the number of the present instance, and ``self.paxos.now`` is its timestamp.
    ``self.paxos.steady`` measures durations; see :class:`paxos.Context`. All three are the same on all nodes and in each replay.
    See also :meth:`wake_at`.

    **Versions.** If new code changes the effect of a value, it must keep the old behavior too. Write ``versions = (1, 2)`` in the
    class body, and branch on ``self.paxos.version``. This is the version in force at the current instance. In ``restore`` it is
    the version of the snapshot. :meth:`paxos.Admin.upgrade` increases the version on all nodes at the same instance. A
    :class:`paxos.Replicated` needs no version numbers.

    **State on disk.** A state that is too large for memory lives in files. See :meth:`open_files`.

    **Errors.** If your application rejects a value, return the error as the result. If ``apply`` raises an exception,
    this node stops applying values until it is restarted. The value may have been applied in part. The same exception
    would occur on every node, so a single value would stop the whole cluster. :meth:`validate` can refuse such values
    earlier. In a :class:`Replicated`, an exception only fails its call; see :exc:`CommandFailed`.
    """

    # Without ClassVar, pydantic would turn these settings into fields if a subclass is a pydantic model.
    own_thread: ClassVar[bool] = False
    """Set this to True in your class if ``apply`` or ``snapshot`` may take long, for example because it waits for a database.

    The node then calls :meth:`apply_batch`, ``digest``, :meth:`snapshot` and :meth:`restore` on other
    threads. So a slow method delays only its own group. All other methods still run on the thread of the node. Two methods of
    one group never run at the same time. Leave this off for a fast ``apply``, because each thread switch takes time. On
    the other threads, do not call a :class:`paxos.Node`.

    This attribute works in every group, including the first one, but ``open`` waits for the ``restore`` of the first group.
    It also works in :mod:`paxos.testing`.
    """

    if TYPE_CHECKING:
        versions: Any  # classes without versions may use the name for something else

    @property
    def paxos(self) -> Context:
        """The instance, the times, the version of the rules and the epoch of this group. Do not read them in ``__init__``."""
        return context_of(self)

    @paxos.setter
    def paxos(self, value: Never) -> None:
        raise _name_taken(type(self))

    #: The class whose commands and queries this state machine accepts, or None if it accepts raw bytes.
    commands_of: ClassVar[type | None] = None
    _paxos_on_all_nodes: ClassVar[bool] = False  # see `belongs_on_all_nodes`

    # Private methods have a prefix, so that no helper of a subclass replaces them by accident.
    # tests/ci/static_analysis/interfaces.py lists those that typed classes, recipes, sql and kv may use.

    def _paxos_check(self) -> None:
        """Raises ConfigError if this object has a mistake that can be found before any value is applied.

        The node calls this method when it is opened.
        """
        cls: Any = type(self)
        name = cls.__name__
        wakes = cls.wake_at is not StateMachine.wake_at
        for method, arguments in _CALLS.items():
            own = getattr(cls, method)
            if own is getattr(StateMachine, method) or (method == "wake" and not wakes):
                continue
            # Reading a signature is slow, and a node checks the state machines of thousands of groups when it starts.
            plain = inspect.isfunction(own) and getattr(getattr(self, method), "__func__", None) is own
            if plain and own in _CHECKED[method]:
                continue
            if inspect.iscoroutinefunction(own) or inspect.isasyncgenfunction(own):
                raise ConfigError(
                    f"{name}.{method} must not be `async def`, because the node does not await its result"
                )
            try:
                signature_of(getattr(self, method)).bind(*arguments)
            except TypeError as error:
                expected = ", ".join(list(signature_of(getattr(StateMachine, method)).parameters)[1:])
                raise ConfigError(f"{name}.{method} must take ({expected}): {error}") from None
            except ValueError:
                continue  # a compiled method may have no signature
            if plain:
                _CHECKED[method].add(own)
        if wakes and cls.wake is StateMachine.wake:
            raise ConfigError(
                f"{name} has wake_at() but no wake(): define both, because one says when to call the other"
            )
        check_storage(cls)
        annotated = any("paxos" in annotated_names(each) for each in cls.__mro__)
        if annotated or cls.paxos is not StateMachine.paxos:
            raise _name_taken(cls)
        if cls.apply is StateMachine.apply and cls.apply_batch is StateMachine.apply_batch:
            import difflib  # imported lazily: only this error path needs it

            near = difflib.get_close_matches("apply", [each for each in vars(cls) if callable(vars(cls)[each])], 1)
            hint = f". Is {near[0]}() misspelt?" if near else ""
            raise ConfigError(f"{name} must define apply() or apply_batch(){hint}")

    def apply(self, instance: int, value: bytes) -> object:
        """Applies one value of an instance, and returns its result. If the value was proposed at this node, the caller
        of ``execute`` gets the result."""
        raise NotImplementedError(f"{type(self).__name__} must define apply() or apply_batch()")

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        """Applies all values of an instance in order, and returns one result for each.

        The node calls this method once for every instance, in order. ``values`` is empty if the instance has no value
        for this state machine. The default implementation calls :meth:`apply` for each value.

        Override this method for speed. With :meth:`open_files`, commit nothing here. With :meth:`last_applied`, commit the
        effects of all values together with the number of the instance. Never commit a part of an instance.
        """
        apply = self.apply
        return [apply(instance, value) for value in values]

    def emit(self, topic: str, data: bytes, /) -> None:
        """Tells the subscribers of a topic about a change; see :meth:`Group.events`. Call it in ``apply`` or in ``wake``.

        The subscribers get ``data`` after the instance has been applied. Without a node, it goes to ``self.paxos.emitted``.

        :param topic: text of up to 8 KiB, such as ``f"seats/{seat}"``. Subscribers select topics by prefix.
        :param data: up to 256 KiB.
        :raises TypeError: nothing was emitted, because the event is bad, or another method has made the call, or the class has
            :meth:`last_applied`. Like any exception that leaves ``apply``, this one stops the state machine.
        """
        try:
            if has_last_applied(self):
                raise Unfit(
                    "would be lost at a restart, because the class has last_applied(). Use open_files() instead"
                )
            if threading.get_ident() in VALIDATING:  # another thread may be in `apply` now
                raise Unfit("comes from validate(), which only one node runs. Emit it in apply()")
            record_event(self.paxos, checked_topic(topic), checked_data(data))
        except Unfit as why:
            raise TypeError(f"the event {brief(data)} of {type(self).__name__} {why}") from None

    def validate(self, value: bytes) -> object:
        """Checks a value before it is proposed. Returns None to keep the value, or ``bytes`` to propose in its place.

        If this method raises an exception or returns something else, nothing is proposed, and the caller gets
        :exc:`InvalidValue`. ``max_value`` limits the value and its replacement. A :class:`paxos.Replicated` may return a command
        or its bytes, but only the same command with other arguments. :meth:`paxos.Command.decode` reads the bytes.

        This method is optional. It runs only on the node where the value is proposed, on the thread of the caller. So
        it must not use the state, but it may use clocks and random numbers. The key of ``execute`` is tied to the caller's
        original value. So a retry gets the first result, even if this method returns different bytes for the retry.

        This method helps the caller, but it does not protect ``apply``. Another node may run an older release of your
        code, with another ``validate``. So ``apply`` must still return errors for values that are not valid.
        """
        return None

    def wake_at(self) -> float | datetime | None:
        """Returns the value of ``self.paxos.steady`` at which :meth:`wake` should be called next, or None. This is optional.

        The node calls this method before and after each instance, so it must be quick. The answer must depend only on the state.
        In a :class:`Replicated`, only the leader calls it, before and after the calls of each write set. There it may also
        return a date: an aware ``datetime``, or a value of ``self.paxos.now``.
        """
        return None

    def wake(self) -> None:
        """Changes the state because the time of :meth:`wake_at` has come. It should make ``wake_at`` return a later time.

        All nodes call this method at the same instance, before ``apply_batch``. If nobody proposes a value, the leader
        proposes an empty instance. The rules for ``apply`` hold for this method, too. Its changes belong to the
        transaction of the instance, which :meth:`commit_instance` ends.

        In a :class:`Replicated`, only the leader runs this method, like a command. After an exception here or in ``wake_at``, it
        retries with exponential backoff, from 1 s to 5 minutes.
        """

    def local_status(self) -> tuple[Mapping[str, float], str | None]:
        """Returns statistics and a warning about this copy of the state. Both may differ between nodes. This is optional.

        The statistics appear by name in the metric ``paxos_state_statistic``. They are summed over the state machines of a group.
        The warning describes a problem and its remedy. It raises the alarm ``state-warning`` once; None resets the alarm.

        The node calls this method between two instances, about once a second while the group applies values, and otherwise every
        10 s. So it must be quick.
        """
        return {}, None

    def stored_bytes(self) -> int:
        """Returns the size of a state on disk, for :attr:`NodeStatus.growable_bytes`. This is optional.

        If the size falls below half, the node replaces its large checkpoints, to free disk space.

        Any thread may call this method at any time, so return a cached number instead of computing it.
        """
        return 0

    @staticmethod
    def _paxos_extension() -> Any:
        """Returns the :class:`paxos.node.cluster.extension.Extension` of a typed state machine, or None."""
        return None

    _paxos_urgent: ClassVar[tuple[bytes, ...]] = ()  # see `urgent_calls`

    @classmethod
    def _paxos_calls(cls) -> Any:
        """Returns the :class:`paxos.machine.calls.TypedCalls` of a typed class."""
        raise TypeError(f"{cls.__name__} takes bytes, so it has no commands. Derive it from paxos.Replicated")

    def _paxos_start(
        self, later: Callable[[float, Callable[[], None]], object], propose: Callable[[bytes], Callable[[], bool]]
    ) -> None:
        """Receives the node's timer, and a function for proposing values from this node. Use both on the applying thread."""

    def _paxos_limits(self) -> Sequence[tuple[str, int, int]]:
        """Returns the limits that only this state machine knows; see :mod:`paxos.node.status.limit_watcher`."""
        return ()

    def _paxos_stop(self, proposing: bool, late: bool) -> bool:
        """Returns whether a closing node should keep taking proposals and ask again. ``proposing``: proposals are in flight."""
        return False

    def _paxos_scrub(self, piece: int) -> Callable[[], int] | None:
        """Returns a function that verifies a piece of the files on any thread, and returns its size. None: no more pieces."""
        return None

    async def _paxos_clear(self, tasks: Any, propose: Any) -> None:
        """Runs at the leader before a purge. It proposes the values that overwrite the remains of deleted data."""

    def _paxos_forget(self) -> None:
        """Drops the remains of deleted data. All nodes call this at the same instance of a purge."""

    def _paxos_wipe(self, purge: int) -> bool:
        """Overwrites the unused parts of this node's files in the background. Returns whether that is done for this purge."""
        return True

    def _paxos_share(self, folder: Path) -> list[Path]:
        """Returns the open files that the Unix group in the ``share`` option may read. They get links in ``folder``."""
        return []

    def _paxos_refuse(self, values: Sequence[bytes]) -> None:
        """Raises InvalidValue if the class takes only commands, and a value cannot be a command of any release."""

    def last_applied(self) -> int:
        """Returns the last instance that this state machine has applied, or -1 if it has applied none.

        The node calls this method when it opens, and after a restore. It then replays only later instances. Do not
        override this method if the state is only in memory. If the state machine stores its own state, return the last
        instance that it has committed. If a crash has destroyed the latest commits, the node applies those instances
        again. The class must define :meth:`apply_batch`, because only that method sees where an instance ends.

        Prefer :meth:`open_files`. With ``last_applied``, the node cannot check that the state belongs to its log, and cannot
        repair the state. A restart also loses the stored results of calls with a key, and the class cannot :meth:`emit`.
        """
        return -1

    # A state machine that keeps its state on disk defines the next four methods.

    def open_files(self, directory: Path) -> None:
        """Opens the stored state. Define :meth:`close_files`, :meth:`commit_instance` and :meth:`marks` as well.

        ``directory`` is a folder in the data directory that belongs to this state machine alone. It exists, and it is empty at
        first. The node deletes it with the group. The node calls this method before it asks for anything else. Open no file in
        ``__init__``, because the node creates some objects only to inspect them.

        After ``close_files``, the node may call this method again, and the folder may then be empty. So set all attributes here
        that depend on the state. A restore begins in an empty folder. The calls come from several threads, one after the other.

        Raise :exc:`CorruptState` here, or in any other method, if the stored state is corrupt. The node then rebuilds the state.
        """

    def close_files(self) -> None:
        """Closes all files, and discards the changes since the last :meth:`commit_instance`.

        The node calls this method when it closes, when the group is dropped or leaves this node, and around a restore. It also
        calls it after :meth:`open_files` has raised an exception. A node that closes calls it for several groups at the same
        time, on other threads.
        """

    def commit_instance(self, instance: int, mark: bytes, oldest: int) -> None:
        """Ends the transaction of an instance. The node calls it after ``wake`` and ``apply_batch``, and after a restore.

        Store ``mark`` under the number ``instance``, replacing any mark with that number. Commit it in one transaction with all
        that the instance has changed. Callers get results and events only afterwards.

        If ``oldest`` has changed since the last call, also delete the marks below it. It seldom changes, and in a store like
        RocksDB, a needless deletion in each commit slows all later writes.

        The commit need not wait for the disk. But a power failure must lose only whole transactions, and only the newest ones.
        The node then applies those instances again. Most marks are about 100 bytes long, but some reach many MB. A snapshot may
        leave the marks out.
        """

    def marks(self) -> Iterable[tuple[int, bytes]]:
        """Returns the stored (instance, mark) pairs, ordered by instance. An empty result means that the state is empty.

        The marks tell the node how recent the state is, and whether it belongs to this log. They also hold the results and events
        of their instances. So keys and subscriptions work across a restart, although the node does not replay this state.
        """
        return ()

    def read(self, query: Any) -> object:
        """Answers a query of :meth:`paxos.Group.read` from the present state. This method must not change the state.

        The node that got the query calls this method between two instances. Other nodes do not call it. Do not return an object
        that a later ``apply`` changes. Return a copy instead. Exceptions from this method propagate to the caller of
        ``paxos.Group.read``.
        """
        raise NotImplementedError(f"{type(self).__name__} has no read(): define it to read the state")

    def read_batch(self, queries: Sequence[Any]) -> Sequence[object]:
        """Answers queries in order, and returns one answer for each.

        Override it for speed, but only if the queries are quick: the node cannot do other work within your method.
        """
        # Only iterate here. The node passes an iterator that ends with the time slice.
        read = self.read
        return [read(query) for query in queries]

    # The methods below are optional. They put the state into a checkpoint.
    # Without these methods, the node keeps its whole log, and replays the log at each start.

    def snapshot(self, writer: SnapshotWriter) -> Callable[[], object] | None:
        """Writes the whole state. Define :meth:`restore` as well.

        - Equal states must give equal bytes on every node, so sort the content of dicts and sets.
        - Begin with a version number, so that later releases can read the snapshot. Do not use ``pickle``.
        - Write piece by piece, not everything in one ``bytes``.

        For a large state, the node calls this method in a child process, on a second copy of the state machine. This is
        possible only if another process can import the factory of the state machine. Otherwise the node calls this
        method on this object, and applies nothing until the method returns.

        To avoid that pause, only pin the state here, for example with a read transaction, and return a function without arguments
        that writes it. The node calls this function exactly once, on another thread, while it applies later instances. The
        function must release its pin in a ``finally``, because ``writer.write`` raises if the node abandons the checkpoint. The
        node neither restores this state machine nor closes its files while the function runs.
        """
        raise NotImplementedError(f"{type(self).__name__} has no snapshot()")

    def restore(self, reader: SnapshotReader) -> None:
        """Replaces the whole state with the state in a snapshot.

        Another node or an older release may have written the snapshot. If the state machine has
        :meth:`last_applied`, that method must then return the last instance of the checkpoint, which is ``self.paxos.instance``.
        If the data cannot be read, raise an exception. The node then stops using this object.

        Read the snapshot to its end. Unread bytes fail the restore, because a part of the state may be missing. After a failure
        or a crash in this method, the next start restores the state again.

        If the state machine stores its own state, or has large tables, the node restores it on another thread, even without
        :attr:`own_thread`. No other method runs meanwhile. ``reader.read`` raises if the node closes.
        """
        raise NotImplementedError(f"{type(self).__name__} has no restore()")


def has_snapshot(machine: StateMachine) -> bool:
    """Whether the state machine has ``snapshot`` and ``restore``. Raises ConfigError if it has only one of them."""
    cls = type(machine)
    writes = cls.snapshot is not StateMachine.snapshot
    if writes != (cls.restore is not StateMachine.restore):
        there, missing = ("snapshot", "restore") if writes else ("restore", "snapshot")
        raise ConfigError(
            f"{cls.__name__} has {there}() but no {missing}(): define both, because one reads what the other writes"
        )
    return writes


class _LentReader(io.BufferedReader):
    def close(self) -> None:
        """Does nothing. Wrappers such as ``io.TextIOWrapper`` close their source, but the node must still look at its end."""


def restore_whole(machine: StateMachine, snapshot: Any) -> None:
    """Restores a state machine from a binary stream. Raises ConfigError if it leaves bytes unread (rule 56)."""
    machine.restore(reader := _LentReader(snapshot))
    if reader.read(1):
        raise ConfigError(
            f"{type(unwrapped(machine)).__name__}.restore() has returned before the end of its snapshot, so a part of the state "
            "may be missing. Correct the method, and start again. To discard the rest on purpose, such as the padding of a tar "
            "file, end the method with `while reader.read(1 << 20): pass`"
        )


def unwrapped(machine: StateMachine) -> StateMachine:
    """Returns the state machine of the user. The simulator wraps state machines."""
    return getattr(machine, "__wrapped__", machine)


def limits_of(machine: StateMachine) -> Sequence[tuple[str, int, int]]:
    """Returns the name, the current use and the maximum for each limit of a state machine."""
    return unwrapped(machine)._paxos_limits()


def belongs_on_all_nodes(cls: type[StateMachine]) -> bool:
    """Whether programs expect this state at their own node, so that the setting ``replicas`` does not apply."""
    return cls._paxos_on_all_nodes


def extension_of(machines: Mapping[int, StateMachine]) -> Any:
    """Returns the object through which the kernel reaches typed classes, or None if the state machines take bytes."""
    return next(filter(None, (unwrapped(machine)._paxos_extension() for machine in machines.values())), None)


def calls_hook(cls: type[StateMachine]) -> Callable[[], Any]:
    """Returns the function that describes the calls of a typed class."""
    return cls._paxos_calls


def urgent_calls(machines: Iterable[StateMachine]) -> tuple[bytes, ...]:
    """Returns the beginnings of the commands that renew or end a lease. Load neither refuses nor delays them (rule 91)."""
    return commands_in("_paxos_urgent", [machine.commands_of for machine in machines])


def commands_in(hook: str, owners: Iterable[type | None]) -> tuple[bytes, ...]:
    """Returns the beginnings of the commands that these classes, or their bases, list in the attribute ``hook``."""
    return tuple([call for owner in owners if owner for base in owner.__mro__ for call in vars(base).get(hook, ())])


def start_hook(machine: StateMachine) -> Callable[..., None]:
    """Returns the function that a node calls when the group has started."""
    return machine._paxos_start


def stop_hook(machine: StateMachine) -> Callable[[bool, bool], bool]:
    """Returns the function that a closing node calls before it refuses proposals."""
    return machine._paxos_stop


def scrub_hook(machine: StateMachine) -> Callable[[int], Callable[[], int] | None]:
    """Returns the function that the scrub calls between two instances."""
    return unwrapped(machine)._paxos_scrub


def clear_hook(machine: StateMachine) -> Callable[[Any, Any], Awaitable[None]]:
    """Returns the function that a leader awaits before a purge."""
    return machine._paxos_clear


def wipe_hook(machine: StateMachine) -> Callable[[int], bool]:
    return machine._paxos_wipe


def forget_hook(machine: StateMachine) -> Callable[[], None]:
    return machine._paxos_forget


def share_hook(machine: StateMachine) -> Callable[[Path], list[Path]]:
    """Returns the function that a node calls after ``open_files``, if the node's ``share`` option lists the group."""
    return machine._paxos_share


def command_check(machine: StateMachine) -> Callable[[Sequence[bytes]], None]:
    """Returns the function that refuses any value other than a command."""
    return machine._paxos_refuse


def has_marks(machine: StateMachine) -> bool:
    """Whether the state machine keeps its state in a folder of the node."""
    return type(machine).open_files is not StateMachine.open_files


def has_last_applied(machine: StateMachine) -> bool:
    """Whether the state machine keeps its state in a place that the node does not know."""
    return type(machine).last_applied is not StateMachine.last_applied


def stores_state(machine: StateMachine) -> bool:
    """Whether the state outlives the object. The node must then not create a second object that applies values."""
    return has_marks(machine) or has_last_applied(machine)


def validates(machine: StateMachine) -> bool:
    """Whether the state machine has its own ``validate``."""
    return type(machine).validate is not StateMachine.validate


StateMachineFactory = Callable[[], StateMachine] | Mapping[int, Callable[[], StateMachine]]
"""A class or function that makes a state machine. For several state machines: a mapping from their ids to such
factories. Ids are numbers from 0 to 4,294,967,039. Either all of them are typed, or all take bytes."""


def make_machines(factory: StateMachineFactory) -> dict[int, StateMachine]:
    """Returns the state machines by id. Raises ConfigError if the factory or an object that it returns is not valid."""
    if not callable(factory) and not isinstance(factory, Mapping):
        raise ConfigError(f"state_machine= is a {type(factory).__name__}; give the class itself, or a function")
    makers = {0: factory} if callable(factory) else dict(factory)
    if not makers:
        raise ConfigError("state_machine= is an empty mapping; give a class, a factory, or {id: factory}")
    if reserved := [id_ for id_ in makers if id_ >= FIRST_RESERVED_ID]:
        raise ConfigError(
            f"state_machine= has the id {reserved[0]}; ids from {FIRST_RESERVED_ID} on belong to the library: use a smaller one"
        )
    try:
        machines = {id_: make() for id_, make in makers.items()}
    except TypeError as error:  # a typed class reports its mistakes when it makes an object
        raise ConfigError(str(error)) from error
    for id_, machine in machines.items():
        if not isinstance(machine, StateMachine):
            raise ConfigError(
                f"state_machine= made a {type(machine).__name__} for id {id_}; it must be a paxos.StateMachine"
            )
        if read_without_node(machine):
            # The object got a placeholder context: its values are wrong, and the node will never update it.
            raise ConfigError(
                f"{type(machine).__name__}.__init__ reads self.paxos, or other code does so before the node has the object. "
                "The node sets it only afterwards, so read it in the methods that the node calls"
            )
        machine._paxos_check()
    typed = [type(machine) for machine in machines.values() if machine.commands_of]
    of_bytes = [type(machine) for machine in machines.values() if not machine.commands_of]
    if typed and of_bytes:
        raise ConfigError(
            f"{typed[0].__name__} is a typed class, and {of_bytes[0].__name__} takes bytes, so they cannot share a group. Give "
            f"one a group of its own: add kinds={{'other': {of_bytes[0].__name__}}}, and call create_group(name, kind='other')"
        )
    own = [cls for cls in of_bytes if not of_library(cls)]
    if len(set(map(known_versions, own))) > 1:
        # If one state machine declared a version after the group had reached it, the new rules would apply even to old values.
        names = " and ".join(cls.__name__ for cls in own)
        raise ConfigError(f"the state machines of a group share one version, so give {names} the same `versions`")
    return machines


class NoMachine(StateMachine):
    """A placeholder state machine. It is used in the first group if the program uses only other groups, and in a group whose kind
    (its state machine factory) has raised an exception."""

    WHY: Final = (
        "the node was opened without state_machine=. Make the call in a group, as in node.group(name).execute(...)"
    )
    _has_ignored_data = False

    def validate(self, value: bytes) -> None:
        """Refuses every value."""
        raise ConfigError(self.WHY)

    def apply(self, instance: int, value: bytes) -> None:
        """Ignores the value. Values can still arrive if another node was opened with a state machine by mistake."""
        self._has_ignored_data = True

    def read(self, query: Any) -> None:
        """Refuses every query."""
        raise ConfigError(self.WHY)

    def snapshot(self, writer: SnapshotWriter) -> None:
        """Writes nothing. Fails if the group has data, because an empty checkpoint would replace this data."""
        if self._has_ignored_data:
            raise ConfigError("the group has data of a state machine: open the node with its state_machine=")

    def restore(self, reader: SnapshotReader) -> None:
        """Ignores the state."""
        self._has_ignored_data = False
        while reader.read(1 << 20):
            self._has_ignored_data = True
