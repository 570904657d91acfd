"""No case, but a yardstick: etcd (3.4, on the PATH) with default timers, on the same lines. Needs root.
Prints its idle traffic, the useful share of a thin link, and how it takes the burst and the single large value of the cases.
"""
import asyncio
import base64
import http.client
import json
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from common import Cluster, run


def call(path, timeout=30, **body):
    try:
        connection = http.client.HTTPConnection("127.0.0.1", 2379, timeout=timeout)
        connection.request("POST", f"/v3/{path}", json.dumps(body))
        answer = connection.getresponse()
        return json.load(answer) if answer.status == 200 else None
    except OSError:
        return None


async def start(_, me, folder):
    urls = {i: f"http://10.77.0.{i + 10}:2380" for i in (1, 2, 3)}
    subprocess.Popen(
        ["etcd", f"--name=n{me}", f"--data-dir={folder}/{me}", f"--listen-peer-urls={urls[me]}", f"--initial-advertise-peer-urls={urls[me]}",
         "--initial-cluster=" + ",".join(f"n{i}={url}" for i, url in urls.items())],
        stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )


async def leads(_):
    answer = call("maintenance/status", 2)
    return answer and (answer.get("leader") == answer["header"]["member_id"], answer["raftTerm"])


async def write(_, callers, size, seconds):
    """Returns the values that were acknowledged within the time, and the failed calls."""
    end, value = time.monotonic() + seconds, base64.b64encode(os.urandom(size)).decode()

    def caller(_):
        good = bad = 0
        while time.monotonic() < end:
            done = call("kv/put", key="YQ==", value=value)
            good, bad = good + bool(done and time.monotonic() < end), bad + (not done)
        return good, bad

    with ThreadPoolExecutor(callers) as pool:
        return [sum(column) for column in zip(*pool.map(caller, range(callers)))]


async def reads(_):
    await asyncio.sleep(3)
    begun = failed = time.monotonic()
    while time.monotonic() < min(failed + 4, begun + 20):
        if not call("kv/range", 1, key="Yg=="):
            failed = time.monotonic()
        await asyncio.sleep(0.1)
    return round(failed - begun, 1)


def main():
    with Cluster(packets=True).start(bare=True) as cluster:
        net = cluster.net
        for i in 1, 2, 3:
            cluster.at(i, start, i, cluster.folder)
        while not (found := [i for i in (1, 2, 3) if (cluster.at(i, leads) or [0])[0]]):
            time.sleep(0.5)
        leader, other = found[0], found[0] % 3 + 1
        net.mesh(rtt=0.02)
        time.sleep(4)
        before = net.carried()
        time.sleep(10)
        print(f"idle: {(net.carried() - before) / 10 * 2.592e-3:.0f} GB a month")
        net.mesh(rtt=0.04, mbit=10)
        for writer in leader, other:
            good, bad = cluster.at(writer, write, 32, 10_000, 10)
            print(f"thin link, callers at the {'leader' if writer == leader else 'other node'}: {good / 1250:.0%} of the rate, {bad} failed")
        net.mesh(rtt=0.04, mbit=5)
        cluster.begin(other, reads)
        print("burst: good and failed writes", cluster.at(leader, write, 16, 50_000, 3), "; reads failed for", cluster.result(other), "s")
        net.mesh(rtt=0.04, mbit=2)
        before, begun = cluster.at(leader, leads), time.monotonic()
        bad = cluster.at(leader, write, 1, 900_000, 0.1)[1]
        print(f"900 KB at 2 Mbit/s: {bad} failed, {time.monotonic() - begun:.1f} s; (leads, term) {before} -> {cluster.at(leader, leads)}")


if __name__ == "__main__":
    run(main)
