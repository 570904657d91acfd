"""Reads the certificates and secrets of a node from their files."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from paxos.config import AUTHORITIES, CERTIFICATE, KEY, SECRET_BYTES, Options
from paxos.errors import ConfigError

__all__ = ["Credentials", "Sources"]

_LARGEST: Final = 1 << 20  # bytes in a file
_MOST_SECRETS: Final = 4


@dataclass(frozen=True)
class File:
    """A file with its content."""

    path: Path
    data: bytes = field(repr=False)


@dataclass(frozen=True)
class Credentials:
    """The secrets and certificates of a node. A node without certificates has none of the three files."""

    secrets: tuple[bytes, ...] = field(repr=False)
    authorities: File | None = None
    certificate: File | None = None
    key: File | None = None

    def trusted(self) -> set[bytes]:
        """Returns the secrets and the certificates of the authorities."""
        text = b"" if self.authorities is None else b"".join(self.authorities.data.split())
        return {*self.secrets, *re.findall(b"BEGINCERTIFICATE-+([^-]+)", text)}


class Sources:
    """The places of the credentials. They stay the same if the program changes its working directory."""

    def __init__(self, options: Options) -> None:
        self._folder = None if options.tls is None else Path(options.tls).absolute()
        secret = options.secret
        self._secret = secret if secret is None or isinstance(secret, bytes) else Path(secret).absolute()

    def read(self) -> Credentials | None:
        """Returns the present credentials, or None if the node uses no TLS. Raises ConfigError."""
        if isinstance(self._secret, Path):
            secrets = _secrets(_read(self._secret, "secret= names a file that `paxos certs --secret FILE` makes"))
        else:
            secrets = () if self._secret is None else (self._secret,)
        if self._folder is None:
            return Credentials(secrets) if secrets else None
        hint = f"tls= names a folder with {AUTHORITIES}, {CERTIFICATE} and {KEY}. `paxos certs` makes FOLDER/node-ID"
        return Credentials(secrets, *(_read(self._folder / name, hint) for name in (AUTHORITIES, CERTIFICATE, KEY)))


def _read(path: Path, hint: str) -> File:
    try:
        # Without O_NONBLOCK, a named pipe would block this thread for ever.
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
            data = file.read(_LARGEST + 1) or b""
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}. {hint}") from error
    if len(data) > _LARGEST:
        raise ConfigError(f"{path} has more than {_LARGEST} bytes. {hint}")
    return File(path, data)


def _secrets(file: File) -> tuple[bytes, ...]:
    lines = file.data.split()
    digits = 2 * SECRET_BYTES
    if not 0 < len(lines) <= _MOST_SECRETS or not all(
        re.fullmatch(b"[0-9a-fA-F]{%d}" % digits, line) for line in lines
    ):
        raise ConfigError(
            f"{file.path} must have 1 to {_MOST_SECRETS} lines of {digits} hexadecimal digits. A password is too easy to "
            "guess: make a secret with `paxos certs --secret FILE`"
        )
    return tuple(bytes.fromhex(line.decode()) for line in lines)
