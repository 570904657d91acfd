"""Background tasks, as with Celery, but without a broker. If a worker dies, another one does its task.

python worker.py unix:/run/app/paxos.sock     a worker; the service has opened a node with the state machine `Queue`
python examples/worker.py --demo              a node, a worker that dies, and one that does not
"""

import asyncio
import logging
import os
import subprocess
import sys
import tempfile

import paxos
from paxos.recipes import Queue


def send_mail(to: str) -> None:
    if os.environ.get("DIE"):
        os._exit(1)
    print("mail to", to, flush=True)


async def work(address: str) -> None:
    async with paxos.connect(address) as node:
        mails = Queue.on(node, "mails", visibility=1)  # a task comes back one second after the death of its worker
        while True:
            try:
                async with mails.job() as job:
                    await asyncio.to_thread(send_mail, job.item)
            except Exception:  # the task gets another attempt after a pause, or the cluster is not available
                logging.exception("a task has failed")


def demo() -> None:
    with tempfile.TemporaryDirectory() as data:
        serve, cluster = f"unix:{data}/paxos.sock", {1: "127.0.0.1:27178"}
        with paxos.SyncNode.open(f"{data}/1", node_id=1, cluster=cluster, state_machine=Queue, serve=serve) as node:
            left = {"ada", "grace"}
            for to in sorted(left):
                Queue.on(node, "mails").put(to, key=f"welcome {to}")
            command = [sys.executable, __file__, serve]
            subprocess.run(command, env={**os.environ, "DIE": "1"}, check=False)
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as worker:
                assert worker.stdout is not None
                while left:
                    line = worker.stdout.readline()
                    print(line, end="")
                    left.discard(line.split()[-1])
                worker.terminate()


if __name__ == "__main__":
    if sys.argv[1:] == ["--demo"]:
        demo()
    else:
        asyncio.run(work(sys.argv[1]))
