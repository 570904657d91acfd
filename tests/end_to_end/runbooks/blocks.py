"""The blocks of run.md and backup.md, and those of other pages that ask for this run."""

from fences import Block, parse
from sources import TOP

#: The mark of a block that the story must run.
MARK = "`make test-pages` runs it"
WHOLE_PAGES = "docs/how-to/run.md", "docs/how-to/backup.md"
ALL = [
    each
    for page in sorted((TOP / "docs/how-to").glob("*.md"))
    for each in parse(page.read_text(), page.relative_to(TOP).as_posix())
    if each.file in WHOLE_PAGES or each.reason == MARK
]
#: The blocks that the story has asked for.
used: set[Block] = set()


def find(quote: str) -> Block:
    """Returns the one block that has this text. A quote that ends with a line break is the whole block."""
    found = [each for each in ALL if (quote == each.code if quote.endswith("\n") else quote in each.code)]
    assert len(found) == 1, f"one block must have {quote!r}, but these have it: {[*map(str, found)]}"
    return found[0]


def block(quote: str, *replacements: tuple[str, object]) -> str:
    """Returns the text of a block. The replacements are for what a reader must fill in, such as an instance."""
    used.add(found := find(quote))
    code = found.code
    for old, new in replacements:
        assert old in code, f"{found} lacks {old!r}"
        code = code.replace(old, str(new))
    return code
