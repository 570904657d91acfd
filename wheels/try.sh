#!/usr/bin/env bash
# Installs the wheel in wheelhouse/ into a fresh environment and runs the demo from outside the tree.
# Usage: wheels/try.sh PYTHON
set -euo pipefail
python=$1
cd "$(dirname "$0")/.."
wheels=(wheelhouse/*.whl)
[ ${#wheels[@]} -eq 1 ] || { echo "wanted one wheel in wheelhouse/, found: ${wheels[*]}" >&2; exit 1; }
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
"$python" -m venv "$scratch/env"
"$scratch/env/bin/python" -m pip install --quiet --disable-pip-version-check "$(pwd)/${wheels[0]}[cli]"
cd "$scratch"
"$scratch/env/bin/python" -c '
import paxos, sys
import paxos.metrics.page  # reads the files of the status page
assert paxos.__file__.startswith(sys.prefix), paxos.__file__
print("paxos from", paxos.__file__)'
fail() { echo "$*" >&2; exit 1; }
tls=$(echo env/lib/*/site-packages/paxos/network/_tls.*.so)
symbols=$(nm --dynamic "$tls")
grep -qE ' (SSL|OPENSSL|EVP)_' <<<"$symbols" && fail "$tls imports or exports symbols of OpenSSL"
symbols=$(nm --dynamic env/lib/*/site-packages/paxos/network/_host.*.so)
grep -q __stack_chk_fail <<<"$symbols" || fail "the wheel was built without stack protection"
grep -q printf_chk <<<"$symbols" || fail "the wheel was built without FORTIFY"
# The OpenSSL of the wheel must work beside that of Python.
env/bin/paxos certs certs --nodes 1,2
env/bin/python -c '
import contextlib, paxos, ssl
from paxos.cli.processes import free_ports
from paxos.kv import KvStateMachine
from paxos.network._tls import openssl_version
cluster = {i: f"127.0.0.1:{port}" for i, port in enumerate(free_ports(2), 1)}
with contextlib.ExitStack() as nodes:
    for i in cluster:
        node = paxos.SyncNode.open(f"data/{i}", node_id=i, cluster=cluster, state_machine=KvStateMachine, tls=f"certs/node-{i}")
        nodes.enter_context(node)
    node.wait_ready(60)
print("a cluster has formed over", openssl_version(), "beside", ssl.OPENSSL_VERSION)'
"$scratch/env/bin/paxos" demo --json
