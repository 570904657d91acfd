"""The mirror: a child process with a second copy of the state machines, which makes checkpoints.

The child has its own GIL and can use another core, so it does not delay the node. For each checkpoint, a new child

1. restores the newest checkpoint that verifies,
2. reads all later values from the node's log (see ``chosen``) and from the files of ``unapplied``, and applies them,
3. compares its chain checksum, and the checksums of its results and its state, with those of the node (rule 19),
4. writes its state as a checkpoint, checks that the source files are still those that the node runs, commits, and ends.

The *chain checksum* covers all values up to an instance. The checks ensure that the checkpoint has the state that the node
has, although another process has computed it. ``Maker`` starts the mirror. Only state machines that apply bytes have one; typed
groups do not. The two processes exchange these messages over a pipe::

    node (``Mirror``)                                  child (``_serve``)
      |-- the module search path ----------------------->|
      |-- pid, argv, main module, nice level ----------->|
      |-- MirrorJob ------------------------------------>| imports the state machines
      |<-------------------------------------- "begun" --| left out if the import or the first check of the code fails
      |<-- "made", "other code", "other results" or "failed", with the manifest or the reason

The child takes no lock and opens no socket. If the node ends, the child ends, too.

The child is a new interpreter and not a fork. A fork would inherit the locks that other threads of the node hold at
that moment. The child is started with ``subprocess``, because ``multiprocessing`` leaves an extra process running,
always imports the main script, and refuses to work in daemonic processes. Only the connection to the child comes from
``multiprocessing``.
"""

import gc
import os
import runpy
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection, Pipe
from multiprocessing.reduction import ForkingPickler
from multiprocessing.spawn import get_executable
from types import ModuleType
from typing import Any, Final

from msgspec import Struct

from paxos.errors import CheckpointFailed, ConfigError, CorruptCheckpoint, error_text
from paxos.group.checkpoints.checkpoint_store import CheckpointStore, Manifest
from paxos.group.checkpoints.chosen import ChosenLog
from paxos.group.checkpoints.files import MANIFEST, file_name
from paxos.group.checkpoints.progress import CopyMonitor
from paxos.group.checkpoints.same_code import CodeFiles
from paxos.group.checkpoints.snapshot import Cut, Writing, restore_machines
from paxos.group.system.group_table import GroupTable, files_of_group
from paxos.group.system.machines import Machines
from paxos.group.system.records import Check
from paxos.group.system.results import OtherResults, Results
from paxos.group.system.skip_list import SkipList
from paxos.group.tasks.children import search_path
from paxos.group.tasks.garbage import freeze_if_slow
from paxos.logger import logger
from paxos.machine.statemachine import StateMachineFactory, make_machines
from paxos.native._syscalls import end_with_parent
from paxos.native.log._data_dir import DataDir
from paxos.native.log._python_files import Files
from paxos.native.log._reserve import with_reserve
from paxos.syscalls import offer_to_oom_killer, process_work

NICE_LEVEL: Final = 10
#: Time limit for the child to import the state machines, in seconds.
IMPORT_SECONDS = 120.0

GUARD: Final = (
    "if the script that runs the node causes this, put the code that starts the node below "
    '`if __name__ == "__main__":`, or move the state machine into its own module'
)

_BOOT: Final = (
    "import gc, sys; gc.disable(); "  # the imports make no garbage
    "from multiprocessing.connection import Connection; c = Connection(int(sys.argv[1])); "
    "sys.path[:] = c.recv(); from paxos.group.checkpoints.mirror import _serve; gc.freeze(); gc.enable(); _serve(c)"
)

_child = False  # True in a mirror process


class OtherCode(CheckpointFailed):
    """The child would not run the code of the node. The argument is a file that has changed."""


class MirrorDiffers(CheckpointFailed):
    """The child has computed checksums that differ from the node's. The argument says which ones."""


class MirrorJob(Struct, frozen=True):
    """Describes one checkpoint to make."""

    directory: str
    """The data directory of the node. The node has locked it."""
    node_id: int
    incarnation: str
    """The incarnation of the node, as 32 hexadecimal digits."""
    cut: Cut
    """The instance of the checkpoint, and the other data for its manifest."""
    factory: StateMachineFactory
    rate: float | None = None
    """The limit for writing, in bytes per second. None: no limit."""
    group: int = 0
    """The id of the group."""
    code: CodeFiles | None = None
    """The code of the node, which the child must run, too. None: it is not checked."""
    first_epoch: int = 0
    """The epoch of the group at instance 0."""
    check: Check | None = None
    """The checksums of the node at the instance of the checkpoint. None: no results are compared."""

    def files(self, folder: DataDir) -> Files:
        """Returns the checkpoint files of the group."""
        files = folder.files()
        return files_of_group(files, self.group)


# -- whether a mirror is possible


def why_no_mirror(factory: StateMachineFactory) -> str | None:
    """Returns why another process cannot create these state machines, or None if it can."""
    if isinstance(factory, Mapping):
        for id_, make in factory.items():
            if why := why_no_mirror(make):
                return f"{why} (state machine {id_})"
        return None
    bare: Any = factory
    while isinstance(bare, partial):
        bare = bare.func
    module_name, qualified = getattr(bare, "__module__", None), getattr(bare, "__qualname__", None)
    if not module_name or not qualified or "<" in qualified:
        return f"{bare!r} is neither a class nor a function at the top of a module (nor a functools.partial of one)"
    here: Any = sys.modules.get(module_name)
    for part in qualified.split("."):
        here = getattr(here, part, None)
    if here is not bare:
        return f"{module_name}.{qualified} is not {bare!r}"
    try:
        data = bytes(ForkingPickler.dumps(factory))
    except Exception as error:  # the objects in a partial may raise any exception
        return f"{factory!r} cannot be sent to another process: {type(error).__name__}: {error}"
    if b"__main__" in data and _main_module() is None:
        return f"{qualified} was made in __main__, which has no file that another process could import"
    return None


def refuse_in_child() -> None:
    """Raises ConfigError if this process is a mirror. Every node calls this function when it opens.

    Without this check, a mirror that imports the main script could start a node. This node would start another mirror,
    and so on without end.
    """
    if _child:
        raise ConfigError(
            "the process that makes checkpoints has imported the state machine, and this import has opened a node. An "
            f"import must not start anything: {GUARD}"
        )


def _main_module() -> tuple[str, str] | None:
    """Returns how another process can import the main module: ("name", name), ("path", path), or None if it cannot."""
    main = sys.modules.get("__main__")
    spec = getattr(main, "__spec__", None)
    if spec is not None:
        return "name", spec.name
    file = getattr(main, "__file__", None)
    return ("path", os.path.abspath(file)) if file is not None and os.path.exists(file) else None


# -- in the node's process


class Mirror:
    """Makes one checkpoint in a child process. ``run()`` blocks, so call it on its own thread. Any thread may call
    ``cancel()``. :func:`why_no_mirror` must return None for the factory of the job."""

    def __init__(self, job: MirrorJob) -> None:
        self._job = job
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._cancelled: str | None = None  # why the child was killed

    def run(self) -> Manifest:
        """Starts the child, and waits until it has made the checkpoint. Returns the manifest of the durable checkpoint.

        :raises CheckpointFailed: the checkpoint could not be made, for the reason in the message. Its files were
            removed.
        """
        try:
            return Manifest.decode(self._answer())
        finally:
            with_reserve(self._remove_leftovers)

    def _answer(self) -> Any:
        """Runs the child. Returns its encoded manifest. Raises CheckpointFailed."""
        ours, theirs = with_reserve(Pipe)
        try:
            with theirs:
                self._start(theirs)
            return self._exchange_messages(ours)
        except EOFError, BrokenPipeError, ConnectionResetError:
            raise self._failure(self._how_it_ended()) from None
        finally:
            ours.close()
            if self._process is not None:
                self._process.kill()
                self._process.wait()

    def progress(self) -> tuple[int, int]:
        """Returns how many bytes the child has read and written, and its CPU time. The numbers are 0 before the child
        has started and after it has ended."""
        process = self._process
        if process is None:
            return 0, 0
        try:
            return with_reserve(partial(process_work, process.pid))
        except OSError:
            return 0, 0  # the child has ended

    def cancel(self, why: str = "it was cancelled") -> None:
        """Kills the child process, if there is one, without waiting for its end. ``run()`` then fails soon, with the
        error ``why``."""
        with self._lock:
            self._cancelled = self._cancelled or why
            if self._process is not None:
                self._process.kill()

    def _start(self, theirs: Connection) -> None:
        command = [get_executable(), "-P"]
        if sys.flags.optimize:
            command.append("-" + "O" * sys.flags.optimize)
        with self._lock:
            if self._cancelled:
                raise self._failure(self._cancelled)
            try:
                self._process = with_reserve(lambda: subprocess.Popen(
                    [*command, "-c", _BOOT, str(theirs.fileno())], stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()],
                    stdout=subprocess.DEVNULL,  # the node has already printed the output of `apply`
                ))  # fmt: skip
            except OSError as error:
                raise self._failure(f"the child process could not be started: {error}") from error

    def _exchange_messages(self, ours: Connection) -> object:
        job = self._job
        main = _main_module() if b"__main__" in bytes(ForkingPickler.dumps(job.factory)) else None
        ours.send(search_path())
        ours.send((os.getpid(), sys.argv, main, NICE_LEVEL))
        ours.send(job)
        if not ours.poll(IMPORT_SECONDS):
            raise self._failure(
                f"the child process has not imported the state machine within {IMPORT_SECONDS:g} s; {GUARD}"
            )
        kind, what, trace = ours.recv()
        if kind == "begun":
            kind, what, trace = ours.recv()
        if kind == "other code":
            raise OtherCode(what)
        if kind == "other results":
            raise MirrorDiffers(what)
        if kind != "made":
            error = self._failure(what)
            error.add_note(trace)
            raise error
        return what

    def _how_it_ended(self) -> str:
        if self._cancelled:
            return self._cancelled
        assert self._process is not None  # the connection has ended, so a child was started
        code = self._process.wait()  # returns soon: the connection is closed, so the child is ending
        if code < 0:
            name = signal.Signals(-code).name
            return f"{name} has ended the child process" + (" (out of memory?)" if name == "SIGKILL" else "")
        return f"the child process ended with status {code} too early; see its output. {GUARD[0].upper()}{GUARD[1:]}"

    def _failure(self, why: str) -> CheckpointFailed:
        return CheckpointFailed(f"the checkpoint at instance {self._job.cut.instance} was not made: {why}")

    def _remove_leftovers(self) -> None:
        """Removes the files that a killed child has left."""
        folder = DataDir(self._job.directory)
        try:
            files = self._job.files(folder)
            if file_name(self._job.cut.instance, MANIFEST) not in files.names():
                CheckpointStore(files).discard(self._job.cut.instance)
        finally:
            folder.close()


# -- in the child


def _serve(connection: Connection) -> None:
    """The main function of the child process. It does not return."""
    global _child
    _child = True
    gc.callbacks.append(freeze_if_slow)
    # Ctrl-C also sends SIGINT to this process. Only the parent reacts to it.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    parent, sys.argv, main, nice = connection.recv()
    end_with_parent(parent)
    os.nice(nice)
    _raise_oom_score()
    status = 0
    answer: tuple[str, bytes | str, str]
    try:
        if main is not None:
            _import_main(*main)
        job = connection.recv()
        _check_code(job.code)
        connection.send(("begun", "", ""))
        answer = ("made", _make_checkpoint(job).encode(), "")
    except OtherCode as error:
        status = 1
        answer = ("other code", str(error), "")
    except OtherResults as error:
        status = 1
        answer = ("other results", error.what, "")
    except BaseException as error:  # includes SystemExit, because the main script may end during its import
        status = 1
        answer = ("failed", _error_text(error), traceback.format_exc())
    with suppress(BrokenPipeError, ConnectionResetError):  # the parent has stopped waiting, and kills this process
        connection.send(answer)
    sys.stdout.flush()
    sys.stderr.flush()
    # A normal exit would waste time on freeing a large state, and would wait for threads of the state machine.
    os._exit(status)


def _check_code(code: CodeFiles | None) -> None:
    if code is not None and (file := code.changed()) is not None:
        raise OtherCode(file)


def _raise_oom_score() -> None:
    """Makes the kernel's OOM killer prefer this child to the node, because the node can survive a failed checkpoint.
    A process is always allowed to raise its own score."""
    try:
        offer_to_oom_killer()
    except OSError as error:
        logger.warning("if memory runs out, the kernel may end the node and not this process: %s", error)


def _error_text(error: BaseException) -> str:
    if isinstance(error, SystemExit):
        return f"the main script ended while the child process imported it (status {error.code}): {GUARD}"
    return f"{type(error).__name__}: {error_text(error)}"


def _import_main(how: str, what: str) -> None:
    """Runs the main script of the parent under another ``__name__``. So the code below ``if __name__ == "__main__":``
    does not run."""
    main = ModuleType("__mp_main__")
    if how == "name":
        main.__dict__.update(runpy.run_module(what, run_name=main.__name__, alter_sys=True))
    else:
        main.__dict__.update(runpy.run_path(what, run_name=main.__name__))
    sys.modules["__main__"] = sys.modules[main.__name__] = main


def _make_checkpoint(job: MirrorJob) -> Manifest:
    folder = DataDir(job.directory)
    files = job.files(folder)
    store = CheckpointStore(files)
    with Writing(store, job.cut, CopyMonitor(job.rate)) as writing:
        writing.take(_replayed(job, files).machines)
        writing.fill()
        _check_code(job.code)  # again, because methods may import further modules
        return writing.commit()


def _restore_newest(job: MirrorJob, store: CheckpointStore, skips: SkipList) -> tuple[Machines, int, int]:
    """Returns the state machines, the next instance that they need, and the chain checksum before this instance.

    The state machines are restored from the newest intact checkpoint. If there is no such checkpoint, they are new.
    """
    for manifest in store.list():
        if manifest.instance > job.cut.instance or manifest.cluster_token != job.cut.cluster_token:
            continue
        state = _new_machines(job, skips)
        try:
            restore_machines(store, manifest, state.machines)
        except CorruptCheckpoint as error:
            logger.warning("a checkpoint is corrupt, so the mirror starts from an older one: %s", error)
            continue
        return state, manifest.instance, manifest.chain
    return _new_machines(job, skips), 0, 0


def _new_machines(job: MirrorJob, skips: SkipList) -> Machines:
    machines = make_machines(job.factory)
    for machine in machines.values():
        if (last := machine.last_applied()) != -1:
            raise ConfigError(
                f"a new {type(machine).__name__} has already applied the instances up to {last}, so it keeps its state "
                "itself. A second copy would overwrite the state of the first. Make its checkpoints in the node's own "
                "process"
            )
    results = Results(machines, None if job.check is None else job.check.revision)
    return Machines(machines, {}, skips, results, None if job.group else GroupTable(), job.first_epoch)


def _replayed(job: MirrorJob, files: Files) -> Machines:
    """Builds the state of a job from a checkpoint and the log, and checks it against the node."""
    state, first, chain = _restore_newest(job, CheckpointStore(files), SkipList(files))
    log = ChosenLog(job.directory, job.node_id, job.incarnation, job.group, files, job.cut.instance, job.cut.chain)
    for instance, runs in log.instances(first, chain):
        state.apply(instance, runs)
    if job.check is not None:
        state.compare(job.cut.instance, job.check)
    return state
