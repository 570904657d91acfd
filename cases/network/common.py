"""Three nodes (parties 1 to 3) and a client (party 0), each in its own process, behind the lines of `distance.py`.

`cluster.at(1, function, ...)` runs `await function(node, ...)` in the process of node 1. The party 0 gets None for `node`.
WAN_LOG=1 shows the log of the nodes. WAN_OPTIONS='{"heartbeat": 0.5}' gives all nodes options, for experiments.
"""
import asyncio
import collections
import contextlib
import json
import logging
import multiprocessing
import os
import random
import shutil
import signal
import socket
import sys
import tempfile
import time
import traceback
from multiprocessing import reduction

import distance
import paxos
import paxos.sql


def nested(options):
    """Moves plain keys into tuning= and access=."""
    import dataclasses
    import paxos

    options = dict(options)
    tuning = {each.name: options.pop(each.name) for each in dataclasses.fields(paxos.Tuning) if each.name in options}
    if "acl_file" in options:
        options["access"] = paxos.Access(acl_file=options.pop("acl_file"))
    return options | {"tuning": paxos.Tuning(**tuning)}


class Store(paxos.Replicated):
    items: dict[int, bytes]
    taken: int

    def __init__(self) -> None:
        self.items, self.taken = {}, 0

    @paxos.command
    def put(self, key: int, value: bytes) -> None:
        self.items[key] = value
        self.taken += len(value)

    @paxos.query
    def total(self) -> int:
        return self.taken


class CannotRun(Exception):
    pass


def _process(pipe, party, packets, environment_log, path, arguments):
    os.setpgid(0, 0)
    logging.basicConfig(level=logging.INFO if environment_log else logging.CRITICAL + 1, format=f"%(asctime)s {party}: %(message)s")
    if packets:
        reduction.send_handle(pipe, distance.Relay.enter(party), os.getppid())

    async def serve():
        node = arguments and await paxos.Node.open(path, state_machine=Store, kinds={"store": Store, "sql": paxos.sql.Database}, **nested(arguments))
        pipe.send((True, None))
        while True:
            function, more = await asyncio.to_thread(pipe.recv)
            try:
                pipe.send((True, await function(node, *more)))
            except Exception:
                pipe.send((False, traceback.format_exc()))

    with contextlib.suppress(EOFError):
        asyncio.run(serve())
    os._exit(0)


def _free_port(taken=set()):  # below the ports that the kernel gives to outgoing connections
    while True:
        with socket.socket() as probe, contextlib.suppress(OSError):
            if (port := random.randrange(21500, 22000)) not in taken:
                probe.bind(("127.0.0.1", port))
                taken.add(port)
                return port


class Cluster:
    """`each` has options by node. With `packets`, the lines carry IP packets, and can lose them."""

    def __init__(self, each=None, packets=False, **options):
        self.packets = packets or bool(os.environ.get("WAN_PACKETS"))
        if self.packets and not (os.geteuid() == 0 and os.path.exists("/dev/net/tun") and shutil.which("ip")):
            raise CannotRun("this needs root, /dev/net/tun and the program ip")
        self.net = distance.Relay() if self.packets else distance.Proxy()
        # The disk is not the subject, so use memory if possible.
        self.folder = tempfile.mkdtemp(dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None)
        self.options, self.each = options | json.loads(os.environ.get("WAN_OPTIONS", "{}")), each or {}
        self.ports = {i: (_free_port(), _free_port()) for i in (1, 2, 3)}
        self.addresses = {i: self.net.front(i, ports[0]) for i, ports in self.ports.items()}
        self.served = {i: self.net.front(i, ports[1]) for i, ports in self.ports.items()}  # for the client
        self.running = {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for party in list(self.running):
            self.kill(party)
        shutil.rmtree(self.folder, ignore_errors=True)

    def start(self, *parties, bare=False):
        context, host = multiprocessing.get_context("spawn"), "0.0.0.0" if self.packets else "127.0.0.1"
        for i in (parties := parties or (1, 2, 3)):
            arguments = None if bare or not i else {
                "node_id": i, "cluster": self.addresses, "bind": f"{host}:{self.ports[i][0]}", "insecure": True,
                "serve": f"{host}:{self.ports[i][1]}", **self.options, **self.each.get(i, {}),
            }
            pipe, other = context.Pipe()
            process = context.Process(target=_process, args=(other, i, self.packets, os.environ.get("WAN_LOG"), f"{self.folder}/{i}", arguments))
            process.start()
            other.close()
            self.running[i] = process, pipe
            if self.packets:
                self.net.attach(i, reduction.recv_handle(pipe))
        for i in parties:
            self.result(i)
        return self

    def kill(self, party):
        process, _ = self.running.pop(party)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.kill()
        process.join()

    def begin(self, party, function, *arguments):
        self.running[party][1].send((function, arguments))

    def result(self, party):
        good, result = self.running[party][1].recv()
        if not good:
            raise CannotRun(f"party {party}: {result}")
        return result

    def at(self, party, function, *arguments):
        self.begin(party, function, *arguments)
        return self.result(party)

    def lead(self, wanted, name=""):
        """Makes a node the leader of a group, and waits until all running nodes serve. Call it while the lines are fast."""
        nodes = [i for i in self.running if i]
        for _ in range(100):
            if all([self.at(i, _hand_over, wanted, name) for i in nodes]):
                return self
            time.sleep(0.2)
        raise CannotRun(f"node {wanted} has not become the leader")


async def _hand_over(node, wanted, name):
    with contextlib.suppress(paxos.PaxosError):
        group = node.group(name) if name else node
        if (leader := await group.leader()) and leader.node_id == wanted:
            await group.wait_ready(5)
            return True
        if leader and leader.node_id == (await node.status()).node_id:
            await group.admin.transfer(wanted)
    return False


async def status(node):
    return await node.status()


async def total(node):
    return await node.read(Store.total(), consistency="stale")


async def write(node, callers, size, seconds, timeout=30):
    """Each caller writes one value after the other. Returns the outcomes by name, and the times of the good calls."""
    outcomes, times, end = collections.Counter(), [], time.monotonic() + seconds

    async def caller(key):
        while (begun := time.monotonic()) < end:
            try:
                await node.execute(Store.put(key, os.urandom(size)), timeout=timeout)
                outcomes["ok"] += 1
                times.append(time.monotonic() - begun)
            except paxos.PaxosError as error:
                outcomes[type(error).__name__] += 1
                await asyncio.sleep(0.05)

    await asyncio.gather(*map(caller, range(callers)))
    return outcomes, sorted(times)


async def fill(node, count, size):
    """Stores so many values under different keys."""
    for first in range(0, count, 20):
        await node.execute_many([Store.put(key, os.urandom(size)) for key in range(first, min(first + 20, count))])


def run(main):
    """`main` returns what was wrong, or None."""

    def late(*_):
        raise CannotRun("the case has taken too long")

    signal.signal(signal.SIGALRM, late)
    signal.signal(signal.SIGTERM, late)
    signal.alarm(88)
    try:
        wrong = main()
    except Exception as error:
        print("could not run:", error if isinstance(error, CannotRun) else traceback.format_exc(), flush=True)
        os._exit(2)
    print(f"WRONG: {wrong}" if wrong else "right", flush=True)
    sys.stderr.flush()
    os._exit(1 if wrong else 0)


async def _checkpoint(node):
    await node.admin.checkpoint()


def leave_behind(cluster, megabytes, checkpoint):
    """Stops node 3, and writes a state meanwhile. With `checkpoint`, the others then delete their logs; see SHORT_LOG."""
    cluster.start().lead(1).at(1, write, 1, 10, 0.1)
    time.sleep(0.3)
    behind = cluster.at(3, status).chosen
    cluster.kill(3)
    cluster.at(1, fill, megabytes * 20, 50_000)
    for _ in range(20 if checkpoint else 0):
        cluster.at(1, fill, 20, 50_000)
        for i in 1, 2:
            cluster.at(i, _checkpoint)
        time.sleep(0.3)
        if all(cluster.at(i, status).first_instance > behind for i in (1, 2)):
            break
    else:
        if checkpoint:
            raise CannotRun("the nodes have not deleted their logs")
    return cluster.at(1, status).chosen


def catch_up(cluster, instances, seconds):
    """Starts node 3. Returns the seconds until it has applied the instances (None: never), and the bytes that it was sent."""
    before = cluster.net.carried(None, 3)
    cluster.start(3)
    begun = time.monotonic()
    while time.monotonic() < begun + seconds:
        if cluster.at(3, status).applied >= instances:
            return time.monotonic() - begun, cluster.net.carried(None, 3) - before
        time.sleep(0.25)
    return None, cluster.net.carried(None, 3) - before


SHORT_LOG = {"segment_bytes": 1 << 20, "max_value": 1 << 20, "log_hold": 0, "log_budget": 8 << 20, "checkpoints_kept": 1}
