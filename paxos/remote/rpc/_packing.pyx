# cython: language_level=3
"""Writes requests and replies in the Redis protocol, and reads the header of a request. See the stub _packing.pyi."""
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.long cimport PyLong_AsLongLongAndOverflow
from libc.string cimport memcpy

cdef Py_ssize_t MOST_HEADER_FIELDS = 16        # a node ignores the others


cdef char *_write_digits_before(char *at, long long number, int least) noexcept:
    """Returns where the digits begin. There are at least `least` of them."""
    while number or least > 0:
        at -= 1
        at[0], number, least = <char>(ord("0") + number % 10), number // 10, least - 1
    return at


cdef bytes _seconds_text(double seconds):
    cdef char text[24]
    if not 0 <= seconds < 1e12:
        return b"%.3f" % seconds
    cdef long long ms = <long long>(seconds * 1000 + 0.5)
    cdef char *at = _write_digits_before(text + sizeof(text), ms % 1000, 3) - 1
    at[0] = b"."
    at = _write_digits_before(at, ms // 1000, 1)
    return at[:text + sizeof(text) - at]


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


def header_text(double timeout, double extension=0, group_id=0, after=None, bint mixed=False, bint begun=False):
    cdef bytes text = _seconds_text(timeout)
    if extension:
        text += b" x" + _seconds_text(extension)
    if group_id:
        text += b" g" + _text_of(group_id)
    if after is not None:
        text += b" a%d:%d" % after
    if mixed:
        text += b" M"
    return text + b" B" if begun else text


@cython.final
cdef class RequestHeader:
    cdef readonly double timeout, extension
    cdef readonly object group_id, after
    cdef readonly bint mixed, begun

    def __init__(self, bytes text not None):
        cdef list fields = text.split(b" ", MOST_HEADER_FIELDS)
        cdef bytes field = fields.pop(0)
        self.timeout, self.group_id = float(field), 0
        for field in fields:
            letter = (<const char *>field)[0]
            if letter == b"x":
                self.extension = float(field[1:])
            elif letter == b"g":
                self.group_id = int(field[1:])
            elif letter == b"a":
                group_id, instances = field[1:].split(b":", 1)
                self.after = int(group_id), int(instances)
            self.mixed |= letter == b"M"
            self.begun |= letter == b"B"
        if self.mixed:
            self.timeout, self.extension = 0, self.timeout + self.extension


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
