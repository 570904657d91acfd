"""Searches files for the texts that a test has erased."""

import contextlib
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import zstandard

_SECRET = re.compile(rb"erased-([a-z0-9]+)@")


def secret(name: object) -> str:
    return f"erased-{name}@example.org"


def secrets_among(files: Iterable[bytes]) -> set[str]:
    """Returns the names of the secrets in these bytes, or in any zstd frame among them."""
    found: list[bytes] = []
    for data in files:
        found += _SECRET.findall(data)
        for frame in re.finditer(re.escape(zstandard.FRAME_HEADER), data):
            with contextlib.suppress(zstandard.ZstdError):
                stream = zstandard.ZstdDecompressor().decompressobj()
                found += _SECRET.findall(stream.decompress(memoryview(data)[frame.start() :]))
    return {name.decode() for name in found}


def files_below(folder: Path) -> Iterator[bytes]:
    for path in filter(Path.is_file, folder.rglob("*")):
        with contextlib.suppress(FileNotFoundError):  # a node has just deleted it
            yield path.read_bytes()


def secrets_in(folder: Path) -> set[str]:
    return secrets_among(files_below(folder))
