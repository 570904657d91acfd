"""The settings of the example deployments form a secure cluster, with the files that the how-to pages make.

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

import pytest
import yaml

from nodes import DEADLINE
from ports import free_port
from process_cluster import wait_until
from scraping import get
from sources import TOP

STEPS = {
    "systemd": (TOP / "docs/how-to/run.md").read_text().partition("\n## Prepare the files\n")[2],
    "Kubernetes": (TOP / "docs/how-to/deploy.md").read_text().partition("\n## Kubernetes\n")[2],
}


def settings(section: str, id_: int) -> str:
    """Returns the file of the example, with all its services enabled."""
    if section == "systemd":
        text = (TOP / "examples/node.toml").read_text().replace("node_id = 1", f"node_id = {id_}")
        text = text.replace('"tls"', f'"certs/node-{id_}"')
    else:
        text = (TOP / "examples/kubernetes/paxos.yaml").read_text().replace("$(PAXOS_NODE_ID)", str(id_))
        text = re.sub(r"paxos-(\d)\.\$\(DOMAIN\)", r"10.0.0.\1", text).replace("value: /var/lib/paxos}", "value: /}")
        text = text.replace("/etc/paxos/tls", "certs/node-1").replace("/etc/paxos/secrets/", "")
    return re.sub(r"#(?=\S)", "", text).replace("/var/lib/paxos/data", f"data-{id_}")


def command(section: str, id_: int, text: str, folder: Path) -> tuple[list[str], dict[str, str]]:
    """Returns the arguments and the variables of a node."""
    if section == "systemd":
        (folder / f"{id_}.toml").write_text(text)
        line = re.findall(r"ExecStart=\S+ (.*)", (TOP / "examples/systemd/paxos.service").read_text())[0]
        return line.replace("/etc/paxos/node.toml", f"{id_}.toml").split(), {}
    container = next(yaml.safe_load_all(text))["spec"]["template"]["spec"]["containers"][0]
    return container["args"], {each["name"]: each.get("value", str(id_)) for each in container["env"]}


@pytest.mark.proof
@pytest.mark.processes
@pytest.mark.parametrize("section", ["systemd", "Kubernetes"])
def test_the_example_forms_a_cluster_that_needs_the_password(tmp_path: Path, section: str) -> None:
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    prepare = STEPS[section].split("```")[1].removeprefix("sh")
    subprocess.run(["bash", "-euc", prepare], cwd=tmp_path, env=environment, check=True)
    ports = {(id_, port): free_port() for id_ in (1, 2, 3) for port in (7101, 7201, 6379, 9464)}
    (tmp_path / "shop.py").write_text("from paxos.cli.demo_app import Shop")
    with ExitStack() as stack:
        for id_ in (1, 2, 3):
            text = settings(section, id_)
            assert re.search("\ntls =|PAXOS_SECRET", text), "on loopback, the nodes would also start without TLS"
            for host, port in re.findall(r"(\d[\d.]+):(\d+)", text):
                owner = int(host[-1]) if host.startswith("10.") else id_
                text = text.replace(f"{host}:{port}", f"127.0.0.1:{ports[owner, int(port)]}")
            arguments, variables = command(section, id_, text, tmp_path)
            variables["PAXOS_AUTO_INIT"] = "false"  # as with the addresses of the example
            node = subprocess.Popen(["paxos", *arguments], cwd=tmp_path, env=environment | variables)
            stack.callback(stack.enter_context(node).kill)
        probes = [f"127.0.0.1:{ports[n, 9464]}" for n in (1, 2, 3)]
        wait_until(lambda: all("not formed" in get(at, "/readyz")[1] for at in probes), "all wait for init")
        assert all(get(at, "/healthz")[0] == 200 for at in probes)
        init = ["paxos", "init", *(f"--config={file}" for file in arguments[1:])]
        subprocess.run(init, cwd=tmp_path, env=environment | variables, check=True)
        wait_until(
            lambda: all(get(f"127.0.0.1:{ports[n, 9464]}", "/readyz")[0] == 200 for n in (1, 2, 3)), "all are ready"
        )

        trust = ssl.create_default_context(cafile=tmp_path / "certs/ca.crt")
        for port in (6379, 7201):
            plain = socket.create_connection(("127.0.0.1", ports[2, port]), DEADLINE)
            client = stack.enter_context(
                trust.wrap_socket(plain, server_hostname="10.0.0.2" if section == "systemd" else "paxos")
            )
            client.sendall(b"*1\r\n$4\r\nPING\r\n")
            assert client.recv(1000).startswith(b"-NOAUTH")
            client.sendall(b"*2\r\n$4\r\nAUTH\r\n$64\r\n%b\r\n" % (tmp_path / "password").read_bytes().strip())
            assert client.recv(1000) == b"+OK\r\n"
