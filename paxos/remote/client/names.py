"""Resolves host names as the nodes do: on a thread of its own, and with a memory of the last answer."""

import asyncio
import ipaddress
import socket
from concurrent.futures import Future
from contextlib import suppress
from typing import Final

from paxos.group.tasks.loop_thread import on_daemon_thread

_REFRESH_SECONDS: Final = 0.25  # after this time the last answer counts, and the look-up goes on


def look_up(host: str) -> list[str]:
    """Returns the IP addresses of a host. Blocks, and raises OSError."""
    try:
        return [str(each[4][0]) for each in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except (OSError, UnicodeError) as error:
        raise OSError(f"the name does not resolve ({getattr(error, 'strerror', None) or error})") from None


class HostName:
    """The IP addresses of one host. Each may be another node, so they take turns."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._ips: list[str] = []
        self._asking: Future[list[str]] | None = None

    async def resolve(self, seconds: float) -> list[str]:
        """Returns the addresses, the longest unused one first. Raises OSError if the name has never had one."""
        with suppress(ValueError):
            return [str(ipaddress.ip_address(self._host))]
        if (asking := self._asking) is None:
            asking = self._asking = on_daemon_thread("paxos-resolve", lambda: look_up(self._host))
        try:
            found = await asyncio.wait_for(asyncio.wrap_future(asking), _REFRESH_SECONDS if self._ips else seconds)
            self._ips = [*dict.fromkeys([ip for ip in self._ips if ip in found] + found)]
        except OSError as error:
            if not self._ips:
                raise OSError(str(error) or "the name server has not answered yet") from None
        finally:
            if asking.done() and self._asking is asking:
                self._asking = None
        return self._ips[:]

    def note_dial(self, ip: str) -> None:
        """The next connection begins with another address."""
        self._ips.sort(key=ip.__eq__)
