"""Builds the extension modules: each ``_*.pyx`` below ``paxos`` is one.

wheels/description.py makes the description for PyPI. All other settings are in pyproject.toml.

``PAXOS_BUILD_TEST_MODULES=1`` also builds those below ``tests/model_checking``, in place. Only the tests of a checkout need them.

``PAXOS_OPENSSL`` links OpenSSL statically, as wheels need it. It names the prefix of an installation, or is ``system``.
Without it, the shared library of the system is used. On macOS, this is that of Homebrew or MacPorts.

``PAXOS_BUILD_JOBS`` is the number of modules that are built at a time. The default is one for each core.

``PAXOS_BUILD_NOTHING=1`` builds nothing. The Makefile sets it for its editable install, because it builds the modules itself.

``CC``, ``CPPFLAGS``, ``CFLAGS`` and ``LDFLAGS`` count as usual. ``CFLAGS`` override the flags of this file.

Every build checks the indexes of Python objects, and checks for None. ``PAXOS_DEBUG`` selects a variant:

- ``1``: with overflow checks, AddressSanitizer and UndefinedBehaviorSanitizer. The first error that a
  sanitizer finds ends the process. An interpreter can load these modules only if the runtime of AddressSanitizer was
  loaded first (``LD_PRELOAD``, see .ci/debug_test.sh).
- ``coverage``: without optimization. gcov counts lines and branches of the C files at native speed, without Python's
  tracing. The modules of ``paxos.testing`` are those of a release.

Each variant has its own directories for C files and objects. Built modules are also kept in ``build/kept``, or in the
directory that ``PAXOS_BUILD_KEPT`` names, under a hash of everything that they were made from. So an editable install,
a wheel built from an sdist, and a variant that differs in few modules build nothing twice.
"""

import gc
import hashlib
import operator
import os
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import threading
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import Cython
from Cython.Build import cythonize
from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py

if sys.platform in ("win32", "cygwin"):
    raise SystemExit(
        "cypaxos does not run on Windows itself: install it in WSL (https://learn.microsoft.com/windows/wsl)."
    )

MACOS = sys.platform == "darwin"
COMPILER = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")
CFLAGS = shlex.split(os.environ.get("CFLAGS", ""))

COVERAGE = os.environ.get("PAXOS_DEBUG") == "coverage"
DEBUG = os.environ.get("PAXOS_DEBUG", "") not in ("", "0", "coverage")
VARIANT = "coverage" if COVERAGE else "debug" if DEBUG else "release"
CORES = os.process_cpu_count() or 1
JOBS = int(os.environ.get("PAXOS_BUILD_JOBS") or CORES)
# Cython generates this module. It has the helper functions that each other module would repeat.
SHARED = "paxos.native._cython_shared"

KEPT = Path(os.environ.get("PAXOS_BUILD_KEPT", "build/kept")).absolute()

# Warnings about how Cython writes C. The sources cannot avoid them, and the second takes a tenth of gcc's time.
GENERATED = ["-Wno-sign-compare", "-Wno-misleading-indentation"]

# The modules read what the network and the disk give them.
HARDENED = ["-fstack-protector-strong", *([] if MACOS else ["-fstack-clash-protection"])]
if not any("_FORTIFY_SOURCE" in flag or flag == "-O0" for flag in CFLAGS):
    HARDENED += ["-U_FORTIFY_SOURCE", "-D_FORTIFY_SOURCE=2"]
HARDENED_LINK = [] if MACOS else ["-Wl,-z,relro,-z,now"]

# These come last, so that they override other flags. Optimized C would merge many branches of the source.
COUNTED = ["-O0", "-U_FORTIFY_SOURCE", "--coverage"]

# These modules get -O2, because `make instructions` or the profile of a benchmark shows a gain. All others get -O1, which
# compiles in 0.6 of the time. Their code runs seldom, or spends its time in Python and in the kernel.
HOT = {
    "paxos": ("_core",),
    "paxos/group/calls": ("_batches", "_caller", "_reads", "_run_queue"),
    "paxos/group/system": ("_callers", "_keystore"),
    "paxos/group/tasks": ("_pending",),
    "paxos/remote/client": ("_attempts", "_collector", "_local_reads", "_session"),
    "paxos/remote/rpc": ("_packing",),
    "paxos/remote/server": ("_dispatch", "_resp_parser"),
    "paxos/typed": ("_calls",),
    "paxos/machine": ("_calls", "_checksums"),
    "paxos/typed/codec": ("_cache", "_canonical", "_objects", "_shapes", "_values"),
    "paxos/typed/write_sets": ("_branch", "_write_set_applier", "_write_set_loop"),
    "paxos/typed/tables": ("_entries", "_journal", "_keys", "_rows", "_transaction"),
    "paxos/native/engine": ("_alive", "_effects", "_old_copies", "_queues", "_receiver", "_round", "_running", "_wakeups"),
    "paxos/native/log": ("_log_writer", "_segment_pool", "_values"),
    "paxos/native/protocol": ("_codec", "_learner", "_proposer", "_read_index", "_replica", "_starts"),
}  # fmt: skip

DIRECTIVES: dict[str, object] = {
    "language_level": 3,
    "boundscheck": True,
    "wraparound": False,  # negative indices are a mistake in this code base, checked or not
    "cdivision": True,
    "auto_pickle": False,  # nothing here is ever pickled
    "initializedcheck": DEBUG,
    "nonecheck": True,
    "overflowcheck": DEBUG,
    "embedsignature": False,
    "emit_code_comments": COVERAGE,  # only the report of coverage reads them
}


def sanitizers() -> str:
    """The value of -fsanitize for this compiler and interpreter; "" if they support no sanitizer."""
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder, "probe.c")
        source.write_text("int probe(int a) { return a + 1; }\n")
        library = Path(folder, "probe.so")
        load = [sys.executable, "-c", f"import ctypes; ctypes.CDLL({str(library)!r}).probe(1)"]
        for checks in ("address,undefined", "undefined"):
            build = [*COMPILER, f"-fsanitize={checks}", "-shared", "-fPIC", str(source), "-o", str(library)]
            if subprocess.run(build, capture_output=True, check=False).returncode != 0:
                continue
            needed = subprocess.run(["ldd", str(library)], capture_output=True, text=True, check=False).stdout
            runtime = next((line.split()[2] for line in needed.splitlines() if "libasan" in line), "")
            environment = {**os.environ, "LD_PRELOAD": runtime, "ASAN_OPTIONS": "detect_leaks=0"}
            if subprocess.run(load, capture_output=True, check=False, env=environment).returncode == 0:
                return checks
    return ""


def flags() -> tuple[list[str], list[str]]:
    """The compiler flags and the linker flags of this variant."""
    if not DEBUG:
        return ["-O2", "-g0", "-fvisibility=hidden", "-pthread", *HARDENED, *GENERATED], ["-pthread", *HARDENED_LINK]
    # The reports of sanitizers need only functions and lines. Describing the variables takes a third of the time.
    compile_args = ["-O1", "-g1", "-fno-omit-frame-pointer", "-fvisibility=hidden", "-pthread", *GENERATED]
    # To check the difference of two byte pointers for overflow, Cython passes them as integers. gcc 14 would refuse that.
    compile_args.append("-Wno-int-conversion")
    link_args = ["-pthread"]
    if checks := sanitizers():
        # No recovery: a report that only scrolls by in a successful run would go unseen.
        compile_args += [f"-fsanitize={checks}", "-fno-sanitize-recover=all"]
        link_args.append(f"-fsanitize={checks}")
    else:
        compile_args.append("-ftrapv")
    return compile_args, link_args


class Progress:
    """Counts the modules of one step: in one line on a terminal, and in a line for each ten elsewhere."""

    def __init__(self, step: str, total: int) -> None:
        self.step, self.total, self.done = step, total, 0
        self.lock = threading.Lock()

    def advance(self) -> None:
        with self.lock:
            self.done += 1
            rewrites = sys.stderr.isatty() and self.done < self.total
            if rewrites or self.done == self.total or self.done % 10 == 0:
                line = f"{self.step}: {self.done} of {self.total} modules"
                print(line, end="\r" if rewrites else "\n", file=sys.stderr, flush=True)


class BuildPy(build_py):
    """Adds the pages of ``paxos help``. In a checkout, paxos/cli/pages.py finds the same ones in docs."""

    PAGES = (
        "tutorial.md", "how-to/*.md", "explanation/guarantees.md",
        "reference/metrics.md", "reference/options.md", "reference/typed-classes.md",
    )  # fmt: skip

    def run(self) -> None:
        super().run()
        if not self.editable_mode:
            if missing := [pattern for pattern in self.PAGES if not any(Path("docs").glob(pattern))]:
                raise SystemExit(f"docs/{missing[0]} is missing. `paxos help` needs it, so build with the folder docs")
            folder = Path(self.build_lib, "paxos", "pages")
            shutil.rmtree(folder, ignore_errors=True)  # an earlier build may have left a page that is gone
            for page in (page for pattern in self.PAGES for page in Path("docs").glob(pattern)):
                copy = folder / page.relative_to("docs")  # with its folder, so that its links keep their meaning
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(page, copy)


class BuildExt(build_ext):
    """Compiles several modules at a time, and fails if one of them does not compile."""

    def finalize_options(self) -> None:
        super().finalize_options()
        self.parallel = self.parallel or JOBS
        # kept() decides by contents what is up to date, not by times.
        self.force = True

    def run(self) -> None:
        self.version = subprocess.run([*COMPILER, "--version"], capture_output=True, check=True).stdout
        self.progress = Progress("compiling", len(self.extensions))
        super().run()

    def build_extension(self, ext: Extension) -> None:
        self.build_or_reuse(ext)
        self.progress.advance()

    def build_or_reuse(self, ext: Extension) -> None:
        if COVERAGE:  # gcov needs the files that the compiler leaves beside its objects
            super().build_extension(ext)
            return
        kept = self.kept(ext)
        target = Path(self.get_ext_fullpath(ext.name))
        if kept.exists():
            target.parent.mkdir(parents=True, exist_ok=True)
            replace(kept, target)
            return
        super().build_extension(ext)
        kept.parent.mkdir(parents=True, exist_ok=True)
        for old in kept.parent.glob(f"{ext.name}.*"):
            old.unlink(missing_ok=True)
        replace(target, kept)

    def kept(self, ext: Extension) -> Path:
        """The path under which the built module is kept. Its C files include no headers of this project."""
        commands = (self.compiler.compiler_so, self.compiler.linker_so)
        options = (ext.extra_compile_args, ext.extra_link_args, ext.define_macros)
        made_of = hashlib.sha256(repr((commands, options, sys.version, sysconfig.get_path("include"))).encode())
        made_of.update(self.version)
        for source in (*ext.sources, *ext.extra_objects):
            made_of.update(Path(source).read_bytes())
        return KEPT / f"{VARIANT}-{sysconfig.get_config_var('SOABI')}" / f"{ext.name}.{made_of.hexdigest()}.so"


def replace(source: Path, target: Path) -> None:
    """Copies a file. A process that has the old file open or loaded keeps the old one."""
    os.replace(shutil.copy(source, target.with_name(f".{target.name}.{os.getpid()}")), target)


def link_openssl(module: Extension) -> None:
    prefix = os.environ.get("PAXOS_OPENSSL")
    if not prefix:
        module.libraries += ["ssl", "crypto"]
        # macOS has no OpenSSL of its own, and its compiler does not search these folders.
        usual = ("/opt/homebrew/opt/openssl@3", "/usr/local/opt/openssl@3", "/opt/local/libexec/openssl3")
        if MACOS and "openssl" not in os.environ.get("LDFLAGS", ""):
            for folder in [each for each in usual if os.path.isdir(each)][:1]:
                module.include_dirs.append(f"{folder}/include")
                module.library_dirs.append(f"{folder}/lib")
        return
    for name in ("libssl.a", "libcrypto.a"):
        archive = f"{prefix}/lib/{name}"
        if prefix == "system":
            archive = subprocess.check_output(["cc", f"-print-file-name={name}"], text=True).strip()
        if not os.path.exists(archive):
            raise SystemExit(f"PAXOS_OPENSSL={prefix}: {archive} is missing. Build it with wheels/openssl.sh")
        module.extra_objects.append(archive)
    if prefix != "system":
        module.include_dirs.append(f"{prefix}/include")
    module.define_macros.append(("PAXOS_OWN_OPENSSL", "1"))
    # With hidden symbols, this OpenSSL and that of Python never call each other.
    module.extra_link_args.append("-Wl,-exported_symbol,_PyInit__tls" if MACOS else "-Wl,--exclude-libs,ALL")


def cython_declarations() -> str:
    """Copies Cython's own .pxd files into this tree, and returns their relative path.

    Their paths are a part of the key of Cython's cache. Without the copy, each new environment translates all again.
    """
    origin, folder = Path(Cython.__file__).with_name("Includes"), "build/cython-includes"
    for source in origin.rglob("*.pxd"):
        target = folder / source.relative_to(origin)
        if not target.exists() or target.read_bytes() != source.read_bytes():
            target.parent.mkdir(parents=True, exist_ok=True)
            replace(source, target)
    return folder


def extensions() -> list[Extension]:
    sources = sorted(Path("paxos").rglob("_*.pyx"))
    if os.environ.get("PAXOS_BUILD_TEST_MODULES"):
        sources += sorted(Path("tests/model_checking").glob("_*.pyx"))
    if not sources:
        raise SystemExit("no paxos/_*.pyx here: run setup.py from the top of the source tree")
    compile_args, link_args = flags()
    compile_args.append("-std=gnu23")  # the code uses builtins of GNU C
    if CFLAGS:
        # setuptools puts CFLAGS before the flags of a module, and in place of those of Python. Two of these must stay.
        compile_args += ["-fwrapv", "-DNDEBUG", *CFLAGS]

    def last_flags(source: Path) -> list[str]:
        if COVERAGE and "testing" not in source.parts:
            return COUNTED
        return [] if CFLAGS or source.stem in HOT.get(source.parent.as_posix(), ()) else ["-O1"]

    modules = [
        Extension(
            ".".join(source.with_suffix("").parts).removeprefix("tests."),
            [source.as_posix()],
            language="c",
            extra_compile_args=compile_args + last_flags(source),
            extra_link_args=link_args + (["--coverage"] if COVERAGE else []),
            depends=["setup.py"],
        )
        for source in sources
    ]
    return [*modules, Extension(SHARED, [shared_helpers()], extra_compile_args=compile_args, extra_link_args=link_args)]


def shared_helpers() -> str:
    """Generates the C file of ``SHARED``, and returns its path."""
    source = Path(f"build/cython-shared-{Cython.__version__}/_cython_shared.c")
    if not source.exists():
        source.parent.mkdir(parents=True, exist_ok=True)
        subprocess.check_call([sys.executable, "-m", "cython", "-3", f"--generate-shared={source}"])
    return source.as_posix()


def translated(modules: list[Extension]) -> list[Extension]:
    """Returns the modules with C files as their sources, the largest first. So all cores have work until the end."""
    # Under pip, the worker processes cannot import a function of this file.
    translate = partial(
        cythonize,
        # The first two folders hold the packages "paxos" and "model_checking".
        include_path=[".", "tests", cython_declarations()],
        shared_utility_qualified_name=SHARED,
        build_dir=f"build/cython-{VARIANT}",
        compiler_directives=DIRECTIVES,
        emit_linenums=DEBUG,  # the reports of sanitizers name lines of the .pyx files
        quiet=True,
    )
    *modules, shared = modules
    built, progress = [shared], Progress("translating to C", len(modules))
    with ProcessPoolExecutor(JOBS) as pool:
        # Each module has its own cache. In a shared one, Cython's clean-up races with the other processes.
        jobs = [partial(translate, module, cache=str(KEPT / "c" / module.name)) for module in modules]
        for (module,) in pool.map(operator.call, jobs):
            built.append(module)
            progress.advance()
    link_openssl(next(module for module in built if module.name == "paxos.native.network._tls"))
    return sorted(built, key=lambda module: -os.path.getsize(module.sources[0]))


def wanted_modules() -> list[Extension]:
    if os.environ.get("PAXOS_BUILD_NOTHING"):
        return []
    return extensions() if "dist_info" in sys.argv else translated(extensions())  # metadata need no C


# translated() starts processes. Where they are spawned, not forked, they import this file again.
if __name__ == "__main__":
    gc.set_threshold(200_000)  # with the default, Cython spends a sixth of its time in the garbage collector
    setup(
        # A build by pip cannot import from the source tree.
        long_description=runpy.run_path("wheels/description.py")["description"](Path()),
        long_description_content_type="text/markdown",
        ext_modules=wanted_modules(),
        cmdclass={"build_ext": BuildExt, "build_py": BuildPy},
        package_dir={"model_checking": "tests/model_checking"},
        options={"build": {"build_temp": f"build/temp-{VARIANT}"}},
    )
