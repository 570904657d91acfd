"""The replicated state of the service: a dictionary. :meth:`KvStateMachine.apply_batch` changes it, and
:meth:`KvStateMachine.read_batch` reads it.

The state machine is deterministic: its commands use no clock, no randomness and no iteration over unordered sets. It checks the
types of keys and the overflow of numbers only when it applies a command, because these checks depend on the state. An
error is a result like any other.

The state also has the memory limit and a count of the bytes that the data needs. So all nodes refuse the same commands
when the data has reached the limit, whatever else is in the memory of each node.

A key expires once the agreed time of an instance reaches its deadline (rule 50). From then on, no command sees the key. Expired
keys are freed later, a few per instance, so that a mass expiry does not stall the node. A query changes nothing. If a key has
expired by this node's clocks, but not yet by the agreed time, the answer is :class:`Unsure`.

The *agreed time* is the wall-clock timestamp that the log records for an instance, so it is the same on all nodes. The *steady
time* is its monotonic counterpart, which timers use.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from math import inf
from typing import Final

from paxos import InvalidValue, SnapshotReader, SnapshotWriter, StateMachine
from paxos.kv import resp_replies
from paxos.kv import values as v
from paxos.kv._fast_path import apply_sets, read_gets
from paxos.kv._order import Order, scan_position
from paxos.kv.clock import Clock
from paxos.kv.elements import Elements
from paxos.kv.patterns import compiled
from paxos.kv.resp_replies import OK, ErrorReply, Map, NullArray, Part, Reply, Status, Unsure, size_of, too_large
from paxos.kv.snapshot_format import (
    DEADLINE_BYTES,
    ELEMENT_BYTES,
    NO_LIMIT_BYTES,
    KvState,
    Value,
    bytes_of,
    read_snapshot,
    write_snapshot,
)
from paxos.kv.transactions import ASKED, Transaction

WRONGTYPE: Final = ErrorReply("WRONGTYPE Operation against a key holding the wrong kind of value")
NOT_AN_INTEGER: Final = ErrorReply("ERR value is not an integer or out of range")
OVERFLOW: Final = ErrorReply("ERR increment or decrement would overflow")
TOO_LONG: Final = ErrorReply("ERR string exceeds maximum allowed size (512 MiB)")
MALFORMED: Final = ErrorReply("ERR malformed command in the log")
FULL: Final = ErrorReply(
    "OOM the data has reached the memory limit 'maxmemory': delete keys, or raise the limit with CONFIG SET maxmemory"
)
FULL_EXEC: Final = ErrorReply(f"EXECABORT Transaction discarded because of: {FULL.text}")

#: The state tracks versions only for this many most recently watched keys. A transaction that watches an evicted key is not
#: executed.
WATCHED_KEYS: Final = 16384
#: An instance frees at most this many expired keys, and one more for each deadline that it sets.
SWEEP_KEYS: Final = 1000
#: The longest timer for a deadline, in seconds. The cap is needed because timers use steady time, while agreed time may jump.
LONGEST_WAIT_SECONDS: Final = 60
#: ``TTL`` needs no new instance if the two estimates of the agreed time differ by at most this many ms.
TTL_ERROR_MS: Final = 100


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


def _of_later_release(value: bytes) -> str:
    """Describes a value that only a newer release may know. For other values, the text is empty."""
    if value and value[0] != v.VERSION:
        return f"a key-value command of encoding {value[0]}, this release knows {v.VERSION}"
    if len(value) > 1 and value[1] > v.NEWEST_CODE:
        return f"the key-value operation {value[1]}, this release knows those up to {v.NEWEST_CODE}"
    return ""


class KvStateMachine(StateMachine):
    """A dictionary whose keys are byte strings, and whose values are strings or lists.

    The state is kept in memory. After a restart, the node restores it from a checkpoint and the log. Not thread-safe:
    the node calls it from one thread.

    :param clock: the clocks of this process, which only queries use. A simulation passes simulated clocks.
    """

    _paxos_on_all_nodes = True

    #: A new operation needs a new version here: see the steps in __init__.py.
    versions = (1,)

    def __init__(self, clock: Clock | None = None) -> None:
        self._clock = clock or Clock()
        # The number of keys expired since this process started, for INFO. It is not part of the replicated state.
        self._expired = 0
        self._set_state(KvState())

    def _set_state(self, state: KvState) -> None:
        """Replaces the state, and rebuilds the indexes and counts that are derived from it."""
        self._state = state
        # The first append to a string turns it into a bytearray. So n appends cost O(n) and not O(n^2).
        self._data = state.data
        self._watched = state.watched
        self._deadlines = state.deadlines
        self._by_position, self._by_deadline = Order(), Order()
        for key in state.data:
            self._by_position.add_key(key)
        for key, deadline in state.deadlines.items():
            self._by_deadline.add(deadline, key)
        #: Looks up a key for a query. While no key has a deadline, this is just ``dict.get``.
        self._find: Callable[[bytes], Value | None] = self._find_living if state.deadlines else state.data.get
        #: The estimates of the agreed time for the present query, and whether its answer depends on them.
        self._earliest = self._latest = state.time
        self._unsure = False
        self._clock.note_instance()
        #: The memory that the data needs: the sum of ``bytes_of`` for all keys, and the deadlines.
        self._used = sum([bytes_of(key, value) for key, value in state.data.items()])
        self._used += sum(map(len, state.deadlines)) + DEADLINE_BYTES * len(state.deadlines)
        #: The effective memory limit. It is lifted while an EXEC transaction runs.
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
            v.OP_SCAN: self._scan,
            v.OP_TTL: self._ttl,
            v.OP_TYPE: self._type,
            v.OP_ADDRESS: self._addresses,
        }
        self._writes: dict[int, Callable[[bytes], Reply]] = {
            v.OP_SET: self._set,
            v.OP_MSET: self._mset,
            v.OP_DEL: self._del,
            v.OP_GETDEL: self._getdel,
            v.OP_GETEX: self._getex,
            v.OP_EXPIRE: self._expire,
            v.OP_PERSIST: self._persist,
            v.OP_APPEND: self._append,
            v.OP_INCRBY: self._incrby,
            v.OP_RPUSH: self._rpush,
            v.OP_LPOP: self._pop,
            v.OP_RPOP: self._pop,
            v.OP_LTRIM: self._ltrim,
            v.OP_LREM: self._lrem,
            v.OP_FLUSHDB: self._flushdb,
            v.OP_MAXMEMORY: self._maxmemory,
            v.OP_WATCH: self._watch,
            v.OP_EXEC: self._exec,
            v.OP_ADDRESS: self._address,
        }

    def __len__(self) -> int:
        return len(self._data)

    def contents(self) -> dict[str, object]:
        """Returns the keys that have not expired, and their deadlines in ms since 1970. ``paxos inspect state`` prints this."""

        def text(value: Value) -> object:  # lossless, so that a program can write the key back
            return [*map(text, value)] if isinstance(value, Elements) else value.decode(errors="surrogateescape")

        state = self._state
        deadlines = {text(key): at for key, at in state.deadlines.items() if at > state.time}
        keys = {
            text(key): text(value) for key, value in state.data.items() if state.deadlines.get(key, inf) > state.time
        }
        return {"keys": keys, "deadlines": deadlines}

    def _paxos_limits(self) -> list[tuple[str, int, int]]:
        return [] if self._state.limit == NO_LIMIT_BYTES else [("memory-bytes", self._used, self._state.limit)]

    def digest(self) -> tuple[int, int, int]:
        """Returns the key count, memory use and memory limit. Nodes compare these, because most replies are just ``OK``."""
        return len(self._data), self._used, self._state.limit

    @property
    def applied(self) -> int:
        """The last applied instance, or -1 if there is none."""
        return self._state.applied

    def snapshot(self, writer: SnapshotWriter) -> None:
        """Writes the keys and values in the format of :mod:`paxos.kv.snapshot_format`."""
        write_snapshot(writer, self._state)

    def restore(self, reader: SnapshotReader) -> None:
        """Replaces the whole state by a snapshot. If this method raises an error, the state does not change.

        :raises MalformedSnapshot: the bytes are not a valid snapshot of this service.
        :raises UnsupportedSnapshot: the snapshot has another version.
        """
        self._set_state(read_snapshot(reader))

    def apply(self, instance: int, value: bytes) -> object:
        """Applies one command; see :meth:`apply_batch`."""
        return self.apply_batch(instance, (value,))[0]

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        """Applies all commands of an instance in order, and returns one reply for each.

        If a value is not a valid command, its reply is an error. This error is the same on every node.

        :raises UnsupportedValue: a newer release wrote one of the values.
        """
        self._take_time()
        writes = self._writes
        results: list[object] = []
        rest = iter(values)  # after an error, the node asks this iterator which value has failed
        while True:
            changed = self._changed if self._watched else None
            # Native code applies plain SETs. It returns the first value that it cannot apply, or None at the end.
            value, self._used = apply_sets(
                rest, results, self._data, self._deadlines, self._used, self._limit, self._by_position.add_key, changed
            )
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
        if self._deadlines:
            self._clock.note_instance()
        return results

    def _unknown(self, instance: int, value: bytes) -> Reply:
        """Returns the reply to a value that is not a known command. Stops the node if a newer release may know the command,
        because other nodes may execute it."""
        if later := _of_later_release(value):
            raise UnsupportedValue(f"instance {instance} holds {later}: install the release that wrote it on this node")
        return MALFORMED

    def _paxos_check_client(self, values: Sequence[bytes]) -> None:
        """Rejects client values that would stop all nodes. Using ``validate`` would disable the Redis port's fast path."""
        for value in values:
            commands = [value]
            if value[:2] == bytes([v.VERSION, v.OP_EXEC]):
                with suppress(v.MalformedValue):  # harmless: applying a malformed value only yields an error reply
                    commands += v.decode_exec(value)[3]
            for later in filter(None, map(_of_later_release, commands)):
                raise InvalidValue(f"{value[:40]!r} holds {later}: use the Redis port. Nothing of this batch was done")

    def read(self, query: bytes) -> object:
        """Answers one read-only command; see :meth:`read_batch`."""
        return self.read_batch((query,))[0]

    def read_batch(self, queries: Sequence[bytes | Transaction]) -> Sequence[object]:
        """Answers read-only commands, and returns one reply for each. The commands are encoded as for the log.
        ``values.READ_ONLY`` lists their operations.

        A query may also be a read-only transaction. Its answer is stored in the ``Transaction`` object, and its reply is None.

        A reply is wrapped in ``Unsure`` if a new instance might give a different reply, only because time has passed.

        :raises ValueError: a query is not a read-only command.
        :raises TypeError: it is no command at all. ``run_outbox`` learns so that the group has no outbox.
        """
        if (fast_path := read_gets(queries, self._data, self._deadlines)) is not None:
            return fast_path
        reads = self._reads
        results: list[object] = []
        self._unsure = False
        if self._deadlines:
            self._earliest, self._latest = self._clock.estimate(self.paxos.now)
        for query in queries:
            if isinstance(query, bytes):
                operation = reads.get(query[1]) if len(query) > 1 else None
                if operation is None or query[0] != v.VERSION:
                    raise ValueError(f"{query[:40]!r} is not a command that only reads")
                reply = operation(query)
            elif not isinstance(query, Transaction):
                raise TypeError(
                    f"this group has the Redis service, so it cannot answer {query!r:.80}. Use a Redis client"
                )
            else:
                query.take_answer(
                    self._run_transaction(True, query.watched, [b""] * len(query.commands), query.commands)
                )
                reply = None
            if self._unsure:
                self._unsure = False
                results.append(Unsure(reply))
            else:
                results.append(reply)
        return results

    # -- expiry

    _paxos_maintenance = True  # a paused group hides expired keys anyway, so it may free them

    def wake_at(self) -> float | None:
        """Returns the steady time of the earliest deadline, but at most ``LONGEST_WAIT_SECONDS`` from now."""
        if not self._deadlines or (first := self._by_deadline.first()) is None:
            return None
        context = self.paxos
        return context.steady + min((first[0] - int(context.now * 1000)) / 1000, LONGEST_WAIT_SECONDS)

    def wake(self) -> None:
        """Frees some expired keys. If more are left, :meth:`wake_at` asks for another instance."""
        self._take_time()
        self._sweep(SWEEP_KEYS)

    def _take_time(self) -> None:
        """Advances the state's time to the agreed time of this instance."""
        state, now = self._state, int(self.paxos.now * 1000)
        if now < state.time:
            self._sweep(len(self._deadlines))  # after reset_time(), no expired key may come back (rule 50)
        state.time = now

    def _sweep(self, most: int) -> None:
        """Frees up to ``most`` expired keys, the earliest first."""
        for _ in range(most):
            first = self._by_deadline.first()
            if first is None or first[0] > self._state.time:
                return
            self._stored(first[1])

    def _stored(self, key: bytes) -> Value | None:
        """Returns the value of a key for a command that writes. Frees the key if it has expired."""
        if key in self._deadlines and self._deadlines[key] <= self._state.time:
            self._expired += 1
            self._remove(key)
        return self._data.get(key)

    def _find_living(self, key: bytes) -> Value | None:
        """Returns the value of a key for a query. It must not free the key, because only this node runs the query."""
        deadline = self._deadlines.get(key)
        return None if deadline is not None and self._has_passed(deadline) else self._data.get(key)

    def _has_passed(self, deadline: int) -> bool:
        """Returns whether the agreed time has reached a deadline. Marks the answer unsure if only the local estimate has."""
        if deadline <= self._state.time:
            return True
        if deadline <= self._latest:
            self._unsure = True
        return False

    def _deadline_of(self, flags: int, ms: int) -> int:
        return min(self._state.time + ms, v.INT64_MAX) if flags & v.AFTER else ms

    def _expire_at(self, key: bytes, deadline: int) -> None:
        """Gives a stored key a deadline. Removes the key if the deadline has passed."""
        if deadline <= self._state.time:
            self._remove(key)
            return
        self._clear_deadline(key)
        self._deadlines[key] = deadline
        self._by_deadline.add(deadline, key)
        self._used += DEADLINE_BYTES + len(key)
        self._find = self._find_living
        if self._watched:
            self._changed(key)
        self._sweep(1)  # so that freeing keeps pace with new deadlines, however large the instances are

    def _clear_deadline(self, key: bytes) -> bool:
        """Returns whether the key had a deadline."""
        deadline = self._deadlines.pop(key, None)
        if deadline is None:
            return False
        self._by_deadline.remove(deadline, key)
        self._used -= DEADLINE_BYTES + len(key)
        if not self._deadlines:
            self._find = self._data.get
        if self._watched:
            self._changed(key)
        return True

    # -- transactions

    def _exec(self, value: bytes) -> Reply:
        token, whole, watched, writes = v.decode_exec(value)
        asked = ASKED.get(token)
        self._earliest = self._latest = self._state.time  # in an instance, the time is known
        answer = self._run_transaction(whole, watched, writes, asked.commands if asked is not None else None)
        if asked is not None:
            asked.take_answer(answer)
        # The result must be the same on all nodes, including those that do not answer the client.
        return None

    def _run_transaction(
        self, whole: bool, watched: Mapping[bytes, int], writes: Sequence[bytes], asked: Sequence[bytes] | None
    ) -> Reply:
        """Executes a transaction, and returns a list with a reply for each command.

        If a watched key has changed, or the memory limit was reached, it executes nothing and returns another reply.

        ``writes``: an empty value stands for a command that only reads. ``asked``: all commands, if this process has to
        answer them. ``whole``: the transaction is an EXEC, so the memory limit refuses all of its commands or none.
        """
        state = self._state
        if any([self._watched.get(name) != version for name, version in watched.items()]):
            return NullArray()
        if any([self._has_passed(state.watched_until[name]) for name in watched if name in state.watched_until]):
            return NullArray()  # a watched key has expired, but is not freed yet
        for write in writes:
            if write and (len(write) == 1 or write[0] != v.VERSION or write[1] not in v.IN_EXEC):
                return self._unknown(state.applied + 1, write)  # may raise, so check before any command runs
        if whole:
            if self._used >= self._limit and any([write and write[1] in v.GROWING for write in writes]):
                return FULL_EXEC
            self._limit = NO_LIMIT_BYTES  # the limit must not reject a command in mid-transaction
        replies: list[Reply] = []
        # All pops share this limit, so that their elements fit in the EXEC reply.
        bytes_left = resp_replies.MAX_ANSWER_BYTES // 2
        for write, command in zip(writes, asked or writes, strict=True):
            if write and self._used >= self._limit and write[1] in v.GROWING:
                replies.append(FULL)
            elif write:
                try:
                    if whole and write[1] in v.POPS:
                        replies.append(self._pop(write, bytes_left))
                        bytes_left -= size_of(replies[-1])
                    else:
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
        for key in v.decode_many(value):
            self._stored(key)  # frees an expired key now; later, that would count as a change
            name = v.watched_name(key)
            if key in self._deadlines:
                state.watched_until[name] = self._deadlines[key]
            # Move the key to the end, so that it is evicted last.
            version = self._watched.pop(name, None) or state.next_version()
            self._watched[name] = version
            found.append(version)
        while len(self._watched) > WATCHED_KEYS:
            oldest = next(iter(self._watched))
            del self._watched[oldest]
            state.watched_until.pop(oldest, None)
        return found

    def _changed(self, key: bytes) -> None:
        """Gives a watched key a new version. Call this for each change if any key is watched."""
        name = v.watched_name(key)
        if name in self._watched:
            self._watched[name] = self._state.next_version()
            self._state.watched_until.pop(name, None)

    # -- one method for each operation. The callers have checked the version and the operation of the value.

    def _put(self, key: bytes, old: Value | None, new: Value) -> None:
        """Stores a value in place of ``old``. The key keeps its deadline."""
        if type(old) is bytes and type(new) is bytes:  # the most common case
            self._used += len(new) - len(old)
        else:
            self._used += bytes_of(key, new) - (0 if old is None else bytes_of(key, old))
        self._data[key] = new
        if old is None:
            self._by_position.add_key(key)
        if self._watched:
            self._changed(key)

    def _remove(self, key: bytes) -> None:
        """Removes a stored key."""
        self._used -= bytes_of(key, self._data.pop(key))
        self._by_position.remove(scan_position(key), key)
        self._clear_deadline(key)
        if self._watched:
            self._changed(key)

    def _get(self, value: bytes) -> Reply:
        found = self._find(value[2:])
        if found is None or type(found) is bytes:
            return found
        return WRONGTYPE if type(found) is Elements else _string(found)

    def _getrange(self, value: bytes) -> Reply:
        key, start, stop = v.decode_range(value)
        found = self._find(key) or b""
        return WRONGTYPE if isinstance(found, Elements) else Part(found, *_bounds(len(found), start, stop))

    def _set(self, value: bytes) -> Reply:
        flags, key, new, ms = v.decode_set(value)
        old = self._stored(key)
        if flags & v.SET_GET and type(old) is Elements:
            return WRONGTYPE
        done = not (flags & v.SET_NX and old is not None) and not (flags & v.SET_XX and old is None)
        if done:
            self._put(key, old, new)
            if flags & (v.AFTER | v.AT):
                self._expire_at(key, self._deadline_of(flags, ms))
            elif not flags & v.SET_KEEPTTL:
                self._clear_deadline(key)
        if flags & v.SET_GET:
            return _string(old)
        if flags & v.SET_COUNT:
            return int(done)
        return OK if done else None

    def _mset(self, value: bytes) -> Reply:
        items = v.decode_many(value)
        if len(items) % 2:
            return MALFORMED
        for key, new in zip(items[::2], items[1::2], strict=True):
            self._put(key, self._stored(key), new)
            self._clear_deadline(key)
        return OK

    def _getdel(self, value: bytes) -> Reply:
        key = value[2:]
        old = self._stored(key)
        if type(old) is Elements:
            return WRONGTYPE
        if old is not None:
            self._remove(key)
        return _string(old)

    def _getex(self, value: bytes) -> Reply:
        key, flags, ms = v.decode_timed(value)
        found = self._stored(key)
        if type(found) is Elements:
            return WRONGTYPE
        if found is not None and flags & (v.AFTER | v.AT):
            self._expire_at(key, self._deadline_of(flags, ms))
        else:
            self._clear_deadline(key)
        return _string(found)

    def _expire(self, value: bytes) -> Reply:
        key, flags, ms = v.decode_timed(value)
        if self._stored(key) is None:
            return 0
        old, new = self._deadlines.get(key), self._deadline_of(flags, ms)
        if old is None:  # a key without a deadline is treated as having an infinite one
            refused = v.EXPIRE_XX | v.EXPIRE_GT
        else:
            refused = v.EXPIRE_NX | (v.EXPIRE_GT if new <= old else 0) | (v.EXPIRE_LT if new >= old else 0)
        if flags & refused:
            return 0
        self._expire_at(key, new)
        return 1

    def _persist(self, value: bytes) -> Reply:
        key = value[2:]
        return int(self._stored(key) is not None and self._clear_deadline(key))

    def _ttl(self, value: bytes) -> Reply:
        key, flags, _ = v.decode_timed(value)
        if self._find(key) is None:
            return -2
        ms = self._deadlines.get(key)
        if ms is None:
            return -1
        if not flags & v.AT:
            self._unsure |= self._latest - self._earliest > TTL_ERROR_MS
            ms = max(ms - self._latest, 0)
        return (ms + 500) // 1000 if flags & v.TTL_SECONDS else ms

    def _type(self, value: bytes) -> Reply:
        return Status(_type_of(self._find(value[2:])))

    def _del(self, value: bytes) -> Reply:
        count = 0
        for key in v.decode_many(value):
            if self._stored(key) is not None:
                count += 1
                self._remove(key)
        return count

    def _exists(self, value: bytes) -> Reply:
        find = self._find
        return sum([find(key) is not None for key in v.decode_many(value)])

    def _append(self, value: bytes) -> Reply:
        key, tail = v.decode_append(value)
        old = self._stored(key)
        if type(old) is Elements:
            return WRONGTYPE
        if old is None:
            self._put(key, old, tail)
            return len(tail)
        if len(old) + len(tail) > v.MAX_STRING_BYTES:
            return TOO_LONG
        if type(old) is not bytearray:
            old = self._data[key] = bytearray(old)  # type: ignore[arg-type]
        old += tail
        self._used += len(tail)
        if self._watched:
            self._changed(key)
        return len(old)

    def _strlen(self, value: bytes) -> Reply:
        found = self._find(value[2:]) or b""
        return WRONGTYPE if type(found) is Elements else len(found)

    def _incrby(self, value: bytes) -> Reply:
        key, delta = v.decode_incrby(value)
        old = self._stored(key)
        if type(old) is Elements:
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
        found = self._stored(key)
        if found is None:
            self._put(key, found, Elements(items))
            return len(items)
        if type(found) is not Elements:
            return WRONGTYPE
        found.extend(items)
        self._used += sum(map(len, items)) + ELEMENT_BYTES * len(items)
        if self._watched:
            self._changed(key)
        return len(found)

    def _pop(self, value: bytes, bytes_left: float = inf) -> Reply:
        key, count, _ = v.decode_removal(value)
        found, left = self._stored(key), value[1] == v.OP_LPOP
        if found is None:
            return None if count < 0 else NullArray()
        if type(found) is not Elements:
            return WRONGTYPE
        popped: list[Reply] = [*islice(found if left else reversed(found), 1 if count < 0 else count)]
        size = size_of(popped)
        if size > min(bytes_left, resp_replies.MAX_ANSWER_BYTES):  # the elements would never reach the client
            return too_large(size, ", or half of that for all pops of a transaction. Nothing was removed")
        if popped:
            self._note_removed_elements(key, found.pop(len(popped), left))
        return popped[0] if count < 0 else popped

    def _ltrim(self, value: bytes) -> Reply:
        key, start, stop = v.decode_range(value)
        found = self._stored(key)
        if type(found) is not Elements:
            return OK if found is None else WRONGTYPE
        start, stop = _bounds(len(found), start, stop)
        self._note_removed_elements(key, found.pop(len(found) - stop, left=False) + found.pop(start, left=True))
        return OK

    def _lrem(self, value: bytes) -> Reply:
        key, count, element = v.decode_removal(value)
        found = self._stored(key)
        if type(found) is not Elements:
            return 0 if found is None else WRONGTYPE
        if removed := found.remove(element, abs(count) or len(found), left=count >= 0):
            self._note_removed_elements(key, [element] * removed)
        return removed

    def _note_removed_elements(self, key: bytes, removed: list[bytes]) -> None:
        """Notes that a list has lost elements. Removes the key if the list is empty."""
        self._used -= sum(map(len, removed)) + ELEMENT_BYTES * len(removed)
        if not self._data[key]:
            self._remove(key)
        elif self._watched:
            self._changed(key)

    def _lrange(self, value: bytes) -> Reply:
        key, start, stop = v.decode_range(value)
        found = self._find(key)
        if found is None:
            return []
        return found.part(*_bounds(len(found), start, stop)) if type(found) is Elements else WRONGTYPE

    def _llen(self, value: bytes) -> Reply:
        found = self._find(value[2:])
        if found is None:
            return 0
        return len(found) if type(found) is Elements else WRONGTYPE

    def _mget(self, value: bytes) -> Reply:
        out: list[Reply] = []
        for key in v.decode_many(value):
            found = self._find(key)
            out.append(None if type(found) is Elements else _string(found))
        return out

    def _keys(self, value: bytes) -> Reply:
        prefix = value[2:]
        return [key for key in self._data if key.startswith(prefix) and self._find(key) is not None]

    def _scan(self, value: bytes) -> Reply:
        """Returns the next cursor and some keys. A cursor names a position, so it means the same at each node."""
        position, count, types, pattern = v.decode_scan(value)
        keys, following = self._by_position.page(position, count)
        matches = compiled(pattern).fullmatch
        found: list[Reply] = [key for key in keys if matches(key) and v.TYPES.get(_type_of(self._find(key)), 0) & types]
        return [b"%d" % (following or 0), found]

    def _dbsize(self, value: bytes) -> Reply:
        """Returns the number of keys. As in Redis, this includes expired keys that have not been freed yet."""
        if (first := self._by_deadline.first()) is not None:
            self._has_passed(first[0])  # may mark the answer unsure, so that a new instance frees the key first
        return len(self._data)

    def _memory(self, value: bytes) -> Reply:
        """Returns the fields of :class:`paxos.kv.info.Usage`."""
        state = self._state
        limit = 0 if state.limit == NO_LIMIT_BYTES else state.limit
        return [self._used, limit, int(state.fixed), len(self), len(self._deadlines), self._expired]

    def _maxmemory(self, value: bytes) -> Reply:
        limit, fixed = v.decode_maxmemory(value)
        state = self._state
        if fixed:
            state.limit, state.fixed = limit or NO_LIMIT_BYTES, True
        elif not state.fixed:
            state.limit = min(state.limit, limit)
        self._limit = state.limit
        return OK

    def _addresses(self, value: bytes) -> Reply:
        """Returns the addresses at which the nodes serve clients, by the ids of the nodes."""
        return Map([*self._state.addresses.items()])

    def _address(self, value: bytes) -> Reply:
        node, address = v.decode_address(value)
        self._state.addresses[node] = address
        return OK

    def _flushdb(self, value: bytes) -> Reply:
        self._by_position, self._by_deadline = Order(), Order()
        self._data.clear()
        self._deadlines.clear()
        self._find = self._data.get
        self._used = 0
        self._paxos_forget()
        return OK

    def _paxos_forget(self) -> None:
        """Forgets the names of the watched keys. A transaction that watches a forgotten key is not executed."""
        self._state.watched_until.clear()
        self._watched.clear()


def _type_of(found: Value | None) -> bytes:
    return b"none" if found is None else b"list" if type(found) is Elements else b"string"


def _string(found: Value | None) -> Reply:
    """Returns the reply with a whole string. It does not copy the string."""
    return Part(found, 0, len(found)) if isinstance(found, bytearray) else found


def _bounds(size: int, start: int, stop: int) -> tuple[int, int]:
    """Converts a Redis range, which includes ``stop``, to slice bounds. Negative numbers count from the end."""
    start = max(start + size, 0) if start < 0 else min(start, size)
    stop = max(stop + size, -1) if stop < 0 else min(stop, size - 1)
    return start, max(stop + 1, start)
