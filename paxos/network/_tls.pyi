"""TLS 1.3 between nodes."""

__test__: dict[str, str]

def openssl_version() -> str:
    """Returns the name and version of the OpenSSL that connections between nodes use."""
