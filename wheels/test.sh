#!/usr/bin/env bash
# Runs tests of the repository on an installed wheel. Each wheel of a release must pass them; see [tool.cibuildwheel].
# Usage: wheels/test.sh PYTHON   (PYTHON has the wheel with the extra "cli", and the packages of `test-requires`)
set -euo pipefail
python=$(command -v "$1")
case $python in /*) ;; *) python=$(pwd)/$python ;; esac
tests=(tests/cli/test_help.py tests/node/calls tests/remote/client tests/typed/write_sets tests/typed/tables)
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
# A copy without the folder paxos, so that neither a test nor its child processes can import the sources.
cd "$(dirname "$0")/.."
cp -R conftest.py pyproject.toml docs tests "$scratch"
cd "$scratch"
# gevent has no wheel for some of the platforms.
"$python" -m pytest -q --tier=quick -k "not gevent" "${tests[@]}"
