"""Checks a machine before a node is deployed on it. Each check yields findings, and leaves nothing behind."""

import asyncio
import contextlib
import errno
import os
import re
import shutil
import socket
import stat
import statistics
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final, Literal, NamedTuple

from paxos.alarm import text_of_peer
from paxos.api.node import Node
from paxos.config import (
    KEY,
    Options,
    Tuning,
    address_text,
    doubts,
    own_addresses,
    parse_address,
    parse_cluster,
    unprotected,
)
from paxos.errors import WHY_LITTLE_SPACE, ConfigError, PaxosError, StorageError, shell_command
from paxos.group.checkpoints.schedule import CheckpointPolicy
from paxos.group.system.folders import SET_ASIDE
from paxos.group.system.shared_folders import shared_folders
from paxos.group.tasks.retry import Retry
from paxos.listening import only_loopback
from paxos.machine.statemachine import StateMachine
from paxos.native.log._segments import LogStore
from paxos.native.network._join_request import ask
from paxos.native.network.credentials import CLIENTS_ID, Sources, read_for_clients, refuse_shared_authority
from paxos.node.archive.archive_format import ClusterArchive
from paxos.node.archive.stores import FolderStore
from paxos.node.certificate_expiry_and_renewal import expires_soon
from paxos.node.mounts import check_mount, file_system, has_log
from paxos.node.open_node import archive_beside
from paxos.node.status.disk_capacity import largest_states
from paxos.offline.recovery.survivors import QUARANTINE
from paxos.syscalls import clock_is_synchronized

#: The time limit of each measurement, in seconds. It is short, so a node on the same disk hardly notices it.
MEASURE_SECONDS = 1.0
_MOST_SAMPLES: Final = 500
#: Limits for a sync, in seconds. Only a cache is faster than _CACHED_SYNC_SECONDS. A good SSD is far faster than
#: _SLOW_SYNC_SECONDS.
_CACHED_SYNC_SECONDS, _SLOW_SYNC_SECONDS = 0.0001, 0.01
#: The timeouts of a connection attempt and of a trial write, in seconds.
_CONNECT_SECONDS, _WRITE_SECONDS = 3.0, 60.0
_FAR_SECONDS: Final = 0.7  # the default time limits suffice for round trips of about 600 ms
#: With fewer free bytes than this, the measurements could fill up the disk of a running node.
_LEAST_FREE_BYTES: Final = 256 << 20
_SEGMENT_BYTES: Final = 4 << 20
_RECORD_ACCEPT: Final = 6
_VALUE: Final = bytes(100)  # as in `paxos bench`
#: File systems on which the log may need space to overwrite its files, and when.
_COPIES_ON_WRITE: Final = {
    "btrfs": "after a snapshot, or if the files in log/ lack the attribute C",
    "xfs": "after a copy of the directory of a running node",
    **dict.fromkeys(["zfs", "bcachefs", "apfs"], "because it never overwrites in place"),
}

Level = Literal["ok", "warning", "problem"]


class DoctorFinding(NamedTuple):
    """The result of a check. With a ``problem``, a node does not start or may lose data."""

    check: str
    level: Level
    text: str


def finding_from_message(check: str, text: object, level: Level = "problem") -> DoctorFinding:
    """Turns an error or a warning that a node would give into a finding. It joins the sentences with semicolons."""
    return DoctorFinding(
        check, level, re.sub(r"\. ([A-Z](?=[a-z ]))?", lambda end: f"; {(end[1] or '').lower()}", str(text))
    )


def _ms(seconds: float) -> str:
    return f"{seconds * 1000:.2f} ms"


class Doctor:
    """The checks for a node with this data directory and these options. The directory need not exist."""

    def __init__(self, data: Path, options: Options) -> None:
        self._data = data.absolute()
        self._options = options
        #: The data directory if it exists, otherwise its nearest existing ancestor.
        self._nearest_path = next(path for path in (self._data, *self._data.parents) if os.path.lexists(path))
        self._may_write = True  # False after a finding that forbids measurements
        self._round_trip: float | None = None  # the round-trip time to a majority, in seconds
        #: The median latencies of a sync and of a write, in seconds. None: not measured.
        self.sync: float | None = None
        self.write: float | None = None

    def volume(self) -> Iterator[DoctorFinding]:
        """Checks the file system and its free space. Call this before the measurements."""
        try:
            if (mount := self._options.require_mount) is not None:
                try:
                    check_mount(mount, self._data)
                except StorageError:  # replace the message, which is about a node that has lost its data
                    raise ConfigError(f"nothing is mounted at {mount}: mount the volume") from None
            if not (os.path.isdir(self._nearest_path) and os.access(self._nearest_path, os.W_OK | os.X_OK)):
                raise ConfigError(
                    f"this user cannot make files in {self._nearest_path}: run this command as the user of the node, and let "
                    f"that user own the directory {self._data}"
                )
            shared_folders(self._data, self._options.share)
        except PaxosError as error:
            self._may_write = False
            yield finding_from_message("file system", error)
            return
        found = file_system(self._nearest_path)
        if found.loss:
            yield finding_from_message("file system", f"{self._data} {found.loss}")
        elif found.remote:
            text = f"{self._data} is on {found.kind}, whose syncs and locks depend on another program: use a local disk"
            yield DoctorFinding("file system", "warning", text)
        else:
            text = f"{self._data} is on {found.kind}"
            if when := _COPIES_ON_WRITE.get(found.kind):
                text += f"; {when}, a full volume stops the node, so watch the free space"
            yield DoctorFinding("file system", "ok", text)
        free = shutil.disk_usage(self._nearest_path).free
        wanted = 2 * self._options.log_budget + 4 * self._options.tuning.segment_bytes  # see docs/how-to/deploy.md
        for path in self._data.glob("log/*"):
            with contextlib.suppress(FileNotFoundError):  # a running node deletes segments
                wanted -= path.stat().st_size
        text = f"{free / 2**30:.1f} GiB are free, and the log may need {max(wanted, 0) / 2**30:.1f} GiB of them"
        if free < _LEAST_FREE_BYTES:
            self._may_write = False
            yield DoctorFinding(
                "free space", "problem", f"only {free >> 20} MiB are free, too few to measure the disk: free some space"
            )
        elif free < wanted:
            yield DoctorFinding("free space", "warning", f"{text}: use a larger volume, or lower the option log_budget")
        else:
            yield DoctorFinding("free space", "ok", f"{text}; checkpoints come on top")
        most = largest_states(free + self._bytes_in_use(), CheckpointPolicy.of(self._options))
        yield DoctorFinding(
            "databases", "ok", f"they can grow to a total of about {most >> 20:,} MiB; {WHY_LITTLE_SPACE}"
        )

    def _bytes_in_use(self) -> int:
        """Returns the bytes of the log, the states and the checkpoints that are there already."""
        sizes = {}  # by inode, because a file may have several names
        for folder, folders, names in os.walk(self._data):
            folders[:] = set(folders) - {QUARANTINE, SET_ASIDE}
            for name in names:
                with contextlib.suppress(FileNotFoundError):  # a running node deletes files
                    found = Path(folder, name).lstat()
                    sizes[found.st_ino] = found.st_blocks * 512
        return sum(sizes.values())

    def disk(self) -> Iterator[DoctorFinding]:
        """Measures a sync, with the code that writes the log."""
        if not self._may_write:
            return
        times: list[float] = []
        try:
            with (
                self._scratch() as folder,
                # One level deeper, because a node without data refuses a path that has a data directory just below it.
                LogStore(f"{folder}/1", 1, segment_size=_SEGMENT_BYTES, direct=self._options.tuning.direct_io) as log,
            ):
                for _ in _sampling(times):
                    log.append(_RECORD_ACCEPT, 0, len(times), _VALUE)
                    log.flush()
                mode = log.mode
        except (PaxosError, OSError) as error:
            self._may_write = False
            yield finding_from_message(
                "sync", f"a trial log in {self._nearest_path} has failed, so check this disk: {error}"
            )
            return
        self.sync = statistics.median(times)
        text = f"a sync with {mode} takes {_ms(self.sync)}, the slowest of {len(times)} took {_ms(max(times))}"
        if self.sync < _CACHED_SYNC_SECONDS:
            advice = "only a cache is so fast: make sure that it survives a loss of power, or switch it off"
        elif self.sync > _SLOW_SYNC_SECONDS:
            advice = "each write waits for that: use an SSD that no other busy program writes to"
        elif max(times) > self._options.election_timeout:
            advice = "such a pause can cause an election: look for other load on this disk"
        else:
            yield DoctorFinding("sync", "ok", text)
            return
        yield DoctorFinding("sync", "warning", f"{text}; {advice}")

    def archive(self) -> Iterator[DoctorFinding]:
        """Checks the archive. Writes no trial object to a bucket, because the bucket's policy may forbid deleting it."""
        if self._options.archive is None:
            return
        try:
            store = (archive := archive_beside(self._data, self._options.archive)).store
            for newest in archive.clusters()[-1:]:
                ClusterArchive(archive, newest).identities()  # fails with a wrong key
            if isinstance(store, FolderStore):  # a node makes the folder, but not its parents
                location = store.location if os.path.lexists(store.location) else os.path.dirname(store.location)
                with tempfile.TemporaryDirectory(prefix="paxos-doctor-", dir=location) as trial:
                    FolderStore(Path(trial)).put("trial", _VALUE)
        except PaxosError as error:
            yield finding_from_message("archive", f"a node cannot use the archive: {error}")
        except OSError as error:
            text = f"this user cannot make files in {store.location} ({error.strerror})"
            yield DoctorFinding("archive", "problem", f"{text}: make that folder, and let the user of the node own it")
        else:
            access = "can be written" if isinstance(store, FolderStore) else "can be listed; no write was tried"
            yield DoctorFinding("archive", "ok", f"{store.location} {access}")

    def clock(self) -> Iterator[DoctorFinding]:
        """Asks the kernel whether a service synchronizes the clock."""
        right = clock_is_synchronized()
        state = {
            None: "but its state is hidden here: check that NTP runs on the host",
            False: "but nothing keeps it right: run chrony or systemd-timesyncd",
            True: "and is synchronized",
        }[right]
        shown = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
        yield DoctorFinding("clock", "ok" if right else "warning", f"the clock shows {shown}, {state}")

    def certificates(self, node: int, clients: Sequence[tuple[Path, Path | None]]) -> Iterator[DoctorFinding]:
        """Validates the credentials as a node does: those for other nodes, and ``tls`` and ``client_ca`` of each client port."""
        ports = [("other nodes", node, Sources(self._options).read)]
        ports += [("clients", CLIENTS_ID, partial(read_for_clients, *files)) for files in clients]
        folders = filter(None, [self._options.tls, *(folder for folder, _ in clients)])
        for path in dict.fromkeys([self._options.secret, *(Path(folder, KEY) for folder in folders)]):
            if isinstance(path, str | os.PathLike) and os.path.isfile(path) and os.stat(path).st_mode & stat.S_IROTH:
                yield DoctorFinding(
                    "certificates",
                    "warning",
                    f"the mode of {path} lets every user read it: {shell_command('chmod o-r', path)}",
                )
        of_nodes = None
        for who, id_, read in ports:
            try:
                if (found := read()) is None:
                    continue
                expiry = found.validate(id_)
                refuse_shared_authority(of_nodes, found)
                of_nodes = of_nodes if found.for_clients else found
            except ConfigError as error:
                yield finding_from_message("certificates", error)
                continue
            if expiry is None:
                yield DoctorFinding("certificates", "ok", "the secret is usable")
            elif expires_soon(expiry, time.time()):
                yield DoctorFinding("certificates", "warning", f"{expiry}, and then {who} cannot connect: renew it now")
            else:
                yield DoctorFinding("certificates", "ok", f"{expiry}, and {who} can use it until then")

    def addresses(self, node: int, cluster: Mapping[int, str], bind: str | None) -> Iterator[DoctorFinding]:
        """Checks this node's address, measures the round trips to the other nodes, and tries a handshake with them."""
        ok, warning = partial(DoctorFinding, "addresses", "ok"), partial(DoctorFinding, "addresses", "warning")
        endpoints = parse_cluster(node, cluster)
        join = self._options.join
        others = {f"node {other}": endpoints[other] for other in sorted(endpoints) if other != node}
        if join is not None:
            others = {"the member": parse_address(join)}
        if unprotected(dict(enumerate([endpoints[node], *others.values()])), bind, self._options) is not None:
            text = "without TLS, anybody could act as a member: set tls or secret, which `paxos certs` makes"
            yield DoctorFinding("addresses", "problem", text)
        host, port = endpoints[node] if bind is None else parse_address(bind)
        own = address_text(host, port)
        try:
            listening, taken = _own_address(host, port)
        except OSError as error:
            text = f"this machine cannot listen on {own} ({error.strerror or error})"
            yield DoctorFinding("addresses", "problem", f"{text}: correct node_id or cluster, or set bind")
        else:
            if taken and self._runs_at(node, (listening, port)):
                yield ok(f"node {node} is running, and listens on {own}")
            elif taken:
                text = f"a program listens on {own} already: use another port, unless that program is node {node}"
                yield warning(text)
            else:
                yield ok(f"node {node} can listen on {own}")
            for text in doubts(node, endpoints, listening, join is not None):
                yield finding_from_message("addresses", text, "warning")
        round_trips = [0.0]  # this node's own
        with ThreadPoolExecutor(len(endpoints), "paxos-doctor") as pool:
            calls = [pool.submit(_knock, *address) for address in others.values()]
        for (name, address), call in zip(others.items(), calls, strict=True):
            who = f"{name} at {address_text(*address)}"
            try:
                seconds, listens = call.result()
            except socket.gaierror as error:
                text = f"the name of {who} does not resolve ({error.strerror}): correct it, unless it is not made yet"
                yield warning(text)
            except OSError as error:
                text = f"{who} cannot be reached ({error.strerror or error}): check the address and the firewalls"
                yield warning(text)
            else:
                round_trips.append(seconds)
                text = f"{who} {'takes' if listens else 'refuses'} a connection after {_ms(seconds)}"
                if seconds > _FAR_SECONDS:
                    yield warning(f"{text}, which is long: give your calls longer timeouts")
                elif not listens and join is not None:
                    yield warning(f"{text}: name a member that runs, or check the firewalls")
                else:
                    yield ok(text if listens else f"{text}; if that node runs already, check the firewalls")
                if listens:
                    yield from self._handshake(node, name, address)
        needed = (len(others) + 1) // 2  # with this node, this many others make a majority
        if len(round_trips) > needed:
            self._round_trip = sorted(round_trips)[needed]

    def ports(self, redis: str | None) -> Iterator[DoctorFinding]:
        """Checks that the names of the ports for clients do not resolve to loopback."""
        for option, address in {
            "serve=": self._options.serve,
            "metrics=": self._options.metrics,
            "redis.bind": redis,
        }.items():
            if address is not None and not address.startswith("unix:"):
                host, port = parse_address(address)
                with contextlib.suppress(OSError):  # the name may not exist yet
                    if text := only_loopback(option, host, _own_address(host, port)[0]):
                        yield finding_from_message("addresses", text, "warning")

    def _runs_at(self, node: int, address: tuple[str, int]) -> bool:
        """Whether this node answers at ``address``. If this node has no log yet, any answer is from another cluster."""
        return has_log(self._data) and any(one.level == "ok" for one in self._handshake(node, f"node {node}", address))

    def _handshake(self, node: int, name: str, address: tuple[str, int]) -> Iterator[DoctorFinding]:
        """Checks TLS, the release and the id. The HELLO has no addressee, so it cannot displace a running node ``node``."""
        who = f"{name} at {address_text(*address)}"
        try:
            if (credentials := Sources(self._options).read()) is not None:
                credentials.validate(node)
        except ConfigError:
            return  # the check of the certificates reports this
        try:
            with socket.create_connection(address, _CONNECT_SECONDS) as sock:
                answer = ask(
                    sock, credentials, node, "", b"", _CONNECT_SECONDS, lambda _, text: text_of_peer(text), trial=True
                )
        except ConfigError as error:
            yield finding_from_message("handshake", f"{who}: {error}")
        except (EOFError, OSError) as error:
            if isinstance(error, EOFError) and error.args:
                level: Level = "warning" if credentials and self._options.insecure else "problem"
                yield DoctorFinding("handshake", level, f"{who}: {error}; give all nodes the same tls or secret")
            else:
                text = f"{who} makes no handshake ({str(error) or 'closed'}): check that a node runs there"
                yield DoctorFinding("handshake", "warning", text)
        else:
            # The peer answers a trial with a text that names its id. The id of the member in `join` is not known here.
            expected = "this is node " if name == "the member" else f"this is {name}:"
            if answer.startswith(expected):
                yield DoctorFinding("handshake", "ok", f"{who} answers {'with' if credentials else 'without'} TLS")
            else:
                yield finding_from_message("handshake", f"{who} says: {answer}")

    def latency(self, trial: Mapping[int, str], on_several_machines: bool) -> Iterator[DoctorFinding]:
        """Predicts write latency. ``trial`` has free addresses for the trial nodes, which run on this machine."""
        if not self._may_write:
            return
        if on_several_machines and self._round_trip is None:
            yield DoctorFinding(
                "latency", "warning", "no majority answers, so a write cannot be predicted: fix the addresses"
            )
            return
        try:
            with self._scratch() as folder:
                tried = asyncio.run(self._try_writes(folder, trial))
        except (PaxosError, OSError) as error:
            yield finding_from_message("latency", f"a trial node has failed, so fix this first: {error}")
            return
        # The speed of a disk varies, but each write waits for a sync.
        self.write = max(tried, self.sync or 0)
        basis = f"the sync above, as a trial write took only {_ms(tried)}" if tried < self.write else "a trial write"
        where = f"with {len(trial)} node{'s' if len(trial) > 1 else ''} on this machine"
        if on_several_machines and self._round_trip is not None:
            self.write += self._round_trip
            where, basis = "if the other machines are like this one", f"a round trip and {basis}"
        text = f"a small write at the leader will take about {_ms(self.write)}, {where}; that is {basis}"
        yield DoctorFinding("latency", "ok", text)

    async def _try_writes(self, folder: str, trial: Mapping[int, str]) -> float:
        times: list[float] = []
        async with contextlib.AsyncExitStack() as stack:
            nodes = {}
            for id_ in trial:
                opening = Node.open(
                    Path(folder, str(id_)), node_id=id_, cluster=trial, state_machine=_Nothing, mirror=False,
                    tuning=Tuning(segment_bytes=_SEGMENT_BYTES, direct_io=self._options.tuning.direct_io),
                )  # fmt: skip
                nodes[id_] = await stack.enter_async_context(opening)
            await _write(nodes[1])
            leader = await nodes[1].leader()
            at = nodes[leader.node_id if leader else 1]
            for _ in _sampling(times):
                await _write(at)
        return statistics.median(times)

    def _scratch(self) -> tempfile.TemporaryDirectory[str]:
        return tempfile.TemporaryDirectory(prefix="paxos-doctor-", dir=self._nearest_path)


async def _write(node: Node) -> None:
    """Makes a trial write. An election on a busy machine delays it, but does not fail it."""
    retry = Retry(time.monotonic() + _WRITE_SECONDS)  # the trial has no state, so a write may be applied twice
    while True:
        try:
            await node.propose(_VALUE, timeout=_WRITE_SECONDS)
        except PaxosError as error:
            await asyncio.sleep(retry.after(error, time.monotonic()))
        else:
            return


class _Nothing(StateMachine):
    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        return [None] * len(values)


def _sampling(times: list[float]) -> Iterator[None]:
    """Drives the caller's loop, and appends the duration of each iteration to ``times``, in seconds."""
    end = time.perf_counter() + MEASURE_SECONDS
    while not times or (len(times) < _MOST_SAMPLES and time.perf_counter() < end):
        began = time.perf_counter()
        yield
        times.append(time.perf_counter() - began)


def _own_address(host: str, port: int) -> tuple[str, bool]:
    """Returns the IP address on which a node would listen, and whether a program listens there already."""
    errors = []
    for family, address in own_addresses(host, port):
        try:
            with socket.socket(family) as sock:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # so that a starting node can still bind
                sock.bind(address)
                return str(address[0]), False
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return str(address[0]), True
            errors.append(error)
    raise errors[0]


def _knock(host: str, port: int) -> tuple[float, bool]:
    """Returns the round-trip time in seconds, and whether something listens. A refused connection also takes one round trip."""
    answers, errors = [], []
    for family, kind, _, _, address in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        try:
            for _ in range(3):
                with socket.socket(family, kind) as sock:
                    sock.settimeout(_CONNECT_SECONDS)
                    began, refused = time.perf_counter(), True
                    with contextlib.suppress(ConnectionRefusedError):
                        sock.connect(address)
                        refused = False
                    answers.append((refused, time.perf_counter() - began))
        except OSError as error:
            errors.append(error)
    if not answers:
        raise errors[0]
    refused, seconds = min(answers)
    return seconds, not refused
