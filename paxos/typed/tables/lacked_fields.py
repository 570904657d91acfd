"""Keeps an old caller from erasing a newer field (rule 85).

Such a caller reads an object without the field, and may send it back. The leader's class then gives the field its default.
An old leader has the opposite problem: it would keep a value that a new caller has reset.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Set

from paxos.errors import VersionRefused
from paxos.typed.codec._values import Codec
from paxos.typed.codec.classes import describe
from paxos.typed.codec.errors import Malformed, Unstorable
from paxos.typed.tables.row_codec import RowCodec


def refuse_reset(codec: RowCodec, lacked: Set[tuple[type | str, str]], where: str, before: bytes, after: bytes) -> None:
    """Raises VersionRefused if a row loses a value of a ``lacked`` field, and gains an object with the default there.

    The places of the objects do not count, because the caller may have reordered them.
    """
    if kept := codec.unknown_in(before) & lacked:
        raise VersionRefused(
            f"{where} has a value of {'.'.join(min(kept))}, and the caller has sent the default. The leader's class lacks "
            "that field. Deploy a release that has it"
        )
    # A caller chooses the size of `lacked`, and this runs for each row. An intersection walks only the smaller set.
    at_caller = codec.fields_with_defaults & lacked
    if before == after or not at_caller:
        return
    old, new = list[object](), list[object]()
    try:
        codec.decode_row(before, old)
        codec.decode_row(after, new)
        reset = [f"{kind.__name__}.{name}" for kind, name in at_caller if _is_reset(codec, kind, name, old, new)]
    except (Malformed, Unstorable):
        raise VersionRefused(
            f"{where} has a value that neither the caller's class nor the leader's can hold. Use the release that wrote it"
        ) from None
    if reset:
        raise VersionRefused(
            f"{where} would lose a value of {min(reset)}, because the caller's class lacks that field. Give the caller a "
            "release that has it"
        )


def _is_reset(codec: Codec, kind: type, name: str, old: list[object], new: list[object]) -> bool:
    default = describe(kind).defaults[name]()
    encode = codec.encode_row
    blank = encode(default)

    def values(objects: list[object]) -> list[tuple[bytes, object]]:
        return [(encode(getattr(each, name, default)), each) for each in objects if type(each) is kind]

    def set_values(objects: list[object]) -> Counter[bytes]:
        return Counter(value for value, _ in values(objects) if value != blank)

    def blank_objects(objects: list[object]) -> Counter[bytes]:
        return Counter(encode(each) for value, each in values(objects) if value == blank)

    before = set_values(old)
    return bool(before and before - set_values(new) and blank_objects(new) - blank_objects(old))
