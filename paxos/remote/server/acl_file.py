"""Reads users from an ACL file or a password file.

No error quotes a word of such a file, because any word may be a part of a password. Errors name the position instead.
"""

import re
from dataclasses import replace
from pathlib import Path
from typing import Final

from paxos.config import read_credential
from paxos.errors import ConfigError
from paxos.remote.rpc.user_credentials import MAX_PASSWORD_BYTES
from paxos.remote.server.users import CATEGORIES, DEFAULT, Port, User, digest_of

#: These rules of Redis concern features that no port has, such as patterns of channels.
_NO_EFFECT: Final = (b"allchannels", b"resetchannels", b"sanitize-payload", b"skip-sanitize-payload", b"clearselectors")


def _with_unchecked(user: User, port: Port) -> User:
    """Returns the user with the fields ``unchecked``, ``reads_all`` and ``operator``, which are derived from the rights."""
    rights = port.rights
    names = [name for name in user.commands if not rights[name].subcommands and (user.keys or not rights[name].keys)]
    operator = user.keys and any("admin" in rights[name].categories for name in user.commands)
    return replace(user, unchecked=frozenset(names), operator=operator, reads_all=user.keys and port.read in names)


def read_password(path: Path) -> bytes:
    """Returns the only line of a file. Raises ConfigError."""
    password = read_credential(path, "the password file").rstrip()  # `echo` of Windows adds a space
    if not password or b"\n" in password or len(password) > MAX_PASSWORD_BYTES:
        raise ConfigError(
            f"the password file {path} must have one line with 1 to {MAX_PASSWORD_BYTES} bytes. This command prints a good "
            "password: openssl rand -hex 32"
        )
    return password


def default_user(password: bytes | None, port: Port) -> User:
    """Returns the user ``default`` with all rights, and with this password or without one."""
    user = _with_unchecked(User(DEFAULT, enabled=True, nopass=True, commands=frozenset(port.rights), keys=True), port)
    return user if password is None else _change_password(user, b">", password)


def read_users(path: Path, port: Port) -> dict[bytes, User]:
    """Returns the users in an ACL file, by name. Raises ConfigError."""
    users: dict[bytes, User] = {}
    for number, line in enumerate(read_credential(path, "the ACL file").splitlines(), 1):
        words = line.split()
        if not words or words[0].startswith(b"#"):
            continue
        if words[0] != b"user" or len(words) < 2 or not re.fullmatch(rb"(?![<>#!])[!-~]{1,256}", words[1]):
            raise ConfigError(f"{path}, line {number}: a line must begin with 'user NAME', with a name in ASCII")
        if words[1] in users:
            raise ConfigError(f"{path}, line {number}: an earlier line has the same user. Join the two lines")
        user = User(words[1])
        for position, rule in enumerate(words[2:], 3):
            try:
                user = _apply(user, rule, port)
            except ValueError as error:
                raise ConfigError(f"{path}, line {number}, word {position}: {error}") from None
        users[user.name] = _with_unchecked(user, port)
    if not any(user.enabled and (user.nopass or user.digests) for user in users.values()):
        raise ConfigError(f"{path}: no user can authenticate. Add a line such as: user admin on >PASSWORD ~* +@all")
    return users


def _apply(user: User, rule: bytes, port: Port) -> User:
    """Returns the user after one rule. Raises ValueError."""
    word = rule.lower()
    word = {b"allcommands": b"+@all", b"nocommands": b"-@all"}.get(word, word)
    sign = word[:1]
    if sign in b"><#!":
        return _change_password(user, sign, rule[1:])
    if sign in b"+-":
        named = _commands(word[1:], port, gives=sign == b"+")
        return replace(user, commands=user.commands | named if sign == b"+" else user.commands - named)
    if word in (b"on", b"off"):
        return replace(user, enabled=word == b"on")
    if word in (b"nopass", b"resetpass"):
        return replace(user, nopass=word == b"nopass", digests=frozenset())
    if word in (b"~*", b"%rw~*", b"%wr~*", b"allkeys", b"resetkeys"):
        return replace(user, keys=word != b"resetkeys", patterns=frozenset())
    if sign in b"~%" and port.has_groups:
        if not re.fullmatch(r"~[^[\\\ufffd]+", text := rule.decode(errors="replace")):
            raise ValueError("a pattern for groups looks like ~acme or ~acme-*. It is UTF-8, and has no [ and no \\")
        return replace(user, patterns=user.patterns | {"" if text == '~""' else text[1:]})
    if word == b"reset":
        return User(user.name)
    if sign == b"&" or word in _NO_EFFECT:
        return user
    if sign in b"~%":
        raise ValueError("key patterns are not supported. A user has all keys (~*) or none")
    if sign == b"(":
        raise ValueError("selectors are not supported. Make a user for each set of rights")
    raise ValueError(
        "this is not a rule. Rules look like these: on >PASSWORD ~* +@read -keys. A password has no spaces"
    )


def _change_password(user: User, sign: bytes, text: bytes) -> User:
    if sign in b"><":
        if not 1 <= len(text) <= MAX_PASSWORD_BYTES:
            raise ValueError(f"a password must have 1 to {MAX_PASSWORD_BYTES} bytes")
        digest = digest_of(text)
    elif re.fullmatch(rb"[0-9a-f]{64}", text):
        digest = bytes.fromhex(text.decode())
    else:
        raise ValueError("a hash must have 64 lower-case hexadecimal digits. A comment needs a line of its own")
    if sign in b">#":
        return replace(user, nopass=False, digests=user.digests | {digest})
    if digest not in user.digests:
        raise ValueError("the rule removes a password that the user does not have")
    return replace(user, digests=user.digests - {digest})


def _commands(word: bytes, port: Port, *, gives: bool) -> frozenset[bytes]:
    """Returns the commands that a rule names after its sign."""
    if word == b"@all":
        return frozenset(port.rights)
    if word.startswith(b"@"):
        if (kind := word[1:].decode("latin-1")) not in CATEGORIES:
            raise ValueError(f"there is no such category. Use one of: all, {', '.join(CATEGORIES)}")
        return frozenset(name for name, right in port.rights.items() if kind in right.categories.split())
    word = word.upper()
    found = frozenset(name for name in port.rights if word in (name, name.partition(b"|")[0]))
    if found or word in port.lacking:
        return found
    command, _, argument = word.rpartition(b"|")
    if gives and argument and not any(name.startswith(command + b"|") for name in (*port.rights, *port.lacking)):
        # For a command without subcommands, Redis accepts any +COMMAND|ARGUMENT, but no -COMMAND|ARGUMENT.
        if b"|" not in command and command in port.lacking:
            return found
        if b"|" not in command and command in port.rights:
            raise ValueError(
                "a right for one first argument is not supported. Allow the whole command, or remove the rule"
            )
    # Refuse an unknown name after a minus, too: with a typo there, the user would keep the right.
    raise ValueError(f"there is no such command or subcommand. Check its spelling; see {port.commands_page}")
