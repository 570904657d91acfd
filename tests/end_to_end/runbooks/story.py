"""The steps of an operator who follows the two pages, and the checks after them.

``block(QUOTE)`` is the block of a page that has this quote. The other commands cause a mishap, check a result, or do what a
page says in words.
"""

import re
import secrets
import shlex
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

from end_to_end.runbooks import blocks
from end_to_end.runbooks.blocks import block
from end_to_end.runbooks.machines import (
    PYTHON,
    Machine,
    make_network,
    prometheus,
    run,
    start,
    start_bucket,
    succeeds,
    transcript,
    until,
)
from fences import parse
from sources import TOP

AS_NODE = "sudo -u paxos paxos {} -c /etc/paxos/node.toml"
BANK = parse((TOP / "docs/tutorial.md").read_text(), "tutorial.md")[0].code
#: The second release takes a fee of 1 for each deposit.
BANK_WITH_FEE = BANK.replace("balance += amount", "balance += amount - 1")
#: Other programs on the host cause the first two alerts, and the story's own restarts the third.
EXPECTED_ALERTS = "PaxosLowDiskSpace|PaxosSlowDisk|PaxosFrequentElections"


class Story:
    def __init__(self, boot: Callable[[int], Machine], wheel: str) -> None:
        self.boot, self.wheel = boot, wheel
        self.machines: list[Machine] = []
        self.secret = secrets.token_hex(8)  # too short for the filter of random strings
        self.settings = block("node_id = 1")
        self.desk = Path("desk").absolute()
        self.desk.mkdir()

    @property
    def first(self) -> Machine:
        return self.machines[0]

    def at_desk(self, script: str) -> str:
        return run("desk", script, cwd=self.desk)

    def python(self, code: str) -> str:
        (self.desk / "program.py").write_text(code)
        return self.at_desk("python -B program.py").strip()

    def ask(self, call: str) -> str:
        """Returns the result of an expression with the client of run.md."""
        connect = block("connect_sync").partition("    client.execute")[0]
        return self.python(f"{connect}    print({call})")

    def deposit(self, amount: int) -> int:
        return int(self.ask(f"client.execute(Bank.deposit('alice', {amount}), timeout=60)"))

    def sql(self, statements: str) -> str:
        return self.first.run(AS_NODE.format(f"sql shop {shlex.quote(statements)}"))

    def wait_until_healthy(self) -> None:
        credentials = ["--password-file", f"{self.desk}/password", "--tls-ca", f"{self.desk}/certs/ca.crt"]
        until(lambda: succeeds("paxos", "status", "--at", "10.0.0.1:7201", *credentials), "the cluster is healthy")

    def send_release(self, machine: Machine) -> None:
        (self.desk / "node.toml").write_text(self.settings.replace("node_id = 1", f"node_id = {machine.id}"))
        machine.receive(*(self.desk / name for name in ("bank.py", "node.toml", "archive.env")))

    def set_up_machines(self) -> None:
        def install(machine: Machine) -> None:
            machine.receive(self.desk / "password", self.desk / "store-ca.crt", TOP / "examples/systemd/paxos.service")
            machine.receive(self.desk / f"certs/node-{machine.id}", to="certs")
            blanks = ("python3.15", PYTHON), ("SOURCE", self.wheel), ("node-1", f"node-{machine.id}")
            machine.run(block("-m venv", *blanks))

        self.machines = [self.boot(id_) for id_ in (1, 2, 3)]
        for machine in self.machines:
            self.send_release(machine)
        with ThreadPoolExecutor(3) as threads:
            list(threads.map(install, self.machines))

    def start_nodes(self) -> None:
        for machine in self.machines:
            assert "s3://backups/bank can be listed" in machine.run(block("enable --now"))

    def restart_one_by_one(self) -> None:
        for machine in self.machines:
            self.send_release(machine)
            self.wait_until_healthy()
            machine.run(block("sudo -u paxos paxos status -c /etc/paxos/node.toml\n"))
            machine.run(block("--retry-delay"))
        self.wait_until_healthy()

    def move_new_directories(self) -> None:
        for machine in self.machines:
            machine.run(block("sudo systemctl stop paxos\n"))
        self.first.run(block("tar --create"))
        for machine in self.machines:
            file = f"node-{machine.id}.tar"
            machine.receive((self.first.home / file).rename(self.desk / file))
            # The first node starts without a majority.
            machine.run(block("tar --extract", ("node-1.tar", file), ("paxos/1", f"paxos/{machine.id}")))
        self.wait_until_healthy()

    def check_journals(self) -> None:
        for machine in self.machines:
            transcript.append(everything := machine.journal())
            warnings = machine.journal("-p", "warning")
            assert " INFO " in everything
            assert " INFO " not in warnings
            assert all(line in warnings for line in everything.splitlines() if re.search(" (WARNING|ERROR) ", line))
        assert self.secret not in "".join(transcript)

    # -- the chapters

    def prepare(self) -> None:
        make_network()
        (self.desk / "store-ca.crt").write_bytes(start_bucket(self.secret).read_bytes())
        (self.desk / "archive.env").write_text(block("AWS_ENDPOINT_URL", ("=SECRET", f"={self.secret}")))
        (self.desk / "bank.py").write_text(BANK)
        assert block('archive = "s3://backups/bank?credentials=archive.env"\n') in self.settings
        self.at_desk(block("paxos certs certs"))
        self.set_up_machines()

    def start_with_wrong_settings(self) -> None:
        undo = "sudo systemctl stop paxos; sudo cp node.toml /etc/paxos"
        for edit, reason in {
            "s/^metrics/metrix/": "unknown setting metrix",
            "s/archive.env/missing.env/": "credentials of the archive cannot be read",
            "s/0.0.0.0:7201/10.0.0.77:7201/": "10.0.0.77:7201",
        }.items():
            self.first.run(f"sudo sed -i '{edit}' /etc/paxos/node.toml")
            self.first.run("sudo systemctl start paxos", fails=True)
            until(lambda reason=reason: reason in self.first.journal("-p", "warning"), "the journal has the reason")
            self.first.run(undo)
        self.first.run(
            """echo 'join = "10.0.0.2:7101"' | sudo tee -a /etc/paxos/node.toml; sudo systemctl start paxos"""
        )
        until(lambda: "join" in self.first.journal("-p", "warning"), "the node warns that it waits to join")
        assert "infinity" in self.first.run("systemctl show paxos --property TimeoutStartUSec")
        self.first.run(undo)

    def install(self) -> None:
        self.start_nodes()
        init, status = block("paxos init").splitlines()
        self.first.run(init)
        self.wait_until_healthy()  # a person needs a moment to type the next command
        self.first.run(status)
        assert self.python(block("connect_sync")) == "10"
        self.at_desk(block("--password-file"))
        self.at_desk(f"cp {TOP}/examples/monitoring/{{prometheus,alerts}}.yml .")
        start("prometheus", block("prometheus --config"), self.desk)
        until(lambda: len(prometheus("paxos_ready == 1")) == 3, "Prometheus sees three ready nodes")

    def deploy_and_roll_back(self) -> None:
        (self.desk / "bank.py").write_text(BANK_WITH_FEE)
        self.restart_one_by_one()
        assert self.deposit(30) == 39
        (self.desk / "bank.py").write_text(BANK)
        # The next chapters need these services.
        self.settings += 'databases = ["shop"]\nredis.bind = "127.0.0.1:6379"\n'
        self.restart_one_by_one()
        assert self.deposit(1) == 40

    def undo_mistakes(self) -> None:
        def fill_in(quote: str) -> str:
            """Runs the first line of a block, and returns the block with the last instance that this line prints."""
            instance = int(re.findall(r"(?m)^ *(\d+)\.\d", self.first.run(block(quote).splitlines()[0]))[-1])
            return re.sub("8172[34]", lambda found: str(instance + int(found[0]) - 81723), block(quote))

        assert "the main state machine" in self.first.run(block("backup list"))
        assert self.deposit(-40) == 0
        self.first.run(fill_in("--as old"))
        assert self.ask("client.group('old').read(Bank.balance('alice'))") == "40"
        self.ask("client.drop_group('old')")
        assert self.deposit(40) == 40

        self.first.python("import redis; live = redis.Redis(); live.set('lost', 'found'); live.delete('lost')")
        self.first.run(fill_in("--group redis"))
        self.first.python(block("import redis"))
        assert "found" in self.first.python("import redis; print(redis.Redis().get('lost'))")

        self.sql("create table orders (id integer primary key, item); insert into orders values (1, 'teapot')")
        self.sql("delete from orders")
        self.first.run(fill_in("sql export"))
        assert "teapot" in self.sql("select item from orders")

    def make_backups(self) -> None:
        self.first.run(block("backup create -c /etc/paxos/node.toml /srv"))
        self.first.run("sudo rm -r /srv/paxos/new")
        self.first.run(block("--partial"))
        self.moment = datetime.now(UTC)
        assert self.deposit(2) == 42
        self.first.run(block("sudo -u paxos paxos inspect verify --trial -c /etc/paxos/node.toml\n"))

    def lose_all_disks(self) -> None:
        self.check_journals()
        while self.machines:
            self.machines.pop().destroy()
        self.set_up_machines()
        down = 'ALERTS{alertname="PaxosNodeDown", alertstate="firing"}'
        until(lambda: len(prometheus(down)) == 3, "an alert fires for each node")
        self.start_nodes()
        self.first.run(block("backup list"))
        self.first.run(block("--copy --before", ("2026-12-27T09:00Z", self.moment.isoformat())))
        self.move_new_directories()
        assert self.deposit(1) == 43
        assert self.python(block("connect_sync")) == "43"  # the cluster still knows the key of this payment
        assert "teapot" in self.sql("select item from orders")
        assert "found" in self.first.python("import redis; print(redis.Redis().get('lost'))")

    def recover(self) -> None:
        for machine in self.machines:
            machine.run("sudo systemctl stop paxos")
        for machine in self.machines:
            run("host", f"mkdir -p m1/backup; cp -a {machine.name}/var/lib/paxos/data m1/backup/{machine.id}")
        self.first.run(
            "sudo cp -a /backup/2 /mnt/node2; sudo chown -R paxos: /backup /mnt/node2; sudo rmdir /srv/paxos/new"
        )
        self.first.run(block("--copies"), typed="y\n")
        self.first.run("sudo rm -r /srv/paxos/new")
        self.first.run(block("/mnt/node2"), typed="y\n")
        self.move_new_directories()
        assert self.deposit(1) == 44

    def end(self) -> None:
        self.first.run(block("sudo -u paxos paxos inspect verify --trial -c /etc/paxos/node.toml\n"))
        until(lambda: len(prometheus("paxos_ready == 1")) == 3, "Prometheus sees three ready nodes")
        until(
            lambda: not prometheus(f'ALERTS{{alertstate="firing", alertname!~"{EXPECTED_ALERTS}"}}'), "no alert fires"
        )
        self.check_journals()
        assert [str(each) for each in blocks.ALL if each.reason == blocks.MARK and each not in blocks.used] == []


def main(root: Path, wheels: Path, *cgroups: Path) -> None:
    wheel = f"/wheels/{next(wheels.glob('cypaxos-*.whl')).name}"
    story, begun = Story(lambda id_: Machine(id_, root, wheels, cgroups), wheel), time.monotonic()
    try:
        for chapter in (
            story.prepare, story.start_with_wrong_settings, story.install, story.deploy_and_roll_back, story.undo_mistakes,
            story.make_backups, story.lose_all_disks, story.recover, story.end,
        ):  # fmt: skip
            print(f"\n== {chapter.__name__.replace('_', ' ')}, after {time.monotonic() - begun:.0f} s")
            chapter()
    except Exception:
        for machine in story.machines:
            print(f"\n== the journal of {machine.name}\n{machine.journal('--lines=30')}")
        for log in Path().glob("*.log"):
            print(f"\n== {log}\n{log.read_text()[-2000:]}")
        raise
    print(f"\n{len(blocks.used)} blocks have run in {time.monotonic() - begun:.0f} s, and all results are right")


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
