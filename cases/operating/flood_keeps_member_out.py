"""A stranger opens up to 1,000 connections a second to each port for nodes, and begins TLS. Meanwhile node 3 is restarted.
The nodes lack CAP_NET_ADMIN, as in all three deployment examples. Right: node 3 is back within 25 s.
Today: so it is, although the kernel refuses the packet filter. This case is kept as a guard.
Control, as root: the argument `control` keeps the right."""

import collections
import contextlib
import os
import resource
import socket
import ssl
import sys
import threading
import time

from common import need, run, until


def flood(ports, counts):
    out = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), out, server_hostname="node").do_handshake()
    hello, held = out.read(), collections.deque()
    while True:
        for port in ports * int(os.environ.get("EACH", 20)):
            held.append(one := socket.socket())
            one.setblocking(False)
            one.bind(("127.0.0.9", 0))  # not the address of a member
            one.connect_ex(("127.0.0.1", port))
            counts[0] += 1
            with contextlib.suppress(OSError):
                one.send(hello)
        while len(held) > 900:
            held.popleft().close()
        time.sleep(0.02)


def case(site):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    drop = os.getuid() == 0 and "control" not in sys.argv
    options = {"secret": "secret", "prefix": ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if drop else []}
    site.cli("certs", "--secret", "secret")
    site.start_all(**options)
    counts, begun = [0], time.monotonic()
    ports = [int(at.split(":")[1]) for at in site.cluster.values()]
    threading.Thread(target=flood, args=(ports, counts), daemon=True).start()
    time.sleep(15)
    site.stop(3)
    site.start(3, **options)
    need(until(lambda: site.status(3)), "node 3 did not start")
    since = time.monotonic()
    back = until(lambda: site.status(3)["leader"], 25)
    print(f"{counts[0] / 3 / (time.monotonic() - begun):.0f} connections a second at each port; node 3 is back: {bool(back)},")
    print(f"after {time.monotonic() - since:.1f} s; filter refused: {'packet filter' in site.log(1)}")
    if not back:
        print(site.cli("status", "--at", site.at(1)).text)
        return "a restarted member has not got in for 25 s, during a flood at each port"


run(case)
