from collections.abc import Callable, Iterator
from typing import Any, Final, TypeVar, final

from typing_extensions import disjoint_base

from paxos.codec.row_codec import RowCodec
from paxos.machine.tables._rows import Rows

_T = TypeVar("_T")

#: By the id of each state machine that has a table.
TRANSACTIONS: Final[dict[int, Transaction]]

@disjoint_base
class BaseTable:
    """The compiled part of :class:`paxos.Table`. ``name`` is such as ``Shop.products``."""

    _rows: Rows
    _codec: RowCodec
    _name: str
    _key_type: Any
    def __init__(self, transaction: Transaction, name: str, key_type: Any, key_text: str, codec: RowCodec) -> None: ...
    def __len__(self) -> int: ...
    def __contains__(self, key: object, /) -> bool: ...
    def _bound(self, key: object, is_prefix: bool) -> bytes: ...
    def _scan(self, low: bytes, high: bytes | None, reverse: bool, keys: bool, rows: bool) -> Iterator[Any]:
        """Yields keys, rows, or pairs of both, from ``low`` on and before ``high``."""

    def _is_used(self) -> bool:
        """Whether the open transaction has used a row."""

@final
class Transaction:
    """The transactions of one state machine, one after the other. It does not undo the ``exempt`` attributes.

    It keeps no reference to the state machine, which could then never be freed.
    """

    def __init__(self, codec: RowCodec, exempt: frozenset[str]) -> None: ...
    @property
    def tables(self) -> dict[str, Any]: ...
    #: If True, only :meth:`begin` opens a transaction, and no table changes outside of one.
    has_node: bool
    #: A checksum of the writes of the commands since it was set to 0.
    written: int
    def close(self) -> None:
        """Lets go of the tables, so that their memory does not wait for the garbage collector."""

    def checksum(self) -> int:
        """Returns a checksum of all rows of all tables. It reads no row."""

    def accept_attributes(self, machine: object) -> int:
        """Makes the present attributes those to which :meth:`undo` goes back. Raises TypeError if one can change in place."""

    def begin(self, machine: object, defers: bool = True) -> int:
        """Opens a transaction for this thread. Unless it ``defers``, events and effects do not wait for its commit."""

    def commit(self, machine: object) -> int:
        """Stores the rows, and runs the deferred actions. After an exception, call :meth:`undo`."""

    def undo(self, machine: object) -> int: ...
    def run(self, machine: object, call: Callable[[], _T]) -> _T:
        """Calls a function in a new transaction."""

    def call(self, function: Callable[..., _T], machine: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> _T:
        """Calls a command as a method: within the open transaction, or in a new one."""

    def ask(self, function: Callable[..., _T], machine: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> _T:
        """Calls a query as a method."""

    def defer(self, action: Callable[[], object]) -> None:
        """Calls a function after the commit of the open transaction, or at once if none is open."""
