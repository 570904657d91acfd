"""The reader of requests: the input may be cut anywhere and hold any bytes, and time and memory stay bounded."""

import time
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paxos.remote.server._resp_parser import ProtocolError, RequestReader

LIMIT = 1 << 20
SLACK = 1 << 19  # a command may be this much larger than its largest value


def wire(commands: list[list[bytes]]) -> bytes:
    return b"".join(
        b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words) for words in commands
    )


def fed(reader: RequestReader, data: bytes) -> list[list[bytes]]:
    """Feeds bytes, and returns all commands that they complete."""
    reader.feed(data)
    found = reader.commands(1000)
    while reader.more:
        found += reader.commands(1000)
    return found


payloads = st.one_of(
    st.binary(max_size=40),
    # Payloads that look like the protocol.
    st.sampled_from([b"*1234567\r\n", b"\r\n*999999999999\r\n", b"%999999", b"$5\r\nhello\r\n", b"*1\r\n", b"*100000"]),
)
streams = st.lists(st.lists(payloads, min_size=1, max_size=4), max_size=8)


@given(streams, st.lists(st.integers(0, 1000), max_size=6))
def test_commands_do_not_depend_on_how_the_bytes_are_cut(commands: list[list[bytes]], cuts: list[int]) -> None:
    data = wire(commands)
    reader = RequestReader(LIMIT)
    got: list[list[bytes]] = []
    at = 0
    for cut in [*sorted(cut % (len(data) + 1) for cut in cuts), len(data)]:
        got += fed(reader, data[at:cut])
        at = cut
    assert got == commands
    assert reader.held == 0


@given(st.lists(st.binary(max_size=60), max_size=8))
def test_random_bytes_give_commands_or_a_protocol_error(chunks: list[bytes]) -> None:
    reader = RequestReader(LIMIT)
    for chunk in chunks:
        try:
            commands = fed(reader, chunk)
        except ProtocolError:
            return
        assert all(type(word) is bytes for words in commands for word in words)


@pytest.mark.parametrize("header", [b"*100000\r\n", b"*999999999\r\n", b"*99999999999999999999999999999\r\n",
                                    b"*1\r\n*999999999\r\n", b"*2\r\n$1\r\na\r\n%999999999\r\n",
                                    b"*1\r\n~999999999\r\n"])  # fmt: skip
@pytest.mark.parametrize("step", [1, 3, 100])
def test_a_header_that_announces_too_many_items_is_refused(header: bytes, step: int) -> None:
    reader = RequestReader(LIMIT)
    data = wire([[b"PING"]]) + header
    with pytest.raises(ProtocolError):  # noqa: PT012  # which of the pieces is refused depends on the step
        for at in range(0, len(data), step):
            fed(reader, data[at : at + step])


def test_commands_before_an_error_are_kept() -> None:
    reader = RequestReader(LIMIT)
    reader.feed(wire([[b"PING"], [b"ECHO", b"x"]]) + b"*x\r\n")
    assert reader.commands(10) == [[b"PING"], [b"ECHO", b"x"]]
    assert reader.more
    with pytest.raises(ProtocolError, match="invalid multibulk length"):
        reader.commands(10)


def test_commands_wait_as_bytes_until_they_are_wanted() -> None:
    reader = RequestReader(LIMIT)
    data = wire([[b"PING"]])
    reader.feed(data * 10)
    assert reader.commands(7) == [[b"PING"]] * 7
    assert (reader.held, reader.more) == (3 * len(data), True)
    assert reader.commands(7) == [[b"PING"]] * 3
    assert (reader.held, reader.more) == (0, False)


@pytest.mark.parametrize("data", [b"*1\r\n:1\r\n", b"*1\r\n$-1\r\n", b"*1\r\n*1\r\n$1\r\na\r\n", b"*1\r\n-x\r\n",
                                  b"*1\r\n%1\r\n*1\r\n:1\r\n:2\r\n", b"*-5\r\n", b"*\r\n", b"*1\n$1\r\n",
                                  b"*" + b"0" * 50, b"'unbalanced\r\n"])  # fmt: skip
def test_malformed_commands_are_refused(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        fed(RequestReader(LIMIT), data)


def test_a_command_above_the_limit_is_refused_at_its_header() -> None:
    with pytest.raises(ProtocolError, match="invalid bulk length"):
        fed(RequestReader(LIMIT), b"*1\r\n$99999999999\r\n")
    reader = RequestReader(LIMIT)
    half = b"$%d\r\n%b\r\n" % (LIMIT, bytes(LIMIT))
    assert fed(reader, b"*3\r\n" + half) == []
    with pytest.raises(ProtocolError, match="at most"):
        fed(reader, half[:20])


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"*2\r\n$4\r\nECHO\r\n$%d\r\n" % (LIMIT + SLACK), "at most"),
        (b"*2\r\n$4\r\nECHO\r\n$-1\r\n", "bulk length"),
        (b"*x\r\n", "multibulk length"),
        (b"'open\r\n", "quotes"),
    ],
)
def test_nothing_is_parsed_after_an_error(data: bytes, error: str) -> None:
    """If the reader went on after a refused length, it would return that many bytes of the process's memory."""
    reader = RequestReader(LIMIT)
    reader.feed(b"PING\r\n" + data + b"$1\r\nx\r\n")
    assert reader.commands(10) == [[b"PING"]]
    for _ in range(2):
        with pytest.raises(ProtocolError, match=error):
            reader.commands(10)


def test_an_unfinished_command_needs_only_the_memory_of_its_bytes() -> None:
    tracemalloc.start()
    try:
        readers = [RequestReader(LIMIT) for _ in range(100)]
        for reader in readers:
            assert fed(reader, b"*99999\r\n" + b"$2\r\nab\r\n" * 100) == []
        assert tracemalloc.get_traced_memory()[0] < 200_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "data",
    [b"\r\n" * (1 << 19), wire([[b"SET", b"k", b"*1234567\r\n" * 90_000]]),
     b"*99999\r\n$3\r\nDEL\r\n" + b"$1\r\nk\r\n" * 99_998,
     b"*" + b"\n" * (1 << 20), b"ping\r\n" * 100_000, b"'a' " * 16_000 + b"\n", wire([[b"SET", b"k", bytes(LIMIT)]])],
    ids=["empty lines", "a value like headers", "many words", "an invalid header", "inline commands", "quotes", "a large value"],
)  # fmt: skip
@pytest.mark.parametrize("step", [100, 1 << 18])
def test_parsing_takes_linear_time(data: bytes, step: int) -> None:
    """Each of these inputs takes seconds with a parser that looks at bytes again."""
    reader = RequestReader(LIMIT)
    begun = time.process_time()
    try:
        for at in range(0, len(data), step):
            fed(reader, data[at : at + step])
    except ProtocolError:
        assert data.startswith(b"*\n")
    assert time.process_time() - begun < 1


def test_a_value_of_the_largest_size_is_accepted() -> None:
    command = [b"SET", b"k", b"v" * LIMIT]
    data = wire([command]) * 3
    reader = RequestReader(LIMIT)
    got = [words for at in range(0, len(data), 50_000) for words in fed(reader, data[at : at + 50_000])]
    assert got == [command] * 3


def test_finished_commands_do_not_count_towards_the_limit() -> None:
    """All reads end inside a command, so the reader never starts afresh."""
    one = wire([[b"SET", b"key", b"*1234567\r\n" * 10]])
    data = one * 20_000
    assert len(data) > 2 * LIMIT
    reader = RequestReader(LIMIT)
    step = 10 * len(one) - 1
    assert sum(len(fed(reader, data[at : at + step])) for at in range(0, len(data), step)) == 20_000


def test_inline_commands_are_read() -> None:
    reader = RequestReader(LIMIT)
    assert fed(reader, b"PING\r\n\r\nset k 'a b'\nGE") == [[b"PING"], [b"set", b"k", b"a b"]]
    assert fed(reader, b"T k\r\n" + wire([[b"PING"]])) == [[b"GET", b"k"], [b"PING"]]
    with pytest.raises(ProtocolError, match="inline"):
        fed(reader, b"x" * 70_000)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b"""set "a b" 'c"d' e\\n""", [b"set", b"a b", b'c"d', b"e\\n"]),
        (rb'''"\x41\n\"\z" '\'\n' x"y"''', [b'A\n"z', rb"'\n", b"xy"]),
        (b"""  ''\t"" """, [b"", b""]),
        (rb'''"\x4"''', [b"x4"]),
        (b"\\ \xff", [b"\\", b"\xff"]),
        (b"'a'b", None),
        (b'"a', None),
        (b'"a\\"', None),
    ],
)
def test_inline_commands_have_the_quotes_of_redis(line: bytes, words: list[bytes] | None) -> None:
    if words is None:
        with pytest.raises(ProtocolError, match="unbalanced quotes"):
            fed(RequestReader(LIMIT), line + b"\r\n")
    else:
        assert fed(RequestReader(LIMIT), line + b"\r\n") == [words]
