from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, Self, final

from typing_extensions import disjoint_base

from paxos.errors import VersionRefused
from paxos.typed._call_context import CallContexts
from paxos.typed._call_limit import CallLimit
from paxos.typed.codec._shapes import Shape
from paxos.typed.tables._entries import Entries
from paxos.typed.tables._index_keeper import IndexKeeper
from paxos.typed.tables._journal import Journal
from paxos.typed.tables._keys import RangeEnd
from paxos.typed.tables._rows import Rows
from paxos.typed.tables.class_indexes import ClassIndexes
from paxos.typed.tables.index import IndexSpec
from paxos.typed.tables.key_order import KeyOrder
from paxos.typed.tables.narrowing import RowCheck
from paxos.typed.tables.row_codec import RowCodec
from paxos.typed.tables.stored import StoredState

#: By the id of each typed state machine.
TRANSACTIONS: Final[dict[int, TableTransaction]]

@final
class RowStore:
    """The storage behind a table. ``name`` looks like ``Shop.products``."""

    rows: Final[Rows]
    codec: Final[RowCodec]
    name: Final[str]
    key_type: Final[Any]
    specs: Final[dict[str, IndexSpec]]
    orders: Final[dict[str, KeyOrder | None]]
    """By the name of the index. "" stands for the table."""
    check: Final[RowCheck | None]
    indexes: Final[list[Entries]]
    def __init__(
        self, transaction: TableTransaction, name: str, stored_name: str, key_type: Any, key_text: str, shape: Shape,
        specs: Iterable[IndexSpec],
    ) -> None: ...  # fmt: skip
    def load(self, rows: Rows, source: ClassIndexes, keepers: list[IndexKeeper]) -> None:
        """Replaces the content, which no undo brings back. An open transaction must not have used a row of the table."""

    def entries(self, spec: IndexSpec) -> Entries:
        """Returns an index, with the changes of this thread's transaction. Equal declarations share one index.

        Raises VersionRefused if it is not complete. An object that writes must get each index before its first transaction.
        """

    def why_unreadable(self, key: object) -> str:
        """Returns why the class cannot hold a row, or "". Unlike a read, this does not refuse the call."""

    def has_only_unknown_classes(self, key: object) -> bool:
        """Whether a row has a class or a key of a TypedDict that this release lacks, but no value in a hidden field."""

    def put(self, key: object, row: object) -> None:
        """Assigns a row, even under a key that is too long for a command. An export of an earlier release may have one."""

    def clear(self) -> None: ...
    def location(self, encoded: bytes) -> str: ...
    def encoded(self, key: object, is_bound: bool = False, is_prefix: bool = False) -> bytes: ...
    def decoded_key(self, key_type: Any, encoded: bytes) -> Any: ...
    def fetch(self, key: bytes, data: bytes) -> Any: ...
    def scan(
        self, low: bytes, high: bytes | None, reverse: bool, keys: bool, rows: bool, stop: RangeEnd | None,
        order: KeyOrder | None,
    ) -> Iterator[Any]:  # fmt: skip
        """Yields keys, rows, pairs of both, or None, from ``low`` on and before ``high``. Skips the gaps of ``stop``."""

    def scan_index(
        self, spec: IndexSpec, low: bytes, high: bytes | None, reverse: bool, keys: bool, rows: bool, stop: RangeEnd | None,
        order: KeyOrder | None,
    ) -> Iterator[Any]: ...  # fmt: skip

@disjoint_base
class BaseTable:
    """The compiled methods of :class:`paxos.Table`."""

    _order: KeyOrder | None
    def __new__(cls, store: RowStore) -> Self: ...
    def __len__(self) -> int: ...
    def __contains__(self, key: object, /) -> bool: ...
    def __getitem__(self, key: Any, /) -> Any: ...
    def __setitem__(self, key: Any, row: Any, /) -> None: ...
    def __delitem__(self, key: Any, /) -> None: ...

def store_of(table: BaseTable) -> RowStore: ...
def page_of(
    rows: list[Rows], low: bytes, high: bytes | None, reverse: bool, stop: RangeEnd | None, order: KeyOrder | None,
    most_rows: int, most_bytes: int,
) -> tuple[list[bytes], bool]: ...  # fmt: skip

@final
class TableTransaction:
    """The transactions of one state machine, one after the other.

    ``refusal(name, value)`` returns the message for an attribute that is not ``annotated``, or that can change in place.

    It keeps no reference to the state machine, because that would keep the state machine alive for ever.
    """

    codec: Final[RowCodec]
    hidden: StoredState
    """The state with the very rows of all tables. Commands do not update its attributes, but a view does."""
    kept: dict[str, bytes]
    """The bytes of each attribute whose objects may have hidden fields. A commit keeps them up to date."""
    unreadable: dict[str, str]
    """The reason for each attribute whose stored value the object does not get."""
    unknown_in_attributes: dict[str, set[tuple[str, str]]]
    """The result of :meth:`RowCodec.unknown_in` for each attribute. Any call may have read it."""
    fallbacks: dict[str, bytes]
    """The value that an attribute gets after ``del``, if the class body does not have the recorded default."""
    has_node: bool
    """If True, only :meth:`begin` opens a transaction, and no table changes outside of one."""
    journal: Journal | None
    limit: CallLimit
    contexts: CallContexts
    least_allowance: int
    """About how many bytes of rows are held between two releases. Only tests change it. Below 0, each use of a row releases."""
    def __init__(self, codec: RowCodec, annotated: frozenset[str], refusal: Callable[[str, object], str]) -> None: ...
    @property
    def tables(self) -> dict[str, Any]: ...
    def use(self, codec: RowCodec, has_changed: bool, checks: dict[str, RowCheck]) -> None:
        """Replaces the codec, also in the tables. A :class:`View` explains the arguments."""

    def refuse(self, why: str) -> VersionRefused:
        """Returns the error for a value that the class cannot hold. The running call fails, even if it catches the error."""

    def is_open(self) -> bool: ...
    def emit(self, topic: bytes, data: bytes) -> None:
        """Writes an event of the open transaction to the journal."""

    def close(self) -> None:
        """Lets go of the tables, so that their memory does not wait for the garbage collector."""

    def checksum(self) -> int:
        """Returns a checksum of all rows of all tables. It reads no row."""

    def accept_attributes(self, machine: object) -> int:
        """Saves the current attributes for :meth:`undo` to restore. Raises TypeError if one is mutable or not annotated."""

    def begin(self, machine: object) -> int:
        """Opens a transaction for this thread."""

    def commit(self, machine: object) -> int:
        """Stores the rows, and runs the deferred actions. After an exception, call :meth:`undo`."""

    def rehearse(self, machine: object) -> None:
        """Checks the changed rows as :meth:`commit` does. Then it undoes all changes, and the transaction stays open."""

    def undo(self, machine: object) -> int: ...
    def run[T](self, machine: object, call: Callable[[], T]) -> T:
        """Calls a function in a new transaction."""

    def call[T](self, function: Callable[..., T], machine: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> T:
        """Calls a command as a method: within the open transaction, or in a new one."""

    def ask[T](self, function: Callable[..., T], machine: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> T:
        """Calls a query as a method."""

    def defer(self, action: Callable[[], object]) -> None:
        """Calls a function after the commit, or at once outside of a command."""
