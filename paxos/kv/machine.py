"""The replicated state of the service: a dictionary. Only :meth:`KvStateMachine.apply_batch` changes it, and
:meth:`KvStateMachine.read_batch` reads it.

The state machine is deterministic: it uses no clock, no randomness and no iteration over unordered sets. It checks the
types of keys and the overflow of numbers only when it applies a command, because these checks depend on the state. An
error is a result like any other.

The state also has the memory limit and a count of the bytes that the data needs. So all nodes refuse the same commands
when the data has reached the limit, whatever else is in the memory of each node.

The keys may be in several groups; see :mod:`paxos.kv.groups`. Then each of these groups has such a state machine. The state
machine of the first group only remembers how many groups there are and where the nodes serve clients. It refuses all commands
with keys.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from paxos import SnapshotReader, SnapshotWriter, StateMachine
from paxos.kv import values as v
from paxos.kv._plain import apply_sets
from paxos.kv.replies import OK, ErrorReply, Map, NullArray, Part, Reply
from paxos.kv.snapshot import ELEMENT, NO_LIMIT, State, Value, bytes_of, read_snapshot, write_snapshot
from paxos.kv.transactions import ASKED, Transaction

WRONGTYPE: Final = ErrorReply("WRONGTYPE Operation against a key holding the wrong kind of value")
NOT_AN_INTEGER: Final = ErrorReply("ERR value is not an integer or out of range")
OVERFLOW: Final = ErrorReply("ERR increment or decrement would overflow")
TOO_LONG: Final = ErrorReply("ERR string exceeds maximum allowed size (512 MiB)")
MALFORMED: Final = ErrorReply("ERR malformed command in the log")
FULL: Final = ErrorReply(
    "OOM the data has reached the memory limit 'maxmemory': delete keys, or raise the limit with CONFIG SET maxmemory"
)
ELSEWHERE: Final = ErrorReply(
    "UNAVAILABLE the keys of this cluster are in several groups, and this node does not use them yet: try again"
)
FULL_EXEC: Final = ErrorReply(f"EXECABORT Transaction discarded because of: {FULL.text}")

#: The state keeps versions for this number of keys, namely for the keys that were watched last. A transaction that watches
#: an older key is not executed.
WATCHED_KEYS: Final = 16384


class UnsupportedValue(RuntimeError):
    """The log holds a value in a newer encoding. This release does not know the effect of this value, so the node must
    stop applying values."""


def parse_int64(text: bytes | bytearray) -> int | None:
    """Parses a number by the rules of Redis: no ``+``, no spaces, no leading zeros. Returns None if the text is not
    valid."""
    if not 0 < len(text) <= 20:
        return None
    digits = text[1:] if text[:1] == b"-" else text
    # bytes.isdigit() accepts only ASCII digits. str.isdigit() would also accept others.
    if not digits.isdigit() or (digits[:1] == b"0" and len(text) > 1):
        return None
    number = int(text)
    return number if v.INT64_MIN <= number <= v.INT64_MAX else None


class KvStateMachine(StateMachine):
    """A dictionary whose keys are byte strings, and whose values are strings or lists.

    The state is kept in memory. After a restart, the node restores it from a checkpoint and the log. Not thread-safe:
    the node calls it from one thread.
    """

    #: After the first release, a new operation needs a new version here: see CONTRIBUTING.md.
    versions = (1,)

    def __init__(self) -> None:
        self._take(State())

    def _take(self, state: State) -> None:
        self._state = state
        # The first append to a string turns it into a bytearray. So n appends cost O(n) and not O(n^2).
        self._data = state.data
        self._watched = state.watched
        #: The memory that the data needs: the sum of ``bytes_of`` for all keys.
        self._used = sum([bytes_of(key, value) for key, value in state.data.items()])
        #: The memory limit, except during a transaction.
        self._limit = state.limit
        self._reads: dict[int, Callable[[bytes], Reply]] = {
            v.OP_GET: self._get,
            v.OP_EXISTS: self._exists,
            v.OP_STRLEN: self._strlen,
            v.OP_GETRANGE: self._getrange,
            v.OP_LRANGE: self._lrange,
            v.OP_LLEN: self._llen,
            v.OP_MGET: self._mget,
            v.OP_DBSIZE: self._dbsize,
            v.OP_MEMORY: self._memory,
            v.OP_KEYS: self._keys,
            v.OP_GROUPS: self._groups,
            v.OP_ADDRESS: self._addresses,
        }
        self._writes: dict[int, Callable[[bytes], Reply]] = {
            v.OP_SET: self._set,
            v.OP_DEL: self._del,
            v.OP_APPEND: self._append,
            v.OP_INCRBY: self._incrby,
            v.OP_RPUSH: self._rpush,
            v.OP_FLUSHDB: self._flushdb,
            v.OP_MAXMEMORY: self._maxmemory,
            v.OP_WATCH: self._watch,
            v.OP_EXEC: self._exec,
            v.OP_GROUPS: self._spread,
            v.OP_ADDRESS: self._address,
        }
        if state.groups:
            self._refuse_keys()

    def _refuse_keys(self) -> None:
        """Refuses all commands with keys from now on. So a node that does not know of the groups cannot use keys here."""
        for operations in (self._reads, self._writes):
            for operation in operations.keys() - {v.OP_MEMORY, v.OP_MAXMEMORY, v.OP_GROUPS, v.OP_ADDRESS}:
                operations[operation] = lambda value: ELSEWHERE

    def __len__(self) -> int:
        return len(self._data)

    def digest(self) -> tuple[int, int, int]:
        """Returns the number of keys, their memory, and the memory limit. Nodes compare these, because most replies are OK."""
        return len(self._data), self._used, self._state.limit

    def last_applied(self) -> int:
        """The last applied instance, or -1 if there is none."""
        return self._state.applied

    def snapshot(self, writer: SnapshotWriter) -> None:
        """Writes the keys and values in the format of :mod:`paxos.kv.snapshot`."""
        write_snapshot(writer, self._state)

    def restore(self, reader: SnapshotReader) -> None:
        """Replaces the whole state by a snapshot. If this method raises an error, the state does not change.

        :raises MalformedSnapshot: the bytes are not a valid snapshot of this service.
        :raises UnsupportedSnapshot: the snapshot has another version.
        """
        self._take(read_snapshot(reader))

    def apply(self, instance: int, value: bytes) -> object:
        """Applies one command; see :meth:`apply_batch`."""
        return self.apply_batch(instance, (value,))[0]

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        """Applies all commands of an instance in order, and returns one reply for each.

        If a value is not a valid command, its reply is an error. This error is the same on every node.

        :raises UnsupportedValue: a newer release wrote one of the values.
        """
        writes = self._writes
        results: list[object] = []
        rest = iter(values)  # after an error, the node asks this iterator which value has failed
        while True:
            limit = 0 if self._state.groups else self._limit  # no SET may pass if other groups have the keys
            changed = self._changed if self._watched else None
            value, self._used = apply_sets(rest, results, self._data, self._used, limit, changed)
            if value is None:
                break
            operation = writes.get(value[1]) if len(value) > 1 and value[0] == v.VERSION else None
            if operation is None:
                results.append(self._unknown(instance, value))
                continue
            if self._used >= self._limit and value[1] in v.GROWING:
                results.append(FULL)
                continue
            try:
                results.append(operation(value))
            except v.MalformedValue:
                results.append(MALFORMED)
        self._state.applied = instance
        return results

    def _unknown(self, instance: int, value: bytes) -> Reply:
        """Returns the reply to a value that is no command. Stops the node if a newer release may know the command,
        because other nodes may execute it."""
        if value and value[0] != v.VERSION:
            what, known = f"a key-value command of encoding {value[0]}", f"{v.VERSION}"
        elif len(value) > 1 and value[1] > v.NEWEST:
            what, known = f"the key-value operation {value[1]}", f"those up to {v.NEWEST}"
        else:
            return MALFORMED
        raise UnsupportedValue(
            f"instance {instance} holds {what}, this release knows {known}: install the release that wrote it on this "
            "node"
        )

    def read(self, query: bytes) -> object:
        """Answers one read-only command; see :meth:`read_batch`."""
        return self.read_batch((query,))[0]

    def read_batch(self, queries: Sequence[bytes | Transaction]) -> Sequence[object]:
        """Answers read-only commands, and returns one reply for each. The commands are encoded as for the log.
        ``values.READ_ONLY`` lists their operations.

        A query may also be a transaction of such commands. It keeps its answer itself, and the reply is None.

        :raises ValueError: a query is not a read-only command.
        """
        reads = self._reads
        results: list[object] = []
        for query in queries:
            if isinstance(query, Transaction):
                query.take_answer(self._together(True, query.watched, [b""] * len(query.commands), query.commands))
                results.append(None)
                continue
            operation = reads.get(query[1]) if len(query) > 1 else None
            if operation is None or query[0] != v.VERSION:
                raise ValueError(f"{query[:40]!r} is not a command that only reads")
            results.append(operation(query))
        return results

    # -- transactions

    def _exec(self, value: bytes) -> Reply:
        token, whole, watched, writes = v.decode_exec(value)
        asked = ASKED.get(token)
        answer = self._together(whole, watched, writes, asked.commands if asked is not None else None)
        if asked is not None:
            asked.take_answer(answer)
        # All nodes have the same result, also those that were not asked.
        return None

    def _together(
        self, whole: bool, watched: Mapping[bytes, int], writes: Sequence[bytes], asked: Sequence[bytes] | None
    ) -> Reply:
        """Executes a transaction, and returns a list with a reply for each command.

        If a watched key has changed, or the memory limit was reached, it executes nothing and returns another reply.

        ``writes``: an empty value stands for a command that only reads. ``asked``: all commands, if this process has to
        answer them.
        """
        state = self._state
        if any([self._watched.get(name) != version for name, version in watched.items()]):
            return NullArray()
        for write in writes:
            if write and (len(write) == 1 or write[0] != v.VERSION or write[1] not in v.IN_EXEC):
                return self._unknown(state.applied + 1, write)  # may raise, so no command has changed anything yet
        if whole:
            if self._used >= self._limit and any([write and write[1] in v.GROWING for write in writes]):
                return FULL_EXEC
            self._limit = NO_LIMIT  # so that it does not refuse a part of the transaction
        replies: list[Reply] = []
        for write, command in zip(writes, asked or writes, strict=True):
            if write and self._used >= self._limit and write[1] in v.GROWING:
                replies.append(FULL)
            elif write:
                try:
                    replies.append(self._writes[write[1]](write))
                except v.MalformedValue:
                    replies.append(MALFORMED)
            elif command:
                replies.append(self._reads[command[1]](command))
        self._limit = state.limit
        return replies

    def _watch(self, value: bytes) -> Reply:
        """Returns the version of each key. From now on, each change of the key gives it a new version."""
        state = self._state
        found: list[Reply] = []
        for name in v.decode_many(value):
            # Put the key at the end, so that it is forgotten last.
            version = self._watched.pop(name, None) or state.next_version()
            self._watched[name] = version
            found.append(version)
        while len(self._watched) > WATCHED_KEYS:
            del self._watched[next(iter(self._watched))]
        return found

    def _changed(self, key: bytes) -> None:
        """Gives a watched key a new version. Call this for each change if any key is watched."""
        name = v.watched_name(key)
        if name in self._watched:
            self._watched[name] = self._state.next_version()

    # -- one method for each operation. The callers have checked the version and the operation of the value.

    def _put(self, key: bytes, old: Value | None, new: Value) -> None:
        """Stores a value in place of ``old``."""
        if type(old) is bytes and type(new) is bytes:  # the most common case
            self._used += len(new) - len(old)
        else:
            self._used += bytes_of(key, new) - (0 if old is None else bytes_of(key, old))
        self._data[key] = new
        if self._watched:
            self._changed(key)

    def _get(self, value: bytes) -> Reply:
        found = self._data.get(value[2:])
        if found is None or type(found) is bytes:
            return found
        return WRONGTYPE if type(found) is list else _string(found)

    def _getrange(self, value: bytes) -> Reply:
        key, start, stop = v.decode_range(value)
        found = self._data.get(key, b"")
        return WRONGTYPE if type(found) is list else _part(found, start, stop)

    def _set(self, value: bytes) -> Reply:
        flags, key, new = v.decode_set(value)
        old = self._data.get(key)
        if not flags:
            self._put(key, old, new)
            return OK
        if flags & v.SET_GET and type(old) is list:
            return WRONGTYPE
        done = not (flags & v.SET_NX and old is not None) and not (flags & v.SET_XX and old is None)
        if done:
            self._put(key, old, new)
        if flags & v.SET_GET:
            return _string(old)
        return OK if done else None

    def _del(self, value: bytes) -> Reply:
        count = 0
        for key in v.decode_many(value):
            old = self._data.pop(key, None)
            if old is not None:
                count += 1
                self._used -= bytes_of(key, old)
                if self._watched:
                    self._changed(key)
        return count

    def _exists(self, value: bytes) -> Reply:
        data = self._data
        return sum([key in data for key in v.decode_many(value)])

    def _append(self, value: bytes) -> Reply:
        key, tail = v.decode_append(value)
        old = self._data.get(key)
        if type(old) is list:
            return WRONGTYPE
        if old is None:
            self._put(key, old, tail)
            return len(tail)
        if len(old) + len(tail) > v.MAX_STRING:
            return TOO_LONG
        if type(old) is not bytearray:
            old = self._data[key] = bytearray(old)  # type: ignore[arg-type]
        old += tail
        self._used += len(tail)
        if self._watched:
            self._changed(key)
        return len(old)

    def _strlen(self, value: bytes) -> Reply:
        found = self._data.get(value[2:], b"")
        return WRONGTYPE if type(found) is list else len(found)

    def _incrby(self, value: bytes) -> Reply:
        key, delta = v.decode_incrby(value)
        old = self._data.get(key)
        if type(old) is list:
            return WRONGTYPE
        number = 0 if old is None else parse_int64(old)  # type: ignore[arg-type]
        if number is None:
            return NOT_AN_INTEGER
        number += delta
        if not v.INT64_MIN <= number <= v.INT64_MAX:
            return OVERFLOW
        self._put(key, old, b"%d" % number)
        return number

    def _rpush(self, value: bytes) -> Reply:
        items = v.decode_many(value)
        if len(items) < 2:
            return MALFORMED
        key = items.pop(0)
        found = self._data.get(key)
        if found is None:
            self._put(key, found, items)
            return len(items)
        if type(found) is not list:
            return WRONGTYPE
        found += items
        self._used += sum(map(len, items)) + ELEMENT * len(items)
        if self._watched:
            self._changed(key)
        return len(found)

    def _lrange(self, value: bytes) -> Reply:
        key, start, stop = v.decode_range(value)
        found = self._data.get(key)
        if found is None:
            return []
        return _part(found, start, stop) if type(found) is list else WRONGTYPE

    def _llen(self, value: bytes) -> Reply:
        found = self._data.get(value[2:])
        if found is None:
            return 0
        return len(found) if type(found) is list else WRONGTYPE

    def _mget(self, value: bytes) -> Reply:
        out: list[Reply] = []
        for key in v.decode_many(value):
            found = self._data.get(key)
            out.append(None if type(found) is list else _string(found))
        return out

    def _keys(self, value: bytes) -> Reply:
        prefix = value[2:]
        return [key for key in self._data if key.startswith(prefix)]

    def _dbsize(self, value: bytes) -> Reply:
        return len(self._data)

    def _memory(self, value: bytes) -> Reply:
        """Returns the bytes that the data needs, the limit or 0, and 1 if an operator has chosen the limit."""
        state = self._state
        return [self._used, 0 if state.limit == NO_LIMIT else state.limit, int(state.fixed)]

    def _maxmemory(self, value: bytes) -> Reply:
        limit, fixed = v.decode_maxmemory(value)
        state = self._state
        if fixed:
            state.limit, state.fixed = limit or NO_LIMIT, True
        elif not state.fixed:
            state.limit = min(state.limit, limit)
        self._limit = state.limit
        return OK

    def _groups(self, value: bytes) -> Reply:
        """Returns the number of groups that have the keys, or 0 if no command has decided it yet."""
        return self._state.groups or int(not self._state.unused())

    def _spread(self, value: bytes) -> Reply:
        """Decides how many groups have the keys, if no command came before. Returns the number."""
        count = v.decode_groups(value)
        state = self._state
        if count > 1 and state.unused():
            state.groups = count
            self._refuse_keys()
        return state.groups or 1

    def _addresses(self, value: bytes) -> Reply:
        """Returns the addresses at which the nodes serve clients, by the ids of the nodes."""
        return Map([*self._state.addresses.items()])

    def _address(self, value: bytes) -> Reply:
        node, address = v.decode_address(value)
        if not self._state.groups:
            return MALFORMED  # only a cluster with several groups serves clients of Redis Cluster
        self._state.addresses[node] = address
        return OK

    def _flushdb(self, value: bytes) -> Reply:
        self._data.clear()
        self._used = 0
        self._watched.clear()  # a transaction that watches a forgotten key is not executed
        return OK


def _string(found: Value | None) -> Reply:
    """Returns the reply with a whole string. It does not copy the string."""
    return found if found is None or type(found) is bytes else Part(found, 0, len(found))


def _part(found: Value, start: int, stop: int) -> Part:
    """Returns the part from ``start`` to ``stop``, by the rules of ``LRANGE`` and ``GETRANGE``. Negative numbers count
    from the end."""
    size = len(found)
    start = max(start + size, 0) if start < 0 else min(start, size)
    stop = max(stop + size, -1) if stop < 0 else min(stop, size - 1)
    return Part(found, start, max(stop + 1, start))
