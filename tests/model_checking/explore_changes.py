"""Generates the scopes with two changes of the voters, and explores them.

    python -m model_checking.explore_changes
    python -m model_checking.explore_changes reads:2,123,2:rival

Scopes that people write end where their authors expect no fault. These have each sequence of three sets of voters among three
nodes, with enough instances for both changes to come into force. Node 2 leads first, and asks for the first change. It also asks
for the second one, or its rival, node 1, does. Other sequences differ only in the names of the nodes.

Each sequence has three *loads*: no calls, a read at the first leader, and a value that node 3 forwards.

A scope has not passed if it exceeds the limit of states, or never completes the second change. It is named, and the guided
search continues with its voters.
"""

import argparse
import itertools
import sys
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from model_checking.adversary import Plot
from model_checking.explore import FORWARDS, LEARNING, READING, TABLES, VOTING, Numbers, Scope, explore
from model_checking.schedules import text_of
from model_checking.search import Result, search

__all__ = ["LOADS", "STORIES", "Checked", "Story", "check"]

SETS: Final = "1", "2", "3", "12", "13", "23", "123"
#: The loads, each with its subject in the guided search.
LOADS: Final = {"writes": "changes", "reads": "reads", "forwards": "calls"}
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
        alpha = 1 if self.load == "forwards" else 2  # with 1, no change is ever pending, which matters for reads
        # Rivals that do not hear each other are more dangerous, and have far fewer states. But each needs a majority.
        may_be_partitioned = all(
            _has_majority(voters, leader + "3") if leader != "3" else _has_majority(voters, "13")
            for leader, voters in zip(self.leaders, self.voters, strict=True)
        )
        partitioned = may_be_partitioned and "1" in elected
        if partitioned and self.voters[0] != "2":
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
            partitioned="12" if partitioned else "",
            quiet=True,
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
    why_not_passed: str | None
    """None if the model checker has tried each order of events, and some of them complete both changes."""
    violation: str | None
    schedule: str


def check(story: Story, most_states: int = MOST_STATES, runs: int = SEARCH_RUNS, *, progress: bool = False) -> Checked:
    """Explores a scope. Unless it passes, the guided search plays so many ``runs`` with its voters."""
    states, why = 0, "too large"
    with suppress(OverflowError):  # it has more votes or instances than the model checker can number
        result = explore(story.scope(), most_states, progress=progress)
        if result.violation is not None:
            return Checked(result.states, "a violation", result.violation, "\n".join(result.schedule))
        if result.complete and result.changes == 2:
            return Checked(result.states, None, None, "")
        states, why = (
            result.states,
            "its frames or elections do not suffice for both changes" if result.complete else why,
        )
    plot = Plot(LOADS[story.load], story.voters)
    found = search(zlib.crc32(story.name.encode()), runs=runs, plot=plot) if runs else Result()
    return Checked(states, why, found.violation, text_of(found.schedule))


def _is_named(name: str, given: str) -> bool:
    return f"{name}:".startswith(f"{given}:")


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="make model-check-changes ARGS=",
        description="Explores each sequence of two changes among three nodes. Exit status 1: a violation was found.",
        epilog="Examples: ARGS=reads; ARGS='writes:123,13,1:rival --max-states 20000000'",
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="a scope, or the first parts of a name (default: all)")
    parser.add_argument(
        "--max-states", type=int, default=MOST_STATES, metavar="N", help="a scope with more states is too large"
    )
    parser.add_argument("--runs", type=int, default=SEARCH_RUNS, help="runs of the guided search for each such scope")
    options = parser.parse_args(arguments)
    if options.max_states <= 0 or options.runs <= 0:
        parser.error("--max-states and --runs must be positive")
    for given in options.names:
        if not any(_is_named(name, given) for name in STORIES):
            parser.error(
                f"no scope is named {given}. A name looks like reads:2,123,2:rival. The loads are {', '.join(LOADS)}"
            )
    stories = [
        story for name, story in STORIES.items() if any(_is_named(name, given) for given in options.names or LOADS)
    ]
    passed = states = 0
    for story in stories:
        checked = check(story, options.max_states, options.runs, progress=sys.stderr.isatty())
        if checked.violation is not None:
            print(f"{story.name}: VIOLATION: {checked.violation}, after:\n{checked.schedule}")
            return 1
        if checked.why_not_passed is None:
            passed += 1
        else:
            print(f"{story.name}: not passed: {checked.why_not_passed}", flush=True)
        states += checked.states
    print(f"{passed} of {len(stories)} scopes have passed, with {states:,} states in all")
    if passed < len(stories):
        print(f"in each of the others, {options.runs:,} runs of the guided search have found nothing")
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        print("\nstopped; nothing was found so far", file=sys.stderr)
        sys.exit(130)
