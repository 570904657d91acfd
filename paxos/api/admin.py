"""The administrative API, for asyncio and for threads. It is the same on a node and on a client."""

import io
import math
import os
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, BinaryIO, Concatenate

from paxos.api.backend import GroupCalls, NodeCalls, Unpicklable
from paxos.api.waiting import Waiter, blocking, blocking_iterator, changes, unchanged
from paxos.config import voter_ids
from paxos.errors import ConfigError, NotAvailable, OutcomeUnknown, Refused
from paxos.group.members.member_table import ChangeKind, Members, MembershipChange
from paxos.group.members.placement import RebalancePlan
from paxos.group.system.group_names import FIND_GROUP_SECONDS, checked_name
from paxos.group.tasks.completion import Completion
from paxos.group.tasks.subscriptions import checked_callback
from paxos.status import BackupInfo, GroupInfo, Leader, UnusedData


class _Admin(Unpicklable):
    """The base of Admin and SyncAdmin. ``node`` is None for a named group."""

    def __init__(self, group: GroupCalls, node: NodeCalls | None, waiter: Waiter) -> None:
        self._group = group
        self._first = node
        self._waiter = waiter

    @property
    def _node(self) -> NodeCalls:
        if self._first is None:  # `shop.admin.remove(3)` would read like a change of one group
            raise ConfigError(
                "this call concerns all groups, so make it at the node or client itself, as in node.admin.upgrade(). "
                "To move one group to other nodes, call node.admin.set_voters()"
            )
        return self._first

    async def _ask[**P](
        self,
        rpc: Callable[Concatenate[Completion, float, P], None],
        timeout: float,
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Any:
        done = self._waiter.expect(timeout)
        rpc(done, timeout, *args, **kwargs)
        return await done

    async def _change(self, change: MembershipChange, timeout: float) -> Members:
        members: Members = await self._ask(
            self._node.rpcs.change_members, timeout, kind=change.kind.name, node_id=change.node_id, other=change.other,
            address=change.address, give_up=sorted(change.given_up),
        )  # fmt: skip
        return members

    async def _transfer(self, node_id: int, timeout: float) -> Leader:
        done = self._waiter.expect(timeout, NotAvailable)
        self._group.rpcs.transfer(done, timeout, node_id=node_id)
        leader: Leader = await done
        return leader


class Admin(_Admin):
    """The administrative API, for asyncio. Access it as ``node.admin``, ``client.admin`` or ``group.admin``.

    The methods from :meth:`checkpoint` to :meth:`reset_time` concern one group: the group that owns this ``admin``, or else the
    first group. The other methods concern all groups, and raise ConfigError in a named group's ``admin``. At a client, "this
    node" is the node that the client uses. So a client with several addresses raises ConfigError for the calls that concern one
    node: :meth:`checkpoint`, :meth:`skip`, :meth:`transfer`, :meth:`resign`, :meth:`transfer_all` and :meth:`set_lease`. If the
    connection of a client breaks, a call that changes something raises OutcomeUnknown; only :meth:`drop_data` is repeated. All
    timeouts are in seconds.
    """

    # -- one group

    async def checkpoint(self) -> int:
        """Makes a checkpoint of the present state. Returns the number of instances that the checkpoint covers.

        When this method returns, the checkpoint is durable and was verified. The node may then delete the part of the log that
        the checkpoint covers. The checkpoint includes all values that this node had applied before the call. If the state
        machine's ``snapshot`` raises an exception, this method raises it, too.

        :raises PaxosError: the checkpoint could not be made, for the reason in the message.
        :raises NodeClosed: the node was closed.
        """
        done = self._waiter.expect(math.inf)
        self._group.rpcs.checkpoint(done, FIND_GROUP_SECONDS)
        instances: int = await done
        return instances

    async def skip(self, instance: int, index: int, checksum: str, *, timeout: float = 30.0) -> None:
        """Makes all nodes skip a value that none of them can apply. Call it at a node that has failed to apply the value.

        Take the arguments from the alarm ``apply-failed``. Afterwards, restart the nodes that raise the alarm
        ``restart-needed``. They build their state without the value. Never skip a value that your service needs: if you
        can correct the state machine, do this instead.

        A majority of the voters must have failed to apply the value. Voters that have agreed to skip the value never apply it,
        even if this method then fails. So after a failure, retry the call.

        :raises ConfigError: this node has not failed to apply this value.
        :raises Refused: a member or a checksum shows that the value was applied.
        :raises NotAvailable: no majority of voters reported within ``timeout`` that they had failed to apply the value.
        :raises OutcomeUnknown: the value may be skipped later. Call this method again.
        :raises NodeClosed: the node was closed.
        """
        await self._ask(self._group.rpcs.skip, timeout, instance=instance, index=index, checksum=checksum)

    async def transfer(self, node_id: int, timeout: float = 5.0) -> Leader:
        """Hands the leadership over to another node, and returns the new leader after it has taken over.

        Call this method on the leader. The new leader takes over without waiting for an election timeout. Proposals that arrive
        in the meantime do not fail, but wait for the new leader. The new leader keeps the leadership even if it is distant or
        slow, unless its latency gets much worse later, or another node has a higher ``priority``.

        :raises NotAvailable: this node is not the leader, or the other node does not answer, or it has not taken over in
            time. If a third node has become the leader instead, the error names it.
        :raises ConfigError: the other node has no vote, or is this node.
        """
        return await self._transfer(node_id, timeout)

    async def resign(self, timeout: float = 5.0) -> Leader:
        """Hands the leadership over to the node with the highest priority; see :meth:`transfer`.

        If several nodes have this priority, the node that knows the most chosen instances becomes the leader.
        """
        return await self._transfer(0, timeout)

    async def set_lease(self, seconds: float, timeout: float = 5.0, *, shared: bool = False) -> None:
        """Sets the length of leases in this group, on all nodes. The setting also survives restarts.

        Call this method on the leader. While a leader holds a lease, no other node becomes the leader. So the leader
        can answer ``read(consistency="lease")`` without messages. Leases have two costs:

        - The clocks of the nodes must run equally fast, within 0.7 %. Otherwise a read with a lease may return old
          data.
        - After a leader has died, other nodes must wait until its lease has ended. A node that starts must also wait
          for the length of a lease before it votes. A lease of half the ``election_timeout`` does not delay an
          election.

        :param seconds: the length, at most 60. 0 switches leases off.
        :param shared: the other voters read by the lease, too. Then each write waits for the slowest voter, and a voter that
            dies stalls all writes for up to ``seconds``.
        :raises VersionRefused: ``shared`` needs :meth:`upgrade` first, because the cluster began with an older release.
        :raises ConfigError: the length is not valid.
        :raises NotAvailable: this node is not the leader.
        :raises OutcomeUnknown: the new length was not chosen in time, another node has become the leader, or the node
            was closed. The new length may still be chosen later. To be sure, call this method again on the leader.
        """
        if type(shared) is not bool:
            raise ConfigError(f"shared={shared!r}: give True or False")
        await self._ask(self._group.rpcs.set_lease, timeout, seconds=seconds, shared=shared)

    async def set_key_limit(self, keys: int, *, timeout: float = 5.0) -> None:
        """Sets how many keys of :meth:`Group.execute` this group keeps at most, on all nodes. The setting survives restarts.

        The default is 2,500,000. A key takes 76 bytes on each node while it is kept. At the limit, the group refuses new keys; it
        never evicts a key early. The errors are those of :meth:`Group.propose`.
        """
        await self._ask(self._group.rpcs.set_key_limit, timeout, keys=keys)

    async def set_key_lifetime(self, seconds: float, *, timeout: float = 5.0) -> None:
        """Sets for how long this group keeps new keys of :meth:`Group.execute`, on all nodes. The setting survives restarts.

        For the number of keys, see :meth:`set_key_limit`. The errors are those of :meth:`Group.propose`.
        """
        await self._ask(self._group.rpcs.set_key_lifetime, timeout, seconds=seconds)

    async def set_event_limit(self, size: int, *, timeout: float = 5.0) -> None:
        """Sets how many bytes of events this group keeps for late subscribers, on all nodes. The setting survives restarts.

        An event's size is its topic plus its value plus 200 bytes. Each node keeps the events in memory and in each checkpoint. A
        lower limit drops the oldest events at once. The errors are those of :meth:`Group.propose`.

        :param size: from 1 MiB to 256 MiB, in bytes. The default is 4 MiB.
        """
        await self._ask(self._group.rpcs.set_event_limit, timeout, size=size)

    async def set_quota(self, size: int, *, timeout: float = 5.0) -> None:
        """Sets the maximum size of this group's database in bytes, on all nodes. 0 removes the quota.

        Other state machines are not limited, but can read :attr:`Context.quota`. The errors are those of :meth:`Group.propose`.
        """
        await self._ask(self._group.rpcs.set_quota, timeout, size=size)

    async def resume(self, *, timeout: float = 5.0) -> None:
        """Resumes a paused group: its timers run, and its outbox and its queues hand out their jobs.

        A group that is restored as a copy is paused, because the original may have done this work already. The call also ends
        the pause of a timer that has failed, or has ended a process twice. Otherwise it does nothing.
        The errors are those of :meth:`Group.propose`. You may repeat the call.
        """
        await self._ask(self._group.rpcs.resume, timeout)

    async def reset_time(self, *, timeout: float = 5.0) -> None:
        """Sets the agreed time of this group back to the wall clocks of a majority, after the alarm ``clock-wrong``.

        Only this call makes ``self.paxos.now`` go back. It does not change the steady time, so leases, timers and keys stay as
        they are. The errors are those of :meth:`Group.propose`. You may repeat the call.
        """
        await self._ask(self._group.rpcs.reset_time, timeout)

    # -- the members

    async def add(self, node_id: int, address: str, *, observer: bool = False, timeout: float = 10.0) -> Members:
        """Adds a node to the cluster, and returns the new members. Call it at any node.

        The new node is a learner first, and becomes a voter after it has caught up. This method does not wait for that. To wait
        until the node is a voter, use :meth:`memberships`. You may start the new node before or after this call. Open it with an
        empty directory, and with a ``cluster=`` that contains itself and some of the members.

        This call is idempotent: if the change was already made, the call succeeds at once. Cancelling the call does not cancel
        the change. All methods that change the members work in this way.

        :param address: ``HOST:PORT`` at which the other nodes reach the new node.
        :param observer: add the node as an observer. An observer never votes, and delays no write. It applies values,
            answers reads and takes proposals.
        :raises ChangeRefused: another member has this address, the member with this id has another address, or
            there are 31 members already.
        :raises ConfigError: the id or the address is not valid. Without TLS or ``insecure``, only loopback addresses are.
        :raises NodeClosed: the node was closed.
        :raises NotAvailable: this node is not a member any more.
        :raises Overloaded: too many changes are waiting at this node.
        :raises OutcomeUnknown: the change was not made in time, or this node was closed or removed. The change may
            still happen: check the members, or repeat the call.
        """
        kind = ChangeKind.ADD_OBSERVER if observer else ChangeKind.ADD
        return await self._change(MembershipChange.checked(kind, node_id, 0, address), timeout)

    async def remove(
        self, node_id: int, *, force: bool = False, give_up: Sequence[str] = (), timeout: float = 30.0
    ) -> Members:
        """Removes a member. Returns the new members after the removal has taken effect. Call it at any node.

        A removed voter continues to vote until 64 more instances are chosen, in about eight round trips. If the member is
        the leader, it first hands the leadership over to another node. The removed node raises the alarm ``removed``,
        and then stays open, but refuses all work. For other errors, see :meth:`add`.

        The removal waits until no named group needs the node, even with ``force``. If the call times out first, the error names
        the blocking group. The node then stays a member with the role ``leaving``, and still votes in that group.

        :param give_up: the names of groups for which the removal does not wait. They may lose their majority, or all
            their data.
        :param force: remove the node even if the leader has no connection to a majority of the remaining voters. If
            these voters never return, the cluster cannot choose values any more.
        :raises ChangeRefused: the node is not a member, or it is the only voter, or the leader has no connection to a
            majority of the remaining voters (then the message names the missing nodes).
        """
        kind = ChangeKind.REMOVE_FORCED if force else ChangeKind.REMOVE
        return await self._change(MembershipChange.checked(kind, node_id, 0, "", give_up), timeout)

    async def replace(self, old: int, new: int, address: str, *, timeout: float = 10.0) -> Members:
        """Replaces the voter ``old``, which may be dead, by the node ``new``. Call it at any node.

        This method returns the members as soon as ``new`` is a learner. After ``new`` has caught up, a single change
        makes it a voter and removes ``old``. So the cluster tolerates as many failures during the replacement as
        before. To wait for this change, use :meth:`memberships`. For other errors, see :meth:`add`.

        With named groups, ``old`` stays a member until it is replaced in each of them. Keep its data until then.

        :param address: ``HOST:PORT`` at which the other nodes reach ``new``.
        :raises ChangeRefused: ``old`` is not a voter, ``new`` is a voter already, or another member has the address.
        """
        return await self._change(MembershipChange.checked(ChangeKind.REPLACE, new, old, address), timeout)

    async def promote(self, node_id: int, *, timeout: float = 10.0) -> Members:
        """Makes an observer a voter, or cancels a removal that still waits for groups. Call it at any node.

        The observer first becomes a learner, and then a voter after it has caught up. This method returns the members
        as soon as the node is a learner. For other errors, see :meth:`add`.

        :raises ChangeRefused: the node is not a member, or is being removed.
        """
        return await self._change(MembershipChange.checked(ChangeKind.PROMOTE, node_id, 0, ""), timeout)

    async def move(self, node_id: int, address: str, *, timeout: float = 10.0) -> Members:
        """Changes the address at which the other nodes find a member, and returns the new members. Call it at any node.

        The member itself must listen at this address; see :meth:`Node.open`. For other errors, see :meth:`add`.

        :raises ChangeRefused: the node is not a member, or another member has the address.
        """
        return await self._change(MembershipChange.checked(ChangeKind.MOVE, node_id, 0, address), timeout)

    def memberships(self) -> AsyncIterator[Members]:
        """Yields the present members, and then the new members after each change; see :meth:`Group.leaders`."""
        return changes(self._waiter, self._node.memberships())

    def group_changes(self) -> AsyncIterator[int]:
        """Yields a number at once, and another whenever :meth:`Node.groups` may show a new, dropped or moved group.

        The numbers are opaque, but each differs from the last. The iteration ends when the node or the client is closed.
        """
        return changes(self._waiter, self._node.group_changes())

    def on_members_change(self, call: Callable[[Members], object]) -> Callable[[], None]:
        """Calls ``call`` with the new members each time this node learns of a change; see :meth:`Group.on_leader_change`."""
        return self._node.on_members_change(checked_callback(call))

    # -- all groups

    async def set_voters(self, name: str, voters: Sequence[int] | None, *, timeout: float = 30.0) -> GroupInfo:
        """Moves a group to other nodes, or changes the number of its voters. Call it at any node.

        Returns the group as soon as it has these voters. The group accepts writes meanwhile, and new voters join before old ones
        leave. From now on the cluster keeps this number of voters, if it has enough nodes. The group is then pinned:
        :meth:`rebalance` leaves it where it is. You may repeat the call.

        Writes in flight at an old voter that lags may end with ``OutcomeUnknown``, but a client's ``execute`` gets its result
        from another node. An old voter frees the disk space of the group only if its state machine has ``snapshot``.

        :param voters: voters of the cluster that know the kind of the group. None: all voters, including those added later.
        :raises ConfigError: the voters are not valid.
        :raises UnknownGroup: there is no group with this name.
        :raises ChangeRefused: some nodes do not know the kind, the group was dropped, or it was given other voters meanwhile.
            Or the group would keep only broken voters.
        :raises OutcomeUnknown, NotAvailable: the group does not have these voters yet. The message says what it waits for.
            The change may still happen.
        """
        checked_name("group", name)
        info: GroupInfo = await self._ask(self._node.rpcs.set_voters, timeout, name=name, voters=voter_ids(voters))
        return info

    async def set_replicas(self, replicas: int | None, *, timeout: float = 10.0) -> None:
        """Sets how many voters a new group gets. The cluster records the number, and :meth:`rebalance` applies it to old groups.

        A node serves only the groups that it holds, so call them through :func:`paxos.connect`. The first group, databases and
        the Redis service stay on all nodes. You may repeat the call. See ``paxos help groups``.

        :param replicas: 3 survives the loss of one node, and 5 of two. None: all voters of the cluster, which is the default.
        :raises ConfigError: the number is not valid, or the cluster has fewer voters.
        :raises OutcomeUnknown, NotAvailable: the call timed out, or this node has stopped.
        """
        if replicas is not None and (type(replicas) is not int or replicas < 1):
            raise ConfigError(f"replicas={replicas!r:.80} must be a number of voters, such as 3, or None for all")
        await self._ask(self._node.rpcs.set_replicas, timeout, replicas=replicas or 0)

    async def rebalance(self, *, unpin: Sequence[str] = (), timeout: float = 600.0) -> list[str]:
        """Spreads the groups evenly over the zones and nodes, with the number of voters from :meth:`set_replicas`.

        A few groups move at a time, and all accept writes meanwhile. Pinned groups stay. If the call fails or is cancelled, only
        the moves that have begun go on; call it again for the rest. ``paxos member rebalance`` shows the plan first.
        Callers at an embedded node or a Unix socket cannot follow a group to another machine.

        :param unpin: the names of pinned groups that the cluster shall place from now on.
        :param timeout: the seconds within which the next group must finish its move. The whole call has no time limit.
        :returns: the names of the groups that have other voters now.
        :raises ChangeRefused: a member is down, a deployment is open, or somebody else has moved a group meanwhile. Or the
            voters are on several machines, and one lacks ``serve`` at a TCP address. Or a group would keep only broken voters.
        :raises ConfigError, UnknownGroup: ``unpin`` is not valid.
        :raises OutcomeUnknown, NotAvailable: the call timed out. The message says what a group waits for.
        """
        if not isinstance(unpin, list | tuple) or not all(isinstance(each, str) for each in unpin):
            raise ConfigError(f"unpin={unpin!r:.80} must be a list of names, as in unpin=['shop']")
        plan: RebalancePlan = await self._ask(self._node.rpcs.plan_moves, timeout, replicas=None, unpin=[*unpin])
        await plan.carry_out(lambda **step: self._ask(self._node.rpcs.move_groups, timeout, **step))
        return [move.name for move in plan.moves if move.before != move.after]

    async def transfer_all(self, node_id: int = 0, *, timeout: float = 30.0) -> None:
        """Hands over the leaderships of all groups that this node leads, including the first group.

        For the next minute, the other nodes spread the leaderships only among themselves. Node priorities still apply.

        :param node_id: the new leader of the groups in which it votes. 0: any suitable nodes.
        :raises NotAvailable: no other node has taken over some of the groups in time.
        :raises ConfigError: the other node has no vote, or is this node.
        """
        done = self._waiter.expect(timeout, NotAvailable)
        self._node.rpcs.transfer_all(done, timeout, node_id=node_id)
        await done

    async def upgrade(self, *, kind: str | None = None, timeout: float = 10.0) -> int:
        """Puts in force, in all groups, the newest version that all members know. Returns the version of the first group.

        Call it at any node, after all nodes have the new code. It also upgrades the cluster's format, if this release of the
        library has a newer one. There is no way back. You may repeat the call. Typed classes need no upgrade.

        :param kind: raise only the version of this kind, which all groups of the kind share. ``""``: only that of the first
            group. The call then returns the version of this kind. ``status().kind_versions`` has the versions of all kinds.
        :raises ConfigError: the kind is not known.
        :raises VersionRefused: some members do not know the newest version or format. The message names them. Versions that
            all members know were put in force nevertheless.
        :raises OutcomeUnknown, NotAvailable: the call timed out, or this node has stopped.
        """
        version: int = await self._ask(self._node.rpcs.upgrade, timeout, kind=kind)
        return version

    async def unused_data(self, *, timeout: float = 30.0) -> list[UnusedData]:
        """Counts the values of the fields, attributes and tables that no member's class has, in all groups. Writes go on.

        :param timeout: the seconds within which the leader of each group must answer. The count has no time limit.
        :raises NotAvailable: a group has no leader.
        :raises ConfigError: this node has no typed class.
        """
        found: list[UnusedData] = await self._ask(self._node.rpcs.unused_data, timeout)
        return found

    async def drop_data(self, data: Sequence[UnusedData], *, timeout: float = 30.0) -> None:
        """Deletes the values of some items of :meth:`unused_data`, and frees their names. Writes go on.

        It returns when all groups have finished. Once the drop is recorded, they finish it even if this call fails. A group
        that is restored after the count keeps its values. You may repeat the call with the same items.

        :raises ChangeRefused: a deployment or another drop has changed the classes of a kind since the count. Count again.
        :raises NotAvailable: the drop could not be recorded within ``timeout``, so nothing is deleted.
        :raises OutcomeUnknown: the drop may be recorded, but a group has not answered within ``timeout``.
        """
        if not isinstance(data, list | tuple) or not all(isinstance(each, UnusedData) for each in data):
            raise ConfigError(f"data={data!r:.80} must be a list with items of admin.unused_data()")
        await self._ask(self._node.rpcs.drop_data, timeout, tickets=[each.ticket for each in data])
        try:
            while await self._ask(self._node.rpcs.tables_left, timeout):
                pass
        except Refused as error:
            raise OutcomeUnknown(f"the drop is recorded, and goes on by itself: {error}") from error

    async def purge(self, *, timeout: float = 60.0) -> list[str]:
        """Makes all members delete the log, the checkpoints, the events and the results from before now. Writes go on.

        Afterwards no file of the library has what was deleted before the call. Once the order is recorded, each member carries
        it out even if this call fails, or the member is down now. See ``paxos help your-data``.

        :param timeout: the seconds within which some member must make progress. The whole call has no time limit.
        :returns: the locations of the members' archives. These archives, and all earlier backups, still have the data.
        :raises ChangeRefused: a state machine has no ``snapshot`` and ``restore``, so it needs its whole log. Or the main
            state machine has failed at this node.
        :raises VersionRefused: call :meth:`upgrade` first.
        :raises NotAvailable: the order could not be recorded in time, so nothing is deleted.
        :raises OutcomeUnknown: the purge may have begun. The message names the members that have not purged, and why.
        """
        archives: list[str] = await self._ask(self._node.rpcs.purge, timeout)
        return archives

    async def backup(
        self, to: str | os.PathLike[str] | BinaryIO, *, partial: bool = False, timeout: float = 30.0
    ) -> BackupInfo:
        """Writes a backup of all groups while the cluster runs. ``paxos backup restore`` makes a new cluster from it.

        The backup contains every value that any node has acknowledged before this call. Each group is saved at one moment, but
        different groups at different moments. The state machines must support snapshots. Cancelling the call aborts the backup.

        :param to: the path of a new file, or a stream that takes bytes. The file appears only after it is complete, verified
            and durable, and only its owner can read it. The stream stays open. With asyncio, another thread writes to it.
        :param partial: leave out the groups that this node cannot save, such as those that only other nodes hold. The result's
            ``missing`` field lists them.
        :param timeout: the time within which each group must find its leader and catch up. The copy has no time limit.
        :raises ConfigError: the file exists, or its directory does not.
        :raises PaxosError: a group is not on this node, has no majority, or cannot make a checkpoint. Or the file cannot
            be written.
        :raises NodeClosed: the node was closed.
        """
        return await self._waiter.save(lambda: self._node.open_backup(partial, timeout), to)

    def open_backup(self, *, partial: bool = False, timeout: float = 30.0) -> io.RawIOBase:
        """Returns a backup as a stream to read from, for example for an upload. Close the stream afterwards.

        The backup begins with the first read. Reads block, so they raise RuntimeError in the event loop and on the threads
        of the library. For the parameters, and for the errors of reads, see :meth:`backup`.
        """
        return self._node.open_backup(partial, timeout)


class SyncAdmin(_Admin):
    """The administrative API, for threads. It has blocking versions of the methods of :class:`Admin`; see :class:`SyncGroup`."""

    checkpoint = blocking(Admin.checkpoint)
    skip = blocking(Admin.skip)
    transfer = blocking(Admin.transfer)
    resign = blocking(Admin.resign)
    set_lease = blocking(Admin.set_lease)
    set_event_limit = blocking(Admin.set_event_limit)
    set_quota = blocking(Admin.set_quota)
    set_key_limit = blocking(Admin.set_key_limit)
    set_key_lifetime = blocking(Admin.set_key_lifetime)
    resume = blocking(Admin.resume)
    reset_time = blocking(Admin.reset_time)
    add = blocking(Admin.add)
    remove = blocking(Admin.remove)
    replace = blocking(Admin.replace)
    promote = blocking(Admin.promote)
    move = blocking(Admin.move)
    memberships = blocking_iterator(Admin.memberships)
    group_changes = blocking_iterator(Admin.group_changes)
    on_members_change = unchanged(Admin.on_members_change)
    set_voters = blocking(Admin.set_voters)
    set_replicas = blocking(Admin.set_replicas)
    rebalance = blocking(Admin.rebalance)
    transfer_all = blocking(Admin.transfer_all)
    upgrade = blocking(Admin.upgrade)
    unused_data = blocking(Admin.unused_data)
    drop_data = blocking(Admin.drop_data)
    purge = blocking(Admin.purge)
    backup = blocking(Admin.backup)
    open_backup = unchanged(Admin.open_backup)


def open_values(admin: Admin | SyncAdmin, group: str, first: int, end: int) -> io.RawIOBase:
    """Returns an excerpt with the instances ``first`` to ``end - 1`` of a group, for :func:`paxos.offline.chosen_values`."""
    return admin._node.open_values(group, first, end)
