"""A call with many values is cut into batches, and tells the truth about each value (rule 18)."""

import asyncio
from itertools import pairwise, product
from typing import Any

import pytest

from paxos.errors import ConfigError, NotAvailable, OutcomeUnknown, Overloaded, PartialOutcome
from paxos.group.tasks.completion import BatchRefused, cuts, in_batches

pytestmark = pytest.mark.slow


def test_each_batch_is_as_long_as_the_limits_allow() -> None:
    for *sizes, room, count, large in product(*[(0, 1, 6)] * 4, (8, 9, 14, 99), (1, 3), (4, 5, 99)):
        ends = cuts([*map(bytes, sizes)], room, count, large)
        assert ends[-1] == 4
        for start, end in pairwise([0, *ends]):
            fit = [
                n for n in range(1, count + 1) if sum(4 + size for size in sizes[start:][:n]) <= min(room, large + 4)
            ]
            assert end == min(4, start + max(fit, default=1))


def test_each_value_gets_its_outcome_whatever_happens_to_each_batch() -> None:
    #: What `send` raises for a batch of two values, and the types of their outcomes.
    fates: dict[Any, list[type]] = {
        None: [bytes, bytes],
        (partly := PartialOutcome("", [b"", OutcomeUnknown()])): [bytes, OutcomeUnknown],
        BatchRefused(None, TypeError()): [NotAvailable, TypeError],
        **{
            error_type(""): [error_type, error_type]
            for error_type in (Overloaded, ConfigError, TypeError, OutcomeUnknown)
        },
    }

    async def check(story: tuple[Any, ...]) -> None:
        async def send(batch: list[bytes], is_rest: bool) -> list[bytes]:
            assert is_rest is bool(sent)
            sent.extend(batch)
            if error := story[batch[0][0] // 2]:
                raise error
            return batch

        values, sent = [bytes([n]) for n in range(2 * len(story))], list[bytes]()
        tried = story[: next((at + 1 for at, each in enumerate(story) if each not in (None, partly)), None)]
        wanted = [error_type for each in tried for error_type in fates[each]]
        (got,) = await asyncio.gather(in_batches(values, 1000, 2, send), return_exceptions=True)
        assert sent == values[: len(wanted)]
        if not any(story):
            assert got == values
        elif bytes in wanted or (OutcomeUnknown in wanted and sent != values):
            assert isinstance(got, PartialOutcome), story
            assert [*map(type, got.outcomes)] == wanted + [NotAvailable] * (len(values) - len(sent))
        else:  # one error is true of all values
            assert type(got) is wanted[1]

    with asyncio.Runner() as runner:
        for story in (*product(fates), *product(fates, repeat=3)):
            runner.run(check(story))
