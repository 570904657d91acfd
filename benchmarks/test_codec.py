"""The checks of bytes from the wire: crc32c alone, and whole frames with the values in them."""

import json
import random

import pytest
import zstandard
from pytest_benchmark.fixture import BenchmarkFixture

from harness.cores import Trio, check_frame, checksum, frames

SIZES = {"100B": 100, "4KiB": 4096, "1MiB": 1 << 20}
ACCEPT = 22
BAD_CRC = 5
SMALL = 10  # bytes of a small value; its length takes another 4


def accept_frame(values: list[bytes]) -> bytes:
    """The Accept that a leader sends for these values."""
    trio = Trio()
    since = len(trio.effects[1])
    trio.propose(values)
    (frame,) = frames(trio, 1, ACCEPT, since)
    return frame


def throughput(benchmark: BenchmarkFixture, size: int) -> None:
    if benchmark.stats is not None:
        benchmark.extra_info["gb_per_s"] = size / benchmark.stats.stats.median / 1e9


@pytest.mark.parametrize("size", SIZES.values(), ids=SIZES)
def test_crc(benchmark: BenchmarkFixture, size: int) -> None:
    """crc32c over ``size`` bytes, called from Python."""
    data = (bytes(range(256)) * (size // 256 + 1))[:size]
    benchmark.group = "crc"
    result = benchmark(checksum, data)
    assert result == checksum(data[size // 2 :], checksum(data[: size // 2])), "a checksum can be continued"
    throughput(benchmark, size)


@pytest.mark.parametrize("size", SIZES.values(), ids=SIZES)
def test_frame(benchmark: BenchmarkFixture, size: int) -> None:
    """The complete check of an Accept with one value of ``size`` bytes: header, crc, and the lengths in the body."""
    frame = accept_frame([b"v" * size])
    benchmark.group = "frame"
    assert benchmark(check_frame, frame) == (0, len(frame))
    throughput(benchmark, len(frame))


@pytest.mark.parametrize("size", SIZES.values(), ids=SIZES)
def test_value(benchmark: BenchmarkFixture, size: int) -> None:
    """As many bytes, but in many small values. The difference to one value is the check of each value's length."""
    values = [b"v" * SMALL] * max(size // (SMALL + 4), 1)
    frame = accept_frame(values)
    benchmark.group = "frame"
    benchmark.extra_info["values"] = len(values)
    assert benchmark(check_frame, frame) == (0, len(frame))
    throughput(benchmark, len(frame))


def test_flipped_bit(benchmark: BenchmarkFixture) -> None:
    """4 KiB with a flipped bit at the end: the frame is read to its end and then refused."""
    frame = bytearray(accept_frame([b"v" * 4096]))
    frame[-1] ^= 1
    benchmark.group = "frame"
    code, _ = benchmark(check_frame, bytes(frame))
    assert code == BAD_CRC


def _values(kind: str) -> bytes:
    """1 MiB of values, as a node that catches up would receive them."""
    draw = random.Random(1)
    if kind == "random":
        return draw.randbytes(1 << 20)
    out = bytearray()
    while len(out) < 1 << 20:
        if kind == "json":
            name = f"user{draw.randrange(10**6)}"
            out += json.dumps({"user": draw.randrange(10**6), "name": name, "balance": draw.random()}).encode()
        else:
            out += b"SET key:%012d value:%032x\n" % (draw.randrange(10**9), draw.getrandbits(128))
    return bytes(out[: 1 << 20])


@pytest.mark.parametrize("kind", ["json", "hexadecimal", "random"])
def test_zstd(benchmark: BenchmarkFixture, kind: str) -> None:
    """The cost of compressing the values that a node fetches from the log of another node, which is not done.

    It would take most of the time of the engine's thread, which also serves the clients, and would help only on slow networks.
    """
    data = _values(kind)
    compressor = zstandard.ZstdCompressor(level=1)
    benchmark.group = "zstd"
    small = benchmark(compressor.compress, data)
    assert zstandard.ZstdDecompressor().decompress(small) == data
    benchmark.extra_info["shrinks"] = round(len(data) / len(small), 1)
    throughput(benchmark, len(data))
