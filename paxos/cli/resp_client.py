"""A small Redis client for the commands of this package, and requests to a running node."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Any, Final

import hiredis

from paxos import PaxosError
from paxos.cli.target import Target, variable
from paxos.rpc.tls_contexts import reason_of

#: Time limit for connecting and logging in, and for the answer to INFO, in seconds.
_INFO_WITHIN: Final = 10.0
#: Error codes that tell a person nothing that the text after them does not say.
_PLAIN_CODES: Final = ("ERR", "UNAVAILABLE", "UNKNOWN")


class ReplyError(Exception):
    """An error reply of the server. ``code`` is its first word."""

    @property
    def code(self) -> str:
        return str(self).partition(" ")[0]


class RespClient:
    """A connection to a Redis server. Make only one call at a time: wait for the reply before the next call."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        make_error: Callable[[str], Exception] = ReplyError
        self._parser: Any = hiredis.Reader(replyError=make_error)

    @classmethod
    async def connect(cls, port: int, host: str = "127.0.0.1", tls: ssl.SSLContext | None = None) -> RespClient:
        """Connects to a server. Raises ``OSError``."""
        return cls(*await asyncio.open_connection(host, port, ssl=tls))

    @classmethod
    async def connect_path(cls, path: str) -> RespClient:
        """Connects to a socket in the file system. Raises ``OSError``."""
        return cls(*await asyncio.open_unix_connection(path))

    async def call(self, *words: str | bytes, timeout: float = 10.0) -> Any:
        """Sends a command, and returns the reply.

        Raises :class:`ReplyError` for an error reply, ``ConnectionError`` if the connection ends, and ``TimeoutError``
        after ``timeout`` seconds. After a ``ConnectionError`` or ``TimeoutError``, the connection cannot be used any
        more.
        """
        packed: bytes = hiredis.pack_command(words)  # type: ignore[arg-type]  # hiredis declares a tuple of one element
        self._writer.write(packed)
        async with asyncio.timeout(timeout):
            while (reply := self._parser.gets()) is False:
                data = await self._reader.read(65536)
                if not data:
                    raise ConnectionResetError("the server closed the connection")
                self._parser.feed(data)
        if isinstance(reply, ReplyError):
            raise reply
        return reply

    async def info(self, timeout: float = 10.0) -> dict[str, str]:
        """Returns the fields of ``INFO paxos``."""
        text: bytes = await self.call("INFO", "paxos", timeout=timeout)
        pairs = (line.partition(":") for line in text.decode().splitlines() if ":" in line)
        return {name: value for name, _, value in pairs}

    def close(self) -> None:
        """Closes the connection at once, even if a call is under way."""
        self._writer.transport.abort()


def as_dict(reply: list[Any]) -> dict[str, Any]:
    """Turns a reply with names and values in turn into a dictionary. Decodes the names, and the values that are bytes."""
    values = [value.decode() if isinstance(value, bytes) else value for value in reply]
    return dict(zip(values[::2], values[1::2], strict=True))


_WHICH_ADDRESS: Final = (
    "Name the address that a running node was given with --resp or serve=, not that of --cluster or --metrics"
)


class RequestFailed(PaxosError):
    """A node cannot be reached, or has not done what it was asked for. The message says why."""


async def connect(target: Target) -> RespClient:
    """Connects to a running node, and logs in. Raises :class:`RequestFailed`."""
    address = target.address
    try:
        async with asyncio.timeout(_INFO_WITHIN):
            if isinstance(address, str):
                return await RespClient.connect_path(address)
            client = await RespClient.connect(address[1], address[0], target.tls)
            try:
                await _log_in(client, target)
            except BaseException:
                client.close()
                raise
            return client
    except (OSError, ReplyError, hiredis.ProtocolError) as error:
        why = reason_of(error) if isinstance(error, OSError) else str(error)
        usual = _WHICH_ADDRESS
        if isinstance(error, ConnectionRefusedError | FileNotFoundError):
            why, usual = "nothing listens there", f"If that node is down, ask another one. {usual}"
        raise RequestFailed(f"{target}: {why.rstrip('.') or 'no answer'}. {_way_in(target, error) or usual}") from error


async def _log_in(client: RespClient, target: Target) -> None:
    if target.user is None and target.password is None:
        return
    # PING comes first, so that a forgotten --tls-ca does not send the password unencrypted.
    try:
        await client.call("PING")
        if target.user is None:  # the node needs no password
            return
    except ReplyError as error:
        if error.code not in ("NOAUTH", "NOPERM"):
            raise
    try:
        await client.call("AUTH", target.user or "default", target.password or b"")
    except ReplyError as error:
        if error.code == "WRONGPASS":
            raise
        # The reply is not shown, because the error for an unknown command quotes the password.
        raise RequestFailed(f"{target}: this server does not accept AUTH. Leave out --{target.prefix}user") from None


def _way_in(target: Target, error: Exception) -> str:
    """Returns advice for an error of TLS or of the login. For other errors, returns an empty text."""
    option = f"--{target.prefix}"
    if isinstance(error, ReplyError):
        if error.code in ("NOAUTH", "WRONGPASS"):
            return (
                f"Give the password with {option}password-file FILE or in {variable(target.prefix + 'password')}, and "
                f"its user with {option}user"
            )
        if error.code == "NOPERM":
            return f"Give another {option}user, or add the command to this user in the ACL file of the node"
        return f"Give {option}tls-ca FILE" if "needs TLS" in str(error) else ""
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"The certificate of the node must be valid, name this host, and come from an authority in {option}tls-ca"
        )
    if target.tls and isinstance(error, ssl.SSLError | ConnectionResetError | BrokenPipeError | TimeoutError):
        return (
            f"Check that the node runs with --resp-tls or access.tls. If it has --resp-client-ca or access.client_ca, "
            f"give {option}tls-cert and {option}tls-key from that authority"
        )
    return ""


def _explain_refusal(target: Target, error: Exception) -> None:
    """Raises :class:`RequestFailed` with advice if the error is one of TLS or of the login."""
    if advice := _way_in(target, error):
        why = reason_of(error) if isinstance(error, OSError) else str(error)
        raise RequestFailed(f"{target}: {why.rstrip('.')}. {advice}") from error


async def request(where: Target, *words: str, timeout: float = 10.0, late: str = "") -> tuple[dict[str, str], Any]:
    """Sends a command to a running node. Returns the node's ``INFO paxos`` from before the command, and the reply. Raises
    :class:`RequestFailed`.

    ``late`` is added to the error message if the command was sent, but no reply came.
    """
    client, fields = await connect_node(where)
    try:
        return fields, await ask(client, where, *words, timeout=timeout, late=late)
    finally:
        client.close()


async def connect_node(where: Target) -> tuple[RespClient, dict[str, str]]:
    """Returns a connection to a running node, and its ``INFO paxos``. Raises :class:`RequestFailed`."""
    client = await connect(where)
    try:
        try:
            fields = await client.info(_INFO_WITHIN)
        except TimeoutError:
            raise RequestFailed(
                f"{where}: no answer to INFO within {_INFO_WITHIN:g} s: the node hangs, or this is no port of a node for "
                f"clients. {_WHICH_ADDRESS}"
            ) from None
        except (ReplyError, OSError, hiredis.ProtocolError, AttributeError, UnicodeDecodeError) as error:
            _explain_refusal(where, error)
            raise RequestFailed(
                f"{where}: this is no port of a node for clients ({error}). {_WHICH_ADDRESS}"
            ) from error
        if "paxos_node_id" not in fields:
            raise RequestFailed(f"{where}: this is a Redis server, but no port of a node for clients")
    except BaseException:
        client.close()
        raise
    return client, fields


async def ask(client: RespClient, where: Target, *words: str, timeout: float, late: str = "") -> Any:
    """Sends a command on a connection from :func:`connect_node`, and returns the reply; see :func:`request`."""
    try:
        return await client.call(*words, timeout=timeout)
    except TimeoutError:
        raise RequestFailed(f"{where}: no answer within {timeout:g} s{late}") from None
    except ReplyError as error:
        _explain_refusal(where, error)
        text = str(error).removeprefix(error.code).strip() if error.code in _PLAIN_CODES else str(error)
        raise RequestFailed(f"{where}: {text}") from error
    except OSError as error:
        raise RequestFailed(f"{where}: {error} before it has answered{late}") from error
