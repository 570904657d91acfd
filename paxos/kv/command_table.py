"""The table of Redis commands. Turns each command of a client into a value, a query, a reply or an action.

Each command is one entry of ``COMMANDS``, at the end of this file. The entry has a handler function. The handler gets the session
of the connection, and the arguments of the command. The handler returns one of these:

- ``bytes``: an encoded command. If its operation is in ``values.READ_ONLY``, the server sends it to the state machine
  as a query. Otherwise the server proposes it as a value.
- :class:`Local`: a reply that is known at once.
- :class:`Work`: an action that this node carries out, such as a checkpoint. The result of the action is the reply.
- :class:`Transaction`: the commands between ``MULTI`` and ``EXEC``.

The handlers find all errors that do not depend on the data. So a command with such an error is not written to the log.
"""

import fnmatch
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, Literal

from paxos.kv import cluster
from paxos.kv import values as v
from paxos.kv.client_state import Multi, Service, Session, Work
from paxos.kv.info import REDIS_VERSION, WITH_USAGE, wanted_sections
from paxos.kv.lacking import LACKING
from paxos.kv.machine import NOT_AN_INTEGER, parse_int64
from paxos.kv.patterns import MAX_PATTERN_BYTES
from paxos.kv.resp_replies import OK, PONG, ErrorReply, Local, Map, Reply, Status
from paxos.kv.transactions import NO_VERSION, Transaction
from paxos.remote.server.users import CATEGORIES, DEFAULT, NOBODY

type Args = list[bytes]
type Entry = bytes | Local | Work | Transaction
type Handler = Callable[[Session, Args], Entry]


@dataclass(frozen=True, slots=True)
class CommandSpec:
    """A command or subcommand with ``least`` to ``most`` arguments. The count includes the command and subcommand names."""

    least: int
    most: int
    categories: str
    """The ACL categories, as in Redis 7. A command without categories cannot be granted to any user."""
    handler: Handler
    last_key: int = 0
    """The index of the last key argument. Keys start at argument 1. 0: there are no keys. -1: keys run to the last argument."""
    key_step: int = 1
    """The distance between two arguments that are keys."""
    after_multi: Literal["queued", "runs", "refused"] = "queued"
    """The treatment of the command in a transaction. A command whose handler returns :class:`Work` is always refused."""
    for_everybody: bool = False
    """Whether the command needs no authentication."""
    subcommands: Mapping[bytes, CommandSpec] = field(default_factory=dict)


_ANY_ARGS: Final = 1 << 30
_MAX_WATCHED_KEYS: Final = 1000
#: ``SCAN`` looks at about this many keys at most, whatever its ``COUNT`` is.
_MAX_SCANNED_KEYS: Final = 1000
#: The most ``SCAN`` commands in a transaction. Each may take milliseconds, and the node does nothing else meanwhile.
_MAX_SCANS: Final = 16
#: For each option that sets a deadline: whether its number is relative or absolute, and the unit in ms.
_TIMES: Final = {b"EX": (v.AFTER, 1000), b"PX": (v.AFTER, 1), b"EXAT": (v.AT, 1000), b"PXAT": (v.AT, 1)}

SYNTAX_ERROR: Final = Local(ErrorReply("ERR syntax error"))
BAD_INTEGER: Final = Local(NOT_AN_INTEGER)
LOCAL_OK: Final = Local(OK)
BYE: Final = Local(OK, close=True)
QUEUED: Final = Local(Status(b"QUEUED"))
REFUSED: Final = Local(ErrorReply("EXECABORT Transaction discarded because of previous errors."))

NO_PASSWORD: Final = Local(
    ErrorReply(
        "ERR AUTH <password> called without any password configured for the default user. Are you sure your "
        "configuration is correct?"
    )
)
HELLO_NEEDS_AUTH: Final = ErrorReply(
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> "
    "option can be used to authenticate the client and select the RESP protocol version at the same time"
)

_CONFIG: Final = {
    "appendonly": "yes",
    "appendfsync": "always",
    "databases": "1",
    "maxmemory-policy": "noeviction",
    "save": "",
    "timeout": "0",
}


def dispatch(session: Session, args: Args) -> Entry:
    """Calls the handler of a command, and returns its result. ``args`` must not be empty.

    After ``MULTI``, the command is only checked and kept for ``EXEC``.
    """
    if session.multi is not None:
        return _keep(session, session.multi, args)
    return _handle(session, args)


def _handle(session: Session, args: Args) -> Entry:
    """Checks the user's rights, and calls the handler. All commands pass through here, including those in a transaction.

    The only exception is :func:`paxos.kv._fast_path.fast_path_commands`, which accepts only the user's ``unchecked`` commands.
    """
    name = args[0]
    command = COMMANDS.get(name)
    if command is None:
        name = name.upper()
        command = COMMANDS.get(name)
        if command is None:
            return _unknown(args)
    if not command.least <= len(args) <= command.most:
        return _wrong_arity(name)
    if name not in session.user.unchecked and not command.for_everybody:
        if command.subcommands and len(args) > 1:
            subname = args[1][:64].upper()
            if subname not in command.subcommands:
                return _unknown_subcommand(session, args)
            name, command = name + b"|" + subname, command.subcommands[subname]
            if not command.least <= len(args) <= command.most:
                return _wrong_arity(name)
        if (error := _refusal(session, name, command)) is not None:
            if name == b"EXEC":
                session.end_transaction()
                error = ErrorReply(f"EXECABORT Transaction discarded because of: {error.text}")
            session.refuse_transaction()
            return Local(error)
    return command.handler(session, args)


def _refusal(session: Session, name: bytes, command: CommandSpec) -> ErrorReply | None:
    """Returns the error of Redis 7 if the session must not run a command. ``name``: as in ``RIGHTS``."""
    user = session.user
    if user is NOBODY:
        return ErrorReply("NOAUTH Authentication required.")
    if name not in user.commands:
        return ErrorReply(
            f"NOPERM User {user.name.decode()} has no permissions to run the '{name.decode().lower()}' command"
        )
    if command.last_key and not user.keys:
        return ErrorReply("NOPERM No permissions to access a key")
    return None


# ---- transactions ----


def _keep(session: Session, multi: Multi, args: Args) -> Entry:
    """Queues a command for ``EXEC``. If this function refuses a command, ``EXEC`` executes no command at all. So a client can
    retry the transaction without writing anything twice."""
    name = args[0].upper()
    rule = COMMANDS[name].after_multi if name in COMMANDS else "queued"
    if rule == "runs":
        return _handle(session, args)
    entry = None if rule == "refused" else _handle(session, args)
    size = 64 + sum(map(len, args)) + 4 * len(args)
    if not isinstance(entry, bytes | Local):
        entry = Local(ErrorReply(f"ERR {args[0][:64].decode('latin-1')} is not allowed inside a transaction"))
    elif isinstance(entry, bytes) and entry[1] == v.OP_SCAN and multi.scans >= _MAX_SCANS:
        entry = Local(ErrorReply(f"ERR a transaction has at most {_MAX_SCANS} SCAN commands: send the others alone"))
    elif multi.size + size > session.server.max_value:
        entry = Local(ErrorReply(f"ERR a transaction has at most {session.server.max_value} bytes"))
    if isinstance(entry, Local) and isinstance(entry.reply, ErrorReply):
        session.refuse_transaction()
        return entry
    multi.add(entry, size)
    return QUEUED


def _multi(session: Session, args: Args) -> Local:
    session.begin_transaction()
    return LOCAL_OK


def _exec(session: Session, args: Args) -> Local | Transaction:
    multi, watched = session.multi, session.watched
    if multi is None:
        return Local(ErrorReply("ERR EXEC without MULTI"))
    session.end_transaction()
    if multi.refused:
        return REFUSED
    return Transaction(multi.entries, multi.size, watched)


def _discard(session: Session, args: Args) -> Local:
    if session.multi is None:
        return Local(ErrorReply("ERR DISCARD without MULTI"))
    session.end_transaction()
    return LOCAL_OK


def _watch(session: Session, args: Args) -> Local | Work:
    watched = session.watched
    names = {name: key for key in args[1:] if (name := v.watched_name(key)) not in watched}
    if len(names) + len(watched) > _MAX_WATCHED_KEYS:
        return Local(ErrorReply(f"ERR a transaction can watch at most {_MAX_WATCHED_KEYS} keys"))
    # Start with NO_VERSION, so that the transaction is not executed if fetching the versions fails.
    watched.update(dict.fromkeys(names, NO_VERSION))

    async def work() -> Reply:
        if names:
            versions = await session.server.log(v.encode_many(v.OP_WATCH, [*names.values()]))
            if not isinstance(versions, list):
                return versions
            watched.update({name: number for name, number in zip(names, versions, strict=True) if type(number) is int})
        return OK

    return Work(work)


def _unwatch(session: Session, args: Args) -> Local:
    if session.multi is None:  # after MULTI, the command runs only with EXEC, which checks the watched keys first
        session.end_transaction()
    return LOCAL_OK


# ---- errors ----


def _http(session: Session, args: Args) -> Local:
    session.server.warn(
        f"{session.address} has sent an HTTP request to the port for Redis clients. It was disconnected"
    )
    return Local(ErrorReply("ERR this port is for Redis clients, not for HTTP"), close=True)


def _unknown(args: Args) -> Local:
    # Like Redis, quote the arguments of the command in the error. Long arguments are shortened.
    name = args[0][:128].decode("utf-8", "backslashreplace")
    if args[0].upper() in LACKING:  # client libraries look for the beginning of this text
        return Local(
            ErrorReply(f"ERR unknown command '{name}': Redis has it, but this service does not. See COMMAND LIST")
        )
    shown = " ".join(f"'{arg[:64].decode('utf-8', 'backslashreplace')}'" for arg in args[1:5])
    return Local(ErrorReply(f"ERR unknown command '{name}', with args beginning with: {shown}"))


def _unknown_subcommand(session: Session, args: Args) -> Local:
    sub = args[1][:128].decode("utf-8", "backslashreplace")
    name = args[0].upper()
    known = b", ".join(COMMANDS[name].subcommands).decode()
    return Local(ErrorReply(f"ERR unknown subcommand '{sub}'. In this service, {name.decode()} has only {known}"))


def _wrong_arity(name: bytes) -> Local:
    return Local(ErrorReply(f"ERR wrong number of arguments for '{name.decode('latin-1').lower()}' command"))


# ---- commands that use the data ----


def _one_key(operation: int) -> Handler:
    prefix = v.encode_key(operation, b"")

    def handler(session: Session, args: Args) -> bytes:
        return prefix + args[1]

    return handler


def _bare(operation: int) -> Handler:
    value = v.encode_bare(operation)

    def handler(session: Session, args: Args) -> bytes:
        return value

    return handler


def _many(operation: int) -> Handler:
    def handler(session: Session, args: Args) -> bytes:
        return v.encode_many(operation, args[1:])

    return handler


def _set(session: Session, args: Args) -> bytes | Local:
    found = _options(args, 3, _SET_OPTIONS)
    return found if isinstance(found, Local) else v.encode_set(args[1], args[2], *found)


_SET_OPTIONS: Final = {b"NX": v.SET_NX, b"XX": v.SET_XX, b"GET": v.SET_GET, b"KEEPTTL": v.SET_KEEPTTL}


def _options(args: Args, start: int, known: Mapping[bytes, int]) -> tuple[int, int] | Local:
    """Returns the flags and the milliseconds for the options of ``SET`` or ``GETEX``, which begin at the argument ``start``."""
    flags, number = 0, None
    timed = b""  # the expiry option seen so far. It may be repeated, but not combined with another expiry option
    rest = iter(args[start:])
    for arg in rest:
        option = arg.upper()
        if option in _TIMES:
            if (number := next(rest, None)) is None:
                return SYNTAX_ERROR
        elif option in known:
            flags |= known[option]
        else:
            return SYNTAX_ERROR
        if option in _TIMES or option in (b"KEEPTTL", b"PERSIST"):
            if timed not in (b"", option):
                return SYNTAX_ERROR
            timed = option
    if flags & v.SET_NX and flags & v.SET_XX:
        return SYNTAX_ERROR
    if number is None:
        return flags, 0
    ms = _milliseconds(args[0], timed, number, least=1)
    return ms if isinstance(ms, Local) else (flags | _TIMES[timed][0], ms)


def _milliseconds(name: bytes, option: bytes, arg: bytes, least: int) -> int | Local:
    """Converts the argument of a ``_TIMES`` option to ms. If it is invalid, returns an error reply for the command ``name``."""
    if (number := parse_int64(arg)) is None:
        return BAD_INTEGER
    start, unit = _TIMES[option]
    # The local clock is only used to reject a deadline that would overflow. The deadline itself comes from the agreed time.
    if not least <= number * unit <= v.INT64_MAX - (time.time_ns() // 10**6 if start == v.AFTER else 0):
        return Local(ErrorReply(f"ERR invalid expire time in '{name.decode().lower()}' command"))
    return number * unit


def _setex(option: bytes) -> Handler:
    def handler(session: Session, args: Args) -> bytes | Local:
        ms = _milliseconds(args[0], option, args[2], least=1)
        return ms if isinstance(ms, Local) else v.encode_set(args[1], args[3], v.AFTER, ms)

    return handler


def _setnx(session: Session, args: Args) -> bytes:
    return v.encode_set(args[1], args[2], v.SET_NX | v.SET_COUNT)


def _mset(session: Session, args: Args) -> bytes | Local:
    if len(args) % 2 == 0:
        return _wrong_arity(args[0])
    return v.encode_many(v.OP_MSET, args[1:])


def _getex(session: Session, args: Args) -> bytes | Local:
    if len(args) == 2:
        return v.encode_key(v.OP_GET, args[1])
    found = _options(args, 2, {b"PERSIST": 0})
    return found if isinstance(found, Local) else v.encode_timed(v.OP_GETEX, args[1], *found)


def _expire(option: bytes) -> Handler:
    def handler(session: Session, args: Args) -> bytes | Local:
        flags = 0
        for arg in args[3:]:
            if arg.upper() not in _EXPIRE_OPTIONS:
                return Local(ErrorReply(f"ERR Unsupported option {arg[:64].decode('latin-1')}"))
            flags |= _EXPIRE_OPTIONS[arg.upper()]
        if flags & v.EXPIRE_NX and flags != v.EXPIRE_NX:
            return Local(ErrorReply("ERR NX and XX, GT or LT options at the same time are not compatible"))
        if flags & v.EXPIRE_GT and flags & v.EXPIRE_LT:
            return Local(ErrorReply("ERR GT and LT options at the same time are not compatible"))
        ms = _milliseconds(args[0], option, args[2], least=v.INT64_MIN)
        return ms if isinstance(ms, Local) else v.encode_timed(v.OP_EXPIRE, args[1], flags | _TIMES[option][0], ms)

    return handler


_EXPIRE_OPTIONS: Final = {b"NX": v.EXPIRE_NX, b"XX": v.EXPIRE_XX, b"GT": v.EXPIRE_GT, b"LT": v.EXPIRE_LT}


def _ttl(flags: int) -> Handler:
    return lambda _, args: v.encode_timed(v.OP_TTL, args[1], flags)


def _scan(session: Session, args: Args) -> bytes | Local:
    if not (args[1].isdigit() and len(args[1]) <= 20 and int(args[1]) < 1 << 32):
        return Local(ErrorReply("ERR invalid cursor"))
    count, types, pattern = 10, sum(v.TYPES.values()), b"*"
    if len(args) % 2:
        return SYNTAX_ERROR
    for option, arg in zip(map(bytes.upper, args[2::2]), args[3::2], strict=True):
        if option == b"COUNT":
            if (number := parse_int64(arg)) is None or number < 1:
                return BAD_INTEGER if number is None else SYNTAX_ERROR
            count = min(number, _MAX_SCANNED_KEYS)
        elif option == b"TYPE":
            types = v.TYPES.get(arg.lower(), 0)
        elif option != b"MATCH":
            return SYNTAX_ERROR
        elif len(pattern := arg) > MAX_PATTERN_BYTES:
            return Local(ErrorReply(f"ERR the pattern has {len(arg)} bytes, and the limit is {MAX_PATTERN_BYTES}"))
    return v.encode_scan(int(args[1]), count, types, pattern)


def _incrby(session: Session, args: Args) -> bytes | Local:
    delta = parse_int64(args[2])
    return BAD_INTEGER if delta is None else v.encode_incrby(args[1], delta)


def _decrby(session: Session, args: Args) -> bytes | Local:
    delta = parse_int64(args[2])
    if delta is None:
        return BAD_INTEGER
    if delta == v.INT64_MIN:
        return Local(ErrorReply("ERR decrement would overflow"))
    return v.encode_incrby(args[1], -delta)


def _range(operation: int) -> Handler:
    def handler(session: Session, args: Args) -> bytes | Local:
        start = parse_int64(args[2])
        stop = parse_int64(args[3])
        return BAD_INTEGER if start is None or stop is None else v.encode_range(operation, args[1], start, stop)

    return handler


def _pop(operation: int) -> Handler:
    def handler(session: Session, args: Args) -> bytes | Local:
        if len(args) == 2:
            return v.encode_removal(operation, args[1], -1)
        if (count := parse_int64(args[2])) is None or count < 0:
            return Local(ErrorReply("ERR value is out of range, must be positive"))
        return v.encode_removal(operation, args[1], count)

    return handler


def _lrem(session: Session, args: Args) -> bytes | Local:
    count = parse_int64(args[2])
    return BAD_INTEGER if count is None else v.encode_removal(v.OP_LREM, args[1], count, args[3])


def _keys(session: Session, args: Args) -> bytes | Local:
    # Matching general Redis patterns can be very slow. Prefixes are enough to list all keys piece by piece.
    found = re.fullmatch(rb"((?:[^*?\[\\]|\\.)*)\*", args[1], re.DOTALL)
    if found is None:
        return Local(
            ErrorReply("ERR KEYS knows only patterns for the start of a key, such as 'user:*' or '*'. SCAN knows all")
        )
    return v.encode_key(v.OP_KEYS, re.sub(rb"\\(.)", rb"\1", found[1], flags=re.DOTALL))


def _flush(session: Session, args: Args) -> bytes | Local:
    if [arg.upper() for arg in args[1:]] not in ([], [b"ASYNC"], [b"SYNC"]):
        return SYNTAX_ERROR
    return v.encode_bare(v.OP_FLUSHDB)


# ---- the connection and the server ----


def _info(session: Session, args: Args) -> Local | Work:
    server = session.server
    sections = wanted_sections([arg.decode("latin-1").lower() for arg in args[1:]])
    if WITH_USAGE.isdisjoint(sections):
        return Local(server.info(sections, session.user).encode())

    async def work() -> Reply:
        return server.info(sections, session.user, await server.usage()).encode()

    return Work(work)


def _ok(session: Session, args: Args) -> Local:
    return LOCAL_OK


def _select(session: Session, args: Args) -> Local:
    if parse_int64(args[1]) is None:
        return BAD_INTEGER
    return LOCAL_OK if args[1] == b"0" else Local(ErrorReply("ERR DB index is out of range"))


def _reset(session: Session, args: Args) -> Local:
    session.reset()
    return Local(Status(b"RESET"), protocol=2)


def _valid_name(name: bytes) -> bool:
    return len(name) <= _NAME_BYTES and all(33 <= byte <= 126 for byte in name)


_NAME_BYTES: Final = 1000
_BAD_NAME: Final = Local(
    ErrorReply(f"ERR Client names cannot contain spaces, newlines or special characters, or over {_NAME_BYTES} bytes.")
)


def _hello(session: Session, args: Args) -> Local:
    protocol = session.protocol
    name: bytes | None = None
    credentials: Args = []
    if len(args) > 1:
        wanted = parse_int64(args[1])
        if wanted is None:
            return Local(ErrorReply("ERR Protocol version is not an integer or out of range"))
        if wanted not in (2, 3):
            return Local(ErrorReply("NOPROTO unsupported protocol version"))
        protocol = wanted
    at = 2
    while at < len(args):
        option = args[at].upper()
        if option == b"SETNAME" and at + 1 < len(args):
            name = args[at + 1]
            if not _valid_name(name):
                return _BAD_NAME
            at += 2
        elif option == b"AUTH" and at + 2 < len(args):
            credentials = args[at + 1 : at + 3]
            at += 3
        else:
            return Local(ErrorReply(f"ERR Syntax error in HELLO option '{args[at][:64].decode('latin-1')}'"))
    if credentials and (error := session.authenticate(*credentials)) is not None:
        return Local(error)
    if session.user is NOBODY:
        return Local(HELLO_NEEDS_AUTH)
    session.set_protocol(protocol)
    if name is not None:
        session.set_name(name)
    pairs: list[tuple[Reply, Reply]] = [
        (b"server", b"redis"),
        (b"version", REDIS_VERSION.encode()),
        (b"proto", protocol),
        (b"id", session.client_id),
        (b"mode", b"standalone"),
        (b"role", b"master"),
        (b"modules", []),
    ]
    return Local(Map(pairs), protocol=protocol)


def _auth(session: Session, args: Args) -> Local:
    if len(args) > 3:
        return SYNTAX_ERROR
    if len(args) == 2 and session.server.gate.users.get(DEFAULT, NOBODY).nopass:
        return NO_PASSWORD
    return Local(session.authenticate(args[1] if len(args) == 3 else DEFAULT, args[-1]) or OK)


def _acl_cat(session: Session, args: Args) -> Local:
    if len(args) == 2:
        return Local([*IN_CATEGORY])
    if args[2].lower() not in IN_CATEGORY:
        return Local(ErrorReply(f"ERR Unknown category '{args[2][:128].decode('latin-1')}'"))
    return Local([name.lower() for name in sorted(IN_CATEGORY[args[2].lower()])])


def describe(name: bytes) -> Reply:
    """Returns what ``COMMAND`` says about a command, or None if there is no such command."""
    command = COMMANDS.get(name)
    if command is None:
        return None
    kinds = command.categories.split() or ["slow"]
    arity = command.least if command.least == command.most else -command.least
    first_key = int(command.last_key != 0)
    step = first_key * command.key_step
    flags: list[Reply] = [Status(b"write" if "write" in kinds else b"readonly")] if first_key else []
    categories: list[Reply] = [Status(b"@" + kind.encode()) for kind in kinds]
    # In Redis, the last three lists hold the tips, the key specifications and the subcommands.
    return [name.lower(), arity, flags, first_key, command.last_key, step, categories, [], [], []]


def _command_info(session: Session, args: Args) -> Local:
    return Local([describe(arg.upper()) for arg in args[2:]])


def _config_get(session: Session, args: Args) -> Work:
    patterns = [arg.decode("latin-1").lower() for arg in args[2:] if len(arg) <= 64]

    async def work() -> Reply:
        usage = await session.server.usage()
        pairs: list[tuple[Reply, Reply]] = [
            (name.encode(), value.encode())
            for name, value in {**_CONFIG, "maxmemory": str(usage.limit if usage else 0)}.items()
            if any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns)
        ]
        return Map(pairs)

    return Work(work)


def _config_set(session: Session, args: Args) -> bytes | Local:
    name, text = args[2:]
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


def _cluster(answer: Callable[[Service], Awaitable[Reply]]) -> Handler:
    return lambda session, _: Work(lambda: answer(session.server))


def _client_setname(session: Session, args: Args) -> Local:
    if not _valid_name(args[2]):
        return _BAD_NAME
    session.set_name(args[2])
    return LOCAL_OK


def _client_list(session: Session, args: Args) -> Work:
    async def work() -> Reply:
        return b"".join([other.line() + b"\n" for other in session.server.sessions()])

    return Work(work)  # the list may be long, so the server makes it only after the earlier replies


def _client_setinfo(session: Session, args: Args) -> Local:
    if args[2].upper() not in (b"LIB-NAME", b"LIB-VER"):
        return Local(ErrorReply("ERR Unrecognized option for CLIENT SETINFO"))
    return LOCAL_OK


def _on_or_off(session: Session, args: Args) -> Local:
    return LOCAL_OK if args[2].upper() in (b"ON", b"OFF") else SYNTAX_ERROR


# ---- the table ----

# fmt: off
COMMANDS: Final[dict[bytes, CommandSpec]] = {
    # strings
    b"APPEND": CommandSpec(3, 3, "write string fast", lambda _, args: v.encode_append(args[1], args[2]), last_key=1),
    b"DECR": CommandSpec(2, 2, "write string fast", lambda _, args: v.encode_incrby(args[1], -1), last_key=1),
    b"DECRBY": CommandSpec(3, 3, "write string fast", _decrby, last_key=1),
    b"GET": CommandSpec(2, 2, "read string fast", _one_key(v.OP_GET), last_key=1),
    b"GETDEL": CommandSpec(2, 2, "write string fast", _one_key(v.OP_GETDEL), last_key=1),
    b"GETEX": CommandSpec(2, _ANY_ARGS, "write string fast", _getex, last_key=1),
    b"GETRANGE": CommandSpec(4, 4, "read string slow", _range(v.OP_GETRANGE), last_key=1),
    b"INCR": CommandSpec(2, 2, "write string fast", lambda _, args: v.encode_incrby(args[1], 1), last_key=1),
    b"INCRBY": CommandSpec(3, 3, "write string fast", _incrby, last_key=1),
    b"MGET": CommandSpec(2, _ANY_ARGS, "read string fast", _many(v.OP_MGET), last_key=-1),
    b"MSET": CommandSpec(3, _ANY_ARGS, "write string slow", _mset, last_key=-1, key_step=2),
    b"PSETEX": CommandSpec(4, 4, "write string slow", _setex(b"PX"), last_key=1),
    b"SET": CommandSpec(3, _ANY_ARGS, "write string slow", _set, last_key=1),
    b"SETEX": CommandSpec(4, 4, "write string slow", _setex(b"EX"), last_key=1),
    b"SETNX": CommandSpec(3, 3, "write string fast", _setnx, last_key=1),
    b"STRLEN": CommandSpec(2, 2, "read string fast", _one_key(v.OP_STRLEN), last_key=1),
    # lists
    b"LLEN": CommandSpec(2, 2, "read list fast", _one_key(v.OP_LLEN), last_key=1),
    b"LPOP": CommandSpec(2, 3, "write list fast", _pop(v.OP_LPOP), last_key=1),
    b"LRANGE": CommandSpec(4, 4, "read list slow", _range(v.OP_LRANGE), last_key=1),
    b"LREM": CommandSpec(4, 4, "write list slow", _lrem, last_key=1),
    b"LTRIM": CommandSpec(4, 4, "write list slow", _range(v.OP_LTRIM), last_key=1),
    b"RPOP": CommandSpec(2, 3, "write list fast", _pop(v.OP_RPOP), last_key=1),
    b"RPUSH": CommandSpec(3, _ANY_ARGS, "write list fast", _many(v.OP_RPUSH), last_key=1),
    # keys of any type
    b"DBSIZE": CommandSpec(1, 1, "keyspace read fast", _bare(v.OP_DBSIZE)),
    b"DEL": CommandSpec(2, _ANY_ARGS, "keyspace write slow", _many(v.OP_DEL), last_key=-1),
    b"EXISTS": CommandSpec(2, _ANY_ARGS, "keyspace read fast", _many(v.OP_EXISTS), last_key=-1),
    b"FLUSHALL": CommandSpec(1, _ANY_ARGS, "keyspace write slow dangerous", _flush),
    b"FLUSHDB": CommandSpec(1, _ANY_ARGS, "keyspace write slow dangerous", _flush),
    b"KEYS": CommandSpec(2, 2, "keyspace read slow dangerous", _keys),
    b"SCAN": CommandSpec(2, _ANY_ARGS, "keyspace read slow", _scan),
    b"TYPE": CommandSpec(2, 2, "keyspace read fast", _one_key(v.OP_TYPE), last_key=1),
    b"UNLINK": CommandSpec(2, _ANY_ARGS, "keyspace write fast", _many(v.OP_DEL), last_key=-1),
    # expiry
    b"EXPIRE": CommandSpec(3, _ANY_ARGS, "keyspace write fast", _expire(b"EX"), last_key=1),
    b"EXPIREAT": CommandSpec(3, _ANY_ARGS, "keyspace write fast", _expire(b"EXAT"), last_key=1),
    b"EXPIRETIME": CommandSpec(2, 2, "keyspace read fast", _ttl(v.AT | v.TTL_SECONDS), last_key=1),
    b"PERSIST": CommandSpec(2, 2, "keyspace write fast", _one_key(v.OP_PERSIST), last_key=1),
    b"PEXPIRE": CommandSpec(3, _ANY_ARGS, "keyspace write fast", _expire(b"PX"), last_key=1),
    b"PEXPIREAT": CommandSpec(3, _ANY_ARGS, "keyspace write fast", _expire(b"PXAT"), last_key=1),
    b"PEXPIRETIME": CommandSpec(2, 2, "keyspace read fast", _ttl(v.AT), last_key=1),
    b"PTTL": CommandSpec(2, 2, "keyspace read fast", _ttl(0), last_key=1),
    b"TTL": CommandSpec(2, 2, "keyspace read fast", _ttl(v.TTL_SECONDS), last_key=1),
    # transactions
    b"DISCARD": CommandSpec(1, 1, "fast transaction", _discard, after_multi="runs"),
    b"EXEC": CommandSpec(1, 1, "slow transaction", _exec, after_multi="runs"),
    b"MULTI": CommandSpec(1, 1, "fast transaction", _multi, after_multi="refused"),
    b"UNWATCH": CommandSpec(1, 1, "fast transaction", _unwatch),
    b"WATCH": CommandSpec(2, _ANY_ARGS, "fast transaction", _watch, last_key=-1, after_multi="refused"),
    # the connection
    b"AUTH": CommandSpec(2, _ANY_ARGS, "fast connection", _auth, after_multi="refused", for_everybody=True),
    b"CLIENT": CommandSpec(2, _ANY_ARGS, "", _unknown_subcommand, subcommands={
        b"GETNAME": CommandSpec(2, 2, "slow connection", lambda session, _: Local(session.name or None)),
        b"ID": CommandSpec(2, 2, "slow connection", lambda session, _: Local(session.client_id)),
        b"INFO": CommandSpec(2, 2, "slow connection", lambda session, _: Local(session.line() + b"\n")),
        b"LIST": CommandSpec(2, _ANY_ARGS, "admin slow dangerous connection", _client_list),
        b"NO-EVICT": CommandSpec(3, 3, "admin slow dangerous connection", _on_or_off),
        b"NO-TOUCH": CommandSpec(3, 3, "slow connection", _on_or_off),
        b"SETINFO": CommandSpec(4, 4, "slow connection", _client_setinfo),
        b"SETNAME": CommandSpec(3, 3, "slow connection", _client_setname),
    }),
    b"ECHO": CommandSpec(2, 2, "fast connection", lambda _, args: Local(args[1])),
    b"HELLO": CommandSpec(1, _ANY_ARGS, "fast connection", _hello, after_multi="refused", for_everybody=True),
    b"PING": CommandSpec(1, 2, "fast connection", lambda _, args: Local(PONG if len(args) == 1 else args[1])),
    b"QUIT": CommandSpec(1, _ANY_ARGS, "fast connection", lambda *_: BYE, after_multi="runs", for_everybody=True),
    b"READONLY": CommandSpec(1, 1, "fast connection", _ok),
    b"READWRITE": CommandSpec(1, 1, "fast connection", _ok),
    b"RESET": CommandSpec(1, 1, "fast connection", _reset, after_multi="runs", for_everybody=True),
    b"SELECT": CommandSpec(2, 2, "fast connection", _select),
    # the start of an HTTP request
    b"HOST:": CommandSpec(1, _ANY_ARGS, "", _http, after_multi="runs", for_everybody=True),
    b"POST": CommandSpec(1, _ANY_ARGS, "", _http, after_multi="runs", for_everybody=True),
    # the server
    b"ACL": CommandSpec(2, _ANY_ARGS, "", _unknown_subcommand, subcommands={
        b"CAT": CommandSpec(2, 3, "slow", _acl_cat),
        b"LOAD": CommandSpec(2, 2, "admin slow dangerous", lambda session, _: Work(lambda: session.server.load_users(session))),
        b"USERS": CommandSpec(2, 2, "admin slow dangerous", lambda session, _: Local([*sorted(session.server.gate.users)])),
        b"WHOAMI": CommandSpec(2, 2, "slow", lambda session, _: Local(session.user.name)),
    }),
    b"CLUSTER": CommandSpec(2, _ANY_ARGS, "", _unknown_subcommand, subcommands={
        b"INFO": CommandSpec(2, 2, "slow", _cluster(cluster.info)),
        b"KEYSLOT": CommandSpec(3, 3, "slow", lambda _, args: Local(cluster.slot_of(args[2]))),
        b"MYID": CommandSpec(2, 2, "slow", _cluster(cluster.my_id)),
        b"NODES": CommandSpec(2, 2, "slow", _cluster(cluster.nodes)),
        b"SHARDS": CommandSpec(2, 2, "slow", _cluster(cluster.shards)),
        b"SLOTS": CommandSpec(2, 2, "slow", _cluster(cluster.slots)),
    }),
    b"COMMAND": CommandSpec(1, _ANY_ARGS, "slow connection", lambda *_: Local([*map(describe, COMMANDS)]), subcommands={
        b"COUNT": CommandSpec(2, 2, "slow connection", lambda *_: Local(len(COMMANDS))),
        b"DOCS": CommandSpec(2, _ANY_ARGS, "slow connection", lambda *_: Local(Map([]))),
        b"INFO": CommandSpec(2, _ANY_ARGS, "slow connection", _command_info),
        b"LIST": CommandSpec(2, _ANY_ARGS, "slow connection", lambda *_: Local([name.lower() for name in COMMANDS])),
    }),
    b"CONFIG": CommandSpec(2, 100, "", _unknown_subcommand, after_multi="refused", subcommands={
        b"GET": CommandSpec(3, 100, "admin slow dangerous", _config_get),
        b"SET": CommandSpec(4, 4, "admin slow dangerous", _config_set),
    }),
    b"INFO": CommandSpec(1, _ANY_ARGS, "slow dangerous", _info),
}
# fmt: on

#: The commands and subcommands that a user can get the right to run. The name of a subcommand is ``COMMAND|SUBCOMMAND``.
RIGHTS: Final = {name: command for name, command in COMMANDS.items() if command.categories} | {
    name + b"|" + subname: subcommand
    for name, command in COMMANDS.items()
    for subname, subcommand in command.subcommands.items()
    if subcommand.categories
}

#: The commands in each category of Redis.
IN_CATEGORY: Final = {
    kind.encode(): frozenset(name for name, command in RIGHTS.items() if kind in command.categories.split())
    for kind in CATEGORIES
}
