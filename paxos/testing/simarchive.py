"""The store of a simulated archive. It is in memory, whatever location the option ``archive`` names."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from paxos.errors import StorageError

#: The durations of a node's successive requests, in seconds. The sequence repeats.
REQUEST_SECONDS: Final = (0.1, 0.02, 0.1, 0.3, 0.002)


class SimStore:
    """One node's access to the ``objects``; see :class:`paxos.node.archive.stores.ObjectStore`."""

    location, parallel = "simulated", 1

    def __init__(self, objects: dict[str, bytes]) -> None:
        self.objects = objects
        self.requests: Counter[str] = Counter()
        #: Called with the method's name before and after each request takes effect. If it returns True, the request fails.
        self.fails: Callable[[str], bool] = lambda method: False

    @contextmanager
    def _request(self, method: str) -> Iterator[None]:
        self.requests[method] += 1
        if self.fails(method):
            raise StorageError("the simulated archive is away")
        yield
        if self.fails(method):
            raise StorageError("the answer of the simulated archive was lost")

    def put(self, name: str, data: bytes) -> None:
        with self._request("put"):
            self.objects.setdefault(name, data)

    def get(self, name: str, most: int) -> bytes | None:
        with self._request("get"):
            return self.objects[name][:most] if name in self.objects else None

    def names(self, folder: str) -> list[str]:
        prefix = folder and f"{folder}/"
        with self._request("names"):
            return sorted({name[len(prefix) :].partition("/")[0] for name in self.objects if name.startswith(prefix)})

    def delete(self, names: Sequence[str]) -> None:
        for name in names:
            with self._request("delete"):
                self.objects.pop(name, None)
