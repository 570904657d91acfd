"""TLS at the ports for clients, with the module ``ssl``.

The TLS transport of asyncio does not suit this server. It allocates a buffer of 256 KiB for each connection, even before
authentication, and it hides a connection from the server's limits until the handshake has ended. So :class:`Tunnel` passes the
bytes of a plain transport through ``ssl``.
"""

import asyncio
import ssl
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from paxos.errors import ConfigError
from paxos.group.tasks.background import in_thread
from paxos.logger import logger
from paxos.native.network.credentials import CLIENTS_ID, Credentials, read_for_clients
from paxos.node import certificate_expiry_and_renewal as renewal
from paxos.node.node_runtime import RUNTIMES, NodeRuntime
from paxos.remote.rpc.tls_contexts import NEEDS_TLS, load_authority, load_identity, reason_of

#: The most bytes in a TLS record. The buffers of ``ssl`` never shrink, so they get only this many bytes at a time.
_RECORD_BYTES: Final = 16384
#: The most bytes that a client may send in a handshake. OpenSSL decodes all certificates before it checks any of them.
_HANDSHAKE_BYTES: Final = 8 * 1024
#: The first byte that a TLS client sends.
_HANDSHAKE_CODE: Final = 0x16


class Certificates(renewal.Renewal):
    """The certificate of the server, and optionally the CA for clients. Raises ConfigError if a file is unusable."""

    def __init__(self, directory: Path, client_ca: Path | None, clients: str) -> None:
        self._read = partial(read_for_clients, directory.absolute(), client_ca and client_ca.absolute())
        super().__init__(self._read(), CLIENTS_ID, clients)
        self._take(self.used)

    def _take(self, found: Credentials) -> None:
        assert found.certificate is not None
        assert found.key is not None
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.num_tickets = 0  # a resumed session would let an expired certificate in
        load_identity(context, found.certificate.path, found.key.path)
        if found.authorities is not None:
            load_authority(context, found.authorities.path)
        if self._read() != found:  # ssl reads the files itself, and they may have changed since the check
            raise ConfigError(f"the files in {found.key.path.parent} changed while they were read. Try again")
        self.context = context

    def watch(self, node: object) -> asyncio.Task[None]:
        """Returns a task that reads the files regularly. ``node``, or its runtime, raises the alarms. Raises ConfigError."""
        runtime = node if isinstance(node, NodeRuntime) else RUNTIMES.get(node)
        if runtime is not None:
            self.register(runtime.survey.certificates)

        async def renew() -> None:
            while True:
                await in_thread(self.step, self._read)
                if runtime is not None:
                    runtime.tasks.background.soon(runtime.survey.certificates.check)
                await asyncio.sleep(renewal.READ_EVERY_SECONDS)

        def leave(_: object) -> None:
            if runtime is not None:
                self._ports.remove(self)
                runtime.tasks.background.soon(runtime.survey.certificates.check)

        task = asyncio.create_task(renew())
        task.add_done_callback(leave)  # unlike `finally`, this also runs if the task is cancelled before its start
        return task


class Handshakes:
    """Runs the steps of handshakes in one worker thread, oldest first. Call the methods in the event loop.

    An attacker can send certificates that take seconds to decode. ``ssl`` releases the GIL meanwhile, so the loop keeps running.
    """

    def __init__(self) -> None:
        self._worker: ThreadPoolExecutor | None = None
        self._then: dict[object, Callable[[], None]] = {}
        self._lock = threading.Lock()  # for the next two attributes
        # The steps wait here, because the executor's own queue would keep the bytes of connections that have ended.
        self._steps: dict[object, Callable[[], None]] = {}
        self._working = False

    def __contains__(self, connection: object) -> bool:
        return connection in self._then

    def add(self, connection: object, step: Callable[[], None], then: Callable[[], None]) -> None:
        """Calls ``step`` in the worker, and after that ``then`` in the loop. A connection has one step at a time."""
        assert connection not in self, "a connection reads nothing during a step"
        self._then[connection] = then
        self._worker = self._worker or ThreadPoolExecutor(1, "paxos-handshakes")
        with self._lock:
            self._steps[connection] = step
            if not self._working:
                self._worker.submit(self._work, asyncio.get_running_loop())
                self._working = True

    def discard(self, connection: object) -> None:
        """Forgets a connection that has ended. A step that has begun runs to its end, but ``then`` is not called."""
        self._then.pop(connection, None)
        with self._lock:
            self._steps.pop(connection, None)

    def close(self) -> None:
        """Forgets all connections. Does not wait for the worker, which ends after its current step."""
        for connection in list(self._then):
            self.discard(connection)
        if self._worker is not None:
            self._worker.shutdown(wait=False)
            self._worker = None

    def _work(self, loop: asyncio.AbstractEventLoop) -> None:
        while True:
            with self._lock:
                if not self._steps:
                    self._working = False
                    return
                connection, step = next(iter(self._steps.items()))
            try:
                step()
                with self._lock:
                    if self._steps.pop(connection, None):  # otherwise the loop may be closed
                        loop.call_soon_threadsafe(self._done, connection)
            except Exception:  # the time limit for unauthenticated clients ends this connection
                logger.exception("a TLS handshake failed in an unexpected way")
                with self._lock:
                    self._steps.pop(connection, None)

    def _done(self, connection: object) -> None:
        if then := self._then.pop(connection, None):
            then()


class Tunnel:
    """The server's side of one TLS connection.

    Until the tunnel is open, bytes go first to :meth:`shake` in the worker, and then to :meth:`receive` in the loop. Only
    ``receive`` opens the tunnel. So the loop may call :meth:`write` and :meth:`close` during a step: they do nothing.
    """

    def __init__(self, context: ssl.SSLContext, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._in, self._out, server_side=True)
        self._handshake_bytes = 0  # bytes of the handshake so far
        self._step: tuple[int, bool] | str = 0, False  # bytes that `shake` used and whether it finished, or its error
        self.open = False  # the handshake has succeeded, and the server may write
        self.ended = False  # the client has said that it sends no more

    def shake(self, data: bytes) -> None:
        """Does a step of the handshake, which may take seconds. Uses neither the transport nor the loop."""
        if not self._handshake_bytes and data[0] != _HANDSHAKE_CODE:
            self._out.write(f"-{NEEDS_TLS}\r\n".encode())
            self._step = "the client does not use TLS"
            return
        used = self._in.write(data[: _HANDSHAKE_BYTES - self._handshake_bytes])
        self._handshake_bytes += used
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            if self._handshake_bytes < _HANDSHAKE_BYTES:
                self._step = used, False
            else:
                self._step = (
                    f"the handshake exceeds {_HANDSHAKE_BYTES} bytes: give the client a shorter certificate chain"
                )
        except OSError as error:
            self._step = reason_of(error)
        else:
            self._step = used - len(self._in.read()), True  # commands may follow the handshake

    def receive(self, data: bytes) -> bytes:
        """Decrypts bytes from the network, and returns the cleartext. Raises ``OSError`` if the connection must be closed."""
        cleartext = []
        used = 0
        try:
            if not self.open:
                if isinstance(self._step, str):
                    raise ConnectionError(self._step)
                used, self.open = self._step
            for at in range(used, len(data), _RECORD_BYTES):
                self._in.write(data[at : at + _RECORD_BYTES])
                try:  # suppress() would cost each request three calls
                    while self._in.pending and not self.ended:
                        cleartext.append(self._ssl.read(_RECORD_BYTES))
                        self.ended = not cleartext[-1]
                except ssl.SSLWantReadError:  # the rest of a record has not arrived
                    continue
        except ssl.SSLError:
            self.open = False
            raise
        finally:
            if self._out.pending:  # a part of the handshake, or an alert that tells the client what is wrong
                self._transport.write(self._out.read())
        return b"".join(cleartext)

    def write(self, data: bytes | bytearray) -> None:
        """Encrypts and sends bytes. Does nothing unless the tunnel is open."""
        if self.open:
            out = bytearray()
            for at in range(0, len(data), _RECORD_BYTES):
                self._ssl.write(data[at : at + _RECORD_BYTES])
                out += self._out.read()
            self._transport.write(out)

    def close(self) -> None:
        """Sends the TLS close_notify alert, so the client can tell that the stream was not truncated."""
        if self.open:
            self.open = False
            with suppress(ssl.SSLError):  # the server does not wait for the client to confirm
                self._ssl.unwrap()
            self._transport.write(self._out.read())
