"""A client resolves host names on threads of its own."""

import threading
from unittest import mock

import pytest

from nodes import DEADLINE, story
from paxos.remote.client import names


@story
async def test_a_name_resolves_again_after_threads_have_run_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(names, "look_up", lambda host: ["10.0.0.1"])
    name = names.HostName("db.test")
    no_threads = mock.patch.object(threading.Thread, "start", side_effect=RuntimeError("can't start new thread"))
    with no_threads, pytest.raises(OSError, match="can't start new thread"):
        await name.resolve(DEADLINE)
    assert await name.resolve(DEADLINE) == ["10.0.0.1"]
    with no_threads:
        assert await name.resolve(DEADLINE) == ["10.0.0.1"]
