from collections.abc import Sequence

from typing_extensions import disjoint_base

from paxos.sql.store_file import StoreFile

#: A tree: its hash, its location in the file, and the number of its pages. Only the location differs between nodes.
type _Root = tuple[int, int, int]

@disjoint_base
class Trees:
    """Reads the trees of a file, and verifies each page against its root. One thread at a time may use it.

    Its methods raise ``CorruptState``, or the ``OSError`` of the file.
    """

    def __init__(self, file: StoreFile) -> None: ...
    def use(self, file: StoreFile | None) -> None:
        """Switches to another descriptor, or to none. Empties the cache."""
    def read(self, root: _Root, first: int, count: int) -> bytes:
        """Returns the requested pages, or fewer at the end of the tree."""
    def path(self, root: _Root, number: int) -> list[int]:
        """Returns the slots from the root down to a page."""
    def beyond(self, root: _Root, first: int, limit: int) -> list[int]:
        """Returns which of the 256 pages from ``first`` on must be rewritten so that they use only slots below ``limit``."""
    def release(self) -> None:
        """Ends the pin of :meth:`look`."""
    def pins(self, before: int = ...) -> list[int]:
        """Returns the generations that other descriptors have pinned, the newest first. Stops early if there are many."""
    def is_pinned_before(self, generation: int) -> bool: ...
    def look(self) -> tuple[bool, int, bytes, _Root]:
        """Pins the published state. Returns whether it is served, its position, its base and its root."""

@disjoint_base
class Slots(Trees):
    """Also writes trees, and knows which slots are free. A new tree is held, and shares slots with the old one."""

    @property
    def generation(self) -> int:
        """The generation of the published head."""
    @property
    def used(self) -> int:
        """The slots of the heads and of the held trees."""
    @property
    def end(self) -> int:
        """The slots of the file."""
    @property
    def own_pins(self) -> dict[object, int]:
        """The generation of each reader of the node itself. Unlike other pins, these are never ignored."""
    def adopt(self, generation: int, end: int, roots: Sequence[_Root]) -> None:
        """Holds the trees of a durable head. Readers of earlier generations may still need all other slots."""
    def put(self, root: _Root, numbers: Sequence[int], pages: bytes, size: int) -> _Root:
        """Returns a tree with up to 256 pages replaced or added. Raises ValueError unless they ascend and leave no hole."""
    def patch(self, root: _Root, entries: bytes, differences: bytes, last: int, size: int | None) -> _Root | None:
        """Like ``put``, but for the changes of a writer, which must come after page ``last``. None: they do not fit."""
    def publish(
        self, serving: bool, position: int, base: bytes, root: _Root, dropped: list[_Root], durable: list[int]
    ) -> bytes:
        """Writes and returns the head of the next generation, which lacks the ``dropped`` trees. Empties that list."""
    def collect(self, durable: list[int]) -> None:
        """Frees the dropped slots that are in no ``durable`` or pinned generation. ``publish`` does so now and then.

        Ignores the oldest pins of other processes if these together hold much more than one copy of the store.
        """
    def first_free(self) -> int: ...
    def wipe(self, first: int, count: int) -> None:
        """Overwrites the free ones among these slots with zeros."""
    def cut(self, most: int) -> int:
        """Forgets free slots at the end, and returns their number."""

def hash64(data: bytes, seed: int) -> int:
    """Returns the XXH64."""

def differences(changes: Sequence[tuple[int, bytes, bytes]]) -> tuple[bytes, bytes]:
    """Returns the count and the entries of a write, and the XOR of the old and the new pages."""
