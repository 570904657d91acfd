"""``paxos members`` for a cluster with many groups."""

from __future__ import annotations

import asyncio
import dataclasses
import json
from pathlib import Path
from typing import Any

import pytest

from mirror_machines import Journal
from nodes import DEADLINE, cluster
from paxos.cli import main
from paxos.node.groups import Groups


def test_groups_with_something_under_way_come_first(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    options: Any = {"kinds": {"journal": Journal}, "serve": "unix:socket"}

    async def members(*more: str) -> list[str]:
        assert await asyncio.to_thread(main, ["members", "--at", "unix:socket", *more]) == 0
        return [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]

    async def story() -> None:
        async with cluster(tmp_path, 1, mirror=False, **options) as nodes:
            group = await nodes[1].create_group("calm", kind="journal", timeout=DEADLINE)
            await group.propose(b"value", timeout=DEADLINE)
            assert json.loads((await members("--json"))[0])["groups"] == [
                {"name": "calm", "kind": "journal", "id": 1, "here": True, "master": 1, "voters": [1],
                 "joining": [], "leaving": []}
            ]  # fmt: skip
            (calm,) = nodes[1].groups()
            stuck = dataclasses.replace(calm, name="stuck", master=None, joining=(2,), leaving=(1,))
            away = dataclasses.replace(calm, name="away", master=None, instance=None)
            monkeypatch.setattr(Groups, "infos", lambda self: [*[calm] * 998, away, stuck])
            lines = await members()
            assert lines[-21] == "stuck none 1 node 2 joins, node 1 leaves, waits for a master"
            assert lines[-1].startswith("… and 980 more")
            assert (await members("--all"))[-999:] == [*["calm 1 1"] * 998, "away ask a voter 1"]

    asyncio.run(story())
