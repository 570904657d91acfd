"""The numbered conversions of a class, and which of them lie between two releases (rule 38).

``upgrade_from_2`` is the second conversion, and ``downgrade_to_2`` is its reverse. A state has been through all conversions up to
the highest number in the class that holds it. So the old and the new schema are enough to determine which methods run.
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple, TypeVar

from paxos.machine.codec.hints import signature_of

F = TypeVar("F", bound=Callable[..., None])

CONVERT: Final = "upgrade_from"
REVERSE: Final = "downgrade_to"
#: In counts and obstacles, this name stands for the private attributes of all recipes that a class derives from.
RECIPES: Final = "recipes"
_NAME: Final = re.compile(rf"({CONVERT}|{REVERSE})_\d+")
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


class Names(NamedTuple):
    """The attributes and fields that one conversion or reverse may touch; see :func:`conversion`."""

    renames: Mapping[str, str] = {}
    changes: tuple[str, ...] = ()
    drops: tuple[str, ...] = ()
    restores: tuple[str, ...] = ()
    """Only for a reverse: the names that its conversion has dropped."""
    is_reverse: bool = False

    def __str__(self) -> str:
        given = {"renames": self.renames, "changes": self.changes, "drops": self.drops}
        parts = [f"{key}={json.dumps(each, ensure_ascii=False)}" for key, each in given.items() if each]
        return f"@paxos.conversion({', '.join(parts)})"

    def allowing(self, more: Iterable[str]) -> Names:
        """Returns a copy with more names in ``changes``."""
        return self._replace(changes=(*dict.fromkeys([*self.changes, *more]),))


def full_name(kind: str, field: str) -> str:
    """Returns a name such as ``Order.price``. The state machine's own class has the empty name."""
    return f"{kind}.{field}" if kind else field


def conversion(
    *, renames: Mapping[str, str] | None = None, changes: Iterable[str] = (), drops: Iterable[str] = ()
) -> Callable[[F], F]:
    """Names all existing data that a method such as ``upgrade_from_2`` touches. An upgrade refuses any other change.

    A name is an attribute of the state machine, such as ``"orders"``, or a field of a class and its subclasses, such as
    ``"Order.price"``. New attributes and fields need no name. The reverse ``downgrade_to_2`` inherits the names, and may add its
    own ``changes`` and ``drops``. See docs/how-to/change-your-code.md.

    :param renames: old and new names, as in ``{"Order.customer": "buyer"}``. The library moves the values, also in a rollback.
    :param changes: the names that may get another value or type. The name of a table, a dict or a list allows added and
        removed rows, but the fields of its rows need their own names. The content of an inherited recipe needs no name.
    :param drops: the names whose values the new state does not get. The method can still read them from ``old``.
    :raises TypeError: an argument has another form, or the method is not a conversion.
    """
    names = Names(dict(renames or {}), tuple(changes), tuple(drops))
    given = [*names.renames, *names.renames.values(), *names.changes, *names.drops]
    if isinstance(changes, str) or isinstance(drops, str) or not all(isinstance(each, str) for each in given):
        raise TypeError('paxos.conversion takes lists of names, as in @paxos.conversion(changes=["Order.price"])')
    moved = {old: new.removeprefix(f"{old.rpartition('.')[0]}.") for old, new in names.renames.items()}

    def mark(method: F) -> F:
        if not is_step(method.__name__) or (moved and method.__name__.startswith(REVERSE)):
            raise TypeError(f"{names} belongs on a method such as {CONVERT}_1, and not on {method.__name__}")
        vars(method)["_paxos_names"] = Names(moved, (*sorted(names.changes),), (*sorted(names.drops),))
        return method

    return mark


def written_names(owner: type, step: str) -> Names:
    """Returns the names in the decorator of a method."""
    return getattr(getattr(owner, step, None), "_paxos_names", Names())


def names_of(owner: type, step: str) -> Names:
    """Returns the names of a method. A reverse also has those of its conversion, in the other direction."""
    own = written_names(owner, step)
    if step.startswith(CONVERT):
        return own
    forward = written_names(owner, step.replace(REVERSE, CONVERT))
    earlier = {full_name(old.rpartition(".")[0], new): old for old, new in forward.renames.items()}
    renames = {new: old.rpartition(".")[2] for new, old in earlier.items()}
    changes = (*(earlier.get(each, each) for each in forward.changes), *own.changes)
    return Names(renames, changes, own.drops, forward.drops, is_reverse=True)


def implied_reverses(owner: type) -> Iterator[str]:
    """Yields the reverses that a class need not define, because their conversions only rename."""
    for step, method in methods_of(owner).items():
        names, reverse = written_names(owner, step), step.replace(CONVERT, REVERSE)
        # The content of a recipe needs no name, so any code in the method may have changed it.
        is_unsure = method and hasattr(owner, "upgrade_items") and inspect.unwrap(method).__code__.co_names
        if names.renames and not (names.changes or names.drops or is_unsure or getattr(owner, reverse, None)):
            yield reverse


def is_step(name: str) -> bool:
    """Whether a name is that of a conversion, or of a reverse."""
    return _NAME.fullmatch(name) is not None


def _number(name: str) -> int:
    return int(name.rpartition("_")[2])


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
        if is_step(name) or not _has_form(method):
            continue
        if name == CONVERT or name[-1].isdigit() or "old" in signature_of(method).parameters:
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
                f"{what}: each number from 1 on belongs to exactly one conversion. "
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
                f"only the method, keep its number with the line `{CONVERT}_{self.count} = None`. If the conversion has failed "
                "in another group, first deploy a release that corrects it, and run `paxos admin upgrade`"
            )
        return Steps(tuple(new._up[each] for each in up), tuple(self._down[each] for each in down))

    def lacking_reverses(self, count: int) -> list[str]:
        """Returns the reverse methods that are missing for a rollback to the state after ``count`` conversions."""
        return [f"{REVERSE}_{number}" for number in range(count + 1, self.count + 1) if number not in self._down]

    def ends_within(self, later: Conversions) -> bool:
        """Whether ``later`` code still has the last of these conversions, unedited."""
        return self._checksums.get(self.count) == later._checksums.get(self.count)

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
            if number in new._up:
                yield (
                    f"{new._up[number]} has changed, but does not run again where it has run, except after a rollback. A "
                    f"new conversion needs the name {CONVERT}_{new.count + 1}"
                )
