"""Collects the calls of a client that share a request. :mod:`paxos.remote.client.writes` sends the requests."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, final

from typing_extensions import disjoint_base

from paxos.group.tasks._forks import ProcessBound
from paxos.group.tasks.completion import Completion
from paxos.remote.client._session import Call

__test__: dict[str, str]

#: Returns the empty list for the calls of a new request, and the function that sends the request.
type _NewRequest = Callable[..., tuple[CallList, Callable[[], object]]]

@disjoint_base
class CallList:
    """The calls that share a request. The request goes to ``group``. ``keys`` is empty if the calls have no keys.

    If the calls come from new handles, ``name`` is the group's name, and ``handles`` has their targets. Otherwise both are empty.
    """

    group: Any
    name: str
    completions: Final[list[Completion]]
    deadlines: Final[list[float]]
    forms: Final[list[Callable[[Any], object] | None]]
    handles: Final[list[Any]]
    keys: Final[list[bytes]]
    values: Final[list[bytes]]

    def __init__(self, group: Any, name: str) -> None: ...
    def part(self, indexes: Iterable[int]) -> CallList:
        """Returns a copy of some of the calls."""

    def fits(self, size: int, count: int) -> bool:
        """Returns whether the calls fit into a batch of ``count`` values and ``size`` bytes."""

    def done(self) -> bool: ...
    def set_result(self, results: list[object]) -> None: ...
    def set_results_at(self, indexes: Sequence[int], results: list[object], /) -> None: ...
    def set_exception(self, error: BaseException, /) -> None: ...
    def set_raised(self, error: BaseException, /) -> None: ...

@final
class RequestCollector(ProcessBound):
    """The requests of one link that still take calls. Use it in the event loop only."""

    def __init__(self, link: object, loop: asyncio.AbstractEventLoop) -> None: ...
    @property
    def is_empty(self) -> bool: ...
    def check_loop(self) -> None:
        """Raises RuntimeError unless the caller runs in the loop of the link, or between two runs of that loop.

        Raises NodeClosed in a forked child.
        """

    def post(self, begin: Callable[..., None], completion: Completion, /, *arguments: object) -> None:
        """Calls ``begin(link, completion, *arguments)``. Raises RuntimeError outside the loop.

        If ``begin`` raises an error, ``completion`` receives it.
        """

    def collect(self, kind: object, calls: Completion, send: Callable[[], object]) -> None:
        """Keeps ``calls`` open until the next iteration of the event loop, and then calls ``send``."""

    def expects_lone_call(self) -> bool:
        """Whether the last few calls have come one after the other. The next one then does not wait for others."""

    def send_all(self) -> None: ...

@final
class LoneRead:
    """A typed read that shares its request with no other, and the completion of its call. The link itself repeats that call."""

    def __init__(
        self, link: object, completion: Completion, group: Any, query: bytes, form: Callable[[Any], object], owner: type,
        consistency: str, staleness: float | str, timeout: float, machine: int | str,
    ) -> None: ...  # fmt: skip
    def call(self) -> Call: ...
    def done(self) -> bool: ...
    def set_result(self, answer: object, /) -> None: ...
    def set_exception(self, error: BaseException, /) -> None: ...
    def set_raised(self, error: BaseException, /) -> None: ...

def collecting_writes(new_write: Callable[..., Any]) -> Callable[..., None]:
    """Returns ``execute(link, completion, group, value, key, form, owner, timeout, machine)``, which begins a call.

    If the call goes alone or fits no open request, ``new_write`` gets these arguments; see ``FirstWrite`` in ``_attempts.pyi``.
    """

def collecting_reads(new_request: _NewRequest) -> Callable[..., None]:
    """Returns ``read(link, completion, group, query, form, owner, consistency, staleness, timeout, machine)``.

    It calls ``new_request(link, group, owner, machine, consistency, staleness)`` if the read fits no open request.
    """
