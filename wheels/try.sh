#!/usr/bin/env bash
# Installs the wheel in wheelhouse/ into a fresh environment and runs the demo and some tests from outside the tree.
# Usage: wheels/try.sh PYTHON
set -euo pipefail
python=$1
cd "$(dirname "$0")/.."
wheels=(wheelhouse/*.whl)
[ ${#wheels[@]} -eq 1 ] || { echo "wanted one wheel in wheelhouse/, found: ${wheels[*]}" >&2; exit 1; }
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
"$python" -m venv "$scratch/env"
top=$(pwd)
cd "$scratch"
install() { env/bin/python -m pip install --quiet --disable-pip-version-check "$top/${wheels[0]}$1"; }
install ""
env/bin/python "$top/wheels/check.py" --without-extras
install "[cli]"
fail() { echo "$*" >&2; exit 1; }
tls=$(echo env/lib/*/site-packages/paxos/native/network/_tls.*.so)
symbols=$(nm --dynamic "$tls")
grep -qE ' (SSL|OPENSSL|EVP)_' <<<"$symbols" && fail "$tls imports or exports symbols of OpenSSL"
symbols=$(nm --dynamic env/lib/*/site-packages/paxos/native/network/_host.*.so)
grep -q __stack_chk_fail <<<"$symbols" || fail "the wheel was built without stack protection"
grep -q printf_chk <<<"$symbols" || fail "the wheel was built without FORTIFY"
env/bin/python "$top/wheels/check.py"
env/bin/python -m pip install --quiet --disable-pip-version-check \
    $(env/bin/python -c 'import sys, tomllib; print(*tomllib.load(sys.stdin.buffer)["tool"]["cibuildwheel"]["test-requires"])' <"$top/pyproject.toml")
bash "$top/wheels/test.sh" env/bin/python
