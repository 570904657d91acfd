"""A disk without room for checkpoints: the node says so briefly, and needs no help when there is room again."""

import asyncio
import errno
from typing import Any
from unittest.mock import Mock

import pytest

from failing import LARGE, Failing, Sum
from paxos.group.checkpoints.unapplied import Unapplied

pytestmark = pytest.mark.slow


def no_room(*_: object, **__: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize(("freed", "seconds"), [(1 << 30, 5), (0, 65)], ids=["room", "quota"])
def test_an_idle_group_repeats_a_checkpoint_that_had_no_room(freed: int, seconds: float) -> None:
    async def story() -> None:
        node, checkpoints = sim.node(1), sim.cluster.replicas[0].side(0).checkpoints
        await node.execute(b"1")
        checkpoints._free = lambda: 0
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(type(checkpoints._maker), "make", attempts := Mock(side_effect=no_room))
            with pytest.raises(OSError, match="No space"):
                await node.admin.checkpoint()
            await asyncio.sleep(100)
            assert (await node.status()).checkpoint_error
        checkpoints._free = lambda: freed
        await sim.until(lambda: node.status().result().checkpoint_error is None, seconds)
        assert (await node.status()).checkpoint
        assert attempts.call_count == 2  # one in a minute

    with Failing(Sum) as sim:
        sim.run(story())


def test_a_fetched_checkpoint_ends_the_alarm_too() -> None:
    async def story() -> None:
        node, checkpoints = sim.node(3), sim.cluster.replicas[2].side(0).checkpoints
        await node.execute(b"1")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(type(checkpoints._maker), "make", no_room)
            with pytest.raises(OSError, match="No space"):
                await node.admin.checkpoint()
        sim.partition([3], [1, 2])
        for _ in range(50):
            await sim.node(1).execute(LARGE)
        sim.heal()
        await sim.until(lambda: checkpoints.installed)
        await sim.until(lambda: node.status().result().checkpoint_error is None, 5)

    with Failing(Sum) as sim:
        sim.run(story())


def test_a_copy_that_fails_again_and_again_is_logged_once() -> None:
    alarms: Any = Mock()
    unapplied = Unapplied(Mock(), Mock(), Mock(), alarms, Mock())
    for number in (errno.ENOSPC, errno.ENOSPC, errno.EIO):
        unapplied._failed(OSError(number, "the disk says no"))
    assert alarms.log.call_count == 2
