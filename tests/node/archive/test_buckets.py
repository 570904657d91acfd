"""Real nodes with an archive at a server that speaks the protocol of S3, behind a proxy with faults."""

import asyncio
import contextlib
import itertools
import logging
import os
import signal
import subprocess
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path

import pytest

import paxos
from archives import Notes, notes_in
from buckets import HIDDEN, Proxy, s3_server
from nodes import Cluster, archived, book, run, until
from paxos.errors import ConfigError, StorageError
from paxos.node.archive import stores
from paxos.node.archive.stores import Bucket
from paxos.offline import restore
from paxos.offline.backups.archive_catalog import list_archive
from process_cluster import DEADLINE
from worker import Worker

MOTO = pytest.param("moto", marks=pytest.mark.programs)
only_moto = pytest.mark.parametrize("port", [MOTO], indirect=True)


@pytest.fixture(scope="module", params=["memory", MOTO])
def port(request: pytest.FixtureRequest) -> Iterator[int | None]:
    with s3_server() if request.param == "moto" else contextlib.nullcontext() as port:
        yield port


@pytest.fixture
def proxy(port: int | None, monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    with Proxy(port) as proxy:
        for name, value in proxy.environment.items():
            monkeypatch.setenv(name, value)
        yield proxy


@pytest.fixture
def url(proxy: Proxy) -> str:
    name = os.urandom(8).hex()
    assert proxy.forward("PUT", f"/{name}", b"", {})[0] == 200
    return f"s3://{name}/my archive"


async def add(cluster: Cluster, *items: int) -> None:
    """Gives each item a pack of its own."""
    for item in items:
        await cluster.nodes[1].execute(Notes.add(item), timeout=DEADLINE)
        await archived(cluster.nodes[1])


def test_a_bucket_puts_gets_lists_and_deletes(url: str) -> None:
    store = Bucket(url)
    for name, data in ("a/b/c", b"first"), ("a/b/c", b"first"), ("a/empty", b""):
        store.put(name, data)
    assert (store.get("a/b/c", 99), store.get("a/b/c", 2), store.get("a/d", 99)) == (b"first", b"fi", None)
    assert store.get("a/empty", 99) == b""
    assert (store.names(""), store.names("a"), store.names("d")) == (["a"], ["b", "empty"], [])
    store.delete(["a/b/c", "a/d"])
    assert store.names("a") == ["empty"]


def test_a_bucket_may_demand_or_refuse_checksums_and_needs_no_conditions(url: str, proxy: Proxy) -> None:
    store = Bucket(url)
    for rule in (
        lambda method, headers: 400 if method == "PUT" and "x-amz-checksum" not in headers else None,
        lambda method, headers: 501 if "checksum" in headers or "if-none-match" in headers else None,
    ):
        proxy.rule = rule
        store.put("a", b"1")
        proxy.requests.clear()
        store.put("b", b"2")
        assert len(proxy.requests) == 1
        assert store.names("") == ["a", "b"]
        store.delete(["a", "b"])
        assert not store.names("")


@pytest.mark.parametrize("status", ["400 Bad Request", "403 Forbidden", "409 Conflict"])
def test_a_refused_upload_fails_unless_it_is_a_repetition(url: str, proxy: Proxy, status: str) -> None:
    (store := Bucket(url)).put("locked", b"1")
    proxy.fault = {"PUT": int(status[:3])}.get
    store.put("locked", b"1")
    proxy.refusal = "<Code>Bad</Code><Message>ASIAIOSFODNN7EXAMPLE needs x-amz-server-side-encryption</Message>"
    with pytest.raises(StorageError) as raised:
        store.put("a", b"1")
    assert str(raised.value).count(f"{status}: Bad: ... needs x-amz-server-side-encryption") == 1


def test_an_answer_that_repeats_the_request_is_not_quoted(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in ("AWS_KEY", "four"), ("AWS_TOKEN", "bad"), ("AWS_REGION", "type"):
        monkeypatch.setenv(name, value)
    assert (
        stores._explained('bad type four: string "authorization: Signature=554eb4", expected', {})
        == "bad type $AWS_KEY"
    )


def test_missing_credentials_are_called_so_at_once(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", "http://127.0.0.1:1")
    for name in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
        monkeypatch.delenv(name)
        with pytest.raises(paxos.PaxosError, match="the credentials are missing"):
            list_archive(url)


@pytest.mark.parametrize("fault", [503, *(pytest.param(each, marks=MOTO.marks) for each in (429, "lost", "cut"))])
def test_a_reader_waits_for_a_bucket_that_is_away(
    url: str, proxy: Proxy, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, fault: int | str
) -> None:
    monkeypatch.setattr(stores, "PAUSE_SECONDS", 0)
    Bucket(url).put("a", data := os.urandom(1000))
    proxy.fault = lambda method: None if "waiting for the archive" in caplog.text else fault
    assert Bucket(url, patient=True).get("a", 9999) == data
    caplog.clear()
    assert Bucket(url, patient=True).names("") == ["a"]
    caplog.clear()
    fault = 403
    with pytest.raises(StorageError, match="403 Forbidden"):
        list_archive(url)


@pytest.mark.parametrize("fault", [503, "hang"])
@only_moto
def test_ctrl_c_ends_the_wait_of_a_command(url: str, proxy: Proxy, fault: int | str) -> None:
    proxy.fault = lambda method: fault
    with subprocess.Popen([sys.executable, "-m", "paxos", "backup", "list", url], stderr=subprocess.PIPE) as process:
        try:
            assert proxy.hangs.wait(DEADLINE) if fault == "hang" else b"waiting for" in process.stderr.readline()
            process.send_signal(signal.SIGINT)
            assert process.wait(DEADLINE) == 130
        finally:
            process.kill()


@only_moto
def test_errors_lost_answers_and_delays_lose_nothing(tmp_path: Path, url: str, proxy: Proxy) -> None:
    puts = itertools.cycle([500, "lost", 503, None, "delay"])
    others = itertools.cycle([503, None, "delay", None, "lost", None, None, 500, *[None] * 8])
    proxy.fault = lambda method: next(puts if method == "PUT" else others)
    run(tmp_path, lambda cluster: add(cluster, *range(5)), machine=Notes, archive=url)
    proxy.fault = lambda method: None
    assert notes_in(url) == list(range(5))
    assert not list_archive(url, verify=True)[0].corruption


@pytest.mark.parametrize("fault", [500, 503, "lost", "cut"])
@only_moto
def test_a_reader_repeats_a_failed_request(url: str, proxy: Proxy, fault: int | str) -> None:
    (store := Bucket(url)).put("a", data := os.urandom(1000))
    faults = iter([fault])
    proxy.fault = lambda method: next(faults, None)
    assert store.get("a", 9999) == data


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({}, "s3://missing: the bucket does not exist"),
        ({"AWS_ALLOW_HTTP": "false"}, "AWS_ALLOW_HTTP=true"),
        ({"AWS_ENDPOINT_URL": "localhost:1"}, "an endpoint without https://"),
        ({"AWS_ENDPOINT_URL": f"http://me:{HIDDEN}@127.0.0.1:1"}, "ConnectionRefused"),
        ({"AWS_SESSION_TOKEN": f"{HIDDEN}\n"}, "credentials with a line break"),
    ],
    ids=["no bucket", "no TLS", "no scheme", "no server", "line break"],
)
def test_a_wrong_setup_is_named_and_stops_no_write(
    tmp_path: Path, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, variables: dict[str, str], message: str
) -> None:
    async def story(cluster: Cluster) -> None:
        texts = await until(lambda: [each.text for each in alarms if each.kind == "archive-failed"], "the alarm")
        assert message in texts[0]
        assert HIDDEN not in texts[0]
        await cluster.nodes[1].execute(Notes.add(1), timeout=DEADLINE)

    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    alarms: list[paxos.Alarm] = []
    if proxy.port:  # the node takes too long for `make test-all`
        run(tmp_path, story, machine=Notes, count=1, archive="s3://missing", on_alarm=alarms.append)
    if message == "ConnectionRefused":  # a reader waits for none of the others
        monkeypatch.setattr(stores, "OUTAGE_SECONDS", 0)
    with pytest.raises(StorageError, match=message):
        list_archive("s3://missing")


@pytest.mark.parametrize("refusal", ["<Code>Denied</Code><Message>{}</Message>", "denied: {}"], ids=["XML", "text"])
@only_moto
def test_credentials_reach_no_log_alarm_or_status(
    tmp_path: Path, url: str, proxy: Proxy, caplog: pytest.LogCaptureFixture, refusal: str
) -> None:
    async def story(cluster: Cluster) -> None:
        store = Bucket(url)
        del os.environ["AWS_SESSION_TOKEN"]  # the token of a role is not in the environment, either
        proxy.fault, proxy.refusal = lambda method: 403, refusal
        await cluster.nodes[1].execute(Notes.add(1), timeout=DEADLINE)
        await until(lambda: any("403 Forbidden" in each.text for each in alarms), "the alarm")
        with pytest.raises(StorageError) as raised:
            store.names("")
        shown = alarms, caplog.text, await cluster.nodes[1].status(), traceback.format_exception(raised.value)
        assert HIDDEN not in repr(shown)
        proxy.fault = lambda method: None
        await archived(cluster.nodes[1])

    caplog.set_level(logging.DEBUG)
    alarms: list[paxos.Alarm] = []
    run(tmp_path, story, machine=Notes, count=1, archive=url, on_alarm=alarms.append)
    assert notes_in(url) == [1]


@only_moto
def test_another_node_takes_over_while_an_upload_hangs(tmp_path: Path, url: str, proxy: Proxy) -> None:
    async def story(cluster: Cluster) -> None:
        await add(cluster, 1, 2)
        faults = iter(["hang"])
        proxy.fault = lambda method: next(faults, None) if method == "PUT" else None
        await add(cluster, 3, 4)
        assert proxy.hangs.is_set()

    run(tmp_path, story, machine=Notes, archive=url)
    assert notes_in(url) == [1, 2, 3, 4]


@only_moto
def test_a_process_writes_and_exits_while_all_requests_hang(tmp_path: Path, url: str, proxy: Proxy) -> None:
    proxy.fault = lambda method: "hang"
    with contextlib.closing(Worker(tmp_path, 1, book(1), archive=url)) as worker:
        assert proxy.hangs.wait(DEADLINE)
        assert worker.call("propose", DEADLINE) == 100
        worker.process.stdin.close()
        assert worker.process.wait(DEADLINE) == 0


@only_moto
def test_a_restored_cluster_prunes_only_its_own_objects(tmp_path: Path, url: str, proxy: Proxy) -> None:
    async def until_pruned(cluster: Cluster) -> None:
        await add(cluster, 2)
        (new,) = set(store.names("")) - {old.cluster_id}
        first = store.names(f"{new}/values")[0]
        store.put(f"{new}/values/{first}/mine.txt", b"1")
        async with asyncio.timeout(3 * DEADLINE):
            while await asyncio.to_thread(store.names, f"{new}/values/{first}") != ["mine.txt"]:
                await asyncio.sleep(0.5)
        await add(cluster, 3)

    async def has_all(cluster: Cluster) -> None:
        assert await cluster.nodes[1].read(Notes.all(), timeout=DEADLINE) == [1, 2, 3]

    store = Bucket(url)
    run(tmp_path / "old", lambda cluster: add(cluster, 1), machine=Notes, count=1, archive=url)
    (old,) = list_archive(url)
    restore(url, to=tmp_path / "new", nodes=[1], copy=False)
    proxy.requests.clear()
    run(tmp_path / "new", until_pruned, machine=Notes, count=1, archive=f"{url}?days=0.0001")
    assert old.cluster_id not in repr(proxy.requests)
    still, new = list_archive(url, verify=True)
    assert (still, new.corruption) == (old, [])
    with pytest.raises(ConfigError, match=f"{old.cluster_id}, {new.cluster_id}.*--cluster-id"):
        restore(url, to=tmp_path / "third", nodes=[1], copy=False)
    restore(url, to=tmp_path / "third", nodes=[1], copy=False, cluster_id=new.cluster_id)
    run(tmp_path / "third", has_all, machine=Notes, count=1)
