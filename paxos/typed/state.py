"""The state of a typed state machine: what it may contain, and its bytes in a checkpoint (rule 46)."""

import inspect
import struct
import sys
from collections.abc import Iterable
from typing import Final

from paxos.machine.statemachine import SnapshotReader, SnapshotWriter, StateMachine, read_exactly
from paxos.typed.codec.annotations import MODEL_BASES
from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import describe, is_foreign, own_classes, type_name
from paxos.typed.codec.leaves import LEAVES
from paxos.typed.declarations import ClassRules, rules_of, subclasses, unnamed_subclasses
from paxos.typed.tables.declared import class_attributes, is_constant

_SIZE: Final = struct.Struct("<I")  # of a piece
_LARGEST_PIECE_BYTES: Final = 8 << 20
#: A value of one of these classes needs no annotation.
_PLAIN: Final = (
    int,
    float,
    str,
    bytes,
    list,
    tuple,
    dict,
    *(leaf.cls for leaf in LEAVES if isinstance(leaf.cls, type)),
)


class StateSpec:
    """The state of the objects of one class. Raises TypeError if checkpoints would lose a part of it."""

    def __init__(self, rules: ClassRules) -> None:
        self.rules, owner = rules, rules.owner
        #: The attributes of classes that a command might assign by mistake, with their classes.
        self._in_classes = [each for cls in (owner, *rules.stored.in_state) for each in class_attributes(cls)]
        _check_caches(owner)
        for base, name in self._in_classes:
            if not is_constant(value := vars(base)[name]):
                raise TypeError(
                    f"{base.__name__}.{name} is a {type(value).__name__} in the class body, so all objects share it, and a "
                    f"checkpoint would lose its changes. Set `self.{name} = ...` in __init__, and only annotate it in the body. "
                    f"If no command changes it, annotate it as ClassVar{_or_replace(base, owner)}"
                )

    def class_values(self) -> tuple[object, ...]:
        """Returns the values of the class-level attributes, which checkpoints do not store."""
        return tuple([vars(base).get(name) for base, name in self._in_classes])

    def check_class_values(self, before: tuple[object, ...]) -> None:
        """Raises TypeError if a class attribute was reassigned since :meth:`class_values` returned ``before``."""
        for (base, name), old, new in zip(self._in_classes, before, self.class_values(), strict=True):
            if old is not new:
                raise TypeError(
                    f"{base.__name__}.{name} was assigned on the class, so a checkpoint would lose it. Keep it in an attribute "
                    f"of the {self.rules.owner.__name__} object. If no command uses it, annotate it as ClassVar"
                )


def write_pieces(writer: SnapshotWriter, stream: Iterable[bytes]) -> None:
    """Writes a stream of bytes for :func:`next_piece`."""
    for data in stream:
        for start in range(0, len(data), _LARGEST_PIECE_BYTES):
            piece = data[start : start + _LARGEST_PIECE_BYTES]
            writer.write(_SIZE.pack(len(piece)))
            writer.write(piece)
    writer.write(_SIZE.pack(0))


def next_piece(reader: SnapshotReader, name: str) -> bytes:
    """Returns the next piece of the state of the class ``name``, or no bytes after the last one."""
    (size,) = _SIZE.unpack(read_exactly(reader, _SIZE.size, f"the values of {name}"))
    if size > _LARGEST_PIECE_BYTES:
        raise ValueError(f"the checkpoint has a piece of {size} bytes; the limit is {_LARGEST_PIECE_BYTES}")
    return read_exactly(reader, size, f"the values of {name}") if size else b""


_state: Final = cached(StateSpec)


def state_of(owner: type, *, for_node: bool) -> StateSpec:
    """Returns the StateSpec of a class. Raises TypeError if the class has a mistake.

    ``for_node`` adds the checks that only the class of a node needs.
    """
    state = _state(rules := rules_of(owner))
    if for_node:
        _check_abstract(rules)
        _check_subclasses(rules)
        _check_nested(rules)
    return state


def _check_abstract(rules: ClassRules) -> None:
    """Raises TypeError if an annotation names a protocol or an abstract class, but none of the classes that implement it."""
    for cls, site in sorted(rules.known.abstract, key=lambda each: not each[1].in_command):
        known = rules.logged if site.in_command else rules.stored if site.in_state else rules.known
        if _implementing(cls, [*_PLAIN, *known.classes]):
            continue
        if type_name(cls) in MODEL_BASES:
            raise TypeError(
                f"{site} could not hold any {type_name(cls)}: a node makes only classes that annotations name. Write your "
                "own classes there, as in `Mail | Sms`"
            )
        near = [*subclasses(cls), *_classes_beside(cls), *_classes_beside(rules.owner)]
        if names := list(dict.fromkeys(each.__name__ for each in _implementing(cls, filter(_is_data, near)))):
            raise TypeError(
                f"{site} could not hold any {cls.__name__}: a node makes only classes that annotations name. Write "
                f"`{' | '.join(names)}` in place of {cls.__name__} there"
            )


def _check_nested(rules: ClassRules) -> None:
    """Raises TypeError if the state may hold a state machine with events or a timer. Nodes ignore both when it is nested."""
    owner = rules.owner
    for cls in rules.stored.in_state:
        if cls is not owner and issubclass(cls, StateMachine):
            has_events = any(vars(base).get("emits") for base in cls.__mro__)
            if has_events or cls.wake_at is not StateMachine.wake_at:
                raise TypeError(
                    f"the state of {owner.__name__} holds a {cls.__name__}, which has events or a timer. A node serves these "
                    f"only for the state machines of a group. Derive {owner.__name__} from {cls.__name__}, or write "
                    f"`state_machine={{0: {owner.__name__}, 1: {cls.__name__}}}`"
                )


def _check_subclasses(rules: ClassRules) -> None:
    """Raises TypeError if a command's parameter is annotated with a class, but the command would refuse one of its subclasses.

    Subclasses are implied for the state, but not for arguments: the stored schema alone decides whether a node accepts a command.
    """
    for cls, site in rules.logged.in_commands.items():
        # Skip the subclasses that a query names: they are probably not meant for commands.
        unnamed = unnamed_subclasses(cls, {**rules.logged.classes, **rules.asked.classes}, rules.owner)
        # Skip classes that a function or pydantic creates at run time: they must not keep a node from opening.
        found = [each for each in _implementing(cls, unnamed) if each.__qualname__.replace(".", "").isidentifier()]
        if names := list(dict.fromkeys(each.__name__ for each in found)):
            raise TypeError(
                f"{site} could not hold any {' or '.join(names)}: a node makes only classes that annotations name. Write "
                f"`{' | '.join([cls.__name__, *names])}` in place of {cls.__name__} there. If neither a call nor the "
                "state has such a subclass, you can move it to another module instead"
            )


def _implementing(cls: type, classes: Iterable[type]) -> list[type]:
    """Returns the classes whose objects fit a protocol or an abstract class. For a protocol, only methods are checked."""
    concrete = [each for each in classes if not (inspect.isabstract(each) or getattr(each, "_is_protocol", False))]
    if not getattr(cls, "_is_protocol", False):
        return [each for each in concrete if issubclass(each, cls)]
    methods = {name for base in own_classes(cls) for name, found in vars(base).items() if inspect.isfunction(found)}
    return [each for each in concrete if all(any(name in vars(base) for base in each.__mro__) for name in methods)]


def _classes_beside(cls: type) -> list[type]:
    """Returns the classes that the module of a class defines or imports."""
    found = list(getattr(sys.modules.get(cls.__module__), "__dict__", {}).values())
    return [each for each in found if isinstance(each, type)]


def _is_data(cls: type) -> bool:
    """Whether a message may suggest a class for an annotation."""
    return not is_foreign(cls) and not issubclass(cls, StateMachine)


def _or_replace(cls: type, owner: type) -> str:
    """Returns the advice for a mistake in a class of another package, such as SortedDict."""
    package = cls.__module__.partition(".")[0]
    if is_foreign(cls) or cls in owner.__mro__ or package == owner.__module__.partition(".")[0]:
        return ""
    return f". If you cannot change the class {cls.__name__} of {package}, replace it with plain data, such as a dict or a list"


def _check_caches(owner: type) -> None:
    description = describe(owner)
    for name in sorted(description.cached):
        raise TypeError(
            f"{owner.__name__}.{name} is a cached_property, which would be out of date after a change. Use a property"
        )
    for base in own_classes(owner):
        for name, found in vars(base).items():
            if hasattr(inspect.unwrap(found, stop=lambda each: hasattr(each, "cache_clear")), "cache_clear") and not (
                isinstance(found, staticmethod | classmethod)
            ):
                raise TypeError(
                    f"{base.__name__}.{name} has a cache, which would be out of date after a change. Remove the decorator"
                )
