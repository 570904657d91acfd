# cython: language_level=3, overflowcheck=False
"""Encodes keys as bytes that sort like the keys. See the stub _keys.pyi."""
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.long cimport PyLong_AsLongLongAndOverflow
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcpy

from datetime import UTC, date, datetime, time, timedelta
from uuid import UUID

from paxos.machine.codec.texts import brief

cdef enum:
    STR, BYTES, INT, FLOAT, DATE, DATETIME, TIME, ID, MORE

cdef enum:
    # The first byte of an encoded integer. Up to 64 bits, it is POSITIVE + length or NEGATIVE - length.
    HUGE_NEGATIVE = 0x00
    NEGATIVE = 0x7F
    POSITIVE = 0x80
    HUGE = 0xFF

cdef tuple CLASSES = (str, bytes, int, float, date, datetime, time, UUID)
cdef object MICROSECOND = timedelta(microseconds=1)
cdef tuple EPOCHS = (datetime(1970, 1, 1), datetime(1970, 1, 1, tzinfo=UTC))
cdef uint64_t SIGN = 0x8000000000000000ULL

CODES = {kind: code for code, kind in enumerate(CLASSES)}
DOTS = <int>MORE


cdef inline bint _has_any_length(object key_type) except -1:
    return len(key_type) == 2 and key_type[1] == <int>MORE


# -- writing


cdef bytes encode_key(object key_type, object key):
    return _scalar(key_type, key) if type(key_type) is int else _tuple(key_type, key, True)


def encode_bound(key_type, key, bint is_prefix):
    if type(key_type) is not int:
        return _tuple(key_type, key, False)
    if is_prefix and key_type > <int>BYTES:
        raise TypeError("only a str, bytes or a tuple has a prefix. Use start= and stop=")
    return _scalar(key_type, key)


cdef bytes _tuple(object key_type, object key, bint whole):
    if not isinstance(key, tuple):
        raise TypeError(f"{brief(key)} is not a tuple" + ("" if whole else f". Write ({brief(key)},) for the first part"))
    if _has_any_length(key_type):
        return b"".join([b"\1" + _part(key_type[0], each) for each in key]) + (b"\0" if whole else b"")
    if len(key) > len(key_type) or (whole and len(key) < len(key_type)):
        raise TypeError(f"the tuple has the length {len(key)}")
    return b"".join([_part(key_type[index], each) for index, each in enumerate(key)])


cdef bytes _part(object key_type, object key):
    """Encodes one element of a tuple key. A str or bytes gets a terminator, which sorts before all characters."""
    data = encode_key(key_type, key)
    return data.replace(b"\0", b"\0\1") + b"\0\0" if type(key_type) is int and key_type <= <int>BYTES else data


cdef bytes _scalar(int code, object key):
    if type(key) is not CLASSES[code]:
        key = _as_class(CLASSES[code], key)
    if code == STR:
        return (<str>key).encode("utf-8", "surrogatepass")
    if code == BYTES:
        return <bytes>key
    if code == INT:
        return _integer(key)
    if code == FLOAT:
        return _real(key)
    if code == DATE:
        return _integer(key.toordinal())
    if code == ID:
        return key.bytes
    if code == TIME:
        if key.tzinfo is not None:
            raise TypeError("a time of day with a zone has no fixed order. Leave out the zone, or use a datetime")
        key = datetime.combine(EPOCHS[0], key)
    cdef int has_zone = key.utcoffset() is not None
    try:
        key = key.astimezone(UTC) if has_zone else key
    except OverflowError:
        raise ValueError(f"{key} has no date in UTC") from None
    return _integer(has_zone) + _integer((key - EPOCHS[has_zone]) // MICROSECOND)


cdef object _as_class(object kind, object key):
    """Converts a key to the annotated class. A key of a subclass, such as a StrEnum, loses that subclass."""
    if kind is float and type(key) is int and key.bit_length() <= 53:
        return float(key)
    if not isinstance(key, kind) or type(key) is bool or (kind is date and isinstance(key, datetime)):
        raise TypeError(f"{brief(key)} is of the class {type(key).__name__}")
    exact = {str: str.__str__, bytes: bytes.__bytes__, int: int.__int__}.get(kind)
    return key if exact is None else exact(key)


cdef bytes _integer(object key):
    cdef int overflow = 0, size = 0
    cdef int64_t number = PyLong_AsLongLongAndOverflow(key, &overflow)
    cdef uint64_t bits = <uint64_t>number, rest = ~bits if number < 0 else bits
    cdef uint8_t data[9]
    if overflow:
        length = key.bit_length() // 8 + 1
        head = bytes([HUGE]) + _integer(length) if key > 0 else bytes([HUGE_NEGATIVE]) + _integer(-length)
        return head + key.to_bytes(length, "big", signed=True)
    while rest:
        data[8 - size] = <uint8_t>bits
        size, bits, rest = size + 1, bits >> 8, rest >> 8
    data[8 - size] = <uint8_t>(<int>NEGATIVE - size if number < 0 else <int>POSITIVE + size)
    return PyBytes_FromStringAndSize(<char *>data + 8 - size, size + 1)


cdef bytes _real(double key):
    cdef uint64_t bits = 0
    if key != key:
        raise ValueError("NaN has no place in an order")
    if key != 0:        # -0.0 equals 0.0
        memcpy(&bits, &key, 8)
    return (<object>(~bits if key < 0 else bits | SIGN)).to_bytes(8, "big")


def has_datetimes(key_type):
    return key_type == <int>DATETIME if type(key_type) is int else any(map(has_datetimes, key_type))


def check_zones(key, other):
    if isinstance(key, tuple):
        for pair in zip(key, other):
            check_zones(*pair)
    elif isinstance(key, datetime) and (key.utcoffset() is None) != (other.tzinfo is None):
        raise TypeError(f"only one of {key} and the stored {other} has a time zone. Give a zone to all keys, or to none")


# -- reading


cpdef object decode_key(object key_type, bytes data):
    cdef Py_ssize_t at = 0
    if type(key_type) is int and key_type <= <int>BYTES:
        return data.decode("utf-8", "surrogatepass") if key_type == <int>STR else data
    return _read(key_type, data, &at)


cdef const uint8_t *_take(bytes data, Py_ssize_t *at, Py_ssize_t size) except NULL:
    if size > len(data) - at[0]:
        raise ValueError("a stored key ends early")
    at[0] += size
    return <const uint8_t *>data + at[0] - size


cdef object _read(object key_type, bytes data, Py_ssize_t *at):
    cdef uint64_t bits
    cdef double real = 0
    if type(key_type) is not int:
        if not _has_any_length(key_type):
            return tuple([_read(each, data, at) for each in key_type])
        parts = []
        while _take(data, at, 1)[0]:
            parts.append(_read(key_type[0], data, at))
        return tuple(parts)
    cdef int code = key_type
    if code <= BYTES:
        text = data[at[0]:data.index(b"\0\0", at[0])]
        at[0] += len(text) + 2
        return decode_key(code, text.replace(b"\0\1", b"\0"))
    if code == FLOAT:
        bits = int.from_bytes(_take(data, at, 8)[:8], "big")
        bits = bits ^ SIGN if bits & SIGN else ~bits
        memcpy(&real, &bits, 8)
        return real
    if code == ID:
        return UUID(bytes=_take(data, at, 16)[:16])
    number = _read_integer(data, at)
    if code == INT or code == DATE:
        return number if code == INT else date.fromordinal(number)
    moment = EPOCHS[1 if number else 0] + _read_integer(data, at) * MICROSECOND
    return moment if code == DATETIME else moment.time()


cdef object _read_integer(bytes data, Py_ssize_t *at):
    cdef int head = _take(data, at, 1)[0]
    cdef Py_ssize_t size
    if head != HUGE and head != HUGE_NEGATIVE:
        return _read_short(head, data, at)
    size = abs(_read_short(_take(data, at, 1)[0], data, at))
    return int.from_bytes(_take(data, at, size)[:size], "big", signed=True)


cdef object _read_short(int head, bytes data, Py_ssize_t *at):
    cdef uint64_t bits = 0 if head >= POSITIVE else ~<uint64_t>0
    for _ in range(head - <int>POSITIVE if head >= POSITIVE else <int>NEGATIVE - head):
        bits = bits << 8 | _take(data, at, 1)[0]
    return <int64_t>bits
