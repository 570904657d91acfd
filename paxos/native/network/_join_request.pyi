"""The request with which a node asks to join, before it has an engine."""

from collections.abc import Callable
from socket import socket

from paxos.native.network.credentials import Credentials

__test__: dict[str, str]

def ask[T](
    sock: socket,
    credentials: Credentials | None,
    node: int,
    address: str,
    cluster_token: bytes,
    seconds: float,
    take: Callable[[int, bytes], T | None],
    trial: bool = False,
) -> T:
    """Sends a HELLO, addressed to any member, on a connected socket. Returns the first result of ``take`` that is not None.

    ``cluster_token`` names the cluster whose data the node has, or is empty. ``take`` gets the reason and the text of a refusal,
    or 0 and a message. Raises ConfigError if TLS fails, EOFError if the connection ends, and OSError for other failures or a
    timeout after ``seconds``. The EOFError has a text if only one side uses TLS. A ``trial`` asks for nothing: the other node
    refuses it, and names itself.
    """
