"""Parses the bytes of a connection into commands.

Bytes stay in the buffer until the last byte of their command has arrived. So a connection needs no more memory than the
bytes that it has sent, whatever the headers of an unfinished command announce. No byte is searched twice, so the time
grows with the number of bytes only.

A command that does not start with ``*`` is an inline command, such as ``PING`` typed into telnet.
"""

import re

cimport cython
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_GET_SIZE
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.string cimport memchr

cdef enum:
    # A command may exceed the size limit of a value by this number of bytes, for other arguments and for headers.
    SLACK_BYTES = 524_288
    MAX_ARGS = 99_999
    MAX_INLINE_BYTES = 65_536
    # Longest header: the type, 18 digits (which fit into 64 bits) and the line break.
    MAX_HEADER_BYTES = 21

_HEX = re.compile(b"[0-9a-fA-F]{2}")
_ESCAPES = {ord("n"): ord("\n"), ord("r"): ord("\r"), ord("t"): ord("\t"), ord("b"): ord("\b"), ord("a"): ord("\a")}


class ProtocolError(Exception):
    """The client breaks the protocol or exceeds a limit. The connection cannot continue."""


@cython.final
cdef class RequestReader:
    cdef bytearray _data
    cdef Py_ssize_t _start  # the first byte of the next command
    cdef Py_ssize_t _at  # the first byte that was not parsed yet, at the start of a header or in an inline command
    cdef Py_ssize_t _missing  # the number of arguments still to parse; -1 until the command's header is parsed
    cdef Py_ssize_t _limit
    cdef str _error  # the message of the first error, or None
    cdef readonly bint more

    def __init__(self, Py_ssize_t max_value):
        self._limit = max_value + SLACK_BYTES
        self._data = bytearray()
        self._start = self._at = 0
        self._missing = -1
        self.more = False

    @property
    def held(self):
        return PyByteArray_GET_SIZE(self._data)

    def feed(self, data):
        self._data += data

    def commands(self, Py_ssize_t most):
        cdef list found = []
        cdef list args
        self.more = False
        if self._error is not None:
            raise ProtocolError(self._error)
        try:
            while (args := self._next()) is not None:
                if args:
                    found.append(args)
                    if len(found) == most:
                        self.more = True
                        break
        except ProtocolError as error:
            # An error is final. `_at` may be past a refused length, and `_args` would trust that length.
            self._error = str(error)
            if not found:
                raise
            self.more = True
        if self._start:
            del self._data[:self._start]
            self._at -= self._start
            self._start = 0
        return found

    cdef list _next(self):
        """Returns the next command, or None if its last byte has not arrived. An empty line is a command without
        arguments."""
        cdef Py_ssize_t size = PyByteArray_GET_SIZE(self._data)
        cdef Py_ssize_t at, length
        if self._missing < 0:
            if self._start == size:
                return None
            if PyByteArray_AS_STRING(self._data)[self._start] != c"*":
                return self._inline(size)
            if not self._header(c"*", MAX_ARGS, &self._missing):
                return None
        while self._missing:
            at = self._at
            if not self._header(c"$", self._limit, &length):
                return None
            if self._at + length - self._start > self._limit:
                raise ProtocolError(f"Protocol error: a command has at most {self._limit} bytes")
            if size - self._at < length + 2:
                self._at = at
                return None
            self._at += length + 2
            self._missing -= 1
        return self._args()

    cdef list _args(self):
        """Returns the command from ``_start`` on. All its bytes are there, and its headers are valid."""
        cdef const char* data = PyByteArray_AS_STRING(self._data)
        cdef Py_ssize_t at = self._start, length
        cdef list args = [None] * _valid_header(data, &at)
        for index in range(len(args)):
            length = _valid_header(data, &at)
            args[index] = PyBytes_FromStringAndSize(data + at, length)
            at += length + 2
        self._start = self._at = at
        self._missing = -1
        return args

    cdef inline bint _header(self, char kind, Py_ssize_t most, Py_ssize_t* number) except -1:
        """Parses a header such as ``*3`` or ``$5`` at ``_at``, and moves past it. Returns False if its last byte has
        not arrived."""
        cdef const char* data = PyByteArray_AS_STRING(self._data)
        cdef Py_ssize_t size = PyByteArray_GET_SIZE(self._data)
        cdef Py_ssize_t at = self._at
        cdef Py_ssize_t value = 0
        if at == size:
            return False
        if data[at] != kind:
            raise ProtocolError(f"Protocol error: expected '{chr(kind)}', got {bytes(self._data[at:at + 1])!r}")
        at += 1
        while at < size and c"0" <= data[at] <= c"9" and at - self._at < MAX_HEADER_BYTES - 2:
            value = 10 * value + data[at] - c"0"
            at += 1
        if at == size and value <= most:
            return False
        if value > most or at == self._at + 1 or data[at] != c"\r" or (at + 1 < size and data[at + 1] != c"\n"):
            raise ProtocolError(f"Protocol error: invalid {'multibulk' if kind == c'*' else 'bulk'} length")
        if at + 1 == size:
            return False
        number[0] = value
        self._at = at + 2
        return True

    cdef list _inline(self, Py_ssize_t size):
        cdef const char* data = PyByteArray_AS_STRING(self._data)
        cdef const char* end = <const char*>memchr(data + self._at, c"\n", size - self._at)
        cdef Py_ssize_t stop = size if end is NULL else <Py_ssize_t>end - <Py_ssize_t>data
        if stop - self._start > MAX_INLINE_BYTES:
            raise ProtocolError("Protocol error: too big inline request")
        self._at = stop
        if end is NULL:
            return None
        line = PyBytes_FromStringAndSize(data + self._start, stop - self._start)
        args = split(line)
        self._start = self._at = stop + 1
        return args


cdef inline Py_ssize_t _valid_header(const char* data, Py_ssize_t* at) noexcept:
    """Returns the number of a header that was checked, and moves past it."""
    cdef Py_ssize_t number = 0, digit = at[0] + 1
    while data[digit] != c"\r":
        number, digit = 10 * number + data[digit] - c"0", digit + 1
    at[0] = digit + 2
    return number


cdef list split(bytes line):
    """Splits an inline command into arguments by the rules of Redis. Arguments may be in quotes, and only there does a backslash
    start an escape sequence."""
    if not (b"'" in line or b'"' in line):
        return line.split()
    cdef list args = []
    cdef bytearray arg = None
    cdef const unsigned char* data = line
    cdef Py_ssize_t size = len(line)
    cdef Py_ssize_t at = 0
    cdef unsigned char quote = 0
    cdef unsigned char byte
    while at < size:
        byte = data[at]
        at += 1
        if not quote and is_space(byte):
            if arg is not None:
                args.append(bytes(arg))
                arg = None
            continue
        if arg is None:
            arg = bytearray()
        if not quote and (byte == c"'" or byte == c'"'):
            quote = byte
        elif quote and byte == quote:
            if at < size and not is_space(data[at]):
                break  # with the quote still open
            quote = 0
        elif quote and byte == c"\\" and at < size and (quote == c'"' or data[at] == c"'"):
            if data[at] == c"x" and _HEX.match(line, at + 1):
                arg.append(int(line[at + 1:at + 3], 16))
                at += 3
            else:
                arg.append(_ESCAPES.get(data[at], data[at]))
                at += 1
        else:
            arg.append(byte)
    if quote:
        raise ProtocolError("Protocol error: unbalanced quotes in request")
    if arg is not None:
        args.append(bytes(arg))
    return args


cdef bint is_space(unsigned char byte) noexcept nogil:
    return byte == c" " or 9 <= byte <= 13
