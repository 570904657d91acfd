"""Generates the scopes with two changes of the voters, and explores them.

    python -m proof.explore_changes
    python -m proof.explore_changes reads:2,123,2:rival

Scopes that people write end where their authors expect no fault. These have each sequence of three sets of voters among three
nodes, with enough instances for both changes to come into force. Node 2 leads first, and asks for the first change. It also asks
for the second one, or its rival, node 1, does. Other sequences differ only in the names of the nodes.

Each sequence has three *loads*: no calls, a read at the first leader, and a value that node 3 forwards.

A scope that exceeds the limit of states has not passed. It is named, and the guided search continues with its voters.
"""

from __future__ import annotations

import argparse
import itertools
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from proof.explore import FORWARDS, LEARNING, READING, TABLES, VOTING, Numbers, Scope, explore
from proof.schedules import text_of
from proof.search import Result, search

__all__ = ["LOADS", "STORIES", "Checked", "Story", "check"]

SETS: Final = "1", "2", "3", "12", "13", "23", "123"
LOADS: Final = "writes", "reads", "forwards"
MOST_STATES: Final = 100_000
#: For a scope that is too large.
SEARCH_RUNS: Final = 200


def _has_majority(voters: str, nodes: str) -> bool:
    return 2 * len(set(voters) & set(nodes)) > len(voters)


def _each_node(digits: Sequence[str]) -> Numbers:
    counts = Counter(digits)
    return counts["1"], counts["2"], counts["3"]


@dataclass(frozen=True)
class Story:
    """One generated scope."""

    load: str
    voters: tuple[str, str, str]
    """The first voters, and those after each change."""
    second: str
    """The node that asks for the second change."""

    @property
    def name(self) -> str:
        return f"{self.load}:{','.join(self.voters)}:{'alone' if self.second == '2' else 'rival'}"

    @property
    def leaders(self) -> tuple[str, str, str]:
        """A leader for each set of voters. The last one is needed only to complete the second change."""
        last = self.voters[2]
        return "2", self.second, self.second if self.second in last else last[-1]

    def scope(self) -> Scope:
        elected = [node for node, _ in itertools.groupby(self.leaders)]
        _, between, last = self.voters
        alpha = 2 if self.load == "writes" else 1  # calls multiply the states
        # Rivals that do not hear each other are more dangerous, and have far fewer states. But each needs a majority.
        may_be_apart = all(
            _has_majority(voters, leader + "3") if leader != "3" else _has_majority(voters, "13")
            for leader, voters in zip(self.leaders, self.voters, strict=True)
        )
        apart = may_be_apart and "1" in elected
        if apart and self.voters[0] != "2":
            elected.append("1")  # node 3 has promised the ballot of node 2, and refuses the first ballot of node 1
        return Scope(
            self.name,
            "",
            elections=_each_node(elected),
            values=(0, 0, self.load == "forwards"),
            reads=(0, self.load == "reads", 0),
            voters=self.voters[0],
            changes=(last, between, "") if self.second == "1" else ("", f"{between} {last}", ""),
            alpha=alpha,
            # Each set of voters begins with a take-over or a no-op. A change and alpha - 1 more instances follow.
            instances=2 * (alpha + 1) + 1 + 2 * (self.load == "forwards"),
            apart="12" if apart else "",
            carried={"writes": VOTING | TABLES, "reads": READING | LEARNING, "forwards": VOTING | LEARNING | FORWARDS}[
                self.load
            ],
        )


def _stories() -> Iterator[Story]:
    for load, first, between, last, second in itertools.product(LOADS, SETS, SETS, SETS, "12"):
        if "2" in first and second in between and between not in (first, last):
            yield Story(load, (first, between, last), second)


STORIES: Final = {story.name: story for story in _stories()}


@dataclass(frozen=True)
class Checked:
    states: int
    complete: bool
    """Whether the explorer has tried each order of events. Only then has the scope passed."""
    changes: int
    """The most changes that were complete in one state."""
    violation: str | None
    schedule: str


def check(story: Story, most_states: int = MOST_STATES, runs: int = SEARCH_RUNS) -> Checked:
    """Explores a scope. If it is too large, the guided search plays so many ``runs`` with its voters."""
    states = changes = 0
    with suppress(OverflowError):  # it has more votes or instances than the explorer can number
        result = explore(story.scope(), most_states)
        states, changes = result.states, result.changes
        if result.complete or result.violation is not None:
            return Checked(states, result.complete, changes, result.violation, "\n".join(result.schedule))
    found = search(0, runs=runs, voters=story.voters) if runs else Result()
    return Checked(states, False, changes, found.violation, text_of(found.schedule))


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="make proof KIND=changes ARGS=",
        description="Explores each sequence of two changes of the voters among three nodes. Exit status 1: a violation was found.",
        epilog="Examples: ARGS=reads; ARGS='writes:123,13,1:rival --max-states 20000000'",
    )
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help="the beginning of the names of some scopes (default: all)"
    )
    parser.add_argument(
        "--max-states", type=int, default=MOST_STATES, metavar="N", help="a scope with more states is too large"
    )
    parser.add_argument("--runs", type=int, default=SEARCH_RUNS, help="runs of the guided search for each such scope")
    options = parser.parse_args(arguments)
    stories = [story for name, story in STORIES.items() if name.startswith(tuple(options.names) or "")]
    if not stories:
        parser.error(
            f"no scope has such a name. A name looks like {next(iter(STORIES))}, and its load is one of {', '.join(LOADS)}"
        )
    passed = states = 0
    for story in stories:
        checked = check(story, options.max_states, options.runs)
        if checked.violation is not None:
            print(f"{story.name}: VIOLATION: {checked.violation}, after:\n{checked.schedule}")
            return 1
        if not checked.complete:
            print(f"{story.name}: too large; {options.runs:,} runs of the guided search have found nothing", flush=True)
        passed += checked.complete
        states += checked.states
    print(
        f"{passed} of {len(stories)} scopes have passed, and {len(stories) - passed} are too large. {states:,} states"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
