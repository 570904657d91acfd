"""Inspects a state machine class, for example for the versions that it supports, without calling its code."""

import functools
import inspect
import itertools
from annotationlib import Format, get_annotations
from collections.abc import Callable, Mapping
from typing import Final

from paxos.errors import ConfigError

#: The lowest and the highest state machine version that some code supports.
Span = tuple[int, int]
UNVERSIONED: Final[Span] = 1, 1
_SHORT_CHARS: Final = 40  # characters of a value in a message


def span_text(span: Span) -> str:
    return f"only version {span[0]}" if span[0] == span[1] else f"the versions {span[0]} to {span[1]}"


def known_versions(factory: object) -> Span:
    """Returns the versions that a class supports. Also accepts a mapping of classes, which share their versions.

    Raises ConfigError if the versions are not valid.
    """
    if isinstance(factory, Mapping):
        return max(map(known_versions, factory.values()), default=UNVERSIONED)
    while isinstance(factory, functools.partial):
        factory = factory.func
    versions = getattr(factory, "versions", None)
    if getattr(factory, "commands_of", None) is not None and isinstance(factory, type):
        return UNVERSIONED  # a typed class has no versions, so it may have a table with this name
    if versions is None or hasattr(versions, "__get__"):  # a method or property of this name has another purpose
        return UNVERSIONED
    if (
        not isinstance(versions, tuple | list | range)
        or not versions
        or not all(type(each) is int and 0 < each < 1 << 32 for each in versions)
        or any(b != a + 1 for a, b in itertools.pairwise(versions))
    ):
        name = getattr(factory, "__name__", factory)
        raise ConfigError(
            f"{name}.versions = {versions!r}: list all versions that the code knows, in order, as in (1, 2)"
        )
    return versions[0], versions[-1]


def of_library(cls: type) -> bool:
    return cls.__module__.partition(".")[0] in ("builtins", "paxos")


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Returns the signature of a user's function, even if its annotations cannot be evaluated."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


@functools.lru_cache(maxsize=1024)
def annotated_names(cls: type) -> frozenset[str]:
    """Returns the names that the body of one class annotates, even if their types cannot be evaluated."""
    return frozenset(get_annotations(cls, format=Format.FORWARDREF))


def brief(value: object) -> str:
    """Returns a short text for a message. It runs no code of the user."""
    if type(value) is str or type(value) is bytes:
        return repr(value) if len(value) <= _SHORT_CHARS else f"{value[:_SHORT_CHARS]!r}..."
    if value is None or type(value) in (bool, float) or (type(value) is int and value.bit_length() <= 128):
        return repr(value)
    return f"<{type(value).__name__}>"
