"""No error quotes a password in an address, or a key that was given in place of its path."""

import base64
import os
import subprocess
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import pytest

import paxos
import paxos.sql
from nodes import Journal, book
from paxos.cli import main
from paxos.cli.app import run
from paxos.remote.rpc.addresses import parse_endpoint
from ports import free_port

PASSWORD = "hunter2"
ADDRESSES = [
    f"admin:{PASSWORD}@127.0.0.1:1",
    f"{PASSWORD}@127.0.0.1:1",
    f"admin:{PASSWORD},a/b@[::1]:1",
    f"paxos://admin:{PASSWORD}@127.0.0.1:1",
    f"redis://127.0.0.1:1/0?password={PASSWORD}",
    f"127.0.0.1:1,Password={PASSWORD}",
    f"unix://admin:{PASSWORD}@/run/paxos.sock",
    f"unix:/run/paxos.sock?password={PASSWORD}",
]
BODY = "MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQg/hunter2hunter2+"
PEM = f"-----BEGIN PRIVATE KEY-----\n{BODY}\n-----END PRIVATE KEY-----\n"
#: Each key, and a part of it that no text may have.
KEYS = {
    PASSWORD: PASSWORD,
    f"a/{PASSWORD}": PASSWORD,
    f"a{{{PASSWORD}}}": PASSWORD,
    f"redis://:{PASSWORD}@127.0.0.1:1": PASSWORD,
    PEM: PASSWORD,
    PEM.replace("\n", "\\n"): PASSWORD,
    BODY: PASSWORD,
    f"/{BODY}=": PASSWORD,
    BODY.replace("/", "_").replace("+", "-"): PASSWORD,
    base64.b64encode(PEM.encode()).decode(): "LS0tLS1CRUdJTi",
    "5e" * 32 + "\n": "5e5e",
    "5e" * 32 + " " + "7a" * 32: "5e5e",
    f'"{"5e" * 32}"': "5e5e",
    f"user default on >{PASSWORD} ~* +@all": PASSWORD,
}


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("file").touch()


def open_node(**options: Any) -> None:
    paxos.SyncNode.open("data", node_id=1, state_machine=Journal, **{"cluster": book(1)} | options).close()


def serve(**access: Any) -> None:
    open_node(serve=f"127.0.0.1:{free_port()}", access=paxos.Access(**access))


def refusal(call: Callable[[Any], object], value: object) -> str:
    """Returns the error with all its causes, as a log shows it."""
    with pytest.raises(paxos.ConfigError) as caught:
        call(value)
    return "".join(traceback.format_exception(caught.value))


TAKE_ADDRESSES: dict[str, Callable[[Any], object]] = {
    "connect": lambda at: paxos.connect_sync(at, timeout=0.1),
    "list": lambda at: paxos.connect_sync(["127.0.0.1:1", at], timeout=0.1),
    "bytes": lambda at: paxos.connect_sync([at.encode()], timeout=0.1),
    "cluster": lambda at: open_node(cluster={1: at}),
    "cluster as a list": lambda at: open_node(cluster=[at]),
    "bind": lambda at: open_node(bind=at),
    "join": lambda at: paxos.Options(join=at),
    "serve": lambda at: paxos.Options(serve=at),
    "metrics": lambda at: paxos.Options(metrics=at),
    "init": lambda at: paxos.init({1: at}),
    "sql": lambda at: paxos.sql.uri(at, "shop"),
    "django": lambda at: paxos.sql.django_settings(at, "shop"),
}
TAKE_PATHS: dict[str, Callable[[Any], object]] = {
    "tls_ca": lambda key: paxos.connect_sync("127.0.0.1:1", tls_ca=key),
    "tls_cert": lambda key: paxos.connect_sync("127.0.0.1:1", tls_ca="file", tls_cert=key),
    "tls_key": lambda key: paxos.connect_sync("127.0.0.1:1", tls_ca="file", tls_cert="file", tls_key=key),
    "tls": lambda key: open_node(tls=key),
    "secret": lambda key: open_node(secret=key),
    "sql": lambda key: paxos.sql.uri("127.0.0.1:1", "shop", tls_key=key),
    "redirect": lambda key: paxos.sql.redirect("shop.db", "127.0.0.1:1", "shop", tls_key=key),
    "password_file": lambda key: serve(password_file=key),
    "acl_file": lambda key: serve(acl_file=key),
    "access.tls": lambda key: serve(tls=key),
    "client_ca": lambda key: serve(tls=".", client_ca=key),
}


@pytest.mark.parametrize("name", TAKE_ADDRESSES)
def test_no_error_quotes_the_password_in_an_address(name: str) -> None:
    for address in ADDRESSES:
        assert PASSWORD not in refusal(TAKE_ADDRESSES[name], address)


@pytest.mark.parametrize("name", TAKE_PATHS)
def test_no_error_quotes_a_key_in_place_of_its_path(name: str) -> None:
    for key, part in KEYS.items():
        for given in key, key.encode(), Path(key):
            said = refusal(TAKE_PATHS[name], given)
            assert "must be a path" in said or "(not shown)" in said
            assert part not in said


def test_an_error_shows_a_path_as_far_as_it_exists(tmp_path: Path) -> None:
    Path("keys/folder").mkdir(parents=True)
    assert f"secret= cannot be read: {tmp_path}/keys/(not shown): " in refusal(TAKE_PATHS["secret"], "keys/a/b")
    assert f"secret= cannot be read: {tmp_path}/keys/folder: " in refusal(TAKE_PATHS["secret"], "keys/folder")


@pytest.mark.parametrize(
    "line",
    ["status --at={}", "run --cluster={}", "run --cluster=1={}", "run --set=serve={}", "run --set=join={}",
     "run --set=redis.bind={}", "member add 4 {}", "certs certs --nodes=1 --host={}"],
)  # fmt: skip
def test_no_command_quotes_the_password_in_an_address(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    for address in ADDRESSES:
        assert main([word.format(address) for word in line.split()]) in (1, 2)
        said = "".join(capsys.readouterr())
        assert "password" in said
        assert PASSWORD not in said


@pytest.mark.parametrize(
    "line", ["status {}", "run {}", "recover {}", "run --set=zone={}", "run --path={}", "fails {}"]
)
def test_no_command_quotes_the_password_in_a_misplaced_url(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    @click.command("paxos")
    @click.argument("words", nargs=2)
    def fails(words: tuple[str, str]) -> None:
        Path(words[1]).read_bytes()

    for url in f"paxos://admin:{PASSWORD}@127.0.0.1:1", f"postgres://127.0.0.1:1/db?user=a&password={PASSWORD}":
        words = line.format(url).split()
        assert (run(words, fails) if words[0] == "fails" else main(words)) in (1, 2)
        said = capsys.readouterr().err
        assert "127.0.0.1:1" in said or "no URL" in said
        assert PASSWORD not in said


RUN = "run --node-id=1 --cluster=1={} --path=data --app=nodes:Journal"


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [f"{RUN} SECRET", f"{RUN} TLS", f"{RUN} --set=serve={{}} ACCESS_TLS", f"{RUN} --set=serve={{}} ACCESS_ACL_FILE",
     f"{RUN} --set=redis.bind={{}} REDIS_PASSWORD_FILE", f"{RUN} --set=redis.bind={{}} --set=redis.tls=. REDIS_CLIENT_CA",
     "init --set=cluster=1={} SECRET", "status --at={} --tls-ca=file --tls-cert=file TLS_KEY", "status --at={} PASSWORD_FILE"],
)  # fmt: skip
def test_no_command_quotes_a_key_in_a_variable(
    line: str,
) -> None:
    *words, variable = line.format(*book(2).values()).split()
    path = {"PYTHONPATH": os.pathsep.join(sys.path)}
    for key in PASSWORD, PEM:
        environment = os.environ | path | {f"PAXOS_{variable}": key}
        ended = subprocess.run(
            [sys.executable, "-m", "paxos", *words], env=environment, capture_output=True, text=True, check=False
        )
        assert ended.returncode in (1, 2)
        assert "must be a path" in ended.stderr or "(not shown)" in ended.stderr
        assert PASSWORD not in ended.stdout + ended.stderr


def test_ordinary_paths_are_not_taken_for_secrets() -> None:
    assert parse_endpoint("unix:/run/app@1/paxos.sock") == "/run/app@1/paxos.sock"
    assert parse_endpoint("passwords:1") == ("passwords", 1)
    for path in (
        "/var/lib/kubelet/pods/" + "5e" * 32 + "/tls",
        "my certificates/node 1",
        "deploy/production/certificates/cluster/node1",
    ):
        paxos.Options(tls=path, secret=path)
