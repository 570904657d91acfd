"""The compiled modules contain the prefetches of their sources.

A prefetch changes no result, so a compiler may remove it, and no other test would notice. GCC has done so.
"""

import re
import subprocess
from pathlib import Path

import pytest

from mutation.mutating import PACKAGE, SUFFIX, extent, without_comments

pytestmark = pytest.mark.slow

INSTRUCTION = re.compile(r"\t(prefetch\w*|prfu?m)\s")  # x86 and ARM


def inline_functions() -> dict[str, str]:
    """Returns the text of each function that a .pxd file defines."""
    texts = [without_comments(path.read_text()) for path in PACKAGE.rglob("*.pxd")]
    return {
        name: text[slice(*extent(text, name))]
        for text in texts
        for name in re.findall(r"^cdef inline [^\n(]*?(\w+)\(", text, re.MULTILINE)
    }


def written(source: Path, inline: dict[str, str]) -> int:
    """Counts the calls of ``prefetch`` in a module, and in the inline functions that it uses."""
    texts, unused = [without_comments(source.read_text())], dict(inline)
    for text in texts:
        texts += [unused.pop(name) for name in re.findall(r"(\w+)\(", text) if name in unused]
    return len(re.findall(r"\bprefetch\(", "".join(texts)))


def compiled(source: Path) -> int:
    # objdump comes with the assembler that the C compiler needs.
    return len(INSTRUCTION.findall(subprocess.check_output(["objdump", "-d", source.with_suffix(SUFFIX)], text=True)))


def test_the_compiler_has_kept_the_prefetches() -> None:
    inline = inline_functions()
    wanted = {source: calls for source in PACKAGE.rglob("*.pyx") if (calls := written(source, inline))}
    assert wanted, "no module calls prefetch"
    lost = [
        f"{source.name} has {calls} calls of prefetch, but only {found} such instructions"
        for source, calls in wanted.items()
        if (found := compiled(source)) < calls
    ]
    assert not lost, f"see paxos/native/engine/_prefetch.pxd: {lost}"
