from collections.abc import Callable, Iterable
from types import GenericAlias
from typing import Any, Generic, TypeVar, final

from typing_extensions import disjoint_base

from paxos.machine.codec._shapes import Shape
from paxos.machine.codec._values import Codec
from paxos.machine.codec.class_codec import ClassCodec
from paxos.machine.codec.errors import Malformed, Unstorable
from paxos.machine.methods import Method
from paxos.machine.tables._transaction import TableTransaction

_R_co = TypeVar("_R_co", covariant=True)

#: The queries that are running, by the id of their state machine.
ANSWERING: dict[int, Method]

@disjoint_base
class EncodedCall:
    """A method with its encoded arguments: the base class of commands and queries."""

    def __init__(self, method: Method, data: bytes) -> None: ...
    @property
    def method(self) -> Method: ...
    @property
    def data(self) -> bytes: ...

@final
class Query(EncodedCall, Generic[_R_co]):
    """A call of a query, ready for ``node.read(Bank.balance("alice"))``."""

    def __class_getitem__(cls, item: Any, /) -> GenericAlias: ...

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
        """The names in the head that are parameters of the method."""

    @property
    def run(self) -> Callable[..., object]:
        """Takes the state machine, and a value for each of ``names``."""

@final
class Emitting:
    """The state that ``emit`` shares with the code that runs a command."""

    allowed: bool
    """Whether a command or ``wake`` runs now."""

@disjoint_base
class Decoder:
    """Decodes calls. Any thread may use it. A subclass defines ``new_plan(head)`` and ``refusal(plan, misfit)``."""

    def __init__(self, codec: Codec, limited: Codec) -> None: ...
    def decode(self, call: bytes, logged: bool = False) -> tuple[CallPlan, list[Any]]:
        """Returns the plan and the arguments. Raises Malformed if the call does not fit. Only new calls have limits."""

    def apply(
        self,
        encode: Callable[[object, bool], bytes],
        refused: Callable[[Any, Malformed], bytes],
        raised: Callable[..., bytes],
        unsendable: Callable[[object, Unstorable], bytes],
        emitting: Emitting,
        transaction: TableTransaction,
        root: object,
        machine: object,
        calls: Iterable[bytes],
    ) -> list[bytes]:
        """Runs commands in ``machine``, and returns their outcomes. An exception that a command does not declare ends the call.

        ``refused`` gets ``root``: the object of the newest version.
        """

@final
class Answerer:
    """Runs the queries of one class. ``calls`` decodes them, and ``results`` encodes their results.

    ``check(root, query)`` raises an error if a query of another class does not suit ``root``. ``refused(root, error)``
    returns the outcome of a query that the class lacks, or raises an error.
    """

    def __init__(
        self,
        calls: Decoder,
        results: ClassCodec,
        check: Callable[[Any, object], None],
        refused: Callable[[Any, Malformed], bytes],
        transaction: TableTransaction,
    ) -> None: ...
    def answer(self, root: object, machine: object, queries: Iterable[object]) -> list[object]:
        """Returns a copy of the result for each Query, and the encoded outcome for each query in bytes.

        ``root`` is the state machine that the node created, and ``machine`` is the object of the code in force.
        """
