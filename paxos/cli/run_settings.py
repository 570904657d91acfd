"""The settings of ``paxos run``. They come from a TOML file, the environment and flags; a later source wins.

The keys are the arguments and options of :meth:`paxos.Node.open`, plus a few that only the command uses. This module imports no
user code, so the other commands can read the same file.
"""

import dataclasses
import difflib
import functools
import os
import re
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from pathlib import Path
from types import UnionType
from typing import Any, Final, Literal, get_args, get_origin, get_type_hints

import click

from paxos import Access, ConfigError, Consistency, config
from paxos.cli.params import parse_cluster, trimmed
from paxos.config import Bounds, Options, parse_address, reachable_from
from paxos.remote.rpc.addresses import parse_endpoint

#: The kind of the groups that are databases.
SQL: Final = "sql"
#: The name and the kind of the group that has the keys of the Redis service.
REDIS: Final = "redis"


@dataclass(frozen=True)
class RedisSettings(Access):
    """The table ``[redis]``."""

    bind: str = ""
    timeout: float = 5.0
    reads: Consistency = "linearizable"
    lease: float | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.bind:
            raise ConfigError("redis.bind is missing: give the HOST:PORT at which Redis clients connect")
        Bounds(0.001, 600, "seconds").check("redis.timeout", self.timeout)
        if self.lease is not None:
            Bounds(0.1, 60, "seconds").check("redis.lease", self.lease)
            if self.reads != "lease":
                raise ConfigError("redis.lease needs redis.reads=lease")


@dataclass(frozen=True)
class RunSettings:
    """The checked settings of a node; see ``paxos help run``. All paths are absolute."""

    node_id: int = 0
    cluster: dict[int, str] = field(default_factory=dict)
    path: str | os.PathLike[str] | None = None
    bind: str | None = None
    state_machine: str | None = None
    kinds: dict[str, str] = field(default_factory=dict)
    databases: Sequence[str] | None = None
    redis: RedisSettings | None = None
    when_removed: Literal["exit", "idle"] = "exit"
    exit_after_stuck: float = 300.0
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    options: dict[str, Any] = field(default_factory=dict)
    """The keys that are options of the node."""
    folder: Path | None = None
    """The folder of the settings file, which may contain the user's modules. This field is not itself a setting."""

    def __post_init__(self) -> None:
        Options(**self.options)
        Bounds(0, 86_400, "seconds").check("exit_after_stuck", self.exit_after_stuck)
        if REDIS in (self.databases or ()):
            raise ConfigError(f"databases: {REDIS!r} is the group of the Redis service: choose another name")
        if taken := self.kinds.keys() & {SQL, REDIS}:
            raise ConfigError(f"kinds.{min(taken)} is built in: give your kind another name")
        own = self.bind or self.cluster.get(self.node_id)
        if self.redis and own and _same_port(self.redis.bind, own):
            raise ConfigError(f"redis.bind={self.redis.bind} is also the address for other nodes: give another port")

    def need(self, key: str) -> Any:
        """Returns the value of a key. Raises ConfigError if no source has given it."""
        if not (value := getattr(self, key)):
            raise _missing(key)
        return value

    @property
    def serve(self) -> str:
        """The address for clients and commands. By default it is a socket beside the data directory."""
        address: str = self.options.get("serve") or f"unix:{self.need('path')}.sock"
        try:
            parse_endpoint(address)
        except ConfigError as error:
            raise ConfigError(f"the setting serve: {error}") from None
        return address


def _same_port(one: str, other: str) -> bool:
    (host, port), (other_host, other_port) = parse_address(one), parse_address(other)
    return port == other_port and (host == other_host or "nowhere" in map(reachable_from, (host, other_host)))


# ---- the keys ----


def _keys_of(table: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields the keys of a dataclass, and the types of their values. A key in a table is ``TABLE.NAME``."""
    for name, hint in get_type_hints(table).items():
        choices = get_args(hint) if isinstance(hint, UnionType) else (hint,)
        if name not in ("options", "folder", "on_alarm", "context"):
            yield prefix + name, Path if os.PathLike[str] in choices or name == "require_mount" else choices[0]
        if dataclasses.is_dataclass(choices[0]):
            yield from _keys_of(choices[0], f"{name}.")


KEYS: Final = dict([*_keys_of(RunSettings), *_keys_of(Options)])
_TABLES: Final[dict[str, Any]] = {key: hint for key, hint in KEYS.items() if dataclasses.is_dataclass(hint)}
#: The keys that have a flag of their own, with its metavar and its help.
_FLAGS: Final = {
    "node_id": ("--node-id", "ID", "Id of this node."),
    "cluster": ("--cluster", "1=HOST:PORT,2=…", "Ids and addresses of all nodes."),
    "path": ("--path", "DIR", "Data directory of this node."),
    "state_machine": ("--app", "MODULE:CLASS", "Your class. This is the key state_machine."),
}
#: Maps common wrong guesses to the intended key, where fuzzy matching would not find it.
_MEANT: Final = {"id": "node_id", "data": "path", "data_dir": "path", "app": "state_machine"}
#: PAXOS_* variables that are not settings: the authentication options of other commands, and those of the build and the tests.
_OTHER_VARIABLES: Final = re.compile(
    r"PAXOS_(USER|PASSWORD|PASSWORD_FILE|TLS_(CA|CERT|KEY)|PORTABLE|DEBUG|OPENSSL|OTHER_PYTHONS|REDIRECTED_FILES"
    r"|(BENCH|BUILD|MUTANT|TESTING)_\w+|\w+_(ROUNDS|SEEDS?))"
)


def is_setting(variable: str) -> bool:
    """Returns whether the name of an environment variable is reserved for settings."""
    return variable.startswith("PAXOS_") and not _OTHER_VARIABLES.fullmatch(variable)


def _variable(key: str) -> str:
    return "PAXOS_" + key.upper().replace(".", "_")


def _missing(key: str) -> ConfigError:
    return ConfigError(
        f"{key} is missing: give it in the file of settings, as {_variable(key)}, or with {_FLAGS[key][0]}"
    )


def _nearest(name: str) -> str:
    """Returns the known key that is most similar to ``name``. Also detects a valid key in the wrong table."""
    last = name.rpartition(".")[2]
    moved = [key for key in KEYS if key.rpartition(".")[2] == last]
    return _MEANT.get(name) or difflib.get_close_matches(name, moved or KEYS.keys() - _TABLES.keys(), 1, 0)[0]


# ---- the values ----

_SIZE: Final = re.compile(r"([\d_.+]+)\s*(?:([KMGT])I?B?|B)")
_WORDS: Final = {"yes": True, "no": False, "true": True, "false": False}
_WANTED: Final = {bool: "true or false", int: "a whole number, as in 4096 or 1.5G", float: "a number", str: "a text"}


def _typed(annotation: Any, value: Any) -> Any:
    """Converts a TOML value, or a string from any source, to the type ``annotation``. Raises ValueError."""
    origin, inner = get_origin(annotation), get_args(annotation)
    if origin is Literal:
        if value not in inner:
            raise ValueError(f"{value!r} is not one of {', '.join(inner)}")
        return value
    if origin is Sequence:
        items = [item.strip() for item in value.split(",") if value] if isinstance(value, str) else value
        if not isinstance(items, list):
            raise ValueError(f"{value!r} is not a list")
        return tuple(_typed(inner[0], item) for item in items)
    if origin in (dict, Mapping):
        items = [f"{name}={item}" for name, item in value.items()] if isinstance(value, dict) else value
        pairs = _typed(Sequence[str], items)
        return parse_cluster(",".join(pairs)) if inner[0] is int else dict(map(split_pair, pairs))
    wrong = ValueError(f"{value!r} is not {_WANTED[annotation]}")
    if annotation is str and not isinstance(value, str):
        raise wrong
    text = str(value)
    try:
        if annotation is int and (size := _SIZE.fullmatch(text.upper())):
            return int(Fraction(size[1]) * 1024 ** "BKMGT".index(size[2] or "B"))
        return _WORDS[text.lower()] if annotation is bool else annotation(text)
    except KeyError, ValueError:
        raise wrong from None


def split_pair(text: str) -> tuple[str, str]:
    """Splits ``NAME=VALUE``. Raises ConfigError."""
    name, equals, value = text.partition("=")
    if not equals:
        raise ConfigError(f"{text!r} is not NAME=VALUE")
    return name.strip(), value.strip()


@dataclass(frozen=True)
class _Given:
    """A raw value, with its source. Relative paths in the value are resolved against ``folder``."""

    value: object
    source: str
    folder: Path = Path()

    def parse(self, key: str, node_id: int) -> Any:
        given: Any = self.value
        if isinstance(given, str) and "{node_id}" in given:
            if not node_id:
                raise _missing("node_id")
            given = given.replace("{node_id}", str(node_id))
        value = trimmed(given) if isinstance(given, str) else given
        try:
            if value == "" and get_origin(KEYS[key]) is not Sequence:
                raise ValueError("the value is empty")
            if isinstance(value, str) and re.fullmatch(r"""(?s)(['"]).*\1""", value):
                raise ValueError("remove the quotes around the value")
            if KEYS[key] is Path and key != "archive":
                config.check_path("the value", value)  # an absolute path would no longer look like a URL
            if key == "path" and given != value and os.path.lexists(other := self._absolute(given)):
                raise ValueError(f"white space around the value is ignored, but {other!r} exists. Rename that folder")
            typed = _typed(str if KEYS[key] is Path else KEYS[key], value)
            if key == "archive":
                return config.ArchiveUrl.parse(typed).with_paths(self._absolute)
            if key == "node_id":
                config.member_id(typed)
            elif key in ("bind", "redis.bind"):
                config.given_address(typed)
            elif key == "serve" and isinstance(socket := parse_endpoint(typed), str):
                return f"unix:{self._absolute(socket)}"
            return self._absolute(typed) if KEYS[key] is Path else typed
        except ValueError as error:
            raise ConfigError(f"{self.source}: {key}: {error}") from None

    def _absolute(self, path: str) -> str:
        if re.search(r"\{\w*\}", path):  # unexpanded, it would give all nodes the same path
            raise ValueError("only {node_id} is replaced in a path")
        return os.path.abspath(self.folder / os.path.expanduser(path))


# ---- the sources ----


def _from_file(file: Path) -> Iterator[tuple[str, _Given]]:
    try:
        found = tomllib.loads(file.read_text(encoding="utf-8-sig"))
    except OSError as error:
        raise ConfigError(f"the file of settings {file} cannot be read: {error.strerror}") from None
    except ValueError as error:
        advice = "Save it as UTF-8. Write texts in quotes, and true and false in lower case"
        raise ConfigError(f"{file} is not a TOML file: {error}. {advice}") from None
    for key, value in found.items():
        if key in _TABLES and isinstance(value, dict):
            for name, inner in value.items():
                yield f"{key}.{name}", _Given(inner, str(file), file.parent)
        else:
            yield key, _Given(value, str(file), file.parent)


def _from_environment() -> Iterator[tuple[str, _Given]]:
    keys = {_variable(key): key for key in KEYS}
    # Kubernetes sets NAME_SERVICE_HOST and more for each service, and the name of a service may begin with "paxos".
    services = [name.removesuffix("_SERVICE_HOST") for name in os.environ if name.endswith("_SERVICE_HOST")]
    injected = tuple(service + rest for service in services for rest in ("_SERVICE_", "_PORT"))
    for name, value in os.environ.items():
        if name in keys:
            if trimmed(value):  # treat an empty variable as unset, because templates produce these
                yield keys[name], _Given(value, name)
        elif is_setting(name) and not name.startswith(injected):
            nearest = _variable(_nearest(name.removeprefix("PAXOS_").lower()))
            raise ConfigError(f"the environment has the unknown setting {name}. The nearest known one is {nearest}")


def load(file: Path | None, flags: Mapping[str, str] | None = None) -> RunSettings:
    """Reads the file, the environment, and ``flags``, which maps keys to strings. Raises ConfigError."""
    return parse(file, read(file, flags))


def read(file: Path | None, flags: Mapping[str, str] | None) -> dict[str, _Given]:
    """Returns the raw values from all sources, and validates only their keys. Raises ConfigError."""
    given = dict(_from_file(file) if file else ()) | dict(_from_environment())
    given |= {key: _Given(text, "the command line") for key, text in (flags or {}).items()}
    for key, each in given.items():
        if key == "replicas":
            raise ConfigError(
                f"{each.source} has replicas, which the cluster records for all nodes. Leave it out, and run "
                "`paxos member rebalance --replicas N` once"
            )
        if key not in KEYS:
            nearest = _nearest(key)
            if each.source == str(file) and key.partition(".")[2] == nearest:  # a top-level key inside a table
                nearest += ", which belongs above the first table"
            raise ConfigError(f"{each.source} has the unknown setting {key}. The nearest known one is {nearest}")
        if key in _TABLES:
            inner = ", ".join(name for name in sorted(KEYS) if name.startswith(f"{key}."))
            raise ConfigError(f"{each.source}: {key} is a table, with the keys {inner}")
    return given


def parse(file: Path | None, given: Mapping[str, _Given]) -> RunSettings:
    """Checks the values that :func:`read` has returned. Raises ConfigError."""
    node_id = given["node_id"].parse("node_id", 0) if "node_id" in given else 0
    values: dict[str, Any] = {}
    for key, each in given.items():
        table, _, name = key.rpartition(".")
        (values.setdefault(table, {}) if table else values)[name] = each.parse(key, node_id)
    values |= {table: make(**values[table]) for table, make in _TABLES.items() if table in values}
    options = {each.name: values.pop(each.name) for each in dataclasses.fields(Options) if each.name in values}
    return RunSettings(**values, options=options, folder=file.absolute().parent if file else None)


def settings_options(*needed: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Adds the settings flags to a command, and replaces its argument ``file`` with ``settings``. ``needed``: required keys."""

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(command)
        def run(file: Path | None, pairs: Sequence[str], **given: Any) -> Any:
            flags = {key: text for key in _FLAGS if (text := given.pop(key)) is not None}
            try:
                settings = load(file, flags | dict(map(split_pair, pairs)))
                for key in needed:
                    settings.need(key)
                # Only a starting node must be in `cluster`. Other commands must work for a new member that the file lacks.
                if settings.node_id and settings.cluster:
                    config.parse_cluster(settings.node_id, settings.cluster)
            except ConfigError as error:
                raise click.UsageError(str(error)) from None
            return command(settings=settings, **given)

        text = "Any setting, such as log_budget=4G or redis.bind=127.0.0.1:6379. You may repeat this."
        click.option("--set", "pairs", metavar="KEY=VALUE", multiple=True, help=text)(run)
        for key, (flag, metavar, text) in reversed(_FLAGS.items()):
            click.option(flag, key, metavar=metavar, help=text)(run)
        return run

    return decorate
