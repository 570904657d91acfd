"""The signature of a cluster: 5 bytes of creation time in seconds, and 11 random bytes."""

from __future__ import annotations

import os
import time


def new_signature() -> bytes:
    """Returns the signature for a cluster that is made now."""
    return int(time.time()).to_bytes(5) + os.urandom(11)


def id_of(signature: str) -> str:
    """Returns the half of a signature that anybody may see. Frames have the other half (rule 32)."""
    return signature[:16]


def made_at(signature: str) -> int:
    """Returns the second since 1970 in which a cluster was made. Its id is enough."""
    return int(signature[:10], 16)


def age_of(signature: str) -> float:
    """Returns the seconds since a cluster was made, as far as the wall clocks are right."""
    return max(time.time() - made_at(signature), 0)
