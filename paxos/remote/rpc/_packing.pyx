# cython: language_level=3
"""Writes requests and replies in the Redis protocol. The function of hiredis took a tenth of a lone call at a client."""
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.string cimport memcpy


cdef bytes _text_of(object item):
    if type(item) is bytes:
        return <bytes>item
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
    cdef char *digit = end
    at[0] = mark
    while digit > at + 1:
        digit -= 1
        digit[0], number = <char>(ord("0") + number % 10), number // 10
    return _end_line(end)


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
