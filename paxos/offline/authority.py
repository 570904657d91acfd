"""Makes an authority and the certificates of nodes or clients, or a shared secret. It needs the extra ``cypaxos[cli]``."""

import datetime
import ipaddress
import os
import secrets
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from paxos.config import AUTHORITIES, CERTIFICATE, KEY, SECRET_BYTES, address_text, parse_address, refuse_password
from paxos.errors import ConfigError
from paxos.syscalls import sync_all, sync_path

AUTHORITY_KEY: Final = "ca.key"
AUTHORITY_DAYS: Final = 7300
_PEM: Final = serialization.Encoding.PEM


def _write(path: Path, data: bytes, *, private: bool = False, replace: bool = False) -> None:
    """Writes a file durably. A running node never sees a partly written file."""
    with tempfile.TemporaryDirectory(dir=path.parent) as scratch:
        with open(Path(scratch, path.name), "wb") as file:
            os.fchmod(file.fileno(), 0o600 if private else 0o644)
            file.write(data)
            file.flush()
            sync_all(file.fileno())
        (os.replace if replace else os.link)(file.name, path)
    sync_path(path.parent)


def make_secret(path: Path) -> None:
    """Writes a new secret to a new file."""
    if os.path.lexists(path):
        raise ConfigError(f"{path} exists, and a cluster may need it: name a new file")
    path.parent.mkdir(parents=True, exist_ok=True)
    _write(path, secrets.token_hex(SECRET_BYTES).encode() + b"\n", private=True)


def _key_text(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def _draft(name: x509.Name, key: ec.EllipticCurvePrivateKey, days: float, authority: bool) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    usage = x509.KeyUsage(
        digital_signature=True, key_cert_sign=authority, crl_sign=authority, content_commitment=False,
        key_encipherment=False, data_encipherment=False, key_agreement=False, encipher_only=False, decipher_only=False,
    )  # fmt: skip
    return (
        x509.CertificateBuilder(
            subject_name=name, public_key=key.public_key(), serial_number=x509.random_serial_number()
        )
        .not_valid_before(now - datetime.timedelta(hours=1))  # the clock of a node may be behind
        .not_valid_after(now + datetime.timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=authority, path_length=0 if authority else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def host_name(host: str) -> x509.GeneralName:
    """Returns an IP address or the name of a host as an alternative name. Raises ConfigError."""
    refuse_password(host)
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        try:
            return x509.DNSName(parse_address(address_text(host, 1))[0])
        except ConfigError:
            raise ConfigError(
                f"--host {host!r}: give the name or the IP address of a machine, without a port"
            ) from None


class Authority:
    """The authority in a folder. If the folder has none, a new one is made, for the cluster with the name ``cluster``."""

    def __init__(self, folder: Path, cluster: str | None = None) -> None:
        self._folder = folder
        self.new = not (folder / AUTHORITIES).exists() and not (folder / AUTHORITY_KEY).exists()
        if self.new:
            self._make(cluster or "cluster")
        try:
            self._trusted = (folder / AUTHORITIES).read_bytes()
            key = serialization.load_pem_private_key((folder / AUTHORITY_KEY).read_bytes(), None)
            if not isinstance(key, ec.EllipticCurvePrivateKey):
                raise ValueError("the key has another type")
            self._key = key
            # While an authority is replaced, the file has the old and the new authority.
            everybody = x509.load_pem_x509_certificates(self._trusted)
            self._name = {each.public_key() == key.public_key(): each.subject for each in everybody}[True]
            self.cluster = str(self._name.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)[0].value)
        except (FileNotFoundError, ValueError, TypeError, LookupError) as error:
            raise ConfigError(
                f"{folder} does not have the {AUTHORITIES} and {AUTHORITY_KEY} that `paxos certs` has made. Name the folder "
                "with both files, or a new folder for a new authority"
            ) from error
        if cluster not in (None, self.cluster):
            raise ConfigError(f"{folder} belongs to the cluster {self.cluster!r}: name a new folder for {cluster!r}")

    def _make(self, cluster: str) -> None:
        if any(self._folder.glob(f"node-*/{KEY}")):
            raise ConfigError(f"{self._folder} has keys of nodes, but not their authority: name a new folder")
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name.from_rfc4514_string(f"CN=paxos authority {secrets.token_hex(4)},OU={cluster}")
        certificate = _draft(name, key, AUTHORITY_DAYS, True).issuer_name(name).sign(key, hashes.SHA256())
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        _write(self._folder / AUTHORITY_KEY, _key_text(key), private=True)
        _write(self._folder / AUTHORITIES, certificate.public_bytes(_PEM))

    def issue(self, node: int, days: float, hosts: Sequence[x509.GeneralName] = ()) -> Path:
        """Makes a new key and certificate for a node, and returns their folder. Without ``hosts``, the new certificate keeps the
        host names of the old one."""
        folder = self._folder / f"node-{node}"
        names = [x509.UniformResourceIdentifier(f"paxos://{self.cluster}/node/{node}"), *(hosts or _hosts(folder))]
        return self._issue(folder, f"node {node}", days, names, self._trusted)

    def issue_for_client(self, name: str, days: float, nodes: Authority) -> Path:
        """Makes a new key and certificate for a client that trusts ``nodes``, and returns their folder."""
        return self._issue(nodes._folder / f"client-{name}", name, days, [], nodes._trusted)

    def _issue(self, folder: Path, holder: str, days: float, names: list[x509.GeneralName], trusted: bytes) -> Path:
        key = ec.generate_private_key(ec.SECP256R1())
        draft = _draft(x509.Name.from_rfc4514_string(f"CN={holder}"), key, days, False)
        uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if names:  # only nodes have names, and only they are servers
            draft = draft.add_extension(x509.SubjectAlternativeName(names), critical=False)
            uses.append(ExtendedKeyUsageOID.SERVER_AUTH)
        certificate = (
            draft.issuer_name(self._name)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        folder.mkdir(mode=0o700, exist_ok=True)
        _write(folder / AUTHORITIES, trusted, replace=True)
        _write(folder / KEY, _key_text(key), private=True, replace=True)
        _write(folder / CERTIFICATE, certificate.public_bytes(_PEM), replace=True)
        return folder


def _hosts(folder: Path) -> list[x509.GeneralName]:
    """Returns the hosts in the certificate in a folder. Returns the loopback hosts if there is no certificate."""
    try:
        old = x509.load_pem_x509_certificate((folder / CERTIFICATE).read_bytes())
        names = old.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except FileNotFoundError:
        return [host_name(host) for host in ("localhost", "127.0.0.1", "::1")]
    except (ValueError, x509.ExtensionNotFound) as error:
        raise ConfigError(f"the hosts in {folder / CERTIFICATE} cannot be read: name them with --host") from error
    return [name for name in names if not isinstance(name, x509.UniformResourceIdentifier)]
