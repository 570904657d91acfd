"""Values, and the paths to them, as text: for schemas and for messages."""

import enum
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, Final

from paxos.machine import inspection
from paxos.typed.codec._checksum import Checksum
from paxos.typed.codec._objects import attributes
from paxos.typed.codec._shapes import ABSENT
from paxos.typed.codec.classes import STORED_FIELDS, name_in_checksums, name_of_member, type_name
from paxos.typed.codec.containers import DICTS, pairs_of
from paxos.typed.codec.errors import Unstorable
from paxos.typed.codec.leaves import leaf_of
from paxos.typed.codec.sentinels import as_member, is_sentinel
from paxos.typed.codec.set_order import in_order

_CHECKSUM_STEPS: Final = 1 << 14  # for the checksum of a value
_SHORT_CHARS: Final = 40  # characters of a value in a message
_SCALARS: Final = (type(None), bool, int, float, str, bytes)


def _is_short(value: Any) -> bool:
    if type(value) in (str, bytes):
        return len(value) <= _SHORT_CHARS
    return value.bit_length() <= 128 if type(value) is int else type(value) in _SCALARS


def exact(value: object) -> str:
    """Returns a text that identifies a value, and is the same on every Python version. Calls no methods of the value."""
    if _is_short(value) or (type(value) in (list, tuple, dict) and not value):
        return ascii(value)
    if isinstance(value := as_member(value), enum.Enum):
        return f"{type_name(type(value))}.{name_of_member(value)}"
    checksum = Checksum(_CHECKSUM_STEPS)
    checksum.add(value)
    return f"<{name_in_checksums(type(value))} with the checksum {checksum.value:016x}>"


def brief(value: Any) -> str:
    """Returns a short text for a message. Calls no methods of the value."""
    if is_sentinel(value):
        return type(as_member(value)).__name__
    if isinstance(value, enum.Enum) and hasattr(type(value), STORED_FIELDS):
        return f"{type(value).__name__}.{value._name_}"
    if _is_short(value) or isinstance(value, enum.Enum):
        return exact(value)
    return inspection.brief(value)


def with_class(value: object) -> str:
    """Returns a text such as ``the int 3``, for the value of a schema violation."""
    if value is ABSENT:
        return "missing"
    class_name, shown = type(value).__name__, brief(value)
    return shown if shown == "None" else f"a {class_name}" if shown.startswith("<") else f"the {class_name} {shown}"


def _step_text(step: Any) -> str:
    if not isinstance(step, list):
        return f".{step}"
    return "[...]" if step[0] is ... else f"[{brief(step[0])}]"


def path_text(steps: Iterable[Any]) -> str:
    """Returns a text such as ``.orders[3]``. A step is the name of an attribute, or a list with one index or key."""
    texts = [_step_text(step) for step in steps]
    return "".join(texts if len(texts) <= 20 else [*texts[:12], " ... ", *texts[-6:]])


def parts_of(value: Any) -> Iterator[tuple[Any, object]]:
    """Yields each direct part of a value, after the step that leads to it."""
    if type(value) in _SCALARS or isinstance(value, type) or leaf_of(type(value)) is not None:
        return
    if isinstance(value, DICTS):
        for key, item in pairs_of(value):
            yield "keys()", key
            yield [key], item
    elif isinstance(value, list | tuple | deque | set | frozenset):
        yield from (([index], item) for index, item in enumerate(value))
    try:
        yield from attributes(value).items()
    except Unstorable:
        return  # the search goes on in other parts


def _parts_for_path(value: Any) -> Iterator[tuple[Any, object]]:
    """Like ``parts_of``, but the same in each process. An item of a set has no index, so its step is ``[...]``."""
    if isinstance(value, set | frozenset):
        yield from (([...], item) for item in in_order([*value]))
    yield from parts_of(value)  # the search has seen the items of a set by now


def path_to(part: object, root: object) -> str:
    """Returns the shortest path from ``root`` to one of its parts. Returns an empty text if there is none."""
    waiting: deque[tuple[object, Any]] = deque([(root, None)])
    seen = {id(root)}
    while waiting and part is not None:
        value, way = waiting.popleft()
        if value is part:
            steps = []
            while way is not None:
                step, way = way
                steps.append(step)
            return path_text(steps[::-1])
        for step, each in _parts_for_path(value):
            if type(each) not in _SCALARS and id(each) not in seen:
                seen.add(id(each))
                waiting.append((each, (step, way)))
    return ""
