#!/usr/bin/env bash
# Builds the checked variant (PAXOS_DEBUG=1, see setup.py) and runs the unit tests of compiled code on it. The variant
# is built in build/debug, a copy of the sources, so that two builds never mix.
# Usage: .ci/debug_test.sh PYTHON [--build-only | pytest options]
set -euo pipefail
python=$1
shift
tests=(tests/native tests/group tests/node tests/typed/codec tests/testing tests/remote/server/test_requests.py
    tests/typed/tables/test_versions.py tests/sql/test_like_a_file.py tests/sql/test_connection.py)
top=$(pwd)
tree=$top/build/debug
mkdir -p "$tree"
"$python" .ci/copy_tree.py "$tree"
cd "$tree"
if [ ! -e .directives ] || [ setup.py -nt .directives ]; then
    rm -rf build
    touch .directives
fi
export PAXOS_DEBUG=1 PAXOS_BUILD_KEPT=${PAXOS_BUILD_KEPT:-$top/build/kept}
"$python" setup.py --quiet build_ext --inplace
[ "${1:-}" != --build-only ] || exit 0

# An interpreter loads the modules only after the runtime of AddressSanitizer. It is empty where the build has none.
runtime=$(ldd paxos/native/protocol/_codec.*.so | awk '/libasan/ { print $3 }' | sort -u)
# PYTHONPATH comes before the editable install, so this tree is imported; test_sourcecode checks that.
# A report ends the process. pytest captures stderr, so the report goes to a file, which is shown in the end.
rm -f sanitizer.*
report=abort_on_error=1:log_path=$tree/sanitizer
export UBSAN_OPTIONS=print_stacktrace=1:$report
# Some tests cause a bus error in a child, and expect the signal to end it.
export ASAN_OPTIONS=detect_leaks=0:handle_sigbus=0:malloc_context_size=10:print_legend=0:$report
export PYTHONPATH=$tree PYTHONFAULTHANDLER=1
status=0
LD_PRELOAD=$runtime "$python" -m pytest "${tests[@]}" -m "not processes and not long and not programs" -n 2 --dist worksteal \
    --timeout 900 "$@" || status=$?
if compgen -G "sanitizer.*" >/dev/null; then
    first=$(ls -tr sanitizer.* | head -n 1)
    # Without the frames of the interpreter.
    grep -vE ' (Include|Modules|Objects|Python)/' "$first" >&2
    echo "This is the first of $(ls sanitizer.* | wc -l) reports; all are in $tree/sanitizer.*" >&2
    exit 1
fi
exit "$status"
