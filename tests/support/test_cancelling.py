"""The helper that cancels a call at each of its awaits."""

import asyncio

from cancelling import at_every_await


def test_each_await_is_cancelled_before_and_after_its_result_and_in_the_clean_up() -> None:
    notes: list[str] = []

    async def step(name: str) -> None:
        done = asyncio.get_running_loop().create_future()
        done.get_loop().call_soon(lambda: done.done() or done.set_result(None))
        try:
            await done
        except asyncio.CancelledError:
            notes.append(f"{'before' if done.cancelled() else 'after'} {name}")
            raise

    async def call() -> None:
        try:
            await step("work")
        finally:
            await step("clean-up")

    async def main() -> set[tuple[str, ...]]:
        seen = set()
        async for _ in at_every_await(call):
            seen.add(tuple(notes))
            notes.clear()
        return seen

    firsts, seconds = [(), ("before work",), ("after work",)], [(), ("before clean-up",), ("after clean-up",)]
    assert asyncio.run(main()) == {first + second for first in firsts for second in seconds}
