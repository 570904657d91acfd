"""The credentials with which a client authenticates itself, and verifies the node."""

import codecs
import os
import ssl
from dataclasses import dataclass, field
from typing import Final

from paxos.config import check_file
from paxos.errors import ConfigError
from paxos.remote.rpc.tls_contexts import client_context

#: A password must fit into the bytes that a client may send before it authenticates.
MAX_PASSWORD_BYTES: Final = 4096
type File = str | os.PathLike[str] | None


@dataclass(frozen=True, slots=True)
class UserCredentials:
    """The arguments of :func:`paxos.connect` with the same names. Raises ConfigError if they are not usable."""

    user: str | None = None
    password: str | bytes | None = field(default=None, repr=False)
    tls_ca: File = None
    tls_cert: File = None
    tls_key: File = None

    def __post_init__(self) -> None:
        # These messages quote no value, because a caller may have swapped the user and the password.
        if self.user is not None and not (isinstance(self.user, str) and self.user.isascii() and self.user):
            raise ConfigError("user= must be a name in ASCII")
        if self.password is not None and not (
            isinstance(self.password, str | bytes) and 1 <= len(self._password()) <= MAX_PASSWORD_BYTES
        ):
            raise ConfigError(f"password= must be a str or bytes with 1 to {MAX_PASSWORD_BYTES} bytes")
        if self.tls_key is not None and self.tls_cert is None:
            raise ConfigError("tls_key= needs tls_cert=")
        if self.tls_cert is not None and self.tls_ca is None:
            raise ConfigError("tls_cert= needs tls_ca=, to check the certificate of the node")
        for name in ("tls_ca", "tls_cert", "tls_key"):
            check_file(f"{name}=", getattr(self, name))
        self.context()

    def _password(self) -> bytes:
        given = self.password or b""
        data = given.encode("utf-8", "surrogateescape") if isinstance(given, str) else given
        return data.removeprefix(codecs.BOM_UTF8).rstrip()  # as a node reads the file, from which it may come

    def args(self) -> tuple[str | bytes, ...]:
        """Returns the arguments of AUTH, or none if the client does not authenticate."""
        return () if self.user is None and self.password is None else (self.user or "default", self._password())

    def context(self) -> ssl.SSLContext | None:
        """Reads the files for a new connection, so that a renewed certificate is used. Returns None without TLS."""
        return None if self.tls_ca is None else client_context(self.tls_ca, self.tls_cert, self.tls_key)
