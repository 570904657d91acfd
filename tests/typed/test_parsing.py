"""Nodes may open in several threads, but only one thread may parse at a time (cpython#106905)."""

from __future__ import annotations

import ast
from concurrent.futures import ThreadPoolExecutor

import pytest

from paxos.typed.codec import hints
from sources import TOP


def test_no_other_thread_can_begin_while_one_parses(monkeypatch: pytest.MonkeyPatch) -> None:
    with ThreadPoolExecutor(1) as other, monkeypatch.context() as patch:
        patch.setattr(ast, "parse", lambda *_: other.submit(hints._parsing.acquire, False).result())
        has_begun = hints.parsed("")
    assert not has_begun


def test_the_package_parses_only_with_the_lock() -> None:
    files = (TOP / "paxos").rglob("*.py")
    assert [each.name for each in files if b"ast.parse(" in each.read_bytes()] == ["hints.py"], "use hints.parsed()"
