"""A node lets its engine delay instances only while workers read its rows, and nobody reads or subscribes at the node."""

import asyncio
import os
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, book, story, until
from paxos.native.engine._sharing import SharedGroup
from paxos.recipes import Counter
from paxos.remote.client.seats import attach
from paxos.remote.rpc.user_credentials import UserCredentials
from paxos.remote.server import seats
from paxos.remote.server.endpoint import SHARES_ROWS

pytestmark = [pytest.mark.slow, pytest.mark.linux_calls]


@story
async def test_reads_and_subscribers_at_the_node_end_the_delay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[bool] = []

    class Board:
        def __init__(self, *arguments: Any) -> None:
            self.real, self.allow_delay = SharedGroup(*arguments), told.append

        def __getattr__(self, name: str) -> Any:
            return getattr(self.real, name)

    monkeypatch.setattr(seats, "SharedGroup", Board)
    SHARES_ROWS.set(True)
    address = book(1)[1]
    async with paxos.Node.open(tmp_path, node_id=1, cluster=book(1), state_machine=Counter, serve=address) as node:
        await node.execute(Counter.add("a", 1), timeout=DEADLINE)
        assert node._server is not None
        assert node._server.seats is not None
        offer, user = node._server.seats.offer, UserCredentials(None, None)
        seat, _, board, line = await asyncio.to_thread(attach, address, offer, user, "", 0, DEADLINE)
        os.close(board)
        with closing(seat), line:
            await until(lambda: told == [True], "a second has passed without a read")
            await node.read(Counter.total("a"), consistency="stale")
            await until(lambda: told == [True, False, True], "the read has ended the delay for a second")
            async with node.events():
                assert told == [True, False, True, False]
            await until(lambda: told == [True, False, True, False, True], "the subscriber has left")
        await until(lambda: told == [True, False] * 3, "the worker has left")
