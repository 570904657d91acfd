"""Tries the installed wheel: its files, a database, a cluster over TLS, and ``paxos demo``. It runs for each wheel of a release.

With ``--without-extras``, it tries only the library.
"""

import contextlib
import importlib
import importlib.metadata
import os
import socket
import ssl
import subprocess
import sys
import tempfile
from pathlib import Path

import paxos
import paxos.sql
from paxos.native.network._tls import openssl_version
from paxos.recipes import Counter


def check_files() -> None:
    assert Path(paxos.__file__).resolve().is_relative_to(Path(sys.prefix).resolve()), paxos.__file__
    files = importlib.metadata.files("cypaxos") or []
    licenses = {file.name: file.read_text() for file in files if file.parent.name == "licenses"}
    assert "Apache License" in licenses["LICENSE"]
    assert openssl_version().partition(".")[0] in licenses["NOTICE"], openssl_version()
    # auditwheel and delocate copy the shared libraries that a module needs into the wheel.
    copied = [str(file) for file in files if file.parent.name.endswith((".libs", ".dylibs"))]
    assert not copied, f"NOTICE says that the wheel has no other library, but it has {copied}"


def free_address(held: contextlib.ExitStack) -> str:
    return f"127.0.0.1:{held.enter_context(socket.create_server(('127.0.0.1', 0))).getsockname()[1]}"


def check_cluster(folder: str, options: dict[int, dict[str, object]]) -> None:
    """The OpenSSL of the wheel must work beside that of Python."""
    with contextlib.ExitStack() as held:
        cluster = {node_id: free_address(held) for node_id in options}
    with contextlib.ExitStack() as nodes:
        for node_id, own in options.items():
            node = paxos.SyncNode.open(
                f"{folder}/{node_id}", node_id=node_id, cluster=cluster, state_machine=Counter, **own
            )
            nodes.enter_context(node)
        node.wait_ready(60)
        assert node.execute(Counter.add("wheels", 1)) == 1
    print("a cluster was bootstrapped over", openssl_version(), "beside", ssl.OPENSSL_VERSION)


def check_database(folder: str) -> None:
    """The wheel must find the SQLite of this Python."""
    with contextlib.ExitStack() as held:
        cluster = {1: free_address(held)}
    address, kinds = f"unix:{folder}/sql.sock", {"sql": paxos.sql.Database}
    with paxos.SyncNode.open(f"{folder}/sql", node_id=1, cluster=cluster, kinds=kinds, serve=address) as node:
        node.create_group("shop", kind="sql", timeout=60)
        with contextlib.closing(paxos.sql.connect(address, "shop", timeout=60)) as db:
            db.execute("create table tried as select sqlite_version()")
            print("a database works with SQLite", *db.execute("select * from tried").fetchone())
        paxos.sql.disconnect()


def main(folder: str) -> None:
    check_files()
    check_database(folder)
    command = Path(sys.executable).with_name("paxos")
    assert subprocess.check_output([command, "help", "repair"], cwd=folder).startswith(b"# Repair")
    for page, text in ("tutorial", b"(`paxos help "), ("typed-classes", b"Table"), ("metrics", b"paxos_ready"):
        assert text in subprocess.check_output([command, "help", page], cwd=folder), page
    if sys.argv[1:] == ["--without-extras"]:
        secret = os.urandom(32)
        check_cluster(folder, {node_id: {"secret": secret} for node_id in (1, 2)})
        return
    importlib.import_module("paxos.remote.metrics.page")  # reads the files of the status page
    subprocess.run([command, "certs", "certs", "--nodes", "1,2"], cwd=folder, check=True)
    check_cluster(folder, {node_id: {"tls": f"{folder}/certs/node-{node_id}"} for node_id in (1, 2)})
    subprocess.run([command, "demo", "--json"], cwd=folder, check=True)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        main(scratch)
