"""The commands authenticate and use TLS, and say what is missing if they cannot."""

import asyncio
from pathlib import Path

import click
import pytest

from kv_certificates import certificate
from kv_fakes import FakeNode
from kv_wire import with_server
from nodes import DEADLINE, book
from paxos import Access, SyncNode
from paxos.cli import main
from paxos.cli.app import cli
from paxos.kv import KvServer
from paxos.offline.authority import Authority
from paxos.recipes import Dict
from paxos.remote.server import tls_transport
from ports import free_ports

pytestmark = pytest.mark.slow

TLS = "--tls-ca node/tls.crt --tls-cert client/tls.crt --tls-key client/tls.key"
ADMIN = "--user admin --password-file password"


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    certificate(Path("node"))
    certificate(Path("client"))
    certificate(Path("other"), "192.0.2.1")
    Path("password").write_text("hunter2\n")
    Path("acl").write_text("user admin on >hunter2 ~* +@all\nuser app on >hunter2 +ping")


def strict() -> Access:
    return Access(acl_file="acl", tls="node", client_ca="client/tls.crt")


def checkpoint(access: Access, options: str, status: int) -> None:
    at, more = book(1)[1], {"state_machine": Dict, "access": access, "mirror": False}
    with SyncNode.open("data", node_id=1, cluster=book(1), serve=at, **more) as node:
        node.wait_ready(DEADLINE)
        assert main(f"admin checkpoint --at {at} {options}".split()) == status


@pytest.mark.parametrize(
    ("options", "status", "words"),
    [
        (f"{TLS} {ADMIN}", 0, "node 1: "),
        ("", 1, "needs TLS. Give --tls-ca"),
        (TLS, 1, "--password-file FILE or in PAXOS_PASSWORD"),
        (f"{TLS} --password-file password", 1, "the password is wrong"),
        (f"{TLS} {ADMIN} --user app", 1, "+paxos.checkpoint in the ACL file of the node. Give another --user"),
        (f"{ADMIN} --tls-ca node/tls.crt", 1, "give --tls-cert"),
        (f"{ADMIN} {TLS.replace('client', 'other')}", 1, "give --tls-cert"),
        (f"{ADMIN} {TLS.replace('node', 'other')}", 1, "an authority in --tls-ca"),
        ("--tls-cert client/tls.crt", 2, "needs --tls-ca"),
    ],
)
def test_a_command_logs_in_or_names_what_is_missing(
    options: str, status: int, words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    checkpoint(strict(), options, status)
    assert words in "".join(capsys.readouterr())


def test_the_certificate_must_name_the_host(capsys: pytest.CaptureFixture[str]) -> None:
    checkpoint(Access(tls="other"), "--tls-ca other/tls.crt", 1)
    assert "mismatch" in capsys.readouterr().err


def test_an_expired_certificate_is_called_so(capsys: pytest.CaptureFixture[str]) -> None:
    authority = Authority(Path("certs"))
    node, client = authority.issue(1, 100), authority.issue(2, -0.01)
    options = f"--tls-ca certs/ca.crt --tls-cert {client}/tls.crt --tls-key {client}/tls.key"
    checkpoint(Access(tls=node, client_ca="certs/ca.crt"), options, 1)
    # A reset of the connection may overtake the alert that has the reason.
    said = capsys.readouterr().err
    assert ("Renew --tls-cert" if "certificate expired" in said else "give --tls-cert") in said


def test_mistakes_do_not_reveal_the_password(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    sent, real = bytearray(), tls_transport.Tunnel.receive
    monkeypatch.setattr(tls_transport.Tunnel, "receive", lambda tunnel, data: sent.extend(data) or real(tunnel, data))
    checkpoint(strict(), ADMIN, 1)
    assert b"hunter2" not in sent

    async def at_the_redis_port(node: FakeNode, kv: KvServer, connect: object) -> None:
        assert await asyncio.to_thread(main, f"status --at 127.0.0.1:{kv.address[1]} {ADMIN}".split()) == 1

    with_server(at_the_redis_port)  # its error for an unknown command quotes the arguments
    assert "hunter2" not in capsys.readouterr().err


def test_each_command_with_at_can_authenticate() -> None:
    context = click.Context(cli)
    for top in [cli.get_command(context, name) for name in cli.list_commands(context)]:
        for command in top.commands.values() if isinstance(top, click.Group) else [top]:
            names = {parameter.name for parameter in command.params}
            assert "at" not in names or {"config", "user", "password_file", "tls_ca"} <= names, command.name


def test_run_refuses_a_public_address_before_it_writes_data(capsys: pytest.CaptureFixture[str]) -> None:
    peer, resp = free_ports(2)
    assert (
        main(f"run --node-id 1 --cluster 1=127.0.0.1:{peer} --path data --set redis.bind=0.0.0.0:{resp}".split()) == 1
    )
    error = capsys.readouterr().err
    assert "redis.password_file" in error
    assert "redis.client_ca" in error
    assert not Path("data").exists()


@pytest.mark.parametrize(
    "line", ["sql shop select", "status --set access.password_file=missing --set serve=127.0.0.1:1"]
)
def test_a_command_says_how_to_give_a_missing_password(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    at, access = book(1)[1], Access(password_file="password")
    with SyncNode.open("data", node_id=1, cluster=book(1), serve=at, state_machine=Dict, access=access, mirror=False):
        assert main([*line.split(), "--at", at]) == 1
    assert "--password-file FILE or in PAXOS_PASSWORD" in capsys.readouterr().err
