"""A user with the only right +ping opens 16 connections to serve=, and sends 60 MB of an unfinished command on each.
Right: the node has one budget for all clients, or refuses large commands of a user who may not write. It grows by under 512 MiB.
Today: it keeps all of it, with no time limit. 10,000 connections are allowed. Control: without a login, nothing is kept."""

import contextlib
import socket
import time

from common import address, need, run, until


def grow(site, tcp, login):
    before, held = site.memory(1), []
    for _ in range(16):
        held.append(one := socket.create_connection(tuple(tcp.split(":")), timeout=2))
        with contextlib.suppress(OSError):
            if login:
                one.sendall(b"AUTH probe probe\r\n")
                need(one.recv(100) == b"+OK\r\n", "no login")
            one.sendall(b"*2\r\n$4\r\nPING\r\n$60000001\r\n")
            for _ in range(60):
                one.sendall(bytes(1_000_000))
    time.sleep(12 if login else 1)
    return site.memory(1) - before


def case(site):
    (site.dir / "acl").write_text("user probe on >probe +ping\n")
    tcp = address()
    site.start(1, cluster={1: site.cluster[1]}, serve=tcp, acl_file="acl")
    need(until(lambda: "leader" in site.log(1)), "no start")
    need(grow(site, tcp, False) < 50, "the control has failed")
    if (grown := grow(site, tcp, True)) > 512:
        return f"16 connections of a user with only +ping hold {grown} MiB of the node"


run(case)
