"""The Redis list type."""

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final

#: The most elements in a block. A push or a pop copies one block.
BLOCK_ELEMENTS: Final = 256


class Elements:
    """A list stored in immutable blocks. So a reply can share the blocks, and a pop does not move the whole list.

    Block boundaries differ between nodes. No result may depend on them.
    """

    __slots__ = ("_blocks", "_length")

    def __init__(self, items: Sequence[bytes] = ()) -> None:
        self._blocks: list[tuple[bytes, ...]] = []
        self._length = 0
        self.extend(items)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self._blocks)

    def __reversed__(self) -> Iterator[bytes]:
        return chain.from_iterable(map(reversed, reversed(self._blocks)))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Elements) and [*self] == [*other]

    def extend(self, items: Sequence[bytes]) -> None:
        self._length += len(items)
        for at in range(0, len(items), BLOCK_ELEMENTS):
            block = tuple(items[at : at + BLOCK_ELEMENTS])  # no copy, if ``items`` is a block
            if self._blocks and len(self._blocks[-1]) + len(block) <= BLOCK_ELEMENTS:
                block = self._blocks.pop() + block
            self._blocks.append(block)

    def part(self, start: int, stop: int) -> Elements:
        """Returns the slice ``[start:stop]``. Later changes to this list do not affect the slice."""
        found = Elements()
        for block in self._blocks:
            if stop <= 0:
                break
            if start < len(block):
                found.extend(block[max(start, 0) : stop])
            start, stop = start - len(block), stop - len(block)
        return found

    def pop(self, count: int, left: bool) -> list[bytes]:
        """Removes ``count`` elements at one end, and returns them in the order of removal. The list must be long enough."""
        popped: list[bytes] = []
        end = 0 if left else -1
        while missing := count - len(popped):
            block = self._blocks[end]
            popped += block[:missing] if left else block[-missing:][::-1]
            self._blocks[end] = block[missing:] if left else block[:-missing]
            if not self._blocks[end]:
                del self._blocks[end]
        self._length -= count
        return popped

    def remove(self, element: bytes, most: int, left: bool) -> int:
        """Removes ``element`` up to ``most`` times, beginning at one end. Returns the number of removals."""
        blocks, step, removed = self._blocks, 1 if left else -1, 0
        for at in range(len(blocks))[::step]:
            if removed < most and element in blocks[at]:
                rest = []
                for each in blocks[at][::step]:
                    if removed < most and each == element:
                        removed += 1
                    else:
                        rest.append(each)
                blocks[at] = tuple(rest[::step])
        self._blocks, self._length = [], 0
        for block in blocks:
            self.extend(block)  # joins the blocks that have become small
        return removed
