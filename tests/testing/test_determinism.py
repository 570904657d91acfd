"""check_determinism finds differences between replicas before they occur in a cluster."""

import os
import random
import subprocess
import sys
from collections.abc import Callable, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest

import paxos
from marks import long_cases
from paxos.errors import ConfigError, StateMachineFailed
from paxos.group.tasks.children import environment
from paxos.testing import Nondeterministic, SimCluster, UnsupportedResult, check_determinism
from paxos.testing.determinism import canonical

NAMES = [b"alice", b"bob", b"carol", b"dave", b"eve", b"frank"]


class Names(paxos.StateMachine):
    """Correct: it answers in a fixed order."""

    def __init__(self) -> None:
        self.names: set[bytes] = set()

    def apply(self, instance: int, value: bytes) -> object:
        print("a state machine may print", end="")
        self.names.add(value)
        return sorted(self.names)

    def digest(self) -> object:
        return sorted(self.names)


class Unordered(Names):
    """Answers in the order of a set."""

    def apply(self, instance: int, value: bytes) -> object:
        super().apply(instance, value)
        return b" ".join(self.names)


class Silent(Names):
    """Returns nothing, but its state has the order of a set."""

    def apply(self, instance: int, value: bytes) -> object:
        super().apply(instance, value)
        return None

    def digest(self) -> object:
        return list(self.names)


class Dice(Names):
    """Returns a random number from the third instance on."""

    def apply(self, instance: int, value: bytes) -> object:
        return (instance, random.random() if instance >= 3 else None)


class Address(Names):
    """Returns the address of an object for the second value of an instance."""

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        return [None if index != 1 else id(self) for index, _ in enumerate(values)]


class Process(Names):
    """Returns the id of its process."""

    def apply(self, instance: int, value: bytes) -> object:
        return os.getpid()


class Raises(Names):
    def apply(self, instance: int, value: bytes) -> object:
        if instance == 2:
            raise KeyError("no such account")
        return None


class Sets(Names):
    def apply(self, instance: int, value: bytes) -> object:
        return {1, 2}


class Outer:
    class Inner(Names):
        pass


def made() -> Names:
    return Names()


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("factory", [Names, Outer.Inner, made])
def test_another_process_can_import_the_factory(factory: Callable[[], Names]) -> None:
    check_determinism(factory, [NAMES[:2], [], NAMES[2:]], hash_seeds=(7,))


@pytest.mark.processes
@pytest.mark.parametrize(
    ("machine", "hash_seeds", "instance", "index"),
    [(Dice, (), 3, 0), (Dice, (0,), 3, 0), (Address, (), 2, 1), (Process, (5,), 0, 0),
     *long_cases((Unordered, (0, 1, 2), 2, ANY), (Silent, (0, 1, 2), 2, None))],
)  # fmt: skip
def test_the_first_difference_is_named(machine: type, hash_seeds: tuple[int, ...], instance: int, index: Any) -> None:
    what = r"the state \(digest\(\)\)" if index is None else r"the result of value \d"
    with pytest.raises(Nondeterministic, match=f"is not deterministic: {what} differs at instance") as caught:
        check_determinism(machine, [[b"x"], [], NAMES, b"y"], hash_seeds=hash_seeds)
    error = caught.value
    assert (error.machine, error.instance, error.index) == (machine.__name__, instance, index)
    assert error.results[0] != error.results[1]
    assert any(f"PYTHONHASHSEED={seed}" in str(error) for seed in hash_seeds) == (machine not in (Dice, Address))


@pytest.mark.long
@pytest.mark.processes
def test_an_equal_exception_on_all_replicas_is_not_a_difference() -> None:
    with pytest.raises(StateMachineFailed, match=r"Raises raised KeyError: .*\(at instance 2, on all replicas alike\)"):
        check_determinism(Raises, NAMES, hash_seeds=(7,))


def test_results_have_a_unique_text_or_are_refused() -> None:
    atoms = [1, True, 1.0, "1", b"1", None, (1, 2), (2, 1), Decimal(1), KeyError(1), KeyError(2), OSError(1)]
    values = [each for atom in atoms for each in (atom, [atom], (atom,), {atom: 0}, {0: [atom, {}]})]
    assert len({*map(canonical, [*values, [1, 2], [2, 1]])}) == len(values) + 2
    assert canonical({"a": b"a", "b": values}) == canonical({"b": values, "a": bytearray(b"a")})
    (noted := KeyError(1)).missing = 2
    assert canonical(noted) != canonical(KeyError(1))
    assert canonical(OSError(2, "", "a")) != canonical(OSError(2, "", "b"))
    with pytest.raises(UnsupportedResult, match=r"a result of type set cannot be compared .* sorted list"):
        check_determinism(Sets, NAMES)
    for value in ({1}, frozenset(), object(), ValueError({1}), [1, {2}], {"a": {1}}):
        with pytest.raises(UnsupportedResult):
            canonical(value)


@pytest.mark.long
@pytest.mark.processes
def test_the_history_of_a_simulation_can_be_checked(sim_cluster: Callable[..., SimCluster]) -> None:
    cluster = sim_cluster(Unordered)

    async def story() -> None:
        for name in NAMES:
            await cluster.propose(name)

    cluster.run(story())
    with pytest.raises(Nondeterministic, match="Unordered"):
        check_determinism(Unordered, cluster.history)


def test_wrong_arguments_of_check_determinism_are_refused() -> None:
    class Local(Process):
        pass

    misuse: list[tuple[Any, Any, tuple[Any, ...], str]] = [
        (lambda: Names(), NAMES, (0,), "it is a lambda or local"),
        (Local, NAMES, (0,), "it is a lambda or local"),
        (int, NAMES, (0,), "its module builtins has no file"),
        (Names(), NAMES, (0,), "cannot be imported by another process"),
        (Names, [], (0,), "history is empty"),
        *[(Names, NAMES, (0, 2**32 - 1, bad), f"hash_seeds: {bad} ") for bad in (-1, 2**32, True, 1.0)],
        (type("Names", (Names,), {"__module__": __name__}), NAMES, (0,), "Names is not <class"),
        (type("Used", (Names,), {"last_applied": lambda _: 0}), NAMES, (), "has applied nothing, not 0"),
        (Path, NAMES, (), "must be a paxos.StateMachine"),
    ]
    for factory, history, hash_seeds, message in misuse:
        with pytest.raises(ConfigError, match=message):
            check_determinism(factory, history, hash_seeds=hash_seeds)
    check_determinism(Local, NAMES, hash_seeds=())


@pytest.mark.processes
def test_an_unguarded_script_does_not_start_processes_for_ever(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(
        "import paxos\nfrom paxos.testing import check_determinism\n"
        "class M(paxos.StateMachine):\n    def apply(self, instance, value): return 1\n"
        "check_determinism(M, [b'a'])\n"
    )
    run = subprocess.run([sys.executable, script], env=environment(), capture_output=True, text=True, check=False)
    assert run.returncode == 1
    assert 'put the call below `if __name__ == "__main__":`' in run.stderr
