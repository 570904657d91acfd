"""Counts the rare states that the safety rules are for. The counts are those of the whole process."""

from collections import Counter

NAMES: tuple[str, ...]
"""The names of all states. Each begins with the number of its rule, as in "rule 8: a leader fetches a change"."""
ONLY_IN_SEARCH: tuple[str, ...]
"""These states need a deposed leader that lives on, or a very late frame. Only the guided search must reach them."""

def observe_simulations() -> None:
    """From now on, the simulated clusters of this process count, too. Bare clusters always count."""

def counts() -> Counter[str]:
    """How often each state has been reached so far, by its name."""
