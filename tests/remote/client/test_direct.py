"""A waiting thread makes its call on a connection of its own. The link takes over after each fault."""

import contextlib
import math
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
from fake_node import Fake, told
from kv_certificates import certificate
from nodes import DEADLINE, book
from paxos.api.client import stay_at_node
from paxos.group.tasks.loop_thread import LoopThread
from paxos.machine.calls import WITHHELD_MARK
from paxos.recipes import Counter
from paxos.remote.client import _attempts, direct, failures
from paxos.remote.client._session import PROBE_ID
from paxos.remote.rpc._packing import RequestHeader
from paxos.remote.rpc.replies import NAME, encode
from ports import free_port
from tests.support.two_releases import modules

pytestmark = pytest.mark.slow

CLOSED = encode(paxos.NodeClosed("closed"))


def wait_for(done: Callable[[], object]) -> None:
    end = time.monotonic() + DEADLINE
    while not done():
        assert time.monotonic() < end
        time.sleep(0.002)


def with_line(client: Any, call: Callable[[], object]) -> Any:
    """Repeats a call until the client has a line. Returns the line."""
    own = client._thread._made.direct
    own._dial_at.clear()
    wait_for(lambda: (call(), own._idle)[1])
    own._shared_until = 0.0
    return next(iter(own._idle.values()))


class Pair:
    """Two nodes, and a client with a line to the first. ``script`` has the next answers, or functions that return them."""

    def __init__(self, path: Path) -> None:
        self.runner = LoopThread("nodes")
        self.script: list[Any] = []
        self.seen: list[list[bytes]] = []
        self.nodes = [self.runner.run(Fake(path / name, self.answer).__aenter__()) for name in "12"]
        self.nodes[0].cluster = b'{"cluster_token":"a","node_id":1}'
        self.client: Any = paxos.connect_sync([node.address for node in self.nodes], timeout=DEADLINE)
        self.link = self.client._thread._made.link
        self.line = with_line(self.client, lambda: self.client.execute(b"v"))
        self.seen.clear()

    def answer(self, words: list[bytes]) -> Any:
        self.seen.append(words)
        if self.script:
            return step() if callable(step := self.script.pop(0)) else step
        return encode(words[-1]) if words[3] == b"READ" else told(words[-1])

    def send(self, node: int, *replies: object) -> None:
        for transport in self.nodes[node].transports:
            transport.write(b"".join(map(encode, replies)))

    def sign(self, number: bytes) -> None:
        for transport in self.nodes[0].transports:
            transport.write(b":%b\r\n" % number)


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    made = Pair(tmp_path)
    yield made
    made.client.close()
    assert made.line.socket.fileno() < 0
    for node in made.nodes:
        made.runner.run(node.__aexit__())
    made.runner.close()


@pytest.mark.parametrize("secure", [False, True])
def test_usual_calls_need_no_other_thread(tmp_path: Path, secure: bool) -> None:
    options: dict[str, Any] = {"serve": f"unix:{tmp_path}/s"}
    credentials: dict[str, Any] = {}
    if secure:
        (tmp_path / "acl").write_text("user default off\nuser u on >p ~* +@all\n")
        credentials = {"tls_ca": certificate(tmp_path / "tls")[0], "user": "u", "password": "p"}
        access = paxos.Access(tls=tmp_path / "tls", acl_file=tmp_path / "acl")
        options = {"serve": f"127.0.0.1:{free_port()}", "access": access}
    with (
        paxos.SyncNode.open(tmp_path / "data", node_id=1, cluster=book(1), state_machine=Counter, **options) as node,
        paxos.connect_sync(options["serve"], timeout=DEADLINE, **credentials) as client,
    ):
        line = with_line(client, lambda: client.execute(Counter.add("b", 1)))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(client._thread._made, "_post", None)
            assert [client.execute(Counter.add("a", 1), key=key) for key in (None, "k", "k", None)] == [1, 2, 2, 3]
            assert client.read(Counter.total("a")) == 3
            assert client.read(Counter.total("a").data)
            assert client.tables(Counter).count("_totals") == 2
        node._server.budgets.connections.resize(8)
        with pytest.raises(paxos.PaxosError, match="crowded=True"):
            direct.Line(line._link, line.beside, print).connect().send(None)


@pytest.mark.parametrize("fault", [b"", None, b"$9\r\nhalf", b"?\r\n", CLOSED])
@pytest.mark.parametrize("key", [None, "k"])
def test_the_link_repeats_the_same_write(
    pair: Pair, fault: bytes | None, key: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_attempts, "FIRST_ATTEMPT_SECONDS", 0.05)
    monkeypatch.setattr(failures, "GRACE_SECONDS", 0.0)
    pair.script = [fault]
    assert pair.client.execute(b"w", key=key) == b"w"
    assert pair.nodes[1].calls
    assert len(pair.seen) > 1
    assert len({(words[3], *words[5:]) for words in pair.seen}) == 1
    assert fault is CLOSED or RequestHeader(pair.seen[-1][4]).begun


def test_a_lost_attempt_leaves_doubt_and_a_refusal_leaves_none(pair: Pair) -> None:
    refusal = told(paxos.InvalidValue("no"), refused=True)
    pair.script = [refusal, b"", refusal]
    with pytest.raises(paxos.InvalidValue):
        pair.client.execute(b"w")
    with pytest.raises(paxos.OutcomeUnknown):
        pair.client.execute(b"w")


@pytest.mark.parametrize("sign", [None, [PROBE_ID, 0]])
@pytest.mark.parametrize("first", [0, 1])
def test_a_read_goes_to_the_next_node_too_and_the_first_answer_counts(
    pair: Pair, sign: object, first: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failures, "SILENT_SECONDS", 0.05)
    pair.script = [None, sign and (lambda: pair.send(0, sign)), None]
    pair.line.poller = Mock(wraps=pair.line.poller)
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(pair.client.read, b"q", timeout=math.inf)
        wait_for(lambda: b"READ" in pair.nodes[1].calls)
        polls = pair.line.poller.poll.call_count
        wait_for(lambda: pair.line.poller.poll.call_count > polls + 1)
        number = [int(words[1]) for words in pair.seen if words[3] == b"READ"][first]
        pair.runner.loop.call_soon_threadsafe(pair.send, first, [number, b"%d" % first])
        try:
            assert reading.result(DEADLINE) == b"%d" % first
        finally:
            pair.client.close()
    assert [words[3] for words in pair.seen[:2]] == [b"READ", b"PING"]
    assert pair.nodes[1].calls.count(b"READ") == 1


def test_a_sign_of_life_keeps_a_read_on_the_line(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    pair.script = [None, lambda: pair.send(0, [PROBE_ID, 1], [int(pair.seen[0][1]), b"slow"])]
    monkeypatch.setattr(pair.line, "round_trip", DEADLINE)
    monkeypatch.setattr(failures, "SILENT_SECONDS", 0.05)
    assert pair.client.read(b"q", timeout=DEADLINE) == b"slow"
    assert (pair.nodes[1].calls, pair.line.socket.fileno() >= 0) == ([], True)


@pytest.mark.parametrize("fault", [b"", b"?\r\n", CLOSED])
def test_a_read_goes_on_at_the_next_node(pair: Pair, fault: bytes) -> None:
    pair.script = [fault]
    assert [pair.client.read(b"q"), pair.client.read(b"r")] == [b"q", b"r"]
    assert pair.nodes[1].calls.count(b"READ") == 2


@pytest.mark.parametrize(("method", "error"), [("execute", paxos.OutcomeUnknown), ("read", paxos.NotAvailable)])
def test_no_call_is_repeated_in_a_restored_cluster(pair: Pair, method: str, error: type[Exception]) -> None:
    pair.nodes[1].cluster, pair.script = b'{"cluster_token":"b","epoch":1,"ancestors":["a"]}', [b""]
    with pytest.raises(error, match="restored"):
        getattr(pair.client, method)(b"w")
    assert len(pair.seen) == 1


@pytest.mark.parametrize("other", [b'{"cluster_token":"b","node_id":1}', b'{"cluster_token":"a","node_id":2}'])
def test_a_line_leads_only_to_the_node_of_the_link(pair: Pair, other: bytes) -> None:
    pair.nodes[0].cluster = other
    with pytest.raises(paxos.PaxosError, match="another node"):
        direct.Line(pair.link, pair.line.beside, print).connect().send(None)


@pytest.mark.parametrize("is_right", [False, True])
def test_a_line_sends_the_password_only_after_the_tag_of_its_node(tmp_path: Path, is_right: bool) -> None:
    (file := tmp_path / "password").write_text("a-password-for-this-test")
    file.chmod(0o600)
    options: dict[str, Any] = {"serve": f"127.0.0.1:{free_port()}", "access": paxos.Access(password_file=file)}
    with (
        paxos.SyncNode.open(tmp_path / "data", node_id=1, cluster=book(1), state_machine=Counter, **options),
        paxos.connect_sync(options["serve"], password=file.read_text(), timeout=DEADLINE) as client,
    ):
        old = with_line(client, lambda: client.execute(Counter.add("b", 1)))
        beside = Mock(wraps=old.beside, address=old.address, cluster=old.cluster, round_trip=0, moves=0)
        beside.node_id = 1 if is_right else 2
        line = direct.Line(old._link, beside, print)
        line.exchange = Mock(wraps=line.exchange)
        with pytest.raises(StopIteration if is_right else paxos.PaxosError):
            line.connect().send(None)
        assert ("AUTH" in [each.args[0].name for each in line.exchange.call_args_list]) == is_right
        line.end()


def test_a_line_gives_up_a_node_that_accepts_no_connection(pair: Pair, tmp_path: Path) -> None:
    (path := tmp_path / "1").unlink()
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as fills_the_backlog:
        listener.bind(str(path))
        listener.listen(0)
        fills_the_backlog.connect(str(path))
        with pytest.raises(BlockingIOError):
            direct.Line(pair.link, pair.line.beside, print).connect().send(None)


def test_a_line_ends_with_the_connection_of_the_link(pair: Pair) -> None:
    pair.link.loop.call_soon_threadsafe(pair.line.beside.end)
    pair.nodes[1].cluster = pair.nodes[0].cluster  # a proxy leads to the same node
    wait_for(lambda: not pair.line.beside.open)
    assert [pair.client.read(b"q") for _ in range(2)] == [b"q"] * 2
    assert (pair.line.open, pair.nodes[1].calls.count(b"READ")) == (False, 2)


def test_other_threads_use_the_link_and_close_leaves_doubt(pair: Pair) -> None:
    pair.script = [None]
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(pair.client.execute, b"w")
        wait_for(lambda: not pair.script)
        assert all(pair.client.execute(b"x") == b"x" for _ in range(2 * direct.WARM_UP_CALLS))
        assert len(pair.nodes[0].transports) == 2
        pair.client.close()
        assert isinstance(waiting.exception(DEADLINE), paxos.OutcomeUnknown)


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError])
def test_a_signal_ends_the_call_and_the_line(pair: Pair, error: type[BaseException]) -> None:
    def handler(*_: object) -> None:
        raise error

    pair.script = [lambda: signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)]
    with contextlib.ExitStack() as stack:
        stack.callback(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, handler))
        with pytest.raises(error):
            pair.client.execute(b"w")
    assert with_line(pair.client, lambda: pair.client.read(b"q")) is not pair.line
    assert [pair.client.execute(b"x"), pair.client.execute(b"y" * 10**6)[:1]] == [b"x", b"y"]
    _, number, watermark = NAME.unpack(pair.seen[-1][-2])
    assert number == watermark


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_gives_the_line_up(pair: Pair) -> None:
    if not (child := os.fork()):
        os._exit(not os.path.samestat(os.fstat(pair.line.socket.fileno()), os.stat(os.devnull)))
    assert os.waitpid(child, 0)[1] == 0
    pair.client._thread._made._post = None  # the read must not need the link
    assert pair.client.read(b"q") == b"q"


def test_a_read_leaves_a_node_whose_class_hides_a_value(tmp_path: Path) -> None:
    old, new = modules("@dataclass\nclass Order: text: str«→; net: int = 0»\nclass M(Dict[Order]): ...")
    orders = {"hidden": new["Order"]("", 4), "marked": new["Order"](WITHHELD_MARK.decode())}
    cluster, places, get = book(2), {1: f"unix:{tmp_path}/s1", 2: f"unix:{tmp_path}/s2"}, new["M"].get

    def start(me: int, code: Any) -> paxos.SyncNode:
        return paxos.SyncNode.open(
            tmp_path / str(me), node_id=me, cluster=cluster, state_machine=code, serve=places[me]
        )

    with start(1, old["M"]) as older:
        with start(2, old["M"]):
            older.wait_ready(DEADLINE)
        with start(2, new["M"]) as newer:
            newer.wait_ready(DEADLINE)
            newer.execute_many([new["M"].set(*each) for each in orders.items()], timeout=DEADLINE)
            with paxos.connect_sync([*places.values()], timeout=DEADLINE) as client:
                stay_at_node(client)  # either node may lead, but the reads must begin at the older one
                line = with_line(client, lambda: client.read(get("absent")))
                line.poller = Mock(wraps=line.poller)
                assert [client.read(get("marked")), client.read(get("hidden"))] == [orders["marked"], orders["hidden"]]
                assert (line.node_id, line.poller.poll.call_count >= 2) == (1, True)
            with paxos.connect_sync(places[1], timeout=DEADLINE) as client:
                with_line(client, lambda: client.read(get("absent")))
                with pytest.raises(paxos.VersionRefused, match=r"Order\.net"):
                    client.read(get("hidden"))
                assert client.read(get("marked")) == orders["marked"]
