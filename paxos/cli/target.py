"""How a command finds a running node, authenticates there, and explains a failure to do so.

No option takes a password itself, because all users of a machine can see the arguments of a process.
"""

import asyncio
import errno
import functools
import io
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

import click

from paxos import AccessDenied, Client, ConfigError, NotAvailable, OutcomeUnknown, PaxosError
from paxos.cli.config_option import config_options, has_config, setting, settings
from paxos.cli.params import parsed, trimmed
from paxos.config import AUTHORITIES, CATCH_UP_SECONDS, CERTIFICATE, address_text, parse_address, reachable_from
from paxos.remote.client.admin_calls import ask
from paxos.remote.client.backups import FetchedBackup
from paxos.remote.client.handles import TargetGroup
from paxos.remote.client.link import ClientLink
from paxos.remote.client.link_thread import LinkThread
from paxos.remote.rpc.addresses import parse_endpoint
from paxos.remote.rpc.cluster_identity import ClusterIdentity
from paxos.remote.rpc.missing_rights import socket_advice
from paxos.remote.rpc.rpcs import RPCS
from paxos.remote.rpc.user_credentials import UserCredentials
from paxos.remote.server.acl_file import read_password

#: Timeout in seconds for each connection step, and the extra wait after a call's own timeout. It allows for a struggling node.
STEP_SECONDS: Final = 10.0
_WHICH_ADDRESS: Final = "Name the address that a running node has as serve, not one of cluster, redis or metrics"
#: Maps a phrase in the error of a failed connection to advice. The first match wins.
_ADVICE: Final = {
    "this node waits": "Its log says more",
    "the node speaks version": "Use the command line of the release that this node runs, or name another node",
    "needs TLS": "Give --tls-ca FILE",
    "password": "Give the password with --password-file FILE or in PAXOS_PASSWORD, and its user with --user",
    "alert certificate expired": "Renew --tls-cert, or its authority in access.client_ca. If both are valid, correct the clocks",
    "has expired": "Renew the certificate in access.tls of the node, or --tls-ca. If both are valid, correct the clocks",
    "not yet valid": "Correct the clocks",
}
_TLS_ADVICE: Final = (
    "The node must have access.tls, with a certificate that names this host and comes from an authority in --tls-ca. If it "
    "has access.client_ca, give --tls-cert and --tls-key from that authority"
)
_OPTIONS: Final = {
    "user": "User to authenticate as.",
    "password_file": "File with the password. Without it, the password is that in $PAXOS_PASSWORD.",
    "tls_ca": "Use TLS, and trust the authorities in this file.",
    "tls_cert": "Client certificate, if the node requires one.",
    "tls_key": "Key of the client certificate, if it has a file of its own.",
}


class RequestFailed(PaxosError):
    """A node cannot be reached, or has not carried out the request. The message says why."""


class NotRunning(RequestFailed):
    """No process listens at the address."""


class Operator(Client):
    """A client that can also make the calls of ``RPCS`` that only the command line needs."""

    async def cluster_token(self) -> str:
        """Returns the token of the node's cluster, or an empty string. This call needs no permission."""
        return self._link.cluster_identity.cluster_token

    async def ask(self, name: str, /, timeout: float = STEP_SECONDS, **arguments: object) -> Any:
        done = self._link.loop.create_future()
        ask(self._link, done, TargetGroup(), name, timeout, RPCS[name].encode(arguments))
        return await done


@dataclass(frozen=True)
class Target:
    """The address of a node, and the credentials for it."""

    address: str
    credentials: UserCredentials

    def keywords(self) -> dict[str, Any]:
        """Returns the keyword arguments for :func:`paxos.connect`."""
        return asdict(self.credentials)

    def run[T](self, work: Callable[[Operator], Awaitable[T]], late: str = "") -> T:
        """Connects, and returns the result of ``work``. Raises RequestFailed; appends ``late`` if the outcome is unknown."""

        async def connected() -> T:
            async with Operator(await self._connect()) as client:
                try:
                    return await work(client)
                except AccessDenied as error:
                    raise self._denied(error) from error
                except PaxosError as error:
                    more = late if isinstance(error, OutcomeUnknown) else ""
                    raise RequestFailed(f"{self.address}: {error}{more}") from error

        return asyncio.run(connected())

    @contextmanager
    def fetch(
        self, *args: str, stall: float, progress: Callable[[int, int], object] | None = None
    ) -> Iterator[io.RawIOBase]:
        """Sends a BACKUP call with ``args``, and yields the stream of its reply; see :class:`FetchedBackup`."""
        with (
            closing(LinkThread(self._connect())) as thread,
            FetchedBackup(thread.post, lambda: None, args, CATCH_UP_SECONDS, stall, progress) as stream,
        ):
            try:
                yield stream
            except AccessDenied as error:
                raise self._denied(error) from error

    def explain_refused_credentials(self, error: Exception) -> None:
        """If refused credentials caused this :mod:`paxos.sql` error, raises RequestFailed with advice for the command line."""
        if isinstance(error.__cause__, AccessDenied):
            # Authenticate again. This does not raise if the user merely lacks a permission.
            self.run(Operator.cluster_token)

    def _denied(self, error: AccessDenied) -> RequestFailed:
        local = self.address.startswith("unix:")  # of the Unix sockets, only those of the option `share` deny calls
        advice = "Use the node's own socket, as its user" if local else "Give another --user, or add the right"
        return RequestFailed(f"{self.address}: {error}. {advice}")

    async def _connect(self) -> ClientLink:
        made = ClientLink(self.address, ClusterIdentity(), self.credentials, STEP_SECONDS)
        try:
            return await made.reached(5 * STEP_SECONDS)
        except (NotAvailable, AccessDenied) as error:
            if made.dialer.all_reasons().endswith((os.strerror(errno.ECONNREFUSED), os.strerror(errno.ENOENT))):
                text = f"{self.address}: nothing listens there. If that node is down, ask another one. {_WHICH_ADDRESS}"
                raise NotRunning(text) from error
            # Strip the link's own advice, because it refers to arguments of connect(), not to command-line options.
            why = made.dialer.all_reasons().partition(": give connect()")[0].partition(". Check tls_ca=")[0].rstrip(".")
            usual = _TLS_ADVICE if self.credentials.tls_ca else _WHICH_ADDRESS
            if why.endswith(os.strerror(errno.EACCES)):
                usual = socket_advice(self.address)
            advice = next((text for phrase, text in _ADVICE.items() if phrase in why.removeprefix(self.address)), usual)
            raise RequestFailed(f"{why}. {advice}") from error


def at_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds ``-c``, ``--at`` and the authentication options. The command gets a :class:`Target` as ``at``.

    ``at`` is None if the user passes ``--path`` or ``--backup`` instead of ``--at``. It is also None if the command has the
    option ``--as``, and the user omits that option.
    """

    @functools.wraps(command)
    def run(at: str | None, **given: Any) -> Any:
        credentials = {name: given.pop(name) for name in _OPTIONS}
        reads_files = at is None and (given.get("path") or given.get("backup"))
        makes_new_cluster = "new_name" in given and given["new_name"] is None  # `backup restore` without --as
        offline = reads_files or makes_new_cluster
        return command(at=None if offline else _target(at, credentials), **given)

    for name, text in reversed(_OPTIONS.items()):
        click.option(
            f"--{name.replace('_', '-')}",
            metavar="NAME" if name == "user" else "FILE",
            envvar=f"PAXOS_{name.upper()}",
            show_envvar=True,
            help=text,
        )(run)
    click.option("--at", metavar="ADDRESS", callback=parsed(lambda text: parse_endpoint(text) and text),
                 help="The address that a running node has as serve.  [default: from the settings]")(run)  # fmt: skip
    return config_options(run)


def own_node() -> Target:
    """Returns the configured node, with credentials from the settings or the environment. Raises UsageError."""
    return _target(None, {name: os.environ.get(f"PAXOS_{name.upper()}") for name in _OPTIONS})


def _target(at: str | None, credentials: Mapping[str, str | None]) -> Target:
    user, *files = (trimmed(credentials[name] or "") or None for name in _OPTIONS)
    password_file, tls_ca, tls_cert, tls_key = (Path(file) if file else None for file in files)
    address = at or setting("serve", "--at ADDRESS")
    if isinstance(endpoint := parse_endpoint(address), str):  # the permissions of the socket decide who may connect
        return Target(address, UserCredentials())
    password = read_password(password_file) if password_file else os.environb.get(b"PAXOS_PASSWORD") or None
    # With only --at, the user may mean another cluster, which must not get the password of this machine's node.
    if (at is None or has_config()) and (access := settings().options.get("access")):
        if access.password_file and not password:
            try:
                password = read_password(Path(access.password_file))
            except ConfigError as error:  # the settings may come from another machine, or belong to another user
                raise ConfigError(f"{error}. {_ADVICE['password']}") from None
        if access.tls and not tls_ca:
            authority = Path(access.tls, AUTHORITIES)
            tls_ca = authority if authority.exists() else Path(access.tls, CERTIFICATE)
    if at is None and reachable_from(endpoint[0]) == "nowhere":  # such as 0.0.0.0, which no certificate names
        own = settings().cluster.get(settings().node_id)
        address = address_text(parse_address(own)[0] if own and tls_ca else "127.0.0.1", endpoint[1])
    if tls_key and not tls_cert:
        raise click.UsageError("--tls-key needs --tls-cert")
    if tls_cert and not tls_ca:
        raise click.UsageError("--tls-cert needs --tls-ca, to check the certificate of the node")
    return Target(address, UserCredentials(user, password, tls_ca, tls_cert, tls_key))
