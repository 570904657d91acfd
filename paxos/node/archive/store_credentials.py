"""The variables with a bucket's credentials and options. They come from the file in ``credentials=``, and the environment."""

import os
import re
from typing import Any, Final

from paxos.config import read_credential
from paxos.errors import ConfigError

#: The variables that configure the connections to a bucket, without a prefix such as ``AWS_``.
CLIENT_OPTIONS: Final = (
    "ALLOW_HTTP",
    "TIMEOUT",
    "CONNECT_TIMEOUT",
    "PROXY_URL",
    "PROXY_CA_CERTIFICATE",
    "PROXY_EXCLUDES",
)
#: A value is quoted, or consists of printable ASCII without spaces and quotes. Unlike in dotenv, a backslash is no escape.
_VALUE: Final = """(?:"(.*)"|'(.*)'|([!#-&(-~]*))"""
#: obstore prefers the second variable of each pair, or mixes it with the first, even if only the environment has it.
_RIVALS: Final = (
    ("AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN"),
    ("AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_TOKEN"),
    ("GOOGLE_SERVICE_ACCOUNT", "GOOGLE_BEARER_TOKEN"),
)


def read_store_credentials(location: str, file: str | None) -> dict[str, str]:
    """Returns the variables in the file. Raises ConfigError, which quotes nothing from the file."""
    if file is None:
        return {}
    prefix, found = _prefix(location), {}
    for number, line in enumerate(map(str.strip, _read(file, "the credentials of the archive").splitlines()), 1):
        if pair := re.fullmatch(rf"(?:export\s+)?({prefix}[A-Z0-9_]+)\s*=\s*{_VALUE}(?:\s+#.*)?", line):
            if value := pair[2] or pair[3] or pair[4]:  # templates leave empty values
                found[pair[1]] = value
        elif line and not line.startswith("#"):
            raise ConfigError(f"{file}, line {number}: write {prefix}NAME=VALUE, in UTF-8. Quote a value with spaces")
    if (name := f"{prefix}CA_BUNDLE") in found:
        found[name] = os.path.join(os.path.dirname(file), found[name])
    for key, rival in _RIVALS:
        if key in found and rival in os.environ.keys() - found.keys():
            raise ConfigError(f"{file} has {key}, but the environment has {rival}: unset that variable")
    return found


def store_options(location: str, credentials: dict[str, str]) -> dict[str, Any]:
    """Returns the arguments for a store of obstore, which takes the missing ones from the environment. Raises ConfigError."""
    prefix, rest = _prefix(location), dict(credentials)
    client = {"timeout": "5m"}  # an object may take this long on a slow link
    # Once obstore is given one option of the client, it no longer reads the others in the environment.
    for name in CLIENT_OPTIONS:
        if value := rest.pop(prefix + name, os.environ.get(prefix + name)):
            client[name.lower()] = value
    if authorities := rest.pop(name := f"{prefix}CA_BUNDLE", os.environ.get(name)):
        client["root_certificate"] = _read(authorities, name)
    # obstore prefers these names, even if only the environment has them.
    for name, *others in (
        ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"),
        ("AWS_REGION", "AWS_DEFAULT_REGION"),
    ):
        for other in filter(rest.__contains__, others):
            rest.setdefault(name, rest[other])
    return {"client_options": client, **{name.lower(): value for name, value in rest.items()}}


def _prefix(location: str) -> str:
    return {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}[location[:2]]


def _read(file: str, what: str) -> str:
    return read_credential(file, what).decode(errors="replace")
