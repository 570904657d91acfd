"""The name of a new container often does not resolve at first."""

import socket

import pytest

from paxos.config import doubts


def test_a_name_that_does_not_resolve_is_not_taken_for_ipv6(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    assert not [text for text in doubts(1, {1: ("new.test", 1)}, "0.0.0.0", bootstrapped=True) if "IPv6" in text]
