from collections.abc import Callable, Iterable
from typing import Any, final

from typing_extensions import disjoint_base

from paxos.codec._shapes import Shape
from paxos.codec._values import Codec
from paxos.codec.errors import Malformed, Unstorable

def usual_maker(
    method: object, makes: type, encode: Callable[..., bytes], form: Any, count: int, general: Callable[..., object]
) -> Callable[..., Any]:
    """Returns a function that makes a call from ``count`` valid arguments without keywords. ``general`` gets all others."""

def usual_reader(decode: Callable[[bytes], Any], general: Callable[[object], Any]) -> Callable[[object], Any]:
    """Returns a function that decodes a plain result. ``general`` gets all other outcomes."""

@final
class Plan:
    """How to read and run the calls with one ``head``. For ``wanted``, see :meth:`Codec.decode_arguments`."""

    def __init__(
        self,
        head: bytes,
        method: Any,
        wanted: tuple[str | None, ...],
        names: tuple[str, ...],
        shapes: tuple[Shape, ...],
        run: Callable[..., object],
    ) -> None: ...
    @property
    def method(self) -> Any: ...
    @property
    def names(self) -> tuple[str, ...]:
        """The parameters in the head that the method has."""

    @property
    def run(self) -> Callable[..., object]:
        """Takes the state machine, and a value for each of ``names``."""

@disjoint_base
class Decoder:
    """Decodes calls. Any thread may use it. A subclass defines ``new_plan(head)`` and ``refusal(plan, misfit)``."""

    def __init__(self, table: Codec) -> None: ...
    def decode(self, call: bytes) -> tuple[Plan, list[Any]]:
        """Returns the plan and the arguments. Raises Malformed if the call does not fit. That depends only on the schema."""

    def apply(
        self,
        machine: object,
        calls: Iterable[bytes],
        encode: Callable[[object, bool], bytes],
        refused: Callable[[Malformed], bytes],
        raised: Callable[[BaseException], bytes],
        unsendable: Callable[[object, Unstorable], bytes],
    ) -> list[bytes]:
        """Runs commands, and returns their outcomes. An exception that a command does not declare ends the call."""
