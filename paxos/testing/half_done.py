"""Finds a command or a timer that raises an exception after it has changed the state or emitted an event."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, TypeAlias

from paxos.machine.codec._checksum import ChecksumWalk
from paxos.machine.codec._objects import attributes
from paxos.machine.codec.classes import FIELDS_SET
from paxos.machine.commands import Command
from paxos.machine.outcomes import is_exception
from paxos.machine.replicated import Replicated, serving
from paxos.machine.tables.binding import is_transactional

#: A test's budget of ChecksumWalk steps: the initial amount, and the increase per call. So a large state is seldom checked.
_FIRST_STEPS, _STEPS_OF_A_CALL = 300_000, 200
_MISSING: Final = object()

#: The checksum of each part of a state, paired with the text to report if that part changes.
_Sums: TypeAlias = set[tuple[str, int]]


class HalfDone:
    """Watches a test's replicas. Checksums are slow, so the first replica notes which calls raise, and the next checks those."""

    def __init__(self, steps: int = _FIRST_STEPS) -> None:
        self._steps = steps
        self._raised: dict[object, list[int]] = {}  # by position in the log: the indexes of the calls that raised
        #: The message for the first call that raised after a change.
        self.found: list[str] = []

    def run(self, root: Any, key: object, call: Any, values: Sequence[Any], events: Callable[[], int]) -> Any:
        """Returns ``call(values)``; the value None means ``wake``. Replicas share a ``key``; with no key, all calls are
        checked."""
        machine = serving(root)
        self._steps += _STEPS_OF_A_CALL * len(values)
        if not values or type(machine).snapshot is not Replicated.snapshot or is_transactional(type(machine)):
            return call(values)
        position = key, root.paxos.instance, root.paxos.steady, None in values
        wanted = self._raised.get(position, []) if key else range(len(values))
        if self._steps < 0:
            wanted = []
        before: list[_Sums] = []  # for each call

        def each_value() -> Iterator[Any]:
            for index, value in enumerate(values):
                before.append(self._sums(machine, events()) if index in wanted or index - 1 in wanted else set())
                yield value

        try:
            results = call(each_value())
            raised = [index for index, outcome in enumerate(results) if outcome and is_exception(outcome)]
            return results
        except BaseException:
            raised = [] if machine.stop_on_error else [len(before) - 1]
            raise
        finally:
            self._raised[position] = [] if position in self._raised else raised
            for index in [each for each in raised if each in wanted]:
                after = before[index + 1] if index + 1 < len(before) else self._sums(machine, events())
                if after != before[index] and not self.found:
                    self.found.append(_message(type(machine), values[index], before[index] ^ after))

    def _sums(self, machine: object, events: int) -> _Sums:
        walk = ChecksumWalk(machine, sys.maxsize, exact=False)  # ignores the defaults of a defaultdict or of the class
        found = {
            (f"changed self.{name}", walk.whole(value))
            for name, value in sorted(attributes(machine).items())
            if name != FIELDS_SET and value is not getattr(type(machine), name, _MISSING)
        }
        self._steps -= sys.maxsize - walk.left
        return found | {("emitted an event", events)}


def _message(kind: type[Replicated], value: bytes | None, differences: _Sums) -> str:
    call = Command.decode(kind, value) if value else f"{kind.__name__}.wake()"
    changes = " and ".join(sorted({text for text, _ in differences}))
    return (
        f"{call} raised an exception after it had {changes}. Raise first, or keep the state in a paxos.Table, which undoes such "
        "a call. If you intend this, give the test allow_half_done=True"
    )
