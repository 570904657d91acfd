"""The fuzz targets.

A fuzzer cannot guess a checksum, so the targets repair it unless the input asks for a wrong one. Besides memory safety, they
check:

    frames      a decoded membership encodes to the same bytes
    pieces      intact pieces reassemble into the frame, and only received bytes take memory
    bootstrap   after forged frames, each of three empty nodes knows its own index among the members
    segments    recovery erases only bytes after the end of the log
    records     a replica can be restored from the records, or refuses them
    manifests   a manifest encodes to the same bytes again, and no path leaves its directory
    resp        the commands do not depend on how the bytes arrive
    service     the fast path of the key-value service has the results of the general path
    replica     three replicas send valid frames, and choose the same values unless a frame was forged
    values      a typed value raises only the documented errors
    changes     the state after the changes of a write set survives a snapshot
    write_sets  a node can save and restore the new state, or it names the record to skip
    tables      each row of a snapshot is found once, and can be deleted
    arguments   a node can apply each call that it admits, and can save and restore the new state
    backups     each error is a PaxosError
    serve, redis, metrics, peers
                the node still works, and logs no unexpected exception. Only an observer that lies may stop it
    replies     the call of a real client ends with a result or a documented error, and the client logs no exception

The targets from ``values`` on also check the cost of each input; see ``costs``. Those limits allow for the sanitizers, and find
quadratic work only in the inputs of ``--large``.
"""

from collections.abc import Callable
from dataclasses import dataclass

from fuzz import app_seeds, clients, seeds, write_sets


@dataclass(frozen=True)
class Target:
    harness: str
    """The module of this folder that has the target. Names of Cython modules begin with an underscore."""
    modules: tuple[str, ...]
    """Patterns for the modules below ``paxos/`` that get counters. The Cython modules also get sanitizers."""
    seeds: Callable[[], list[bytes]]
    longest: int
    """The size of the longest input in bytes."""
    bug: tuple[str, str, str]
    """The bug that ``--planted`` puts in: place, old and new, as in a ``Mutant``."""
    words: tuple[str, ...] = ()
    """Words that the fuzzer puts into inputs, because no branch leads it to them."""
    large: Callable[[], list[bytes]] | None = None
    """Further seeds for ``--large``. None: the target has no such run."""
    nightly: bool = False
    """Whether ``--runs 0`` leaves the target out, because it takes long to build or to start."""


CODEC = ("native/protocol/_codec", "native/protocol/_membership")
CORE = ("native/protocol/*", "_core")
VALUES = tuple(f"typed/codec/{each}" for each in ("_values", "_leaves", "class_codec", "leaves", "containers"))
BACKFILLS = "typed/tables/stored*", "typed/tables/backfills", "typed/tables/_index_keeper", "typed/tables/key_values"
ROWS = ("typed/tables/_rows", "typed/tables/_keys", "typed/tables/stored", "typed/tables/row_codec")
SCHEMA = (
    "typed/tables/view",
    "typed/tables/changes",
    "typed/tables/loading",
    "typed/tables/narrowing",
    "typed/tables/state_check",
    "typed/tables/attributes",
    "typed/codec/type_texts",
)
CALLS = ("typed/_calls", "typed/codec/call_codec", "typed/codec/_shapes", "typed/codec/_checksum")
SYSTEM = ("group/system/_callers", "group/system/_keystore")
PORT = ("remote/server/_resp_parser", "remote/server/port")
CLIENT = ("remote/client/*", "remote/rpc/cluster_identity", "remote/rpc/replies", "remote/rpc/rpcs")
BACKUPS = ("group/backups/backup_format", "offline/backups/restore", "group/system/[acgkp]*", "kv/snapshot_format")
NETWORK = tuple(
    f"native/network/_{name}"
    for name in (
        "conn",
        "dial_peers",
        "flow_control",
        "gate",
        "host",
        "net",
        "outqueue",
        "pieces",
        "resolver",
        "stream",
    )
)
ENGINE = tuple(
    f"native/engine/_{name}"
    for name in ("alive", "effects", "init_request", "member_gossip", "old_copies", "peer_clocks", "round")
)

TARGETS = {
    "frames": Target(
        "_frames", CODEC, seeds.frames, 1536,
        ("native/protocol/_codec.pyx:rows_check", " or row.address > size - at", ""),
    ),
    "pieces": Target(
        "_frames", (*CODEC, "native/network/_pieces"), seeds.pieces, 64,
        ("native/network/_pieces.pyx:transfer_take", " or piece.total != t.total", ""),
    ),
    "bootstrap": Target(
        "_bootstrap", (*CODEC, "native/protocol/_bootstrap", "native/protocol/_starts"), seeds.bootstrap, 1536,
        ("native/protocol/_bootstrap.pyx:_welcomed", "self == NO_ROW or ", ""),
    ),
    "segments": Target(
        "_streams", ("native/protocol/_codec", "native/log/_log_format", "native/log/_recovery"), seeds.segments, 1024,
        ("native/log/_log_format.pyx:log_crc_right", "r.size > size - RECORD_HEAD_BYTES", "False"),
    ),
    "records": Target(
        "_replicas", CORE, seeds.records, 1536,
        ("_core.pyx:replica_restore", " or learn.value.size != size - sizeof(RecordLearn)", ""),
    ),
    "manifests": Target(
        "manifests", ("group/checkpoints/manifest",), seeds.manifests, 1536,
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
    "values": Target(
        "typed", VALUES, app_seeds.values, 4096,
        ("typed/codec/_values.pyx:tagged", "self.need(8)", "pass"), large=app_seeds.large_values,
    ),
    "changes": Target(
        "typed", (*ROWS, "typed/tables/_journal", "typed/tables/applied_state", *BACKFILLS), app_seeds.changes, 8192,
        ("typed/tables/_journal.pyx:_read_sized", " or size > end - at[0]", ""),
    ),
    "write_sets": Target(
        "write_sets", (*SYSTEM, "group/system/[ckp]*", "group/system/records"), write_sets.seeds, 8192,
        ("group/system/key_table.py:_repeat", "is None:", "is False:"),
    ),
    "tables": Target(
        "typed", (*VALUES, *ROWS, *SCHEMA), app_seeds.tables, 8192,
        ("typed/tables/_rows.pyx:_parse", "key_size + row_size > end - at", "key_size > end - at"),
        large=app_seeds.large_tables,
    ),
    "arguments": Target(
        "typed", (*VALUES, *CALLS), app_seeds.arguments, 4096,
        ("typed/codec/containers.py:_scalar", "return cls.__new__(subclass, value)", "return value * (1 << 25)"),
        large=app_seeds.large_arguments, nightly=True,
    ),
    "backups": Target(
        "backups", (VALUES[0], ROWS[0], *SYSTEM, *BACKUPS), app_seeds.backups, 16384,
        ("group/backups/backup_format.py:_decode", "msgspec.DecodeError, ", "msgspec.ValidationError, "),
        large=app_seeds.large_backups, nightly=True,
    ),
    "serve": Target(
        "connections", (VALUES[0], *CALLS, *SYSTEM, *PORT, "remote/server/[ehrsv]*", "remote/server/_dispatch"),
        app_seeds.serve, 1024,
        ("remote/server/server.py:_run_plain_command", " and len(args) == 2 and ", " and "),
        ("nan", "inf", "-1", "1e308", "4294967295", "18446744073709551616", "null"), app_seeds.large_serve, nightly=True,
    ),
    "redis": Target(
        "connections", (*PORT, "kv/*"), app_seeds.redis, 512,
        ("kv/command_table.py:", 'b"ECHO": CommandSpec(2,', 'b"ECHO": CommandSpec(1,'),
        ("-1", "9223372036854775807", "-9223372036854775808"), app_seeds.large_redis, nightly=True,
    ),
    "metrics": Target(
        "connections", ("remote/metrics/server", "remote/metrics/page"), app_seeds.metrics, 512,
        ("remote/metrics/server.py:expects", '"latin-1"', ""), large=list, nightly=True,
    ),
    "peers": Target(
        "connections", (*CORE, *NETWORK, *ENGINE, "group/tasks/peers"), app_seeds.peers, 2048,
        ("native/protocol/_codec.pyx:rows_check", " or row.address > size - at", ""),
        large=app_seeds.large_peers, nightly=True,
    ),
    "replies": Target(
        "clients", (VALUES[0], "group/calls/_caller", "group/tasks/_lists", *CLIENT), clients.seeds, 512,
        ("remote/rpc/replies.py:listed", " or len(answer) != count", ""),
        ("NUM", "*0", "$-1", ":0", "%1", "#f", "-NotRun", "-NotHere", "-NotAvailable", "-OutcomeUnknown", "-Raised"),
        large=list, nightly=True,
    ),
}  # fmt: skip
