"""The fast path of the service, for SET without options, for GET, and for simple replies. See the stub _fast_path.pyi."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcmp, memcpy

from paxos.kv import resp_replies
from paxos.kv import snapshot_format
from paxos.kv import values

cdef enum:
    SET_HEAD_BYTES = 7  # version, operation, flags, and the length of the key
    GET_HEAD_BYTES = 2
    BYTES_BEFORE_KEY = 13  # the bytes of a command up to its key: "*3", "$3" and "SET" with their line breaks
    MAX_DIGITS = 7      # so a length cannot overflow

cdef uint8_t VERSION = values.VERSION, OP_SET = values.OP_SET, OP_GET = values.OP_GET
cdef Py_ssize_t KEY_BYTES = snapshot_format.KEY_BYTES
cdef object OK = resp_replies.OK


cdef struct Span:
    const char *data
    Py_ssize_t size


cdef bint take_name(Span *rest, const char *head, const char *name) noexcept:
    """Consumes the 8 bytes of `head` and a case-insensitive 3-letter name. Returns False if the input does not match."""
    cdef int i
    if rest.size < BYTES_BEFORE_KEY or memcmp(rest.data, head, 8) or memcmp(rest.data + 11, b"\r\n", 2):
        return False
    for i in range(3):
        if rest.data[8 + i] | 0x20 != name[i]:
            return False
    rest.data += BYTES_BEFORE_KEY
    rest.size -= BYTES_BEFORE_KEY
    return True


cdef bint take_word(Span *rest, Span *word) noexcept:
    """Consumes a bulk string. Returns False unless a complete one is next."""
    cdef Py_ssize_t at = 1, size = 0
    if rest.size == 0 or rest.data[0] != c"$":
        return False
    while at < rest.size and at <= MAX_DIGITS and c"0" <= rest.data[at] <= c"9":
        size = 10 * size + rest.data[at] - c"0"
        at += 1
    if at == 1 or size + 4 > rest.size - at or memcmp(rest.data + at, b"\r\n", 2):
        return False
    word[0] = Span(rest.data + at + 2, size)
    rest.data += at + size + 4
    rest.size -= at + size + 4
    return True


cdef bytes encoded(bint writes, Span key, Span value):
    cdef Py_ssize_t head = SET_HEAD_BYTES if writes else GET_HEAD_BYTES
    cdef bytes command = PyBytes_FromStringAndSize(NULL, head + key.size + value.size)
    cdef uint8_t *out = <uint8_t *>PyBytes_AS_STRING(command)
    cdef int i
    out[0] = VERSION
    out[1] = OP_SET if writes else OP_GET
    memcpy(out + head, key.data, key.size)
    if writes:
        out[2] = 0
        for i in range(4):
            out[3 + i] = <uint8_t>(key.size >> 8 * i)
        memcpy(out + head + key.size, value.data, value.size)
    return command


def fast_path_commands(bytes data not None, frozenset allowed not None, Py_ssize_t most, Py_ssize_t most_bytes):
    cdef Span rest = Span(PyBytes_AS_STRING(data), len(data))
    cdef Span key = Span(NULL, 0), value = Span(NULL, 0)
    cdef Py_ssize_t size = 0
    if not BYTES_BEFORE_KEY <= rest.size <= most_bytes:
        return None
    cdef bint writes = rest.data[1] == c"3"
    if not (b"SET" in allowed if writes else b"GET" in allowed):
        return None
    cdef list commands = []
    while rest.size:
        if len(commands) >= most:
            return None
        if writes:
            if not (take_name(&rest, b"*3\r\n$3\r\n", b"set") and take_word(&rest, &key) and take_word(&rest, &value)):
                return None
        elif not (take_name(&rest, b"*2\r\n$3\r\n", b"get") and take_word(&rest, &key)):
            return None
        command = encoded(writes, key, value)
        commands.append(command)
        size += len(command)
    return commands, size, writes


def fast_path_replies(outcomes, int protocol, Py_ssize_t most_bytes):
    cdef list parts = []
    cdef bytes part
    for reply in outcomes:
        if reply is OK:
            part = b"+OK\r\n"
        elif reply is None:
            part = b"_\r\n" if protocol == 3 else b"$-1\r\n"
        elif type(reply) is int:
            part = b":%d\r\n" % reply
        elif type(reply) is bytes and len(<bytes>reply) <= most_bytes:
            part = b"$%d\r\n%b\r\n" % (len(<bytes>reply), reply)
        else:
            return None
        most_bytes -= len(part)
        if most_bytes < 0:
            return None
        parts.append(part)
    return b"".join(parts)


cdef Py_ssize_t key_size(bytes command) noexcept:
    """Returns the length of the key, or -1 unless the command is a valid SET without options."""
    cdef const uint8_t *p = <const uint8_t *>PyBytes_AS_STRING(command)
    if len(command) < SET_HEAD_BYTES or p[0] != VERSION or p[1] != OP_SET or p[2]:
        return -1
    cdef uint64_t size = p[3] | p[4] << 8 | p[5] << 16 | <uint64_t>p[6] << 24
    if size > <uint64_t>(len(command) - SET_HEAD_BYTES):
        return -1
    return <Py_ssize_t>size


def apply_sets(commands, list results not None, dict data not None, dict deadlines not None, Py_ssize_t used,
               uint64_t limit, added, changed):
    cdef Py_ssize_t size
    cdef const char *p
    cdef bytes key, new
    for command in commands:
        size = key_size(<bytes>command) if type(command) is bytes else -1
        if size < 0 or <uint64_t>used >= limit:
            return command, used
        p = PyBytes_AS_STRING(command) + SET_HEAD_BYTES
        key = PyBytes_FromStringAndSize(p, size)
        old = data.get(key)
        if old is not None and (type(old) is not bytes or (deadlines and key in deadlines)):
            return command, used
        new = PyBytes_FromStringAndSize(p + size, len(<bytes>command) - SET_HEAD_BYTES - size)
        data[key] = new
        used += len(new) + (KEY_BYTES + size if old is None else -len(<bytes>old))
        if old is None:
            added(key)
        if changed is not None:
            changed(key)
        results.append(OK)
    return None, used


def read_gets(queries, dict data not None, dict deadlines not None):
    cdef list results = []
    cdef const char *p
    for query in queries:
        if type(query) is not bytes or len(<bytes>query) < GET_HEAD_BYTES:
            return None
        p = PyBytes_AS_STRING(query)
        if p[0] != VERSION or p[1] != OP_GET:
            return None
        key = PyBytes_FromStringAndSize(p + GET_HEAD_BYTES, len(<bytes>query) - GET_HEAD_BYTES)
        found = data.get(key)
        if found is not None and (type(found) is not bytes or (deadlines and key in deadlines)):
            return None
        results.append(found)
    return results
