"""The fuzz targets. docs/internals/simulation.md says what each of them checks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from fuzz import seeds


@dataclass(frozen=True)
class Target:
    harness: str
    """The module of this folder that has the target. Names of Cython modules begin with an underscore."""
    modules: tuple[str, ...]
    """Patterns for the Cython modules below ``paxos/`` that get sanitizers and counters."""
    seeds: Callable[[], list[bytes]]
    longest: int
    """The size of the longest input in bytes."""
    bug: tuple[str, str, str]
    """The bug that ``--planted`` puts in: place, old and new, as in a ``Mutant``."""
    words: tuple[str, ...] = ()
    """Words that the fuzzer puts into inputs, because no branch leads it to them."""


CODEC = ("native/protocol/_codec", "native/protocol/_membership")
CORE = ("native/protocol/*", "_core")

TARGETS = {
    "frames": Target(
        "_frames", CODEC, seeds.frames, 1536,
        ("native/protocol/_codec.pyx:rows_check", " or row.address > size - at", ""),
    ),
    "pieces": Target(
        "_frames", (*CODEC, "native/network/_pieces"), seeds.pieces, 64,
        ("native/network/_pieces.pyx:transfer_take", " or piece.total != t.total", ""),
    ),
    "formation": Target(
        "_formation", (*CODEC, "native/protocol/_formation", "native/protocol/_starts"), seeds.formation, 1536,
        ("native/protocol/_formation.pyx:_welcomed", "self == NOWHERE or ", ""),
    ),
    "segments": Target(
        "_streams", ("native/protocol/_codec", "native/log/_log_format", "native/log/_recovery"), seeds.segments, 1024,
        ("native/log/_log_format.pyx:log_crc_right", "r.size > size - RECORD_HEAD", "False"),
    ),
    "records": Target(
        "_replicas", CORE, seeds.records, 1536,
        ("_core.pyx:replica_restore", " or learn.value.size != size - sizeof(RecordLearn)", ""),
    ),
    "manifests": Target(
        "manifests", (), seeds.manifests, 1536,
        ("group/checkpoints/manifest.py:_entry_wrong", "len(entry.pieces) != ", "len(entry.pieces) > "),
    ),
    "resp": Target(
        "_streams", ("remote/server/_resp_parser",), seeds.resp, 128,
        ("remote/server/_resp_parser.pyx:split", " and _HEX.match(line, at + 1)", ""),
    ),
    "service": Target(
        "_streams", ("kv/_fast_path",), seeds.service, 128,
        ("kv/_fast_path.pyx:take_word", " or size + 4 > rest.size - at", ""),
    ),
    "replica": Target(
        "_replicas", CORE, seeds.replica, 1536,
        ("native/protocol/_election.pyx:election_promise_value", "value_ref(value)", "pass"),
    ),
}  # fmt: skip
