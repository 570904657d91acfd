"""Checks that the state machines of all nodes return the same results. Running nodes compare checksums of the results.

The chain checksum finds values that differ. This check finds state machines that are not deterministic. It also finds a
state machine whose state was changed by other code.

- Each window of 64 instances has its own checksum. A node can be compared from the first window that begins after its
  start.
- If a state machine has a method ``digest()``, this method is called at the end of every 16th window. The checksum of
  that window also covers the returned value.
- Once a second, each node sends its newest checksums to the other nodes. ``decide`` finds out whether this node is
  wrong. The comparison of chain checksums uses the same function.
- Results are encoded with their types. Only bytes, str, int, bool, None, and tuples and lists of these are checked. The
  first result of another type is logged, and ends the check for its state machine.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from paxos.errors import Diverged
from paxos.logs import logger
from paxos.machine.statemachine import StateMachine
from paxos.protocol._codec import checksum

__all__ = ["UNDECIDED", "Results", "Verdict", "decide", "encode"]


WINDOW: Final = 64
DIGEST_EVERY: Final = 16
#: The number of windows that a node keeps for each state machine.
KEPT: Final = 256
#: The maximum number of windows for each state machine in one message.
TOLD: Final = 64
#: If this many comparisons in a row find a difference but no majority, a node stops waiting for missing answers.
UNDECIDED: Final = 10
DEEPEST: Final = 32  # maximum depth of nested tuples and lists in a result


class Verdict(enum.Enum):
    """What a comparison of checksums says about this node (rule 19)."""

    EQUAL = "all nodes that answered agree with this one"
    RIGHT = "the majority agrees with this node"
    WRONG = "the majority has another checksum"
    OPEN = "no majority agrees yet, but the missing answers may lead to a majority"
    NOBODY = "no majority agrees, and the missing answers cannot change that"
    UNHEARD = "no voter has answered"


def decide(own: int, answers: Mapping[int, int], voters: Collection[int], votes: bool) -> Verdict:
    """Decides whether this node is wrong.

    - ``own``: the checksum of this node.
    - ``answers``: the checksums of the other nodes that have answered. Those of members without a vote are compared, but
      do not count for the majority.
    - ``voters``: the ids of the other voters.
    - ``votes``: whether this node is a voter.
    """
    counted = Counter([own] * votes + [answer for node, answer in answers.items() if node in voters])
    values = {*counted, own}
    if len(values) == 1:
        return Verdict.EQUAL if values == {own, *answers.values()} else Verdict.RIGHT if counted else Verdict.UNHEARD
    value, count = counted.most_common(1)[0]
    members = len(voters) + votes
    majority = members // 2 + 1
    if count >= majority:
        return Verdict.RIGHT if value == own else Verdict.WRONG
    return Verdict.OPEN if count + members - counted.total() >= majority else Verdict.NOBODY


def encode(result: object) -> bytes:
    """Returns different bytes for different results. Raises TypeError if results of this type are not checked."""
    _check_type(result, DEEPEST)
    try:
        return ascii(result).encode()
    except ValueError as error:  # Python does not write numbers of more than 4300 digits
        raise TypeError("very large int") from error


def _check_type(result: object, depth: int) -> None:
    kind = type(result)
    if isinstance(result, tuple | list) and kind in (tuple, list) and depth:
        for item in result:
            _check_type(item, depth - 1)
    elif kind not in (bytes, str, int, bool, type(None)):
        raise TypeError(kind.__name__)


class _Windows:
    """The checksums of this node's results for one state machine."""

    def __init__(self, machine: StateMachine) -> None:
        self.machine = machine
        digest = getattr(machine, "digest", None)
        self.digest = digest if callable(digest) else None
        self.next = -1  # the next instance of the open window; -1: no window is open
        self.crc = 0
        self.done: dict[int, int] = {}  # checksums of complete windows, by window
        self.unchecked = False  # whether a result had a type that cannot be checked


class Results:
    """Compares checksums of the results in one group between the nodes. Use it on the applying thread only."""

    def __init__(self, machines: Mapping[int, StateMachine]) -> None:
        self._windows = {id_: _Windows(machine) for id_, machine in machines.items()}
        self._others: dict[tuple[int, int], dict[int, int]] = {}
        self._undecided = 0

    def note(self, id_: int, instance: int, results: Sequence[object]) -> None:
        """Adds the results of a state machine for one instance to the checksum of the present window."""
        windows = self._windows[id_]
        if windows.unchecked:
            return
        if instance % WINDOW == 0:
            windows.next, windows.crc = instance, 0
        if instance != windows.next:
            windows.next = -1
            return
        ends = (instance + 1) % WINDOW == 0
        try:
            data = encode(list(results))
            if ends and windows.digest is not None and instance // WINDOW % DIGEST_EVERY == DIGEST_EVERY - 1:
                data += encode(windows.digest())
        except TypeError as error:
            windows.unchecked = True
            logger.warning(
                "check_results: %s has returned a %s, so its results are not compared between nodes. Only bytes, str, "
                "int, bool, None, and tuples and lists of these can be compared", type(windows.machine).__name__, error,
            )  # fmt: skip
            return
        windows.crc = checksum(b"%d:" % instance + data, windows.crc)
        windows.next = instance + 1
        if ends:
            windows.done[instance // WINDOW] = windows.crc
            if len(windows.done) > KEPT:
                del windows.done[next(iter(windows.done))]

    def newest(self) -> list[tuple[int, int, int]]:
        """Returns the newest windows of this node: the id of the state machine, the window, and its checksum."""
        return [
            (id_, window, windows.done[window])
            for id_, windows in self._windows.items()
            for window in list(windows.done)[-TOLD:]
        ]

    def receive(self, node: int, checksums: Iterable[tuple[int, int, int]]) -> None:
        """Takes the ``newest`` windows of another node. Ignores those much older or newer than the windows of this node."""
        for id_, window, crc in checksums:
            windows = self._windows.get(id_)
            newest = max(windows.done, default=0) if windows is not None else 0
            if windows is not None and newest - KEPT < window <= newest + KEPT:
                self._others.setdefault((id_, window), {})[node] = crc

    def compare(self, voters: Collection[int], votes: bool = True) -> tuple[int, Diverged] | None:
        """Searches for the first window in which this node is wrong, or in which no majority agrees.

        Returns the first instance of that window and the error, or None. ``voters`` are the ids of the other voters.
        ``votes`` tells whether this node is a voter.
        """
        undecided = False
        for id_, window in sorted(self._others):
            windows = self._windows[id_]
            newest = max(windows.done, default=0)
            if window <= newest - KEPT:
                del self._others[id_, window]
                continue
            if window not in windows.done:
                continue
            verdict = decide(windows.done[window], self._others[id_, window], voters, votes)
            undecided = undecided or verdict is Verdict.OPEN
            late = verdict is Verdict.OPEN and self._undecided >= UNDECIDED
            if verdict in (Verdict.WRONG, Verdict.NOBODY) or late:
                return window * WINDOW, self._error(id_, window, verdict)
        self._undecided = self._undecided + 1 if undecided else 0
        return None

    def _error(self, id_: int, window: int, verdict: Verdict) -> Diverged:
        name = type(self._windows[id_].machine).__name__
        where = (
            f"the results of state machine {id_} ({name}) for instances {window * WINDOW} to "
            f"{window * WINDOW + WINDOW - 1}"
        )
        if verdict is Verdict.WRONG:
            return Diverged(
                f"{where} are not those of the majority: the state machine is not deterministic, or other code has "
                "changed its state. This node stops applying, but still votes. Keep it running, and let a node with a "
                "new id take its place: `paxos member replace`. Keep its data directory until the new node votes"
            )
        return Diverged(
            f"{where} differ between the nodes, and no majority agrees: the state machine is not deterministic. All "
            "nodes stop applying, because it is not known which nodes are right. Correct the state machine: "
            "paxos.testing.check_determinism helps to find the error"
        )
