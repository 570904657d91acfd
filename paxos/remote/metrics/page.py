"""The status page: three files that never change, and ``/status.json``, from which ``page.js`` draws the page."""

import asyncio
import threading
import time
from http import HTTPStatus
from importlib.resources import files
from typing import Final

import msgspec

from paxos.alarm import LIMITS
from paxos.logger import logger
from paxos.node.node_runtime import NodeRuntime
from paxos.node.status.overview import take_overview
from paxos.remote.metrics.trends import POINT_EVERY_SECONDS, Point, Trends

#: An answer is cached for this multiple of the processor time that it took. So making answers takes at most 2 % of the GIL,
#: however often clients ask.
REUSE_FACTOR: Final = 50
#: The minimum time between two answers, in seconds. Clients that poll in a tight loop mostly wait, and leave the GIL to the node.
PACE_SECONDS: Final = 0.02
#: The page loads only its own files, and the browser refuses to turn any text into HTML.
POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
)
#: The causes of alarms whose text has only names and numbers. Others may quote values, and this port has no authentication.
_WITHOUT_DATA: Final = {
    *LIMITS, "clock-wrong", "few-voters", "insecure", "log-lost", "majority-lost", "newer-members", "no-live-member",
    "other-cluster", "removed", "replaced", "time-ahead", "values-differ",
}  # fmt: skip

_FILES: Final = {
    path: (files("paxos.remote.metrics").joinpath(name).read_bytes(), kind)
    for path, name, kind in [
        (b"/", "page.html", "text/html"),
        (b"/page.css", "page.css", "text/css"),
        (b"/page.js", "page.js", "text/javascript"),
    ]
}
PATHS: Final = {*_FILES, b"/status.json"}


class MetricsPage:
    """Serves the status page. Use this object on the event loop of the HTTP port."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._node: tuple[NodeRuntime, Trends] | None = None
        self._maker: threading.Thread | None = None
        self._made = asyncio.Event()
        self._answer = HTTPStatus.SERVICE_UNAVAILABLE, b"the node is starting\n"
        self._made_at = self._until = 0.0

    async def watch(self, runtime: NodeRuntime) -> None:
        """Call this when the node is open."""
        self._node = runtime, Trends(runtime)
        asyncio.get_running_loop().call_later(POINT_EVERY_SECONDS, self._add_point, *self._node)

    def _add_point(self, runtime: NodeRuntime, trends: Trends) -> None:
        if not runtime.first.closed:
            asyncio.get_running_loop().call_later(POINT_EVERY_SECONDS, self._add_point, runtime, trends)
            trends.add_point()

    async def answer(self, path: bytes) -> tuple[HTTPStatus, bytes, str]:
        """Returns the status, the body and the media type for one of ``PATHS``."""
        async with self._lock:
            await asyncio.sleep(PACE_SECONDS)
        if path in _FILES:
            return HTTPStatus.OK, *_FILES[path]
        if self._node is not None and self._maker is None and time.monotonic() >= self._until:
            # The overview waits for other nodes. It runs on its own thread, so that it does not delay health checks.
            arguments = asyncio.get_running_loop(), self._node[0], list(self._node[1].points)
            maker = threading.Thread(target=self._make, args=arguments, name="paxos-metrics-page", daemon=True)
            maker.start()
            self._maker = maker
            self._made.clear()
        if self._maker is not None:
            await self._made.wait()
        status, body = self._answer
        if status != HTTPStatus.OK:
            return status, body, "text/plain"
        return status, b'{"age":%.1f,%b' % (time.monotonic() - self._made_at, body[1:]), "application/json"

    def _make(self, loop: asyncio.AbstractEventLoop, runtime: NodeRuntime, points: list[Point]) -> None:
        begun = time.thread_time()
        try:
            answer = _facts(runtime, points)
        except Exception:
            logger.exception("the status page could not be made")
            answer = HTTPStatus.INTERNAL_SERVER_ERROR, b"the page could not be made: see the log of the node\n"
        loop.call_soon_threadsafe(self._take, answer, time.thread_time() - begun)

    def _take(self, answer: tuple[HTTPStatus, bytes], took: float) -> None:
        assert self._maker is not None
        self._maker.join()  # returns at once: scheduling this call was the thread's last step
        self._maker, self._answer, self._made_at = None, answer, time.monotonic()
        self._until = self._made_at + max(REUSE_FACTOR * took, POINT_EVERY_SECONDS / 2)
        self._made.set()

    async def close(self) -> None:
        """Waits for the thread of the overview, and starts no further one."""
        self._node = None
        if self._maker is not None:
            await self._made.wait()


def _facts(runtime: NodeRuntime, points: list[Point]) -> tuple[HTTPStatus, bytes]:
    if (overview := take_overview(runtime)) is None:
        return HTTPStatus.SERVICE_UNAVAILABLE, b"the node is stopping\n"
    facts, now = msgspec.to_builtins(overview.without_keys()), time.monotonic()
    for alarm in facts["alarms"]:
        if alarm["cause"] not in _WITHOUT_DATA:
            alarm["text"] = None
    facts["points"] = [(round(at - now, 1), round(writes, 1), latency, lag) for at, writes, latency, lag in points]
    return HTTPStatus.OK, msgspec.json.encode(facts)
