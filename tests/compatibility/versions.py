"""The versions in which this build talks to other nodes and to clients."""

import re

from paxos.native.engine import formats
from paxos.remote.rpc import replies
from sources import TOP


def spoken() -> dict[str, list[int]]:
    """The oldest and the newest version of each protocol."""
    wire = dict(re.findall(r"WIRE_(OLDEST|VERSION) = (\d+)", (TOP / "paxos/native/protocol/_types.pxd").read_text()))
    return {
        "frames": [int(wire["OLDEST"]), int(wire["VERSION"])],
        "cluster": [formats.OLDEST_FORMAT, formats.NEWEST_FORMAT],
        "clients": [replies.VERSION, replies.VERSION],
    }
