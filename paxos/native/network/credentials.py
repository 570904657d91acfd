"""Reads the certificates and secrets of all ports from their files, and checks that they can be used."""

import os
import re
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from paxos.config import AUTHORITIES, CERTIFICATE, KEY, SECRET_BYTES, Options, check_file, read_credential
from paxos.errors import ConfigError
from paxos.native.network._tls import check_credentials, holders, vouches_for

#: Used instead of a node id when the credentials belong to a port for clients.
CLIENTS_ID: Final = 0
_MOST_SECRETS: Final = 4


@dataclass(frozen=True)
class CredentialFile:
    """A file with its content."""

    path: Path
    data: bytes = field(repr=False)


class CertificateExpiry(NamedTuple):
    """The earliest-expiring certificate of a port. The times are seconds since the epoch."""

    expires: int
    issued: int
    what: str

    def __str__(self) -> str:
        verb = "is valid until" if time.time() < self.expires else "expired on"
        return f"{self.what} {verb} {time.strftime('%Y-%m-%d %H:%M UTC', time.gmtime(self.expires))}"


@dataclass(frozen=True)
class Credentials:
    """The secrets and certificates of a port. A node without certificates has none of the three files.

    For a client port, ``authorities`` holds the authorities that sign client certificates, and may be None.
    """

    secrets: tuple[bytes, ...] = field(repr=False)
    authorities: CredentialFile | None = None
    certificate: CredentialFile | None = None
    key: CredentialFile | None = None
    for_clients: bool = field(default=False, kw_only=True)

    def trusted(self) -> set[bytes]:
        """Returns the secrets, and the names and keys of the authorities. Raises ConfigError."""
        return {*self.secrets, *(() if self.authorities is None else holders(self.authorities))}

    def validate(self, node: int) -> CertificateExpiry | None:
        """Returns the earliest expiry, or None without certificates. Raises ConfigError if the credentials are unusable now.

        :param node: the id of this node, or ``CLIENTS_ID``.
        """
        if self.certificate is None:
            return None
        times = check_credentials(self, node)
        if node != CLIENTS_ID:
            own = any(expires == times[0] for expires, _ in holders(self.certificate).values())
            first = self.certificate if own or self.authorities is None else self.authorities
            return CertificateExpiry(*times, f"a certificate in {first.path}")
        now, found = time.time(), []
        # Every certificate in the chain must be valid. An expired authority is harmless if another authority is valid.
        for file, enough in ((self.certificate, all), (self.authorities, any)):
            if file is not None:
                every = [CertificateExpiry(*one, f"a certificate in {file.path}") for one in holders(file).values()]
                if not enough(one.expires > now for one in every):
                    raise ConfigError(f"{min(every)}. Replace it")
                found += [one for one in every if one.expires > now]
        if self.authorities is not None and not _any_valid(self.authorities, now):
            raise ConfigError(
                f"no authority in {self.authorities.path} is valid yet. Keep the old one beside the new one"
            )
        return min(found)


def _any_valid(file: CredentialFile, now: float) -> bool:
    # Check the certificates one at a time, because `holders` returns only the newest certificate of an authority.
    return any(issued <= now < expires for one in _split(file) for expires, issued in holders(one).values())


def _split(file: CredentialFile | None) -> list[CredentialFile]:
    """Returns each certificate of a file."""
    pattern = rb"(?s)-----BEGIN (?:X509 |TRUSTED )?CERTIFICATE-----.*?-----END [^\n]*"
    return [] if file is None else [CredentialFile(file.path, block) for block in re.findall(pattern, file.data)]


def refuse_shared_authority(one: Credentials | None, other: Credentials) -> None:
    """Raises ConfigError if an authority of clients is also one of the nodes, or is above or below one (rule 40)."""
    if one is None or one.for_clients == other.for_clients or one.authorities is None or other.authorities is None:
        return
    files = one.authorities, one.certificate, other.authorities, other.certificate
    known = [each for file in files for each in _split(file)]

    def trusted_by(authorities: CredentialFile) -> set[CredentialFile]:
        trusted = _split(authorities)
        for authority in trusted:  # the loop also visits what it appends
            trusted += [each for each in known if each not in trusted and vouches_for(authority, each)]
        return set(trusted)

    if trusted_by(one.authorities) & trusted_by(other.authorities):
        raise ConfigError(
            f"{other.authorities.path} shares an authority with {one.authorities.path}, so a client could act as a node. "
            "Give client_ca an authority of its own: `paxos certs FOLDER --clients NAME` makes one"
        )


class Sources:
    """The paths of the credentials. They stay the same if the program changes its working directory."""

    def __init__(self, options: Options) -> None:
        self._folder = None if options.tls is None else Path(options.tls).absolute()
        secret = options.secret
        self._secret = secret if secret is None or isinstance(secret, bytes) else Path(secret).absolute()

    def read(self) -> Credentials | None:
        """Returns the present credentials, or None if the node uses no TLS. Raises ConfigError."""
        if isinstance(self._secret, Path):
            secrets = _secrets(_read(self._secret, "secret=", "`paxos certs --secret FILE` makes such a file"))
        else:
            secrets = () if self._secret is None else (self._secret,)
        if self._folder is None:
            return Credentials(secrets) if secrets else None
        return Credentials(secrets, *_read_folder(self._folder, "tls=", AUTHORITIES, CERTIFICATE, KEY))


def read_for_clients(folder: Path, authorities: Path | None) -> Credentials:
    """Returns the present credentials of a port for clients. Raises ConfigError."""
    trusted = _read(authorities, "client_ca", "It must hold the authorities of the clients") if authorities else None
    return Credentials((), trusted, *_read_folder(folder, "tls for clients", CERTIFICATE, KEY), for_clients=True)


def _read(path: Path, name: str, hint: str) -> CredentialFile:
    check_file(name, path, hint)
    return CredentialFile(path, read_credential(path, name, os.O_NONBLOCK))  # a pipe would block this thread for ever


def _read_folder(folder: Path, name: str, *files: str) -> list[CredentialFile]:
    hint = f"Name a folder with {', '.join(files)}. `paxos certs` makes FOLDER/node-ID"
    return [_read(folder / file, f"{file} of {name}", hint) for file in files]


def _secrets(file: CredentialFile) -> tuple[bytes, ...]:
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
