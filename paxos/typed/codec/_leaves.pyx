# cython: language_level=3
"""Encodes and decodes leaves. Those that many rows have are compiled here, and the others are in leaves.py.

A *leaf* is an immutable value with a fixed encoding, such as a date. Its *code* is its index in ``LEAVES``.
"""
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.long cimport PyLong_AsUnsignedLongLongMask
from cpython.object cimport PyObject_GenericSetAttr, PyTypeObject
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcpy
from paxos.typed.codec cimport _dates as dt
from paxos.typed.codec._cache cimport Cache

import decimal
import struct
import uuid

from paxos.typed.codec import leaves
from paxos.typed.codec.leaves import zone_bytes, zone_from

cdef extern from "Python.h":
    object PyType_GenericAlloc(PyTypeObject *cls, Py_ssize_t items)
    object PyLong_FromUnsignedNativeBytes(const void *data, size_t size, int flags)
    int Py_ASNATIVEBYTES_BIG_ENDIAN

cdef enum:
    DECIMAL, ID, DATETIME, DATE     # the first codes of LEAVES
    ID_BYTES = 16                   # without `is_safe`
    DATETIME_BYTES = 12             # without the zone
    DATE_BYTES = 4

dt.import_datetime()
cdef object Decimal = decimal.Decimal, UUID = uuid.UUID
cdef tuple LEAVES = leaves.LEAVES
cdef tuple SAFETY = (uuid.SafeUUID.unknown, uuid.SafeUUID.safe, uuid.SafeUUID.unsafe)
cdef Cache zones = Cache()          # the bytes of each zone, and the reverse


cpdef bytes encode_leaf(int code, object value):
    cdef uint8_t[ID_BYTES + 1] head
    cdef uint64_t high, low
    cdef int index
    cdef bytes data, tail
    if code == DECIMAL:
        data = str(value).encode("ascii")
        for letter in data:
            if letter >= c"a":      # the thread's decimal context chooses between "1E+3" and "1e+3"
                return data.upper()
        return data
    if code == ID:
        number, safety = value.int, value.is_safe
        high, low = number >> 64, PyLong_AsUnsignedLongLongMask(number)
        for index in range(8):
            head[7 - index], head[15 - index] = <uint8_t>(high >> 8 * index), <uint8_t>(low >> 8 * index)
        head[ID_BYTES] = 0 if safety is SAFETY[0] else SAFETY.index(safety)
        return PyBytes_FromStringAndSize(<char *>head, sizeof(head))
    if code > DATE:
        return LEAVES[code].encode(value)
    if not (dt.is_date(value) if code == DATE else dt.is_datetime(value)):
        raise TypeError(f"a {type(value).__name__} is not the leaf {code}")
    head[0], head[1], head[2], head[3] = dt.year(value) & 0xFF, dt.year(value) >> 8, dt.month(value), dt.day(value)
    if code == DATE:
        return PyBytes_FromStringAndSize(<char *>head, DATE_BYTES)
    zone = dt.tzinfo(value)
    head[4], head[5], head[6], head[11] = dt.hour(value), dt.minute(value), dt.second(value), dt.fold(value)
    for index in range(4):
        head[7 + index] = <uint8_t>(dt.microsecond(value) >> 8 * index)
    tail = b"" if zone is None else zones.get(zone) or zones.add(zone, zone_bytes(value))
    data = PyBytes_FromStringAndSize(NULL, DATETIME_BYTES + len(tail))
    memcpy(<char *>data, head, DATETIME_BYTES)
    memcpy(<char *>data + DATETIME_BYTES, <char *>tail, <size_t>len(tail))
    return data


cdef object decode_leaf(int code, const uint8_t *at, Py_ssize_t size):
    if code == DECIMAL:
        return Decimal((<const char *>at)[:size].decode("utf-8"))
    if code == ID:
        if size != ID_BYTES + 1:
            return UUID(bytes=b"", is_safe=SAFETY[(<bytes>at[:size]).__getitem__(-1)])      # raises the error
        value = PyType_GenericAlloc(<PyTypeObject *>UUID, 0)
        PyObject_GenericSetAttr(value, "int", PyLong_FromUnsignedNativeBytes(at, ID_BYTES, Py_ASNATIVEBYTES_BIG_ENDIAN))
        PyObject_GenericSetAttr(value, "is_safe", SAFETY[at[ID_BYTES]])
        return value
    if code == DATE:
        if size != DATE_BYTES:
            return struct.unpack("<HBB", at[:size])         # raises the error
        return dt.date_new(at[0] | at[1] << 8, at[2], at[3])
    if code > DATE:
        return LEAVES[code].decode(at[:size])
    zone = None
    if size > DATETIME_BYTES and (zone := zones.get_bytes(at + DATETIME_BYTES, size - DATETIME_BYTES)) is None:
        zone = zones.add(at[DATETIME_BYTES:size], zone_from(at[DATETIME_BYTES:size]))
    if size < DATETIME_BYTES or at[10]:
        return LEAVES[code].cls(*struct.unpack_from("<HBBBBBIx", at[:size]))     # raises the error
    return dt.datetime_new(at[0] | at[1] << 8, at[2], at[3], at[4], at[5], at[6], at[7] | at[8] << 8 | at[9] << 16, zone, at[11])
