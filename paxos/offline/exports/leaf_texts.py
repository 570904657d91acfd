"""Texts for the single values that JSON lacks, such as dates. If a text loses something, the stored bytes accompany it."""

import base64
import cmath
import contextlib
import functools
import re
from collections.abc import Callable, Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final
from uuid import UUID, SafeUUID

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
    "uuid.UUID": lambda text: msgspec.convert(_id_digits(text), UUID),  # faster and stricter than UUID(text)
    "zoneinfo.ZoneInfo": lambda text: _decoded("ZoneInfo", text),
    "bytes": lambda text: base64.b64decode(text, validate=True),
    "int": int,
    "float": float,
    "str": str,
}
# An optional part is `(?:...|)`, which takes half the time of `(...)?`.
_DAY: Final = r"\d{4}-?+(?:\d\d-?+\d\d|W\d\d-?+\d)"
_CLOCK: Final = r"\d\d(?::?+\d\d(?::?+\d\d(?:[.,]\d{1,6}+0*+|)|)|)(?: ?+(?:Z|[+-]\d\d(?::?+[0-5]\d(?::?+[0-5]\d|)|))|)"
_DATE, _TIME, _DATETIME = map(re.compile, (_DAY, f"T?{_CLOCK}", f"{_DAY}(?:[Tt ]{_CLOCK}|)"))
_UNIT_SECONDS: Final = {"D": 86400, "H": 3600, "M": 60, "S": 1}


def _id_digits(text: str) -> str:
    return text.strip("{}").removeprefix("urn:").removeprefix("uuid:").strip("{}").replace("-", "")


def _moment_text(value: datetime) -> str | None:
    if value.fold or not (value.tzinfo is None or value.tzinfo is UTC):
        return None
    return f"{msgspec.to_builtins(value)[:19]}.{value.microsecond:06}{'+00:00' if value.tzinfo else ''}"


#: Each quickly returns the text of a value that surely comes back from it, or else None. :func:`leaf_json` would try that.
SURE_TEXTS: Final[dict[type, Callable[[Any], str | None]]] = {
    **dict.fromkeys((bytes, date), msgspec.to_builtins),
    Decimal: lambda value: text if len(text := str(value)) <= _LONGEST_TEXT_CHARS else None,
    UUID: lambda value: msgspec.to_builtins(value) if value.is_safe is SafeUUID.unknown else None,
    datetime: _moment_text,
}


@functools.lru_cache(maxsize=1024)
def has_text(name: str) -> bool:
    """Whether the class with this name is written as a text."""
    return name in _PARSERS or (name.startswith(("pydantic.", "pydantic_core.")) and name.endswith(("Url", "Dsn")))


def _text(value: object) -> str:
    if isinstance(value, datetime):  # pandas takes the format from the first row, and silently makes NaT of others
        return value.isoformat("T", "microseconds")
    if isinstance(value, bytes | timedelta | UUID):
        return str(msgspec.to_builtins(value))
    try:
        return str(value).encode(errors="replace").decode()
    except ValueError:  # Python limits the digits of a number
        return "too many digits"


def _decoded(class_name: str, text: str) -> object:
    leaf = next(each for each in LEAVES if getattr(each.cls, "__name__", each.cls) == class_name)
    return leaf.decode(text.encode())


def _has_all_digits(text: str, value: timedelta) -> bool:
    parts = re.findall(r"([\d.]+)([DHMS])", text.upper())
    seconds = sum(Fraction(number) * _UNIT_SECONDS[unit] for number, unit in parts)
    return seconds * 10**6 == abs(value) // timedelta(microseconds=1)


#: Each says whether a parser has kept all that a text says. A float may be the nearest one.
_IS_EXACT: Final[dict[str, Callable[[str, Any], object]]] = {
    # Python accepts more. It cuts off nanoseconds, reads "10:30.5" as half a second, and the zone of a date as a time.
    "datetime.date": lambda text, _: _DATE.fullmatch(text),
    "datetime.time": lambda text, _: _TIME.fullmatch(text),
    "datetime.datetime": lambda text, _: _DATETIME.fullmatch(text),
    "datetime.timedelta": _has_all_digits,
    "bytes": lambda text, value: msgspec.to_builtins(value) == text,
    # Only Python reads "2026_01" as a number.
    **dict.fromkeys(("int", "decimal.Decimal", "fractions.Fraction"), lambda text, _: "_" not in text),
    **dict.fromkeys(("float", "complex"), lambda text, x: "inf" in text.lower() if cmath.isinf(x) else "_" not in text),
}


def parse_leaf(name: str, text: str) -> Any:
    """Returns the value of the class ``name`` that has this text. Raises ValueError."""
    if len(text) > _LONGEST_TEXT_CHARS and name not in ("bytes", "str"):
        raise ValueError(f"a {name} has at most {_LONGEST_TEXT_CHARS} characters")
    try:
        if name in _PARSERS:
            value = _PARSERS[name](text)
            if name in _IS_EXACT and not _IS_EXACT[name](text, value):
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


def is_leaf(cls: type) -> bool:
    return cls in (str, bytes, int, float) or leaf_of(cls) is not None


def stored_leaf(name: str, entries: Mapping[str, Any]) -> object:
    """Reverses :func:`leaf_json` for entries with the stored bytes. Raises ValueError."""
    (value,) = _CODEC.decode_call(bytes.fromhex(entries[STORED]), 0, (None,), (STORED,), (Shape("Any"),))
    if not is_leaf(type(value)) or leaf_json(name, value) != entries:
        raise ValueError(f"{VALUE} and {STORED} differ. To change the value, remove {STORED} and {_ZONE}")
    return value
