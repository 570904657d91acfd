"""Clients that use a node of another process. The node was opened with the option ``serve``.

A *link* (:class:`ClientLink`) is a client's connection to its node, with retries and fail-over. It runs in an event loop: the
caller's loop for :class:`Client`, and a loop on a thread of its own for :class:`SyncClient`. A thread that waits for its answer
anyway may bypass that loop, and use a *direct* connection.
"""

import contextlib
import os
import sys
import threading
import weakref
from asyncio import _get_running_loop  # asyncio exports it; it returns None outside a loop
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Any, ClassVar, Self

from paxos.api.backend import use_context
from paxos.api.group import FirstGroup, SyncFirstGroup
from paxos.api.opening import Opening
from paxos.api.waiting import LoopWaiter, ThreadAnswer
from paxos.config import check_function
from paxos.errors import NodeClosed
from paxos.group.tasks.completion import Completion, Then, complete_with
from paxos.remote.client import writes
from paxos.remote.client._session import Call
from paxos.remote.client.failures import Kind
from paxos.remote.client.link import ClientLink
from paxos.remote.client.link_thread import LinkThread
from paxos.remote.client.remote import RemoteNode
from paxos.remote.rpc.cluster_identity import ClusterIdentity
from paxos.remote.rpc.user_credentials import File, UserCredentials

_links: weakref.WeakSet[ClientLink | LinkThread] = weakref.WeakSet()


def _release_sockets() -> None:
    """Lets a node notice the end of the parent, even if a forked child never uses its clients.

    Nothing else depends on this hook, because a fork in C does not run it. Each use of a client checks for a fork.
    """
    for link in list(_links):
        link.leave_if_forked()


os.register_at_fork(after_in_child=_release_sockets)


class _InLoop:
    """The connection of a :class:`Client`. Only the client and its groups refer to this object."""

    is_blocking: ClassVar[bool] = False

    def __init__(self, link: ClientLink) -> None:
        self.link, self.offers = link, link.offers
        self.begin: Callable[..., None] = link.begin
        self.post: Callable[..., None] = link.post
        _links.add(link)

    def __del__(self, at_exit: Callable[[], bool] = sys.is_finalizing) -> None:
        # At the exit, the globals of modules may be gone.
        if not (at_exit() or self.link.leave_if_forked() or self.link.closed):
            with contextlib.suppress(RuntimeError):  # the loop is closed, so asyncio closes the sockets
                self.link.loop.call_soon_threadsafe(self.link.when_idle, self.link.end)

    def post_from_threads(self) -> Callable[..., None]:
        self.link.refuse_fork()

        def post(begin: Callable[..., None], done: Completion, /, *arguments: object) -> None:
            try:
                self.link.loop.call_soon_threadsafe(self.link.post, begin, done, *arguments)
            except RuntimeError:
                complete_with(done, NodeClosed("the event loop of this client was closed"))

        return post

    def refuse_own_thread(self) -> None:
        if _get_running_loop() is self.link.loop:
            raise RuntimeError("this call would block the event loop that must end it. Make it on another thread")


class Client(FirstGroup):
    """Uses a node of another process, for asyncio. :func:`connect` returns it.

    It has the methods of :class:`Node`, with the same errors. Values and queries are calls of a :class:`Replicated`, or
    ``bytes``. A call in bytes returns ``bytes``, an ``int``, a ``bool``, ``None`` or a list of these.

    If the node is lost, the client fails over to the next address. It retries ``execute`` and reads there, but a call of
    ``propose`` that was in flight ends with :exc:`OutcomeUnknown`. The client stays in the cluster that it reached first. It
    moves only to a cluster that was restored or recovered from that one, and retries no call there.

    If only other nodes hold a group, the client learns their addresses, calls them directly, and follows the group's moves.

    A client belongs to the process and the event loop that have connected it. In a forked child process, :meth:`close` does
    nothing, and each other call raises :exc:`NodeClosed`. If the program drops the client and its groups, the connection ends
    after the last call.
    """

    def __init__(self, link: ClientLink) -> None:
        super().__init__(RemoteNode(_InLoop(link)), LoopWaiter(link.loop, link.refuse_fork))
        self._link = link

    async def close(self) -> None:
        """Ends the connection. Proposals in flight end with OutcomeUnknown. The node stays open."""
        await self._link.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


async def _linked(
    addresses: str | Sequence[str], timeout: float, cluster_identity: ClusterIdentity, credentials: UserCredentials
) -> ClientLink:
    """Returns a link that has reached a node."""
    return await ClientLink(addresses, cluster_identity, credentials).reached(timeout)


def connect(
    address: str | Sequence[str],
    *,
    timeout: float = 5.0,
    user: str | None = None,
    password: str | bytes | None = None,
    tls_ca: File = None,
    tls_cert: File = None,
    tls_key: File = None,
    context: Callable[[], dict[str, str]] | None = None,
) -> Opening[Client]:
    """Connects to a node of another process. Await the call, or write ``async with paxos.connect(...) as client:``.

    The node must have been opened with the option ``serve``.

    :param address: ``unix:PATH`` or ``HOST:PORT``, as in the option ``serve`` of the node. With a list of addresses, the client
        uses the first node that answers. If that node is lost later, the client fails over to the next address.
        An address may also lead to several nodes, as that of a Kubernetes service does.
        A busy client sends most writes and linearizable reads to the leader, if that is in the list.
    :param timeout: time in seconds for the first connection. A node that is starting may not answer at once.
    :param user: the user to authenticate as, if it is not ``default``. This and the next arguments apply only to TCP addresses.
    :param password: the password of the user.
    :param tls_ca: a file with the certificate authorities to trust. With it, the client uses TLS. The certificate of a node must
        name the host in its address. The client reads the files again for each new connection.
    :param tls_cert: a file with the certificate of this client, if the nodes require one.
    :param tls_key: the private key for ``tls_cert``, if the key is in a separate file.
    :param context: a function that returns a small dict, such as the headers of the present trace. It runs once for each write or
        read, in the caller's task or thread. The hooks of :func:`around` get the dict. A retry with a key may have another one.
    :raises ConfigError: an address is not valid, or a file is unusable.
    :raises AccessDenied: all nodes refuse the user and the password, or they need TLS.
    :raises NotAvailable: no node could be reached in time. The message has the reason for each address.
    """

    async def connected() -> Client:
        check_function("context", context)
        credentials = UserCredentials(user, password, tls_ca, tls_cert, tls_key)
        return use_context(Client(await _linked(address, timeout, ClusterIdentity(), credentials)), context)

    return Opening(connected())


class _ClientThread:
    """The thread and the link of a :class:`SyncClient`. In a forked child process, the next call makes new ones.

    Only the client and its groups refer to this object. When they are gone, the thread ends after the last call.
    """

    is_blocking: ClassVar[bool] = True
    _made: LinkThread | None = None

    def __init__(self, addresses: str | Sequence[str], timeout: float, credentials: UserCredentials) -> None:
        self._addresses = addresses
        self._credentials = credentials
        self._timeout = timeout
        self._cluster_identity = ClusterIdentity()  # a forked child stays in the cluster of its parent
        self.offers = self._cluster_identity.offers
        self._locks: dict[int, threading.Lock] = {}  # by process. With `setdefault`, racing threads share one lock
        self._closed = False
        self._own()

    def __del__(self, at_exit: Callable[[], bool] = sys.is_finalizing) -> None:
        if not at_exit() and self._made is not None:
            self._made.release()

    @property
    def link(self) -> ClientLink | None:
        return None if (made := self._made) is None or made.forked else made.link

    def _lock(self) -> threading.Lock:
        """Returns the lock for ``_made``. It is created lazily, because a gunicorn worker loads gevent only after the fork."""
        return self._locks.setdefault(os.getpid(), threading.Lock())

    def _own(self) -> LinkThread:
        """Returns the link thread of this process, and makes it if necessary. A new link has a new caller id."""
        if (made := self._made) is not None and not made.forked:
            return made
        with self._lock():
            if self._closed:
                raise NodeClosed("this client was closed")
            if self._made is None or self._made.leave_if_forked():
                self._made = LinkThread(
                    _linked(self._addresses, self._timeout, self._cluster_identity, self._credentials)
                )
                _links.add(self._made)
            return self._made

    def begin(self, call: Call) -> None:
        made = self._own()
        done = call.completion.passes_to if type(call.completion) is Then and len(call.forms) == 1 else call.completion
        is_blocking_read = type(done) is ThreadAnswer and call.kind is Kind.QUERY
        if not (is_blocking_read and made.direct.begin(call)):
            made.begin(call)

    def post(self, begin: Callable[..., None], done: Completion, /, *arguments: Any) -> None:
        try:
            made = self._own()
        except NodeClosed as error:  # as after a `close` during this call
            complete_with(done, error)
            return
        # This thread would block anyway, so try to send from it directly. `paxos.request` may have wrapped the `done` of a read.
        if begin is writes.execute and type(done) is ThreadAnswer and made.direct.execute(done, *arguments):
            return
        if begin is writes.read and made.direct.read(done, *arguments):
            return
        made.post(begin, done, *arguments)

    def post_from_threads(self) -> Callable[..., None]:
        return self._own().post  # this `post` takes no lock, so a finalizer may call it

    def refuse_own_thread(self) -> None:
        """Raises RuntimeError on the thread of the link."""
        # After a fork in C, `threading` may take a new thread for the parent's thread that had the same id.
        if (made := self._made) is not None and threading.current_thread() is made.thread and not made.forked:
            raise RuntimeError("a call in a callback would wait for its own thread for ever. Make it on another thread")

    def close(self) -> None:
        with self._lock():
            made, self._made, self._closed = self._made, None, True
        if made is not None:
            made.close()


class SyncClient(SyncFirstGroup):
    """Uses a node of another process, for programs with threads. :func:`connect_sync` returns it.

    It has the methods of :class:`Client`, but they wait for their result; see :class:`SyncGroup`. In a forked child process,
    the client and its handles connect again by themselves, but callbacks and subscriptions stay with the parent. It also works
    under gevent. If the program drops the client and its groups, the thread and the connection end after the last call.
    """

    def __init__(self, thread: _ClientThread) -> None:
        super().__init__(RemoteNode(thread))
        self._thread = thread

    def close(self) -> None:
        """Ends the connection. Proposals in flight end with OutcomeUnknown. The node stays open.

        Other threads may make calls meanwhile. A call that was not sent ends with NodeClosed.
        """
        self._thread.refuse_own_thread()
        self._thread.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def stay_at_node(client: SyncClient) -> None:
    """Keeps a new client from following groups to other nodes, until the next fork."""
    client._thread._own().link.router.stay_at_home()


def connect_sync(
    address: str | Sequence[str],
    *,
    timeout: float = 5.0,
    user: str | None = None,
    password: str | bytes | None = None,
    tls_ca: File = None,
    tls_cert: File = None,
    tls_key: File = None,
    context: Callable[[], dict[str, str]] | None = None,
) -> SyncClient:
    """Connects to a node of another process, for programs with threads. Parameters and errors are those of
    :func:`connect`."""
    check_function("context", context)
    credentials = UserCredentials(user, password, tls_ca, tls_cert, tls_key)
    return use_context(SyncClient(_ClientThread(address, timeout, credentials)), context)
