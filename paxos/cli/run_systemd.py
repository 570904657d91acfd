"""``paxos run`` tells systemd that the node has started, and the level of each line. Without systemd, it tells nothing."""

import logging
import os
import re
import socket

logger = logging.getLogger("paxos")


def notify_started() -> None:
    """Lets ``systemctl start`` succeed; see sd_notify(3). Only the first call has an effect."""
    if not (address := os.environ.pop("NOTIFY_SOCKET", "")):
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.sendto(b"READY=1", re.sub("^@", "\0", address))
    except OSError as error:
        logger.warning("systemd cannot learn that this node has started: NOTIFY_SOCKET=%s: %s", address, error)


def with_level(stream: int, level: int, text: str) -> str:
    """If the file descriptor ``stream`` leads to the journal, puts the level before each line; see sd-daemon(3)."""
    if journal := os.environ.get("JOURNAL_STREAM"):
        file = os.fstat(stream)  # the variable is also inherited by a process whose output goes elsewhere
        if journal == f"{file.st_dev}:{file.st_ino}":
            priority = 3 if level >= logging.ERROR else 4 if level >= logging.WARNING else 6
            return re.sub("(?m)^", f"<{priority}>", text)
    return text
