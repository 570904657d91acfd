"""All four TCP ports of a node listen in the same way."""

import errno
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import Journal
from paxos.cli.run_redis_port import RedisPort
from paxos.cli.run_settings import RedisSettings, RunSettings
from paxos.config import doubts
from paxos.offline.doctor import Doctor
from ports import free_port

pytestmark = pytest.mark.slow

PORTS = ["bind", "serve", "metrics", "redis.bind"]


@contextmanager
def listening(option: str, host: str, folder: Path) -> Iterator[int]:
    port, cluster = free_port(), {1: f"127.0.0.1:{free_port()}"}
    if option == "redis.bind":
        (password := folder / "password").write_text("for-tests")
        redis = RedisSettings(bind=f"{host}:{port}", password_file=password)
        with closing(RedisPort(RunSettings(node_id=1, cluster=cluster, redis=redis), redis).socket):
            yield port
    else:
        options: dict[str, Any] = {option: f"{host}:{port}", "insecure": True, "auto_init": True, "mirror": False}
        with paxos.SyncNode.open(folder / "data", node_id=1, cluster=cluster, state_machine=Journal, **options):
            yield port


def accepts(host: str, port: int) -> bool:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as client:
        return client.connect_ex((host, port)) == 0


@pytest.fixture(autouse=True)
def names(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve, table = (
        socket.getaddrinfo,
        {"own.test": ["127.0.1.1"], "six.test": ["::1"], "two.test": ["2001:db8::1", "127.0.0.1"]},
    )
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda host, *a, **k: [each for ip in table.get(host, [host]) for each in resolve(ip, *a, **k)]
    )  # fmt: skip


@pytest.mark.parametrize("option", PORTS)
@pytest.mark.parametrize(
    ("host", "families"), [("[::]", (True, True)), ("0.0.0.0", (True, False)), ("two.test", (True, False))]
)
def test_the_families_of_an_address(option: str, host: str, families: tuple[bool, bool], tmp_path: Path) -> None:
    with listening(option, host, tmp_path) as port:
        assert (accepts("127.0.0.1", port), accepts("::1", port)) == families


@pytest.mark.parametrize("option", PORTS)
def test_the_any_address_works_without_ipv6(option: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class OnlyIPv4(socket.socket):
        def __init__(self, family: int = -1, *more: Any, **keywords: Any) -> None:
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
            super().__init__(family, *more, **keywords)

    monkeypatch.setattr(socket, "socket", OnlyIPv4)
    with listening(option, "[::]", tmp_path) as port:
        assert accepts("127.0.0.1", port)


@pytest.mark.parametrize("option", PORTS[1:])
@pytest.mark.parametrize(("host", "warned"), [("own.test", True), ("localhost", False), ("127.0.1.1", False)])
def test_a_name_that_resolves_to_loopback_is_reported(
    option: str, host: str, warned: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with listening(option, host, tmp_path) as port:
        assert ("resolves to 127.0.1.1" in caplog.text) == warned
    address = f"{host}:{port}"
    redis, options = (address, {}) if option == "redis.bind" else (None, {option: address})
    findings = Doctor(tmp_path, paxos.Options(**options)).ports(redis)
    assert [option in each.text and "127.0.1.1" in each.text for each in findings] == [True] * warned


@pytest.mark.parametrize(
    ("own", "bound", "warned"),
    [
        ("six.test", "0.0.0.0", True),
        ("2001:db8::1", "0.0.0.0", True),
        ("six.test", "::", False),
        ("two.test", "0.0.0.0", False),
    ],
)
def test_a_node_that_has_only_ipv6_and_listens_on_ipv4_is_reported(own: str, bound: str, warned: bool) -> None:
    assert any("IPv6" in text for text in doubts(1, {1: (own, 1)}, bound, bootstrapped=True)) == warned
