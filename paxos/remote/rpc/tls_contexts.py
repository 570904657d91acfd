"""Loads certificates into the contexts of ``ssl``, and explains its errors. Clients and servers both use this module."""

import os
import ssl
from pathlib import Path
from typing import Final

from paxos.errors import ConfigError

#: The error reply for a client without TLS.
NEEDS_TLS: Final = "ERR this port needs TLS"


def reason_of(error: OSError) -> str:
    """Returns the text of an error of ``ssl`` or of the system, without locations in the source code."""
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
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as between nodes, an authority need not be a root
    try:
        context.load_verify_locations(authority)
    except OSError as error:
        raise ConfigError(
            f"{authority} must be the certificate of an authority in PEM format: {reason_of(error)}"
        ) from None


def client_context(
    authority: str | os.PathLike[str], certificate: str | os.PathLike[str] | None, key: str | os.PathLike[str] | None
) -> ssl.SSLContext:
    """Returns the context of a client. Without ``key``, the key is in the certificate's file. Raises ConfigError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    load_authority(context, Path(authority))
    if certificate is not None:
        load_identity(context, Path(certificate), Path(key or certificate))
    return context
