"""The limits of new calls. They keep the time and the memory that an argument costs in proportion to its bytes.

The caller's encoder applies them, and so does the node that runs the call. They do not apply to a state.
So they may change with a release, and may depend on the process, as hashes do.
``_values.pyx`` has the limits of numbers.

*Rivals* are keys of a dict or a set with the same hash. Many of them would make building it take quadratic time.
A *layout* names the class and the attributes of an encoded object.
"""

import threading
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from itertools import groupby
from operator import eq
from typing import Any, Final

from paxos.typed.codec._shapes import first_violation
from paxos.typed.codec._values import Layout, crowd_together
from paxos.typed.codec.class_codec import FACTORIES, ClassCodec, read_layout
from paxos.typed.codec.classes import Description
from paxos.typed.codec.containers import DICTS, pairs_of
from paxos.typed.codec.errors import Unknown, Unstorable
from paxos.typed.codec.texts import parts_of

#: Characters. A call has the name of an attribute once, but a row and a fingerprint repeat it for each object.
MAX_NAME_CHARS: Final = 128
#: The deepest row of an export or an import.
MOST_ROW_LEVELS: Final = 100
#: A command may put an argument deep into a row, and an export must still take that row.
_MOST_ARGUMENT_LEVELS: Final = 64
_MOST_RIVALS: Final = 64  # keys with one hash
_MOST_LACKED_NAMES: Final = 1024  # the leader looks at them for each row of the call
#: Each lookup calls the factory of a defaultdict. These only make an empty value.
_PLAIN_FACTORIES: Final = (
    None, *FACTORIES, bytearray, set, frozenset, Counter, OrderedDict, defaultdict, deque,
)  # fmt: skip


class _Lacked(threading.local):
    """Collects the fields that only the caller's class has, or only the leader's."""

    def __init__(self) -> None:
        #: A set only while the leader runs calls. It has the stored name of a field of the caller. For a field of the leader, it
        #: has the class and the name in the code.
        self.fields: set[str | tuple[type, str]] | None = None
        #: The fields that the call omits (tables/old_callers.py). They count only while ``fields`` has ``HAS_OMITTED``.
        self.omitted: list[Any] = []
        self._layouts: dict[int, Mapping[str, str]] = {}

    def add_unknown(self, in_code: Mapping[str, str]) -> None:
        """Reads each layout only once, because a call may have many objects with a long one. Raises Unknown."""
        if self.fields is None:
            return
        if not self.fields:  # the leader clears them before each call
            self._layouts.clear()
        if id(in_code) not in self._layouts:
            self._layouts[id(in_code)] = in_code
            self.fields.update(each for each, own in in_code.items() if not own)
        if len(self.fields) > _MOST_LACKED_NAMES:
            raise Unknown(f"the classes of the caller differ in more than {_MOST_LACKED_NAMES} fields")

    def omit(self, fields: list[Any]) -> set[tuple[type, str]]:
        """Notes the fields that a call omits. The caller must add the result to ``self.fields``."""
        self.omitted = fields
        return {HAS_OMITTED} if fields else set()


LACKED: Final = _Lacked()
HAS_OMITTED: Final = object, ""


class CallCodec(ClassCodec):
    """Writes and reads new calls with the classes of ``logged``, which has no limits. The checks raise Unstorable."""

    def __init__(self, logged: ClassCodec, levels: int = _MOST_ARGUMENT_LEVELS) -> None:
        super().__init__(logged._names, logged._fields)
        self.logged, self.call_levels = logged, levels

    def layout_to_write(self, value: object, names: tuple[Any, ...]) -> Layout:
        layout = super().layout_to_write(value, names)
        _check_layout(value, type(value), names)
        return layout

    def layout_to_read(self, text: bytes) -> Layout:
        name, fields, names, _ = read_layout(text)
        _check_layout(None, self.class_named(name.encode()), fields if names is None else names)
        return super().layout_to_read(text)

    def _adapt(self, description: Description, in_code: Mapping[str, str], *rest: Any, **named: Any) -> None:
        LACKED.add_unknown(in_code)
        super()._adapt(description, in_code, *rest, **named)

    def _default_for(self, cls: type, name: str) -> object:
        if LACKED.fields is not None:
            LACKED.fields.add((cls, name))
        return super()._default_for(cls, name)

    def _fits(self, cls: type, name: str, value: object) -> bool:
        size = len(self.encode_arguments(b"", (value,), None))
        return first_violation((self._fields[cls][name],), (value,), size) is None

    @staticmethod
    def factory(factory: object) -> object:
        """Returns the factory of a defaultdict, if a call may carry it."""
        if not any(factory is each for each in _PLAIN_FACTORIES):
            raise Unstorable(factory, "has a factory other than a built-in class, such as list or int. Pass a dict")
        return factory

    @staticmethod
    def check_keys(keys: Collection[object], in_set: bool) -> None:
        """Checks the keys of a mapping or a set before they are inserted."""
        hashes = [*map(hash, keys)]
        ordered = sorted(hashes)  # in a set, they might collide
        if crowd_together(hashes, in_set) or (
            any(map(eq, ordered, ordered[1:], strict=False)) and _rivals(keys) > _MOST_RIVALS
        ):
            raise Unstorable(keys, "has too many keys whose hashes collide. Pass a list, or use str as keys")


def _check_layout(value: object, cls: type, names: Iterable[str]) -> None:
    if issubclass(cls, partial):
        raise Unstorable(value, "has a partial, which a call cannot carry. Pass plain data")
    if any(len(name) > MAX_NAME_CHARS for name in names):
        raise Unstorable(value, f"has an attribute whose name has more than {MAX_NAME_CHARS} characters. Use a dict")


def _rivals(keys: Iterable[object]) -> int:
    """Returns the largest number of keys with one hash. Comparing two keys searches the sets in them, so those multiply it."""
    most = 1
    for _, group in groupby(sorted(keys, key=hash), hash):
        if len(rivals := [*group]) > 1:
            most = max(most, len(rivals) * max(map(_rivals_within, rivals)))
            if most <= _MOST_RIVALS and len({*rivals}) < len(rivals):  # that would mislead crowd_together
                raise Unstorable(None, "has two equal keys")
    return most


def _rivals_within(value: object) -> int:
    keys: Iterable[object] = value if isinstance(value, set | frozenset) else ()
    if isinstance(value, DICTS):
        keys = [key for key, _ in pairs_of(value)]
    own = max(Counter(str(hash(key)) for key in keys).values(), default=1)
    return own * max([_rivals_within(part) for _, part in parts_of(value)], default=1)
