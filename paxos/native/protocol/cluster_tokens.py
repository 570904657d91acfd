"""The cluster token: 5 bytes of creation time in seconds, and 11 random bytes."""

import os
import time


def new_cluster_token() -> bytes:
    """Returns the token for a cluster that is made now."""
    return int(time.time()).to_bytes(5) + os.urandom(11)


def made_at(cluster_token: str) -> int:
    """Returns the creation time of a cluster, in seconds since 1970. Also accepts the cluster id."""
    return int(cluster_token[:10], 16)


def age_of(cluster_token: str) -> float:
    """Returns the seconds since a cluster was made, assuming that the wall clocks are right."""
    return max(time.time() - made_at(cluster_token), 0)
