"""The patterns of ``SCAN … MATCH``, with the syntax of Redis."""

import re
from functools import lru_cache
from typing import Final

#: The largest size of a pattern, in bytes.
MAX_PATTERN_BYTES: Final = 1024

# An unclosed character class extends to the end of the pattern.
_TOKEN: Final = re.compile(rb"\[(\^?)((?:\\.|[^\]]-.|[^\]])*+)\]?|\\?(.)", re.DOTALL)
_MEMBER: Final = re.compile(rb"\\(.)|(.)-(.)|(.)", re.DOTALL)


@lru_cache(maxsize=64)
def compiled(pattern: bytes) -> re.Pattern[bytes]:
    """Returns a regular expression for ``fullmatch``. Matching takes O(key length * pattern length) time."""
    parts = [b""]  # between the stars
    for token in _TOKEN.finditer(pattern):
        if token[0] == b"*":
            parts.append(b"")
        elif token[3] is None:
            parts[-1] += _class(token[1], token[2])
        else:
            parts[-1] += b"." if token[0] == b"?" else re.escape(token[3])
    # The earliest match of a middle part is as good as any later one, so an atomic group can safely prevent backtracking.
    middle = b"".join([b"(?>.*?%b)" % part for part in parts[1:-1] if part])
    return re.compile(parts[0] + middle + (b".*" + parts[-1] if len(parts) > 1 else b""), re.DOTALL)


def _class(negated: bytes, members: bytes) -> bytes:
    spans = [b"".join(found) for found in _MEMBER.findall(members)]
    if not spans:
        return b"." if negated else b"(?!)"
    return b"[%b%b]" % (negated, b"".join([b"\\x%02x-\\x%02x" % (min(span), max(span)) for span in spans]))
