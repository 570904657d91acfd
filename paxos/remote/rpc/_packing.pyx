# cython: language_level=3
"""Writes requests and replies in the Redis protocol. The function of hiredis took a tenth of a lone call at a client."""
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.long cimport PyLong_AsLongLongAndOverflow
from libc.string cimport memcpy


cdef char *_write_digits_before(char *at, long long number, int least) noexcept:
    """Returns where the digits begin. There are at least `least` of them."""
    while number or least > 0:
        at -= 1
        at[0], number, least = <char>(ord("0") + number % 10), number // 10, least - 1
    return at


cdef char *_write_seconds_before(char *at, double seconds) noexcept:
    cdef long long ms = <long long>(seconds * 1000 + 0.5)
    at = _write_digits_before(at, ms % 1000, 3) - 1
    at[0] = b"."
    return _write_digits_before(at, ms // 1000, 1)


cdef bytes _digits_of(long long number):
    cdef char text[20]
    cdef char *at = _write_digits_before(text + sizeof(text), number, 1)
    return at[:text + sizeof(text) - at]


cdef bytes _text_of(object item):
    cdef int overflow = 0
    if type(item) is bytes:
        return <bytes>item
    if type(item) is str:
        return (<str>item).encode()
    if type(item) is int and PyLong_AsLongLongAndOverflow(item, &overflow) >= 0:
        return _digits_of(item)
    if isinstance(item, str):
        return str.encode(item)
    if isinstance(item, int):
        return int.__repr__(item).encode()
    if isinstance(item, float):
        return float.__repr__(item).encode()
    if isinstance(item, (bytes, memoryview)):
        return bytes(memoryview(item))
    raise TypeError(f"a {type(item).__name__} cannot be sent to another process. Pass a str, bytes, an int or a float")


cdef Py_ssize_t _line_size(Py_ssize_t number) noexcept:
    """Returns the bytes of a line with a mark and a number, such as "$12\\r\\n"."""
    cdef Py_ssize_t size = 4
    while number >= 10:
        size, number = size + 1, number // 10
    return size


cdef inline char *_end_line(char *at) noexcept:
    at[0], at[1] = b"\r", b"\n"
    return at + 2


cdef char *_write_line(char *at, char mark, Py_ssize_t number) noexcept:
    cdef char *end = at + _line_size(number) - 2
    at[0] = mark
    _write_digits_before(end, number, 1)
    return _end_line(end)


def time_limits(double timeout, double more):
    cdef char text[48]
    cdef char *at = text + sizeof(text)
    if not (0 <= timeout < 1e12 and 0 <= more < 1e12):
        return b"%.3f %.3f" % (timeout, more)
    at = _write_seconds_before(at, more) - 1
    at[0] = b" "
    at = _write_seconds_before(at, timeout)
    return at[:text + sizeof(text) - at]


def size_if_bytes(items):
    cdef Py_ssize_t size = 0
    for item in items:
        if type(item) is not bytes:
            return -1
        size += len(<bytes>item) + 8
    return size


def packed(items):
    cdef list texts = [_text_of(item) for item in items]
    cdef bytes text
    cdef Py_ssize_t size = _line_size(len(texts))
    for text in texts:
        size += _line_size(len(text)) + len(text) + 2
    cdef bytes data = PyBytes_FromStringAndSize(NULL, size)
    cdef char *at = _write_line(PyBytes_AS_STRING(data), b"*", len(texts))
    for text in texts:
        at = _write_line(at, b"$", len(text))
        memcpy(at, PyBytes_AS_STRING(text), <size_t>len(text))
        at = _end_line(at + len(text))
    return data
