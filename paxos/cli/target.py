"""The options with which all commands reach a running node: its address, a user, a password, and TLS.

No option takes a password itself, because all users of a machine can see the arguments of a process.
"""

from __future__ import annotations

import functools
import os
import ssl
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, TypeAlias

import click

from paxos.cli.params import parsed
from paxos.config import address_text
from paxos.rpc.addresses import parse_endpoint
from paxos.rpc.tls_contexts import client_context
from paxos.server.acl_file import read_password

_Command: TypeAlias = Callable[..., Any]

_OPTIONS: Final = {
    "user": "User to log in as.",
    "password-file": "File with the password. Without it, the password is that in ${password}.",
    "tls-ca": "Use TLS, and trust the authorities in this file.",
    "tls-cert": "Client certificate, if the node requires one.",
    "tls-key": "Key of the client certificate, if it has a file of its own.",
}


@dataclass(frozen=True)
class Target:
    """A running node, and the means to log in there. ``resp_client.connect`` makes a connection to it."""

    address: str | tuple[str, int]
    """The path of a socket, or host and port."""
    user: str | None = None
    password: bytes | None = field(default=None, repr=False)
    tls: ssl.SSLContext | None = None
    prefix: str = ""
    """The start of the names of its options, for error messages."""
    tls_files: dict[str, Path | None] = field(default_factory=dict, compare=False)
    """The files from which ``tls`` was made, by the names of the arguments of :func:`paxos.connect`."""

    def login(self) -> dict[str, Any]:
        """Returns the keyword arguments for :func:`paxos.connect`."""
        return {"user": self.user, "password": self.password, **self.tls_files}

    def __str__(self) -> str:
        return f"unix:{self.address}" if isinstance(self.address, str) else address_text(*self.address)


def variable(option: str) -> str:
    """Returns the name of the environment variable for an option."""
    return "PAXOS_" + option.upper().replace("-", "_")


def login_options(parameter: str, prefix: str = "") -> Callable[[_Command], _Command]:
    """Adds the options to a command. The command gets a :class:`Target` instead of the address in ``parameter``."""

    def decorate(command: _Command) -> _Command:
        @functools.wraps(command)
        def run(**given: Any) -> Any:
            values = [given.pop((prefix + name).replace("-", "_")) for name in _OPTIONS]
            given[parameter] = None if given[parameter] is None else _target(given[parameter], prefix, *values)
            return command(**given)

        for name, text in reversed(_OPTIONS.items()):
            click.option(
                f"--{prefix}{name}",
                type=str if name == "user" else click.Path(dir_okay=False, path_type=Path),
                envvar=variable(prefix + name),
                show_envvar=True,
                help=text.format(password=variable(prefix + "password")),
            )(run)
        return run

    return decorate


def at_option(command: _Command) -> _Command:
    """Adds ``--at`` and the options to log in. The command gets a :class:`Target` as ``at``."""
    option = click.option("--at", metavar="ADDRESS", callback=parsed(parse_endpoint), required=True,
                          help="A running node: the address of its --resp or serve=.")  # fmt: skip
    return option(login_options("at")(command))


def _target(
    address: str | tuple[str, int],
    prefix: str,
    user: str | None,
    password_file: Path | None,
    authority: Path | None,
    certificate: Path | None,
    key: Path | None,
) -> Target:
    if isinstance(address, str):  # the permissions of the socket decide who may connect
        return Target(address)
    if key and not certificate:
        raise click.UsageError(f"--{prefix}tls-key needs --{prefix}tls-cert")
    if certificate and not authority:
        raise click.UsageError(f"--{prefix}tls-cert needs --{prefix}tls-ca, to check the certificate of the node")
    context = client_context(authority, certificate, key) if authority else None
    inherited = os.environb.get(variable(prefix + "password").encode()) or None
    files = {"tls_ca": authority, "tls_cert": certificate, "tls_key": key}
    return Target(address, user, read_password(password_file) if password_file else inherited, context, prefix, files)
