"""A node of PySyncObj that understands the messages of ``paxos.cli.bench_worker``.

Each callback makes the next call, so the load needs no hand-over between threads. The file does not import ``paxos``,
which would count as memory of this node.
"""

import json
import math
import sys
import threading
import time
from functools import partial

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated


class Echo(SyncObj):
    @replicated
    def propose(self, value: bytes) -> int:
        return len(value)


def say(event: str, **fields: object) -> None:
    print(json.dumps({"event": event, **fields}), flush=True)


def run_load(node: Echo, clients: int, value_size: int, seconds: float, warmup: float, **_: object) -> None:
    value = b"v" * value_size
    samples: list[float] = []
    stopped = threading.Semaphore(0)
    start = end = math.inf

    def call() -> None:
        node.propose(value, callback=partial(done, time.perf_counter()))

    def done(began: float, result: int, reason: int) -> None:
        now = time.perf_counter()
        if reason != FAIL_REASON.SUCCESS:
            say("failed", error=f"a call failed with FAIL_REASON {reason}")
        if now > end or reason != FAIL_REASON.SUCCESS:
            stopped.release()
            return
        if now > start:
            samples.append((now - began) * 1000)
        call()

    for _client in range(clients):
        call()
    time.sleep(warmup)
    say("opened")
    sys.stdin.readline()  # the message "measure"
    start = time.perf_counter()
    time.sleep(seconds)
    end = time.perf_counter()
    say("closed")
    for _client in range(clients):
        if not stopped.acquire(timeout=15):
            sys.exit("a call did not end within 15 s")
    samples.sort()
    shares = {"p50_ms": 0.5, "p95_ms": 0.95, "p99_ms": 0.99, "max_ms": 1}
    times = {name: samples[math.ceil(len(samples) * share) - 1] for name, share in shares.items() if samples}
    say("result", result={"values": len(samples), "seconds": end - start, **times})


def main(node_id: int, cluster: dict[str, str], data: str, **_: object) -> None:
    ids = {address: int(number) for number, address in cluster.items()}
    settings = SyncObjConf(
        journalFile=data,
        # With the default periods, a call takes 100 ms.
        autoTickPeriod=0.001,
        appendEntriesPeriod=0.001,
        connectionRetryTime=0.05,
        sendBufferSize=1 << 20,
        recvBufferSize=1 << 20,
    )
    node = Echo(cluster.pop(str(node_id)), list(cluster.values()), settings)
    say("open")
    for message in map(json.loads, sys.stdin):
        if message["do"] == "load":
            run_load(node, **message["options"])
        else:
            leader = ids.get(str(node.getStatus()["leader"]), 0)
            say("status", status={"leader_id": leader, "role": "leader" if leader == node_id else "follower"})


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
