"""Sentry's SDK wraps ``Thread.start``, ``Thread.run``, logging and ``sqlite3`` for the whole process."""

import subprocess
import sys

import pytest

from fences import parse
from ports import free_port
from sources import TOP

pytestmark = pytest.mark.processes

IN_MEMORY = """
import asyncio, sys
import sentry_sdk
from sentry_sdk.transport import Transport

events = []

class Memory(Transport):
    def capture_envelope(self, envelope):
        events.extend(filter(None, [envelope.get_event()]))

sentry_sdk.init(dsn="http://key@127.0.0.1:1/1", transport=Memory, traces_sample_rate=1.0)
"""

PROGRAM = """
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

TRACED = """
from contextlib import suppress
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

trace.set_tracer_provider(provider := TracerProvider())
provider.add_span_processor(SimpleSpanProcessor(exporter := InMemorySpanExporter()))
folder, address = sys.argv[1:]
options = dict(node_id=1, cluster={1: address}, state_machine=Bank, serve=f"unix:{folder}/socket")
with paxos.SyncNode.open(f"{folder}/data", **options), paxos.connect_sync(options["serve"], context=present_trace) as client:
    for name, request in {
        "first": lambda: print(client.execute(Bank.deposit("ada", 10), key="k")),
        "retry": lambda: print(client.execute(Bank.deposit("ada", 10), key="k")),
        "mistake": lambda: client.execute(Bank.deposit("ada", 0)),
        "bug": lambda: client.read(Bank.balance("bob"), timeout=60),
    }.items():
        with trace.get_tracer("web").start_as_current_span(name), suppress(ValueError, KeyError):
            request()

spans = {span.context.span_id: span for span in exporter.get_finished_spans()}
for span in spans.values():
    if span.parent:
        print(span.name, "in", spans[span.parent.span_id].name, span.status.status_code.name)
for event in events:
    (error,) = event["exception"]["values"]
    functions = [frame["function"] for frame in error["stacktrace"]["frames"]]
    caller = spans[int(event["contexts"]["caller"]["traceparent"].split("-")[2], 16)].name
    print(error["type"], "of", event["tags"]["call"], "in", caller, "balance" in functions)
"""


def run(program, folder):
    command = [sys.executable, "-c", IN_MEMORY + program, folder, f"127.0.0.1:{free_port()}"]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)


def test_the_hooks_of_the_guide_make_spans_and_reports(tmp_path):
    blocks = parse((TOP / "docs/how-to/monitor.md").read_text(), "monitor.md")
    ran = run(next(block.code for block in blocks if "paxos.around" in block.code) + TRACED, tmp_path)
    assert ran.stdout.splitlines() == [
        "10",
        "10",
        "Bank.deposit in first UNSET",
        "Bank.deposit in mistake ERROR",
        "Bank.balance in bug ERROR",
        "KeyError of Bank.balance in bug True",
    ], ran.stderr


def test_nodes_and_clients_work_after_sentry_has_started(tmp_path):
    ran = run(PROGRAM, tmp_path)
    assert ran.stdout.splitlines() == ["7", "7", "['the end']"], ran.stderr
