"""Random numbers that all nodes agree on (rule 37). The replay of old logs depends on these algorithms, so never change them."""

import bisect
import hashlib
import itertools
import math
import threading
from collections.abc import Callable, Iterable, MutableSequence, Sequence
from typing import Any, Final

#: The threads that are in ``validate``. They must not draw numbers, or they would consume those of an instance on another thread.
VALIDATING: Final[set[int]] = set()


class AgreedRandom:
    """The class of ``self.paxos.random``. Its methods behave like those of :class:`random.Random`.

    It has its own algorithms, because those of Python may change. For a state machine of bytes, its numbers can be
    computed from the log.
    """

    __slots__ = ("_draws", "_seed", "_seed_now")

    def __init__(self, seed_now: Callable[[], bytes]) -> None:
        self._seed_now = seed_now
        self._seed, self._draws = b"", 0

    def randbytes(self, n: int) -> bytes:
        """Returns ``n`` bytes."""
        if VALIDATING and threading.get_ident() in VALIDATING:
            raise TypeError("validate() runs on one node only, so use the modules random and uuid there")
        if n < 0:
            raise ValueError(f"cannot draw {n} bytes")
        if (seed := self._seed_now()) != self._seed:
            self._seed, self._draws = seed, 0
        self._draws += 1
        return hashlib.shake_128(b"%b %d" % (seed, self._draws)).digest(n)

    def getrandbits(self, k: int) -> int:
        """Returns an integer of ``k`` bits."""
        if k < 0:
            raise ValueError(f"cannot draw {k} bits")
        return int.from_bytes(self.randbytes((k + 7) // 8), "big") >> (-k % 8)

    def _below(self, end: int) -> int:
        return self.getrandbits(end.bit_length() + 64) % end  # the 64 extra bits keep the bias below 2**-64

    def random(self) -> float:
        """Returns a float in the range [0, 1)."""
        return self.getrandbits(53) / (1 << 53)

    def uniform(self, a: float, b: float) -> float:
        """Returns a number from ``a`` to ``b``."""
        return a + (b - a) * self.random()

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:
        """Returns a number of a range. Raises ValueError if the range is empty."""
        numbers = range(0, start, step) if stop is None else range(start, stop, step)
        if not numbers:
            raise ValueError(f"cannot draw from the empty {numbers}")
        return numbers[self._below(numbers.index(numbers[-1]) + 1)]  # len() overflows at 2**63

    def randint(self, a: int, b: int) -> int:
        """Returns an integer from ``a`` to ``b``, inclusive."""
        return self.randrange(a, b + 1)

    def choice[T](self, seq: Sequence[T]) -> T:
        """Returns one item. Raises IndexError if there is none."""
        if not len(seq):
            raise IndexError("cannot choose from an empty sequence")
        return seq[self._below(len(seq))]

    def choices[T](self, population: Sequence[T], weights: Iterable[float] | None = None, *, k: int = 1) -> list[T]:
        """Returns ``k`` items. An item may be drawn several times."""
        if weights is None:
            return [self.choice(population) for _ in range(k)]
        sums = list(itertools.accumulate(weights))
        if len(sums) != len(population) or not sums or not 0 < sums[-1] < math.inf:
            raise ValueError("each item needs one weight, and the sum of the weights must be finite and above 0")
        return [population[bisect.bisect(sums, self.random() * sums[-1], 0, len(sums) - 1)] for _ in range(k)]

    def sample[T](self, population: Sequence[T], k: int) -> list[T]:
        """Returns the items at ``k`` different indexes. Raises ValueError if there are fewer than ``k`` items."""
        if not isinstance(population, Sequence):
            raise TypeError(f"cannot draw from a {type(population).__name__}: give a list")
        if not 0 <= k <= len(population):
            raise ValueError(f"cannot draw {k} of {len(population)} items")
        moved: dict[int, int] = {}  # a sparse Fisher-Yates shuffle, which avoids listing all indexes
        drawn = []
        for first in range(k):
            index = first + self._below(len(population) - first)
            drawn.append(population[moved.get(index, index)])
            moved[index] = moved.get(first, first)
        return drawn

    def shuffle(self, x: MutableSequence[Any]) -> None:
        """Puts the items into a random order."""
        for index, item in enumerate(self.sample(list(x), len(x))):
            x[index] = item


def rewind(numbers: AgreedRandom) -> None:
    """Takes back the draws of the last instance. This is not a method, because only the node may call it."""
    numbers._draws = 0
