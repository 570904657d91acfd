"""The file in ``credentials=`` gives a node and all commands their way into a bucket."""

import os
import ssl
import traceback
from collections.abc import Iterator
from pathlib import Path

import pytest

import paxos
from buckets import HIDDEN, Proxy
from nodes import book
from paxos.cli import main
from paxos.errors import ConfigError, StorageError
from paxos.node.archive.archive_format import Archive
from paxos.node.archive.store_credentials import read_store_credentials
from paxos.node.archive.stores import Bucket
from paxos.recipes import Counter


@pytest.fixture(autouse=True)
def no_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith(("AWS_", "AZURE_", "GOOGLE_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", "http://127.0.0.1:1")


@pytest.fixture
def proxy() -> Iterator[Proxy]:
    with Proxy(None) as proxy:
        proxy.forward("PUT", "/backups", b"", {})
        yield proxy


def credentials_file(folder: Path, variables: dict[str, str]) -> str:
    (file := folder / "archive.env").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
    return str(file)


@pytest.mark.parametrize("command", ["backup list", "inspect verify --trial", "backup restore --copy --to new"])
def test_a_command_finds_the_credentials_beside_the_settings(
    tmp_path: Path, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    (folder := tmp_path / "etc").mkdir()
    credentials_file(folder, proxy.environment)
    settings = (
        f'node_id = 1\ncluster.1 = "{book(1)[1]}"\npath = "data"\narchive = "s3://backups/a?credentials=archive.env"'
    )
    (folder / "node.toml").write_text(settings)
    monkeypatch.chdir(tmp_path)
    main([*command.split(), "-c", "etc/node.toml"])
    assert proxy.requests


def test_the_file_wins_over_the_environment_and_does_not_change_it(
    tmp_path: Path, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    monkeypatch.setenv("AWS_ALLOW_HTTP", "false")
    before = dict(os.environ)
    Archive.at(f"s3://backups?credentials={credentials_file(tmp_path, proxy.environment)}", patient=False).store.put(
        "a", b"1"
    )
    assert proxy.objects["/backups/a"] == b"1"
    assert os.environ == before


ENDPOINTS = "AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"


@pytest.mark.parametrize("in_file", ENDPOINTS)
@pytest.mark.parametrize("other", ["http://127.0.0.1:1", ""])
def test_the_endpoint_and_the_region_of_the_file_win_under_each_name(
    tmp_path: Path, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, in_file: str, other: str
) -> None:
    for name, value in (dict.fromkeys(ENDPOINTS, other) | {"AWS_REGION": "theirs", "AWS_BUCKET": "theirs"}).items():
        monkeypatch.setenv(name, value)
    variables = proxy.environment | {"AWS_DEFAULT_REGION": "ours"}
    variables[in_file] = variables.pop("AWS_ENDPOINT_URL")
    store = Bucket("s3://backups/my%20shop/", credentials_file(tmp_path, variables))
    store.put("a", b"1")
    assert proxy.objects["/backups/my shop/a"] == b"1"
    proxy.forward = lambda method, path, body, headers: (
        200 if "/ours/s3/" in headers["authorization"] else 403, {"ETag": "1", "Content-Length": "0"}, b""
    )  # fmt: skip
    store.put("b", b"2")


@pytest.mark.parametrize(
    ("location", "key", "token"),
    [
        ("s3://b", "AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN"),
        ("az://c", "AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_TOKEN"),
        ("gs://b", "GOOGLE_SERVICE_ACCOUNT", "GOOGLE_BEARER_TOKEN"),
    ],
)
def test_a_key_is_not_mixed_with_the_token_of_other_credentials(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, location: str, key: str, token: str
) -> None:
    monkeypatch.setenv(token, "other")
    with pytest.raises(ConfigError, match=token):
        read_store_credentials(location, credentials_file(tmp_path, {key: "a"}))


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("AWS_A = a", "a"),
        ("export\tAWS_A=a  # ours", "a"),
        ("AWS_A='a # b' # ours\r", "a # b"),
        (r'AWS_A="a\tb\\${HOME}"', r"a\tb\\${HOME}"),
        ('AWS_A="{"a": "b"}"', '{"a": "b"}'),
        ("AWS_A=", None),
        ('AWS_A=""', None),
        ("AWS_A= # fill this in", None),
    ],
)
def test_a_value_stays_as_it_is_written(tmp_path: Path, line: str, value: str | None) -> None:
    (file := tmp_path / "f").write_text(line)
    assert read_store_credentials("s3://b", str(file)).get("AWS_A") == value


def test_credentials_may_have_comments_and_quotes(tmp_path: Path) -> None:
    (file := tmp_path / "f").write_bytes(b'\xef\xbb\xbf# ours\r\n\r\nexport AWS_A=a/+=#\r\n AWS_B=\'b "\' \nAWS_C="c"')
    assert read_store_credentials("s3://b", str(file)) == {"AWS_A": "a/+=#", "AWS_B": 'b "', "AWS_C": "c"}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (HIDDEN, "line 1"),
        (f"\n{HIDDEN}==", "line 2"),
        (f"AWS_SECRET_ACCESS_KEY={HIDDEN} ours", "line 1"),
        (f"AWS_SECRET_ACCESS_KEY='{HIDDEN}", "line 1"),
        (f"AZURE_STORAGE_ACCOUNT_KEY={HIDDEN}", "write AWS_NAME=VALUE"),
        (f"AWS_SECRET_ACESS_KEY={HIDDEN}", "aws_secret_acess_key"),
        (f"AWS_BUCKET={HIDDEN}\nAWS_BUCKET_NAME={HIDDEN}", "cannot be used"),
        ("AWS_CA_BUNDLE=missing.crt", "AWS_CA_BUNDLE cannot be read"),
        (None, "the credentials of the archive cannot be read"),
    ],
)
@pytest.mark.parametrize("more", [{}, {"join": "127.0.0.1:1"}], ids=["member", "joining"])
def test_wrong_credentials_stop_the_start_and_are_not_shown(
    tmp_path: Path, text: str | None, message: str, more: dict[str, str]
) -> None:
    if text is not None:
        (tmp_path / "f").write_text(text)
    url = f"s3://backups?credentials={tmp_path}/f"
    with pytest.raises(ConfigError, match=message) as raised:
        paxos.SyncNode.open(tmp_path / "data", node_id=1, cluster=book(1), kinds={"c": Counter}, archive=url, **more)
    assert HIDDEN not in "".join(traceback.format_exception(raised.value))


def test_a_store_that_repeats_the_credentials_is_not_quoted(tmp_path: Path, proxy: Proxy) -> None:
    proxy.fault, proxy.refusal = lambda method: 403, f"<Code>No</Code><Message>{HIDDEN}Id and {HIDDEN}Key</Message>"
    with pytest.raises(StorageError, match=r"No: \$AWS_ACCESS_KEY_ID and \$"):
        Bucket("s3://backups", credentials_file(tmp_path, proxy.environment)).names("")


@pytest.mark.parametrize(
    ("location", "variables"),
    [
        ("az://c", {"AZURE_STORAGE_ACCOUNT_NAME": "ours", "AZURE_STORAGE_ACCOUNT_KEY": "c2VjcmV0"}),
        ("gs://b", {"GOOGLE_SERVICE_ACCOUNT": "account.json"}),
    ],
)
def test_the_other_clouds_take_the_variables_of_the_page(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, location: str, variables: dict[str, str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("account.json").write_text('{"private_key":"", "private_key_id":"", "client_email":"", "disable_oauth":true}')
    assert set(variables.values()) <= set(
        Bucket(location, credentials_file(tmp_path, variables))._store.config.values()
    )


@pytest.mark.long
def test_a_store_may_have_a_private_authority(tmp_path: Path, proxy: Proxy) -> None:
    assert main(["certs", str(tmp_path / "certs"), "--nodes=1", "--host=127.0.0.1"]) == 0
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "certs/node-1/tls.crt", tmp_path / "certs/node-1/tls.key")
    proxy.socket = context.wrap_socket(proxy.socket, server_side=True)
    variables = proxy.environment | {"AWS_ENDPOINT_URL": f"https://127.0.0.1:{proxy.server_port}"}
    with pytest.raises(StorageError, match=r"unknown authority.*AWS_CA_BUNDLE"):
        Bucket("s3://backups", credentials_file(tmp_path, variables), patient=True).names("")
    assert (
        Bucket("s3://backups", credentials_file(tmp_path, variables | {"AWS_CA_BUNDLE": "certs/ca.crt"})).names("")
        == []
    )
