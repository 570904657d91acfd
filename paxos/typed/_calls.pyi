from collections.abc import Callable, Iterable
from typing import Any, final

from typing_extensions import disjoint_base

from paxos.typed.codec._shapes import Shape
from paxos.typed.codec.class_codec import ClassCodec
from paxos.typed.codec.errors import Malformed
from paxos.typed.declarations import ClassRules
from paxos.typed.methods import Method
from paxos.typed.tables._transaction import TableTransaction
from paxos.typed.tables.old_callers import OldCallers

#: The queries that are running, by the id of their state machine.
ANSWERING: dict[int, Method]

@disjoint_base
class MethodOrMaker:
    """A descriptor. An instance gets ``self._bound(machine)``. A class gets ``self._maker(owner)``, which is cached."""

    def __get__(self, machine: Any, owner: type | None = None, /) -> Any: ...

def usual_maker(
    method: object, makes: type, encode: Callable[..., bytes], form: Any, count: int, general: Callable[..., object]
) -> Callable[..., Any]:
    """Returns a fast function that builds a call from ``count`` valid positional arguments. It falls back on ``general``."""

def usual_reader(decode: Callable[[bytes], Any], general: Callable[[object], Any]) -> Callable[[object], Any]:
    """Returns a fast function that decodes a plain result. For any other outcome, it falls back on ``general``."""

@final
class CallPlan:
    """How to read and run the calls with one ``head``. For ``wanted``, see :meth:`Codec.decode_arguments`.

    ``caller`` names the caller's schema, or is empty. The head then ends with the value of that name.
    """

    def __init__(
        self,
        head: bytes,
        method: Any,
        wanted: tuple[str | None, ...],
        names: tuple[str, ...],
        shapes: tuple[Shape, ...],
        run: Callable[..., object],
        caller: str,
    ) -> None: ...
    @property
    def method(self) -> Any: ...
    @property
    def names(self) -> tuple[str, ...]:
        """The names in the head that are parameters of the method."""

    @property
    def run(self) -> Callable[..., object]:
        """Takes the state machine, and a value for each of ``names``."""

@disjoint_base
class Decoder:
    """Decodes calls. Any thread may use it. A subclass defines ``new_plan(head)`` and ``refusal(plan, violation)``."""

    def decode(self, call: bytes, logged: bool = False) -> tuple[CallPlan, list[Any]]:
        """Returns the plan and the arguments. Raises Malformed if the call does not fit. Only new calls have limits."""

class NotUndone(SystemError):
    """A transaction has failed, and its changes may remain. The state machine must not be used again."""

@final
class CommandRunner:
    """Runs the commands and timers of one object, each in a transaction and within the time limit.

    ``refused(error)`` returns the outcome of a call that does not fit the class. ``failed(what, error)`` gets each undeclared
    exception of a command. Without ``failed``, :meth:`run` raises it. Outcomes have frames only if ``stores_frames()``.
    """

    def __init__(
        self,
        machine: object,
        rules: ClassRules,
        transaction: TableTransaction,
        refused: Callable[[Malformed], bytes],
        failed: Callable[[str, BaseException], object] | None,
        old_callers: OldCallers | None = None,
        stores_frames: Callable[[], bool] = ...,
    ) -> None: ...
    def run(self, calls: Iterable[bytes], until: int = ..., full_bytes: int = ...) -> list[bytes]:
        """Runs at least one call, and returns the outcomes. After an exception, a leader must drop the object.

        It begins no further call at the node's time ``until`` in ns, or when the journal has ``full_bytes``.
        """

    def wake(self, name: str, call: Callable[[], object]) -> None:
        """Runs a timer. Raises its exception after the undo, or NotUndone."""

    def ask[T](self, call: Callable[[], T]) -> T:
        """Runs ``wake_at`` like a query."""

def as_query[T](transaction: TableTransaction, machine: object, name: str, call: Callable[[], T]) -> T:
    """Runs code of the user within the time limit. A change of the state raises TypeError, and is taken back."""

@final
class Answerer:
    """Runs the queries of one class. ``calls`` decodes them, and ``results`` encodes their results.

    ``check(root, query)`` raises an error if a query of another class does not suit ``root``. ``refused(root, error)``
    returns the error for a query that does not fit the class.
    """

    is_at_caller: bool
    """Whether the queries run in a client. There, the exception of a signal handler is no outcome of a query."""
    hook_failed: Callable[[str, BaseException], object] | None
    """At a node, it gets each exception of a hook."""

    def __init__(
        self,
        calls: Decoder,
        results: ClassCodec,
        check: Callable[[Any, object], None],
        refused: Callable[[Any, Malformed], Exception],
        transaction: TableTransaction,
        observe: Callable[..., Any] | None,
    ) -> None: ...
    def answer(self, machine: object, queries: Iterable[object]) -> list[object]:
        """Returns a copy of the result for each Query, and the encoded outcome for each query in bytes."""

def first_without_head(values: Iterable[bytes]) -> bytes | None:
    """Returns the first value that does not begin like a call: ``method(parameter,parameter)``."""
