"""The options of a node, the files that they name, and the addresses of a cluster."""

import codecs
import inspect
import ipaddress
import os
import re
import socket
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Final, Literal, Self, TypedDict, Unpack

from paxos.alarm import Alarm
from paxos.errors import ConfigError
from paxos.logger import logger

MAX_MEMBERS = 31
MAX_ID = (1 << 32) - 2  # the largest node id
#: An upper bound that is larger than any instance number.
BEYOND_ALL_INSTANCES: Final = 1 << 62
MAX_HOST_CHARS = 247  # maximum number of characters in a host, so that HOST:PORT fits into a membership
SECRET_BYTES = 32
#: Seconds within which each group of a backup must find its leader and catch up, by default.
CATCH_UP_SECONDS: Final = 30.0
#: The files in the folder of ``tls=``. Kubernetes and cert-manager use the same names.
AUTHORITIES = "ca.crt"
CERTIFICATE = "tls.crt"
KEY = "tls.key"
_MOST_CREDENTIAL_BYTES: Final = 1 << 20
#: Matches an empty path, a control character, white space, a byte order mark or a quote at an end, and the scheme of a URL.
_STRAY: Final = re.compile(r"""^$|[\0-\x1f]|^[\s\ufeff'"]|\s$|^\w[\w+]*:/""")


@dataclass(frozen=True, slots=True)
class Bounds:
    """The valid range of a numeric option. ``or_zero``: 0 is valid too, and means no limit."""

    least: float
    most: float
    unit: str = ""
    or_zero: bool = False

    def check(self, name: str, value: Any, whole: bool = False) -> None:
        """Raises ConfigError if the option ``name`` cannot have this value."""
        is_number = isinstance(value, int if whole else int | float) and not isinstance(value, bool)
        if not (is_number and (self.least <= value <= self.most or (self.or_zero and value == 0))):
            number = ("a whole number" if whole else "a number") + (f" of {self.unit}" if self.unit else "")
            raise ConfigError(
                f"option {name}={value!r} is out of range: give {number} from {self.least} to {self.most}"
            )


def check_path(name: str, path: object) -> None:
    """Raises ConfigError unless this is a path or None. The error omits the value, which may be a secret."""
    text = os.fspath(path) if isinstance(path, os.PathLike) else path
    if path is not None and not (isinstance(text, str) and (not _STRAY.search(text) or os.path.lexists(text))):
        raise ConfigError(f"{name} must be a path: no URL, and no line break, quotes or white space around it")


def check_file(name: str, path: Any, hint: str = "Give the path of the file, not its text") -> None:
    """Raises ConfigError if a credential's file is missing, and then hides the missing part: it may be the secret itself."""
    check_path(name, path)
    try:
        if path is not None:
            os.stat(path)
    except OSError as error:
        known = next(filter(os.path.lexists, (whole := Path(path).absolute(), *whole.parents)))
        shown = whole if known == whole else known / "(not shown)"
        raise ConfigError(f"{name} cannot be read: {shown}: {error.strerror}. {hint}") from None


def read_credential(path: str | os.PathLike[str], name: str, flags: int = 0) -> bytes:
    """Returns a file with secrets, without its byte order mark. Raises ConfigError. ``name`` is that of the setting."""
    check_file(name, path)
    try:
        with open(path, "rb", opener=lambda file, usual: os.open(file, usual | flags)) as file:
            data = file.read(_MOST_CREDENTIAL_BYTES + 1) or b""
    except OSError as error:
        raise ConfigError(f"{name} cannot be read: {path}: {error.strerror}. This user needs the file") from None
    if len(data) > _MOST_CREDENTIAL_BYTES or data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise ConfigError(f"{name} {path} must be a text in UTF-8, with at most {_MOST_CREDENTIAL_BYTES} bytes")
    return data.removeprefix(codecs.BOM_UTF8)


def refuse_password(address: object) -> None:
    """Raises ConfigError if an address may contain a password. Call this before any error can quote the address."""
    text = str(address)
    # The path of a socket may contain an @, but not after USER:PASSWORD.
    has_user = re.search(":.*@", text.removeprefix("unix:")) if text.startswith("unix:") else "@" in text
    if has_user or re.search(r"(?i)(pass\w*|pwd) *=", text):
        raise ConfigError(
            "an address must not contain a user or a password, so this one is not shown. Write HOST:PORT. A client takes "
            "user= and password=, and a command takes --user and --password-file"
        )


def check_function(name: str, function: object) -> None:
    if function is not None and (not callable(function) or inspect.iscoroutinefunction(function)):
        raise ConfigError(f"{name}={function!r} must be a plain function, such as a lambda, and no `async def`")


def _is_id(node: object) -> bool:
    return isinstance(node, int) and not isinstance(node, bool) and 0 < node <= MAX_ID


def _check_share(share: object) -> None:
    if not isinstance(share, Mapping):
        raise ConfigError(
            f'option share={share!r} must name a Unix group for each database, as in {{"shop": "www-data"}}'
        )
    for name, group in share.items():
        # The name is used as a folder name, and as the pattern in the permissions of the shared socket's user.
        if not (isinstance(name, str) and re.fullmatch(r"\w[\w.-]*", name)):
            raise ConfigError(
                f"option share: the name {name!r} may have only letters, digits and _, and then also . and -"
            )
        is_group_id = type(group) is int and 0 <= group < (1 << 32) - 1
        is_group_name = isinstance(group, str) and group.isprintable()
        if not (is_group_id or is_group_name):
            raise ConfigError(f"option share: {group!r} is neither the name nor the number of a Unix group")


def _number[N: (int, float)](default: N, bounds: Bounds) -> N:
    return field(default=default, metadata={"bounds": bounds})


def _check_fields(options: Options | Tuning, prefix: str = "") -> None:
    """Validates the numeric and boolean options."""
    for option in fields(options):
        name, value = prefix + option.name, getattr(options, option.name)
        if "bounds" in option.metadata:
            option.metadata["bounds"].check(name, value, whole=type(option.default) is int)
        elif isinstance(option.default, bool) and not isinstance(value, bool):
            raise ConfigError(f"option {name}={value!r} must be True or False")


@dataclass(frozen=True, kw_only=True)
class Tuning:
    """The options that few clusters need. They are provisional: any release may change their names, meanings and defaults.

    ``a | b`` has the arguments of both, and those of ``b`` win. Unknown names and invalid values raise :exc:`ConfigError`.
    """

    window: int = _number(8, Bounds(1, 64))
    """Number of instances that the leader proposes at the same time."""
    batch_bytes: int = _number(1 << 20, Bounds(1, 16 << 20, "bytes"))
    """Largest total size of the values in one instance. A larger value gets an instance of its own."""
    batch_values: int = _number(4096, Bounds(1, 1 << 20))
    """Largest number of values in one instance."""
    heartbeat: float = _number(0.05, Bounds(0.001, 20, "seconds"))
    """Time between two heartbeats while this node is the leader. The other nodes adapt to it. While there are no writes and no
    leases, the interval doubles, up to a third of ``election_timeout``."""
    segment_bytes: int = _number(16 << 20, Bounds(64 << 10, 1 << 30, "bytes"))
    """Length up to which the segments of the log grow, a multiple of 4096. Segments begin shorter and grow with the log.
    A larger value gets a longer segment. On some disks, the deletion of a long segment holds up all writes."""
    direct_io: bool = True
    """Write the log with ``O_DIRECT|O_DSYNC`` if the file system allows it. Otherwise ``fdatasync`` is used."""
    max_pending: int = _number(16384, Bounds(1, 65534))
    """Largest number of in-flight proposals at this node. Further proposals are refused with ``Overloaded``."""
    max_pending_bytes: int = _number(128 << 20, Bounds(1, 1 << 40, "bytes"))
    """Largest total size of the in-flight proposals at this node. Further proposals are refused with ``Overloaded``."""
    log_hold: int = _number(10_000, Bounds(0, 1 << 50))
    """Number of instances that stay in the log although a checkpoint covers them. Nodes that return after a short
    absence learn these instances from the log. The kept instances take at most a quarter of ``log_budget``."""
    checkpoint_instances: int = _number(0, Bounds(0, 1 << 50))
    """Number of instances after which a checkpoint is made, even if the log is small. 0: only the size of the log
    decides."""
    checkpoints_kept: int = _number(2, Bounds(1, 1000))
    """Number of checkpoints that stay on disk. The older checkpoints are used if the newest one is corrupt."""
    scrub_rate: int = _number(4 << 20, Bounds(0, 1 << 50, "bytes per second"))
    """The node regularly reads its log, checkpoints and databases again, to find corruption early. This option is the reading
    speed in bytes per second. 0: no scrubbing."""

    def __new__(cls, **given: Any) -> Self:
        """Records which arguments were passed explicitly, because a simulation uses different defaults for the others."""
        known = sorted(field.name for field in fields(cls))
        for name in sorted(given.keys() - known):
            raise ConfigError(f"unknown option tuning.{name}; Tuning has: {', '.join(known)}")
        tuning = super().__new__(cls)
        vars(tuning)["_given"] = given
        return tuning

    def __post_init__(self) -> None:
        _check_fields(self, "tuning.")
        if self.segment_bytes % 4096:
            raise ConfigError(f"option tuning.segment_bytes={self.segment_bytes} must be a multiple of 4096")

    def __or__(self, other: Tuning) -> Tuning:
        if not isinstance(other, Tuning):
            return NotImplemented
        return Tuning(**vars(self)["_given"] | vars(other)["_given"])


@dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """Access control for a client port: the TCP address in the option ``serve``, or the Redis port of ``paxos run``.

    Without arguments, every client has all rights. Conflicting arguments raise :exc:`ConfigError`. See ``paxos help security``.
    """

    password_file: str | os.PathLike[str] | None = None
    """File with the password of the user ``default``, who has all rights."""
    acl_file: str | os.PathLike[str] | None = None
    """File with users, their passwords and their rights, like the aclfile of Redis. Conflicts with ``password_file``."""
    tls: str | os.PathLike[str] | None = None
    """Folder with ``tls.crt`` and ``tls.key``. All clients must then use TLS. The files are read again when they change."""
    client_ca: str | os.PathLike[str] | None = None
    """With ``tls``: each client needs a certificate from an authority in this file. The nodes must have other authorities."""

    def __post_init__(self) -> None:
        for option in fields(Access):
            check_path(f"option access.{option.name}", getattr(self, option.name))
        if self.password_file is not None and self.acl_file is not None:
            raise ConfigError(
                "give a password file or an ACL file, not both. This line of an ACL file replaces the password file: "
                "user default on >PASSWORD ~* +@all"
            )
        if self.client_ca is not None and self.tls is None:
            raise ConfigError("client certificates need TLS: give tls beside client_ca")


@dataclass(frozen=True, slots=True)
class ArchiveUrl:
    """The parts of the option ``archive``."""

    location: str
    days: float = 7.0
    key: str | None = None
    credentials: str | None = None

    @classmethod
    def parse(cls, url: object) -> Self:
        """Parses the option, or raises ConfigError. Error messages omit the URL, because it may contain credentials."""
        if not isinstance(url, str | os.PathLike):
            raise ConfigError("option archive= must be a folder, or a URL such as s3://bucket/path")
        location, _, query = str(os.fspath(url)).partition("?")
        location = re.sub("^file://(?=/)", "", location)
        given = {name: value for name, _, value in [each.partition("=") for each in query.split("&") if each]}
        is_url = re.search(r"^\w+:/|://", location)
        is_bucket = re.fullmatch(r"(s3|gs|az)://[\w.-]+(/.*)?", location)
        if (is_url and not is_bucket) or given.keys() - {"days", "key", "credentials"}:
            raise ConfigError(
                "an archive is a folder, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH, and only "
                "?days=N&key=FILE&credentials=FILE may follow. Write credentials and endpoints into the file of credentials="
            )
        if "credentials" in given and not is_url:
            raise ConfigError("credentials= of an archive: only a bucket has credentials")
        check_path("option archive=", location.partition("://")[2] or location)
        for name in given.keys() - {"days"}:
            check_path(f"{name}= of an archive", given[name])
        days = given.get("days", "7")
        Bounds(0.0001, 36500, "days").check("archive: days", float(days) if re.fullmatch(r"\d*\.?\d+", days) else days)
        return cls(location, float(days), given.get("key"), given.get("credentials"))

    @property
    def is_folder(self) -> bool:
        return "://" not in self.location

    def with_paths(self, absolute: Callable[[str], str]) -> str:
        """Returns the URL, with the function ``absolute`` applied to each file path in it."""
        location = absolute(self.location) if self.is_folder else self.location
        files = [
            f"&{name}={absolute(path)}" for name, path in [("key", self.key), ("credentials", self.credentials)] if path
        ]
        return f"{location}?days={self.days}{''.join(files)}"


@dataclass(frozen=True, slots=True)
class Options:
    """The options of a node. Times are in seconds and sizes in bytes.

    Every option may differ between the nodes of a cluster. So you can change an option on one node after the other. For ``tls``
    and ``secret``, follow the steps in ``paxos help security``.

    Invalid values, and combinations that cannot work, raise :exc:`ConfigError`.
    """

    election_timeout: float = _number(0.3, Bounds(0.01, 60, "seconds"))
    """If a node receives no message from a leader for a random time, it asks for an election. The random time is
    between ``election_timeout`` and twice ``election_timeout``. This option must be at least three times
    ``tuning.heartbeat``. If the leader has a longer heartbeat, this node waits longer."""
    priority: int = _number(1, Bounds(0, 1000))
    """Nodes with a higher priority are preferred as the leader. If a node with a higher priority stays caught up for
    some time, the leader hands over to it. This time is four times ``election_timeout`` at first, and longer after
    repeated hand-overs. 0: this node votes, but never becomes the leader. A newer typed class counts before the priority."""
    zone: str | None = None
    """The name that this node shares with the nodes that may fail together with it, such as a rack or a data centre. The cluster
    puts the voters of a group into different zones. Default: its host in ``cluster``. See ``paxos help groups``."""
    build: str | None = None
    """The name of the code that this node runs, such as a version or a commit. ``paxos status`` and a metric show it. A client
    runs queries itself only if its ``PAXOS_BUILD`` is the same. Default: a hash of the source files of the state machines,
    without the modules that they import. See ``paxos help monitor``."""
    stuck_limit: float = _number(15.0, Bounds(0.1, 3600, "seconds"))
    """A leader gives up the leadership if new chosen values wait for its Python code for longer than this time. Keep it above
    the ``time_limit`` of your classes, so that an interrupted call causes no elections."""
    stop_delay: float = _number(0.0, Bounds(0, 3600, "seconds"))
    """When it is stopped, the node reports "not ready" but keeps serving for this long, so that load balancers can react. It then
    waits up to 2 s for the calls in flight, and hands over. 0: the node stops at once. See ``paxos help deploy``."""
    slow_call: float = _number(0.2, Bounds(0.001, 3600, "seconds", or_zero=True))
    """A write or a read that takes longer than this at this node logs a warning with a breakdown of its time. For 5 s after such
    a warning, only a call that is twice as slow logs another. The limit is at least three round trips to the farthest node. 0: no
    warnings."""
    max_value: int = _number(10 << 20, Bounds(1, 64 << 20, "bytes"))
    """Largest size of a value that is proposed at this node. Larger values are refused with ``InvalidValue``. The node still
    replicates larger values that were proposed at other nodes."""
    max_wait: float = _number(1.0, Bounds(0, 60, "seconds"))
    """Limit for the expected waiting time of a new proposal. If the node expects a longer wait, ``propose`` raises
    ``Overloaded`` at once, and ``execute`` waits at this node while its timeout allows. 0: no limit, and no early refusal."""
    log_budget: int = _number(1 << 30, Bounds(1, 1 << 50, "bytes"))
    """Planned size of the log, at least four times ``tuning.segment_bytes`` and four times the largest value. When the log
    reaches about half of this size, the node makes a checkpoint. It then deletes the part of the log that the checkpoint covers.
    If a checkpoint is slow or fails, the log exceeds this size as long as the disk has space. On a small volume, the planned size
    is at most half of the remaining space. Large states on disk raise the planned size by the size of their checkpoints."""
    self_repair: bool = True
    """Repair a node whose log is corrupt, or whose values differ from those of the majority. At its next start, the node moves
    its log to ``quarantine/``, joins the cluster again as a new incarnation, and fetches its data from the other nodes. It does
    so only if the other voters are a majority. If this option is False, a node with a corrupt log refuses to start, and a node
    whose values differ restarts with its existing log."""
    checkpoint_seconds: float = _number(0.0, Bounds(0, 10**9, "seconds"))
    """Time after which a checkpoint is made if anything was applied, even if the log is small. 0: only the size of the
    log and the time of its replay decide."""
    checkpoint_rate: int = _number(0, Bounds(64 << 10, 1 << 50, "bytes per second", or_zero=True))
    """Largest speed for writing a checkpoint, and for fetching one from another node, in bytes per second. With a limit,
    checkpoints interfere less with log writes. The limit does not apply while values wait for a snapshot, nor to files that a
    state machine writes itself. 0: no limit."""
    check_results: bool = True
    """Compare checksums of the results and of the state with those of the other nodes, of the mirror, and of each replay. A node
    that differs stops applying values. A node that disables this option is not compared. While such a node is the leader, these
    checksums are not written to the log."""
    results_revision: int = _number(0, Bounds(0, 0xFFFF_FFFF, ""))
    """Increase this number when a harmless code change alters the results of old values, or alters ``digest()``. Keep the new
    number afterwards. A node compares only checksums that were computed with the same revision as its own."""
    mirror: bool = True
    """Make checkpoints in a child process, which has a second copy of the state machine. The node then continues to
    apply values. If this option is False, or if another process cannot import the state machine, the node calls
    ``snapshot()`` itself. It applies no values until ``snapshot()`` returns. Typed classes never need a mirror."""
    auto_upgrade: bool = False
    """While this node is the leader, it calls ``upgrade`` as soon as all members know a newer version of the rules, or a newer
    format. So once the last node runs the new code, you cannot go back to the old code."""
    require_mount: str | None = None
    """Mount point of the volume that holds the data directory. If nothing is mounted there, the node refuses to start.
    Without this option, it would start with an empty directory, and the other nodes would replace it with this new
    incarnation. Beyond loopback, a new directory on tmpfs or overlay needs this option, or ``auto_init``."""
    metrics: str | None = None
    """``HOST:PORT`` at which the node answers HTTP requests for the status page ``/``, ``/metrics``, ``/healthz`` and
    ``/readyz``, such as ``127.0.0.1:9464``. The pages need no password. They show the names of groups, but no values.
    The option needs the extra ``cypaxos[metrics]``."""
    follow: Sequence[int] = ()
    """Ids of at most 8 nodes. If this node has no vote, for example because it is an observer, it learns the chosen
    values from one of them: the first in the list that answers. If none answers or the list is empty, the node chooses
    a source itself."""
    join: str | None = None
    """``HOST:PORT`` of any member. If this node is not a member yet, it asks at this address to be added. ``cluster`` then needs
    only the node itself. The node needs the ``tls`` or ``secret`` of the cluster; without TLS, the members need ``insecure``. A
    node with this option never bootstraps a cluster. Members skip the request. See ``paxos help members``."""
    auto_init: bool | None = None
    """Whether empty nodes bootstrap a cluster without ``paxos init``. They would also do so after their disks are lost, so
    this is for throwaway clusters. Default: only if all addresses in ``cluster`` and ``bind`` are loopback. Set it to False if
    the addresses are tunnels. With other addresses, True raises the alarm ``insecure``. All initial nodes need the same value."""
    tls: str | os.PathLike[str] | None = None
    """Folder with the certificates for TLS between the nodes: ``ca.crt``, ``tls.crt`` and ``tls.key``. ``paxos certs`` makes
    such folders. The node reads the files again when they change. See ``paxos help security``."""
    secret: bytes | str | os.PathLike[str] | None = field(default=None, repr=False)
    """A secret that all nodes share, for TLS without certificates: 32 random bytes, or the path of a file that
    ``paxos certs --secret`` has made. The node reads the file again when it changes."""
    insecure: bool = False
    """Talk to nodes without TLS. Anybody who reaches the port can then act as a member. A node with addresses other than
    loopback needs ``tls``, ``secret`` or this option. Together with ``tls`` or ``secret``, this option lets a running cluster
    change to TLS. It also allows an address in ``serve`` that other machines can use without a password."""
    serve: str | None = None
    """Address at which the node serves other processes: ``unix:PATH`` or ``HOST:PORT``. They use it with
    :func:`paxos.connect`. Only processes of the same user can use a socket in the file system, because its mode is 0600.
    An address that other machines may reach needs passwords, client certificates, or ``insecure``. See
    ``paxos help other-processes``."""
    access: Access | None = None
    """The passwords and certificates for the TCP address in ``serve``."""
    share: Mapping[str, str | int] | None = None
    """Shares databases with programs of other Unix users, as in ``{"shop": "www-data"}``. Each value is the name or the number of
    a Unix group. That group's members can use that database, and nothing else, at the address ``unix:PATH.share/shop/sock``.
    ``PATH`` is the data directory. A container needs only the folder of that socket. See ``paxos help sqlite``."""
    archive: str | os.PathLike[str] | None = None
    """Location of a continuous backup, from which you can restore any moment of the last 7 days. It is a folder,
    ``s3://BUCKET/PATH``, ``gs://BUCKET/PATH`` or ``az://CONTAINER/PATH``. The suffix ``?days=30&key=FILE`` keeps more days, and
    encrypts the files. ``credentials=FILE`` names the credentials of a bucket. Buckets and keys need the extra
    ``cypaxos[archive]``. See ``paxos help backup``."""
    tuning: Tuning = field(default_factory=Tuning)
    """The options that few clusters need, as in ``tuning=paxos.Tuning(window=16)``."""
    on_alarm: Callable[[Alarm], object] | None = None
    """Function that is called with each alarm of the node. It must not block. If it raises an exception, the exception
    is only logged.

    - ``Node`` calls it on the thread of its event loop. If an alarm occurs during ``open``, the call happens
      before ``open`` ends.
    - ``SyncNode`` calls it on the thread that opens the node, and later on the thread that applies values.
    """
    context: Callable[[], dict[str, str]] | None = None
    """Function that returns the context of each call in this process, as for :func:`paxos.connect`. Clients keep their own."""

    def __post_init__(self) -> None:
        _check_fields(self)
        tuning = self.tuning
        if not isinstance(tuning, Tuning):
            raise ConfigError(f"option tuning={tuning!r} must be a paxos.Tuning, as in tuning=paxos.Tuning(window=16)")
        largest = max(tuning.batch_bytes, self.max_value) + (68 << 10)  # with the segment's header and other records
        if self.log_budget < (least := 4 * max(tuning.segment_bytes, largest)):
            raise ConfigError(
                f"option log_budget={self.log_budget} is less than four segments or four of the largest values: give a "
                f"number from {least} on"
            )
        refuse_password(self.serve)
        check_path("option tls=", self.tls)
        check_path("option require_mount=", self.require_mount)
        if not (isinstance(self.secret, bytes) and len(self.secret) == SECRET_BYTES):
            check_path(f"option secret=, unless it is {SECRET_BYTES} random bytes,", self.secret)
        if not isinstance(self.access, Access | None):  # this message must not show the value, which may be a password
            raise ConfigError("option access= must be a paxos.Access, as in access=paxos.Access(password_file=PATH)")
        if self.access not in (None, Access()) and (self.serve is None or str(self.serve).startswith("unix:")):
            raise ConfigError(
                f"option access= needs a TCP address in serve=, not {self.serve!r}. For unix:PATH, the mode of the "
                "socket decides who may connect"
            )
        if self.archive is not None:
            ArchiveUrl.parse(self.archive)
        if self.share is not None:
            _check_share(self.share)
        if self.zone is not None and not (isinstance(self.zone, str) and re.fullmatch(r"[\w.:/-]{1,128}", self.zone)):
            raise ConfigError(f"option zone={self.zone!r:.200} must be a short name without spaces, such as 'rack-1'")
        is_name = isinstance(self.build, str) and 0 < len(self.build) <= 128 and self.build.isprintable()
        if not (self.build is None or is_name):
            raise ConfigError(f"option build={self.build!r:.200} must be 1 to 128 printable characters, such as '1.4'")
        for name in ("metrics", "join"):
            try:
                if (address := getattr(self, name)) is not None:
                    given_address(address)
            except ConfigError as error:
                raise ConfigError(f"option {name}: {error}") from None
        if not isinstance(self.auto_init, bool | None):
            raise ConfigError(f"option auto_init={self.auto_init!r} must be True or False")
        if not isinstance(self.follow, Collection) or len(self.follow) > 8 or not all(map(_is_id, self.follow)):
            raise ConfigError(f"option follow={self.follow!r}: give up to 8 node ids, as in (2, 3)")
        check_function("option on_alarm", self.on_alarm)
        check_function("option context", self.context)
        if self.election_timeout < 3 * tuning.heartbeat:
            raise ConfigError(
                f"option election_timeout={self.election_timeout} s must be at least three times "
                f"tuning.heartbeat={tuning.heartbeat} s. Otherwise nodes ask for elections while the leader is up"
            )
        if tuning.max_pending_bytes < self.max_value + 4:
            raise ConfigError(
                f"option tuning.max_pending_bytes={tuning.max_pending_bytes} is too small for the largest value: make it "
                f"larger than max_value={self.max_value}, or lower max_value"
            )

    @classmethod
    def make(cls, **options: Unpack[NodeOptions]) -> Options:
        """Creates options from keyword arguments. For an unknown name, raises ConfigError with a list of the known
        names."""
        known = {field.name for field in fields(cls)}
        unknown = sorted(set(options) - known)
        for name in sorted({"event_limit", "key_lifetime", "key_limit", "replicas"}.intersection(unknown)):
            raise ConfigError(f"{name} must be the same on all nodes, so it is not an option: call set_{name}() once")
        for owner in (Tuning, Access):
            for name in sorted({part.name for part in fields(owner)}.intersection(unknown)):
                option = owner.__name__.lower()
                raise ConfigError(
                    f"{name} is a part of the option {option}: write {option}=paxos.{owner.__name__}({name}=...)"
                )
        if unknown:
            raise ConfigError(f"unknown option {unknown[0]!r}; the options are: {', '.join(sorted(known))}")
        return cls(**options)


#: Other modules take the default and the bounds of an option from here.
DEFAULTS: Final = Options()
BOUNDS: Final[dict[str, Bounds]] = {
    option.name: option.metadata["bounds"] for option in (*fields(Options), *fields(Tuning)) if option.metadata
}


class NodeOptions(TypedDict, total=False):
    """The keyword arguments of ``Node.open`` and ``SyncNode.open``, for type checkers. :class:`Options` explains them."""

    election_timeout: float
    priority: int
    zone: str | None
    build: str | None
    stuck_limit: float
    stop_delay: float
    slow_call: float
    max_value: int
    max_wait: float
    log_budget: int
    self_repair: bool
    checkpoint_seconds: float
    checkpoint_rate: int
    check_results: bool
    results_revision: int
    mirror: bool
    auto_upgrade: bool
    require_mount: str | None
    metrics: str | None
    follow: Sequence[int]
    join: str | None
    auto_init: bool | None
    tls: str | os.PathLike[str] | None
    secret: bytes | str | os.PathLike[str] | None
    insecure: bool
    serve: str | None
    access: Access | None
    share: Mapping[str, str | int] | None
    archive: str | os.PathLike[str] | None
    tuning: Tuning
    on_alarm: Callable[[Alarm], object] | None
    context: Callable[[], dict[str, str]] | None


def engine_options(options: Options) -> dict[str, Any]:
    """Converts the options to the arguments of an engine. Simulated nodes use the same arguments."""
    tuning = options.tuning
    election_min = int(options.election_timeout * 1e9)
    return {
        "window": tuning.window, "batch_bytes": tuning.batch_bytes, "batch_values": tuning.batch_values,
        "heartbeat_ns": int(tuning.heartbeat * 1e9), "election_min_ns": election_min,
        "election_max_ns": 2 * election_min, "stuck_limit_ns": int(options.stuck_limit * 1e9),
        "max_value": options.max_value, "segment_size": tuning.segment_bytes, "direct": tuning.direct_io,
        "max_pending": tuning.max_pending, "max_pending_bytes": tuning.max_pending_bytes,
        "log_budget": options.log_budget, "log_hold": tuning.log_hold, "quarantine": options.self_repair,
        "priority": int(options.priority), "follow": tuple(options.follow), "max_wait_ns": int(options.max_wait * 1e9),
    }  # fmt: skip


def parse_address(text: str) -> tuple[str, int]:
    """Splits ``HOST:PORT`` or ``[IPV6]:PORT`` into host and port. Raises ConfigError if the text is in neither form.

    The returned host has its standard spelling: the shortest form of an IPv6 address, or the ASCII form of a name.
    """
    refuse_password(text)
    host, _, port = str(text).strip().rpartition(":")
    try:
        if host.startswith("[") and host.endswith("]"):
            host = str(ipaddress.IPv6Address(host[1:-1]))
        else:
            if len(host) <= MAX_HOST_CHARS:  # ASCII names too, or "a..b" would raise UnicodeError in the look-up
                host = host.encode("idna").decode("ascii")
            if not re.fullmatch(r"[A-Za-z0-9_.-]+", host):
                port = ""  # triggers the "is not HOST:PORT" error below
            elif host.rpartition(".")[2].isdecimal():
                socket.inet_aton(host)  # must be an IPv4 address, because no host name has a numeric last label
    except (ipaddress.AddressValueError, OSError, UnicodeError) as error:
        raise ConfigError(f"address {text!r}: {host!r} is not a valid host: {error}") from error
    if not port.isdecimal() or not 0 < int(port) < 65536:
        raise ConfigError(
            f"address {text!r} is not HOST:PORT, as in 127.0.0.1:7101 or [::1]:7101, with a port from 1 to 65535"
        )
    if len(host) > MAX_HOST_CHARS:
        raise ConfigError(f"address {text!r}: the host has more than {MAX_HOST_CHARS} characters")
    return host, int(port)


def given_address(text: str) -> tuple[str, int]:
    """Like :func:`parse_address`, for what a user gives now. Also refuses an IPv4 address that people and the system read
    differently: to the system, ``10.0.0.010`` is octal, and ``10.0.1`` is ``10.0.0.1``. Stored addresses must stay valid."""
    host, port = parse_address(text)
    is_short = host.count(".") != 3 and reachable_from(host) == "anywhere"
    if re.fullmatch(r"[\d.]*\d", host) and (is_short or re.search(r"\b0+[1-9]\d", host)):
        meant = socket.inet_ntoa(socket.inet_aton(host))
        raise ConfigError(f"address {text!r} would mean {meant}. Write four numbers without leading zeros")
    return host, port


def address_text(host: str, port: int) -> str:
    """Returns ``HOST:PORT``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def reachable_from(host: str) -> Literal["nowhere", "this machine", "anywhere"]:
    """Returns from where other nodes may find a host.

    - ``nowhere``: a node can listen on ``0.0.0.0`` or ``::``, but a node that connects there reaches only itself.
    - ``this machine``: a loopback address is reachable only from the same machine.
    """
    try:
        # Unlike ipaddress, the system also accepts short forms, such as 127.1.
        ip = ipaddress.ip_address(host if ":" in host else socket.inet_aton(host))
    except OSError, ValueError:
        return "this machine" if host == "localhost" or host.endswith(".localhost") else "anywhere"
    ip = getattr(ip, "ipv4_mapped", None) or ip
    return "nowhere" if ip.is_unspecified else "this machine" if ip.is_loopback else "anywhere"


def own_addresses(host: str, port: int) -> list[tuple[socket.AddressFamily, Any]]:
    """Returns the families and socket addresses that a port tries in turn. On a system without IPv6, ``::`` means ``0.0.0.0``."""
    found: list[Any] = [(each[0], each[4]) for each in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]
    return [*found, (socket.AF_INET, ("0.0.0.0", port))] if found[0][1][0] == "::" else found


def all_loopback(cluster: Mapping[int, str], bind: str | None) -> bool:
    """Returns the default of the option ``auto_init``."""
    return all(reachable_from(parse_address(at)[0]) == "this machine" for at in (*cluster.values(), bind) if at)


def doubts(node_id: int, book: Mapping[int, tuple[str, int]], listening: str, bootstrapped: bool) -> list[str]:
    """Returns warnings about a cluster that may not work, or not be as safe as it could be.

    :param book: the hosts and ports in ``cluster=``.
    :param listening: the IP address on which the node listens.
    :param bootstrapped: whether the node already belongs to a cluster, so that ``cluster=`` no longer decides its members.
    """
    warnings = []
    reach = {node: reachable_from(host) for node, (host, _) in book.items()}
    far = [node for node in book if reach[node] == "anywhere"]
    for node, address in book.items():
        if len(book) > 1 and reach[node] == "nowhere":
            warnings.append(
                f"cluster= names node {node} {address_text(*address)}. A node can listen there, but others cannot find it "
                "there. Name the address of its machine in cluster=, and listen on all addresses with bind="
            )
        elif far and reach[node] == "this machine":
            warnings.append(
                f"cluster= names node {node} {address_text(*address)}. This address leads each machine to itself, but node "
                f"{far[0]} is at {address_text(*book[far[0]])}. Name the address at which other machines find node {node}"
            )
    if set(far) - {node_id} and reach[node_id] == "anywhere" and reachable_from(listening) == "this machine":
        warnings.append(
            f"this node listens only on {listening}, so other machines cannot connect to it. To listen on all addresses, "
            f"use bind=[::]:{book[node_id][1]}"
        )
    if listening == "0.0.0.0" and node_id in far and _has_only_ipv6(*book[node_id]):
        warnings.append(
            f"this node listens only on IPv4, but {book[node_id][0]} has only IPv6, so nobody can connect to it. Write [::] in "
            "place of 0.0.0.0, for all its ports"
        )
    if bootstrapped or not far:  # a cluster on one machine is a test
        return warnings
    if len(book) == 1:
        warnings.append(
            "cluster= names only this node, so init would bootstrap a cluster of its own. If its disk fails, all data is lost. "
            "For a larger cluster, name the same nodes on each of them, and start with empty data directories"
        )
    elif len(book) in (2, 4):  # a larger cluster has its nodes for capacity, often in three equal zones
        warnings.append(
            f"cluster= names {len(book)} nodes. Such a cluster stops when {len(book) // 2} of them are down, like a "
            f"cluster of {len(book) - 1}. Use three or five nodes"
        )
    return warnings


def _has_only_ipv6(host: str, port: int) -> bool:
    try:
        return all(family == socket.AF_INET6 for family, _ in own_addresses(host, port))
    except socket.gaierror:  # the name of a new container often does not resolve at first
        return False


def unprotected(book: Mapping[int, tuple[str, int]], bind: str | None, options: Options) -> str | None:
    """Returns why a node must not start: other machines may reach it, and it has neither TLS nor the option ``insecure``."""
    if options.tls is not None or options.secret is not None or options.insecure:
        return None
    for host, port in [*([parse_address(bind)] if bind is not None else []), *book.values()]:
        if reachable_from(host) != "this machine":
            return (
                f"{address_text(host, port)} is not a loopback address, and this node has no TLS. Anybody who reaches its "
                "port could read and change all data. If the cluster has TLS, check this node's settings: an empty variable "
                "counts as not set. Otherwise give all nodes a shared secret (`paxos certs --secret FILE`, then "
                "secret=), or certificates (`paxos certs`, then tls=). If you trust the whole network, "
                "or if other nodes still run without TLS, add insecure=True"
            )
    return None


def own_name_known(node_id: int, cluster: Mapping[int, str], bind: str | None, seconds: int) -> bool:
    """Returns whether the host name on which the node listens resolves. The name of a new container often does not resolve at
    first, and the node then waits.

    ``seconds`` is the time that the node has waited already. A failure is logged at the first attempt, and then every minute.
    """
    host, port = given_address(bind) if bind is not None else parse_cluster(node_id, cluster)[node_id]
    try:
        socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        if seconds % 60 == 0:
            logger.warning(
                "node %d cannot start yet, because its own name %r does not resolve (%s). It tries again every second. If "
                "the name is wrong, correct it, or give an IP address to listen on",
                node_id, host, error.strerror,
            )  # fmt: skip
        return False
    return True


def member_id(node_id: int) -> int:
    """Checks a node id and returns it. Raises ConfigError if the id is not valid."""
    if not _is_id(node_id):
        raise ConfigError(f"node id {node_id!r} is not an integer from 1 to {MAX_ID}")
    return node_id


def voter_ids(voters: Iterable[int] | None) -> list[int] | None:
    """Checks the argument ``voters``, and returns it as a list or None. Raises ConfigError if it is not valid."""
    if voters is None:
        return None
    if isinstance(voters, str | bytes) or not isinstance(voters, Iterable):
        raise ConfigError(f"voters={voters!r:.200}: give a list of node ids, or None for all voters of the cluster")
    return [member_id(node) for node in voters]


def parse_cluster(node_id: int, cluster: Mapping[int, str]) -> dict[int, tuple[str, int]]:
    """Checks the addresses of a cluster. Returns host and port by node id, or raises ConfigError."""
    refuse_password(cluster)
    if not isinstance(cluster, Mapping):
        raise ConfigError(f'cluster={cluster!r} must map node ids to addresses, as in {{1: "10.0.0.1:7101"}}')
    member_id(node_id)
    if not cluster or len(cluster) > MAX_MEMBERS:
        raise ConfigError(f"cluster= must name 1 to {MAX_MEMBERS} nodes, not {len(cluster)}")
    book = {member_id(node): given_address(address) for node, address in cluster.items()}
    if len(set(book.values())) != len(book):
        raise ConfigError(f"cluster= gives two nodes the same address: {dict(cluster)!r}")
    if node_id not in book:
        raise ConfigError(
            f"node_id={node_id} is not in cluster= (which names {sorted(book)}); add it with its own address"
        )
    return book
