"""Immutable values of the standard library and of pydantic, such as dates. Each becomes a code and some bytes."""

import functools
import importlib
import ipaddress
import pathlib
import re
import struct
import uuid
import zoneinfo
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final, NamedTuple

import msgspec

from paxos.typed.codec.errors import Malformed, MissingResource, Unstorable
from paxos.typed.codec.urls import core_name, url_classes

_TIME: Final = struct.Struct("<BBBIB")  # the last byte is the fold
_TIMEDELTA: Final = struct.Struct("<iII")
_COMPLEX: Final = struct.Struct("<dd")
_LONGEST_ZONE_BYTES: Final = 100  # bytes of a name


class Leaf(NamedTuple):
    """How the values of one class are stored. A leaf without functions is compiled in _leaves.pyx."""

    cls: type | str
    """The class, or the name of a class of ``pydantic_core``, which is optional."""
    encode: Callable[[Any], bytes] = NotImplemented
    decode: Callable[[bytes], object] = NotImplemented


def real_class(cls: type) -> type:
    """Returns ``date`` or ``datetime`` for the subclasses that freezegun puts in their place, and any other class unchanged.

    While the time is frozen, the names ``date`` and ``datetime`` stand for these subclasses in all modules, also in ours.
    """
    return cls.__bases__[0] if cls.__module__ == "freezegun.api" and issubclass(cls, date) else cls


def _text(value: object) -> bytes:
    return str(value).encode("utf-8", "surrogatepass")


def _as_text(cls: type) -> Leaf:
    return Leaf(cls, _text, lambda data: cls(data.decode("utf-8", "surrogatepass")))


def _ipv6_text(value: Any) -> bytes:
    """Writes an IPv6 address uncompressed, because the short form of ``::ffff:1.2.3.4`` depends on the Python version."""
    address = getattr(value, "network_address", value)
    text = address.packed.hex(":", 2) + ("" if address.scope_id is None else f"%{address.scope_id}")
    network = getattr(value, "network", value)
    return _text(f"{text}/{network.prefixlen}" if hasattr(network, "prefixlen") else text)


def _as_ipv6(cls: type) -> Leaf:
    return _as_text(cls)._replace(encode=_ipv6_text)


def _numbers(*numbers: int) -> bytes:
    return b" ".join([b"%x" % number for number in numbers])  # hex, as Python limits the length of decimal strings


def _as_numbers(cls: type, *names: str) -> Leaf:
    return Leaf(
        cls,
        lambda value: _numbers(*[getattr(value, name) for name in names]),
        lambda data: cls(*[int(number, 16) for number in data.split()]),
    )


def _pydantic(name: str) -> Any:
    try:
        return getattr(importlib.import_module("pydantic_core"), name)
    except ImportError:
        raise MissingResource(f"a value contains a {name} of pydantic: install pydantic on this machine") from None


def _url(core: str, data: bytes) -> object:
    """Runs no validator. The name of a class and a space may precede the text; see ``url_prefix``."""
    name, text = data.decode().split(" ", 1) if re.match(rb"\w+ ", data) else ("", data.decode())
    url = _pydantic(core)(text)
    if name and name not in url_classes():
        raise MissingResource(f"a value contains a {name:.80} of pydantic: install a newer pydantic on this machine")
    if name and core_name(url_classes()[name]) != core:
        raise Malformed(f"a {name} is no {core}")
    if not name:
        return url
    wrapper = object.__new__(url_classes()[name])
    wrapper._url = url
    return wrapper


def _timedelta_bytes(value: timedelta) -> bytes:
    return _TIMEDELTA.pack(value.days, value.seconds, value.microseconds)


def _timezone_bytes(value: Any) -> bytes:
    if value is UTC:
        return b""
    offset, *name = value.__getinitargs__()
    return _timedelta_bytes(offset) + b"".join([b"=" + _text(each) for each in name])


def _timezone(data: bytes) -> timezone:
    if not data:
        return UTC
    offset, name = timedelta(*_TIMEDELTA.unpack_from(data)), data[_TIMEDELTA.size :]
    return timezone(offset, name[1:].decode("utf-8", "surrogatepass")) if name else timezone(offset)


def _zone_key(value: zoneinfo.ZoneInfo) -> bytes:
    if value.key is None or len(_text(value.key)) > _LONGEST_ZONE_BYTES:
        raise Unstorable(value, "has a time zone without a name. Use ZoneInfo('Europe/Paris') or datetime.timezone")
    return _text(value.key)


def _named_zone(data: bytes) -> zoneinfo.ZoneInfo:
    if len(data) > _LONGEST_ZONE_BYTES:  # zoneinfo imports a package for each part of the name, recursively
        raise Malformed("the name of a time zone is too long")
    key = data.decode()
    try:
        return zoneinfo.ZoneInfo(key)
    except (KeyError, ValueError, OSError) as error:
        raise MissingResource(
            f"this machine does not know the time zone {key!r:.80}: upgrade the package tzdata"
        ) from error


def zone_bytes(value: datetime | time) -> bytes:
    if value.tzinfo is None:
        return b""
    if (code := leaf_of(type(value.tzinfo))) is None:
        name = type(value.tzinfo).__name__
        raise Unstorable(value, f"has a time zone of the class {name}. Use zoneinfo.ZoneInfo or datetime.timezone")
    try:
        return bytes([code]) + LEAVES[code].encode(value.tzinfo)
    except Unstorable as error:
        raise Unstorable(value, str(error)) from None


@functools.lru_cache(maxsize=1024)  # lets many dates share one zone object
def zone_from(data: bytes) -> tzinfo | None:
    if not data:
        return None
    leaf = LEAVES[data[0]]
    if leaf.cls not in (timezone, zoneinfo.ZoneInfo, "TzInfo"):
        raise Malformed("a time has a zone that is none")
    zone: tzinfo = leaf.decode(data[1:])  # type: ignore[assignment]
    return zone


def _time_bytes(at: time) -> bytes:
    return _TIME.pack(at.hour, at.minute, at.second, at.microsecond, at.fold) + zone_bytes(at)


def _time(data: bytes) -> time:
    hour, minute, second, microsecond, fold = _TIME.unpack_from(data)
    return time(hour, minute, second, microsecond, zone_from(data[_TIME.size :]), fold=fold)


#: An entry's index is its code in the encoding, so add new entries only at the end.
LEAVES: Final = (
    *map(Leaf, (Decimal, uuid.UUID, real_class(datetime), real_class(date))),
    Leaf(time, _time_bytes, _time),
    Leaf(timedelta, _timedelta_bytes, lambda data: timedelta(*_TIMEDELTA.unpack(data))),
    Leaf(timezone, _timezone_bytes, _timezone),
    Leaf(zoneinfo.ZoneInfo, _zone_key, _named_zone),
    Leaf(complex, lambda value: _COMPLEX.pack(value.real, value.imag), lambda data: complex(*_COMPLEX.unpack(data))),
    _as_numbers(Fraction, "numerator", "denominator"),
    _as_numbers(range, "start", "stop", "step"),
    _as_text(pathlib.PurePosixPath),
    _as_text(pathlib.PureWindowsPath),
    _as_text(pathlib.PosixPath),
    _as_text(ipaddress.IPv4Address),
    _as_ipv6(ipaddress.IPv6Address),
    _as_text(ipaddress.IPv4Network),
    _as_ipv6(ipaddress.IPv6Network),
    _as_text(ipaddress.IPv4Interface),
    _as_ipv6(ipaddress.IPv6Interface),
    Leaf(msgspec.UnsetType, lambda value: b"", lambda data: msgspec.UNSET),
    Leaf(
        "TzInfo",
        lambda zone: _numbers(int(zone.utcoffset(None).total_seconds())),
        lambda data: _pydantic("TzInfo")(int(data, 16)),
    ),
    Leaf("Url", _text, functools.partial(_url, "Url")),
    Leaf("MultiHostUrl", _text, functools.partial(_url, "MultiHostUrl")),
)
_CODES: Final = {leaf.cls: code for code, leaf in enumerate(LEAVES)}
URLS: Final = _CODES["Url"], _CODES["MultiHostUrl"]


def leaf_of(cls: type) -> int | None:
    """Returns the code of a class in :data:`LEAVES`, or None."""
    return _CODES.get(core_name(cls) or real_class(cls))
