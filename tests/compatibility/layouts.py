"""Describes the stored layouts of this build. Names that only the code has are left out, so a rename changes nothing here.

Add each new class that is stored to ``STORED``, unless one of these classes has a field for it.
"""

import re
import struct
from importlib import import_module
from typing import Any, get_args

import msgspec
from msgspec import inspect

from paxos.group.system import records
from sources import TOP

#: By module below ``paxos``: the classes that are stored as JSON or MessagePack, and the constants that are stored.
#: Each ``struct.Struct`` of these modules counts, too.
STORED = {
    "group.applying.deaths": "_Suspect FILE",
    "group.backups.backup_format": "BackupHead GroupHead VERSION MAGIC END",
    "group.checkpoints.manifest": "MANIFEST_VERSION MANIFEST_MAGIC PIECE_BYTES",
    "group.checkpoints.unapplied": "",
    "group.events.event_log": "",
    "group.members.member_table": "",
    "group.system.agreed": "_Saved",
    "group.system.caller_table": "",
    "group.system.group_table": "_Saved VERSION",
    "group.system.key_table": "",
    "group.system.marked_machines": "Mark FORMAT",
    "group.system.part_table": "",
    "group.system.recorded_schemas": "FILE DROPS_FILE",
    "group.system.results": "_Saved",
    "group.system.system_machine": "VERSION",
    "kv.snapshot_format": "VERSION MAGIC",
    "kv.values": "VERSION",
    "native.engine.formats": "NEWEST_FORMAT",
    "node.archive.archive_format": "ArchiveIndex Run Notice MAGIC",
    "node.purger": "FILE",
    "node.joining": "_Joined JOINED_VERSION",
    "offline.exports.header": "Header FORMAT",
    "offline.log_records": "",
    "sql.database": "_State _FORMAT",
    "sql.page_store": "_FORMAT",
    "sql.protocol": "WriteLock",
    "typed.tables.applied_state": "_FORMAT",
    "typed.tables.stored": "_Head _Layout",
    "typed.tables.stored_index": "IndexDefinition",
    "typed.tables.view": "Recorded",
}


def _shape(part: Any) -> str:
    """Describes a part of the result of ``msgspec.inspect``. Limits such as the largest number are left out."""
    match part:
        case inspect.StructType(array_like=False):
            return f"{part.tag or ''}{{{', '.join(f'{each.encode_name}: {_shape(each)}' for each in part.fields)}}}"
        case inspect.StructType() | inspect.NamedTupleType():
            return f"{getattr(part, 'tag', None) or ''}{_shape(part.fields)}"
        case inspect.Field():
            return _shape(part.type) + ("" if part.required else "?")
        case inspect.LiteralType():
            return repr(part.values)
        case inspect.Metadata():
            return _shape(part.type)
        case tuple():
            return f"[{', '.join(map(_shape, part))}]"
    inner = [getattr(part, name) for name in part.__struct_fields__ if name.endswith(("type", "types"))]
    return type(part).__name__.removesuffix("Type").lower() + (_shape(tuple(inner)) if inner else "")


def _described(stored: Any) -> str:
    if not isinstance(stored, type):
        return repr(stored)
    prefix = getattr(stored, "PREFIX", b"").hex()
    return prefix + (stored.LAYOUT.format if hasattr(stored, "LAYOUT") else _shape(inspect.type_info(stored)))


def layouts() -> dict[str, str]:
    """Returns the layouts by the names in the code. Compare only the values."""
    found = {f"record {cls.__name__}": _described(cls) for cls in get_args(records.Record)}
    for path, names in STORED.items():
        members = vars(import_module(f"paxos.{path}"))
        found |= {f"{path}.{name}": _described(members[name]) for name in names.split()}
        found |= {f"{path}.{name}": each.format for name, each in members.items() if isinstance(each, struct.Struct)}
    declarations = (TOP / "paxos/native/protocol/_types.pxd").read_text()
    return found | dict(re.findall(r"^ +(SEGMENT_[A-Z]+|RECORD_[A-Z]+) = (\w+)", declarations, re.MULTILINE))


def encoded() -> bytes:
    return msgspec.json.format(msgspec.json.encode(layouts())) + b"\n"
