"""Parses JSON without a loss. The usual parsers round numbers, and keep only the last of two entries with one name."""

import contextlib
import json
import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from typing import Any, Final

from paxos.offline.exports.stored_types import TYPE, VALUE


class Number(float):
    """The nearest float to a ``text``. The type of the field decides later whether that is near enough."""

    def __init__(self, text: str) -> None:
        self.text = text

    def exact(self) -> float:
        """Returns the float if it has the value of the text, or prints as that value. Raises ValueError."""
        number = float(self)
        if repr(number) == self.text:
            return number
        with contextlib.suppress(InvalidOperation):  # the exponent is beyond all limits
            if math.isnan(number) or Decimal(self.text) in (Decimal(repr(number)), Decimal.from_float(number)):
                return number
        advised = self.text.removesuffix(".0")[:80] if self.text.endswith(".0") else number
        raise ValueError(
            f"the number {self.text:.80} would be rounded. Write {advised}, or, if the field allows that class, "
            f'{{"{TYPE}": "decimal.Decimal", "{VALUE}": "{self.text:.80}"}}'
        )


@dataclass
class Invalid:
    """Stands for a part that no field may take. The reader refuses it later, when it can name the field."""

    why: str


def duplicate_in(names: Iterable[str]) -> str:
    """Returns the message for names that are not all different."""
    [(name, _)] = Counter(names).most_common(1)
    return f"it has the name {name!r:.80} twice. Remove one of them"


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any] | Invalid:
    entries = dict(pairs)
    return entries if len(entries) == len(pairs) else Invalid(duplicate_in(name for name, _ in pairs))


def _constant(name: str) -> Invalid:
    return Invalid(f'JSON has no {name}. Write {{"{TYPE}": "float", "{VALUE}": "{name}"}}')


#: Raises ValueError and RecursionError.
parse_json: Final = json.JSONDecoder(parse_float=Number, parse_constant=_constant, object_pairs_hook=_object).decode
