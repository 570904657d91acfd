"""Sentry's SDK wraps ``Thread.start``, ``Thread.run``, logging and ``sqlite3`` for the whole process."""

import subprocess
import sys

import pytest

from ports import free_port

pytestmark = pytest.mark.processes

PROGRAM = """
import asyncio, sys
import sentry_sdk
from sentry_sdk.transport import Transport

events = []

class Memory(Transport):
    def capture_envelope(self, envelope):
        events.extend(filter(None, [envelope.get_event()]))

sentry_sdk.init(dsn="http://key@127.0.0.1:1/1", transport=Memory, traces_sample_rate=1.0)

import paxos, paxos.sql
from paxos.recipes import Counter

folder, address = sys.argv[1:]
served = f"unix:{folder}/socket"
options = dict(node_id=1, cluster={1: address}, state_machine=Counter, kinds={"sql": paxos.sql.Database}, serve=served)

with paxos.SyncNode.open(f"{folder}/data", **options) as node, paxos.connect_sync(served) as client:
    Counter.on(node, "visits").add(1)
    Counter.on(client, "visits").add(2)
    node.admin.checkpoint()
    client.create_group("shop", kind="sql", timeout=60)
    db = paxos.sql.connect(served, "shop")
    db.executescript("create table orders (number); insert into orders values (7)")
    print(*db.execute("select * from orders").fetchone())
    db.close()

async def main():
    async with paxos.Node.open(f"{folder}/data", **options) as node, paxos.connect(served) as client:
        await Counter.on(node, "visits").add(4)
        print(await Counter.on(client, "visits").total())

asyncio.run(main())
sentry_sdk.capture_message("the end")
print([event.get("message") or event for event in events])
"""


def test_nodes_and_clients_work_after_sentry_has_started(tmp_path):
    command = [sys.executable, "-c", PROGRAM, tmp_path, f"127.0.0.1:{free_port()}"]
    ran = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert ran.stdout.splitlines() == ["7", "7", "['the end']"], ran.stderr
