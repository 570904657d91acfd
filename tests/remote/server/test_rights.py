"""Users, rights and TLS at a TCP address of ``serve=``. The tests in ``tests/kv`` cover the files that both ports read."""

import asyncio
import io
import logging
import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import hiredis
import pytest

import paxos
from kv_certificates import certificate
from nodes import DEADLINE, book
from paxos.cli import main
from paxos.kv import KvStateMachine
from paxos.recipes import Dict
from paxos.remote.rpc import rights
from paxos.remote.server import budgets, endpoint, handlers, tls_transport, unauthenticated
from ports import free_port

pytestmark = pytest.mark.slow

USERS = """
user admin on >hunter2-admin ~* +@all
user app on >hunter2-app ~* +@all -@dangerous
user reader on >hunter2-reader ~* +@read
user writer on >hunter2-writer ~* +@write
user operator on >hunter2-operator ~* +@admin +paxos.status
user keyless on >hunter2-keyless +@read +@write
user gone off >hunter2-gone ~* +@all
"""


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.DEBUG, "paxos")
    Path("acl").write_text(USERS)
    Path("password").write_text("hunter2\n")
    yield
    assert not [record for record in caplog.get_records("call") if "hunter2" in record.getMessage()]


def usual(port: int, host: str = "127.0.0.1") -> dict[str, Any]:
    return {"node_id": 1, "cluster": book(1), "state_machine": Dict, "serve": f"{host}:{port}", "mirror": False}


@contextmanager
def serving(host: str = "127.0.0.1", **options: Any) -> Iterator[int]:
    port = free_port()
    with paxos.SyncNode.open("data", **usual(port, host), **options) as node:
        node.wait_ready(DEADLINE)
        yield port


def connect(port: int, user: str, **more: Any) -> paxos.SyncClient:
    return paxos.connect_sync(f"127.0.0.1:{port}", timeout=DEADLINE, user=user, password=f"hunter2-{user}", **more)


def ask(sock: socket.socket, *words: Any) -> Any:
    sock.sendall(hiredis.pack_command(words))
    parser = hiredis.Reader()
    while (reply := parser.gets()) is False:
        data = sock.recv(1 << 16)
        assert data, "the node has closed the connection"
        parser.feed(data)
    return reply


def until_closed(sock: socket.socket) -> bytes:
    data = b""
    with suppress(ConnectionResetError):
        while part := sock.recv(1 << 16):
            data += part
    return data


def test_each_call_and_command_needs_its_right() -> None:
    """Tries all rows of the tables, so also those that are added later."""
    known = {*endpoint.ServeGate.port.rights, rights.ANY_USER, rights.EVERYBODY}
    assert {call.right for call in handlers.CALLS.values()} <= known
    admin = {name for name, right in endpoint.ServeGate.port.rights.items() if "admin" in right.categories.split()}
    assert {call.right for call in handlers.CALLS.values()} - admin == rights.FOR_PROGRAMS
    harmless = {
        b"HELLO",
        b"READY",
        b"STATUS",
        b"LEADER",
        b"MEMBERS",
        b"GROUPS",
        b"NEXTLEADER",
        b"NEXTMEMBERS",
        b"NEXTGROUPS",
        b"WAITING",
        b"CATCHUP",
        b"LOCATE",
        b"LOCALREADS",
    }
    admin = set(
        b"BACKUP CHANGEMEMBERS CHECKPOINT DROPGROUP RESETTIME SETEVENTLIMIT SETKEYLIFETIME SETKEYLIMIT SETLEASE SETQUOTA "
        b"FINDGROUP PURGE "
        b"ARCHIVED PLANRESTORE BEGINRESTORE SEEDMANIFEST SEEDPIECE ENDRESTORE CANCELRESTORE "
        b"SETREPLICAS PLANMOVES MOVEGROUPS UNUSEDDATA DROPDATA TABLESLEFT "
        b"NEXTFAILURE RESUME SETVOTERS SKIP TRANSFER TRANSFERALL UPGRADE OVERVIEW".split()
    )
    calls = set(handlers.CALLS) - {b"PING", b"AUTH"}
    writes = calls - harmless - admin - {b"READ", b"EVENTS"}
    allowed = {
        "": set(), "keyless": harmless - {b"WAITING", b"LOCATE"}, "reader": harmless | {b"READ", b"EVENTS"},
        "writer": harmless | writes, "app": calls - admin, "operator": harmless | admin,
    }  # fmt: skip
    with serving(access=paxos.Access(acl_file="acl")) as port:
        for user, names in allowed.items():
            for group in ("", "some"):
                replies = {}
                # An unauthenticated client may send only 32 commands.
                for some in sorted(calls)[::2], sorted(calls)[1::2]:
                    with socket.create_connection(("127.0.0.1", port), DEADLINE) as sock:
                        assert not user or ask(sock, "AUTH", user, f"hunter2-{user}") == b"OK"
                        replies |= {name: ask(sock, "CALL", 1, group, name, 5)[1] for name in some}
                assert {name for name, reply in replies.items() if "AccessDenied" not in str(reply)} == (
                    set() if user == "keyless" and group else names
                )
            if user != "operator":
                with socket.create_connection(("127.0.0.1", port), DEADLINE) as sock:
                    assert not user or ask(sock, "AUTH", user, f"hunter2-{user}") == b"OK"
                    assert str(ask(sock, "acl", "load")).startswith("NOPERM" if user else "NOAUTH")


def test_clients_authenticate_and_get_typed_errors() -> None:
    with serving(access=paxos.Access(acl_file="acl")) as port:
        with connect(port, "writer") as writer, connect(port, "reader") as reader:
            writer.execute(Dict.set("k", 1))
            with pytest.raises(paxos.AccessDenied, match=r"the user reader lacks the right \+write"):
                reader.execute(Dict.set("k", 2))
            with pytest.raises(paxos.AccessDenied, match=r"the user writer lacks the right \+read"):
                writer.read(Dict.get("k"))
            assert reader.read(Dict.get("k")) == 1
        attempts: list[Any] = [{}, {"password": "hunter2"}, {"user": "hunter2-app", "password": "app"}]
        for credentials in [*attempts, {"user": "gone", "password": "hunter2-gone"}]:
            with pytest.raises(paxos.AccessDenied, match=f"127.0.0.1:{port}: .*password") as caught:
                paxos.connect_sync(f"127.0.0.1:{port}", timeout=DEADLINE, **credentials)
            assert "hunter2" not in str(caught.value)


def test_a_client_goes_on_at_a_node_that_takes_its_password() -> None:
    Path("other").write_text("another")
    with serving(access=paxos.Access(password_file="other")) as first:
        options = usual(free_port())
        with (
            paxos.SyncNode.open("second", **options, access=paxos.Access(password_file="password")),
            paxos.connect_sync(
                [f"127.0.0.1:{first}", options["serve"]], timeout=DEADLINE, password=b"hunter2"
            ) as client,
        ):
            assert client.status().node_id == 1


@pytest.mark.parametrize("threads", [False, True])
def test_a_public_address_needs_protection_or_raises_the_alarm(threads: bool) -> None:
    def alarms_of(**options: Any) -> dict[str, int]:
        options |= usual(free_port(), "0.0.0.0")

        async def run() -> dict[str, int]:
            async with paxos.Node.open("data", **options) as node:
                return dict((await node.status()).alarms)

        if not threads:
            return asyncio.run(run())
        with paxos.SyncNode.open("data", **options) as node:
            return dict(node.status().alarms)

    authority, _ = certificate(Path("tls"))
    Path("free").write_text("user guest on nopass +ping")
    for options in (
        {"secret": bytes(32)},
        {"access": paxos.Access(tls="tls")},
        {"access": paxos.Access(acl_file="free")},
    ):
        with pytest.raises(paxos.ConfigError, match=r"other machines may reach 0\.0\.0\.0:.*insecure=True"):
            alarms_of(**options)
    assert not Path("data").exists()
    assert alarms_of(insecure=True) == {"insecure": 1}
    assert alarms_of(insecure=True, access=paxos.Access(password_file="password")) == {}
    assert alarms_of(access=paxos.Access(tls="tls", client_ca=authority)) == {}


def test_options_that_would_protect_nothing_are_refused() -> None:
    for serve in (None, "unix:socket"):
        with pytest.raises(paxos.ConfigError, match="access= needs a TCP address"):
            paxos.Options(serve=serve, access=paxos.Access(acl_file="acl"))
    attempts: list[Any] = [
        {"password": ["hunter2"]},
        {"password": ""},
        {"tls_cert": "a"},
        {"tls_key": "a"},
        {"tls_ca": "a"},
    ]
    for credentials in attempts:
        with pytest.raises(paxos.ConfigError) as caught:
            paxos.connect_sync("127.0.0.1:1", **credentials)
        assert "hunter2" not in str(caught.value)


def test_tls_carries_large_values_and_checks_both_sides() -> None:
    authority, _ = certificate(Path("tls"))
    own, key = certificate(Path("client"))
    other, other_key = certificate(Path("other"))
    options = usual(free_port()) | {"access": paxos.Access(tls="tls", client_ca=own, password_file="password")}
    good: dict[str, Any] = {"password": "hunter2", "tls_ca": authority, "tls_cert": own, "tls_key": key}

    async def run() -> None:
        async with paxos.Node.open("data", **options):
            async with paxos.connect(options["serve"], timeout=DEADLINE, **good) as client:
                value = os.urandom(100_000)
                await client.execute(Dict.set("k", value))
                reads = [client.read(Dict.get("k"), timeout=DEADLINE) for _ in range(60)]
                assert await asyncio.gather(*reads) == [value] * 60
            for wrong in (
                {"tls_ca": other},
                {"tls_cert": other, "tls_key": other_key},
                {"tls_cert": None, "tls_key": None},
            ):
                with pytest.raises(paxos.NotAvailable):
                    await paxos.connect(options["serve"], timeout=0.2, **good | wrong)

    asyncio.run(run())


def test_a_client_that_has_forgotten_tls_does_not_send_its_password(monkeypatch: pytest.MonkeyPatch) -> None:
    certificate(Path("tls"))
    sent, shake = bytearray(), tls_transport.Tunnel.shake
    monkeypatch.setattr(tls_transport.Tunnel, "shake", lambda tunnel, data: sent.extend(data) or shake(tunnel, data))
    with (
        serving(access=paxos.Access(tls="tls", acl_file="acl")) as port,
        pytest.raises(paxos.AccessDenied, match="tls_ca="),
    ):
        connect(port, "app")
    assert sent
    assert b"hunter2" not in sent


def test_operators_authenticate_and_leave_a_line(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority, _ = certificate(Path("tls"))
    with serving("0.0.0.0", access=paxos.Access(tls="tls", acl_file="acl")) as port:

        def backup(user: str) -> int:
            monkeypatch.setenv("PAXOS_PASSWORD", f"hunter2-{user}")
            return main(
                ["backup", "create", "--at", f"127.0.0.1:{port}", "--tls-ca", authority, "--user", user, "copy"]
            )

        assert main(["backup", "create", "--at", f"127.0.0.1:{port}", "--tls-ca", authority, "copy"]) == 1
        assert backup("app") == 1
        assert not Path("copy").exists()
        with connect(port, "admin", tls_ca=authority) as client:
            client.execute(Dict.set("k", 1))
            assert backup("operator") == 0
            credentials = ["--at", f"127.0.0.1:{port}", "--tls-ca", authority, "--user", "operator"]
            assert main(["status", *credentials]) in (0, 3)
            assert main(["admin", "upgrade", *credentials]) == 0, "an operator needs no right to read"
            client.admin.reset_time(timeout=DEADLINE)
            client.admin.backup(io.BytesIO(), timeout=DEADLINE)
            with pytest.raises(paxos.UnknownGroup):
                client.group("a").admin.set_key_limit(5, timeout=DEADLINE)
    lines = [line.partition("the user ")[2].split() for line in caplog.messages if " asks for " in line]
    assert [" ".join([words[0], *words[5:]]) for words in lines] == [
        "operator 'BACKUP 30.0 BEGIN'",
        """operator 'UPGRADE {"kind":null}'""",
        "admin 'RESETTIME {}'",
        "admin 'BACKUP 30.0 BEGIN'",
        """admin 'SETKEYLIMIT GROUP a {"keys":5}'""",
    ]
    assert lines[0][2].startswith("127.0.0.1:")


def test_new_users_end_the_connections_that_have_lost_a_right() -> None:
    with (
        serving("0.0.0.0", access=paxos.Access(acl_file="acl")) as port,
        socket.create_connection(("127.0.0.1", port), DEADLINE) as admin,
        connect(port, "writer") as writer,
        connect(port, "reader") as reader,
    ):
        assert ask(admin, "AUTH", "admin", "hunter2-admin") == b"OK"
        Path("acl").write_text(USERS + "user guest on nopass +ping")
        assert "the user guest needs no password" in str(ask(admin, "ACL", "LOAD"))
        Path("acl").write_text(USERS.replace("hunter2-writer", "new").replace("hunter2-admin", "new"))
        assert ask(admin, "ACL", "LOAD") == b"OK"
        assert str(ask(admin, "PING")).startswith("NOAUTH")
        with pytest.raises(paxos.AccessDenied):
            writer.execute(Dict.set("k", 1))
        assert reader.read(Dict.get("k")) is None


def test_unauthenticated_clients_have_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budgets, "MOST_CONNECTIONS", 12)
    with serving(access=paxos.Access(acl_file="acl")) as port, ExitStack() as stack:

        def dial() -> socket.socket:
            return stack.enter_context(socket.create_connection(("127.0.0.1", port), DEADLINE))

        for data in (
            b"*1\r\n$999999\r\n".ljust(unauthenticated.MOST_BYTES),
            b"AUTH app guess\n" * 32 + b"AUTH app hunter2-app\n",
        ):
            (sock := dial()).sendall(data)
            assert b"+OK" not in until_closed(sock)
        (sock := dial()).sendall(b"AUTH app hunter2-app\n" + hiredis.pack_command(("PING", bytes(100_000))))  # type: ignore[arg-type]
        with sock.makefile("rb") as replies:
            assert [replies.readline(), replies.readline()] == [b"+OK\r\n", b"+PONG\r\n"]
        oldest = dial()
        for _ in range(11):
            (sock := dial()).sendall(b"PING\n")
            assert sock.recv(100).startswith(b"-NOAUTH")
        assert b"has waited longest" in until_closed(oldest)
        monkeypatch.setattr(unauthenticated, "MOST_SECONDS", 0.01)
        assert b"must authenticate within" in until_closed(dial())


def test_padding_hides_no_argument_from_the_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level("INFO", "paxos")
    monkeypatch.setattr("paxos.remote.rpc.rpcs.Rpc.encode", lambda *_: b'{"keys":5' + b" " * 2000 + b',"keys":1}')
    at = f"unix:{tmp_path}/s"
    with (
        paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), state_machine=KvStateMachine, serve=at) as node,
        paxos.connect_sync(at, timeout=DEADLINE) as client,
    ):
        node.wait_ready(DEADLINE)
        client.admin.set_key_limit(5, timeout=DEADLINE)
    assert 'SETKEYLIMIT {"keys":1}' in caplog.text
