"""The numbered conversions of a class, and which of them lie between two releases (rule 38).

``upgrade_from_2`` is the second conversion, and ``downgrade_to_2`` is its reverse. A state has been through all conversions up to
the highest number in the class that holds it. So the old and the new schema are enough to determine which methods run.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from paxos.machine.codec.hints import signature_of

#: Without a number, the method is the first conversion.
CONVERT: Final = "upgrade_from"
REVERSE: Final = "downgrade_to"
_NAME: Final = re.compile(rf"{CONVERT}|({CONVERT}|{REVERSE})_\d+")
_MISSPELLED: Final = re.compile(r"(up|down)grade_?(from|to)_?v?\d*")


class Steps(NamedTuple):
    """The steps that prepare a state for new code, beyond matching attributes by name."""

    up: tuple[str, ...] = ()
    """The conversions that run. They are methods of the class that gets the state."""
    down: tuple[str, ...] = ()
    """The reverse conversions that run. They are methods of the class that holds the state now."""
    drop: tuple[str, ...] = ()
    """The attributes and fields whose values may be lost, such as ``limit`` and ``Order.note``."""
    only_defaults: bool = False
    """Whether the conversion must fail if a value in ``drop`` differs from its default."""


def is_step(name: str) -> bool:
    """Whether a name is that of a conversion, or of a reverse."""
    return _NAME.fullmatch(name) is not None


def _number(name: str) -> int:
    return 1 if name == CONVERT else int(name.rpartition("_")[2])


def methods_of(owner: type) -> dict[str, Any]:
    """Returns the conversions and their reverses by name. A removed conversion that still reserves its number is None."""
    found = {name: each for base in owner.__mro__[::-1] for name, each in vars(base).items() if is_step(name)}
    return {name: found[name] for name in sorted(found) if found[name] or name.startswith(f"{CONVERT}_")}


def next_name(owner: type) -> str:
    """Returns the name that the next conversion of a class should have."""
    return f"{CONVERT}_{max(map(_number, methods_of(owner)), default=0) + 1}"


def check_methods(owner: type, *, on_disk: bool) -> None:
    """Raises TypeError if a conversion has a wrong name or signature, or if the numbering has a gap."""
    methods = methods_of(owner)
    for name in filter(_MISSPELLED.fullmatch, dir(owner)):
        method = inspect.getattr_static(owner, name)
        if not is_step(name) and _has_form(method) and (name[-1].isdigit() or "old" in signature_of(method).parameters):
            raise TypeError(f"{owner.__name__}.{name} would never run. Use a name such as {CONVERT}_1 or {REVERSE}_1")
    numbers = [_number(name) for name in methods if name.startswith(CONVERT)]
    for name, method in methods.items():
        what, number = f"{owner.__name__}.{name}", _number(name)
        if method is None and on_disk:
            raise TypeError(f"{what} must stay a method, because a new group on disk runs all conversions")
        if method is not None and not _has_form(method):
            raise TypeError(f"{what} must be a plain method: `def {name}(self, old: Any) -> None`")
        if not number or numbers.count(number) != 1:
            raise TypeError(
                f"{what}: each number from 1 on belongs to exactly one conversion, and `{CONVERT}` has the number 1. "
                f"The reverse of {CONVERT}_2 is {REVERSE}_2"
            )
        if number - 1 not in numbers and number > (1 if on_disk else min(numbers)):
            raise TypeError(f"{what} follows a gap: add {CONVERT}_{number - 1}, or give it the next free number")


def _has_form(method: Any) -> bool:
    is_lazy = inspect.iscoroutinefunction(method) or inspect.isgeneratorfunction(method)
    return inspect.isfunction(method) and not is_lazy and len(signature_of(method).parameters) == 2


class Conversions:
    """The conversions in a schema. ``text`` lists ``name=checksum`` for each method. A method set to None has no checksum."""

    def __init__(self, text: str) -> None:
        pairs = [each.partition("=")[::2] for each in text.split()]
        self._up = {_number(name): name for name, checksum in pairs if checksum and name.startswith(CONVERT)}
        self._down = {_number(name): name for name, _ in pairs if name.startswith(REVERSE)}
        self._checksums = {_number(name): checksum for name, checksum in pairs if name.startswith(CONVERT)}
        #: The number of conversions that a state of this schema has been through.
        self.count = max(self._checksums, default=0)

    def steps_to(self, new: Conversions, count: int | None = None) -> Steps:
        """Returns the methods that prepare this state for ``new`` code, or for ``count`` of its conversions. Raises TypeError."""
        count = new.count if count is None else count
        up, down = range(self.count + 1, count + 1), range(self.count, count, -1)
        if gap := [number for number in up if number not in new._up]:
            raise TypeError(
                f"the state has not had {CONVERT}_{gap[0]}, and this code lacks that method. Put it back, or first deploy a "
                f"release that has it. If there never was one, give your next conversion the number {gap[0]}"
            )
        if lacking := self.lacking_reverses(count):
            raise TypeError(
                f"the state has had a conversion whose code has no reverse {lacking[-1]}. To undo it, keep that "
                f"conversion, and deploy a release whose {CONVERT}_{self.count + 1} converts the state back. To remove "
                f"only the method, keep its number with the line `{CONVERT}_{self.count} = None`"
            )
        return Steps(tuple(new._up[each] for each in up), tuple(self._down[each] for each in down))

    def lacking_reverses(self, count: int) -> list[str]:
        """Returns the reverse methods that are missing for a rollback to the state after ``count`` conversions."""
        return [f"{REVERSE}_{number}" for number in range(count + 1, self.count + 1) if number not in self._down]

    def check_count(self, new: Conversions) -> None:
        """Raises TypeError if ``new`` has fewer conversions: it could be older code, or newer code that deleted the methods."""
        if new.count < self.count:
            raise TypeError(
                f"the state has had conversion {self.count}, which this code lacks. If you have only removed the method, keep "
                f"its number with the line `{CONVERT}_{self.count} = None` in the class. If this code expects the state from "
                f"before that conversion, `paxos admin rollback` must have undone it. Or undo it with {CONVERT}_{self.count + 1}"
            )

    def edits_in(self, new: Conversions) -> Iterator[str]:
        """Yields a warning for each conversion that ``new`` has edited. Raises TypeError if one may be replaced or renumbered."""
        later = {new._checksums[number]: name for number, name in new._up.items() if number > self.count}
        for number, checksum in self._checksums.items():
            if new._checksums.get(number) == checksum:
                continue
            if checksum in later:
                raise TypeError(
                    f"{later[checksum]} has run already, as conversion {number}. Give it that number again, and give higher "
                    "numbers only to conversions that have not run"
                )
            if new._up.get(number) == CONVERT:
                raise TypeError(
                    f"{CONVERT} has changed, but the state has had it already. If it is still the same conversion, name it "
                    f"{CONVERT}_1: it does not run again. If it is a new one, name it {CONVERT}_{self.count + 1}"
                )
            if number in new._up:
                yield (
                    f"{new._up[number]} has changed, but does not run again where it has run, except after a rollback. A "
                    f"new conversion needs the name {CONVERT}_{new.count + 1}"
                )
