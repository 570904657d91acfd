"""Self-signed certificates for the Redis port. Each one is its own authority."""

from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, NoEncryption, PrivateFormat


def certificate(directory: Path, host: str = "127.0.0.1", passphrase: bytes = b"", days: float = 1) -> tuple[str, str]:
    """Writes ``tls.crt`` and ``tls.key``, and returns their paths. The certificate expires in ``days``."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name.from_rfc4514_string(f"CN={directory.name}")
    made = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(1))
        .not_valid_after(now + timedelta(days))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address(host))]), critical=False)
        .sign(key, SHA256())
    )
    directory.mkdir(exist_ok=True)
    encryption = BestAvailableEncryption(passphrase) if passphrase else NoEncryption()
    (directory / "tls.crt").write_bytes(made.public_bytes(Encoding.PEM))
    (directory / "tls.key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption))
    return str(directory / "tls.crt"), str(directory / "tls.key")
