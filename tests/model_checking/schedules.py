"""A schedule is a list of moves for a bare cluster. As text, it has one move in each line, and a test can replay it:

    cluster nodes=4 voters=123
    stand 1
    talk 12 frames=3
    change 1 134

The first line has the arguments of ``BareCluster``, and each other line calls one of its methods: see _bare_cluster.pyi.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from model_checking._bare_cluster import BareCluster

__all__ = ["Move", "Schedule", "parse", "play", "replay", "shrink", "text_of"]

#: The arguments that are texts although they consist of digits, by name or by (move, position).
SETS_OF_NODES: Final = {"voters", "observers", "learners", "slow_clocks", ("talk", 0), ("change", 1), ("connect", 1)}
#: The options without a value.
SWITCHES: Final = {"named", "far", "small_queue", "shield", "twice", "backwards", "lost", "runs_on", "shared"}


class Move(NamedTuple):
    name: str
    arguments: tuple[Any, ...]
    options: dict[str, Any]

    def __str__(self) -> str:
        options = [name if value is True else f"{name}={value}" for name, value in self.options.items()]
        return " ".join([self.name, *map(str, self.arguments), *options])


Schedule = Sequence[Move]


def text_of(schedule: Schedule) -> str:
    return "\n".join(map(str, schedule))


def parse(text: str) -> list[Move]:
    """Reads the text of a schedule. A ``#`` begins a comment."""
    lines = [line.partition("#")[0].split() for line in text.splitlines()]
    return [_move(*words) for words in lines if words]


def _move(name: str, *words: str) -> Move:
    def value(place: object, word: str) -> int | str:
        return int(word) if word.isdecimal() and place not in SETS_OF_NODES else word

    arguments: list[int | str] = []
    options: dict[str, Any] = {}
    for word in words:
        option, equals, given = word.partition("=")
        if option in SWITCHES:
            options[option] = True
        elif equals:
            options[option] = value(option, given)
        else:
            arguments.append(value((name, len(arguments)), word))
    move = Move(name, tuple(arguments), options)
    if sorted(str(move).split()) != sorted([name, *words]) or name.startswith("_") or (name == "cluster" and arguments):
        raise ValueError(
            f"the move '{name} {' '.join(words)}' is wrong. tests/model_checking/_bare_cluster.pyi lists the moves"
        )
    return move


def play(schedule: Schedule) -> BareCluster:
    """Returns a new cluster after these moves. Raises ValueError for a move that does not exist, or has wrong arguments."""
    if not schedule or schedule[0].name != "cluster":
        raise ValueError("a schedule begins with a line such as 'cluster nodes=4 voters=123'")
    move = schedule[0]
    try:
        cluster = BareCluster(**move.options)
        for move in schedule[1:]:
            getattr(cluster, move.name)(*move.arguments, **move.options)
    except (AttributeError, TypeError, LookupError, ValueError, OverflowError) as error:
        raise ValueError(
            f"the move '{move}' is wrong: {error!r}. tests/model_checking/_bare_cluster.pyi lists the moves"
        ) from error
    return cluster


def replay(text: str) -> str | None:
    """Plays the text of a schedule, and returns the first broken rule."""
    return play(parse(text)).violation


def _kind(violation: str | None) -> str:
    """A violation without its node and its instance."""
    return re.sub(r" \((group \d+, )?node \d+, instance \d+\)$", "", violation or "")


def shrink(schedule: Schedule) -> list[Move]:
    """Returns a schedule that breaks the same rule, and in which each move and each option is needed."""
    best, kind = list(schedule), _kind(play(schedule).violation)
    while True:
        simpler = next((each for each in _simpler(best) if _kind(play(each).violation) == kind), None)
        if simpler is None:
            return best
        best = simpler


def _simpler(schedule: list[Move]) -> Iterator[list[Move]]:
    """Yields the schedule without some of its moves, the most first. Then yields it without single options."""
    length = len(schedule) // 2
    while length:
        for at in range(len(schedule) - length, 0, -max(length // 4, 1)):
            yield schedule[:at] + schedule[at + length :]
        length = length // 2 if length > 4 else length - 1
    for at, move in enumerate(schedule):
        for option in sorted(move.options.keys() - {"nodes", "voters"}):
            rest = {name: value for name, value in move.options.items() if name != option}
            yield [*schedule[:at], move._replace(options=rest), *schedule[at + 1 :]]
