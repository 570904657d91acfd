"""Sends the polls of watched queries. They are a form of READ, because an older node would hang up after an unknown call."""

from typing import Any

from paxos.errors import ConfigError, NotAvailable, VersionRefused
from paxos.group.tasks.completion import NOBODY, Completion, complete, complete_with
from paxos.group.tasks.subscriptions import WATCH_HOLD_SECONDS
from paxos.remote.client._session import Call
from paxos.remote.client.failures import Kind
from paxos.remote.client.handles import Arg, TargetGroup
from paxos.remote.client.link import ClientLink
from paxos.remote.rpc.rpcs import BAD_REPLY


class RemotePoll:
    """One poll, and the completion of its call. ``target`` has the machine and the class. Use it in the link's loop."""

    def __init__(
        self, done: Completion, group: TargetGroup, target: tuple[Arg, str], query: Any, known: bytes, timeout: float
    ) -> None:
        self._done, self.done = done, done.done
        self._group, self._target, self._query, self._known, self._timeout = group, target, query, known, timeout
        self._call: Call | None = None
        self._old_nodes, self.has_ended = 0, False

    def send(self, link: ClientLink, _: Completion) -> None:
        self._link, self._name = link, b"%d:%b" % (next(link.channel_ids), self._known)
        words, forms = (*self._target, "watch", "", self._name, self._query.data), [self._query.method.result]
        call = Call(self, self._group, "READ", self._timeout, words, Kind.WATCH, forms=forms, hold=WATCH_HOLD_SECONDS)
        self._call = call
        link.begin(call)

    def withdraw(self, link: ClientLink, _: Completion) -> None:
        if self._call is not None and (on := self._call.session) is not None:
            words = "UNWATCH", self._name
            link.begin(Call(NOBODY, TargetGroup(), "PING", WATCH_HOLD_SECONDS, words, Kind.PINNED, on=on))

    def set_result(self, outcome: object, /) -> None:
        self._call, self.has_ended = None, True
        complete(self._done, outcome if isinstance(outcome, bytes | None) else NotAvailable(BAD_REPLY))

    def set_exception(self, error: BaseException, /) -> None:
        call, self._call, router = self._call, None, self._link.router
        if call is not None and type(error) is ConfigError and str(error).startswith("consistency="):
            self._old_nodes += 1
            if self._old_nodes < router.count_nodes(call):
                router.note_refusal(call.session, call, error)
                self.send(self._link, self._done)
                return
            error = VersionRefused("watch() needs a node with paxos 0.5 or later, but this client has found none")
        self.has_ended = True
        complete_with(self._done, error)
