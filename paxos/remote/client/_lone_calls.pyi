"""A read of a client that shares its request with no other call. It goes out at once, and needs no coroutine.

The link sends it for a task that calls alone. :mod:`paxos.remote.client.direct` sends it for a thread.
The constructor takes the arguments of ``read`` in :mod:`paxos.remote.client.writes`.
"""

from collections.abc import Callable
from typing import Any, final

from paxos.group.tasks.completion import Completion
from paxos.remote.client._collector import RequestCollector
from paxos.remote.client._session import Call
from paxos.remote.client.handles import Arg, TargetGroup
from paxos.remote.client.link import ClientLink

__test__: dict[str, str]

def seconds_of(timeout: float) -> float:
    """Like ``nanoseconds``, with its errors and its bounds, but in seconds."""

@final
class LoneRead:
    """A typed read, and the completion of its call. The link itself repeats that call."""

    def __init__(
        self,
        link: ClientLink,
        completion: Completion,
        group: TargetGroup,
        query: bytes,
        form: Callable[[Any], object],
        owner: type,
        consistency: str,
        staleness: Arg,
        timeout: float,
        machine: Arg,
    ) -> None: ...
    def call(self) -> Call: ...
    def send(self, collector: RequestCollector, number: int) -> None:
        """Gives the call to the link, as the request with this ``number``."""

    def done(self) -> bool: ...
    def set_result(self, answer: object, /) -> None: ...
    def set_exception(self, error: BaseException, /) -> None: ...
    def set_raised(self, error: BaseException, /) -> None: ...
