"""How a new node gets the addresses of the members. It takes them only from a member that it has dialled (rule 29).

An added node, whose ``cluster=`` names only some members, asks them while it runs: see :class:`AddressBook`. A node with the
option ``join`` asks before its engine opens, and also asks to be added.

``open_node`` calls :func:`has_joined` until it returns True. The calls block, and use plain sockets. The member adds the node as
``add`` would, see :func:`paxos.group.members.membership_changes.admit_nodes`. The node then starts like any added node.

    the data directory shows that the node is a member ---> open, without asking
    otherwise, ask ---> no final answer: try again later
                   |--> refused: raise
                   `--> admitted: write the file ``joined``, move the data of an earlier membership to ``removed/``, open

The request carries the *cluster token* (the random identity of a cluster) that the data directory has, if any. So data of one
cluster never joins another one. Old data moves only after the cluster has admitted the node, and is never deleted (rule 63).
"""

import logging
import os
import socket
import threading
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import CancelledError
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from paxos.alarm import text_of_peer
from paxos.config import Options, address_text, parse_address, reachable_from
from paxos.errors import ChangeRefused, ConfigError, StorageError, WrongDirectory
from paxos.group.members.member_table import Members, MembershipTable, member_address
from paxos.group.tasks.messages import Addresses, AskAddresses, JoinAnswer, decode
from paxos.group.tasks.runner import Signal
from paxos.listening import listen
from paxos.logger import logger
from paxos.native.engine.known_members import cluster_token_of, copy_in, newest, owner_of
from paxos.native.log._data_dir import DataDir, sync_directory
from paxos.native.log.disk_formats import check_version
from paxos.native.network.credentials import Credentials, Sources
from paxos.old_formats import OLDEST_JOINED_VERSION, with_cluster_token
from paxos.syscalls import sync_all

if TYPE_CHECKING:  # the tools import this module, and need no running group
    from paxos.group.group_runtime import GroupRuntime
    from paxos.native.network._engine import Engine

#: The connect timeout and the response timeout, in seconds. A member closes the connection after 5 s.
CONNECT_SECONDS: Final = 2.0
ANSWER_SECONDS: Final = 4.0
#: The pause between two requests for missing addresses doubles from the first value to the second, in seconds.
ASK_AGAIN_SECONDS: Final = 0.02, 2.0
#: Reasons in a REFUSE frame.
NOT_BOOTSTRAPPED_CODE, OTHER_CLUSTER_CODE = 1, 2
#: The format version of the file ``joined``.
JOINED_VERSION: Final = 2
#: The entries of a data directory, in the order of moving. The log is last, because opening the directory recreates it.
DATA: Final = ("state", "set-aside", "group-[0-9]*", "quarantine", "checkpoints", "log")


class _Joined(msgspec.Struct):
    """The file ``joined``. It is needed because the table of members lacks the addresses of the first nodes."""

    cluster_token: str = ""
    addresses: dict[int, str] = {}
    version: int = OLDEST_JOINED_VERSION  # the first version has no such key


class Sockets:
    """Makes the sockets of :func:`has_joined`, so that another thread can interrupt its blocking calls."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._open: socket.socket | None = None
        self._cancelled = False

    def cancel(self) -> None:
        """Makes :func:`has_joined` raise CancelledError, unless it has its answer. May be called on any thread."""
        with self._lock, suppress(OSError):  # the socket may have no connection
            self._cancelled = True
            if self._open is not None:
                self._open.shutdown(socket.SHUT_RDWR)

    @contextmanager
    def new(self, family: int) -> Iterator[socket.socket]:
        """Yields a socket for one request."""
        with socket.socket(family, socket.SOCK_STREAM) as sock:
            self._use(sock)
            try:
                yield sock
            finally:
                self._use(None)

    def _use(self, sock: socket.socket | None) -> None:
        with self._lock:
            self._open = sock
            if self._cancelled:
                raise CancelledError


class AddressBook:
    """Completes the ``addresses`` of a running node, in that dict, in its ``engine``, and in the file ``joined`` below ``top``.

    The table of members lacks the addresses of the first nodes. Use this object on the applying thread only.
    """

    def __init__(self, engine: Engine, first: GroupRuntime, top: Path, addresses: dict[int, str]) -> None:
        self._engine, self._first, self._top, self._addresses = engine, first, top, addresses
        self._stored = _read_joined(top).addresses
        self._received = dict(self._stored)
        first.peers.on(AskAddresses, self._answer)

    def _answer(self, node: int, question: AskAddresses) -> None:
        known = {id_: self._addresses[id_] for id_ in self._first.members.now.ids if id_ in self._addresses}
        self._first.peers.send(node, Addresses(question, known))

    async def keep_complete(self) -> None:
        """Follows the members, until the node closes."""
        first, changed = self._first, Signal()
        first.members.watch(lambda members: changed.notify())
        while True:
            members, (pause, longest) = first.members.now, ASK_AGAIN_SECONDS
            while first.members.now is members and (missing := await self._complete(members)):
                await first.tasks.sleep(pause)
                if pause < longest <= 2 * pause:
                    first.alarms.log(
                        logging.WARNING,
                        "no member has sent the addresses of the nodes %s: add them to cluster=",
                        missing,
                    )
                pause = min(2 * pause, longest)
            await changed.until(lambda: first.members.now is not members)  # noqa: B023

    async def _complete(self, members: Members) -> list[int]:
        """Asks the connected members once, if an address is missing. Returns the nodes that still have none."""
        peers = self._first.peers
        missing = [m.node_id for m in members.members if not m.address and m.node_id not in self._addresses]
        if missing:
            connected = [node for node in members.ids if peers.link(node)]
            answers = await peers.ask(connected, AskAddresses(), Addresses, peers.deadline(ASK_AGAIN_SECONDS[1]))
            for answer in answers.values():
                self._take(answer.addresses, missing)
        await self._store(members)
        return [node for node in missing if node not in self._addresses]

    def _take(self, addresses: Mapping[int, str], missing: Iterable[int]) -> None:
        for node in [node for node in missing if node in addresses and node not in self._addresses]:
            # A member that has bootstrapped its cluster alone may know itself only as 0.0.0.0. Another member may know more.
            with suppress(ConfigError):
                self._addresses[node] = self._received[node] = member_address(addresses[node])
                self._engine.add_address(node, self._addresses[node])

    async def _store(self, members: Members) -> None:
        """Writes the received addresses, without those of nodes that have left the cluster or have moved."""
        unchanged = {m.node_id for m in members.members if m.address in ("", self._received.get(m.node_id))}
        wanted = {node: address for node, address in self._received.items() if node in unchanged}
        if not members.members or wanted == self._stored:
            return
        joined = _Joined(self._engine.cluster_token(), wanted)
        if (error := await self._first.tasks.submit(partial(_write_joined, self._top, joined)).error()) is None:
            self._stored = wanted
        else:
            self._first.alarms.log(
                logging.WARNING,
                "%s was not written: %s. Before the next start, list all members in cluster=",
                self._top / "joined",
                error,
            )


def refuse_half_moved(path: str | os.PathLike[str]) -> None:
    """Raises StorageError if a move into ``removed/`` is not finished. Finishing it later would move this run's data, too."""
    if os.path.exists(Path(path, "removed/moving")):
        raise StorageError(
            f"{os.fspath(path)}: the node was stopped while it moved its old data to removed/. Start it with join=, "
            "so that it finishes this"
        )


def joined_addresses(path: str | os.PathLike[str]) -> dict[int, tuple[str, int]]:
    """Returns the addresses that a node has received from members."""
    return {node: parse_address(address) for node, address in _read_joined(Path(path)).addresses.items()}


def has_joined(
    path: str | os.PathLike[str],
    node: int,
    own: tuple[str, int],
    bind: str | None,
    options: Options,
    log_failure: bool,
    sockets: Sockets,
) -> bool:
    """Returns whether the node may open. Asks to join if it is not a member. ``own`` is its address in ``cluster=``.

    False: call again later. If no member has answered, ``log_failure`` logs the reason.
    Raises ChangeRefused, ConfigError or StorageError.
    """
    assert options.join is not None
    folder, top = DataDir(os.fspath(path)), Path(path)
    try:
        folder.open()
        if (top / "removed/moving").exists():
            _set_aside(top)
            return False  # the next call opens the new directory
        table, is_member = _stored_membership(folder, node)
        if is_member:
            return True
        joined = _read_joined(top)
        if (owner := owner_of(folder)) not in (None, node):  # the directory may hold the promises of a member
            raise WrongDirectory(
                f"{top} belongs to node {owner}, not to node {node}: name this node's own data directory"
            )
        # The cluster must not add a node that cannot start.
        listen(own if bind is None else parse_address(bind), "cluster= or bind=", warn=False).close()
        cluster_token = cluster_token_of(folder) or joined.cluster_token
        contacts = [options.join, *joined.addresses.values(), *(each.address for each in table.rows if each.address)]
        answer = _ask_all(
            contacts, node, member_address(address_text(*own)), cluster_token, options, log_failure, sockets
        )
        if answer is None or answer.version < table.version:  # an older table may be from before the removal
            return False
        _write_joined(top, _Joined(answer.cluster_token, {n: at for n, at in answer.addresses.items() if n != node}))
        if table.rows:
            _set_aside(top)
        return True
    except OSError as error:
        raise StorageError(f"node {node} cannot use {top} to join: {error}") from error
    finally:
        folder.close()


def _stored_membership(folder: DataDir, node: int) -> tuple[MembershipTable, bool]:
    """Returns the table of members that the data directory has (empty if none), and whether it shows ``node`` as a member."""
    copy = copy_in(folder.files())  # the small file ``members``, which a node keeps outside its log
    table = MembershipTable.decode(copy) if copy else MembershipTable()
    row = table.find(node)
    if row is None or not row.incarnation:
        data = newest(folder)  # slow: this reads the whole log
        table = MembershipTable.decode(data) if data else MembershipTable()
        row = table.find(node)
    if row is None:
        return table, False
    # Only a node that has been a member has the copy. If its row has no incarnation now, the id was removed and added again.
    was_added_again = copy is not None and not row.incarnation
    return table, not was_added_again


def _ask_all(
    contacts: Iterable[str],
    node: int,
    address: str,
    cluster_token: str,
    options: Options,
    log_failure: bool,
    sockets: Sockets,
) -> JoinAnswer | None:
    """Tries each IP address of each contact, until a member gives a final answer. A name may also resolve to non-members."""
    credentials = Sources(options).read()
    failures: list[str] = []
    refusals: list[Exception] = []
    may_succeed_later = False  # whether a member may be at an address that has given no final answer
    for contact in dict.fromkeys(contacts):
        try:
            found = socket.getaddrinfo(*parse_address(contact), type=socket.SOCK_STREAM)
        except OSError as error:
            failures.append(f"{contact}: {error}")
            continue
        for family, _, _, _, where in found:
            question = partial(_ask, sockets, family, where, node, address, cluster_token)
            try:
                try:
                    answer = question(credentials)
                except EOFError as error:
                    # Do not retry without TLS after a silent close: the member may just be overloaded.
                    if credentials is None or not options.insecure or not error.args:
                        raise
                    answer = question(None)
            except (EOFError, ConnectionResetError) as error:
                failures.append(f"{contact}: {why_closed(error)}")
            except OSError as error:
                failures.append(f"{contact}: {error}")
                may_succeed_later |= not isinstance(error, ConnectionRefusedError)
            except (ConfigError, ChangeRefused) as error:
                failures.append(f"{contact}: {error}")
                # A port for clients fails in the handshake, too.
                port = ""
                if "TLS has failed" in str(error):
                    port = ". join= needs a port for nodes, not one of serve=, redis.bind or metrics"
                refusals.append(type(error)(f"node {node} cannot join at {contact}: {error}{port}"))
            else:
                if answer.reason:
                    raise ChangeRefused(f"node {node} cannot join at {contact}: {text_of_peer(answer.reason)}")
                return answer
    if refusals and not may_succeed_later:
        raise refusals[0]
    if log_failure:
        logger.warning(
            "node %d cannot join yet, and keeps trying: %s. If no member is left, use `paxos backup restore`%s",
            node,
            "; ".join(failures),
            "" if cluster_token else ". For a new cluster, start the nodes without join=, and run `paxos init`",
        )
    return None


def why_closed(error: EOFError | ConnectionResetError) -> str:
    """Explains the end of a connection in ``ask``. If only one side uses TLS, the other node says so first."""
    if isinstance(error, EOFError) and error.args:
        return f"{error}. Use the same secret= or tls= as the other nodes"
    return "the connection ends without an answer, as in a flood, or at a proxy whose node is down"


def _ask(
    sockets: Sockets,
    family: int,
    where: tuple[object, ...],
    node: int,
    address: str,
    cluster_token: str,
    credentials: Credentials | None,
) -> JoinAnswer:
    """Asks one member. Raises OSError or EOFError if a later attempt may succeed."""
    from paxos.native.network._join_request import ask  # lazy: a member never asks

    def parse_reply(reason: int, data: bytes) -> JoinAnswer | None:
        if reason == OTHER_CLUSTER_CODE:
            raise ChangeRefused(
                f"{text_of_peer(data)} than the data directory of this node. Correct join=. To move the node to that "
                "cluster, give it a new directory, and keep the old one"
            )
        if reason:
            raise (OSError if reason == NOT_BOOTSTRAPPED_CODE else ChangeRefused)(text_of_peer(data))
        try:
            answer = decode(data)
        except ValueError as error:
            raise OSError(f"its answer cannot be read: {error!r:.200}") from None
        if not isinstance(answer, JoinAnswer) or (answer.node, answer.address) != (node, address):
            return None
        if not answer.final:
            raise OSError(text_of_peer(answer.reason))
        return answer

    with sockets.new(family) as sock:
        sock.settimeout(CONNECT_SECONDS)
        sock.connect(where)
        asked = address_text(*sock.getpeername()[:2])
        answer = ask(sock, credentials, node, address, bytes.fromhex(cluster_token), ANSWER_SECONDS, parse_reply)
    # A member that has bootstrapped its cluster alone may know itself only as 0.0.0.0.
    corrected = {n: asked for n, at in answer.addresses.items() if reachable_from(parse_address(at)[0]) == "nowhere"}
    return msgspec.structs.replace(answer, addresses=answer.addresses | corrected)


def _read_joined(top: Path) -> _Joined:
    if not os.path.exists(top / "joined"):  # if the directory itself is not usable, the engine says why
        return _Joined()
    try:
        joined = msgspec.json.decode(with_cluster_token((top / "joined").read_bytes()), type=_Joined)
    except (OSError, msgspec.DecodeError) as error:
        raise StorageError(
            f"{top / 'joined'} cannot be read: {error}. Move this file away, and name the other nodes in cluster="
        ) from error
    check_version(str(top / "joined"), joined.version, OLDEST_JOINED_VERSION, JOINED_VERSION)
    return joined


def _write_joined(top: Path, joined: _Joined) -> None:
    with open(top / "joined.new", "wb") as file:
        file.write(msgspec.json.encode(msgspec.structs.replace(joined, version=JOINED_VERSION)))
        file.flush()
        sync_all(file.fileno())
    os.replace(top / "joined.new", top / "joined")
    sync_directory(top)


def _set_aside(top: Path) -> None:
    """Moves the data of a removed node into ``removed/``. After a crash, the next start finishes the move."""
    moving = top / "removed/moving"
    moving.mkdir(parents=True, exist_ok=True)
    sync_directory(moving.parent)
    sync_directory(top)
    for entry in [entry for pattern in DATA for entry in top.glob(pattern)]:
        if not (moving / entry.name).exists():
            entry.rename(moving / entry.name)
    sync_directory(moving)
    sync_directory(top)
    number = 1 + max((int(name) for name in os.listdir(moving.parent) if name.isdecimal()), default=0)
    aside = moving.rename(moving.with_name(f"{number:03d}"))
    sync_directory(moving.parent)
    logger.warning("this node joins again with an empty log. Its old data is in %s; nothing was deleted", aside)
