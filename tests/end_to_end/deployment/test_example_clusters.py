"""The settings of the example deployments bootstrap a secure cluster, with the files that the how-to pages make.

Only the addresses and the folders are replaced.
"""

import os
import re
import shlex
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import yaml

from buckets import Proxy
from fences import parse
from nodes import DEADLINE
from ports import free_port
from process_cluster import wait_until
from scraping import get
from sources import TOP

STEPS = {
    "systemd": (TOP / "docs/how-to/run.md").read_text().partition("\n## Prepare the files\n")[2],
    "Kubernetes": (TOP / "docs/how-to/deploy.md").read_text().partition("\n## Kubernetes\n")[2],
}
KUBECTL_EXEC = """kubectl() (
    [ "$2" != --stdin ] || shift
    id=${2#paxos-} && shift 3 && . "./env-$id" && exec "${@/#\\/var\\/lib\\/paxos/volume-$id}"
)"""


def settings(section: str, id_: int) -> str:
    """Returns the file of the example, with all its services enabled."""
    if section == "systemd":
        text = (TOP / "examples/node.toml").read_text().replace("node_id = 1", f"node_id = {id_}")
        text = text.replace('"tls"', f'"certs/node-{id_}"')
    else:
        text = (TOP / "examples/kubernetes/paxos.yaml").read_text().replace("$(PAXOS_NODE_ID)", str(id_))
        text = re.sub(r"paxos-(\d)\.\$\(DOMAIN\)", r"10.0.0.\1", text).replace("value: /var/lib/paxos}", "value: /}")
        text = text.replace("/etc/paxos/tls", "certs/node-1").replace("/etc/paxos/secrets/", "")
    return re.sub(r"#(?=\S)", "", text)


def command(section: str, id_: int, text: str, folder: Path) -> tuple[list[str], dict[str, str]]:
    """Returns the arguments and the variables of a node."""
    if section == "systemd":
        (folder / f"{id_}.toml").write_text(text)
        line = re.findall(r"ExecStart=\S+ (.*)", (TOP / "examples/systemd/paxos.service").read_text())[0]
        return line.replace("/etc/paxos/node.toml", f"{id_}.toml").split(), {}
    container = next(yaml.safe_load_all(text))["spec"]["template"]["spec"]["containers"][0]
    return container["args"], {each["name"]: each.get("value", str(id_)) for each in container["env"]}


class Example:
    """The files of a page in a folder, with a bucket."""

    def __init__(self, section: str, folder: Path, bucket: Proxy) -> None:
        self.section, self.folder = section, folder
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
        self.environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.ports = {(id_, port): free_port() for id_ in (1, 2, 3) for port in (7101, 7201, 6379, 9464)}
        self.probes = [f"127.0.0.1:{self.ports[id_, 9464]}" for id_ in (1, 2, 3)]
        self.run(STEPS[section].split("```")[1].removeprefix("sh").replace("--host ", "--host 127.0.0.1 --host ", 1))
        (folder / "shop.py").write_text("from paxos.cli.demo_app import Shop")
        (folder / "archive.env").write_text("".join(f"{name}={value}\n" for name, value in bucket.environment.items()))
        bucket.forward("PUT", "/backups", b"", {})

    def run(self, script: str) -> str:
        command = ["bash", "-euo", "pipefail", "-c", script]
        return subprocess.check_output(command, cwd=self.folder, env=self.environment, text=True)

    @contextmanager
    def nodes(self, directory: str = "data") -> Iterator[None]:
        """Runs the nodes, and kills them at the end. The file ``env-ID`` gets the variables of a node."""
        with ExitStack() as stack:
            for id_ in (1, 2, 3):
                (self.folder / f"volume-{id_}").mkdir(exist_ok=True)
                text = settings(self.section, id_).replace("/var/lib/paxos/data", f"volume-{id_}/{directory}")
                assert re.search("\ntls =|PAXOS_SECRET", text), "on loopback, the nodes would also start without TLS"
                for host, port in re.findall(r"(\d[\d.]+|\[::]):(\d+)", text):
                    owner = int(host[-1]) if host.startswith("10.") else id_
                    text = text.replace(f"{host}:{port}", f"127.0.0.1:{self.ports[owner, int(port)]}")
                arguments, variables = command(self.section, id_, text, self.folder)
                variables["PAXOS_AUTO_INIT"] = "false"  # as with the addresses of the example
                lines = [f"export {name}={shlex.quote(value)}\n" for name, value in variables.items()]
                (self.folder / f"env-{id_}").write_text("".join(lines))
                node = subprocess.Popen(["paxos", *arguments], cwd=self.folder, env=self.environment | variables)
                stack.callback(stack.enter_context(node).kill)
            yield

    def wait_for_init(self) -> None:
        wait_until(
            lambda: all("does not belong to a cluster" in get(at, "/readyz")[1] for at in self.probes),
            "all wait for init",
        )
        assert all(get(at, "/healthz")[0] == 200 for at in self.probes)

    def wait_until_ready(self) -> None:
        wait_until(lambda: all(get(at, "/readyz")[0] == 200 for at in self.probes), "all are ready")


@pytest.fixture
def bucket() -> Iterator[Proxy]:
    with Proxy(None) as proxy:
        yield proxy


@pytest.mark.long
@pytest.mark.nightly
@pytest.mark.processes
def test_the_pods_get_their_data_back_after_the_loss_of_all_volumes(tmp_path: Path, bucket: Proxy) -> None:
    def in_pod(script: str) -> str:
        """Replaces ``kubectl exec`` by a shell with the variables and the volume of the pod."""
        return example.run(f"{KUBECTL_EXEC}\n{script}")

    example = Example("Kubernetes", tmp_path, bucket)
    with example.nodes():
        example.wait_for_init()
        in_pod("kubectl exec paxos-1 -- paxos init")
        example.wait_until_ready()
        sql = "kubectl exec paxos-2 -- paxos sql orders"
        wait_until(lambda: in_pod(f"{sql} 'select 1' || true"), "the database exists")
        in_pod(f"{sql} 'create table t as select 4711 as x'")
        in_pod("kubectl exec paxos-1 -- paxos inspect verify --trial")
    example.run("rm -r volume-?")
    with example.nodes():
        example.wait_for_init()
        in_pod(next(each.code for each in parse(STEPS["Kubernetes"], "deploy.md") if "backup restore" in each.code))
    with example.nodes("restored"):
        example.wait_until_ready()
        assert "4711" in in_pod(f"{sql} 'select x from t'")


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("section", ["systemd", "Kubernetes"])
def test_the_example_bootstraps_a_cluster_that_needs_the_password(tmp_path: Path, section: str, bucket: Proxy) -> None:
    example = Example(section, tmp_path, bucket)
    with example.nodes(), ExitStack() as stack:
        example.wait_for_init()
        example.run(". ./env-3; paxos init" + " -c 3.toml" * (section == "systemd"))
        example.wait_until_ready()

        trust = ssl.create_default_context(cafile=tmp_path / "certs/ca.crt")
        for port in (6379, 7201):
            plain = socket.create_connection(("127.0.0.1", example.ports[2, port]), DEADLINE)
            client = stack.enter_context(
                trust.wrap_socket(plain, server_hostname="10.0.0.2" if section == "systemd" else "paxos")
            )
            client.sendall(b"*1\r\n$4\r\nPING\r\n")
            assert client.recv(1000).startswith(b"-NOAUTH")
            client.sendall(b"*2\r\n$4\r\nAUTH\r\n$64\r\n%b\r\n" % (tmp_path / "password").read_bytes().strip())
            assert client.recv(1000) == b"+OK\r\n"
