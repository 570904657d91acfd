# cython: language_level=3, binding=False
"""Writes requests and replies in the Redis protocol, and reads their heads. See the stub _packing.pyi."""
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.unicode cimport PyUnicode_AsUTF8AndSize
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memchr, memcpy

cdef Py_ssize_t MOST_HEADER_FIELDS = 16        # a node ignores the others


cdef packed struct SentLimits:
    uint64_t now, key_expiry
    uint32_t size, values, advised_values
    uint8_t refused


cdef inline char *_write_digits_before(char *at, uint64_t number, int least) noexcept:
    """Returns where the digits begin. There are at least `least` of them."""
    while number or least > 0:
        at -= 1
        at[0], number, least = <char>(ord("0") + number % 10), number // 10, least - 1
    return at


cdef char *_write_seconds_before(char *at, double seconds) noexcept:
    cdef uint64_t ms = <uint64_t>(seconds * 1000 + 0.5)
    at = _write_digits_before(at, ms % 1000, 3) - 1
    at[0] = b"."
    return _write_digits_before(at, ms // 1000, 1)


cdef bytes _times_text(double timeout, double extension):
    cdef char text[40]
    cdef char *at = text + sizeof(text)
    if not (0 <= timeout < 1e12 and 0 <= extension < 1e12):
        return b"%.3f x%.3f" % (timeout, extension)
    if extension:
        at = _write_seconds_before(at, extension) - 2
        at[0], at[1] = b" ", b"x"
    at = _write_seconds_before(at, timeout)
    return at[:text + sizeof(text) - at]


cdef double _read_seconds(const char *text, Py_ssize_t size) except? -1:
    """Like `float`, and faster for the text of `_write_seconds_before`."""
    cdef uint64_t ms = 0
    cdef Py_ssize_t at, point = size - 4
    if not 0 < point <= 12 or text[point] != b".":
        return float(text[:size])
    for at in range(size):
        if c"0" <= text[at] <= c"9":
            ms = 10 * ms + <uint64_t>(text[at] - c"0")
        elif at != point:
            return float(text[:size])
    return <double>ms / 1000


cdef bytes _digits_of(uint64_t number):
    cdef char text[20]
    cdef char *at = _write_digits_before(text + sizeof(text), number, 1)
    return at[:text + sizeof(text) - at]


cdef bytes _text_of(object item):
    cdef int overflow = 0
    cdef long long number
    if type(item) is int and (number := PyLong_AsLongLongAndOverflow(item, &overflow)) >= 0:
        return _digits_of(number)
    if isinstance(item, str):
        return str.encode(item)
    if isinstance(item, int):
        return int.__repr__(item).encode()
    if isinstance(item, float):
        return float.__repr__(item).encode()
    if isinstance(item, (bytes, memoryview)):
        return bytes(memoryview(item))
    raise TypeError(f"a {type(item).__name__} cannot be sent to another process. Pass a str, bytes, an int or a float")


cdef inline Py_ssize_t _line_size(size_t number) noexcept:
    """Returns the bytes of a line with a mark and a number, such as "$12\\r\\n"."""
    cdef Py_ssize_t size = 4
    while number >= 10:
        size, number = size + 1, number // 10
    return size


cdef inline char *_end_line(char *at) noexcept:
    at[0], at[1] = b"\r", b"\n"
    return at + 2


cdef inline char *_write_line(char *at, char mark, Py_ssize_t number) noexcept:
    cdef char *end = at + _line_size(number) - 2
    at[0] = mark
    if number < 10:
        at[1] = <char>(c"0" + number)
    else:
        _write_digits_before(end, number, 1)
    return _end_line(end)


cdef inline char *_append(char *at, const char *text, Py_ssize_t size) noexcept:
    memcpy(at, text, <size_t>size)
    return at + size


cdef inline char *_write_integer(char *at, bytes digits) except NULL:
    at[0] = b":"
    return _end_line(_append(at + 1, digits, len(digits)))


cdef inline const char *_chars_of(text, Py_ssize_t *size) except NULL:
    if type(text) is str:
        return PyUnicode_AsUTF8AndSize(text, size)
    size[0] = len(<bytes>text)
    return PyBytes_AS_STRING(text)


cpdef bytes header_text(double timeout, double extension=0, group_id=0, after=None, bint mixed=False, bint begun=False):
    cdef bytes text = _times_text(timeout, extension)
    if group_id:
        text += b" g" + _text_of(group_id)
    if after is not None:
        text += b" a%d:%d" % after
    if mixed:
        text += b" M"
    return text + b" B" if begun else text


@cython.final
cdef class RequestHeader:
    def __init__(self, bytes text not None):
        self.read(text)

    cdef int read(self, bytes text) except -1:
        cdef const char *field = text
        cdef const char *end = field + len(text)
        cdef const char *space
        cdef Py_ssize_t index, size
        self.group_id = 0
        for index in range(1 + MOST_HEADER_FIELDS):
            space = <const char *>memchr(field, c" ", end - field)
            size = (end if space is NULL else space) - field
            if index == 0:
                self.timeout = _read_seconds(field, size)
            elif field[0] == b"x":
                self.extension = _read_seconds(field + 1, size - 1)
            elif field[0] == b"g":
                self.group_id = int(field[1:size])
            elif field[0] == b"a":
                group_id, instances = field[1:size].split(b":", 1)
                self.after = int(group_id), int(instances)
            self.mixed |= field[0] == b"M"
            self.begun |= field[0] == b"B"
            if space is NULL:
                break
            field = space + 1
        if self.mixed:
            self.timeout, self.extension = 0, self.timeout + self.extension
        return 0


@cython.final
cdef class Limits:
    """See the stub _packing.pyi."""


def packed_limits(uint64_t now, uint64_t key_expiry, uint32_t size, uint32_t values, uint32_t advised, bint refused, /):
    cdef SentLimits sent = SentLimits(now, key_expiry, size, values, advised, refused)
    return (<char *>&sent)[:sizeof(sent)]


cdef Limits read_limits(data, double at, Py_ssize_t moves):
    """Returns None if `data` are no limits."""
    cdef SentLimits sent
    if type(data) is not bytes or len(<bytes>data) != sizeof(sent):
        return None
    memcpy(&sent, PyBytes_AS_STRING(data), sizeof(sent))
    cdef Limits limits = Limits.__new__(Limits)
    limits.now, limits.key_expiry, limits.refused = sent.now, sent.key_expiry, sent.refused != 0
    limits.size, limits.values, limits.advised_values = sent.size, sent.values, sent.advised_values
    limits.at, limits.moves = at, moves
    return limits


cpdef Py_ssize_t size_if_bytes(items) except? -2:
    cdef Py_ssize_t size = 0
    for item in items:
        if type(item) is not bytes:
            return -1
        size += len(<bytes>item) + 8
    return size


cpdef bytes packed(items):
    return packed_list(list(items))


cdef bytes packed_list(list texts):
    """Like `packed`, but it may replace items by their texts."""
    cdef Py_ssize_t index, length, size = _line_size(len(texts))
    for index in range(len(texts)):
        if type(text := texts[index]) is not bytes and type(text) is not str:
            texts[index] = text = _text_of(text)
        _chars_of(text, &length)
        size += _line_size(length) + length + 2
    cdef bytes data = PyBytes_FromStringAndSize(NULL, size)
    cdef char *at = _write_line(PyBytes_AS_STRING(data), b"*", len(texts))
    for text in texts:
        chars = _chars_of(text, &length)
        at = _end_line(_append(_write_line(at, b"$", length), chars, length))
    return data


cdef bytes packed_reply(bytes number, bytes answer, tuple numbers):
    """Returns the list of a call's number, its encoded answer, and further numbers."""
    cdef list texts = [_text_of(each) for each in numbers]
    cdef Py_ssize_t size = _line_size(2 + len(texts)) + len(number) + 3 + len(answer)
    for text in texts:
        size += len(<bytes>text) + 3
    cdef bytes data = PyBytes_FromStringAndSize(NULL, size)
    cdef char *at = _write_integer(_write_line(PyBytes_AS_STRING(data), b"*", 2 + len(texts)), number)
    at = _append(at, answer, len(answer))
    for text in texts:
        at = _write_integer(at, text)
    return data
