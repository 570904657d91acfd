"""Opens a node on this machine: checks the environment, recovers the data directory, and starts the threads."""

import logging
import os
import resource
import shutil
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from paxos.alarm import Alarm, Alarms
from paxos.config import (
    BOUNDS,
    ArchiveUrl,
    Options,
    address_text,
    all_loopback,
    check_path,
    engine_options,
    own_name_known,
    parse_address,
    parse_cluster,
    unprotected,
)
from paxos.errors import ConfigError
from paxos.group.applying.deaths import SLOTS_FILE, mapped_slots
from paxos.group.applying.own_thread import WorkerThreads
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.maker import AppliedMachines, Maker
from paxos.group.checkpoints.mirror import refuse_in_child
from paxos.group.checkpoints.same_code import loaded_code
from paxos.group.checkpoints.schedule import CheckpointPolicy
from paxos.group.system.shared_folders import prepare_shared, shared_folders
from paxos.group.tasks.background import Background, Threads
from paxos.group.tasks.children import open_standard_streams
from paxos.logger import logger
from paxos.machine.statemachine import StateMachineFactory
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.network._engine import Engine
from paxos.native.network.credentials import Sources
from paxos.node.assemble import assemble
from paxos.node.certificate_expiry_and_renewal import NodeCertificates
from paxos.node.cluster.kinds import Kinds
from paxos.node.joining import AddressBook, Sockets, has_joined, joined_addresses, refuse_half_moved
from paxos.node.mounts import check_mount, file_system, has_log, misplaced
from paxos.node.node_runtime import NodeRuntime
from paxos.node.platform import Platform
from paxos.syscalls import wall_clock

if TYPE_CHECKING:
    from paxos.node.archive.archive_format import Archive
    from paxos.node.archive.stores import RequestThreads

#: Size of the segment that the largest value of any node needs, in bytes.
LARGEST_FILE_BYTES: Final = int(BOUNDS["max_value"].most) + (128 << 10)
BOOTSTRAPS_ITSELF: Final = (
    "with auto_init=True, nodes that lose their disks bootstrap an empty cluster. Remove it if the data matters"
)
LETS_ANYBODY_IN: Final = "this node has TLS, but insecure=True still lets anybody in. Remove it when all nodes have TLS"


def may_open(
    path: str | os.PathLike[str],
    node_id: int,
    cluster: Mapping[int, str],
    bind: str | None,
    options: Options,
    attempts: int,
    sockets: Sockets | None = None,
) -> bool:
    """Returns whether the node's name resolves, and whether a node with ``join`` is a member. If not, ask again in a second.

    This function blocks. ``attempts`` counts the earlier calls. With ``sockets``, another thread can cancel the join request.
    """
    if not own_name_known(node_id, cluster, bind, attempts):
        return False
    if options.join is None:
        return True
    _check_surroundings(path, cluster, bind, options)
    if options.archive is not None:
        archive_beside(path, options.archive)  # a node that cannot start must not join
    book = parse_cluster(node_id, cluster)
    if (danger := unprotected(book | {0: parse_address(options.join)}, bind, options)) is not None:
        raise ConfigError(danger)
    return has_joined(path, node_id, book[node_id], bind, options, attempts % 20 == 0, sockets or Sockets())


def open_node(
    path: str | os.PathLike[str],
    node_id: int,
    cluster: Mapping[int, str],
    bind: str | None,
    kinds: Kinds,
    options: Options,
    call: Callable[[Callable[[Alarm], None], Alarm], object] | None = None,
    exposed: str | None = None,
) -> tuple[Engine, NodeRuntime]:
    """Returns a running node. This function blocks until the node runs. You may call it on any thread.

    :param call: function that runs ``on_alarm`` on the right thread; see :class:`Alarms`.
    :param exposed: the text of the alarm, if ``insecure=True`` has left the address in ``serve=`` open to other machines.
    """
    _check_surroundings(path, cluster, bind, options)
    code = loaded_code() if options.mirror else None
    shared = shared_folders(path, options.share)
    archive = None if options.archive is None else archive_beside(path, options.archive)
    if loss := file_system(path).loss:
        logger.warning("the data directory %s %s for it", os.path.realpath(path), loss)
    refuse_half_moved(path)
    book = joined_addresses(path) | parse_cluster(node_id, cluster)
    if (refusal := unprotected(book, bind, options)) is not None:  # rule 40
        raise ConfigError(refusal)
    sources = Sources(options)
    credentials = sources.read()
    local = all_loopback(cluster, bind)
    auto_init = local if options.auto_init is None else options.auto_init
    engine = Engine(
        os.fspath(path), node_id, book, bind=parse_address(bind) if bind is not None else None,
        credentials=credentials, insecure=options.insecure, refuse_new=misplaced(path),
        joins=options.join is not None, auto_init=auto_init, **engine_options(options),
    )  # fmt: skip
    threads = Threads(engine.group(0).poke)
    workers = WorkerThreads(threads)
    directory = Path(path).absolute()
    addresses = {node: address_text(*address) for node, address in book.items()}

    def new_maker(
        view: GroupEngine,
        store: CheckpointStore,
        background: Background,
        applied: AppliedMachines,
        location: Path,
        factory: StateMachineFactory,
    ) -> Maker:
        return Maker(
            view, store, background, workers, applied, location, factory if options.mirror else None,
            rate=options.checkpoint_rate or None, code=code,
        )  # fmt: skip

    shared_call_clock: Callable[..., object] = cache(lambda extension: extension.new_call_clock(threads.tick))
    platform = Platform(
        engine=engine, background=threads, workers=workers, wall_clock=wall_clock,
        call_clock=shared_call_clock,
        new_maker=new_maker, policy=CheckpointPolicy.of(options), directory=directory,
        addresses=addresses,
        free_space=lambda: shutil.disk_usage(directory).free, connect_failures=engine.connect_failures, shared=shared,
        salt=os.urandom(16), archive=None if archive is None else (archive, _request_threads(threads)),
        call_slots=mapped_slots(directory), on_loopback=local, unprotected=credentials is None and not options.insecure,
    )  # fmt: skip
    alarms, runtime = Alarms(node_id, options.on_alarm, call, engine.now), None
    try:
        prepare_shared(path, shared)
        runtime = assemble(platform, options, kinds, alarms)
        engine.watch_calls(runtime.hangs.slots)
        runtime.first.tasks.start(AddressBook(engine, runtime.first, directory, addresses).keep_complete())
        runtime.start()
        if credentials is not None:
            own = NodeCertificates(engine, node_id, credentials)
            own.register(runtime.survey.certificates)
            runtime.tasks.start(own.watch(sources, runtime.tasks, runtime.survey.certificates))
        danger = LETS_ANYBODY_IN if credentials is not None and options.insecure else None
        for text in filter(None, (BOOTSTRAPS_ITSELF if auto_init and not local else None, danger, exposed)):
            alarms.sound("insecure", "%s", text, level=logging.ERROR)
    except BaseException:
        threads.close()
        engine.stop()
        if runtime is not None:
            runtime.close()
        raise
    return engine, runtime


def archive_beside(path: str | os.PathLike[str], url: str | os.PathLike[str]) -> Archive:
    """Returns the archive of a node with this data directory, without contacting the store. Raises ConfigError."""
    from paxos.node.archive.archive_format import Archive  # lazy: only a node with an archive needs it

    parsed = ArchiveUrl.parse(url)
    # Path.resolve raises RuntimeError for a loop of symbolic links.
    if parsed.is_folder and Path(os.path.realpath(parsed.location)).is_relative_to(os.path.realpath(path)):
        raise ConfigError(
            f"option archive: {parsed.location} would be lost with the data directory: name a folder outside it"
        )
    return Archive.at(url, patient=False)  # a node retries its requests itself, and raises an alarm


def _request_threads(threads: Threads) -> RequestThreads:
    from paxos.node.archive.stores import RequestThreads  # already imported by archive_beside

    return RequestThreads(threads)


def _check_surroundings(
    path: str | os.PathLike[str], cluster: Mapping[int, str], bind: str | None, options: Options
) -> None:
    refuse_in_child()
    check_path("path=", path)
    open_standard_streams()
    if options.require_mount is not None:
        check_mount(options.require_mount, path)
    if not has_log(path) and (text := misplaced(path)):  # before the node puts files beside the data
        raise ConfigError(text)
    has_run = has_log(path) and os.path.exists(os.path.join(path, SLOTS_FILE))  # a restore makes no such file
    is_meant = has_run or options.require_mount or options.auto_init or all_loopback(cluster, bind)
    if not is_meant and (disk := file_system(path)).loss:
        raise ConfigError(
            f"the new data directory {os.path.realpath(path)} {disk.loss} for it. If the data do not matter, set "
            f"require_mount={disk.point!r}"
        )
    largest = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
    if largest != resource.RLIM_INFINITY and largest < max(options.tuning.segment_bytes, LARGEST_FILE_BYTES):
        raise ConfigError(
            f"this process may write files of at most {largest} bytes, but a file of the log may need "
            f"{max(options.tuning.segment_bytes, LARGEST_FILE_BYTES)} bytes. "
            "Raise the limit with LimitFSIZE= of systemd, or ulimit -f"
        )
