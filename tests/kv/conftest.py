"""Runs tests that call ``with_server`` on both event loops, because their transports differ in details."""

import asyncio

import pytest
import uvloop

import kv_wire


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    name = metafunc.definition.path.stem
    only_commands = name in ("test_expiry", "test_like_redis", "test_memory", "test_transactions")
    if "with_server" in metafunc.function.__code__.co_names and not only_commands:
        metafunc.parametrize("loop_module", [asyncio, uvloop], indirect=True)


@pytest.fixture(autouse=True)
def loop_module(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv_wire, "run", getattr(request, "param", asyncio).run)
