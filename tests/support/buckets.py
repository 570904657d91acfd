"""A process that speaks the protocol of S3, and a proxy that puts faults before it."""

import contextlib
import http.client
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote

from ports import free_port
from process_cluster import DEADLINE, wait_until
from sql_nodes import environment

#: Each credential has this word.
HIDDEN = "Hidden"


@contextlib.contextmanager
def s3_server() -> Iterator[int]:
    """Yields the port of moto's server. It does not check signatures."""
    folder, port = Path(sys.prefix, "programs", "s3"), free_port()
    assert folder.is_dir(), "`make test-programs` installs the packages of this test"

    def listens() -> bool:
        assert process.poll() is None, "the S3 server has ended"
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", port))

    with subprocess.Popen([sys.executable, "-m", "moto.server", "-p", str(port)], env=environment(folder)) as process:
        try:
            wait_until(listens, "the S3 server listens")
            yield port
        finally:
            process.kill()


class Proxy(ThreadingHTTPServer):
    """``fault(method)`` returns a status, "lost" for a lost answer, "cut" for half of one, "hang", "delay", or None."""

    daemon_threads = False
    request_queue_size = 64

    def __init__(self, port: int | None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.port = port  # None: the proxy answers from ``objects``
        self.objects: dict[str, bytes] = {}
        self.fault: Callable[[str], int | str | None] = lambda method: None
        #: Is like ``fault``, and also gets the names of the headers in lower case.
        self.rule: Callable[[str, str], int | None] = lambda method, headers: None
        #: The body that comes with a status. Like a real server, it repeats the headers of the request.
        self.refusal = "<Error><Code>Refused</Code><Request>{}</Request></Error>"
        self.requests: list[tuple[str, str]] = []
        self.hangs, self.ended = threading.Event(), threading.Event()
        self.environment = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.server_port}", "AWS_ALLOW_HTTP": "true",
            "AWS_ACCESS_KEY_ID": f"{HIDDEN}Id", "AWS_SECRET_ACCESS_KEY": f"{HIDDEN}Key", "AWS_SESSION_TOKEN": f"{HIDDEN}Token",
        }  # fmt: skip
        threading.Thread(target=self.serve_forever, args=(0.02,)).start()

    def __exit__(self, *error: object) -> None:
        self.ended.set()
        self.shutdown()
        self.server_close()

    def forward(
        self, method: str, path: str, body: bytes, headers: dict[str, str]
    ) -> tuple[int, dict[str, str], bytes]:
        if self.port is None:
            status, headers, body = self._answer(method, path, body)
            return status, headers | {"ETag": "1", "Content-Length": str(len(body))}, body
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=DEADLINE)) as connection:
            connection.request(method, path, body, headers)
            answer = connection.getresponse()
            return answer.status, dict(answer.headers), answer.read()

    def _answer(self, method: str, path: str, body: bytes) -> tuple[int, dict[str, str], bytes]:
        name, _, query = path.partition("?")
        name = unquote(name)
        if query:
            if name not in self.objects:
                return 404, {}, b"<Code>NoSuchBucket</Code>"
            prefix = f"{name}/{dict(parse_qsl(query)).get('prefix', '')}"
            found = {each[len(prefix) :].split("/")[0] for each in [*self.objects] if each.startswith(prefix)}
            rows = "".join(f"<CommonPrefixes><Prefix>{prefix}{each}/</Prefix></CommonPrefixes>" for each in found)
            return 200, {}, f"<ListBucketResult>{rows}</ListBucketResult>".encode()
        if method == "PUT":
            self.objects[name] = body
            return 200, {}, b""
        if method == "DELETE":
            return 404 if self.objects.pop(name, None) is None else 204, {}, b""
        return (200, {}, self.objects[name]) if name in self.objects else (404, {}, b"")  # a store may ignore a range


class _Handler(BaseHTTPRequestHandler):
    server: Proxy
    timeout = DEADLINE

    def do_GET(self) -> None:
        proxy, body = self.server, self.rfile.read(int(self.headers.get("content-length", 0)))
        proxy.requests.append((self.command, self.path))
        if (fault := proxy.rule(self.command, " ".join(self.headers).lower()) or proxy.fault(self.command)) == "hang":
            proxy.hangs.set()
            proxy.ended.wait()
            fault = 403  # the client would repeat a request without an answer
        elif fault == "delay":
            proxy.ended.wait(0.2)
        if isinstance(fault, int):
            status, headers, body = fault, {}, proxy.refusal.format(self.headers.items()).encode()
        else:
            status, headers, body = proxy.forward(self.command, self.path, body, dict(self.headers))
        if fault != "lost":
            with contextlib.suppress(ConnectionError):  # the node has ended
                self.send_response_only(status)
                for header in headers.items():
                    self.send_header(*header)
                self.end_headers()
                self.wfile.write(body[: len(body) // 2] if fault == "cut" else body)

    do_PUT = do_POST = do_HEAD = do_DELETE = do_GET
