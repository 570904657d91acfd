"""Finds out what the code of a state machine knows and needs, without calling it."""

from __future__ import annotations

import dis
import functools
import hashlib
import itertools
from collections.abc import Iterator, Mapping
from types import CodeType, FunctionType
from typing import Final

from paxos.errors import ConfigError

__all__ = ["UNVERSIONED", "Span", "fingerprint", "known_versions", "span_text", "uses_time"]

#: The lowest and the highest version of the rules that some code knows.
Span = tuple[int, int]
UNVERSIONED: Final[Span] = 1, 1
_PLAIN: Final = (int, float, str, bytes, bool, type(None))


def span_text(span: Span) -> str:
    return f"only version {span[0]}" if span[0] == span[1] else f"the versions {span[0]} to {span[1]}"


def known_versions(factory: object) -> Span:
    """Returns the versions that a class knows, or that all classes with versions in a mapping know.

    Raises ConfigError if the versions are not valid.
    """
    if isinstance(factory, Mapping):
        spans = {known_versions(each) for each in factory.values()} - {UNVERSIONED}
        if len(spans) > 1:
            raise ConfigError(
                "the state machines of a group share one version, so give them the same `versions`. Now they know "
                + " and ".join(map(span_text, sorted(spans)))
            )
        return spans.pop() if spans else UNVERSIONED
    while isinstance(factory, functools.partial):
        factory = factory.func
    versions = getattr(factory, "versions", None)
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


def _codes(found: object) -> Iterator[CodeType]:
    """Yields the code of an attribute of a class, also behind decorators and in nested functions."""
    if isinstance(found, CodeType):
        yield found
        for constant in found.co_consts:
            yield from _codes(constant)
    elif isinstance(found, property):
        yield from _codes(found.fget)
    elif hasattr(type(found), "__get__"):
        if isinstance(found, FunctionType):
            yield from _codes(found.__code__)
        yield from _codes(getattr(found, "__wrapped__", None))


@functools.lru_cache(maxsize=256)
def uses_time(kind: type) -> bool:
    """Whether a class of state machines needs the agreed time: it says so, or has ``wake_at``, or reads ``self.now``."""
    own = [vars(each) for each in kind.__mro__ if each.__module__ not in ("builtins", "paxos.statemachine")]
    if getattr(kind, "uses_time", False) or any("wake_at" in each for each in own):
        return True
    if any("now" in each or "now" in each.get("__annotations__", ()) for each in own):
        return False  # the class has its own attribute of this name
    uses = {
        step.opname
        for each in own
        for found in each.values()
        for code in _codes(found)
        if "now" in code.co_names
        for before, step in itertools.pairwise(dis.get_instructions(code))
        if step.argval == "now" and before.argrepr.endswith("self")
    }
    return uses == {"LOAD_ATTR"}


@functools.lru_cache(maxsize=256)
def fingerprint(kind: type) -> str:
    """Returns a checksum of the methods and constants of a class. It depends on the version of Python.

    It ignores comments, docstrings, queries and the classes of this library. It does not see code outside the class.
    """
    digest = hashlib.blake2b(digest_size=8)
    for each in kind.__mro__:
        if each.__module__.partition(".")[0] in ("builtins", "paxos"):
            continue
        for name, found in sorted(vars(each).items()):
            if name in ("read", "read_batch", "validate") or getattr(type(found), "only_reads", False):
                continue
            if type(found) in _PLAIN and not name.startswith("__"):
                digest.update(ascii((name, found)).encode())
            for step in itertools.chain.from_iterable(map(dis.get_instructions, _codes(found))):
                digest.update(ascii((name, step.opname, type(step.argval) in _PLAIN and step.argval)).encode())
    return digest.hexdigest()
