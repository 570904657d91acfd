"""A nightly job that only one machine does, although all machines have it in their crontab:

    0 3 * * *   python cron.py unix:/run/app/paxos.sock

The service on each machine has opened a node with the state machine `Dict`, and serves it at this address. The first machine
that writes today's date into the dict does the job.

    python examples/cron.py --demo     a node, and three machines at the same moment
"""

import datetime
import subprocess
import sys
import tempfile

import paxos
from paxos.recipes import Dict


def back_up() -> None:
    print("this machine makes the backup", flush=True)


def run(address: str) -> None:
    today = datetime.date.today()
    with paxos.connect_sync(address) as node:
        jobs = Dict.on(node)
        last = jobs.get("backup")
        if last != today and jobs.compare_and_set("backup", last, today):
            back_up()


def demo() -> None:
    with tempfile.TemporaryDirectory() as data:
        serve = f"unix:{data}/paxos.sock"
        with paxos.SyncNode.open(
            f"{data}/1", node_id=1, cluster={1: "127.0.0.1:27177"}, state_machine=Dict, serve=serve
        ) as node:
            node.wait_ready(timeout=30)
            machines = [subprocess.Popen([sys.executable, __file__, serve]) for _ in range(3)]
            assert [machine.wait(30) for machine in machines] == [0, 0, 0]
            print("last backup:", Dict.on(node).get("backup"))


if __name__ == "__main__":
    if sys.argv[1:] == ["--demo"]:
        demo()
    else:
        run(sys.argv[1])
