"""Limits for the size of the package, and for how much its users must learn. The limits only fall.

A feature may raise a limit by what it needs, in a commit that says why. Never meet a limit by denser code, or by a name that
escapes the count. ``python tests/support/counts.py -v`` shows what is counted.
"""

from __future__ import annotations

from counts import counts

LIMITS = {
    "lines in the package": 123_231,
    "lines in testing/": 8_192,
    "lines in cli/": 6_537,
    "tokens of code": 863_934,
    "options": 29,
    "options, with those for tuning": 42,
    "public errors": 27,
    "public names": 66,
    "methods of StateMachine": 17,
    "top-level commands": 15,
    "future-like classes": 9,
    "future-like classes, compiled": 3,
    "duplicate file names": 20,
    "private words in identifiers": 184,
    "words in docs": 112_072,
    "pages in docs": 54,
}
#: The share by which a count may lie below its limit. More room would let the package grow back unnoticed.
SLACK = 0.01


def test_each_count_is_at_its_limit_or_just_below() -> None:
    found = {row: things.total() for row, things in counts().items()}
    assert found.keys() == LIMITS.keys()
    above = {row: count for row, count in found.items() if count > LIMITS[row]}
    assert not above, f"these counts are above their limits, so take something out: {above}"
    below = {row: count for row, count in found.items() if count < LIMITS[row] * (1 - SLACK)}
    assert not below, f"lower these limits, or correct counts.py if a thing only has another name now: {below}"
