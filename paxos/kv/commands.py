"""Turns each command of a client into a value for the log, a query, an immediate reply, or an action of this node.

Each command has a handler function. The handler gets the words of the command, and the session with the settings of the
connection. The handler returns one of these:

- ``bytes``: an encoded command. If its operation is in ``values.READ_ONLY``, the server sends it to the state machine
  as a query. Otherwise the server proposes it as a value.
- :class:`Local`: a reply that is known at once.
- :class:`Work`: an action that this node carries out, such as a checkpoint. The result of the action is the reply.
- :class:`Transaction`: the commands between ``MULTI`` and ``EXEC``.

The handlers find all errors that do not depend on the data. So a command with such an error is not written to the log.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, TypeAlias

from paxos.remote.backups import BackupSender
from paxos.remote.members import members_fields, parse_change

from . import values as v
from .auth import HELLO_NEEDS_AUTH, auth, list_category, load_users, log_in, refusal
from .categories import CATEGORIES, CONTAINERS
from .cluster import ANSWERS, describe
from .groups import CROSS_SLOT, one_slot, slot_of
from .info import REDIS_VERSION, wanted_sections
from .machine import NOT_AN_INTEGER, parse_int64
from .replies import OK, PONG, ErrorReply, Map, Reply, Status
from .transactions import NEVER, Transaction
from .users import NOBODY, User

if TYPE_CHECKING:
    from paxos import Members

    from .server import KvServer

Words: TypeAlias = list[bytes]


@dataclass(slots=True)
class Local:
    """A reply that is known at once."""

    reply: Reply
    close: bool = False
    """Whether the connection ends after this reply."""
    protocol: int = 0
    """The RESP version of this reply and of later replies, or 0 to keep the version. Replies to earlier commands keep
    the old version, even if they have not been sent yet."""


@dataclass(slots=True)
class Work:
    """An action of this node, such as a checkpoint. The action starts after the earlier commands of the connection have
    ended. Its result is the reply."""

    start: Callable[[], Awaitable[Reply]]


@dataclass(slots=True)
class Multi:
    """The commands after ``MULTI``."""

    entries: list[bytes | Local] = field(default_factory=list)
    size: int = 0
    """The memory that the commands need, in bytes."""
    refused: bool = False
    """Whether a command was refused. ``EXEC`` then executes none."""


@dataclass(slots=True)
class Session:
    """The settings of one connection."""

    server: KvServer
    client_id: int
    address: str
    name: bytes = b""
    protocol: int = 2
    backup: BackupSender | None = None
    multi: Multi | None = None
    watched: dict[bytes, int] = field(default_factory=dict)
    """The versions of the keys that the next transaction watches, by ``values.watched_name``."""
    slot: int | None = None
    """If the keys are in several groups: the slot of the watched keys."""
    user: User = field(init=False)
    digest: bytes = field(default=b"", repr=False)
    """The hash of the password with which the client has authenticated."""

    def __post_init__(self) -> None:
        self.user = self.server.access.first_user()

    def line(self) -> bytes:
        """The connection's line in ``CLIENT LIST``."""
        return b"id=%d addr=%b name=%b db=0 user=%b resp=%d" % (
            self.client_id,
            self.address.encode(),
            self.name,
            self.user.name,
            self.protocol,
        )


Entry: TypeAlias = "bytes | Local | Work | Transaction"
Handler: TypeAlias = Callable[[Session, Words], Entry]

SYNTAX_ERROR: Final = Local(ErrorReply("ERR syntax error"))
BAD_INTEGER: Final = Local(NOT_AN_INTEGER)
LOCAL_OK: Final = Local(OK)
QUEUED: Final = Local(Status(b"QUEUED"))
REFUSED: Final = Local(ErrorReply("EXECABORT Transaction discarded because of previous errors."))

NO_CLUSTER: Final = Local(
    ErrorReply("ERR This instance has cluster support disabled: its keys are not spread over groups (--groups)")
)

_CONFIG: Final = {
    "appendonly": "yes",
    "appendfsync": "always",
    "databases": "1",
    "maxmemory-policy": "noeviction",
    "save": "",
    "timeout": "0",
}


def dispatch(session: Session, words: Words) -> Entry:
    """Calls the handler of a command, and returns its result. ``words`` must not be empty.

    After ``MULTI``, the command is only checked and kept for ``EXEC``.
    """
    if session.multi is not None:
        return _keep(session, session.multi, words)
    return _handle(session, words)


def _handle(session: Session, words: Words) -> Entry:
    """All commands pass through this function, also those in a transaction. So it checks the rights of the user.

    The only exception is :func:`paxos.kv._plain.plain_commands`, which takes only ``unchecked`` commands of the user.
    """
    name = words[0]
    entry = _COMMANDS.get(name)
    if entry is None:
        name = name.upper()
        entry = _COMMANDS.get(name)
        if entry is None:
            return _unknown(words)
    least, most, handler = entry
    if not least <= len(words) <= most:
        return _wrong_arity(words[0])
    if name not in session.user.unchecked:
        if name in CONTAINERS and len(words) > 1:
            name += b"|" + words[1][:64].upper()
            if name not in CATEGORIES:
                return _unknown_subcommand(words)
        if (error := refusal(session, name)) is not None:
            if name == b"EXEC":
                _forget(session)
                error = ErrorReply(f"EXECABORT Transaction discarded because of: {error.text}")
            elif session.multi is not None:
                session.multi = Multi(refused=True)
            return Local(error)
    return handler(session, words)


def _keep(session: Session, multi: Multi, words: Words) -> Entry:
    """Keeps a command for ``EXEC``. A command that is refused here spoils the whole transaction, so that a client that
    tries again writes nothing twice."""
    name = words[0].upper()
    if name in _AT_ONCE:
        return _handle(session, words)
    entry = None if name in _NOT_KEPT else _handle(session, words)
    size = multi.size + 64 + sum(map(len, words)) + 4 * len(words)
    if not isinstance(entry, bytes | Local):
        entry = Local(ErrorReply(f"ERR {words[0][:64].decode('latin-1')} is not allowed inside a transaction"))
    elif isinstance(entry, bytes) and entry[1] in v.ALL_KEYS and session.server.spread:
        entry = Local(
            ErrorReply(
                f"ERR {name.decode()} is not allowed inside a transaction, because the keys are in several groups"
            )
        )
    elif size > session.server.max_value:
        entry = Local(ErrorReply(f"ERR a transaction has at most {session.server.max_value} bytes"))
    if isinstance(entry, Local) and isinstance(entry.reply, ErrorReply):
        session.multi = Multi(refused=True)
        return entry
    if not multi.refused:
        multi.entries.append(entry)
        multi.size = size
    return QUEUED


def _multi(session: Session, words: Words) -> Local:
    session.multi = Multi()
    return LOCAL_OK


def _forget(session: Session) -> None:
    """Ends the transaction of a connection. Its next transaction watches no keys."""
    session.multi = None
    session.watched = {}
    session.slot = None


def _exec(session: Session, words: Words) -> Local | Transaction:
    multi, watched = session.multi, session.watched
    if multi is None:
        return Local(ErrorReply("ERR EXEC without MULTI"))
    slot = session.slot
    _forget(session)
    if multi.refused:
        return REFUSED
    if not session.server.spread:
        return Transaction(multi.entries, multi.size, watched)
    slots = {slot_of(v.first_key(entry)) for entry in multi.entries if isinstance(entry, bytes)}
    if slot is not None:
        slots.add(slot)
    if len(slots) > 1:
        return Local(CROSS_SLOT)
    return Transaction(multi.entries, multi.size, watched, session.server.group_of(slots.pop() if slots else 0))


def _discard(session: Session, words: Words) -> Local:
    if session.multi is None:
        return Local(ErrorReply("ERR DISCARD without MULTI"))
    _forget(session)
    return LOCAL_OK


def _watch(session: Session, words: Words) -> Local | Work:
    watched = session.watched
    names = [name for name in dict.fromkeys(map(v.watched_name, words[1:])) if name not in watched]
    if len(names) + len(watched) > _MAX_WATCHED:
        return Local(ErrorReply(f"ERR a transaction can watch at most {_MAX_WATCHED} keys"))
    group = 0
    if session.server.spread:
        slot = slot_of(words[1])
        if not one_slot(words[1:]) or session.slot not in (None, slot):
            return Local(CROSS_SLOT)
        session.slot = slot
        group = session.server.group_of(slot)
    # If the versions cannot be found out, the transaction is not executed.
    watched.update(dict.fromkeys(names, NEVER))

    async def work() -> Reply:
        if names:
            versions = await session.server.log(v.encode_many(v.OP_WATCH, names), group)
            if not isinstance(versions, list):
                return versions
            watched.update({name: number for name, number in zip(names, versions, strict=True) if type(number) is int})
        return OK

    return Work(work)


def _unwatch(session: Session, words: Words) -> Local:
    if session.multi is None:  # after MULTI it would come too late
        _forget(session)
    return LOCAL_OK


def _http(session: Session, words: Words) -> Local:
    session.server.warn(
        f"{session.address} has sent an HTTP request to the port for Redis clients. It was disconnected"
    )
    return Local(ErrorReply("ERR this port is for Redis clients, not for HTTP"), close=True)


def _unknown(words: Words) -> Local:
    # Like Redis, quote the words of the command in the error. Long words are shortened.
    name = words[0][:128].decode("utf-8", "backslashreplace")
    shown = " ".join(f"'{word[:64].decode('utf-8', 'backslashreplace')}'" for word in words[1:5])
    return Local(ErrorReply(f"ERR unknown command '{name}', with args beginning with: {shown}"))


def _unknown_subcommand(words: Words) -> Local:
    sub = words[1][:128].decode("utf-8", "backslashreplace")
    return Local(ErrorReply(f"ERR unknown subcommand '{sub}'. Try {words[0].decode().upper()} HELP."))


def _wrong_arity(name: bytes) -> Local:
    return Local(ErrorReply(f"ERR wrong number of arguments for '{name.decode('latin-1').lower()}' command"))


def _one_key(operation: int) -> Handler:
    prefix = v.encode_key(operation, b"")

    def handler(session: Session, words: Words) -> bytes:
        return prefix + words[1]

    return handler


def _bare(operation: int) -> Handler:
    value = v.encode_bare(operation)

    def handler(session: Session, words: Words) -> bytes:
        return value

    return handler


def _many(operation: int) -> Handler:
    def handler(session: Session, words: Words) -> bytes | Local:
        if session.server.spread and operation != v.OP_RPUSH and not one_slot(words[1:]):
            return Local(CROSS_SLOT)
        return v.encode_many(operation, words[1:])

    return handler


def _set(session: Session, words: Words) -> bytes | Local:
    flags = 0
    for word in words[3:]:
        option = _SET_OPTIONS.get(word.upper())
        if option is None:
            return SYNTAX_ERROR
        flags |= option
    if flags & v.SET_NX and flags & v.SET_XX:
        return SYNTAX_ERROR
    return v.encode_set(words[1], words[2], flags)


_SET_OPTIONS: Final = {b"NX": v.SET_NX, b"XX": v.SET_XX, b"GET": v.SET_GET}


def _incrby(session: Session, words: Words) -> bytes | Local:
    delta = parse_int64(words[2])
    return BAD_INTEGER if delta is None else v.encode_incrby(words[1], delta)


def _decrby(session: Session, words: Words) -> bytes | Local:
    delta = parse_int64(words[2])
    if delta is None:
        return BAD_INTEGER
    if delta == v.INT64_MIN:
        return Local(ErrorReply("ERR decrement would overflow"))
    return v.encode_incrby(words[1], -delta)


def _range(operation: int) -> Handler:
    def handler(session: Session, words: Words) -> bytes | Local:
        start = parse_int64(words[2])
        stop = parse_int64(words[3])
        return BAD_INTEGER if start is None or stop is None else v.encode_range(operation, words[1], start, stop)

    return handler


def _keys(session: Session, words: Words) -> bytes | Local:
    # The patterns of Redis can take very long. Those for the start of a key are enough to go through all keys in parts.
    found = re.fullmatch(rb"((?:[^*?\[\\]|\\.)*)\*", words[1], re.DOTALL)
    if found is None:
        return Local(ErrorReply("ERR KEYS knows only patterns for the start of a key, such as 'user:*' or '*'"))
    return v.encode_key(v.OP_KEYS, re.sub(rb"\\(.)", rb"\1", found[1], flags=re.DOTALL))


def _flush(session: Session, words: Words) -> bytes | Local:
    if len(words) == 2 and words[1].upper() not in (b"ASYNC", b"SYNC"):
        return SYNTAX_ERROR
    return v.encode_bare(v.OP_FLUSHDB)


def _info(session: Session, words: Words) -> Local | Work:
    server = session.server
    sections = wanted_sections([word.decode("latin-1").lower() for word in words[1:]])
    if "memory" not in sections:
        return Local(server.info(sections).encode())

    async def work() -> Reply:
        return server.info(sections, await server.memory()).encode()

    return Work(work)


def members_reply(session: Session, members: Members) -> Map:
    """Returns the reply to a client that asks for the members."""
    return members_fields(members, session.server.node.groups(), lambda fields: Map(list(fields.items())))


def _member(session: Session, words: Words) -> Local | Work:
    try:
        change = parse_change(words[1:])
    except ValueError as error:
        return Local(ErrorReply(f"ERR {error}"))

    async def work() -> Reply:
        method = getattr(session.server.node, change.method)
        return members_reply(session, await method(*change.arguments, **change.options))

    return Work(work)


def _skip(session: Session, words: Words) -> Local | Work:
    instance, place = parse_int64(words[1]), parse_int64(words[2])
    if instance is None or place is None:
        return BAD_INTEGER

    async def work() -> Reply:
        await session.server.skip(instance, place, words[3].decode("ascii", "backslashreplace"))
        return OK

    return Work(work)


def _backup(session: Session, words: Words) -> Work:
    node = session.server.node
    sender = session.backup = session.backup or BackupSender(lambda partial: node.open_backup(partial=partial))
    return Work(lambda: sender.run(words[1:]))


def _upgrade(session: Session, words: Words) -> Work:
    return Work(session.server.node.upgrade)


def _select(session: Session, words: Words) -> Local:
    if parse_int64(words[1]) is None:
        return BAD_INTEGER
    return LOCAL_OK if words[1] == b"0" else Local(ErrorReply("ERR DB index is out of range"))


def _reset(session: Session, words: Words) -> Local:
    session.name = b""
    session.protocol = 2
    session.user, session.digest = session.server.access.first_user(), b""
    _forget(session)
    return Local(Status(b"RESET"), protocol=2)


def _valid_name(name: bytes) -> bool:
    return len(name) <= _MAX_NAME and all(33 <= byte <= 126 for byte in name)


_MAX_NAME: Final = 1000
_BAD_NAME: Final = Local(
    ErrorReply(f"ERR Client names cannot contain spaces, newlines or special characters, or over {_MAX_NAME} bytes.")
)


def _hello(session: Session, words: Words) -> Local:
    protocol = session.protocol
    name: bytes | None = None
    login: Words = []
    if len(words) > 1:
        wanted = parse_int64(words[1])
        if wanted is None:
            return Local(ErrorReply("ERR Protocol version is not an integer or out of range"))
        if wanted not in (2, 3):
            return Local(ErrorReply("NOPROTO unsupported protocol version"))
        protocol = wanted
    at = 2
    while at < len(words):
        option = words[at].upper()
        if option == b"SETNAME" and at + 1 < len(words):
            name = words[at + 1]
            if not _valid_name(name):
                return _BAD_NAME
            at += 2
        elif option == b"AUTH" and at + 2 < len(words):
            login = words[at + 1 : at + 3]
            at += 3
        else:
            return Local(ErrorReply(f"ERR Syntax error in HELLO option '{words[at][:64].decode('latin-1')}'"))
    if login and (error := log_in(session, *login)) is not None:
        return Local(error)
    if session.user is NOBODY:
        return Local(HELLO_NEEDS_AUTH)
    session.protocol = protocol
    if name is not None:
        session.name = name
    pairs: list[tuple[Reply, Reply]] = [
        (b"server", b"redis"),
        (b"version", REDIS_VERSION.encode()),
        (b"proto", protocol),
        (b"id", session.client_id),
        (b"mode", b"cluster" if session.server.spread else b"standalone"),
        (b"role", b"master"),
        (b"modules", []),
    ]
    return Local(Map(pairs), protocol=protocol)


def _acl(session: Session, words: Words) -> Local | Work:
    sub = words[1].upper()
    if len(words) > (3 if sub == b"CAT" else 2):
        return _wrong_arity(b"acl|" + sub)
    if sub == b"CAT":
        return Local(list_category(*words[2:]))
    if sub == b"WHOAMI":
        return Local(session.user.name)
    if sub == b"USERS":
        return Local([*sorted(session.server.access.users)])
    return Work(lambda: load_users(session)) if sub == b"LOAD" else _unknown_subcommand(words)


def _command(session: Session, words: Words) -> Local:
    if len(words) == 1:
        return Local([describe(name, *_COMMANDS[name][:2]) for name in _COMMANDS])
    sub = words[1].upper()
    if sub == b"COUNT":
        return Local(len(_COMMANDS))
    if sub == b"DOCS":
        return Local(Map([]))
    if sub == b"LIST":
        return Local([name.lower() for name in _COMMANDS])
    if sub == b"INFO":
        names = [word.upper() for word in words[2:]]
        return Local([describe(name, *_COMMANDS[name][:2]) if name in _COMMANDS else None for name in names])
    return _unknown_subcommand(words)


def _config(session: Session, words: Words) -> bytes | Local | Work:
    sub = words[1].upper()
    if sub == b"SET" and len(words) == 4:
        return _config_set(words[2], words[3])
    if sub not in (b"GET", b"SET"):
        return _unknown_subcommand(words)
    if sub == b"SET" or len(words) < 3:
        return _wrong_arity(b"config|" + sub)
    patterns = [word.decode("latin-1").lower() for word in words[2:] if len(word) <= 64]

    async def work() -> Reply:
        _, limit, _ = await session.server.memory() or (0, 0, 0)
        pairs: list[tuple[Reply, Reply]] = [
            (name.encode(), value.encode())
            for name, value in {**_CONFIG, "maxmemory": str(limit)}.items()
            if any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns)
        ]
        return Map(pairs)

    return Work(work)


def _config_set(name: bytes, text: bytes) -> bytes | Local:
    if name.lower() != b"maxmemory":
        shown = name[:64].decode("latin-1")
        return Local(ErrorReply(f"ERR '{shown}' cannot be changed here: CONFIG SET knows only 'maxmemory'"))
    found = re.fullmatch(rb"([0-9]{1,15})([kmg]?)(b?)", text.lower())
    if found is None:
        return Local(ErrorReply("ERR maxmemory is a number of bytes, such as 500000000, 500mb or 2gb; 0: no limit"))
    # As in Redis, "1k" has 1000 bytes and "1kb" 1024.
    power = b" kmg".index(found[2] or b" ")
    limit = int(found[1]) * (1024 if found[3] else 1000) ** power
    return v.encode_maxmemory(min(limit, v.INT64_MAX), fixed=True)


def _cluster(session: Session, words: Words) -> Local | Work:
    sub, server = words[1].upper(), session.server
    if sub == b"KEYSLOT":
        return Local(slot_of(words[2])) if len(words) == 3 else _wrong_arity(b"cluster|keyslot")
    if sub not in ANSWERS:
        return _unknown_subcommand(words)
    if len(words) > 2:
        return _wrong_arity(b"cluster|" + sub)
    return Work(lambda: ANSWERS[sub](server)) if server.spread else NO_CLUSTER


def _client(session: Session, words: Words) -> Local | Work:
    sub = words[1].upper()
    count = len(words)
    if sub == b"SETNAME" and count == 3:
        if not _valid_name(words[2]):
            return _BAD_NAME
        session.name = words[2]
        return LOCAL_OK
    if sub == b"GETNAME" and count == 2:
        return Local(session.name or None)
    if sub == b"ID" and count == 2:
        return Local(session.client_id)
    if sub == b"INFO" and count == 2:
        return Local(session.line() + b"\n")
    if sub == b"LIST":

        async def work() -> Reply:
            return b"".join([other.line() + b"\n" for other in session.server.sessions()])

        return Work(work)  # the list may be long, so make it only when its turn has come
    if sub == b"SETINFO" and count == 4:
        if words[2].upper() not in (b"LIB-NAME", b"LIB-VER"):
            return Local(ErrorReply("ERR Unrecognized option for CLIENT SETINFO"))
        return LOCAL_OK
    if sub in (b"NO-EVICT", b"NO-TOUCH") and count == 3:
        return LOCAL_OK if words[2].upper() in (b"ON", b"OFF") else SYNTAX_ERROR
    return _unknown_subcommand(words)


_ANY: Final = 1 << 30

_MAX_WATCHED: Final = 1000
#: Commands that take effect at once, also after ``MULTI``.
_AT_ONCE: Final = frozenset({b"EXEC", b"DISCARD", b"RESET", b"QUIT", b"POST", b"HOST:"})
#: Commands that are refused after ``MULTI``, in addition to those whose result is a :class:`Work`.
_NOT_KEPT: Final = frozenset({b"MULTI", b"WATCH", b"AUTH", b"HELLO", b"CONFIG"})

#: Each command with its smallest and largest number of words, and its handler. The name of the command counts as a
#: word. A command also needs a category in ``categories.py``.
_COMMANDS: Final[dict[bytes, tuple[int, int, Handler]]] = {
    b"ACL": (2, _ANY, _acl),
    b"AUTH": (2, _ANY, lambda session, words: Local(auth(session, words))),
    b"APPEND": (3, 3, lambda session, words: v.encode_append(words[1], words[2])),
    b"BACKUP": (1, _ANY, _backup),
    b"CLIENT": (2, _ANY, _client),
    b"CLUSTER": (2, _ANY, _cluster),
    b"COMMAND": (1, _ANY, _command),
    b"CONFIG": (2, 100, _config),
    b"DBSIZE": (1, 1, _bare(v.OP_DBSIZE)),
    b"DECR": (2, 2, lambda session, words: v.encode_incrby(words[1], -1)),
    b"DECRBY": (3, 3, _decrby),
    b"DEL": (2, _ANY, _many(v.OP_DEL)),
    b"DISCARD": (1, 1, _discard),
    b"ECHO": (2, 2, lambda session, words: Local(words[1])),
    b"EXEC": (1, 1, _exec),
    b"EXISTS": (2, _ANY, _many(v.OP_EXISTS)),
    b"FLUSHALL": (1, 2, _flush),
    b"FLUSHDB": (1, 2, _flush),
    b"GET": (2, 2, _one_key(v.OP_GET)),
    b"GETRANGE": (4, 4, _range(v.OP_GETRANGE)),
    b"HELLO": (1, _ANY, _hello),
    b"HOST:": (1, _ANY, _http),
    b"INCR": (2, 2, lambda session, words: v.encode_incrby(words[1], 1)),
    b"INCRBY": (3, 3, _incrby),
    b"INFO": (1, _ANY, _info),
    b"KEYS": (2, 2, _keys),
    b"LLEN": (2, 2, _one_key(v.OP_LLEN)),
    b"LRANGE": (4, 4, _range(v.OP_LRANGE)),
    b"MGET": (2, _ANY, _many(v.OP_MGET)),
    b"MULTI": (1, 1, _multi),
    b"PAXOS.CHECKPOINT": (1, 1, lambda session, words: Work(session.server.checkpoint)),
    b"PAXOS.MEMBER": (2, _ANY, _member),
    b"PAXOS.MEMBERS": (1, 1, lambda session, words: Local(members_reply(session, session.server.node.members()))),
    b"PAXOS.SKIP": (4, 4, _skip),
    b"PAXOS.UPGRADE": (1, 1, _upgrade),
    b"PING": (1, 2, lambda session, words: Local(PONG if len(words) == 1 else words[1])),
    b"POST": (1, _ANY, _http),
    b"QUIT": (1, _ANY, lambda session, words: Local(OK, close=True)),
    b"READONLY": (1, 1, lambda session, words: LOCAL_OK),
    b"READWRITE": (1, 1, lambda session, words: LOCAL_OK),
    b"RESET": (1, 1, _reset),
    b"RPUSH": (3, _ANY, _many(v.OP_RPUSH)),
    b"SELECT": (2, 2, _select),
    b"SET": (3, _ANY, _set),
    b"STRLEN": (2, 2, _one_key(v.OP_STRLEN)),
    b"UNWATCH": (1, 1, _unwatch),
    b"WATCH": (2, _ANY, _watch),
}
