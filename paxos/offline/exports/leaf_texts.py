"""Texts for the single values that JSON lacks, such as dates. If a text loses something, the stored bytes accompany it."""

from __future__ import annotations

import base64
import contextlib
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from fractions import Fraction
from typing import Any, Final

import msgspec

from paxos.offline.exports.stored_types import VALUE
from paxos.typed.codec._shapes import Shape
from paxos.typed.codec.call_codec import CallCodec
from paxos.typed.codec.class_codec import ClassCodec
from paxos.typed.codec.classes import type_name
from paxos.typed.codec.errors import MissingResource
from paxos.typed.codec.leaves import LEAVES, leaf_of
from paxos.typed.codec.texts import brief
from paxos.typed.codec.urls import core_name, url_classes

STORED, _ZONE = "$stored", "$zone"
_CODEC: Final = CallCodec(ClassCodec((), {}))
_LONGEST_TEXT_CHARS: Final = 1 << 14  # as in a call, because some parsers take quadratic time
_PARSERS: Final[dict[str, Callable[[str], object]]] = {
    **{type_name(leaf.kind): leaf.kind for leaf in LEAVES if isinstance(leaf.kind, type)},
    **{type_name(kind): kind.fromisoformat for kind in (date, time, datetime)},
    "datetime.timedelta": lambda text: msgspec.convert(text, timedelta),
    "fractions.Fraction": lambda text: Fraction(*map(int, text.split("/"))),  # Fraction("1e999999999") would never end
    "zoneinfo.ZoneInfo": lambda text: _decoded("ZoneInfo", text),
    "bytes": lambda text: base64.b64decode(text, validate=True),
    "int": int,
    "float": float,
    "str": str,
}


def has_text(name: str) -> bool:
    """Whether the class with this name is written as a text."""
    return name in _PARSERS or (name.startswith(("pydantic.", "pydantic_core.")) and name.endswith(("Url", "Dsn")))


def _text(value: Any) -> str:
    if isinstance(value, datetime):  # pandas takes the format from the first row, and silently makes NaT of others
        return value.isoformat(timespec="microseconds")
    if isinstance(value, bytes | timedelta):
        return str(msgspec.to_builtins(value))
    try:
        return str(value).encode(errors="replace").decode()
    except ValueError:  # Python limits the digits of a number
        return "too many digits"


def _decoded(kind: str, text: str) -> object:
    leaf = next(each for each in LEAVES if getattr(each.kind, "__name__", each.kind) == kind)
    return leaf.decode(text.encode())


def parse_leaf(name: str, text: str) -> Any:
    """Returns the value of the class ``name`` that has this text. Raises ValueError."""
    if len(text) > _LONGEST_TEXT_CHARS and name not in ("bytes", "str"):
        raise ValueError(f"a {name} has at most {_LONGEST_TEXT_CHARS} characters")
    try:
        if name in _PARSERS:
            return _PARSERS[name](text)
        kind = name.partition(".")[2]
        if kind in ("Url", "MultiHostUrl"):
            return _decoded(kind, text)
        return _decoded(str(core_name(url_classes()[kind])), f"{kind} {text}")
    except (ValueError, TypeError, ArithmeticError, KeyError, ImportError, MissingResource, msgspec.ValidationError):
        form = " in ISO 8601" if name.startswith("datetime.") else ""
        raise ValueError(f"{brief(text)} is no valid {'base64' if name == 'bytes' else name}{form}") from None


def leaf_json(name: str, value: object) -> dict[str, Any]:
    """Returns the entries that describe a value of the class ``name``."""
    text, stored = _text(value), _CODEC.encode_row(value)
    with contextlib.suppress(ValueError):
        if _CODEC.encode_row(parse_leaf(name, text)) == stored:
            return {VALUE: text}
    zone = {_ZONE: _text(value.tzinfo)} if isinstance(value, datetime | time) and value.tzinfo else {}
    return {VALUE: text, **zone, STORED: stored.hex()}


def is_leaf(value: object) -> bool:
    return type(value) in (str, bytes, int, float) or leaf_of(type(value)) is not None


def stored_leaf(name: str, entries: Mapping[str, Any]) -> object:
    """Reverses :func:`leaf_json` for entries with the stored bytes. Raises ValueError."""
    (value,) = _CODEC.decode_call(bytes.fromhex(entries[STORED]), 0, (None,), (STORED,), (Shape("Any"),))
    if not is_leaf(value) or leaf_json(name, value) != entries:
        raise ValueError(f"{VALUE} and {STORED} differ. To change the value, remove {STORED} and {_ZONE}")
    return value
