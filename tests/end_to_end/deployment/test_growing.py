"""Follows docs/how-to/groups.md. Only the addresses, the folders, sudo and systemd are replaced."""

import os
import re
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest

import paxos
from paxos import recipes
from ports import free_port
from process_cluster import DEADLINE, wait_until
from sources import TOP

UNIT = (TOP / "examples/systemd/paxos@.service").read_text()


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", (TOP / "docs/how-to" / page).read_text(), re.DOTALL)


def test_the_template_has_the_settings_of_the_single_unit() -> None:
    single = re.sub(r"( --node-id)?[ -]%i", "", UNIT).replace("nodes.toml", "node.toml")
    assert single.splitlines()[1:] == (TOP / "examples/systemd/paxos.service").read_text().splitlines()[1:]
    folder = re.findall(r"\nStateDirectory=(.*)", UNIT)[0].replace("%i", "{node_id}")
    assert f'path = "/var/lib/{folder}/' in blocks("groups.md", "toml")[1]


@pytest.mark.long
@pytest.mark.nightly
@pytest.mark.processes
def test_a_client_of_three_nodes_reaches_the_groups_on_six(tmp_path: Path) -> None:
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    address = cache(lambda machine, port: f"127.0.0.1:{free_port()}")

    def local(text: str, machine: int) -> str:
        text = re.sub(
            r"(?:10.0.0.(\d)|0.0.0.0|127.0.0.1):(\d+)", lambda at: address(int(at[1] or machine), at[2]), text
        )
        text = re.sub(r"/etc/paxos|/etc/systemd/system|/var/lib", f"{tmp_path}/{machine}", text)
        text = re.sub(r"sudo systemctl.*|sudo (-u paxos )?|--group paxos ", "", text)
        text = re.sub(r's3://[^"]+', f"{tmp_path}/archive", text)
        return re.sub(r"--host [^;]+", "--host 127.0.0.1", text)

    def run(text: str, machine: int = 1) -> None:
        command = ["bash", "-euc", local(text, machine)]
        subprocess.run(command, input=b"y\n", cwd=tmp_path, env=environment, check=True)

    def start(arguments: str, machine: int) -> None:
        command = ["paxos", *local(arguments, machine).split(), f"--set=zone={machine}", "--set=auto_init=false"]
        stack.callback(stack.enter_context(subprocess.Popen(command, env=environment)).kill)

    def connect(machine: int) -> paxos.SyncClient:
        credentials = {"password": (tmp_path / "password").read_text().strip(), "tls_ca": tmp_path / "certs/ca.crt"}
        return stack.enter_context(paxos.connect_sync(address(machine, "7201"), timeout=DEADLINE, **credentials))

    certify, install, rebalance, shrink = blocks("groups.md", "sh")
    kinds, shared = blocks("groups.md", "toml")
    (tmp_path / "paxos@.service").write_text(UNIT)
    (tmp_path / "bank.py").write_text("from paxos.recipes import Counter as Bank")
    run(blocks("run.md", "sh")[0])
    with ExitStack() as stack:
        for machine in 1, 2, 3:
            run(
                f"mkdir -p archive {machine}; cp -p password bank.py {machine}; cp -pr certs/node-{machine} {machine}/tls"
            )
            text = blocks("run.md", "toml")[0].replace("node_id = 1", f"node_id = {machine}")
            (tmp_path / f"{machine}/node.toml").write_text(local(text, machine) + kinds)
            start("run /etc/paxos/node.toml", machine)
        client, *_ = map(connect, (1, 2, 3))
        run("paxos init -c /etc/paxos/node.toml")
        groups = [client.create_group(name, kind="tenant", timeout=DEADLINE) for name in "abcd"]
        counters = [recipes.Counter.on(group, "calls", timeout=DEADLINE) for group in groups]
        assert [counter.add(1) for counter in counters] == [1] * 4

        run(certify)
        for machine, id_ in enumerate("456", 1):
            (tmp_path / "nodes.toml").write_text(local(shared.replace("{node_id}", id_), machine))
            own = re.sub(r"(?<!64)4\b", id_, install).replace("10.0.0.1", f"10.0.0.{machine}")
            before, after = own.split(f"sudo systemctl enable --now paxos@{id_}")
            run(before, machine)
            start(re.findall(r"ExecStart=\S+ (.*)", UNIT)[0].replace("%i", id_), machine)
            run(after, machine)
        wait_until(lambda: len(client.members().voters) == 6, "all nodes vote")
        run(rebalance)

        places = [group.voters for group in client.groups()]
        assert all(sorted(node % 3 for node in voters) == [0, 1, 2] for voters in places)
        assert Counter(node for voters in places for node in voters) == dict.fromkeys(range(1, 7), 2)
        assert [counter.add(1) for counter in counters] == [2] * 4

        run(shrink)
        assert {group.voters for group in client.groups()} == {(1, 2, 3)}
        assert [counter.add(1) for counter in counters] == [3] * 4
