"""Writes one checkpoint (Raft: snapshot) of a group, and blocks the applying of values as briefly as it can.

``CheckpointManager`` decides when, and calls ``Maker.make``. There are three ways::

                    on the thread that applies values       on another thread, or in the child
    typed group     pin the rows                            write, commit, verify
    mirror          take the checksums of the state         child: restore, replay the log, write, commit; then verify
    in process      snapshot() writes the state             commit, verify
                    or: snapshot() pins the state           its function writes the state; commit, verify

A *typed group* keeps its state in the library's tables; other groups have state machines that apply bytes. The *mirror* is a
child process with a second copy of such state machines (:mod:`paxos.group.checkpoints.mirror`). To *pin* a state is to keep its
present version readable while later values are applied.

Each way ends by reading the new checkpoint back from the disk. Only then is it reported as made, because the caller will trim
the log (rule 26).
"""

import gc
import logging
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, Final, Protocol

import msgspec

from paxos.alarm import ends_process
from paxos.errors import CheckpointFailed
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checkpoints.mirror import Mirror, MirrorDiffers, MirrorJob, OtherCode, why_no_mirror
from paxos.group.checkpoints.progress import CopyMonitor
from paxos.group.checkpoints.same_code import CodeFiles
from paxos.group.checkpoints.snapshot import Cut, HeldSnapshot, Writing, hold
from paxos.group.checkpoints.unapplied import oldest_contiguous, unapplied_in
from paxos.group.system.machines import Machines
from paxos.group.system.records import Check
from paxos.group.tasks.background import Background, Workers
from paxos.logger import logger
from paxos.machine.statemachine import StateMachine, StateMachineFactory, stores_state
from paxos.native.engine._node_engine import GroupEngine

#: Function that the maker calls at the end. After success, the function gets the manifest and None, and the checkpoint
#: is durable and verified. After a failure, the function gets None and the error.
Made = Callable[[Manifest | None, BaseException | None], object]

#: The node checkpoints a small state in its own process, which is faster than starting a mirror. A state is small if its last
#: checkpoint had at most this many bytes, and it also fits into ``SMALL_IN_MEMORY_BYTES``.
SMALL_STATE_BYTES: Final = 1 << 20
#: The memory limit of a small state, in bytes. It is checked separately, because a single value can make a state large.
SMALL_IN_MEMORY_BYTES = 2 << 20
#: Objects of these types are not part of the state. Following their references would reach the whole program.
_NO_STATE: Final = (type, ModuleType, FunctionType, BuiltinFunctionType, MethodType, logging.Logger)
CLOSED: Final = "the node was closed"


class AppliedMachines(Protocol):
    """The state machines of a group, and their progress. :class:`paxos.group.applying.applier.Applier` explains the fields."""

    applied: int
    applying: bool
    busy: int  # the ns that were spent on applying values
    machines: Machines

    @property
    def suspended(self) -> bool: ...
    @property
    def by_id(self) -> Mapping[int, StateMachine]: ...
    @property
    def chain(self) -> int | None: ...
    @property
    def stopped(self) -> bool: ...
    @property
    def hangs(self) -> bool: ...
    @property
    def differs(self) -> bool: ...
    def unverified(self) -> bool: ...
    def own_check(self) -> Check | None: ...
    def last(self) -> Mapping[int, int]: ...
    def run[T](self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None: ...
    def repair_if_corrupt(self, error: BaseException) -> bool: ...


def _exceeds(objects: Iterable[object], limit: int) -> bool:
    """Returns whether the objects, with all that they reference, exceed ``limit`` bytes. The walk stops at the limit."""
    seen: set[int] = set()
    waiting: list[Any] = list(objects)
    while waiting:
        each = waiting.pop()
        if id(each) not in seen and not issubclass(type(each), _NO_STATE):
            seen.add(id(each))
            if (limit := limit - sys.getsizeof(each, 0)) < 0:
                return True
            waiting += gc.get_referents(each)
            # `gc.get_referents` omits string keys, and the fields of a struct with gc=False.
            if issubclass(type(each), dict):
                waiting += dict.keys(each)
            elif issubclass(type(each), msgspec.Struct):
                waiting += [getattr(each, name, None) for name in each.__struct_fields__]
    return False


class Maker:
    """Makes the checkpoints of one group.

    A function that ``snapshot()`` returns runs on ``workers``, because it may hang. All other slow work runs in ``background``.

    ``factory`` creates the state machines of the mirror. None: no mirror. A mirror is also impossible if the state
    machines keep their state in files, or if another process cannot create them. ``rate`` limits the bytes per second
    that are written while the node applies values.

    If the files of ``code`` have changed, the checkpoint fails with OtherCode. After OtherCode or MirrorDiffers, all later
    checkpoints are made without a mirror.
    """

    def __init__(
        self,
        engine: GroupEngine,
        store: CheckpointStore,
        background: Background,
        workers: Workers,
        applied: AppliedMachines,
        directory: Path,
        factory: StateMachineFactory | None = None,
        rate: float | None = None,
        code: CodeFiles | None = None,
    ) -> None:
        self._engine = engine
        self._store = store
        self._background = background
        self._workers = workers
        self._applied = applied
        self._directory = directory
        self._rate = rate
        self._code = code
        self._large = False  # whether the state was found to be large since the last checkpoint began
        self._mirror: Mirror | None = None
        self._copy = CopyMonitor()  # tracks the work that this process does on the newest checkpoint
        self._writing: Writing | None = None  # the checkpoint that is being made without a mirror
        self._released: list[Callable[[], object]] = []  # the callbacks registered with `when_released`
        self._closing = threading.Lock()  # ensures that no work is submitted to the workers after `close`
        if applied.machines.replication.pins_snapshots or any(
            stores_state(machine) for machine in applied.by_id.values()
        ):
            factory = None
        elif factory is not None and (why := why_no_mirror(factory)) is not None:
            factory = None
            logger.log(
                logging.DEBUG if engine.id else logging.WARNING,  # there may be thousands of groups
                "checkpoints are made in this process, which applies nothing meanwhile. No mirror is possible: %s", why,
            )  # fmt: skip
        self._factory = factory

    def needs_mirror(self, newest: Manifest | None) -> bool:
        """Returns whether a mirror should make the next checkpoint. ``newest`` is the newest checkpoint of this node.

        No method of the state machines may run meanwhile.
        """
        if self._factory is None:
            return False
        # A mirror restores the newest checkpoint, and then needs all later instances.
        first = newest.instance if newest is not None else 0
        first_instance = self._engine.first_instance()
        if first < first_instance:
            there, _ = unapplied_in(self._store.files, self._engine.node.incarnation)
            if first < oldest_contiguous(there, first_instance):
                return False
        if newest is not None and newest.raw_size > SMALL_STATE_BYTES:
            return True
        self._large = self._large or _exceeds(self._applied.by_id.values(), SMALL_IN_MEMORY_BYTES)
        return self._large

    def make(self, cut: Cut, done: Made, newest: Manifest | None, *, in_process: bool) -> None:
        """Begins a checkpoint of the present state. Calls ``done`` after the checkpoint was made or has failed.

        ``newest`` is the newest checkpoint of this node. If ``in_process`` is True, no mirror is used.
        """
        self._large = False
        self._copy = CopyMonitor()
        self._mirror = None
        if self._applied.machines.replication.pins_snapshots:
            self._background.run(partial(self._write_held, cut, hold(self._applied.by_id)), done)
            return
        if in_process or self._factory is None:
            self._make_in_process(cut, done)
            return
        factory = self._factory

        def checked(check: Check | None, error: BaseException | None) -> None:
            if error is None:
                self._make_in_mirror(cut, done, factory, check)
            else:
                done(None, error)

        self._applied.run(self._applied.own_check, checked)

    def _write_held(self, cut: Cut, held: dict[int, HeldSnapshot]) -> Manifest:
        self._copy.limit(self._rate)
        with Writing(self._store, cut, self._copy) as writing:
            writing.put(held)
            manifest = writing.commit()
        return self._store.verify_or_remove(manifest, self._copy.step)

    def _mirror_job(self, cut: Cut, factory: StateMachineFactory, check: Check | None) -> MirrorJob:
        status = self._engine.status()
        return MirrorJob(
            str(self._directory.parent if self._engine.id else self._directory), status.node_id,
            status.incarnation, cut, factory, self._rate, self._engine.id, self._code,
            self._applied.machines.first_epoch, check,
        )  # fmt: skip

    def _make_in_mirror(self, cut: Cut, done: Made, factory: StateMachineFactory, check: Check | None) -> None:
        mirror = self._mirror = Mirror(self._mirror_job(cut, factory, check))

        def work() -> Manifest:
            try:
                manifest = mirror.run()
            except CheckpointFailed as error:
                # If the source files have changed, the child may fail before it gets to check them. So check them here, too.
                file = str(error) if isinstance(error, OtherCode) else self._replaced_source_file()
                if not file:
                    if isinstance(error, MirrorDiffers):
                        self._factory = None
                    raise
                self._factory = None
                logger.warning(
                    "%s has changed since this process began, so a child process might run other rules. Until its restart, "
                    "this node makes checkpoints itself, and applies nothing meanwhile", file,
                )  # fmt: skip
                raise OtherCode(file) from error
            finally:
                self._store.files.relist()  # another process has written the files
            return self._store.verify_or_remove(manifest, self._copy.step)

        self._background.run(work, done)

    def _replaced_source_file(self) -> str | None:
        return None if self._code is None else self._code.replaced()

    def _make_in_process(self, cut: Cut, done: Made) -> None:
        """Makes the checkpoint without a mirror. The steps below run in this order:

        1. ``take`` calls ``snapshot()`` on the thread of the state machines. ``taken`` gets its result.
        2. ``finish`` commits and verifies the checkpoint. It runs in the background, or on a worker if the state is pinned.
        3. After a worker, ``finished`` reports the result, and runs the callbacks of ``when_released``.
        """
        copy = self._copy
        writing = self._writing = Writing(self._store, cut, copy)

        def finish(failure: BaseException | None = None) -> Manifest:
            copy.limit(self._rate)  # `take` ran at full speed, because it blocked new values
            with writing:
                if failure is not None:
                    raise failure
                manifest = writing.commit()
            return self._store.verify_or_remove(manifest, copy.step)

        def finished(manifest: Manifest | None, error: BaseException | None) -> None:
            if writing.pinned:  # the operating system refused to start a worker thread
                writing.abort()
            self._background.soon(partial(done, manifest, error))
            calls, self._released = self._released, []
            for call in calls:
                call()

        def pass_to_worker(failure: BaseException | None) -> bool:
            """Passes any functions that ``snapshot()`` returned to a worker thread, because they may hang forever.

            Returns whether it did. The functions must run even after a ``failure``, because only they can unpin the state.
            """
            with self._closing:
                if writing.pinned and copy.ended is None:
                    self._workers.run(partial(finish, failure), finished)
                    return True
            if failure is not None or writing.pinned:
                writing.abort()
                raise failure or CheckpointFailed(copy.ended)
            return False

        def take() -> bool:
            # The group may close before `taken` is called. So pass the snapshot functions to a worker before returning.
            try:
                writing.take(self._applied.by_id)
            except BaseException as error:
                if ends_process(error):
                    writing.abort()
                    raise
                return pass_to_worker(error)
            return pass_to_worker(None)

        def taken(on_worker: bool | None, error: BaseException | None) -> None:
            if error is not None:
                done(None, error)
                if ends_process(error):
                    raise error
            elif not on_worker:
                self._background.run(finish, done)

        self._applied.run(take, taken)

    @property
    def taken(self) -> int:
        """The bytes of the state that this process has put into the newest checkpoint. May be read on any thread."""
        return self._copy.taken

    @property
    def in_child(self) -> bool:
        """Whether a child process makes the newest checkpoint."""
        return self._mirror is not None

    @property
    def pinned(self) -> bool:
        """Whether a snapshot function is still reading the state. Nothing may close or replace the state meanwhile."""
        return self._writing is not None and self._writing.pinned

    def when_released(self, call: Callable[[], object]) -> None:
        """Runs ``call`` as soon as ``pinned`` is false, even after ``close``. Never runs it if the node ends before that."""
        if not self.pinned:
            call()
        elif call not in self._released:
            self._released.append(call)

    def progress(self) -> tuple[int, int]:
        """Returns two numbers that grow while a checkpoint is being made: the work that was done, and the CPU time of
        the child process."""
        work, cpu = self._mirror.progress() if self._mirror is not None else (0, 0)
        return self._copy.steps + work, cpu

    def break_off(self, why: str) -> None:
        """Aborts the child process or the snapshot function. The unfinished checkpoint fails with the error ``why``."""
        if self._mirror is not None:
            self._mirror.cancel(why)
        elif self.pinned:
            self._copy.break_off(why)

    def close(self) -> None:
        """Ends all work on a checkpoint soon, however large the state is."""
        with self._closing:
            self._copy.break_off(CLOSED)
        self.break_off(CLOSED)
