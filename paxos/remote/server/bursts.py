"""Keeps a user that writes to many groups at once from monopolizing the applying thread.

The writes to one group share an instance. But each further group needs its own instance, and instances are applied in order of
arrival. So while another user is active, such writes start in bursts, and their user pauses after each burst.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Final

from paxos.group.tasks.completion import complete

#: A burst has this many groups. No pause follows if at most ``FEW_GROUPS`` of them still have a write in flight.
BURST_GROUPS, FEW_GROUPS = 16, 4
_PAUSE_FACTOR: Final = 3  # the pause is this multiple of the duration of the burst
#: In seconds: the polling interval, the idle time that ends a burst, and the longest burst or pause.
_POLL_SECONDS, _IDLE_SECONDS, _LONGEST_BURST_SECONDS = 0.002, 0.01, 1.0


async def pause_after(writes: list[Callable[[], bool]], soon: Callable[[Callable[[], None]], None]) -> float:
    """Waits for a burst, and returns the seconds of its pause. ``soon`` runs a function on the applying thread.

    A burst that is merely blocked, say on a distant node or a majority, does not delay other users, so it gets no pause.
    """
    now = asyncio.get_running_loop().time
    began = worked = now()
    try:
        async with asyncio.timeout(_LONGEST_BURST_SECONDS):
            while writes and (looked := now()) < worked + _IDLE_SECONDS:
                await asyncio.sleep(_POLL_SECONDS)
                reached: Future[None] = Future()
                soon(partial(complete, reached, None))
                await asyncio.wrap_future(reached)
                before, writes = len(writes), [ended for ended in writes if not ended()]
                if len(writes) < before or now() > looked + _IDLE_SECONDS:
                    worked = now()
    except TimeoutError:
        worked = now()
    return min(_PAUSE_FACTOR * (worked - began), _LONGEST_BURST_SECONDS)
