"""TLS 1.3 between nodes."""

from paxos.native.network.credentials import CredentialFile, Credentials

__test__: dict[str, str]

def openssl_version() -> str:
    """Returns the name and version of the OpenSSL that connections between nodes use."""

def check_credentials(credentials: Credentials, node: int) -> tuple[int, int]:
    """Checks the credentials of a node. With ``node`` 0, checks the certificate and the key of a port for clients.

    Returns the end and the start of the certificate in the chain that expires first, in seconds since the epoch. Raises
    ConfigError if the other side would refuse them.
    """

def holders(file: CredentialFile) -> dict[bytes, tuple[int, int]]:
    """For each name and key in a file of certificates, returns the end and the start of its certificate that lasts longest.

    Raises ConfigError if the file is unusable.
    """
