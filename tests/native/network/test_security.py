"""The options tls, secret and insecure, and ``paxos certs``, as an operator uses them."""

import asyncio
import shutil
import ssl
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

import paxos
from any_disk import mount_of
from nodes import DEADLINE, PATIENT, Journal, book, until
from paxos.cli import main
from paxos.group.tasks.children import environment
from paxos.node import certificate_expiry_and_renewal as renewal
from paxos.offline.authority import Authority
from paxos.recipes import Dict
from ports import free_port

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(renewal, "READ_EVERY_SECONDS", 0.02)


def certs(words: str) -> int:
    return main(["certs", *words.split()])


def alone(**options: Any) -> paxos.SyncNode:
    return paxos.SyncNode.open(
        "data", node_id=1, state_machine=Journal, **({"cluster": book(1), "require_mount": mount_of(".")} | options)
    )


def test_a_new_node_that_others_can_reach_needs_a_decision() -> None:
    for exposed in ({"bind": f"0.0.0.0:{free_port()}"}, {"cluster": book(1) | {2: "192.0.2.1:7101"}}):
        with pytest.raises(paxos.ConfigError, match=r"not a loopback address.*secret=.*tls=.*insecure="):
            alone(**exposed)
    far = {"cluster": {1: "192.0.2.1:7101"}, "bind": book(1)[1]}
    for options, alarms in (
        ({"insecure": True}, {}),
        ({"secret": bytes(32), "insecure": True}, {"insecure": 1}),
        ({"secret": bytes(32)}, {}),
    ):
        with alone(**far, **options) as node:
            if options == {"insecure": True}:
                paxos.init({1: far["bind"]}, timeout=DEADLINE)
            node.propose(b"x", timeout=DEADLINE)
            assert node.status().alarms == alarms


@pytest.mark.parametrize("path", ["data", "restored/1"])
def test_a_member_that_has_lost_its_secret_does_not_start(
    path: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    own, serve = book(1)[1], f"127.0.0.1:{free_port()}"
    options: dict[str, Any] = {"node_id": 1, "cluster": {1: own}, "state_machine": Dict}
    with paxos.SyncNode.open("data", **options, secret=bytes(32), serve=serve) as node:
        node.execute(Dict.set("a", 1), timeout=DEADLINE)
        if path != "data":
            assert main(f"backup create --at {serve} saved".split()) == 0
            assert main(f"backup restore saved --cluster 1={own} --to restored --replace".split()) == 0
    options["bind"] = public = own.replace("127.0.0.1", "0.0.0.0")
    with pytest.raises(paxos.ConfigError, match="not a loopback address"):
        paxos.SyncNode.open(path, **options).close()
    monkeypatch.setenv("PAXOS_SECRET", "")
    assert main(f"run --node-id 1 --cluster 1={own} --path {path} --set bind={public} --set databases=".split()) == 1
    assert "an empty variable" in capsys.readouterr().err
    for way_out in ({"secret": bytes(32)}, {"insecure": True}):
        with paxos.SyncNode.open(path, **options | way_out) as node:
            assert node.read(Dict.get("a"), timeout=DEADLINE) == 1


def test_certs_makes_certificates_that_only_clients_can_use() -> None:
    assert certs("certs --nodes 1") == certs("certs --clients app") == certs("certs --clients worker,app") == 0
    assert certs("certs --clients ../app") == certs("certs --clients app --host a") == 2
    assert certs("--secret secret --clients app") == 2
    for name in ("certs/clients/ca.key", "certs/client-app/tls.key"):
        assert Path(name).stat().st_mode & 0o777 == 0o600
    assert b"paxos://" not in ssl.PEM_cert_to_DER_cert(Path("certs/client-app/tls.crt").read_text())
    serve, access = f"127.0.0.1:{free_port()}", paxos.Access(tls="certs/node-1", client_ca="certs/clients/ca.crt")

    def connect(folder: str, timeout: float) -> None:
        files = {"tls_ca": f"{folder}/ca.crt", "tls_cert": f"{folder}/tls.crt", "tls_key": f"{folder}/tls.key"}
        paxos.connect_sync(serve, timeout=timeout, **files).close()

    with alone(tls="certs/node-1", serve=serve, access=access):
        connect("certs/client-app", DEADLINE)
        with pytest.raises(paxos.NotAvailable):
            connect("certs/node-1", 0.2)
    with pytest.raises(paxos.ConfigError, match="names no node"):
        alone(tls="certs/client-app")


@pytest.mark.parametrize(
    ("mistake", "said"),
    [
        ("rm tls.key", "tls.key of tls= cannot be read"),
        ("cp ../node-2/* .", "certificate of node 2, but this is node 1"),
        ("cp ../node-2/tls.key .", "is not the key of"),
        ("cp tls.crt tls.key", "must hold a private key"),
        ("truncate -s 300 tls.crt", "tls.crt: certificate 1 cannot be used"),
        ("rm ca.crt; mkfifo ca.crt", "ca.crt: certificate 1 cannot be used"),
        ("ln -sf /dev/zero ca.crt", "at most 1048576 bytes"),
        ("cp ../../other/ca.crt .", "would refuse .* issuer"),
        ("cp ../../other/node-1/* .", "would refuse .* expired"),
        ("cp ../ca.crt tls.crt; cp ../ca.key tls.key", "names no node"),
    ],
)
def test_wrong_files_are_refused_before_the_log_is_made(mistake: str, said: str) -> None:
    assert certs("certs --nodes 1,2") == 0
    Authority(Path("other")).issue(1, -0.01)
    subprocess.run(mistake, shell=True, cwd="certs/node-1", check=True)
    with pytest.raises(paxos.ConfigError, match=said):
        alone(tls="certs/node-1")
    assert not Path("data").exists()


def test_no_message_shows_a_secret() -> None:
    Path("weak").write_text("abcabc\n")
    for secret in (b"abcabc", "abcabc" + "0" * 58, "weak"):
        with pytest.raises(paxos.ConfigError, match=r"paxos certs --secret|32 random bytes") as refusal:
            alone(secret=secret)
        assert "abcabc" not in str(refusal.value)
    assert "aaaa" not in repr(paxos.Options(secret=b"a" * 32))


def test_certs_keeps_secrets_private_and_never_replaces_a_last_copy() -> None:
    assert certs("--secret secret") == certs("certs --nodes 1 --name shop") == 0
    kept = {name: Path(name).read_bytes() for name in ("secret", "certs/ca.key", "certs/node-1/tls.key")}
    assert certs("certs --nodes 2") == 0
    assert certs("--secret secret") == certs("certs --nodes 1 --name bank") == certs("certs --nodes 1 --host a:1") == 1
    Path("certs/ca.crt").unlink()
    assert certs("certs --nodes 1") == 1
    assert certs("certs") == certs("certs --secret new") == certs("new --nodes 1 --name a/b") == 2
    for name, data in kept.items():
        assert (Path(name).read_bytes(), Path(name).stat().st_mode & 0o777) == (data, 0o600)


def test_a_running_node_warns_of_its_certificate_and_takes_a_new_one() -> None:
    async def story() -> None:
        authority = Authority(Path("certs"))
        heard: list[paxos.Alarm] = []
        common = {"cluster": book(2), "state_machine": Journal, **PATIENT}
        async with (
            paxos.Node.open("1", node_id=1, tls=authority.issue(1, 0.005), on_alarm=heard.append, **common) as node,
            paxos.Node.open("2", node_id=2, tls=authority.issue(2, 1), **common) as other,
        ):
            await node.propose(b"a", timeout=DEADLINE)
            leader = await node.leader()
            await until(lambda: heard, "the warning")
            shutil.copy("certs/node-2/tls.key", "certs/node-1")
            await until(lambda: len(heard) >= 2, "the wrong key is noticed")
            assert "valid until" in heard[0].text
            assert "goes on with what it has read before" in heard[1].text
            shutil.copytree(Authority(Path("typo")).issue(1, 1), "certs/node-1", dirs_exist_ok=True)
            await until(lambda: "may cut this node off" in heard[-1].text, "the other authority is refused")
            assert certs("certs --nodes 1") == 0
            await until(
                lambda: node.status().result().certificate_expires > time.time() + 700 * 86_400, "the new certificate"
            )
            await node.propose(b"b", timeout=DEADLINE)
            assert await node.leader() == leader
            assert (set((await node.status()).alarms), (await other.status()).alarms) == ({"certificate"}, {})

    asyncio.run(story())


@pytest.mark.long
@pytest.mark.processes
def test_a_program_may_end_while_its_nodes_use_tls() -> None:
    program = f"""
import ctypes
libc = ctypes.CDLL(None)
libc.__cxa_atexit(libc.usleep, 1_500_000, None)  # the engines get time after the exit handler of OpenSSL
import ssl
from paxos.native.network._engine import Engine
from paxos.native.network.credentials import Credentials
ssl.create_default_context()
book = { {node: ("127.0.0.1", free_port()) for node in (1, 2)} }
engines = [Engine(str(node), node, book, credentials=Credentials((bytes([node]) * 32,))) for node in book]
for engine in engines:
    engine.start(-1)
"""
    subprocess.run([sys.executable, "-c", program], env=environment(), check=True, timeout=DEADLINE)
