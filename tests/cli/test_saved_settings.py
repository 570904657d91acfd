"""Settings and secrets work as editors, shells and Kubernetes save them, or the error names the cause."""

import codecs
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, Journal, book
from paxos.cli import main
from paxos.cli.run_settings import load
from paxos.native.network.credentials import Sources
from ports import free_port

FORMS = ["{}\n", "{}\r\n", "{}\r", " {} ", "\ufeff{}\r\n"]
CLEAN = {
    "PAXOS_NODE_ID": "1",
    "PAXOS_CLUSTER": "1=127.0.0.1:7101",
    "PAXOS_PATH": "data{node_id}",
    "PAXOS_ARCHIVE": "backups",
    "PAXOS_SECRET": "secret",
    "PAXOS_SERVE": "unix:socket",
    "PAXOS_DATABASES": "shop,blog",
    "PAXOS_STATE_MACHINE": "shop:Shop",
    "PAXOS_LOG_BUDGET": "4G",
    "PAXOS_INSECURE": "true",
    "PAXOS_LOG_LEVEL": "debug",
}


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def open_node(path: str = "data", **options: Any) -> paxos.SyncNode:
    given: dict[str, Any] = {"cluster": book(1), "mirror": False} | options
    return paxos.SyncNode.open(path, node_id=1, state_machine=Journal, **given)


@pytest.mark.parametrize("form", FORMS)
def test_a_variable_from_a_file_means_the_same(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in CLEAN.items():
        monkeypatch.setenv(name, value)
    clean = load(None)
    for name, value in (CLEAN | {"PAXOS_JOIN": ""}).items():
        monkeypatch.setenv(name, form.format(value))
    assert load(None) == clean


@pytest.mark.parametrize("name", CLEAN)
def test_quotes_around_a_variable_are_refused(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PAXOS_NODE_ID", "1")
    for form in '"{}"', "'{}'\r":
        monkeypatch.setenv(name, form.format(CLEAN[name]))
        with pytest.raises(paxos.ConfigError, match=f"{name}.*quotes"):
            load(None)


def test_data_in_a_folder_with_a_line_break_are_not_left_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("data1\n").mkdir()
    monkeypatch.setenv("PAXOS_PATH", "data{node_id}\n")
    with pytest.raises(paxos.ConfigError, match=r"data1\\n' exists"):
        load(None, {"node_id": "1"})
    open_node("data1\n").close()
    assert Path("data1\n/log").is_dir()


@pytest.mark.parametrize("form", [*FORMS, '"{}"', "postgres://host/{}"])
def test_a_program_makes_no_folder_with_stray_characters(form: str) -> None:
    for options in {"path": form.format("data")}, {"archive": form.format("backups")}:
        with pytest.raises(paxos.ConfigError, match=r"line break|is a folder"):
            open_node(**options)
    assert not list(Path().iterdir())


def test_files_from_windows() -> None:
    Path("node.toml").write_text('priority = 2\npath = """\ndata\n"""\n', "utf-8-sig", newline="\r\n")
    found = load(Path("node.toml"))
    assert (found.options, found.path) == ({"priority": 2}, str(Path("data").absolute()))
    Path("secret").write_text("5e" * 32 + "\r\n", "utf-8-sig")
    credentials = Sources(paxos.Options(secret="secret")).read()
    assert credentials is not None
    assert credentials.secrets == (b"\x5e" * 32,)


def test_utf16_is_refused() -> None:
    Path("file").write_text("priority = 2", "utf-16")
    with pytest.raises(paxos.ConfigError, match="UTF-8"):
        load(Path("file"))
    with pytest.raises(paxos.ConfigError, match="UTF-8"):
        open_node(serve=f"127.0.0.1:{free_port()}", access=paxos.Access(password_file="file"))


@pytest.mark.parametrize(
    ("option", "text"), [("password_file", b"sesame"), ("acl_file", b"user default on >sesame ~* +@all")]
)
def test_a_password_from_a_file_means_the_same(option: str, text: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("file").write_bytes(codecs.BOM_UTF8 + text + b" \r\n \r\n")
    Path("password").write_bytes(codecs.BOM_UTF8 + b"sesame \r\n")
    at = f"127.0.0.1:{free_port()}"
    with open_node(serve=at, access=paxos.Access(**{option: "file"})) as node:
        node.wait_ready(DEADLINE)
        for password in "sesame", Path("password").read_text("utf-8"):
            with paxos.connect_sync(at, password=password, timeout=DEADLINE) as client:
                assert client.status().node_id == 1
        with pytest.raises(paxos.AccessDenied):
            paxos.connect_sync(at, password="sesam", timeout=DEADLINE)
        monkeypatch.setenv("PAXOS_USER", "default\n")
        for name, value in ("PAXOS_PASSWORD", "sesame\n"), ("PAXOS_PASSWORD_FILE", "password\n"):
            monkeypatch.setenv(name, value)
            assert main(["status", "--at", at]) in (0, 3)


@pytest.mark.parametrize(
    ("texts", "size"),
    [
        ("4G|4g|4Gi|4GB|4GiB|4 GiB|4096M|4_096m|+4G|4294967296|4_294_967_296B", 4 << 30),
        ("1.5G|1536Mi|1.50gb", 3 << 29),
        ("1T|1024G", 1 << 40),
        (".5M|512K|512kB", 1 << 19),
    ],
)
def test_sizes_are_powers_of_1024(texts: str, size: int) -> None:
    for text in texts.split("|"):
        assert load(None, {"checkpoint_rate": text}).options == {"checkpoint_rate": size}, text


@pytest.mark.parametrize("text", ["1,5G", "1.5", "G", "4iB", "4GG", "1.2.3G", "4X", "1e9G"])
def test_a_wrong_size_is_refused(text: str) -> None:
    with pytest.raises(paxos.ConfigError, match="not a whole number"):
        load(None, {"checkpoint_rate": text})


@pytest.mark.parametrize(
    ("host", "meant"), [("127.0.0.010", "127.0.0.8"), ("0177.0.0.1", "127.0.0.1"), ("10.0.1", "10.0.0.1")]
)
def test_an_address_that_the_system_reads_differently_is_refused(host: str, meant: str) -> None:
    at = f"{host}:7101"
    for key in "bind", "serve", "join", "metrics", "redis.bind", "cluster":
        with pytest.raises(paxos.ConfigError, match=f"would mean {meant}"):
            load(None, {key: f"1={at}" if key == "cluster" else at})
    for options in {"bind": at}, {"cluster": {1: at}}:
        with pytest.raises(paxos.ConfigError, match=f"would mean {meant}"):
            open_node(**options)
    with open_node() as node, pytest.raises(paxos.ConfigError, match=f"would mean {meant}"):
        node.admin.add(2, at, observer=True)


@pytest.mark.parametrize("host", ["127.1", "0", "10.0.100.10", "192.168.001.005", "node-010.test"])
def test_an_address_with_one_reading_is_taken(host: str) -> None:
    assert load(None, {"bind": f"{host}:7101"}).bind == f"{host}:7101"


def test_a_stored_address_with_leading_zeros_still_opens() -> None:
    cluster = book(1)
    open_node(cluster=cluster).close()
    Path("data/joined").write_text('{"addresses": {"2": "127.0.0.010:1"}, "version": 2}')
    with open_node(cluster=cluster) as node:
        node.wait_ready(DEADLINE)
