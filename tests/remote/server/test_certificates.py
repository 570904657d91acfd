"""All ports load and validate their certificates alike."""

import asyncio
import queue
import re
import socket
import ssl
import time
from contextlib import nullcontext, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

import paxos
from kv_wire import DEADLINE, until
from nodes import book, free_port
from paxos import Access
from paxos.cli import main
from paxos.config import parse_address
from paxos.kv import KvServer, KvStateMachine
from paxos.native.network.credentials import Credentials, Sources, read_for_clients
from paxos.node import certificate_expiry_and_renewal as renewal
from paxos.node.certificate_expiry_and_renewal import CertificateAlarms, NodeCertificates
from paxos.node.status.overview import take_overview
from paxos.offline.doctor import Doctor
from paxos.remote.rpc.tls_contexts import client_context
from paxos.remote.server import tls_transport
from process_cluster import wait_until

DAY = 86_400


class Made(NamedTuple):
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def make(
    name: str,
    by: Made | None = None,
    days: tuple[int, int] = (-300, 300),
    like: Made | None = None,
    server: bool = True,
) -> Made:
    """Makes the certificate of node 1 if the name is "node", and otherwise that of an authority. ``like`` gives the key."""
    key = like.key if like else ec.generate_private_key(ec.SECP256R1())
    subject, now = x509.Name.from_rfc4514_string(f"CN={name}"), datetime.now(UTC)
    draft = x509.CertificateBuilder(
        by.certificate.subject if by else subject, subject, key.public_key(), x509.random_serial_number()
    )
    draft = draft.not_valid_before(now + timedelta(days[0])).not_valid_after(now + timedelta(days[1]))
    draft = draft.add_extension(x509.BasicConstraints(name != "node", None), critical=True)
    if name == "node":
        names = [x509.UniformResourceIdentifier("paxos://c/node/1"), x509.DNSName("localhost")]
        uses = [ExtendedKeyUsageOID.CLIENT_AUTH, *[ExtendedKeyUsageOID.SERVER_AUTH] * server]
        draft = draft.add_extension(x509.SubjectAlternativeName(names), critical=False)
        draft = draft.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
    return Made(draft.sign(by.key if by else key, SHA256()), key)


def pem(*certificates: Made) -> bytes:
    return b"".join(one.certificate.public_bytes(Encoding.PEM) for one in certificates)


def put(folder: Path, chain: list[Made], trusted: list[Made]) -> Path:
    folder.mkdir(exist_ok=True)
    for name, made in (("tls.crt", chain), ("ca.crt", trusted)):
        (folder / name).write_bytes(pem(*made))
    (folder / "tls.key").write_bytes(chain[0].key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return folder


class Port:
    """The certificates of a port for nodes or for clients, without the port."""

    def __init__(self, kind: str, folder: Path) -> None:
        self._kind, self._folder = kind, folder
        self.used = (
            NodeCertificates(Mock(), 1, self._read())
            if kind == "nodes"
            else tls_transport.Certificates(folder, folder / "ca.crt", kind)
        )
        self.raised = Mock()
        self._alarms = CertificateAlarms(self.raised)
        self._alarms.ports.append(self.used)

    def _read(self) -> Credentials:
        if self._kind == "clients":
            return read_for_clients(self._folder, self._folder / "ca.crt")
        found = Sources(paxos.Options(tls=self._folder)).read()
        assert found is not None
        return found

    def alarms(self) -> list[str]:
        """Returns the alarms of three steps."""
        self.raised.reset_mock()
        for _ in range(3):
            self.used.step(self._read)
            self._alarms.check()
        return [call.args[2] for call in self.raised.sound.call_args_list]

    def days_left(self) -> int:
        assert self.used.expiry is not None
        return round((self.used.expiry.expires - time.time()) / DAY)


ports = pytest.mark.parametrize("kind", ["nodes", "clients"])


@ports
@pytest.mark.parametrize("keep_old", [False, True])
def test_an_authority_is_renewed_with_the_same_key(tmp_path: Path, kind: str, keep_old: bool) -> None:
    old = make("ca", days=(-300, 20))
    own = make("node", old)
    port = Port(kind, put(tmp_path, [own], [old]))
    assert ["is valid until" in text for text in port.alarms()] == [True], "once a day"
    assert port.days_left() == 20
    put(tmp_path, [own], [*[old] * keep_old, make("ca", days=(-1, 200), like=old)])
    assert (port.alarms(), port.days_left()) == ([], 200)
    port.raised.end.assert_called_once_with("certificate")


def test_the_alarm_stays_until_all_ports_are_fixed() -> None:
    alarms = CertificateAlarms(raised := Mock())
    alarms.ports += [Mock(troubles=["first"]), Mock(troubles=["second"])]
    alarms.check()
    alarms.ports[1].troubles = []
    alarms.check()
    assert raised.method_calls[-1].args == ("certificate", "%s", "first")


@pytest.mark.parametrize("same", ["name", "key"])
def test_another_authority_does_not_replace_that_of_the_nodes(tmp_path: Path, same: str) -> None:
    old = make("ca")
    port = Port("nodes", put(tmp_path, [make("node", old)], [old]))
    new = make("ca") if same == "name" else make("other", like=old)
    put(tmp_path, [make("node", new)], [new])
    assert ["may cut this node off" in text for text in port.alarms()] == [True]


@ports
@pytest.mark.parametrize(
    "fault", ["expired", "not yet valid", "only for clients", "intermediate", "authority", "early authority"]
)
def test_a_good_certificate_is_not_swapped_for_a_bad_one(tmp_path: Path, kind: str, fault: str) -> None:
    root = make("root")
    port = Port(kind, put(tmp_path, [make("node", root, (-1, 100))], [root]))
    context = getattr(port.used, "context", None)
    upper = make("upper", root, (-9, -1 if fault == "intermediate" else 9))
    lower = make("lower", upper)
    days = {"expired": (-9, -1), "not yet valid": (1, 9)}.get(fault, (-9, 9))
    trusted = make("root", days={"authority": (-9, -1), "early authority": (1, 9)}.get(fault, (-9, 300)), like=root)
    put(tmp_path, [make("node", lower, days, server=fault != "only for clients"), lower, upper], [trusted])
    assert ["goes on with what it has read before" in text for text in port.alarms()] == [True]
    assert port.days_left() == 100
    assert getattr(port.used, "context", None) is context
    with pytest.raises(paxos.ConfigError, match=r"would refuse|expired on|is valid yet"):
        Port(kind, tmp_path)


@ports
def test_an_expired_authority_may_stay_beside_the_present_one(tmp_path: Path, kind: str) -> None:
    root = make("root")
    port = Port(kind, put(tmp_path, [make("node", root)], [make("old", days=(-9, -1)), root]))
    assert (port.alarms(), port.days_left()) == ([], 300)


@ports
def test_the_next_certificate_of_an_authority_may_wait_beside_the_present_one(tmp_path: Path, kind: str) -> None:
    root = make("root", days=(-300, 20))
    port = Port(kind, put(tmp_path, [make("node", root)], [make("root", days=(10, 200), like=root), root]))
    assert (port.alarms(), port.days_left()) == ([], 200)


@pytest.mark.parametrize("needed", [False, True])
def test_the_alarm_about_an_authority_of_clients_ends_with_it_if_another_one_is_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, needed: bool
) -> None:
    root = make("root")
    port = Port("clients", put(tmp_path, [make("node", root)], [make("old", days=(-300, 5)), *[root] * (not needed)]))
    assert len(port.alarms()) == 1
    monkeypatch.setattr(time, "time", lambda now=time.time: now() + 10 * DAY)
    assert (len(port.alarms()), port.days_left()) == ((1, -5) if needed else (0, 290))


@ports
@pytest.mark.parametrize("soon", ["tls.crt", "ca.crt"])
def test_the_alarm_names_the_file_that_expires(tmp_path: Path, kind: str, soon: str) -> None:
    days = {name: (-300, 5 if name == soon else 100) for name in ("tls.crt", "ca.crt")}
    root = make("root", days=days["ca.crt"])
    (text,) = Port(kind, put(tmp_path, [make("node", root, days["tls.crt"])], [root])).alarms()
    assert f"{tmp_path / soon} is valid until" in text


@ports
def test_a_new_alarm_says_that_the_certificate_has_expired(
    tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = make("root")
    port = Port(kind, put(tmp_path, [make("node", root, (-300, 5))], [root]))
    end = time.time() + 5 * DAY
    for now, words in ((end - 600, "tls.crt is valid until"), (end, "tls.crt expired on")):
        monkeypatch.setattr(time, "time", lambda now=now: now)
        assert [words in text for text in port.alarms()] == [True]


@pytest.mark.parametrize("wrong", ["tls.crt", "ca.crt"])
@pytest.mark.parametrize(("days", "words"), [((-9, -1), "has expired"), ((1, 9), "is not yet valid")])
def test_a_start_names_the_file_that_is_not_valid(
    tmp_path: Path, wrong: str, days: tuple[int, int], words: str
) -> None:
    valid = {"tls.crt": (-9, 9), "ca.crt": (-9, 9), wrong: days}
    root = make("root", days=valid["ca.crt"])
    with pytest.raises(paxos.ConfigError, match=f"{wrong}: certificate {words}"):
        Port("nodes", put(tmp_path, [make("node", root, valid["tls.crt"])], [root]))


def test_the_log_says_that_a_peer_is_not_valid_yet(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    root, cluster = make("root"), book(1)
    own = put(tmp_path / "own", [make("node", root)], [root])
    early = put(tmp_path / "early", [make("node", root, (1, 9))], [root])
    context = client_context(early / "ca.crt", early / "tls.crt", early / "tls.key")
    with (
        paxos.SyncNode.open(
            tmp_path / "1", node_id=1, cluster=cluster, tls=own, state_machine=KvStateMachine, mirror=False
        ),
        socket.create_connection(parse_address(cluster[1]), DEADLINE) as sock,
        context.wrap_socket(sock, server_hostname="localhost"),
    ):
        wait_until(lambda: "is not valid yet. Correct the clocks" in caplog.text, "the line in the log")


def test_files_that_change_after_they_were_validated_are_not_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, load = make("root"), tls_transport.load_identity

    def swap(*arguments: Any) -> None:
        put(tmp_path, [make("node", root, (-9, -1))], [root])
        load(*arguments)

    monkeypatch.setattr(tls_transport, "load_identity", swap)
    with pytest.raises(paxos.ConfigError, match="changed while they were read"):
        Port("clients", put(tmp_path, [make("node", root)], [root]))


def test_an_intermediate_may_be_the_only_authority(tmp_path: Path) -> None:
    middle = make("middle", make("root"))
    Port("nodes", put(tmp_path, [make("node", middle), middle], [middle]))
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = tls_transport.Certificates(tmp_path, tmp_path / "ca.crt", "clients").context.wrap_bio(
        up, down, server_side=True
    )
    context = client_context(tmp_path / "ca.crt", tmp_path / "tls.crt", tmp_path / "tls.key")
    client = context.wrap_bio(down, up, server_hostname="localhost")
    for side in (client, server) * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    assert server.getpeercert()
    assert client.getpeercert()


@pytest.mark.parametrize("soon", ["tls", "serve", "redis"])
def test_the_expiry_at_each_port_is_an_alarm_and_in_the_status(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, soon: str
) -> None:
    monkeypatch.setattr(renewal, "READ_EVERY_SECONDS", 0.02)
    root = make("root")
    for name in ("tls", "serve", "redis"):
        put(tmp_path / name, [make("node", root, (-300, 25 if name == soon else 100))], [root])

    async def story() -> None:
        heard: list[paxos.Alarm] = []
        async with paxos.Node.open(
            tmp_path / "data", node_id=1, cluster=book(1), state_machine=KvStateMachine, on_alarm=heard.append,
            tls=tmp_path / "tls", serve=f"127.0.0.1:{free_port()}", access=paxos.Access(tls=tmp_path / "serve"), mirror=False,
        ) as node:  # fmt: skip

            def days_left() -> int:
                return round((node.status().result().certificate_expires - time.time()) / DAY)

            def shown() -> tuple[int, list[bool]]:
                view = take_overview(node._runtime, 0)
                assert view is not None
                expires = view.members[0].certificate_expires or 0
                return round((expires - time.time()) / DAY), [alarm.active for alarm in view.alarms]

            server = KvServer(node, access=Access(tls=tmp_path / "redis"))
            await server.start()
            try:
                await node.wait_ready(DEADLINE)
                await until(lambda: bool(heard))
                assert (heard[0].kind, days_left()) == ("certificate", 25)
                assert str(tmp_path / soon / "tls.crt") in heard[0].text
                assert shown() == (25, [True])
                put(tmp_path / soon, [make("node", root)], [root])
                await until(lambda: shown() == (100, [False]))
            finally:
                await server.close()

    asyncio.run(story())


def test_a_node_for_threads_raises_the_alarm_of_its_port(tmp_path: Path) -> None:
    root, heard = make("root"), queue.Queue[paxos.Alarm]()
    with paxos.SyncNode.open(
        tmp_path / "data", node_id=1, cluster=book(1), state_machine=KvStateMachine, on_alarm=heard.put, mirror=False,
        serve=f"127.0.0.1:{free_port()}", access=paxos.Access(tls=put(tmp_path / "tls", [make("node", root, (-300, 5))], [root])),
    ):  # fmt: skip
        assert heard.get(timeout=DEADLINE).kind == "certificate"


def test_a_port_for_clients_speaks_only_tls_1_3_and_resumes_no_session(tmp_path: Path) -> None:
    root = make("root")
    put(tmp_path, [make("node", root)], [root])
    port = tls_transport.Certificates(tmp_path, tmp_path / "ca.crt", "clients")
    context = client_context(tmp_path / "ca.crt", tmp_path / "tls.crt", tmp_path / "tls.key")

    def connect(session: ssl.SSLSession | None) -> ssl.SSLObject:
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        server = port.context.wrap_bio(up, down, server_side=True)
        client = context.wrap_bio(down, up, server_hostname="localhost", session=session)
        for side in (client, server) * 3:
            with suppress(ssl.SSLWantReadError):
                side.read()  # makes the handshake, and takes the tickets that follow it
        return client

    second = connect(connect(None).session)
    assert (second.version(), second.session_reused) == ("TLSv1.3", False)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises(ssl.SSLError, match="UNSUPPORTED_PROTOCOL"):
        connect(None)


@pytest.mark.parametrize(
    ("chain", "of_nodes", "of_clients", "shared"),
    [
        ("root", "root", "root", True),
        ("root", "root", "other root", True),
        ("root", "root other", "other", True),
        ("root", "root", "renewed", True),
        ("root", "root", "renamed", True),
        ("root", "root", "left", True),
        ("left", "root", "right", True),
        ("left", "left", "root", True),
        ("left", "root", "below-left", True),
        ("below-left left", "below-left", "root", True),
        ("root", "root", "other", False),
        ("root", "root", "namesake", False),
        ("left root", "left", "right", False),
    ],
)
def test_clients_and_nodes_share_no_authority(
    tmp_path: Path, chain: str, of_nodes: str, of_clients: str, shared: bool
) -> None:
    root = make("root")
    made = {"root": root, "renewed": make("root", like=root), "renamed": make("new", like=root)}
    made |= {"other": make("other"), "namesake": make("root"), "left": make("left", root), "right": make("right", root)}
    made["below-left"] = make("below", made["left"])
    above, trusted, clients = ([made[name] for name in names.split()] for names in (chain, of_nodes, of_clients))
    folder = put(tmp_path / "node", [make("node", above[0]), *above], trusted)
    (tmp_path / "clients.crt").write_bytes(pem(*clients))
    with pytest.raises(paxos.ConfigError, match="shares an authority") if shared else nullcontext():
        paxos.SyncNode.open(
            tmp_path / "data", node_id=1, cluster=book(1), state_machine=KvStateMachine, mirror=False, tls=folder,
            serve=f"127.0.0.1:{free_port()}", access=Access(tls=folder, client_ca=tmp_path / "clients.crt"),
        ).close()  # fmt: skip
    assert (tmp_path / "data").exists() != shared


@pytest.mark.parametrize("protection", ["secret", "tls"])
def test_a_side_without_an_authority_shares_none(tmp_path: Path, protection: str) -> None:
    root = make("root")
    folder = put(tmp_path / "node", [make("node", root)], [root])
    options: dict[str, Any] = {"tls": folder, "access": Access(tls=folder)}
    if protection == "secret":
        options = {"secret": bytes(range(32)), "access": Access(tls=folder, client_ca=folder / "ca.crt")}
    paxos.SyncNode.open(
        tmp_path / "data", node_id=1, cluster=book(1), state_machine=KvStateMachine, mirror=False,
        serve=f"127.0.0.1:{free_port()}", **options,
    ).close()  # fmt: skip


@pytest.mark.parametrize(("command", "table"), [("run", "redis"), ("doctor", "redis"), ("doctor", "access")])
def test_the_commands_refuse_a_shared_authority(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, command: str, table: str
) -> None:
    for slow in ("disk", "latency"):
        monkeypatch.setattr(Doctor, slow, lambda *_: iter(()))
    root = make("root")
    folder = put(tmp_path / "node", [make("node", root)], [root])
    settings = [f"tls={folder}", f"{table}.tls={folder}", f"{table}.client_ca={folder}/ca.crt"]
    settings += [f"{key}=127.0.0.1:{free_port()}" for key in ("serve", "redis.bind")]
    words = [command, "--node-id=1", f"--cluster=1={book(1)[1]}", f"--path={tmp_path / 'data'}"]
    assert main([*words, *(f"--set={each}" for each in settings)]) == 1
    assert "shares an authority" in "".join(capsys.readouterr())
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("port", ["serve", "redis"])
@pytest.mark.parametrize("changed", ["clients.crt", "node/ca.crt"])
def test_a_reload_that_would_share_an_authority_keeps_the_old_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, port: str, changed: str
) -> None:
    monkeypatch.setattr(renewal, "READ_EVERY_SECONDS", 0.02)
    root, of_clients = make("root"), make("clients")
    folder = put(tmp_path / "node", [make("node", root)], [root])
    (tmp_path / "clients.crt").write_bytes(pem(of_clients))
    access = Access(tls=folder, client_ca=tmp_path / "clients.crt")
    before = (tmp_path / changed).read_bytes()

    def replace(data: bytes) -> None:
        (tmp_path / "new").write_bytes(data)
        (tmp_path / "new").replace(tmp_path / changed)

    async def story() -> None:
        heard: list[paxos.Alarm] = []
        async with paxos.Node.open(
            tmp_path / "data", node_id=1, cluster=book(1), state_machine=KvStateMachine, on_alarm=heard.append, tls=folder,
            serve=f"127.0.0.1:{free_port()}", access=access if port == "serve" else None, mirror=False,
        ) as node:  # fmt: skip
            server = KvServer(node, access=access if port == "redis" else None)
            await server.start()
            try:
                ports = node._runtime.survey.certificates.ports
                used = [each.used for each in ports]
                replace(pem(root, of_clients))
                await until(lambda: bool(heard))
                assert re.search("shares an authority.*goes on with what it has read before", heard[0].text)
                assert [each.used for each in ports] == used
                replace(before + pem(make("new")))
                await until(lambda: [each.used for each in ports] != used)
            finally:
                await server.close()

    asyncio.run(story())


@pytest.mark.parametrize("opener", ["threads", "asyncio", "redis"])
def test_a_port_that_opens_later_is_compared_with_the_authorities_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, opener: str
) -> None:
    monkeypatch.setattr("paxos.remote.server.access.refuse_shared_authority", Mock())  # as if the files changed later
    root = make("root")
    folder = put(tmp_path / "node", [make("node", root)], [root])
    access = Access(tls=folder, client_ca=folder / "ca.crt")
    options: dict[str, Any] = {"node_id": 1, "cluster": book(1), "state_machine": KvStateMachine, "mirror": False}
    options |= {"tls": folder} | ({} if opener == "redis" else {"serve": f"127.0.0.1:{free_port()}", "access": access})

    async def story() -> None:
        async with paxos.Node.open(tmp_path / "data", **options) as node:
            await KvServer(node, access=access).start()

    with pytest.raises(paxos.ConfigError, match="shares an authority"):
        paxos.SyncNode.open(tmp_path / "data", **options).close() if opener == "threads" else asyncio.run(story())
    paxos.SyncNode.open(tmp_path / "data", **options | {"access": None}).close()  # the refused node has been closed
