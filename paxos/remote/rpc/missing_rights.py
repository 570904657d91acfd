"""Explains which mount or permission a process lacks to access a node's socket or files."""

import grp
import os
import stat
from pathlib import Path
from typing import Final

SHARE: Final = (
    "Run this process as the user of the node, or in the group that the node's option `share` names for the database. "
    "That group uses the socket PATH.share/DATABASE/sock"
)


def missing_right(path: str, mode: int) -> str | None:
    """Names the first folder or file along ``path`` that this process may not use. ``mode`` is that of ``os.access``."""
    file = Path(os.path.realpath(path))
    for each in [*reversed(file.parents), file]:
        try:
            status = each.stat()
        except OSError:
            return None
        if not os.access(each, mode if each == file else os.X_OK, effective_ids=True):
            return (
                f"This process (user {os.geteuid()}, groups {sorted({os.getegid(), *os.getgroups()})}) may not "
                f"{'use' if each == file else 'enter'} {each}, which has the mode {stat.S_IMODE(status.st_mode):04o}, "
                f"the owner {status.st_uid} and the group {_group(status.st_gid)}"
            )
    return None


def _group(gid: int) -> str:
    try:
        return f"{gid} ({grp.getgrgid(gid).gr_name})"
    except KeyError:  # a container has its own list of groups
        return str(gid)


def socket_advice(address: str) -> str:
    """Returns the advice for a ``unix:PATH`` that is missing or forbidden."""
    path = address.removeprefix("unix:")
    if missing := missing_right(path, os.W_OK):
        above = ".share/" in path and not os.path.exists(path.rpartition(".share/")[0] + ".share")
        return f"{missing}. {'Let this user enter that folder, as with chmod o+x' if above else SHARE}"
    if os.path.exists(path):
        return SHARE
    return f"Start the node. If it runs, and this is a container, mount the folder of its socket at {Path(path).parent}"
