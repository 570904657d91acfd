"""Finds a command or a timer that raises an exception after it has changed the state or emitted an event."""

import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from paxos.codec._checksum import Walk
from paxos.codec._objects import attributes
from paxos.codec._values import SUMMED
from paxos.codec.classes import FIELDS_SET, describe
from paxos.machine.commands import Command
from paxos.machine.replicated import Replicated, serving


class HalfDone:
    """Watches the replicas of a test. A walk of the state is slow, so the first replica only shows which calls raise."""

    def __init__(self, steps: int = 300_000) -> None:
        self._steps = steps  # for walks. Each call earns more, so a large state gets samples
        self.found: list[str] = []
        self._raised: dict[object, list[int]] = {}  # by place in the log: the indexes of these calls

    def run(self, root: Any, key: object, call: Any, values: Sequence[Any], events: Callable[[], int]) -> Any:
        """Returns ``call(values)``. The value None is ``wake``. Replicas share a ``key``. Without one, it checks each call."""
        kind = type(machine := serving(root))
        self._steps += 200 * len(values)
        if not values or kind.snapshot is not Replicated.snapshot or describe(kind).tables:
            return call(values)
        place = key, root.paxos.instance, root.paxos.steady, None in values
        wanted = [] if self._steps < 0 else self._raised.get(place, []) if key else range(len(values))
        states: list[set[tuple[str, int]]] = []  # before each call

        def each_value() -> Iterator[Any]:
            for index, value in enumerate(values):
                states.append(self._sums(machine, events()) if index in wanted or index - 1 in wanted else set())
                yield value

        try:
            results = call(each_value())
            raised = [at for at, each in enumerate(results) if each and each[:1] == SUMMED and each[5] in b"ef"]
            return results
        except BaseException:
            raised = [] if machine.stop_on_error else [len(states) - 1]
            raise
        finally:
            self._raised[place] = [] if place in self._raised else raised
            for index in filter(wanted.__contains__, raised):
                after = states[index + 1] if index + 1 < len(states) else self._sums(machine, events())
                if changed := sorted({name for name, _ in states[index] ^ after}):
                    what = Command.decode(kind, values[index]) if values[index] else f"{kind.__name__}.wake()"
                    self.found = self.found or [
                        f"{what} raised an exception after it had {' and '.join(changed)}. Raise first, or keep the state in "
                        "a paxos.Table, which undoes such a call. If you intend this, give the test allow_half_done=True"
                    ]

    def _sums(self, machine: object, events: int) -> set[tuple[str, int]]:
        walk = Walk(machine, sys.maxsize, exact=False)  # defaults do not count, of a defaultdict or of the class
        own = {name: it for name, it in attributes(machine).items() if it is not getattr(type(machine), name, walk)}
        found = {(f"changed self.{name}", walk.whole(own[name])) for name in sorted(own) if name != FIELDS_SET}
        self._steps -= sys.maxsize - walk.left
        return found | {("emitted an event", events)}
