"""Lets a node with a network address start in a temporary folder, which may be on tmpfs or overlay."""

import os

from paxos.node.mounts import file_system


def mount_of(path: str | os.PathLike[str]) -> str:
    """Returns the value for the option ``require_mount``."""
    return file_system(path).point
