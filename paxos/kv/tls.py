"""TLS for Redis clients, with the module ``ssl``.

The TLS transport of asyncio does not suit this server. It takes a buffer of 256 KiB for each connection, even for that of
a stranger, and it hides a connection from the server's limits until the handshake has ended. So :class:`Tunnel` passes the
bytes of a plain transport through ``ssl``.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from paxos import ConfigError

logger = logging.getLogger("paxos")

#: Seconds between two looks at the files.
_WATCH_PERIOD: Final = 1.0
#: The most bytes in a TLS record. The buffers of ``ssl`` never shrink, so they get only this many bytes at a time.
_RECORD: Final = 16384
#: Time for handshakes in an iteration of the event loop, as a share of the time for all other work.
_SHARE: Final = 0.5
#: The first byte that a TLS client sends.
_HANDSHAKE: Final = 0x16


def reason_of(error: OSError) -> str:
    """Returns the text of an error of ``ssl`` or of the system, without places in the source code."""
    reason = (getattr(error, "reason", None) or "").lower().replace("_", " ")
    return getattr(error, "verify_message", None) or reason or (error.strerror or str(error)).partition(" (_ssl")[0]


def load_identity(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    """Gives a context its own certificate. Raises ConfigError."""

    def passphrase() -> bytes:  # without this function, OpenSSL would wait for input from the terminal
        raise ConfigError(f"the key {key} has a passphrase. Make a copy without one: openssl pkey -in {key} -out NEW")

    try:
        context.load_cert_chain(certificate, key, passphrase)
    except OSError as error:
        raise ConfigError(
            f"{certificate} and {key} must be a certificate and its key in PEM format: {reason_of(error)}"
        ) from None


def load_authority(context: ssl.SSLContext, authority: Path) -> None:
    """Makes a context demand a certificate of this authority from the other side. Raises ConfigError."""
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        context.load_verify_locations(authority)
    except OSError as error:
        raise ConfigError(
            f"{authority} must be the certificate of an authority in PEM format: {reason_of(error)}"
        ) from None


class Certificates:
    """The certificate of the server, and perhaps the authority for clients. Raises ConfigError if a file is unusable."""

    def __init__(self, directory: Path, client_ca: Path | None) -> None:
        self._identity = directory / "tls.crt", directory / "tls.key"
        self._client_ca = client_ca
        self._seen = self._versions()
        self.context = self._load()

    def _versions(self) -> list[object]:
        versions: list[object] = []
        for path in filter(None, (*self._identity, self._client_ca)):
            try:
                found = path.stat()
                versions.append((found.st_ino, found.st_size, found.st_ctime_ns))
            except OSError as error:  # _load reports it
                versions.append(error.errno)
        return versions

    def _load(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION
        load_identity(context, *self._identity)
        if self._client_ca is not None:
            load_authority(context, self._client_ca)
        return context

    async def watch(self) -> None:
        """Loads the files whenever they change, until the task is cancelled."""
        reported = ""
        while True:
            await asyncio.sleep(_WATCH_PERIOD)
            versions = await asyncio.to_thread(self._versions)
            if versions == self._seen:
                continue
            try:
                self.context = await asyncio.to_thread(self._load)
            except ConfigError as error:  # the next round tries again, because a lack of descriptors may pass
                if str(error) != reported:
                    logger.warning("Redis clients still get the previous certificate. %s", error)
                reported = str(error)
            else:
                self._seen, reported = versions, ""
                logger.info("the certificates for Redis clients were loaded again: %s", self._identity[0])


class Handshakes:
    """Lets the steps of handshakes take turns with the other work of the event loop.

    Hundreds of handshakes in a row would stop the loop for so long that the node refuses writes as overloaded.
    """

    def __init__(self) -> None:
        self._waiting: dict[object, Callable[[], None]] = {}
        self._planned = False

    def add(self, connection: object, step: Callable[[], None]) -> None:
        """Calls ``step`` when its turn has come. A connection has at most one waiting step."""
        self._waiting[connection] = step
        self._plan()

    def discard(self, connection: object) -> None:
        """Frees the step of a connection that has ended."""
        self._waiting.pop(connection, None)

    def _plan(self) -> None:
        if self._waiting and not self._planned:
            self._planned = True
            asyncio.get_running_loop().call_soon(self._run, time.monotonic())

    def _run(self, since: float) -> None:
        now = time.monotonic()
        try:
            while self._waiting:
                self._waiting.pop(next(iter(self._waiting)))()
                if time.monotonic() >= now + (now - since) * _SHARE:
                    break
        finally:
            self._planned = False
            self._plan()


class Tunnel:
    """The server's side of one TLS connection."""

    def __init__(self, context: ssl.SSLContext, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._in, self._out, server_side=True)
        self._begun = False
        self.open = False  # the handshake has succeeded, and the server may write
        self.ended = False  # the client has said that it sends no more

    def receive(self, data: bytes) -> bytes:
        """Takes bytes from the network, and returns the decrypted ones. Raises ``OSError`` if the connection must end."""
        if not self._begun and data[0] != _HANDSHAKE:
            self._transport.write(b"-ERR this port needs TLS\r\n")
            raise ConnectionError("the client does not use TLS")
        self._begun = True
        plain = []
        try:
            for at in range(0, len(data), _RECORD):
                self._in.write(data[at : at + _RECORD])
                with suppress(ssl.SSLWantReadError):  # the rest of a record has not arrived
                    if not self.open:
                        self._ssl.do_handshake()
                        self.open = True
                    while self._in.pending and not self.ended:
                        plain.append(self._ssl.read(_RECORD))
                        self.ended = not plain[-1]
        except ssl.SSLError:
            self.open = False
            raise
        finally:
            if self._out.pending:  # a part of the handshake, or an alert that tells the client what is wrong
                self._transport.write(self._out.read())
        return b"".join(plain)

    def write(self, data: bytes | bytearray) -> None:
        """Encrypts and sends bytes. Does nothing unless the tunnel is open."""
        if self.open:
            out = bytearray()
            for at in range(0, len(data), _RECORD):
                self._ssl.write(data[at : at + _RECORD])
                out += self._out.read()
            self._transport.write(out)

    def close(self) -> None:
        """Tells the client that it has got all bytes."""
        if self.open:
            self.open = False
            with suppress(ssl.SSLError):  # the server does not wait for the client to confirm
                self._ssl.unwrap()
            self._transport.write(self._out.read())
