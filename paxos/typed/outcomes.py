"""Encodes the outcome of a typed command or query on the node that runs it, and decodes it for the caller.

_calls.pyx encodes outcomes, and ``Method`` in methods.py decodes them. A plain result is just an encoded value. Any other outcome
begins with the byte 0xC1, with which no value begins, and a letter:

    letter       the call                                      then follows            the caller gets
    e            raised a declared exception (a query: any)    the exception's parts   that exception
    t            raised an undeclared exception                the exception's parts   CommandFailed
    r            was refused by the node's release             a text                  VersionRefused
    u            returned a value that cannot be encoded       a text                  an error; see :func:`decoded`
    i            is a query that returned an iterator          a list                  a generator
    k w p m d    returned a view, such as ``dict.keys()``      a list or a dict        an equal view, or a dict

The *parts* of an exception are a plain tuple; see :func:`_exception_parts`. The caller may run another release, and the bytes may
be forged. So the decoder checks the parts, imports nothing, and rebuilds an exception only from classes that are already loaded.
The last frames and the causes travel as one more attribute, so each release can read the parts.
Only the leader encodes a command's outcome.
"""

import builtins
import contextlib
import itertools
import sys
from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, Sequence, ValuesView
from operator import methodcaller
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from paxos.errors import Applied, CommandFailed, InvalidValue, VersionRefused, error_text
from paxos.group.system.answers import MAX_RESULT_BYTES
from paxos.machine.calls import split_user
from paxos.old_formats import error_class
from paxos.typed.codec._values import MOST_BYTES, hashable
from paxos.typed.codec.caching import cached
from paxos.typed.codec.class_codec import ClassCodec
from paxos.typed.codec.classes import slots_in, type_name
from paxos.typed.codec.errors import Malformed, MissingResource, TooLarge, Unknown, Unstorable
from paxos.typed.codec.texts import path_to
from paxos.typed.frames import causes_of, frames_of, with_history
from paxos.typed.tables.table import SortedMapping

_MARK: Final = b"\xc1"  # no value begins with this byte
_RAISED, _REFUSED, _UNSENDABLE, _FAILED = b"e", b"r", b"u", b"t"
_HEAD_BYTES: Final = 2  # the mark and the letter
_GROUP_LEVELS: Final = 8  # levels of exception groups
_LARGEST_ERROR_BYTES: Final = 1 << 20  # the exception of a query may have the whole state in it
_LARGEST_FAILURE_BYTES: Final = 4000  # small, because the outcome is stored for retries of the call
_FRAMES: Final = "_paxos_frames"  # the attribute that has the causes and the frames
_PLAIN: Final = ClassCodec((), {})
_MAIN: Final = "__main__", "__mp_main__"
_BUILT_IN: Final = {name: cls for name, cls in vars(builtins).items() if name.endswith("Error")}
_USE_THEIR_CLASS: Final = ". Run the nodes' release in this process, and call the nodes' own class, not its base class"
_NOT_DECLARED_THERE: Final = (
    ". Only the caller's class declares it: deploy that. If it was defined again, open the node again"
)
_ITERATOR: Final = b"i"
_MOST_ITEMS: Final = 10_000_000  # items; a generator may be infinite
_FIRST_ITEMS: Final = 16
_GROWTH_FACTOR: Final = 16


class _ViewType(NamedTuple):
    """A type of result that is a view of other data. The codec cannot encode it, so the node sends its content."""

    cls: type[Any]
    content: type[list[Any] | dict[Any, Any]]
    """The node sends the items of a view in this container."""
    rebuild: Callable[[Any], object]
    """Returns what the caller gets for that content."""


#: By their letter.
_VIEWS: Final = {
    b"k": _ViewType(KeysView, list, lambda keys: dict.fromkeys(hashable(keys)).keys()),
    b"w": _ViewType(ValuesView, list, lambda values: dict(enumerate(values)).values()),
    b"p": _ViewType(ItemsView, list, lambda pairs: {hashable([key])[0]: value for key, value in pairs}.items()),
    b"m": _ViewType(MappingProxyType, dict, MappingProxyType),
    b"d": _ViewType(SortedMapping, dict, dict),
}


# -- encoding, on the node that runs the call


def _outcome(letter: bytes, rest: bytes) -> bytes:
    return _MARK + letter + rest


def refused(why: str) -> bytes:
    """Returns the outcome of a call that does not fit the class of the node. It has changed nothing."""
    return _outcome(_REFUSED, why.encode("utf-8", "replace"))


#: Whether an outcome comes from :func:`refused`. The leader asks this for each call with a key, so it runs no Python code.
is_refusal: Final[Callable[[object], bool]] = methodcaller("startswith", _MARK + _REFUSED)


def refusal_text(call: bytes, outcome: bytes) -> str:
    """Returns the message for the caller of a refused call."""
    name, _ = split_user(call.partition(b"(")[0].decode(errors="replace"))
    return f"the call of {name:.80} {outcome[_HEAD_BYTES:].decode()}"


def reason_in(refusal: str) -> str:
    """Returns a :func:`refusal_text` without the name of the call, as :func:`for_people` words a refusal."""
    return refusal.removeprefix("the call of ").partition(" ")[2]


def _of_view(result: Any, error: Unstorable, codec: Callable[[], ClassCodec]) -> bytes:
    """Returns the outcome for a result that the codec has refused. A view, such as ``keys()``, is sent as its content."""
    if isinstance(error, TooLarge):
        raise error
    for letter, view in _VIEWS.items():
        if isinstance(result, view.cls):
            return _of_items(letter, iter(result.items() if view.content is dict else result), view.content, codec)
    return _unsendable(result, error)


def of_command(result: object, error: Unstorable, codec: Callable[[], ClassCodec]) -> bytes:
    """Like :func:`_of_view`, but raises TypeError for a result that cannot be sent. It runs before the transaction commits."""
    try:
        outcome = _of_view(result, error, codec)
    except TooLarge as large:
        raise OverflowError(f"the result of the call {large}") from None
    if outcome[_HEAD_BYTES - 1 : _HEAD_BYTES] == _UNSENDABLE:
        raise TypeError(outcome[_HEAD_BYTES:].decode()) from None
    return outcome


def of_query(result: object, error: Unstorable, codec: Callable[[], ClassCodec]) -> bytes:
    """Like :func:`_of_view`, but also exhausts an iterator now, before the state can change."""
    try:
        if isinstance(result, Iterator):
            return _of_items(_ITERATOR, result, list, codec)
        return _of_view(result, error, codec)
    except TooLarge as large:
        raise InvalidValue(f"the answer of the query {large}") from None


def _of_items(
    letter: bytes, source: Iterator[Any], make: Callable[[list[Any]], object], codec: Callable[[], ClassCodec]
) -> bytes:
    """Encodes ever more items, so that it raises TooLarge before all of them are in memory."""
    items: list[Any] = []
    wanted = _FIRST_ITEMS
    while True:
        items += itertools.islice(source, wanted - len(items))
        if len(items) > _MOST_ITEMS:
            return _unsendable(None, Unstorable(None, f"yields more than {_MOST_ITEMS:,} items. Return a part of them"))
        content = make(items)
        try:
            data = codec().encode_result(content)  # the codec depends on the rows that were read
        except TooLarge:
            raise
        except Unstorable as error:
            return _unsendable(content, error)
        if len(items) < wanted:
            return _outcome(letter, data)
        wanted = min(wanted * min(1 + MOST_BYTES // len(data), _GROWTH_FACTOR), _MOST_ITEMS + 1)


def _unsendable(result: object, error: Unstorable) -> bytes:
    return _outcome(_UNSENDABLE, f"its result{path_to(error.value, result)} {error}".encode("utf-8", "replace"))


def failed(error: BaseException, codec: ClassCodec, has_frames: bool = True) -> bytes:
    """Returns the outcome of a command that has raised an undeclared exception."""
    try:
        return _bounded_exception(_FAILED, error, codec, _LARGEST_FAILURE_BYTES, 300, has_frames)
    except Exception as other:  # for example, no memory is left for a copy of its arguments
        plain = RuntimeError(f"its {type(error).__name__} cannot be sent, because of a {type(other).__name__}")
        return _bounded_exception(_FAILED, plain, codec, _LARGEST_FAILURE_BYTES, 300, False)


def raised(error: BaseException, codec: ClassCodec, has_frames: bool = True) -> bytes:
    """Returns the outcome of a command that has raised a declared exception."""
    parts = _exception_parts(error, codec, _GROUP_LEVELS)
    outcome = _with_frames(_RAISED, parts, error if has_frames else None, codec, MAX_RESULT_BYTES)
    if len(outcome) > MAX_RESULT_BYTES >= len(bare := _outcome(_RAISED, codec.encode_result(parts))):
        return bare  # a key keeps only a short outcome, and the frames must not cost a retry its exception
    return outcome


def raised_by_query(error: BaseException, codec: ClassCodec) -> bytes:
    """Like :func:`raised`, for the query of a client."""
    if isinstance(error, SystemExit):  # the caller would get a BaseException, which `except Exception` lets pass
        text = f"the query has called sys.exit({_safe_repr(error.code)})"
        error = RuntimeError(text).with_traceback(error.__traceback__)
    return _bounded_exception(_RAISED, error, codec, _LARGEST_ERROR_BYTES, 1000, True)


def _bounded_exception(
    letter: bytes, error: BaseException, codec: ClassCodec, largest: int, characters: int, has_frames: bool
) -> bytes:
    """Cuts an exception of more than ``largest`` bytes down to its classes and the first ``characters`` of its text."""
    parts, traced = _exception_parts(error, codec, _GROUP_LEVELS), error if has_frames else None
    if len(outcome := _with_frames(letter, parts, traced, codec, largest)) <= largest:
        return outcome
    text = error_text(error)[:characters]
    return _with_frames(letter, (parts[0], text, [codec.encode_result(text)], {}, None), traced, codec, largest)


def _with_frames(letter: bytes, parts: Any, error: BaseException | None, codec: ClassCodec, largest: int) -> bytes:
    """Returns an outcome with the frames of ``error``. It also has the causes, if it then stays within ``largest`` bytes."""

    def outcome_with(items: Sequence[object]) -> bytes:
        added = {_FRAMES: _PLAIN.encode_result(items)} if items else {}
        return _outcome(letter, codec.encode_result((*parts[:3], parts[3] | added, parts[4])))

    frames, causes = ([], []) if error is None else (frames_of(error), causes_of(error))
    return whole if causes and len(whole := outcome_with([*causes, *frames])) <= largest else outcome_with(frames)


def without_frames(result: object) -> object:
    """Returns the result of a write, or a list of them, for a user who may not read the group (rule 65)."""
    return type(result)(map(_without_frames, result)) if isinstance(result, list) else _without_frames(result)


def _without_frames(result: object) -> object:
    if type(result) is bytes and result.startswith((_MARK + _RAISED, _MARK + _FAILED)):
        with contextlib.suppress(Malformed, MissingResource):  # a state machine of bytes may return anything
            parts = _PLAIN.decode_result(result, _HEAD_BYTES)
            if _are_exception_parts(parts, _GROUP_LEVELS, set()) and parts[3].pop(_FRAMES, None):
                return result[:_HEAD_BYTES] + _PLAIN.encode_result(parts)
    return result


def _exception_parts(error: BaseException, codec: ClassCodec, levels: int) -> tuple[object, ...]:
    """Returns the tuple that is sent for an exception: (classes, text, arguments, attributes, members).

    ``classes`` has the module and the name of its class, and then of each base. Each argument and each attribute is encoded on
    its own, so that one unreadable value does not lose the rest. ``members`` has the parts of the exceptions in an exception
    group, down to ``levels`` levels, and is None for any other exception.
    """

    def sendable(value: object) -> bytes:
        try:
            return codec.encode_result(value)
        except Unstorable:
            return codec.encode_result(error_text(value) if isinstance(value, BaseException) else _safe_repr(value))

    attributes = dict(vars(error))
    for name, slot in _slots(type(error)).items():
        if slot.__objclass__ is AttributeError and name == "obj":  # set by Python; may be the whole state
            continue
        with contextlib.suppress(AttributeError):  # the slot has no value
            value = slot.__get__(error)
            if value is not None or slot.__objclass__.__module__ != "builtins":
                attributes[name] = value
    members = None
    if isinstance(error, BaseExceptionGroup):
        members = [_exception_parts(each, codec, levels - 1) for each in error.exceptions] if levels else []
    arguments = error.args[:1] if members is not None else error.args
    named = {name: sendable(value) for name, value in attributes.items() if type(name) is str}
    return [*_class_names(type(error))], error_text(error), [*map(sendable, arguments)], named, members


@cached
def _class_names(cls: type) -> list[tuple[str, str]]:
    return [(each.__module__, type_name(each)) for each in cls.__mro__ if issubclass(each, BaseException)]


def _safe_repr(value: object) -> str:
    try:
        return repr(value)
    except Exception:  # a bug in a __repr__ must not hide the exception
        return f"<{type(value).__name__}>"


@cached
def _slots(cls: type) -> dict[str, Any]:
    """Returns the attributes of an exception that are not in its dict, such as ``errno``."""
    skipped = (BaseException, BaseExceptionGroup)
    return {name: slot for name, slot in slots_in(cls.__mro__).items() if slot.__objclass__ not in skipped}


# -- decoding, for the caller


class _NoResult(Exception):
    """A call has run, but its outcome cannot be delivered. The message completes a sentence after "has run, but"."""

    @property
    def for_reader(self) -> type[Exception]:
        """The exception class to raise when a query's result or an event cannot be read."""
        return VersionRefused if isinstance(self.__cause__, Unknown) else TypeError


def decoded(
    data: bytes, what: str, codecs: Sequence[ClassCodec], declared: Sequence[type[BaseException]] | None
) -> Any:
    """Returns the result in an outcome, or raises its exception. It uses the first codec that knows the classes.

    ``declared`` lists the exceptions of a command, and is None for a query. If the outcome cannot be delivered, this raises
    Applied for a command. A query has changed nothing, so it gets VersionRefused or TypeError.
    """
    try:
        return _decoded(data, what, codecs, declared)
    except _NoResult as why:
        raise (why.for_reader if declared is None else Applied)(f"{what} has run, but {why}") from None


def for_people(data: bytes, codec: ClassCodec) -> tuple[object, str | None]:
    """Returns the result of a command and None, or None and the text of its failure. It needs no class of an exception."""
    letter = data[_HEAD_BYTES - 1 : _HEAD_BYTES] if data[:1] == _MARK else b""
    if letter in (_REFUSED, _UNSENDABLE):
        return None, data[_HEAD_BYTES:].decode("utf-8", "replace")
    try:
        value = codec.decode_result(data, _HEAD_BYTES if letter else 0)
    except (Malformed, MissingResource) as error:
        value = f"<{len(data)} bytes that this process cannot read: {error}>"
    if letter not in (_RAISED, _FAILED):
        return value, None
    if not _are_exception_parts(value, _GROUP_LEVELS, set()):
        return None, "raised an exception that this process cannot read"
    classes, text, *_ = value
    _, name = error_class(*classes[0])
    return None, f"raised {name}: {text}" if text else f"raised {name}"


def of_event(data: bytes, codecs: Sequence[ClassCodec]) -> Any:
    """Returns the value of an event, which is encoded like a result. Raises VersionRefused or TypeError."""
    try:
        return _decode_value(data, 0, codecs, "the event")
    except _NoResult as why:
        raise why.for_reader(str(why)) from None


def _decoded(
    data: bytes, what: str, codecs: Sequence[ClassCodec], declared: Sequence[type[BaseException]] | None
) -> Any:
    if data[:1] != _MARK:
        return _decode_value(data, 0, codecs)
    letter = data[_HEAD_BYTES - 1 : _HEAD_BYTES]
    if letter == _ITERATOR or letter in _VIEWS:
        items = _decode_value(data, _HEAD_BYTES, codecs)
        try:
            if type(items) is not (dict if letter in b"md" else list):  # a forged range could fill the memory
                raise TypeError(f"its items are a {type(items).__name__}")
            return (each for each in items) if letter == _ITERATOR else _VIEWS[letter].rebuild(items)
        except Exception as error:
            raise _NoResult(f"this process cannot read its result: {error}") from error
    if letter in (_RAISED, _FAILED):
        parts = _decode_value(data, _HEAD_BYTES, codecs)
        if not _are_exception_parts(parts, _GROUP_LEVELS, set()):
            raise _NoResult("this process cannot read its exception")
        if letter == _RAISED:
            raise _rebuild_exception(parts, codecs, declared)
        raise _command_failed(parts, what, codecs, declared or ())
    text = data[_HEAD_BYTES:].decode("utf-8", "replace")
    if letter == _REFUSED:
        raise VersionRefused(f"{what} {text}")
    raise _NoResult(text)


def _decode_value(data: bytes, start: int, codecs: Sequence[ClassCodec], what: str = "its result") -> Any:
    """Decodes a value with the first codec that knows its classes and fields. Raises _NoResult."""
    for index, codec in enumerate(codecs):
        try:
            return codec.decode_result(data, start)
        except (Malformed, MissingResource) as error:
            if not isinstance(error, Unknown) or index == len(codecs) - 1:
                advice = _USE_THEIR_CLASS if isinstance(error, Unknown) else ""
                raise _NoResult(f"this process cannot read {what}: {error}{advice}") from error
    raise AssertionError("there is no codec")


def _are_exception_parts(parts: Any, levels: int, seen: set[int]) -> bool:
    """Whether a decoded value is a possible result of :func:`_exception_parts`. A real result never holds the same list twice."""
    if type(parts) is not tuple or [*map(type, parts[:4])] != [list, str, list, dict] or len(parts) != 5:
        return False
    classes, _, arguments, attributes, members = parts
    if levels < 0 or not classes or id(classes) in seen:
        return False
    if members is not None and type(members) is not list:
        return False
    seen.add(id(classes))
    return (
        all(type(each) is tuple and [*map(type, each)] == [str, str] for each in classes)
        and {str}.issuperset(map(type, attributes))
        and {bytes}.issuperset(map(type, [*arguments, *attributes.values()]))
        and all(_are_exception_parts(each, levels - 1, seen) for each in members or ())
    )


def _with_subclasses(classes: Iterable[type[BaseException]]) -> Iterator[type[BaseException]]:
    for cls in classes:
        yield cls
        yield from _with_subclasses(cls.__subclasses__())


def _may_represent(cls: type[BaseException], module: str) -> bool:
    """Whether a local class may represent an exception of the same name that was defined in ``module`` on the node.

    A class that would exit the process never may.
    """
    if issubclass(cls, SystemExit | KeyboardInterrupt | _NoResult):
        return False
    own = str(cls.__module__)
    package = own.partition(".")[0]
    if package == module.partition(".")[0] and package != "paxos" and package not in sys.stdlib_module_names:
        return True  # another release of the user's package may have the class in another module
    # A file that one process runs as a script may be an imported module in the other process.
    return own == module or any(
        script in _MAIN and other.partition(".")[0] not in sys.stdlib_module_names - {*_MAIN}
        for script, other in ((own, module), (module, own))
    )


def _is_replaced(cls: type) -> bool:
    """Whether the module of a class is gone, or was imported again and has another class under its name."""
    module = sys.modules.get(cls.__module__)
    return module is None or getattr(module, cls.__qualname__, cls) is not cls


def _rebuild_exception(
    parts: Any, codecs: Sequence[ClassCodec], declared: Sequence[type[BaseException]] | None
) -> BaseException:
    """Makes an exception of the class that was raised, or else of its nearest base. It calls no ``__init__`` of the user.

    It only uses exception classes that this process has loaded, and imports nothing.
    """

    def value(data: bytes) -> object:
        try:
            return _decode_value(data, 0, codecs)
        except _NoResult as error:  # use a placeholder rather than lose the whole exception
            return f"<{error}>"

    classes, text, arguments, attributes, members = parts
    classes = [error_class(*each) for each in classes]
    arguments = [*map(value, arguments)]
    if members is not None:
        arguments.append(
            [_rebuild_exception(each, codecs, None if declared is None else [Exception]) for each in members]
        )
    family = [*_with_subclasses([BaseException] if declared is None else declared)]
    for index, (module, name) in enumerate(classes):
        named = [
            cls for cls in family if type_name(cls) == name and (declared is not None or _may_represent(cls, module))
        ]
        # Of several classes with this name, prefer one from a matching module, and one that no reload has replaced.
        named.sort(key=lambda cls: (not _may_represent(cls, module), _is_replaced(cls), cls.__module__ != module))
        is_raised_class = index == 0  # a base may expect other arguments, so it gets only the text
        for cls in named:
            try:
                values = {key: value(each) for key, each in attributes.items()}
                history = values.pop(_FRAMES, None)
                return with_history(_new_exception(cls, arguments if is_raised_class else [text], values), history)
            except TypeError, ValueError, AttributeError, OverflowError:
                continue  # a compiled class may need more than its arguments
    raise _NoResult(f"it has raised {classes[0][1]}: {text}. This process does not know that class")


def _command_failed(
    parts: Any, what: str, codecs: Sequence[ClassCodec], declared: Sequence[type[BaseException]]
) -> CommandFailed:
    """Returns the error for an undeclared exception."""
    classes, text, *_ = parts
    module, name = error_class(*classes[0])
    cause = f"{name}: {text}" if text else name
    advice = (
        _NOT_DECLARED_THERE
        if (module, name) in [_class_names(each)[0] for each in declared if each.__module__ != "builtins"]
        else ""
    )
    error = CommandFailed(f"{what} has raised {cause}. Nothing was changed{advice}")
    known = _BUILT_IN.get(name, Exception) if module == "builtins" else Exception  # a search of all classes is slow
    with contextlib.suppress(_NoResult):  # the cause is optional: the message already names the exception
        error.__cause__ = _rebuild_exception(parts, codecs, [known])
    return error


def _new_exception(cls: type[BaseException], arguments: list[Any], attributes: dict[str, Any]) -> BaseException:
    """Makes an exception with the ``__new__`` of its built-in base, so that no constructor of the user runs."""
    built_in: Any = next(each for each in cls.__mro__ if each.__module__ == "builtins")
    error: BaseException = built_in.__new__(cls, *arguments)
    BaseException.args.__set__(error, tuple(arguments))  # type: ignore[attr-defined]
    slots = _slots(cls)
    for name, value in attributes.items():
        if name in slots:
            slots[name].__set__(error, value)
        else:
            vars(error)[name] = value
    return error
