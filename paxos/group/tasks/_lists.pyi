"""The loops over the values of ``execute_many`` and ``propose_many``."""

from collections.abc import Callable, Sequence
from typing import Any

__test__: dict[str, str]

def cuts(values: Sequence[bytes], most_bytes: int, most_values: int, large: int) -> list[int]:
    """Divides values into chunks that fit into an instance. Returns the end index of each chunk.

    A value of more than ``large`` bytes gets a chunk of its own.
    """

def formed(forms: Sequence[Callable[[Any], object] | None], results: Sequence[object]) -> tuple[list[object], int]:
    """Passes each result through its form. Returns the outcomes, and how many of them are exceptions of commands."""
