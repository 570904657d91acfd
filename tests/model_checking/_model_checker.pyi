"""Breadth-first search over all states of three real cores in a small scope. Use it through ``model_checking.explore``."""

from collections.abc import Sequence
from typing import Self, final

type _Step = tuple[int, str, int, bytes | None, list[tuple[int, bytes]], dict[int, bytes], bool]

WRONGS: dict[int, str | None]
SHORTCUTS: dict[int, str]

@final
class ModelChecker:
    """One search. Each call of :meth:`run` continues it."""

    def __new__(
        cls,
        *,
        window: int,
        instances: int,
        carried: int,
        elections: Sequence[int],
        values: Sequence[int],
        expiries: Sequence[int],
        crashes: Sequence[int],
        all_crashes: int,
        voters: int,
        alpha: int,
        changes: Sequence[Sequence[int]],
        losses: Sequence[int],
        tables: bool,
        reads: Sequence[int],
        partitioned: int,
        quiet: bool,
        plain: bool = False,
    ) -> Self: ...
    def run(self, states: int) -> bool:
        """Expands this many states. Returns True if all are expanded or a violation was found."""

    def counts(self) -> dict[str, int]: ...
    def shortcuts(self) -> dict[str, int]:
        """The number of steps in which a leader has answered a question without a round, for each situation that has one."""

    def wrong(self) -> str | None:
        """The violation that was found, or None."""

    def schedule(self) -> list[_Step]:
        """The shortest schedule that leads to the violation."""
