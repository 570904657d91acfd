"""Drives a real Chromium through ChromeDriver. The few calls of WebDriver that the tests need are plain HTTP."""

import base64
import http.client
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from ports import free_port
from process_cluster import DEADLINE, wait_until

FLAGS = [
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--disable-dev-shm-usage", "--no-proxy-server", "--hide-scrollbars",
]  # fmt: skip


class Browser:
    """One tab."""

    def __init__(self, port: int, profile: Path) -> None:
        self._port = port
        self._session = "/session"
        wait_until(self._listens, "ChromeDriver listens")
        as_root = ["--no-sandbox"] if os.geteuid() == 0 else []  # Chromium does not start as root with its sandbox
        options = {"binary": program("chromium"), "args": [*FLAGS, *as_root, f"--user-data-dir={profile}"]}
        wanted = {"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"}}
        self._session += "/" + self._call("", capabilities={"alwaysMatch": wanted})["sessionId"]

    def _listens(self) -> bool:
        with closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=DEADLINE)) as connection:
            try:
                connection.connect()
            except ConnectionRefusedError:
                return False
        return True

    def _call(self, path: str, method: str = "POST", **arguments: object) -> Any:
        with closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=3 * DEADLINE)) as connection:
            connection.request(method, self._session + path, json.dumps(arguments) if method == "POST" else None)
            answer = connection.getresponse()
            value = json.load(answer)["value"]
        assert answer.status == 200, value
        return value

    def open(self, url: str) -> None:
        self._call("/url", url=url)

    def run(self, script: str) -> Any:
        """Runs the body of a JavaScript function in the page, and returns its result."""
        return self._call("/execute/sync", script=script, args=[])

    def text(self, selector: str) -> str:
        """The text that a reader sees in all elements of a CSS selector."""
        found = f"[...document.querySelectorAll({json.dumps(selector)})]"
        return str(self.run(f"return {found}.filter(e => e.checkVisibility()).map(e => e.innerText).join('\\n')"))

    def wait_for(self, selector: str, words: str) -> None:
        """Waits until the reader sees these words in the elements of a CSS selector."""
        try:
            wait_until(lambda: words in self.text(selector), f"{selector} shows {words!r}")
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.text('body')}\n{self.complaints()}") from None

    def complaints(self) -> list[str]:
        """The lines of the console since the last call, such as errors of scripts and breaches of the security policy."""
        return [line["message"] for line in self._call("/se/log", type="browser")]

    def become(self, width: int, height: int, *, dark: bool = False) -> None:
        """Imitates a screen. A narrow one is a phone."""
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 500}
        self._call("/goog/cdp/execute", cmd="Emulation.setDeviceMetricsOverride", params=screen)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self._call("/goog/cdp/execute", cmd="Emulation.setEmulatedMedia", params={"features": [scheme]})

    def picture(self) -> bytes:
        """The screen as a PNG."""
        return base64.b64decode(self._call("/screenshot", "GET"))

    def quit(self) -> None:
        self._call("", "DELETE")


def program(name: str) -> str:
    path = shutil.which(name)
    assert path, f"{name} is missing: see .ci/programs"
    return path


@contextmanager
def chromium(folder: Path) -> Iterator[Browser]:
    """Starts a browser that keeps its files in ``folder``, and ends all its processes afterwards."""
    port = free_port()
    command = [program("chromedriver"), f"--port={port}", "--silent"]
    homes = {"XDG_CONFIG_HOME": str(folder), "XDG_CACHE_HOME": str(folder)}
    with subprocess.Popen(command, env=os.environ | homes, start_new_session=True) as driver:
        try:
            browser = Browser(port, folder / "profile")
            yield browser
            browser.quit()
        finally:
            os.killpg(driver.pid, signal.SIGKILL)
