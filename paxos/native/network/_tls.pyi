"""TLS 1.3 between nodes."""

from paxos.native.network.credentials import CredentialFile, Credentials

__test__: dict[str, str]

def openssl_version() -> str:
    """Returns the name and version of the OpenSSL that connections between nodes use."""

def check_credentials(credentials: Credentials, node: int) -> tuple[int, int]:
    """Checks the credentials of a node. With ``node`` 0, checks the certificate and the key of a port for clients.

    Returns the expiry and start times of the first certificate in the chain to expire, in seconds since the epoch. Raises
    ConfigError if the other side would refuse the credentials.
    """

def holders(file: CredentialFile) -> dict[bytes, tuple[int, int]]:
    """For each name and key in a file of certificates, returns the expiry and start times of the certificate that expires last.

    Raises ConfigError if the file is unusable.
    """

def vouches_for(authority: CredentialFile, other: CredentialFile) -> bool:
    """Returns whether the key of a certificate has signed another one, or is its key too. Raises ConfigError."""
