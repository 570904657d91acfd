"""Compiles all native modules for macOS and for musl, with the compiler and the system headers of the package ziglang.

Nothing is linked or run. The headers of Python and of OpenSSL are those of this machine. Reads the C files of the last
build. The arguments may name other targets.
"""

import os
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import ziglang

TARGETS = ("aarch64-macos.11.0", "x86_64-linux-musl")
ZIG = Path(ziglang.__file__).with_name("zig")
PYTHON = f"-I{sysconfig.get_path('include')}"
# A module for macOS is linked with unknown symbols left open. So a missing function shows only in these warnings.
ERRORS = ("implicit-function-declaration", "unguarded-availability", "incompatible-pointer-types", "int-conversion")


def borrow_headers(folder: Path) -> None:
    """Links the headers that zig lacks into a folder. With all of /usr/include, macOS would seem to have epoll."""
    probe = "#include <pyconfig.h>\n#include <openssl/err.h>\n#include <openssl/ssl.h>\n#include <openssl/x509v3.h>\n"
    used = subprocess.run(["cc", PYTHON, "-M", "-xc", "-"], input=probe, stdout=subprocess.PIPE, text=True, check=True)
    for header in map(Path, set(used.stdout.split())):
        if header.parent.name == "openssl" or header.name == "pyconfig.h":
            # Debian's pyconfig.h only includes the one for this processor, as <x86_64-linux-gnu/python3.14/pyconfig.h>.
            link = folder.joinpath(*header.parts[-2 if header.parent.name == "openssl" else -3 :])
            link.parent.mkdir(parents=True, exist_ok=True)
            if not link.exists():
                link.symlink_to(header)


def compiles(source: Path, target: str, folder: Path) -> bool:
    translated = "build/cython-release" / source.with_suffix(".c")
    flags = ["-target", target, "-std=gnu23", "-O0", "-g0", "-fno-sanitize=undefined", "-fPIC", "-DNDEBUG"]
    flags += [PYTHON, f"-I{folder}", "-Wno-everything", *(f"-Werror={name}" for name in ERRORS)]
    made = folder / f"{'.'.join(source.parts)}.o"
    caches = {"ZIG_GLOBAL_CACHE_DIR": str(folder / "cache"), "ZIG_LOCAL_CACHE_DIR": str(folder / "cache")}
    return subprocess.run([ZIG, "cc", *flags, "-c", translated, "-o", made], env=os.environ | caches).returncode == 0


def main() -> int:
    sources = sorted(Path("paxos").rglob("_*.pyx"))
    if not sources:
        print("no paxos/_*.pyx here: run from the top of the source tree", file=sys.stderr)
        return 2
    failed = False
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(2) as pool:
        borrow_headers(Path(folder))
        for target in sys.argv[1:] or TARGETS:
            passed = sum(pool.map(partial(compiles, target=target, folder=Path(folder)), sources))
            print(f"{target}: {passed} of {len(sources)} modules compile")
            failed |= passed < len(sources)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
