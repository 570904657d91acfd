"""Samples of the state of a state machine, by which nodes, mirrors and replays compare their states (rule 19).

One node chooses a sample. Each copy of the state then takes this sample between the same two instances.

A sample of a ``Replicated`` is a tree of :class:`_Part`: it selects attributes, keys and indexes. Leaves are hashed whole.
Only ``choose`` may depend on randomness or on one process's memory. ``take`` either hashes the whole sample or gives up, so the
work limit never affects a checksum. Every sample covers all table rows, through their running checksum (rule 77).
"""

from __future__ import annotations

import array
import random
from collections import OrderedDict, defaultdict, deque
from itertools import chain, islice
from typing import Annotated, Any, Final

import msgspec

from paxos.machine._checksums import checksum_of
from paxos.machine.codec._checksum import (
    NO_DEFAULT,
    UNKNOWN_DEFAULT,
    Checksum,
    ChecksumWalk,
    TooLarge,
    attribute_tables,
    base_of,
)
from paxos.machine.codec.class_codec import ClassCodec
from paxos.machine.codec.errors import Malformed, MissingResource, Unstorable
from paxos.machine.replicated import Replicated, checksum_of_tables, serving, state_in
from paxos.machine.statemachine import StateMachine, has_marks

#: The maximum size, in bytes, of the description of a sample.
LARGEST_BYTES: Final = 64 << 10

# Work is counted in the steps of a ChecksumWalk.
_SAMPLE_STEPS: Final = 1 << 15  # the budget for a sample when it is chosen
_MOST_STEPS: Final = 3 * _SAMPLE_STEPS  # choose() wastes steps on failures, and the state may grow before take()
_PART_STEPS, _NAME_STEPS, _ITEM_STEPS = 128, 48, 12  # the overhead of a _Part, of an attribute or key, and of an index
_SMALL_STEPS: Final = 512  # a value that costs no more than this is hardly worth splitting
_LARGEST_KEY_STEPS: Final = 128  # a Checksum with more steps could exceed its depth limit
_ROOM_BYTES: Final = 16 << 10  # bytes of a sample, roughly; the state machines of a group share LARGEST_BYTES
_MAX_KEY_BYTES: Final = 512
_MOST_LEVELS: Final = 64  # levels of parts
_LARGEST_INT_BYTES: Final = 1 << 22  # Python reads all of an integer to return a piece of it
#: Indexing these containers is slow, so limit an index's distance from the start (dict) or from either end (the others).
_REACH: Final = {dict: 1 << 20, OrderedDict: 1 << 12, deque: 1 << 19}
_ORDER_REACH_ITEMS: Final = 1 << 17  # replaces _REACH when a dict is sampled by index to check its order
#: The items of these classes have no parts. Each number says how many items cost one step.
_FLAT: Final = {str: 32, bytes: 128, bytearray: 32, array.array: 16, int: 16}
_MISSING: Final = object()

_Index = Annotated[int, msgspec.Meta(ge=0, le=1 << 48)]


class _Part(msgspec.Struct, array_like=True, omit_defaults=True):
    """The parts to hash, besides the class and the length. None, in place of a _Part, means the whole value."""

    attributes: dict[str, _Part | None] = {}
    keys: dict[bytes, _Part | None] = {}
    start: _Index = 0
    count: _Index = 0
    """The number of items to hash, from the index ``start`` on. A dict's entries are indexed in iteration order."""
    items: dict[int, _Part] = {}
    """The items in this range that are hashed only in part, numbered from 0. A key and its value are two items."""


_decode: Final = msgspec.msgpack.Decoder(_Part).decode


def choose(machine: StateMachine, seed: int) -> bytes | None:
    """Returns at most ``LARGEST_BYTES`` that describe a sample, or None if this state machine has no comparable state.

    Empty bytes mean the whole state. A different ``seed`` should give a different sample. Call this between two instances. Only
    one node chooses, so the answer need not be deterministic.
    """
    root = serving(machine)
    if _has_own_digest(root):
        return b""
    if not _is_in_attributes(root):
        return None
    part, _ = _Chooser(root, seed).part(root, _SAMPLE_STEPS, 0)
    return b"" if part is None else msgspec.msgpack.encode(part)


def take(machine: StateMachine, chosen: bytes) -> int | None:
    """Returns a 32-bit checksum of the sample that ``chosen`` describes. Equal states never give different checksums.

    The state may have changed since :func:`choose`. Returns None if the sample has grown too large, or has a key of a class that
    this state lacks. Then the sample is not compared. The comparison is also skipped if this function raises, as it does when
    ``chosen`` is not a valid sample.
    """
    root = serving(machine)
    rows = checksum_of_tables(root) & 0xFFFFFFFF
    if _has_own_digest(root):
        return rows ^ checksum_of(root.digest())  # type: ignore[attr-defined]
    if not _is_in_attributes(root):
        return None
    if len(chosen) > LARGEST_BYTES:
        raise ValueError(f"a sample has {len(chosen)} bytes; the limit is {LARGEST_BYTES}")
    try:
        return rows ^ _Taker(root).checksum(root, _decode(chosen) if chosen else None, 0) & 0xFFFFFFFF
    except (TooLarge, Malformed, MissingResource):
        return None


def has_samples(machine: StateMachine) -> bool:
    """Whether a state machine has a comparable state."""
    return _is_in_attributes(root := serving(machine)) or _has_own_digest(root)


def is_small(machine: StateMachine) -> bool:
    """Whether the library writes the snapshots of a state machine, and its state is no larger than a sample."""
    root = serving(machine)
    return (
        _is_in_attributes(root) and ChecksumWalk(root, _SAMPLE_STEPS, exact=True).cost(root, _SAMPLE_STEPS) is not None
    )


def _has_own_digest(root: StateMachine) -> bool:
    return callable(getattr(root, "digest", None)) and getattr(type(root), "digest", None) is not Replicated.digest


def _is_in_attributes(root: StateMachine) -> bool:
    """Whether the attributes are the state. With custom snapshots, a restore may give the same state different attributes."""
    return (
        type(root).snapshot is Replicated.snapshot and type(root).restore is Replicated.restore and not has_marks(root)
    )


def _length(value: Any, base: Any) -> int:
    """Returns the number of indexable items in a value."""
    if base is int:
        return (int.bit_length(value) + 7) // 8
    return base.__len__(value) if base is not defaultdict and hasattr(base, "__len__") else 0


def _items(walk: ChecksumWalk, value: Any, base: Any, start: int, count: int) -> list[Any]:
    """Returns some neighbouring items, or pieces of a flat value. The range wraps around at the end. Raises TooLarge."""
    length = _length(value, base)
    start, count = min(start, length), min(count, length)
    if start + count > length:
        return _items(walk, value, base, start, length - start) + _items(walk, value, base, 0, start + count - length)
    if count <= 0:
        return []
    walk.spend(count // _FLAT.get(base, 1) // 4)
    if base is int:
        walk.spend(length // 128)
        return [int.__rshift__(value, 8 * start) & ((1 << 8 * count) - 1)]
    if base in _FLAT:
        return [base.__getitem__(value, slice(start, start + count))]
    if base in (list, tuple):
        return list(base.__getitem__(value, slice(start, start + count)))
    if base is dict:
        return walk.entries_from(value, 0, start, count)
    if base not in _REACH:
        return []
    skipped = min(start, length - start - count)
    if base is deque and skipped > _REACH[deque]:
        walk.spend(count * skipped // 128)
        return [deque.__getitem__(value, index) for index in range(start, start + count)]
    walk.spend(skipped // 16 if base is deque else 6 * (skipped + count))
    view = value if base is deque else OrderedDict.items(value)
    forward = skipped == start
    kind: Any = deque if base is deque else type(view)
    found = list(islice(kind.__iter__(view) if forward else kind.__reversed__(view), skipped, skipped + count))
    found = found if forward else found[::-1]
    return found if base is deque else list(chain.from_iterable(found))


class _Taker:
    """Takes one sample. It reads through the built-in classes, so it calls no property and no ``__missing__``."""

    def __init__(self, root: StateMachine) -> None:
        self._root = root
        self._codec = state_in(root).codec
        self._walk = ChecksumWalk(root, _MOST_STEPS, exact=False)

    def checksum(self, value: Any, part: _Part | None, depth: int) -> int:
        walk = self._walk
        if part is None:
            return walk.whole(value)
        if depth > _MOST_LEVELS:
            raise ValueError(f"a sample has more than {_MOST_LEVELS} levels")
        walk.spend(_PART_STEPS)
        base = base_of(value)
        if base is None:
            return walk.whole(type(value))
        if not walk.enter(value):
            return walk.whole(value)
        total = walk.joined(0 if value is self._root else walk.whole(type(value)), _length(value, base))
        slots, own, skipped = attribute_tables(value)
        for name, inner in part.attributes.items():
            walk.spend(_ITEM_STEPS)
            found = slots.get(name, _MISSING if name in skipped else own.get(name, _MISSING))
            total = walk.joined(total, 0 if found is _MISSING else self.checksum(found, inner, depth + 1))
        for key, inner in part.keys.items() if issubclass(base, dict) else ():
            total = walk.joined(total, self._entry(value, key, inner, depth + 1))
        for number, item in enumerate(_items(walk, value, base, part.start, part.count)):
            walk.spend(_ITEM_STEPS // 2)
            total = walk.joined(total, self.checksum(item, part.items.get(number), depth + 1))
        walk.leave()
        return total

    def _entry(self, mapping: dict[Any, Any], name: bytes, part: _Part | None, depth: int) -> int:
        walk = self._walk
        walk.spend(_ITEM_STEPS + len(name) // 4)
        if len(name) > _MAX_KEY_BYTES:
            raise ValueError(f"a key in a sample has {len(name)} bytes; the limit is {_MAX_KEY_BYTES}")
        key = self._codec.decode_result(name)
        if type(key) not in (str, int, bytes):
            walk.spend(_key_steps(self._codec, key))
        found = dict.get(mapping, key, _MISSING)
        if found is _MISSING:
            return 0
        if not isinstance(mapping, defaultdict) or (default := walk.default(mapping)) is NO_DEFAULT:
            return self.checksum(found, part, depth)
        if default is UNKNOWN_DEFAULT:
            return 0
        total = self.checksum(found, part, depth)
        return 0 if total == self.checksum(default, part, depth) else total  # a query may have added this entry


def _key_steps(codec: ClassCodec, key: object) -> int:
    """Returns the steps for making and hashing a key. Raises TooLarge or Unstorable if hashing might not end."""
    checksum = Checksum(_LARGEST_KEY_STEPS)
    checksum.add(key)
    if checksum.left <= 0:  # with shared references, a few bytes can expand to a billion tuples
        raise TooLarge
    codec.encode_arguments(b"", (key,), None)  # refuses cycles
    return 8 * (_LARGEST_KEY_STEPS - checksum.left)


def _allowance(steps: int, share: int, items: int) -> int:
    """Returns the budget for the next of ``items`` remaining items: ``share``, or more if few items remain."""
    return max(min(share, steps), steps // items, _PART_STEPS)


class _Chooser:
    """Chooses one sample. Each method gets a budget of steps for taking its part, and returns the actual cost."""

    def __init__(self, root: StateMachine, seed: int) -> None:
        self._codec = state_in(root).codec
        self._walk = ChecksumWalk(root, _MOST_STEPS, exact=False)
        self._random = random.Random(seed)
        self._room = _ROOM_BYTES
        #: A divided budget runs out after a few levels. So some samples spend it all on the first large value at each level.
        self._dives = self._random.randrange(4) == 0

    @property
    def _goes_on(self) -> bool:
        return self._walk.left > 0 and self._room > 0

    def part(self, value: Any, steps: int, depth: int) -> tuple[_Part | None, int]:
        walk = self._walk
        # Try to hash the value whole, but cap the attempt: if it fails, the deeper levels still need steps.
        attempt = _SMALL_STEPS if self._dives and depth else max(walk.left // 3, _SMALL_STEPS // 8)
        if (cost := walk.cost(value, min(steps, attempt))) is not None:
            return None, cost
        part, cost, base = _Part(), _PART_STEPS, base_of(value)
        walk.left -= _PART_STEPS
        self._room -= 8
        if base is None or depth == _MOST_LEVELS or steps <= _PART_STEPS or not self._goes_on or not walk.enter(value):
            return part, cost
        has_items = base is defaultdict or _length(value, base) > 0
        cost += self._attributes(value, part, (steps - cost) // (2 if has_items else 1), depth + 1)
        if has_items and self._goes_on:
            # Usually many items get a few steps each. Sometimes a few items get many steps, to cover large items sooner.
            share = steps if self._dives else max(_SMALL_STEPS, steps >> self._random.randrange(8))
            # Sometimes sample a dict by index: only that checks the order, and reaches the keys that `_name` cannot encode.
            by_keys = base is defaultdict or (issubclass(base, dict) and self._random.randrange(8) > 0)
            used = self._keys(value, part, steps - cost, share, depth + 1) if by_keys else 0
            if not part.keys and base is not defaultdict:
                reach = _ORDER_REACH_ITEMS if base is dict and not by_keys else _REACH.get(base)
                used = self._indexes(value, reach, part, steps - cost, share, depth + 1)
            cost += used
        walk.leave()
        return part, cost

    def _attributes(self, value: object, part: _Part, steps: int, depth: int) -> int:
        slots, own, skipped = attribute_tables(value)
        found = [*slots.items(), *self._neighbours(own, 1 + steps // _NAME_STEPS)]
        self._random.shuffle(found)
        cost, large = 0, []
        for name, each in found:
            if cost >= steps or not self._goes_on:
                break
            if type(name) is not str or name in skipped or len(name) > _MAX_KEY_BYTES or not name.isprintable():
                continue
            self._room -= len(name.encode()) + 4
            self._walk.left -= _NAME_STEPS
            used = self._walk.cost(each, min(_SMALL_STEPS, steps // 4))
            part.attributes[name] = None if used is not None else _Part()
            cost += _ITEM_STEPS + (_PART_STEPS if used is None else used)
            if used is None:
                large.append((name, each))
        for number, (name, each) in enumerate(large):
            if cost >= steps or not self._goes_on:
                break
            sharers = 1 if self._dives else min(len(large) - number, 4)
            part.attributes[name], used = self.part(each, _PART_STEPS + (steps - cost) // sharers, depth)
            cost += used - _PART_STEPS
        return cost

    def _neighbours(self, mapping: dict[Any, Any], count: int) -> list[tuple[Any, Any]]:
        """Returns up to ``count`` entries from a random position on. The range wraps around at the end."""
        walk, length = self._walk, dict.__len__(mapping)
        count, left = min(count, length), walk.left
        found: list[Any] = []
        walk.left = _MOST_STEPS
        if length > 1 << 16:
            # Python hides where a dict's entry array ends, so guess: it has at least `length` slots, of at least 20 bytes each.
            end = dict.__sizeof__(mapping) // 20
            for _ in range(3):
                end = self._random.randrange(max(end, length))
                if found := walk.entries_from(mapping, end, 0, count):
                    break
            found = found or walk.entries_from(mapping, self._random.randrange(length), 0, count)
        elif length:
            found = walk.entries_from(mapping, 0, self._random.randrange(length), count)
        found += walk.entries_from(mapping, 0, 0, count - len(found) // 2)
        # Skipping many deleted entries is slow. It may use up the budget, but some steps remain to sample this dict.
        walk.left = max(left - (_MOST_STEPS - walk.left), min(left, _SAMPLE_STEPS) if left > _SAMPLE_STEPS else 0)
        return list(zip(found[::2], found[1::2], strict=True))

    def _keys(self, mapping: dict[Any, Any], part: _Part, steps: int, share: int, depth: int) -> int:
        cost, entries = 0, self._neighbours(mapping, 1 + steps // _NAME_STEPS)
        for number, (key, each) in enumerate(entries):
            if cost >= steps or not self._goes_on:
                break
            name, used = self._name(mapping, key)
            self._walk.left -= used
            if name is None:
                if not isinstance(mapping, defaultdict) and (not part.keys or self._random.randrange(2)):
                    part.keys.clear()
                    break
                continue
            self._room -= len(name) + 4
            part.keys[name], more = self.part(each, _allowance(steps - cost, share, len(entries) - number), depth)
            cost += used + more
        return cost

    def _name(self, mapping: dict[Any, Any], key: object) -> tuple[bytes | None, int]:
        """Returns the encoded key (None if nodes could not look it up), and its cost in steps."""
        steps = _NAME_STEPS
        if self._walk.cost(key, _SMALL_STEPS) is None:
            return None, steps
        try:
            plain = type(key) in (str, int, bytes)
            steps += 0 if plain else 2 * _key_steps(self._codec, key)
            name = self._codec.encode_result(key, False)
            # A lookup with a decoded copy of the key would not find NaN, or an object that equals only itself.
            if len(name) > _MAX_KEY_BYTES or not (plain or dict.__contains__(mapping, self._codec.decode_result(name))):
                return None, steps
        except (Unstorable, Malformed, TooLarge):
            return None, _SMALL_STEPS
        return name, steps

    def _indexes(self, value: Any, reach: int | None, part: _Part, steps: int, share: int, depth: int) -> int:
        walk, base = self._walk, base_of(value)
        length = _length(value, base)
        if steps <= 0 or (base is int and length > _LARGEST_INT_BYTES):
            return 0
        if base in _FLAT:
            count = 1 + steps * _FLAT[base] // 2
        else:
            count = 1 + min(steps, share * 64) // _ITEM_STEPS // (2 if issubclass(base, dict) else 1)
        start = self._random.randrange(length if base is deque else min(length, reach or length))
        if base is OrderedDict and self._random.randrange(2):
            start = length - 1 - start
        if base is deque and min(start, length - start) > _REACH[deque]:
            count = 1
        part.start, part.count = start, count
        left, walk.left = walk.left, _MOST_STEPS // 2
        try:
            items = _items(walk, value, base, part.start, part.count)
        except TooLarge:
            items = []
        fetching, cost, taken = _MOST_STEPS // 2 - walk.left, 0, 0
        walk.left = left
        if base in _FLAT and items:
            cost, taken = steps // 2, part.count
            items = []
        width = 2 if issubclass(base, dict) else 1
        for number, item in enumerate(items):
            if number % width == 0 and (cost >= steps or not self._goes_on):
                break
            inner, used = self.part(item, _allowance(steps - cost, share, len(items) - number), depth)
            if inner is not None:
                part.items[number] = inner
            walk.left -= _ITEM_STEPS
            cost, taken = cost + _ITEM_STEPS + used, number // width + 1
        walk.left -= fetching
        part.count = taken
        return cost + fetching
