"""The messages between the Python sides of nodes, and the questions that wait for answers."""

import random
import re
import tracemalloc
from concurrent.futures import Future
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from paxos.group.checks.skip_vote import Reply
from paxos.group.members.member_table import ChangeKind
from paxos.group.tasks import messages
from paxos.group.tasks.messages import (
    ALL,
    AnswerMessage,
    AskChain,
    AskPiece,
    Message,
    Piece,
    Report,
    RequestChange,
    ResultChecksums,
    decode,
    encode,
)
from paxos.group.tasks.peers import Peers
from sources import TOP
from virtual_time import SECOND, VirtualTime

pytestmark = pytest.mark.slow

QUESTION = AskPiece(7, 1, 2)
EXAMPLES = (
    Piece(QUESTION, b"data"),
    ResultChecksums(1, [(0, 1, 2, 3, None), (1, 4, 5, None, 6)]),
    Report(-1, 2, -1, {"": (1, 2)}),
    RequestChange(1 << 63, 5, 1, True, 4, 0, "host:1"),
)


def test_all_messages_are_listed_and_documented_with_their_fields() -> None:
    """Names and the order of fields are the wire format. So a rename must not pass unnoticed."""
    classes = {cls for cls in vars(messages).values() if isinstance(cls, type) and issubclass(cls, Message)}
    assert classes - {Message, AnswerMessage} == set(ALL)
    page = (TOP / "docs/internals/wire-format.md").read_text().partition("## Messages inside PEER_MESSAGE")[2]
    listings = "".join(re.findall(r"```text\n(.*?)```", page, re.DOTALL))
    entries = [re.sub(r":\S+", "", entry).split() for entry in re.split(r"\n(?=\S)", listings)]
    documented = {name: fields for name, *fields in entries}
    assert documented == {cls.__struct_config__.tag: list(cls.__struct_fields__) for cls in ALL}
    assert encode(Piece(QUESTION, b"data")) == b"\x93\xa5Piece\x94\xa8AskPiece\x07\x01\x02\xc4\x04data"


def test_the_numbers_in_messages_mean_the_same_in_all_releases() -> None:
    assert [Reply(number).name for number in (1, 2, 3)] == ["FAILED", "APPLIED", "ELSEWHERE"]
    changes = ["ADD", "ADD_OBSERVER", "REMOVE", "REMOVE_FORCED", "REPLACE", "PROMOTE", "MOVE", "JOIN"]
    assert [ChangeKind(number).name for number in range(1, 9)] == changes


def test_further_fields_of_a_later_release_are_ignored() -> None:
    assert decode(msgspec.msgpack.encode(["AskChain", 1, 2, "new"])) == AskChain(1, 2)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        encode(AskChain(1, 2)) + b"\0",
        encode(AskChain(1, -1)),
        encode(AskChain(1 << 32, 1)),
        msgspec.msgpack.encode(["Unknown\n\x1b", 1]),
        b"\x94\xa8AskChain\x01\x02" + b"\x91" * 1_000_000,
        encode(ResultChecksums(0, []))[:-1] + b"\xdd\x10\0\0\0",
        encode(ResultChecksums(0, [(0, 0, 0, 0, 0)] * 3)),
        encode(Report(0, 0, 0, {}))[:-1] + b"\xdf\x10\0\0\0",
        encode(Piece(QUESTION, b""))[:-2] + b"\xc6\x10\0\0\0",
        encode(RequestChange(1, 1, 1, True, 1, 1, "x"))[:-1] + b"\xff",
    ],
    ids=range(11),
)
def test_a_malformed_message_is_dropped_and_takes_no_memory(data: bytes, caplog: pytest.LogCaptureFixture) -> None:
    peers, handler = Peers(Mock()), Mock()
    for cls in ALL:
        peers.on(cls, handler)
    tracemalloc.start()
    try:
        peers.receive(2, data)
        peers.receive(2, data)
        assert tracemalloc.get_traced_memory()[1] < 10 << 20
    finally:
        tracemalloc.stop()
    handler.assert_not_called()
    (logged,) = caplog.messages
    assert logged.isprintable()


@pytest.mark.parametrize("message", EXAMPLES, ids=lambda message: type(message).__name__)
def test_corrupt_messages_raise_nothing(message: Message) -> None:
    assert decode(encode(message)) == message
    chance, peers = random.Random(1), Peers(Mock())
    for _ in range(5000):
        data = bytearray(encode(message))
        for _ in range(chance.randint(1, 3)):
            at = chance.randrange(len(data))
            data[at : at + chance.randint(0, 2)] = chance.randbytes(chance.randint(0, 2))
        peers.receive(2, bytes(data))


class Asker:
    """Asks the nodes 2 and 3 for 5 seconds."""

    def __init__(self) -> None:
        self.time = VirtualTime()
        self.sent: list[tuple[int, int]] = []  # the second, and the node
        self.node = Mock()
        self.peers = Peers(self)
        self.answers: Future[Any] = Future()
        self.task = self.time.tasks().start(self.peers.ask([2, 3], QUESTION, Piece, 6 * SECOND), self.answers)
        self.time.deliver()

    def now(self) -> int:
        return self.time.now

    def send(self, node: int, data: bytes) -> None:
        self.sent.append((self.time.now // SECOND, node))


def test_a_question_waits_for_silent_nodes_until_the_deadline() -> None:
    asker = Asker()
    asker.peers.receive(2, encode(Piece(QUESTION, b"two")))
    asker.peers.receive(3, encode(Piece(AskPiece(7, 1, 3), b"another question")))
    asker.peers.receive(4, encode(Piece(QUESTION, b"not asked")))
    asker.time.until(asker.answers.done)
    assert (asker.answers.result(), asker.time.now) == ({2: Piece(QUESTION, b"two")}, 6 * SECOND)
    assert asker.sent == [(1, 2), (1, 3)]


def test_a_question_ends_with_the_last_answer() -> None:
    asker = Asker()
    for node in (2, 2, 3):
        asker.time.deliver()
        assert not asker.answers.done()
        asker.peers.receive(node, encode(Piece(QUESTION, b"")))
    asker.time.deliver()
    assert asker.answers.result(0).keys() == {2, 3}


def test_a_cancelled_question_is_forgotten() -> None:
    asker = Asker()
    asker.task.cancel()
    asker.time.advance(9)
    assert (len(asker.sent), asker.peers._inquiries) == (2, ())


@pytest.mark.parametrize(
    ("rate", "queued", "round_trip", "asked", "ended"),
    [
        pytest.param(0, False, 0, [0, 2], 6, id="silence"),
        pytest.param(0, False, 1, [0, 5], 12, id="distance"),
        pytest.param(0, True, 0, [0], 6, id="stall"),
        pytest.param(9000, False, 0, [0, 2], 6, id="other messages"),
        pytest.param(9000, True, 0, [0], 66, id="thin link"),
        pytest.param(99000, False, 0, [0, 62], 66, id="full buffers"),
        pytest.param(1 << 20, True, 0, [0, 9.5], 21, id="dropped"),
    ],
)
def test_a_large_answer_is_asked_for_again_only_if_it_is_not_on_its_way(
    rate: int, queued: bool, round_trip: int, asked: list[float], ended: float
) -> None:
    """Bytes arrive for a minute, but the answer is not among them."""
    time, sent = VirtualTime(), []

    def seconds() -> float:
        return time.now / SECOND - 1

    def links() -> dict[int, Mock]:
        return {2: Mock(round_trip=round_trip * SECOND, bulk_received=rate * min(seconds(), 60), bulk_arriving=queued)}

    peers = Peers(Mock(node=Mock(links=links), now=lambda: time.now, send=lambda *_: sent.append(seconds())))
    answer: Future[Any] = Future()
    time.tasks().start(peers.fetch(2, QUESTION, Piece), answer)
    time.until(answer.done, 99)
    assert (answer.result(), sent, seconds()) == (None, asked, ended)


def test_a_large_message_is_seldom_repeated_into_a_queue() -> None:
    carrier = Mock(node=Mock(links=lambda: {2: Mock(queued=0), 3: Mock(queued=9000)}))
    peers = Peers(carrier)
    for size, copies in (100, 20), (9000, 2), (9001, 2):
        carrier.send.reset_mock()
        for _ in range(20):
            peers.tell([2, 3], Piece(QUESTION, bytes(size)))
        assert sorted(call.args[0] for call in carrier.send.call_args_list) == [2] * 20 + [3] * copies
