"""The code blocks of a Markdown page, with their marks; see tests/end_to_end/docs/test_docs.py."""

import re
from dataclasses import dataclass


@dataclass(frozen=True)
class Block:
    file: str
    line: int
    language: str
    code: str
    reason: str | None  # why the block is not run
    continued: bool = False

    def __str__(self) -> str:
        return f"{self.file}:{self.line}"


def parse(text: str, file: str) -> list[Block]:
    """The fenced blocks of a Markdown text. A fence that is not closed and a mark without a reason are errors."""
    blocks: list[Block] = []
    fence: tuple[int, str, str] | None = None
    code: list[str] = []
    reason: str | None = None
    continued = False
    for number, line in enumerate(text.splitlines(), 1):
        if fence is not None:
            if line.strip() == fence[2]:
                blocks.append(Block(file, fence[0], fence[1], "\n".join(code) + "\n", reason, continued))
                fence, code, reason, continued = None, [], None, False
            else:
                code.append(line)
        elif found := re.match(r"^(```+)\s*([\w-]*)", line):
            fence = (number, found[2], found[1])
        elif found := re.match(r"^<!--\s*no-run:?\s*(.*?)\s*-->$", line):
            assert found[1], f"{file}:{number}: no-run needs a reason"
            reason = found[1]
        elif re.match(r"^<!--\s*continued\s*-->$", line):
            continued = True
        elif line.strip():
            reason, continued = None, False
    assert fence is None, f"{file}:{fence[0] if fence else 0}: this fence is not closed"
    return blocks
