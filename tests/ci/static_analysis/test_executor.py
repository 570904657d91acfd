"""Nothing in the package uses asyncio's default executor. An application may keep all its threads busy."""

import re

import pytest

from sources import TOP

#: These calls use that executor: always, or for a host name. asyncio resolves nothing for a call with ``sock=``.
USES = re.compile(
    r"""(?<![`\w.]) (?: [\w.()]+ \. )? to_thread \b (?!`)
    | \. run_in_executor \( \s* None \b
    | (?<!socket) \. (?: getaddrinfo | getnameinfo | sendfile | sock_sendfile ) \(
    | (?<!socket) \. (?: create_connection | create_server | create_datagram_endpoint | open_connection | start_server )
      \( (?! [^\n]* \b sock= )
    """,
    re.VERBOSE,
)
#: The client passes an IP address, which asyncio does not resolve.
KNOWN = {"paxos/remote/client/connection.py"}


def test_the_package_leaves_the_default_executor_to_the_application() -> None:
    files = [path for path in (TOP / "paxos").rglob("*") if path.suffix in (".py", ".pyx")]
    assert len(files) > 400
    assert {path.relative_to(TOP).as_posix() for path in files if USES.search(path.read_text())} <= KNOWN


@pytest.mark.parametrize(
    "line",
    [
        "await asyncio.to_thread(work)",
        "from asyncio import to_thread",
        "asyncio.get_running_loop().run_in_executor(\n    None, work)",
        "await loop.getaddrinfo(host, port)",
        "await self.loop.create_connection(lambda: wire, host, port)",
        "await loop.create_server(make, host, port)",
        "await asyncio.open_connection(host, port)",
    ],
)
def test_a_use_is_found(line: str) -> None:
    assert USES.search(line)
