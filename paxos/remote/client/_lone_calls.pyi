"""The calls of a client that share their request with no other call. They go out at once, and need no coroutine.

The link sends them for a task that calls alone. :mod:`paxos.remote.client.direct` sends them for a thread.
The constructors take the arguments of ``execute`` and ``read`` in :mod:`paxos.remote.client.writes`.
"""

from collections.abc import Callable
from typing import Any, Final, final

from typing_extensions import disjoint_base

from paxos.group.tasks.completion import Completion
from paxos.remote.client._collector import RequestCollector
from paxos.remote.client.link import Arg, Call, ClientLink, TargetGroup
from paxos.remote.client.write_attempts import Attempts

__test__: dict[str, str]

type _Form = Callable[[Any], object] | None

@disjoint_base
class FirstWrite:
    """The first attempt of a call of ``execute``, and its completion. It handles only success.

    Each other outcome goes to ``resume(reply, error)`` of a subclass, in the loop of the link.
    """

    attempts: Final[Attempts]
    completion: Final[Completion]
    value: Final[bytes]
    key: Final[bytes | None]
    form: Final[_Form]
    args: Final[tuple[Arg, ...]]

    def __init__(
        self,
        link: ClientLink,
        completion: Completion,
        group: TargetGroup,
        value: bytes,
        key: bytes | None,
        form: _Form,
        owner: type | None,
        timeout: float,
        machine: Arg,
        moves: int | None = None,
    ) -> None: ...
    def call(self, completion: Completion) -> Call | None:
        """Returns the call of the attempt. None: the limits of the group must first be fetched from a node."""

    def send(self, collector: RequestCollector, number: int) -> bool:
        """Gives the call to the link, as the request with this ``number``. Returns False if there is no call."""

    def ends_with(self, reply: object) -> bool:
        """If the reply has the result, gives it to the caller and returns True."""

    def done(self) -> bool: ...
    def set_result(self, reply: object, /) -> None: ...
    def set_exception(self, error: BaseException, /) -> None: ...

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
