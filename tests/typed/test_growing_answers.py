"""A query draws few items from its generator beyond those that fill the largest answer."""

import itertools

import pytest

import paxos
from tests.typed.test_oversized_calls import ACTIONS, MEBIBYTE, Depot

FITTING_MEBIBYTES = 128


@pytest.mark.parametrize("small", [0, 16], ids=["alike", "small at first"])
def test_a_generator_stops_soon_after_the_limit(small: int) -> None:
    steps = itertools.count()
    ACTIONS[:] = [lambda _: (b"" if at < small else MEBIBYTE for at in itertools.islice(steps, 100_000))]
    with pytest.raises(paxos.InvalidValue):
        Depot().read(Depot.look())
    assert FITTING_MEBIBYTES <= next(steps) <= 1.2 * FITTING_MEBIBYTES + 8 * small
