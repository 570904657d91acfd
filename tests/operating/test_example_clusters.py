"""The command lines of the example deployments form a secure cluster, with the files that docs/how-to/deploy.md makes.

Only the addresses and the folders are replaced.
"""

from __future__ import annotations

import os
import re
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from string import Template

import pytest
import yaml

from nodes import DEADLINE
from ports import free_port
from process_cluster import wait_until
from scraping import get
from sources import TOP

PAGE = (TOP / "docs/how-to/deploy.md").read_text()


def arguments(section: str, id_: int) -> str:
    if section == "systemd":
        values = dict(re.findall(r"^(\w+)=(.*)", (TOP / "examples/systemd/paxos.env").read_text(), re.MULTILINE))
        unit = (TOP / "examples/systemd/paxos.service").read_text().replace("\\\n", "")
        return Template(re.findall(r"ExecStart=\S+ (.*)", unit)[0]).substitute(values, NODE_ID=id_)
    pods = next(yaml.safe_load_all((TOP / "examples/kubernetes/paxos.yaml").read_text()))
    line = " ".join(pods["spec"]["template"]["spec"]["containers"][0]["args"]).replace("$(NODE_ID)", str(id_))
    line = line.replace("$(JOIN)", "")
    return re.sub(r"paxos-(\d)\.\$\(DOMAIN\)", r"10.0.0.\1", line).replace("mount=/var/lib/paxos", "mount=/")


@pytest.mark.proof
@pytest.mark.processes
@pytest.mark.parametrize("section", ["systemd", "Kubernetes"])
def test_the_example_forms_a_cluster_that_needs_the_password(tmp_path: Path, section: str) -> None:
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    prepare = PAGE.partition(f"\n## {section}\n")[2].split("```")[1].removeprefix("sh")
    subprocess.run(["bash", "-euc", prepare], cwd=tmp_path, env=environment, check=True)
    ports = {(id_, port): free_port() for id_ in (1, 2, 3) for port in (7101, 6379, 9464)}
    with ExitStack() as stack:
        for id_ in (1, 2, 3):
            line = arguments(section, id_)
            assert re.search(" --(tls|secret)", line), "on loopback, the nodes would also start without TLS"
            for host, port in re.findall(r"([\d.]+):(\d+)", line):
                owner = int(host[-1]) if host.startswith("10.") else id_
                line = line.replace(f"{host}:{port}", f"127.0.0.1:{ports[owner, int(port)]}")
            line = line.replace("/etc/paxos/tls", f"certs/node-{id_ if section == 'systemd' else 1}")
            line = re.sub("/etc/paxos/(secrets/)?", "", line).replace("/var/lib/paxos/data", f"data-{id_}")
            node = subprocess.Popen(["paxos", *line.split()], cwd=tmp_path, env=environment)
            stack.callback(stack.enter_context(node).kill)
        wait_until(
            lambda: all(get(f"127.0.0.1:{ports[n, 9464]}", "/readyz")[0] == 200 for n in (1, 2, 3)), "all are ready"
        )

        trust = ssl.create_default_context(cafile=tmp_path / "certs/ca.crt")
        plain = socket.create_connection(("127.0.0.1", ports[2, 6379]), DEADLINE)
        client = stack.enter_context(
            trust.wrap_socket(plain, server_hostname="10.0.0.2" if section == "systemd" else "paxos")
        )
        client.sendall(b"*1\r\n$6\r\nDBSIZE\r\n")
        assert client.recv(1000).startswith(b"-NOAUTH")
        client.sendall(b"*2\r\n$4\r\nAUTH\r\n$64\r\n%b\r\n" % (tmp_path / "password").read_bytes().strip())
        assert client.recv(1000) == b"+OK\r\n"
