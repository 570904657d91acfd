# cython: language_level=3, overflowcheck=False
"""Encodes keys as bytes that sort like the keys. See the stub _keys.pyi.

A *key type* is one of the codes below, a `KeyEnum` for an enum, or a list: the key types of the parts of a tuple, `[X, MORE]` for
`tuple[X, ...]`, or `[X, OPTIONAL]` for `X | None`. The `Role` says what is encoded: a PART of a tuple, a WHOLE key, or the BOUND
or PREFIX of a range, which may have only the first parts of a tuple.
"""
cimport cython
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.object cimport PyObject_GenericSetAttr
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memchr, memcpy
from paxos.typed.codec cimport _dates as dt

import datetime as dates
from datetime import UTC, time
from decimal import Context, Decimal
from uuid import UUID, SafeUUID

from paxos.typed.codec.errors import Malformed
from paxos.typed.codec.leaves import real_class
from paxos.typed.codec.texts import brief

cdef enum:
    # Checkpoints hold these codes, except for the last two.
    STR, BYTES, INT, FLOAT, DATE, DATETIME, TIME, ID, MORE, BOOL, DECIMAL, OPTIONAL, TUPLE, MEMBER

cdef enum:
    # The first byte of an encoded integer. Up to 64 bits, it is POSITIVE + length or NEGATIVE - length.
    HUGE_NEGATIVE = 0x00
    NEGATIVE = 0x7F
    POSITIVE = 0x80
    HUGE = 0xFF

cdef enum:
    BUFFER_BYTES = 128
    INFINITE = 2        # stands in the place of a Decimal's sign
    MOST_ZEROS = 100    # a whole Decimal with more zeros at its end comes back with an exponent

dt.import_datetime()
cdef object date = real_class(dates.date), datetime = real_class(dates.datetime)
cdef tuple CLASSES = (str, bytes, int, float, date, datetime, time, UUID, None, bool, Decimal)
cdef tuple EPOCHS = (datetime(1970, 1, 1), datetime(1970, 1, 1, tzinfo=UTC))
cdef int64_t EPOCH_DAY = EPOCHS[0].toordinal()
cdef int64_t SECOND_MICROSECONDS = 1_000_000, DAY_MICROSECONDS = 86_400 * SECOND_MICROSECONDS
cdef uint64_t SIGN_BIT = 0x8000000000000000ULL
cdef bytes INVERTED = bytes.maketrans(b"0123456789", b"9876543210")
cdef object QUIET = Context(capitals=1, traps=[]), UNKNOWN_SAFETY = SafeUUID.unknown

CODES = {cls: code for code, cls in enumerate(CLASSES) if cls}
DOTS, OR_NONE = <int>MORE, <int>OPTIONAL


cdef inline int _code(object key_type) except -1:
    if type(key_type) is int:
        return key_type
    if type(key_type) is not list:
        return MEMBER
    cdef int second = key_type[1] if len(<list>key_type) == 2 and type(key_type[1]) is int else TUPLE
    return second if second == MORE or second == OPTIONAL else TUPLE


# -- writing


cdef enum Role:
    PART, WHOLE, BOUND, PREFIX


cpdef bytes encode_key(object key_type, object key):
    return _encode(key_type, key, WHOLE)


def encode_bound(key_type, key, bint is_prefix):
    return _encode(key_type, key, PREFIX if is_prefix else BOUND)


cdef bytes _encode(object key_type, object key, Role role):
    if type(key) is str and _code(key_type) == STR:
        return _utf8(key)
    cdef KeyWriter writer = KeyWriter.__new__(KeyWriter)
    writer.key(key_type, key, role)
    return writer.written()


@cython.final
cdef class RangeEnd:
    def __init__(self, list key_types not None, list pieces not None):
        cdef KeyWriter writer = KeyWriter.__new__(KeyWriter)
        writer.end, self.optionals = self, []
        for at in range(len(pieces)):
            writer.key(key_types[at], pieces[at], BOUND)
        self.data = writer.written()

    cpdef bytes gap_at(self, bytes key):
        if not self.optionals:
            return None
        cdef Py_ssize_t at
        for at in range(min(len(key), len(self.data))):
            if key[at] != self.data[at]:
                return key[:at + 1] if at in self.optionals else None
        return None


cdef inline bytes _utf8(str text):
    return text.encode("utf-8", "surrogatepass")


@cython.final
@cython.internal
@cython.no_gc
cdef class KeyWriter:
    cdef uint8_t buffer[BUFFER_BYTES]
    cdef Py_ssize_t size, earlier_size
    cdef list earlier       # the pieces that did not fit into the buffer, or None
    cdef RangeEnd end       # learns where the parts are; or None

    cdef inline bytes written(self):
        data = self.buffer[:self.size]
        return data if self.earlier is None else b"".join([*self.earlier, data])

    cdef inline int put(self, const uint8_t *data, Py_ssize_t size) except -1:
        if size <= BUFFER_BYTES - self.size:
            memcpy(self.buffer + self.size, data, <size_t>size)
            self.size += size
        else:
            self.earlier = self.earlier or []
            self.earlier += self.buffer[:self.size], data[:size]
            self.earlier_size += self.size + size
            self.size = 0
        return 0

    cdef inline int byte(self, uint8_t value) except -1:
        return self.put(&value, 1)

    cdef int raw(self, bytes data) except -1:
        return self.put(data, len(data))

    cdef int key(self, object key_type, object key, Role role) except -1:
        cdef int code = _code(key_type)
        if code == TUPLE or code == MORE:
            return self.parts(key_type, key, code == MORE, role < BOUND)
        if code == OPTIONAL:
            if self.end is not None and key is not None:
                self.end.optionals.append(self.earlier_size + self.size)
            self.byte(key is not None)
            return 0 if key is None else self.key(key_type[0], key, role)
        if role == PREFIX and code > BYTES:
            raise TypeError("only a str, bytes or a tuple has a prefix. Look up the key itself, or use start= and stop=")
        if code == MEMBER:
            name = getattr(key, "_name_", None)
            is_known = type(name) is str and (<dict?>key_type.by_name).get(name) is key
            self.text(_utf8(name if is_known else key_type.name_of(key)), role)
            if self.end is not None:
                self.end.member, self.end.member_end = key, self.earlier_size + self.size
            return 0
        if type(key) is not CLASSES[code]:
            key = _as_class(CLASSES[code], key)
        if code == INT or code == BOOL:
            return self.integer(key)
        if code <= BYTES:
            return self.text(_utf8(key) if code == STR else key, role)
        if code == DATE:
            return self.integer(key.toordinal())
        if code == ID:
            return self.raw(key.int.to_bytes(16))
        if code == FLOAT:
            return self.real(key)
        if code == DECIMAL:
            return self.decimal(key)
        if code == TIME and key.tzinfo is not None:
            raise TypeError("a time of day with a zone has no fixed order. Leave out the zone, or use a datetime")
        return self.moment(datetime.combine(EPOCHS[0], key) if code == TIME else key)

    cdef int parts(self, list key_type, object key, bint has_any_length, bint whole) except -1:
        if not isinstance(key, tuple):
            raise TypeError(f"{brief(key)} is not a tuple" + ("" if whole else f". Write ({brief(key)},) for the first part"))
        cdef Py_ssize_t index, count = len(<tuple>key)
        if not has_any_length and (count > len(key_type) or (whole and count < len(key_type))):
            raise TypeError(f"the tuple has the length {count}")
        for index in range(count):
            if has_any_length:
                self.byte(1)
            self.key(key_type[0 if has_any_length else index], (<tuple>key)[index], PART)
        return self.byte(0) if has_any_length and whole else 0

    cdef int text(self, bytes data, Role role) except -1:
        """Within a tuple, a text gets a terminator, which sorts before all characters."""
        if role != PART:
            return self.raw(data)
        self.raw(data.replace(b"\0", b"\0\1") if memchr(<char *>data, 0, <size_t>len(data)) else data)
        return self.put(b"\0\0", 2)

    cdef int integer(self, object key) except -1:
        cdef int overflow = 0
        cdef int64_t number = PyLong_AsLongLongAndOverflow(key, &overflow)
        if not overflow:
            return self.number(number)
        length = key.bit_length() // 8 + 1
        self.byte(HUGE if overflow > 0 else HUGE_NEGATIVE)
        self.number(overflow * length)
        return self.raw(key.to_bytes(length, "big", signed=True))

    cdef int number(self, int64_t number) except -1:
        cdef uint64_t bits = <uint64_t>number, rest = ~bits if number < 0 else bits
        cdef int size = 0
        while rest:
            size, rest = size + 1, rest >> 8
        self.byte(<uint8_t>(<int>NEGATIVE - size if number < 0 else <int>POSITIVE + size))
        return self.last_bytes(bits, size)

    cdef inline int last_bytes(self, uint64_t bits, int size) except -1:
        while size:
            size -= 1
            self.byte(<uint8_t>(bits >> 8 * size))
        return 0

    cdef int real(self, double key) except -1:
        cdef uint64_t bits = 0
        if key != key:
            raise ValueError("NaN has no place in an order")
        if key != 0:        # -0.0 equals 0.0
            memcpy(&bits, &key, 8)
        return self.last_bytes(~bits if key < 0 else bits | SIGN_BIT, 8)

    cdef int decimal(self, object key) except -1:
        """Uses no arithmetic, which would round as the context of this thread says."""
        if key.is_nan():
            raise ValueError("NaN has no place in an order")
        cdef int sign = 0 if not key else -1 if key.is_signed() else 1
        if sign == 0 or key.is_infinite():
            return self.number(sign * <int>INFINITE)
        digits = _utf8(QUIET.to_sci_string(key)).partition(b"E")[0].replace(b".", b"").strip(b"-0")
        self.number(sign)
        self.number(sign * key.adjusted())
        self.raw(digits if sign > 0 else digits.translate(INVERTED))
        return self.byte(0 if sign > 0 else 0xFF)

    cdef int moment(self, object key) except -1:
        cdef bint has_zone = _has_zone(key)
        if has_zone and dt.tzinfo(key) is not UTC:
            try:
                key = _checked_moment(key.astimezone(UTC))
            except OverflowError:
                raise ValueError(f"{key} has no date in UTC") from None
        cdef int64_t day = key.toordinal(), seconds = (dt.hour(key) * 60 + dt.minute(key)) * 60 + dt.second(key)
        self.number(has_zone)
        return self.number((day - EPOCH_DAY) * DAY_MICROSECONDS + seconds * SECOND_MICROSECONDS + dt.microsecond(key))


cdef object _as_class(object cls, object key):
    """Converts a key to the annotated class. A key of a subclass, such as a StrEnum, loses that subclass."""
    if type(key) is int and (cls is Decimal or (cls is float and key.bit_length() <= 53)):
        return cls(key)
    if not isinstance(key, cls) or type(key) is bool or (cls is date and isinstance(key, datetime)):
        raise TypeError(f"{brief(key)} is of the class {type(key).__name__}, not {cls.__name__}")
    exact = {str: str.__str__, bytes: bytes.__bytes__, int: int.__int__, Decimal: Decimal}.get(cls)
    return key if exact is None else exact(key)


cdef inline object _checked_moment(object key):
    if not dt.is_datetime(key):
        raise TypeError(f"{brief(key)} is of the class {type(key).__name__}, not datetime")
    return key


cdef bint _has_zone(object key) except -1:
    zone = dt.tzinfo(_checked_moment(key))
    return zone is not None and (zone is UTC or key.utcoffset() is not None)


def has_datetimes(key_type):
    return any(map(has_datetimes, key_type)) if type(key_type) is list else key_type == <int>DATETIME


def check_zones(key_type, key, bytes data, rows):
    after = rows.after(data, True)
    if after is None or after[0] != data:
        for neighbour in rows.before(data), after:
            if neighbour is not None:
                _compare_zones(key, decode_key(key_type, neighbour[0]))


cdef _compare_zones(key, other):
    if isinstance(key, tuple) and other is not None:
        for index in range(min(len(key), len(other))):
            _compare_zones(key[index], other[index])
    elif dt.is_datetime(other) and key is not None and _has_zone(key) != _has_zone(other):
        raise TypeError(f"only one of {key} and the stored {other} has a time zone. Give a zone to all keys, or to none")


# -- reading


cpdef object decode_key(object key_type, bytes data):
    cdef Py_ssize_t at = 0
    return _read(key_type, data, &at, WHOLE)


def ranked_members(list key_types not None, bytes data not None):
    cdef Py_ssize_t at = 0
    cdef list found = []
    for key_type in key_types:
        _find_members(key_type, data, &at, WHOLE, found)
    return found


cdef _find_members(object key_type, bytes data, Py_ssize_t *at, Role role, list found):
    cdef int code = _code(key_type)
    if code == TUPLE:
        for each in <list>key_type:
            _find_members(each, data, at, PART, found)
    elif code == MORE:
        while _take(data, at, 1)[0]:
            _find_members(key_type[0], data, at, PART, found)
    elif code == OPTIONAL:
        if _take(data, at, 1)[0]:
            _find_members(key_type[0], data, at, role, found)
    else:
        head = data[:at[0]]
        part = _read(<int>STR if code == MEMBER else key_type, data, at, role)
        if code == MEMBER and key_type.ranks:
            found.append((head, key_type.ranks.get(part, len(key_type.ranks)), _utf8(part)))


cdef inline const uint8_t *_take(bytes data, Py_ssize_t *at, Py_ssize_t size) except NULL:
    if size > len(data) - at[0]:
        raise ValueError("a stored key ends early")
    at[0] += size
    return <const uint8_t *>data + at[0] - size


cdef object _read(object key_type, bytes data, Py_ssize_t *at, Role role):
    cdef int code = _code(key_type)
    cdef uint64_t bits
    cdef double real = 0
    if code == INT:
        return _read_integer(data, at)
    if code == TUPLE:
        return tuple([_read(each, data, at, PART) for each in <list>key_type])
    if code == MORE:
        parts = []
        while _take(data, at, 1)[0]:
            parts.append(_read(key_type[0], data, at, PART))
        return tuple(parts)
    if code == OPTIONAL:
        return _read(key_type[0], data, at, role) if _take(data, at, 1)[0] else None
    if code <= BYTES:
        text = _read_text(data, at) if role == PART else data[at[0]:] if at[0] else data
        return text.decode("utf-8", "surrogatepass") if code == STR else text
    if code == MEMBER:
        if (key := (<dict?>key_type.by_name).get(name := _read(<int>STR, data, at, role))) is None:
            raise Malformed(f"{key_type.name} has no member {name!r:.80}")
        return key
    if code == FLOAT:
        bits = int.from_bytes(_take(data, at, 8)[:8], "big")
        bits = bits ^ SIGN_BIT if bits & SIGN_BIT else ~bits
        memcpy(&real, &bits, 8)
        return real
    if code == ID:      # the constructor is slow
        key = object.__new__(UUID)
        PyObject_GenericSetAttr(key, "int", int.from_bytes(_take(data, at, 16)[:16]))
        PyObject_GenericSetAttr(key, "is_safe", UNKNOWN_SAFETY)
        return key
    number = _read_integer(data, at)
    if code == BOOL or code == DATE:
        return bool(number) if code == BOOL else date.fromordinal(number)
    if code == DECIMAL:
        return _read_decimal(number, data, at)
    cdef int64_t since = _read_integer(data, at)
    key = EPOCHS[1 if number else 0] + dt.timedelta_new(
        <int>(since // DAY_MICROSECONDS), <int>(since % DAY_MICROSECONDS // SECOND_MICROSECONDS), <int>(since % SECOND_MICROSECONDS))
    return key if code == DATETIME else key.time()


cdef bytes _read_until(uint8_t end, bytes data, Py_ssize_t *at):
    cdef Py_ssize_t start = at[0]
    while _take(data, at, 1)[0] != end:
        pass
    return (<char *>data)[start:at[0] - 1]


cdef bytes _read_text(bytes data, Py_ssize_t *at):
    pieces = [_read_until(0, data, at)]
    while _take(data, at, 1)[0]:
        pieces.append(_read_until(0, data, at))
    return pieces[0] if len(pieces) == 1 else b"\0".join(pieces)


cdef object _read_decimal(int sign, bytes data, Py_ssize_t *at):
    if sign != 1 and sign != -1:
        return Decimal("0" if sign == 0 else "Infinity" if sign > 0 else "-Infinity")
    adjusted = sign * _read_integer(data, at)
    cdef bytes digits = _read_until(0, data, at) if sign > 0 else _read_until(0xFF, data, at).translate(INVERTED)
    exponent = adjusted + 1 - len(digits)
    if 0 < exponent <= <int>MOST_ZEROS:
        digits, exponent = digits + b"0" * exponent, 0
    key = Decimal(f"{'-' if sign < 0 else ''}{digits.decode('ascii')}E{exponent}", QUIET)
    if key.is_nan():
        raise ValueError("a stored key is not a number")
    return key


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
