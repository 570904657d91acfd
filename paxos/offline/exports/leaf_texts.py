"""Texts for the single values that JSON lacks, such as dates. If a text loses something, the stored bytes accompany it."""

import base64
import cmath
import contextlib
import re
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final
from uuid import UUID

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
    **{type_name(leaf.cls): leaf.cls for leaf in LEAVES if isinstance(leaf.cls, type)},
    **{type_name(cls): cls.fromisoformat for cls in (date, time, datetime)},
    "datetime.timedelta": lambda text: msgspec.convert(text, timedelta),
    "fractions.Fraction": lambda text: Fraction(*map(int, text.split("/"))),  # Fraction("1e999999999") would never end
    "zoneinfo.ZoneInfo": lambda text: _decoded("ZoneInfo", text),
    "bytes": lambda text: base64.b64decode(text, validate=True),
    "int": int,
    "float": float,
    "str": str,
}
_DAY: Final = r"\d{4}-?(\d\d-?\d\d|W\d\d-?\d)"
_CLOCK: Final = r"\d\d(:?\d\d(:?\d\d([.,]\d{1,6}0*)?)?)?( ?(Z|[+-]\d\d(:?[0-5]\d){0,2}))?"
#: Python accepts more. It cuts off nanoseconds, reads "10:30.5" as half a second, and the zone of a date as a time.
_ISO_FORMS: Final = {
    "datetime.date": re.compile(_DAY),
    "datetime.time": re.compile(f"T?{_CLOCK}"),
    "datetime.datetime": re.compile(f"{_DAY}([Tt ]{_CLOCK})?"),
}
_UNIT_SECONDS: Final = {"D": 86400, "H": 3600, "M": 60, "S": 1}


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


def _decoded(class_name: str, text: str) -> object:
    leaf = next(each for each in LEAVES if getattr(each.cls, "__name__", each.cls) == class_name)
    return leaf.decode(text.encode())


def _is_exact(name: str, text: str, value: object) -> bool:
    """Whether a parser has kept all that a text says. A float may be the nearest one."""
    if name in _ISO_FORMS:
        return bool(_ISO_FORMS[name].fullmatch(text))
    if isinstance(value, timedelta):
        parts = re.findall(r"([\d.]+)([DHMS])", text.upper())
        seconds = sum(Fraction(number) * _UNIT_SECONDS[unit] for number, unit in parts)
        return seconds * 10**6 == abs(value) // timedelta(microseconds=1)
    if isinstance(value, bytes):
        return _text(value) == text
    if isinstance(value, UUID):
        return value.hex in text.lower().replace("-", "")
    if isinstance(value, (float, complex)) and cmath.isinf(value):
        return "inf" in text.lower()
    if isinstance(value, (int, float, complex, Decimal, Fraction)):
        return "_" not in text  # only Python reads "2026_01" as a number
    return True


def parse_leaf(name: str, text: str) -> Any:
    """Returns the value of the class ``name`` that has this text. Raises ValueError."""
    if len(text) > _LONGEST_TEXT_CHARS and name not in ("bytes", "str"):
        raise ValueError(f"a {name} has at most {_LONGEST_TEXT_CHARS} characters")
    try:
        if name in _PARSERS:
            if not _is_exact(name, text, value := _PARSERS[name](text)):
                raise ValueError(text)
            return value
        class_name = name.partition(".")[2]
        if class_name in ("Url", "MultiHostUrl"):
            return _decoded(class_name, text)
        return _decoded(str(core_name(url_classes()[class_name])), f"{class_name} {text}")
    except ValueError, TypeError, ArithmeticError, KeyError, ImportError, MissingResource, msgspec.ValidationError:
        form = " in ISO 8601" if name.startswith("datetime.") else ""
        if name in ("datetime.time", "datetime.datetime", "datetime.timedelta"):
            form += " with whole microseconds"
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
