"""A client with +@write names a new caller in each batch, with the longest expiry (2 hours). The state itself does not grow.
Right: the group limits its callers as it limits its keys, or a batch costs about the same in a large table.
Today: nothing is refused. Once the results fill 64 MiB, each batch searches the whole table, on each node.
Control: with the argument `control`, the same batches come from one caller."""

import os
import struct
import sys

from common import Raw, Seats, address, need, run, until


def case(site):
    (site.dir / "acl").write_text("user app on >app ~* +@read +@write\n")
    tcp, one, sent = address(), os.urandom(16), 0
    node = site.start(1, cluster={1: site.cluster[1]}, serve=tcp, acl_file="acl")
    need(until(lambda: "leader" in site.log(1)), "no start")
    raw = Raw(tcp, "app")
    expiry = struct.unpack_from("<Q", raw.ask([(b"CALL", 1, b"", b"TERM", 10)])[0][1][0])[0] + 7000 * 10**9
    raw.ask([(b"CALL", 1, b"", b"PROPOSE", 10, b"", b"Seats", Seats.book("big", "x" * 3900).data)])

    def used():
        with open(f"/proc/{node.pid}/stat") as file:
            return sum(map(int, file.read().split()[13:15])) * 1e6 / os.sysconf("SC_CLK_TCK")

    def send(count, seat):
        """Returns the microseconds of processor time for each batch, or None if the node refuses them."""
        nonlocal sent
        before, value = used(), Seats.book(seat, "x").data
        for _ in range(count // 250):
            names = [(one, sent + i, sent) if "control" in sys.argv else (os.urandom(16), 0, 0) for i in range(250)]
            head = b"CALL", 1, b"", b"BATCH", 30, expiry, b"", b"Seats"
            replies = raw.ask([(*head, struct.pack("<16sQQ", *name), value) for name in names])
            sent += 250
            if refused := [reply for reply in replies if not isinstance(reply[1], list) or type(reply[1][-1]) is not bytes]:
                need(sent > 250, f"the protocol has changed: {refused[0]}")
                print("refused:", refused[0])
                return None
        return (used() - before) / count

    memory, usual = site.memory(1), send(2000, "big")
    if not (send(80_000, "small") and send(14_000, "big") and (later := send(1000, "big"))):
        return None
    print(f"{sent} batches, {site.memory(1) - memory} MiB more; a batch took {usual:.0f} us, and takes {later:.0f} us")
    if later > 8 * usual:
        return f"after {sent} callers of one client, none refused, a batch costs {later / usual:.0f} times as much"


run(case)
