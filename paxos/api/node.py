"""The asyncio API: a node that runs inside the process of your service."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Mapping, Sequence
from concurrent.futures import Future
from types import TracebackType
from typing import BinaryIO, Self, Unpack

from paxos.api.common import AnyNode, Process, metrics_server
from paxos.api.node_group import NodeGroup
from paxos.api.opening import opening
from paxos.checkpoints.backup_file import save_apart
from paxos.config import NodeOptions, Options, own_name_known
from paxos.logs import logs_as
from paxos.machine.statemachine import StateMachineFactory
from paxos.members.membership import ChangeKind, Members
from paxos.network._engine import Engine
from paxos.node.backup import CATCH_UP
from paxos.node.kinds import Kinds
from paxos.node.lookups import Reference
from paxos.node.real import open_node
from paxos.node.runtime import NodeRuntime
from paxos.remote.addresses import Endpoint
from paxos.remote.greenlets import refuse_greenlets
from paxos.remote.rights import ServeGate
from paxos.remote.server import Server
from paxos.status import BackupInfo, GroupInfo
from paxos.system.group_table import GroupRow

__all__ = ["Node", "end_killed"]


def _discard(engine: Engine, runtime: NodeRuntime) -> None:
    """Ends a node that no caller has got."""
    runtime.refuse_calls()
    runtime.stop()
    engine.stop()
    runtime.close()


def end_killed(node: Node) -> None:
    """Ends all waiting calls of a simulated node whose process has ended."""
    node._end_calls()


class Node(NodeGroup, AnyNode):
    """A node of a cluster, for asyncio. Open it with :meth:`open`, and close it with :meth:`close` or ``async with``.

    Call all methods on the thread of the event loop in which the node was opened. The protocol runs on a native thread
    that does not need the GIL. So votes, heartbeats and log writes go on while Python is busy.

    A node runs only in the process that opened it. In a forked child process, all methods except :meth:`close` raise
    :exc:`NodeClosed`.

    All timeouts are in seconds.
    """

    def __init__(self, engine: Process, runtime: NodeRuntime, loop: asyncio.AbstractEventLoop) -> None:
        AnyNode.__init__(self, engine, runtime)
        NodeGroup.__init__(self, runtime, runtime.first, loop, set())
        self._closing: asyncio.Task[None] | None = None
        loop.add_reader(engine.fileno(), self._drain)
        self._every_second()

    def _every_second(self) -> None:
        """Runs the regular work of the node once in a second."""
        if not self._forked and not self._group.closed:
            self._loop.call_later(1, self._every_second)
            self._runtime.drain()
            self._runtime.do_regular_work()

    def _drain(self) -> None:
        if self._forked:  # a forked child may continue to run the event loop
            return
        if self._runtime.drain() > 2:
            # The tasks of all these groups wake in the next turn. Their new proposals should share one log write.
            self._last.proposals.gather(True)
            self._loop.call_soon(self._last.proposals.gather, False)

    @classmethod
    @opening
    async def open(
        cls,
        path: str | os.PathLike[str],
        *,
        node_id: int,
        cluster: Mapping[int, str],
        state_machine: StateMachineFactory | None = None,
        bind: str | None = None,
        kinds: Mapping[str, StateMachineFactory] | None = None,
        **options: Unpack[NodeOptions],
    ) -> Self:
        """Opens a node: recovers its data directory, listens, and connects to the other nodes.

        Await the call to get the node, or write ``async with Node.open(...) as node:`` to close the node at the end. This
        method returns as soon as the node runs, even if no other node can be reached. Use :meth:`wait_ready` to
        wait for a master. If the name of this machine does not resolve yet, the method waits for it, and logs this.
        If all groups in the node's checkpoint were dropped, as after ``paxos recover``, it first applies the node's log.

        :param path: the data directory. No other node may use this directory. It is created if it does not exist.
        :param node_id: the id of this node, which must be in ``cluster``.
        :param cluster: the addresses of all nodes, as ``{id: "HOST:PORT"}``. The node uses them to form the cluster or
            to find it. After that, it uses the members and addresses in the log. Host names are resolved at each
            attempt to connect.
        :param state_machine: a :class:`StateMachine` class or factory, or ``{id: factory}`` for several state machines.
            It may be missing if you use only groups; see ``kinds``.
        :param bind: ``HOST:PORT`` to listen on. Default: the address of this node in ``cluster``.
        :param kinds: the kinds of groups that this node knows, as ``{name: state machine}``; see :meth:`create_group`.
        :param options: see :class:`paxos.Options`.
        :raises ConfigError: an option, an address or a port is not usable, or gevent has replaced the threads.
        :raises StorageError: the directory is in use, belongs to another node, or is damaged.
        """
        refuse_greenlets()
        checked = Options.make(**options)
        with logs_as(node_id), metrics_server(node_id, checked) as metrics:
            if checked.serve is None:
                node = await cls._open(path, node_id, cluster, state_machine, bind, kinds, checked)
                return node._watched_by(metrics)
            endpoint = Endpoint(checked.serve, ServeGate(checked), checked.insecure)
            try:
                node = await cls._open(
                    path, node_id, cluster, state_machine, bind, kinds, checked, endpoint.gate.danger
                )
                node._server = Server(endpoint, node, node._runtime, here=True)
                await node._server.start()
            except BaseException:
                endpoint.close()
                raise
            return node._watched_by(metrics)

    @classmethod
    async def _open(
        cls,
        path: str | os.PathLike[str],
        node_id: int,
        cluster: Mapping[int, str],
        state_machine: StateMachineFactory | None,
        bind: str | None,
        kinds: Mapping[str, StateMachineFactory] | None,
        checked: Options,
        exposed: str | None = None,
    ) -> Self:
        loop = asyncio.get_running_loop()
        waited = 0
        while not await asyncio.to_thread(own_name_known, node_id, cluster, bind, waited):
            await asyncio.sleep(1)
            waited += 1
        opened: Future[tuple[Engine, NodeRuntime]] = Future()

        def opening() -> None:
            opened.set_result(
                open_node(
                    path,
                    node_id,
                    cluster,
                    bind,
                    Kinds(state_machine, kinds),
                    checked,
                    loop.call_soon_threadsafe,
                    exposed,
                )
            )

        try:
            await asyncio.to_thread(opening)
        except asyncio.CancelledError:
            # The thread continues to open the node. The node must not keep running, because no caller could close it.
            opened.add_done_callback(lambda late: _discard(*late.result()))
            raise
        engine, runtime = opened.result()
        try:
            node = cls(engine, runtime, loop)
        except BaseException:
            _discard(engine, runtime)  # for example if the event loop cannot watch file descriptors
            raise
        try:
            while node._runtime.cluster.has_old_groups():
                await asyncio.sleep(0.01)
        except BaseException:
            await node.close()
            raise
        return node

    def memberships(self) -> AsyncIterator[Members]:
        """Yields the present members, and then the new members after each change that this node learns of. Works like
        :meth:`masters`."""
        return self._each(self._group, self._group.members.watch, lambda: self._group.members.now)

    async def add(self, node_id: int, address: str, *, follower: bool = False, timeout: float = 10.0) -> Members:
        """Adds a node to the cluster, and returns the new members. Call it at any node.

        The new node is a learner first, and becomes a voter after it has caught up. This method returns earlier. To
        wait for the vote, use :meth:`memberships`. You may start the new node before or after this call. Open it with
        an empty directory, and with a ``cluster=`` that contains itself and some of the members.

        You may repeat this call: if the change was already made, the call succeeds at once. Cancelling the call does
        not cancel the change. All methods that change the members work in this way.

        :param address: ``HOST:PORT`` at which the other nodes reach the new node.
        :param follower: add the node as a follower. A follower never votes, and delays no write. It applies values,
            answers reads and takes proposals.
        :raises MembershipRefused: another member has this address, the member with this id has another address, or
            there are 31 members already.
        :raises ConfigError: the id or the address is not valid.
        :raises NodeClosed: the node was closed.
        :raises NotAvailable: this node is not a member any more.
        :raises Overloaded: too many changes are waiting at this node.
        :raises OutcomeUnknown: the change was not made in time, or this node was closed or removed. The change may
            still happen: check the members, or repeat the call.
        """
        kind = ChangeKind.ADD_FOLLOWER if follower else ChangeKind.ADD
        return await self._start(lambda future: self._change(future, timeout, kind, node_id, address=address))

    async def remove(
        self, node_id: int, *, force: bool = False, give_up: Sequence[str] = (), timeout: float = 10.0
    ) -> Members:
        """Removes a member. Returns the new members after the removal has taken effect. Call it at any node.

        A removed voter continues to vote until 64 more instances are chosen, which takes milliseconds. If the member is
        the master, it first hands the mastership over to another node. The removed node raises the alarm ``removed``,
        and then stays open, but refuses all work. For other errors, see :meth:`add`.

        The removal waits until each named group does without the node, also with ``force``. If a group cannot, the error at
        the time limit names it. The node then stays a member with the role ``leaving``, and still votes in that group.

        :param give_up: the names of groups for which the removal does not wait. They may lose their majority, or all
            their data.
        :param force: remove the node even if the master has no connection to a majority of the remaining voters. If
            these voters never return, the cluster cannot choose values any more.
        :raises MembershipRefused: the node is no member, or it is the only voter, or the master has no connection to a
            majority of the remaining voters (then the message names the missing nodes).
        """
        kind = ChangeKind.REMOVE_FORCED if force else ChangeKind.REMOVE
        return await self._start(lambda future: self._change(future, timeout, kind, node_id, give_up=give_up))

    async def replace(self, old: int, new: int, address: str, *, timeout: float = 10.0) -> Members:
        """Replaces the voter ``old``, which may be dead, by the node ``new``. Call it at any node.

        This method returns the members as soon as ``new`` is a learner. After ``new`` has caught up, a single change
        makes it a voter and removes ``old``. So the cluster tolerates as many failures during the replacement as
        before. To wait for this change, use :meth:`memberships`. For other errors, see :meth:`add`.

        With named groups, ``old`` stays a member until it is replaced in each of them. Keep its data until then.

        :param address: ``HOST:PORT`` at which the other nodes reach ``new``.
        :raises MembershipRefused: ``old`` is no voter, ``new`` is a voter already, or another member has the address.
        """
        return await self._start(
            lambda future: self._change(future, timeout, ChangeKind.REPLACE, new, other=old, address=address)
        )

    async def promote(self, node_id: int, *, timeout: float = 10.0) -> Members:
        """Makes a follower a voter, or keeps a member that groups have kept from leaving. Call it at any node.

        The follower first becomes a learner, and then a voter after it has caught up. This method returns the members
        as soon as the node is a learner. For other errors, see :meth:`add`.

        :raises MembershipRefused: the node is no member, or is being removed.
        """
        return await self._start(lambda future: self._change(future, timeout, ChangeKind.PROMOTE, node_id))

    async def move(self, node_id: int, address: str, *, timeout: float = 10.0) -> Members:
        """Changes the address at which the other nodes find a member, and returns the new members. Call it at any node.

        The member itself must listen at this address; see :meth:`open`. For other errors, see :meth:`add`.

        :raises MembershipRefused: the node is no member, or another member has the address.
        """
        return await self._start(
            lambda future: self._change(future, timeout, ChangeKind.MOVE, node_id, address=address)
        )

    async def upgrade(self, *, kind: str | None = None, timeout: float = 10.0) -> int:
        """Puts the newest rules in force that all members know, in all groups. Returns the version of the first group.

        Call it at any node, after all nodes have the new code. It also raises the format of the cluster, if a new release
        of this library has a new one. Afterwards no node can go back to the old code. You may repeat the call.

        :param kind: raise only the version of this kind, which all groups of the kind share. ``""``: only that of the first
            group. The call then returns the version of this kind. ``status().kind_versions`` has the versions of all kinds.
        :raises ConfigError: the kind is not known.
        :raises VersionRefused: some members do not know the newest version or format. The message names them. Versions that
            all members know were put in force nevertheless.
        :raises OutcomeUnknown, NotAvailable: the call has not ended in time, or this node has stopped.
        """
        return await self._start(lambda future: self._runtime.cluster.versions.upgrade(future, timeout, kind))

    async def create_group(
        self, name: str, *, kind: str, voters: Sequence[int] | None = None, timeout: float = 10.0
    ) -> NodeGroup:
        """Makes a group on all nodes, and returns it. If the group exists already with this kind, only returns it. If the
        cluster is not formed yet, waits for it.

        The group has its own values, state machine and master. All groups share the log, the connections and the thread
        of their node, so a group costs little.

        :param name: the name of the group: up to 128 bytes of printable text.
        :param kind: the state machine of the group: a name in ``kinds`` of :meth:`open`. All nodes that will hold the
            group must know this kind.
        :param voters: the nodes that hold the group. None: all voters of the cluster, also later ones. The cluster keeps
            the number of these voters, as far as it has nodes. If this node is not among them, the methods of the
            returned group raise ``NotAvailable``. The error names the right nodes.
        :raises ConfigError: the name, the kind or the voters are not valid.
        :raises GroupRefused: the group exists with another kind or is still being dropped, or some nodes do not know the kind.
        :raises OutcomeUnknown, NotAvailable: the group may or may not exist. Call this method again.
        """
        row: GroupRow = await self._start(
            lambda future: self._runtime.cluster.create_group(future, name, kind, voters, timeout)
        )
        return self._handle(Reference(name, row.id))

    def group(self, name: str) -> NodeGroup:
        """Returns a group that this node holds.

        The calls of the returned handle see every ``create_group`` and ``drop_group`` that has returned before, at any node.
        If there is no such group, they end with :exc:`UnknownGroup`. Stale reads, and methods such as ``status``, use only
        what this node knows. A handle never moves on from a dropped group to a new group with the same name.

        :raises NotAvailable: only other nodes hold the group, or its state machine could not be made on this node.
        """
        return self._handle(Reference(name))

    def _handle(self, reference: Reference) -> NodeGroup:
        handle = NodeGroup(self._runtime, self._group_for(reference), self._loop, self._iterating, reference)
        self._handles.add(handle)
        return handle

    def groups(self) -> list[GroupInfo]:
        """Returns all groups that this node knows, also those that only other nodes hold."""
        return self._runtime.groups.infos()

    async def set_voters(self, name: str, voters: Sequence[int] | None, *, timeout: float = 30.0) -> GroupInfo:
        """Moves a group to other nodes, or changes the number of its voters. Call it at any node.

        Returns the group as soon as it has these voters. The group takes writes meanwhile, and new voters come before old
        ones go. From now on the cluster keeps this number of voters, as far as it has nodes. You may repeat the call.

        :param voters: voters of the cluster that know the kind of the group. None: all voters, also later ones.
        :raises ConfigError: the voters are not valid.
        :raises UnknownGroup: there is no group with this name.
        :raises GroupRefused: some nodes do not know the kind, the group was dropped, or it was given other voters meanwhile.
        :raises OutcomeUnknown, NotAvailable: the group does not have these voters yet. The message says what it waits for.
            The change may still happen.
        """
        return await self._start(lambda future: self._runtime.cluster.set_voters(future, name, voters, timeout))

    async def transfer_all(self, node_id: int = 0, *, timeout: float = 30.0) -> None:
        """Hands over the masterships of all groups that this node leads, also that of the first group.

        For the next minute, the other nodes spread the groups only among themselves. Priorities still hold.

        :param node_id: the node that takes the groups in which it votes. 0: any suitable nodes.
        :raises NotAvailable: no other node has taken over some of the groups in time.
        :raises ConfigError: the other node has no vote, or is this node.
        """
        await self._start(lambda future: self._runtime.balancer.transfer_all(future, node_id, timeout))

    async def drop_group(self, name: str, *, force: bool = False, timeout: float = 10.0) -> None:
        """Drops a group, and deletes its data on all nodes. Its name can then be used for another group.

        After this call, the group answers only stale reads, also at nodes that are cut off. For this, the drop needs a
        majority of the nodes of the group. After a drop has begun, the cluster finishes it by itself, even if this call fails.

        :param force: do without the nodes of the group, because they are gone for good. If they are only cut off, they may
            still answer reads, and acknowledge writes that are lost, while a new group has the name.
        :raises UnknownGroup: there is no group with this name.
        :raises OutcomeUnknown, NotAvailable: the group may still exist. Call this method again.
        """
        await self._start(lambda future: self._runtime.cluster.drop_group(future, name, timeout, force))

    async def backup(
        self, to: str | os.PathLike[str] | BinaryIO, *, partial: bool = False, timeout: float = CATCH_UP
    ) -> BackupInfo:
        """Writes a backup of all groups while the cluster runs. ``paxos restore`` makes a new cluster from it.

        The backup has every value that any node has acknowledged before this call. Each group is saved at one moment, but
        different groups at different moments. The state machines must have snapshots. Cancelling the call ends the backup.

        :param to: the path of a new file, or a stream that takes bytes. The file appears only after it is complete, verified
            and durable, and only its owner can read it. Another thread writes to the stream, and leaves it open.
        :param partial: leave out the groups that this node cannot save, such as those that only other nodes hold.
            ``missing`` of the result names them.
        :param timeout: the time within which each group must find its master and catch up. The copy has no time limit.
        :raises ConfigError: the file exists, or its directory does not.
        :raises BackupFailed: a group is not on this node, has no majority, or cannot make a checkpoint. Or the file cannot
            be written.
        :raises NodeClosed: the node was closed.
        """
        return await save_apart(self.open_backup(partial=partial, timeout=timeout), to)

    async def close(self) -> None:
        """Closes the node. A master first hands its mastership over. Proposals under way end with OutcomeUnknown. You
        may call this method again. In a forked child process, it does nothing."""
        if self._forked:
            return
        if self._closing is None:
            self._closing = self._loop.create_task(self._close())
        await asyncio.shield(self._closing)

    async def _close(self) -> None:
        self._runtime.refuse_calls()
        if self._server is not None:
            await self._server.stop()
        self._loop.remove_reader(self._engine.fileno())
        self._group.guard(self._runtime.note_tails)
        await asyncio.to_thread(self._runtime.stop)
        await asyncio.to_thread(self._engine.stop)
        self._end_calls()
        if self._server is not None:
            await self._server.close()
        if self._metrics is not None:
            await asyncio.to_thread(self._metrics.close)

    def _end_calls(self) -> None:
        """Ends all calls that still wait, because the engine has stopped."""
        self._runtime.close()
        for changed in self._iterating:
            changed.set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
