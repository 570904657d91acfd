"""The target ``replies``. Each input is one call of a real client, and the replies of a server that only seems to be a node.

The first byte chooses the call, and the second one chooses how the client sends it. ``CUT`` separates the replies.
"""

import asyncio
import logging
import re
import socket
import socketserver
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import hiredis
import msgspec

import paxos
from fuzz.app import CUT, Box
from fuzz.connections import DEADLINE_SECONDS, Tracebacks
from paxos.errors import NotHere
from paxos.group.events.cursors import cursor_text, origin_of
from paxos.remote.rpc._packing import packed_limits
from paxos.remote.rpc.events import FeedUpdate, Update
from paxos.remote.rpc.replies import encode
from paxos.remote.rpc.rpcs import Place

#: In a reply, this stands for the number of the request.
NUMBER = b"NUM"
WAYS = "asyncio", "threads", "direct"
IDENTITY = b'{"cluster_token":"a","node_id":1}'
ORIGIN = origin_of("", 1)
# hiredis reserves the memory for a list before its items arrive, and libFuzzer would report that.
_HUGE_LIST = re.compile(rb"[*%~>|][0-9NUM]{6}")
ONE = b"\1"  # the typed result 1


def limits(size: int = 1 << 17, values: int = 1024, refused: bool = False) -> bytes:
    return packed_limits(10**12, 10**15, size, values, values, refused)


def reply(answer: bytes) -> bytes:
    """Returns the reply with this encoded answer."""
    return b"*2\r\n:%b\r\n%b" % (NUMBER, answer)


def _is_whole(data: bytes, number: int) -> bool:
    """Whether the bytes are one reply to this request. After other bytes, a client may rightly wait for its timeout."""
    (parser := hiredis.Reader()).feed(data)
    try:
        parsed = parser.gets()
    except hiredis.ProtocolError, TypeError, MemoryError:
        return False
    return type(parsed) is list and len(parsed) >= 2 and parsed[0] == number and not parser.has_data()


class _Handler(socketserver.BaseRequestHandler):
    server: _Server

    def handle(self) -> None:
        parser = hiredis.Reader()
        with suppress(ConnectionError):
            while data := self.request.recv(1 << 16):
                parser.feed(data)
                while words := parser.gets():
                    sent = self.server.reply_to(words[3]).replace(NUMBER, words[1])
                    self.request.sendall(sent)
                    if not _is_whole(sent, int(words[1])):
                        return


class _Server(socketserver.ThreadingUnixStreamServer):
    """Accepts writes while ``script`` is None. Then it sends those replies in turn, and refuses all later requests."""

    script: list[bytes] | None = None
    greets = True  # False: the script also answers HELLO

    def reply_to(self, name: bytes) -> bytes:
        if name == b"HELLO" and (self.greets or not self.script):
            return reply(encode(IDENTITY))
        if self.script is None:
            return reply(encode([limits()] if name == b"LIMITS" else [limits(), None]))
        try:
            return self.script.pop(0)
        except IndexError:
            return reply(encode(paxos.AccessDenied("the script has ended")))


@contextmanager
def _serving() -> Iterator[_Server]:
    def accept() -> None:
        while not ended.is_set():
            server.handle_request()

    ended = threading.Event()
    with tempfile.TemporaryDirectory() as folder:
        server = _Server(f"{folder}/socket", _Handler)
        (thread := threading.Thread(target=accept, daemon=True)).start()
        try:
            yield server
        finally:
            ended.set()
            with socket.socket(server.address_family) as last:
                last.connect(server.server_address)
                thread.join()
            server.server_close()


# -- the calls. Each works with both kinds of clients.


def _together(client: Any, call: Callable[[Any], Any]) -> Any:
    """Makes two calls that share a request. A thread can make only one."""

    async def both() -> object:
        outcomes = await asyncio.gather(call(client), call(client), return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise outcome
        return outcomes

    return both() if isinstance(client, paxos.Client) else call(client)


def _first(stream: Any, look: Callable[[Any], object] = repr) -> Any:
    async def first() -> object:
        try:
            return look(await anext(stream))
        except StopAsyncIteration:
            return None
        finally:
            await stream.aclose()

    if hasattr(stream, "__anext__"):
        return first()
    try:
        return next(map(look, stream), None)
    finally:
        stream.close()


def _backup(client: Any) -> Any:
    def read() -> object:
        with client.admin.open_backup() as stream:
            return stream.read()

    return asyncio.to_thread(read) if isinstance(client, paxos.Client) else read()


def _connect(client: Any) -> Any:
    timeout = DEADLINE_SECONDS / 10  # a client that was greeted by another cluster rightly waits until its timeout
    if isinstance(client, paxos.SyncClient):
        return paxos.connect_sync(client._thread._addresses, timeout=timeout).close()

    async def connect() -> None:
        await (await paxos.connect(client._link.dialer.addresses, timeout=timeout)).close()

    return connect()


class Case(NamedTuple):
    call: Callable[[Any], Any]
    answers: Sequence[object]
    """What a node answers. A client that has written before needs no limits for the first group."""


_UPDATE = Update([(5, 1, 0, b"topic", b"value")], [FeedUpdate(0, [0], ORIGIN, 4, 5, True, None)], 5)
_CURSOR = cursor_text(ORIGIN, 5).encode()
_PLACE = msgspec.json.encode(Place([1], {1: "unix:/missing"}))
_LEADER = msgspec.json.encode(paxos.Leader(1, 1))
CASES = {
    "connect": Case(_connect, [IDENTITY]),
    "execute": Case(lambda c: c.execute(b"v"), [[limits(), b"r"]]),
    "typed execute": Case(lambda c: c.execute(Box.put(1)), [[limits(), ONE]]),
    "keyed execute": Case(lambda c: c.execute(Box.put(1), key="k"), [[limits(), ONE]]),
    "execute in a group": Case(lambda c: c.group("g").execute(b"v"), [[limits()], [limits(), b"r"]]),
    "batch": Case(lambda c: _together(c, lambda c: c.execute(Box.put(1))), [[limits(), ONE, ONE]]),
    "execute_many": Case(lambda c: c.group("g").execute_many([Box.put(1)] * 2), [[limits()], [limits(), ONE, ONE]]),
    "abandon": Case(lambda c: c.abandon("k"), [[limits(), True]]),
    "propose": Case(lambda c: c.propose(Box.put(1)), [ONE]),
    "propose_many": Case(lambda c: c.propose_many([b"v"] * 2), [[b"r", b"r"]]),
    "typed propose_many": Case(lambda c: c.propose_many([Box.put(1)] * 2), [[ONE, ONE]]),
    "read": Case(lambda c: c.read(b"q"), [b"r"]),
    "typed read": Case(lambda c: c.read(Box.echo(1)), [[ONE]]),
    "reads": Case(lambda c: _together(c, lambda c: c.read(Box.echo(1))), [[ONE, ONE]]),
    "read_many": Case(lambda c: c.read_many([Box.echo(1)] * 2), [[ONE, ONE]]),
    "read with a cursor": Case(lambda c: c.read(Box.echo(1), with_cursor=True), [[[ONE], _CURSOR]]),
    "read_many with a cursor": Case(lambda c: c.read_many([b"q"] * 2, with_cursor=True), [[[b"r", b"r"], _CURSOR]]),
    "read elsewhere": Case(lambda c: c.group("g").read(b"q"), [NotHere("elsewhere"), _PLACE, b"r"]),
    "events": Case(lambda c: _first(c.events(), lambda event: (event.topic, event.cursor)), [msgspec.msgpack.encode(_UPDATE)]),
    "leader": Case(lambda c: c.leader(), [_LEADER]),
    "leaders": Case(lambda c: _first(c.leaders()), [_LEADER]),
    "status": Case(lambda c: c.status(), [b"{}"]),
    "create_group": Case(lambda c: c.create_group("g", kind="k"), [b'{"group":7,"since":0}']),
    "backup": Case(_backup, [[1, 2], b"part", b""]),
}  # fmt: skip


# -- the target


def _with_threads(server: _Server, case: Case, begin: Callable[[], None], direct: bool) -> object:
    with paxos.connect_sync(f"unix:{server.server_address}", timeout=DEADLINE_SECONDS) as client:
        client.execute(b"v", timeout=DEADLINE_SECONDS)
        own = client._thread._made.direct
        while direct and not own._idle:
            client.execute(b"v", timeout=DEADLINE_SECONDS)
        own._shared_until = 0.0
        begin()
        outcome: Future[object] = Future()

        def call() -> None:
            try:
                outcome.set_result(case.call(client))
            except BaseException as error:
                outcome.set_exception(error)

        (thread := threading.Thread(target=call, daemon=True)).start()
        thread.join(DEADLINE_SECONDS)
        assert outcome.done(), "the call hangs"
        return outcome.result()


async def _with_asyncio(server: _Server, case: Case, begin: Callable[[], None]) -> object:
    async with paxos.connect(f"unix:{server.server_address}", timeout=DEADLINE_SECONDS) as client:
        await client.execute(b"v", timeout=DEADLINE_SECONDS)
        begin()
        done, _ = await asyncio.wait([asyncio.ensure_future(case.call(client))], timeout=DEADLINE_SECONDS)
        assert done, "the call hangs"
        return done.pop().result()


def outcome_of(name: str, way: str, replies: Sequence[bytes]) -> object:
    """Makes a call that gets these replies. Returns its result, or raises its error. Fails if the client logs a traceback."""

    def begin() -> None:
        server.script, server.greets = list(replies), name != "connect"

    tracebacks = Tracebacks(ignored=())
    logging.root.addHandler(tracebacks)
    try:
        with _serving() as server:
            if way == "asyncio":
                return asyncio.run(_with_asyncio(server, CASES[name], begin))
            return _with_threads(server, CASES[name], begin, direct=way == "direct")
    finally:
        logging.root.removeHandler(tracebacks)
        assert not tracebacks.found, f"the client has logged {tracebacks.found[0]!r}"


def check(name: str, way: str, replies: Sequence[bytes]) -> None:
    """Fails unless the call ends with a result, or with an error that the documentation names."""
    data = b"".join(replies)
    try:
        outcome_of(name, way, replies)
    except paxos.PaxosError:
        return
    except AssertionError:
        raise
    except BaseException as error:
        # A node may report any exception of the user's code. A query whose answer cannot be read raises TypeError.
        is_reported = any(mark in data for mark in (b"-TypeError", b"-Applied", b"-Raised", b"\xc1e"))
        if not is_reported and not (
            type(error) is TypeError and re.search("has run, but|does not come from", str(error))
        ):
            raise


def replies(data: bytes) -> None:
    if len(data) >= 2 and not _HUGE_LIST.search(data):
        check(list(CASES)[data[0] % len(CASES)], WAYS[data[1] % len(WAYS)], data[2:].split(CUT))


def seeds() -> list[bytes]:
    return [
        bytes([index, way]) + CUT.join(reply(encode(answer)) for answer in case.answers)
        for index, case in enumerate(CASES.values())
        for way in range(len(WAYS))
    ]


TARGETS = {"replies": replies}
