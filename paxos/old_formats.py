"""All that this release knows about the formats 10 and 11. A format has the version of its backups, and of its segments.

                                            10                       11                 12
    manifests, and the system state         2, 15                    2, 16              3, 17
    the file ``joined``, and exports        no version, 1            as in 10           2, 2
    the key of the cluster token            signature                as in 10           cluster_token
    the schemas' file, key and record       classes, classes_seen,   as in 10           schemas, schemas_seen, AddSchema
                                            AddClass
    errors in stored outcomes               DamagedLog and so on     as in 10           CorruptLog and so on
    a batch in the table of callers         no `ran` and `not_run`   has them           has them
    the cursor of a watch's listing         4 parts                  as in 10           5 parts
    ``_exact`` in an SQLite export          the whole row            the lossy cells    the lossy cells
    a subclass or union of bytes there      base64                   BLOB               BLOB

Other differences need no translation. Some records lack fields with defaults. Format 10 has another checksum for each schema, and
both have older recipes, so a node records its classes as a new schema.

Nothing is ever converted on the disk, because checksums cover the values in a log and the files of a checkpoint. Each reader
passes what it has read through a function here, and gets the present form. So old and new parts may be mixed in one log, one
archive and one cluster. The functions leave invalid input to the reader, or raise ValueError.
"""

import base64
import io
import struct
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final

import msgspec

#: The oldest version of each kind of file that this release reads. These are the versions of format 10.
OLDEST_SEGMENT_VERSION: Final = 10
OLDEST_MANIFEST_VERSION: Final = 2
OLDEST_SYSTEM_STATE_VERSION: Final = 15
OLDEST_BACKUP_VERSION: Final = 10
OLDEST_JOINED_VERSION: Final = 1
OLDEST_EXPORT_VERSION: Final = 1

#: The name that the file ``schemas`` had.
SCHEMAS_FILE: Final = "classes"

_TOKEN: Final = {"signature": "cluster_token"}
_SCHEMAS: Final = {"classes": "schemas"}
_ERRORS: Final = {
    ("paxos.errors", f"Damaged{each}"): f"Corrupt{each}" for each in ("Backup", "Checkpoint", "Log", "State")
}

#: Returns the next bytes of a snapshot.
type Take = Callable[[int], bytes]


def _renamed(fields: Any, names: Mapping[str, str]) -> Any:
    return {names.get(key, key): value for key, value in fields.items()} if isinstance(fields, dict) else fields


def _each_renamed(entries: Any, names: Mapping[str, str]) -> Any:
    """Renames the fields of each value. The keys stay, because users choose them: a kind may be called ``classes``."""
    return {key: _renamed(value, names) for key, value in entries.items()} if isinstance(entries, dict) else entries


# -- the log


def rare_record(text: bytes) -> bytes:
    """Translates the JSON of a record. A value has no version, because nodes pass it on, so the spelling tells."""
    match msgspec.json.decode(text):
        case {"type": "AddClass"} as record:
            return msgspec.json.encode(record | {"type": "AddSchema"})
        case {"type": "Knows"} as record:
            return msgspec.json.encode(_renamed(record, _SCHEMAS))
    return text


def error_class(module: str, name: str) -> tuple[str, str]:
    """Translates the name of an exception's class in a stored outcome."""
    return module, _ERRORS.get((module, name), name)


# -- checkpoints, and the files beside them


def system_state(version: int, take: Take, most_bytes: int) -> Take:
    """Translates the JSON object with which a system state goes on after its version. It may have ``most_bytes``."""
    if version >= 17:
        return take
    if (size := int.from_bytes(take(4), "little")) > most_bytes:
        raise ValueError(f"the versions in the checkpoint have {size} bytes; the limit is {most_bytes}")
    saved = _renamed(msgspec.json.decode(take(size), type=dict[str, Any]), _SCHEMAS | {"classes_seen": "schemas_seen"})
    for key in saved.keys() & {"rows", "schemas"}:
        saved[key] = _each_renamed(saved[key], _SCHEMAS)
    text = msgspec.json.encode(saved)
    return _reading(iter([len(text).to_bytes(4, "little") + text]), take)


def callers(version: int, take: Take) -> Take:
    """Translates the table of callers in a system state. Format 10 never split a batch, so it lacks two counts."""

    def pieces() -> Iterator[bytes]:
        yield (count := take(4))
        for _ in range(int.from_bytes(count, "little")):
            yield (caller := take(44))
            for _ in range(int.from_bytes(caller[-4:], "little")):
                number, size = struct.unpack("<QI", take(12))
                yield struct.pack("<QIII", number, 0, 0, size)
                if size:
                    yield take(size)  # only when the reader has checked the size, and asks for these bytes

    return take if version >= 16 else _reading(pieces(), take)


def _reading(pieces: Iterator[bytes], then: Take) -> Take:
    """Reads the pieces first. No call may ask for bytes of two pieces."""
    piece = io.BytesIO()

    def take(size: int) -> bytes:
        nonlocal piece
        if (data := piece.read(size)) or not size:
            return data
        piece = io.BytesIO(next(pieces, b""))
        return piece.read(size) or then(size)

    return take


def schemas_by_kind(text: bytes) -> bytes:
    """Translates the JSON in the files ``classes`` and ``drops``."""
    return msgspec.json.encode(_each_renamed(msgspec.json.decode(text), _SCHEMAS))


def with_cluster_token(text: bytes) -> bytes:
    """Translates the JSON in the file ``joined``, or in the head of a backup."""
    return msgspec.json.encode(_renamed(msgspec.json.decode(text), _TOKEN))


# -- archives, exports and cursors


def listing_cursor(cursor: str) -> str:
    """Translates the cursor of a ``Dict``'s watch among the present values. Users store it. It lacks the awaited change."""
    *parts, checksum = cursor.split(".")
    if len(parts) != 3 or checksum != f"{zlib.crc32('.'.join(parts).encode()):08x}":
        return cursor
    text = ".".join([*parts[:2], "0", parts[2]])
    return f"{text}.{zlib.crc32(text.encode()):08x}"


def archive_index(version: int, data: bytes) -> bytes:
    """Translates the MessagePack in the head of a pack or a checkpoint."""
    if version >= 12:
        return data
    return msgspec.msgpack.encode(_renamed(msgspec.msgpack.decode(data, type=dict[str, msgspec.Raw]), _TOKEN))


def exported_row(
    version: int, cells: Mapping[str, Any], exact: dict[str, Any], keys: Collection[str], binary: Collection[str]
) -> tuple[Mapping[str, Any], dict[str, Any]]:
    """Translates the cells of a row in an SQLite export, and the object in its column ``_exact``.

    ``keys`` are the columns of the key. ``binary`` are those for bytes. Format 10 has their subclasses and unions as text.
    """
    if version >= 2:
        return cells, exact
    if exact.keys() >= {*keys} and "$names" not in exact:  # format 10 has the whole row there
        exact = exact | {"$names": [*exact], "$others": dict(exact)}
    cells = dict(cells)
    for name in binary:
        if isinstance(cell := cells.get(name), str) and not cell.startswith("{"):
            is_unchanged = isinstance(tagged := exact.get(name), dict) and tagged.get("$value") == cell
            cells[name] = (
                msgspec.json.encode(tagged).decode() if is_unchanged else base64.b64decode(cell, validate=True)
            )
    return cells, exact
