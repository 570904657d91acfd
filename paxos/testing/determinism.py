"""Checks that a state machine of bytes gives the same results for the same values in every process.

Several new replicas apply the same instances. Two of them run in this process. If the state machine has snapshots, a third
one is restored from its own snapshots again and again. The other replicas run in new processes,
each with a different seed for ``hash()``. The results of all replicas must be equal. If the state machine has a method
``digest()``, the digests must be equal too.
"""

import base64
import importlib
import importlib.util
import io
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from paxos.errors import ConfigError, StateMachineFailed, error_parts
from paxos.group.tasks.children import RUN_MODULE, environment
from paxos.machine.statemachine import StateMachine, has_marks, has_snapshot, restore_whole
from paxos.testing.simfolders import TemporaryFolder, put_image

#: Processes that were started to replay a history have this environment variable. They must not start such processes
#: themselves.
CHILD: Final = "PAXOS_TESTING_REPLAY"
#: The maximum time in seconds for the replay in another process.
REPLAY_SECONDS: Final = 600
#: The number of times that a replica is replaced by one that was restored from its snapshot.
RESTORE_COUNT: Final = 200

Factory = Callable[[], StateMachine]


class Nondeterministic(AssertionError):
    """Two replicas gave different results for the same instance, or have different states after this instance.

    ``index`` is the position of the value whose results differ, or None if the states differ. ``results`` contains the
    two different results or digests as canonical text. ``replicas`` describes the two replicas in the same order.
    """

    __reduce__ = error_parts

    def __init__(
        self, machine: str, instance: int, index: int | None, results: tuple[str, str], replicas: tuple[str, str]
    ) -> None:
        what = "the state (digest())" if index is None else f"the result of value {index}"
        super().__init__(
            f"{machine} is not deterministic: {what} differs at instance {instance}:\n"
            f"    {results[0]}  ({replicas[0]})\n"
            f"    {results[1]}  ({replicas[1]})"
        )
        self.machine = machine
        self.instance = instance
        self.index = index
        self.results = results
        self.replicas = replicas


class UnsupportedResult(TypeError):
    """A result or digest has a type whose values cannot be compared between processes."""


def canonical(value: object) -> str:
    """Converts a value to text. Equal values give the same text in every process.

    Supports None, bool, int, float, Decimal, str, bytes, and lists, tuples, dicts and exceptions of them. The order of the
    items in a dict does not matter. Sets are not supported, because their order differs between processes. Raises
    UnsupportedResult for all other types.
    """
    cls = type(value)
    if value is None or cls in (bool, int, float, Decimal, str, bytes):
        return repr(value)
    if isinstance(value, BaseException):
        return cls.__qualname__ + canonical((str(value), value.args, object.__getstate__(value)))
    if isinstance(value, bytearray | memoryview):
        return repr(bytes(value))
    if isinstance(value, list | tuple):
        parts = ", ".join(map(canonical, value))
        return f"[{parts}]" if isinstance(value, list) else f"({parts})"
    if isinstance(value, dict):
        return "{" + ", ".join(sorted(f"{canonical(key)}: {canonical(item)}" for key, item in value.items())) + "}"
    raise UnsupportedResult(
        f"a result of type {cls.__qualname__} cannot be compared between processes; results and digests "
        "may be None, bool, int, float, Decimal, str, bytes, and lists, tuples, dicts and exceptions of them (of a set make "
        "a sorted list)"
    )


def _replay(
    machine: StateMachine, instances: Sequence[Sequence[bytes]], fresh: Factory | None = None
) -> Iterable[tuple[list[str], str]]:
    """Yields (results, digest) for each instance, as texts. The digest is "" if the state machine has no ``digest()``.

    An exception in the state machine ends the replay. The text of the exception is the last result. With ``fresh``, a new
    state machine takes over from the present one before some of the instances.
    """
    every = len(instances) // RESTORE_COUNT + 1
    with closing(_Replica(machine)) as replica:
        for instance, values in enumerate(instances):
            if fresh is not None and instance % every == 0:
                replica.hand_over(fresh(), instance - 1)
            digest = getattr(replica.machine, "digest", None)
            try:
                results = replica.apply(instance, values)
                state = "" if digest is None else canonical(digest())
            except UnsupportedResult:
                raise
            except Exception as error:
                yield [f"raised {type(error).__name__}: {error}"], ""
                return
            yield [canonical(result) for result in results], state


class _Replica:
    """A state machine without a node. A state on disk gets a temporary folder."""

    def __init__(self, machine: StateMachine) -> None:
        self.machine = machine
        self._files = TemporaryFolder()
        self._folder = self._files.path / "state"
        self._restarts = has_marks(machine)  # whether the next object takes over the folder, and not a snapshot
        if has_marks(machine):
            machine.open_files(self._empty())

    def _empty(self) -> Path:
        put_image(self._folder, {})
        return self._folder

    def apply(self, instance: int, values: Sequence[bytes]) -> list[object]:
        self.machine.paxos.instance = instance
        results = list(self.machine.apply_batch(instance, values))
        self._commit(instance)
        return results

    def _commit(self, instance: int) -> None:
        if has_marks(self.machine):
            self.machine.commit_instance(instance, b"mark of instance %d" % instance, instance)

    def hand_over(self, new: StateMachine, last: int) -> None:
        """Moves the state after instance ``last`` to a new object. A state on disk is alternately reopened and restored."""
        new.paxos.instance = last
        if has_marks(new) and last < 0:
            return  # a node makes no checkpoint before the first instance
        if self._restarts:
            self._replace(new, self._folder)
            if (marks := [*map(tuple, new.marks())]) != [(last, b"mark of instance %d" % last)]:
                raise ConfigError(
                    f"{type(new).__name__}.marks() must return only the mark of instance {last}, but returns {marks!r:.200}. "
                    "commit_instance() must store its mark, delete the marks below `oldest`, and commit"
                )
        else:
            self._restore(new)
            self._commit(last)
        self._restarts = has_marks(new) and not (self._restarts and has_snapshot(new))

    def _restore(self, new: StateMachine) -> None:
        stream = io.BytesIO()
        if callable(write := self.machine.snapshot(stream)):
            write()
        self._replace(new, None)
        restore_whole(new, io.BytesIO(stream.getvalue()))

    def _replace(self, new: StateMachine, folder: Path | None) -> None:
        """Opens the new object in this folder, or in an empty one."""
        old, self.machine = self.machine, new
        if has_marks(new):
            old.close_files()
            new.open_files(folder or self._empty())

    def close(self) -> None:
        if has_marks(self.machine):
            self.machine.close_files()
        self._files.remove()


def check_determinism(
    machine: Factory,
    history: Iterable[bytes | Sequence[bytes]],
    *,
    hash_seeds: Sequence[int] = (0, 1, 42),
) -> None:
    """Replays ``history`` on new replicas, and compares their results and digests after each instance.

    :param machine: the class or factory of a state machine of bytes. Other processes import it, so it must be defined at the
        top level of a module or script.
    :param history: one item per instance, either a value or a list of values. ``cluster.history`` of a simulation has
        this form.
    :param hash_seeds: values for PYTHONHASHSEED. One process is started for each value. With ``()``, no process is
        started.
    :raises Nondeterministic: two replicas differ. The error names the state machine and the first instance with a
        difference.
    :raises StateMachineFailed: all replicas raise the same exception.
    :raises UnsupportedResult: a result or digest cannot be compared.
    :raises ConfigError: the class is typed, other processes cannot import the factory, or a parameter is invalid.
    """
    if os.environ.get(CHILD):
        raise ConfigError(
            "check_determinism() was called while its own script was imported; "
            'put the call below `if __name__ == "__main__":`'
        )
    for seed in hash_seeds:
        if isinstance(seed, bool) or not isinstance(seed, int) or not 0 <= seed <= 4294967295:
            raise ConfigError(f"hash_seeds: {seed!r} is not a whole number from 0 to 4294967295")
    where = _where(machine) if hash_seeds else ("", "", "")
    replicas = [machine(), machine()]
    for made in replicas:
        if not isinstance(made, StateMachine):
            raise ConfigError(f"the factory made a {type(made).__name__}; it must be a paxos.StateMachine")
        if made.commands_of is not None:
            raise ConfigError(
                f"{type(made).__name__} need not be deterministic, because only the leader runs its commands. Remove this "
                "check: check_determinism() is for state machines of bytes"
            )
        if made.last_applied() != -1:
            raise ConfigError(
                f"the factory must make a state machine that has applied nothing, not {made.last_applied()}"
            )
    instances = [[item] if isinstance(item, bytes) else [bytes(value) for value in item] for item in history]
    if not instances:
        raise ConfigError(
            "history is empty, so there is nothing to compare; give it values, or cluster.history of a simulation"
        )
    name = type(replicas[0]).__name__
    first, second = [list(_replay(each, instances)) for each in replicas]
    _compare(name, first, second, "a replica in this process", "another one in this process")
    if has_snapshot(replicas[0]) or has_marks(replicas[0]):
        restored = list(_replay(machine(), instances, fresh=machine))
        how = "restored from snapshots" + (", and opened again" if has_marks(replicas[0]) else "")
        _compare(name, first, restored, "a replica in this process", f"one that was {how}")
    for seed in hash_seeds:
        other = _elsewhere(where, instances, seed)
        _compare(name, first, other, "a replica in this process", f"one with PYTHONHASHSEED={seed}")
    results, _ = first[-1]
    if results and results[0].startswith("raised "):
        raise StateMachineFailed(f"{name} {results[0]} (at instance {len(first) - 1}, on all replicas alike)")


def _compare(
    name: str, first: list[tuple[list[str], str]], other: list[tuple[list[str], str]], here: str, there: str
) -> None:
    for instance, ((results, state), (other_results, other_state)) in enumerate(zip(first, other, strict=False)):
        for index, pair in enumerate(zip(results, other_results, strict=False)):
            if pair[0] != pair[1]:
                raise Nondeterministic(name, instance, index, pair, (here, there))
        if len(results) != len(other_results):
            sizes = (f"{len(results)} results", f"{len(other_results)} results")
            raise Nondeterministic(name, instance, min(len(results), len(other_results)), sizes, (here, there))
        if state != other_state:
            raise Nondeterministic(name, instance, None, (state, other_state), (here, there))
    if len(first) != len(other):
        raise AssertionError("replicas that answered the same did not end at the same instance")


# -- other processes


def _where(factory: Factory) -> tuple[str, str, str]:
    """Returns the module, file and name from which another process can import the factory. Raises ConfigError."""
    module_name, qualified = getattr(factory, "__module__", None), getattr(factory, "__qualname__", None)
    advice = "define a class or function at the top of a module, or check in this process only (hash_seeds=())"
    if not module_name or not qualified:
        raise ConfigError(f"{factory!r} cannot be imported by another process; {advice}")
    if "<" in qualified:
        raise ConfigError(
            f"{qualified} cannot be imported by another process: it is a lambda or local to a function; {advice}"
        )
    module = sys.modules.get(module_name)
    file = getattr(module, "__file__", None)
    if file is None or not Path(file).exists():
        raise ConfigError(
            f"{qualified} cannot be imported by another process: its module {module_name} has no file; {advice}"
        )
    if _find(module, qualified) is not factory:
        raise ConfigError(f"{module_name}.{qualified} is not {factory!r}; {advice}")
    return module_name, os.path.abspath(file), qualified


def _find(module: ModuleType | None, qualified: str) -> object:
    found: Any = module
    for part in qualified.split("."):
        found = getattr(found, part, None)
    return found


def _elsewhere(
    where: tuple[str, str, str], instances: Sequence[Sequence[bytes]], seed: int
) -> list[tuple[list[str], str]]:
    """Replays the instances in a new process. Returns the same texts as ``_replay``."""
    lines = [json.dumps([base64.b64encode(value).decode() for value in values]) for values in instances]
    command = [*RUN_MODULE, "paxos.testing.determinism", *where]
    run = subprocess.run(
        command, input="\n".join(lines) + "\n", env={**environment(), "PYTHONHASHSEED": str(seed), CHILD: "1"},
        capture_output=True, text=True, encoding="utf-8", check=False, timeout=REPLAY_SECONDS,
    )  # fmt: skip
    if run.returncode != 0:
        raise ConfigError(f"{where[2]} of {where[1]} could not be replayed in another process:\n{run.stderr.strip()}")
    # Only lines that begin with CHILD are results. The module or the state machine may print other lines.
    found = [json.loads(line[len(CHILD) :]) for line in run.stdout.splitlines() if line.startswith(CHILD)]
    return [(results, state) for results, state in found]


def _load(name: str, file: str) -> ModuleType:
    """Imports the module by its name, if Python finds the same file under this name.

    Otherwise loads the module from its file. Scripts and some test modules can only be loaded in this way.
    """
    if name != "__main__":
        try:
            spec = importlib.util.find_spec(name)
        except ImportError, ValueError:
            spec = None
        if spec is not None and spec.origin is not None and os.path.abspath(spec.origin) == file:
            return importlib.import_module(name)
    # A script must not be loaded under the name "__main__", because its main program would then run.
    alias = "paxos_testing_script" if name == "__main__" else name
    spec = importlib.util.spec_from_file_location(alias, file)
    if spec is None or spec.loader is None:
        raise ImportError(f"{file} is not a Python module")
    module = importlib.util.module_from_spec(spec)
    sys.modules[alias] = module
    spec.loader.exec_module(module)
    return module


def _main(name: str, file: str, qualified: str) -> None:
    factory: Any = _find(_load(name, file), qualified)
    instances = [[base64.b64decode(value) for value in json.loads(line)] for line in sys.stdin]
    for results, state in _replay(factory(), instances):
        print("\n" + CHILD + json.dumps([results, state]))  # start a new line: the last printed line may be unfinished


if __name__ == "__main__":
    _main(*sys.argv[1:])
