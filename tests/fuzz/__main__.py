"""The command behind ``make fuzz``. It runs one target after the other, each on one core."""

import hashlib
import io
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
from pathlib import Path

import click
from rich.progress import Progress, SpinnerColumn, TimeElapsedColumn

from ci.running import not_run
from fuzz.building import CLANG, HERE, TOP, WORK, build
from fuzz.costs import LARGE_BYTES
from fuzz.targets import TARGETS
from mutation import mutating
from mutation.mutant import Mutant

RUNTIME = Path(sysconfig.get_path("platlib"), "asan_with_fuzzer.so")  # a part of atheris
# Python never frees all its memory. Short stacks and a small quarantine make the targets faster.
ASAN_OPTIONS = (
    "detect_leaks=0:malloc_context_size=2:quarantine_size_mb=8:print_legend=0:allocator_release_to_os_interval_ms=-1"
)
STATUS = re.compile(r"#(\d+)\s+\w+ +cov: (\d+)")
NOISE = re.compile(
    r"^#\d|^INFO: Instrumenting|/(Include|Modules|Objects|Python|compiler-rt)/"
)  # status lines, and frames of other projects


def write_fuzzer(name: str, folder: Path, mutated: Path | None, large: bool) -> None:
    """Builds a target. The script ``folder/fuzzer`` then behaves like any program with libFuzzer."""
    target = TARGETS[name]
    files = build(target.harness if target.harness.startswith("_") else "_memory", target.modules, mutated)
    sources = [source for pattern in target.modules for source in TOP.glob(f"paxos/{pattern}.py")]
    counted = [".".join(each.relative_to(TOP).with_suffix("").parts) for each in sources if each.stem != "__init__"]
    path = os.pathsep.join(map(str, (mutated or TOP, TOP / "tests", TOP / "tests/support")))
    # With PYTHONMALLOC, AddressSanitizer also knows where each Python object ends.
    words = ["env", f"LD_PRELOAD={RUNTIME}", "PYTHONMALLOC=malloc", f"PYTHONPATH={path}", sys.executable, "-P"]
    if symbolizer := shutil.which("llvm-symbolizer-22"):  # the runtime looks only for the name without a version
        words.insert(1, f"ASAN_SYMBOLIZER_PATH={symbolizer}")
    words += ["-m", "fuzz.fuzzer", target.harness, name, json.dumps([files, counted, large])]
    script = folder / "fuzzer"
    script.write_text(
        f'#!/bin/sh\nexport ASAN_OPTIONS={ASAN_OPTIONS}:$ASAN_OPTIONS\nexec {shlex.join(words)} "$0" "$@"\n'
    )
    script.chmod(0o755)


def corpus(name: str) -> list[bytes]:
    """Returns the inputs that the source tree has for a target. A new target has none."""
    file = HERE / f"corpus/{name}.tar.xz"
    if not file.exists():
        return []
    with tarfile.open(file) as archive:
        return [archive.extractfile(member).read() for member in archive]


def save_corpus(name: str, folder: Path) -> None:
    """Replaces the corpus in the source tree by few inputs that reach the same code as all known inputs."""
    with tempfile.TemporaryDirectory(dir=folder) as few:
        status, report = run(name, folder, "-set_cover_merge=1", "-use_counters=0", few)
        if status != 0:
            raise click.ClickException(f"{report}\nlibFuzzer could not minimise the corpus of {name}")
        with tarfile.open(folder / "corpus.tar.xz", "w:xz") as archive:
            for number, data in enumerate(sorted(file.read_bytes() for file in Path(few).iterdir())):
                member = tarfile.TarInfo(str(number))
                member.size = len(data)
                archive.addfile(member, io.BytesIO(data))
    shutil.move(folder / "corpus.tar.xz", HERE / f"corpus/{name}.tar.xz")


def run(name: str, folder: Path, *options: str) -> tuple[int, str]:
    """Runs libFuzzer on ``folder/inputs``. Returns its exit status and its output."""
    words = [folder / "fuzzer", f"-max_len={TARGETS[name].longest}", f"-artifact_prefix={folder}/", "-timeout=180"]
    words += [
        "-print_final_stats=1",
        "-print_funcs=0",
        "-reload=0",
        "-detect_leaks=0",
        "-entropic_scale_per_exec_time=1",
    ]
    words += [*options, folder / "inputs"]
    lines = []
    with (
        Progress(
            SpinnerColumn(), TimeElapsedColumn(), "{task.description}", transient=True, disable=not sys.stdout.isatty()
        ) as progress,
        tempfile.TemporaryDirectory() as scratch,  # libFuzzer exits without any clean-up
        subprocess.Popen(
            words,
            env=os.environ | {"TMPDIR": scratch},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
        ) as process,
    ):
        task = progress.add_task(name)
        try:
            for line in process.stdout:
                lines.append(line)
                if status := STATUS.match(line):
                    progress.update(task, description=f"{name}: {int(status[1]):,} executions, {status[2]} edges")
        except KeyboardInterrupt:
            process.terminate()
            raise
    return process.returncode, "".join(lines)


def fuzz(name: str, limits: list[str], planted: bool, save: bool, large: bool) -> bool:
    """Runs a target and prints its row. Returns whether the outcome is the right one."""
    target = TARGETS[name]
    folder = WORK / (f"{name}-planted" if planted else f"{name}-large" if large else name)
    if (planted or large) and folder.exists():
        shutil.rmtree(folder)
    (folder / "inputs").mkdir(parents=True, exist_ok=True)
    write_fuzzer(name, folder, mutating.build(Mutant(name, "fuzzing", *target.bug), folder) if planted else None, large)
    for data in target.seeds() + (target.large() if large else [] if planted else corpus(name)):
        (folder / "inputs" / hashlib.sha1(data).hexdigest()).write_bytes(data)
    if large:
        limits = [*limits, f"-max_len={LARGE_BYTES}"]
    if target.words:
        (folder / "words").write_text("".join(f'"{word}"\n' for word in target.words))
        limits = [*limits, f"-dict={folder}/words"]

    before = os.times()
    status, report = run(name, folder, *limits)
    after = os.times()
    seconds = after.children_user + after.children_system - before.children_user - before.children_system
    executions = max(map(int, re.findall(r"number_of_executed_units: (\d+)", report)), default=0)
    edges = max((int(edges) for _, edges in STATUS.findall(report)), default=0)
    finding = re.search(r"Test unit written to (.+)", report)
    cause = re.search(r"this does not hold: .*|^\w+Error: .*|(?<=SUMMARY: )\w+: \S+", report, re.MULTILINE)
    outcome = "nothing found" if status == 0 else cause[0] if cause else f"exit status {status}"
    click.echo(f"{name:<10}{executions:>13,}{seconds:>8.0f}{edges:>7}  {outcome}")
    if planted and finding:
        return True
    if status != 0:
        click.echo("\n".join(line for line in report.splitlines() if not NOISE.search(line)), err=True)
        if finding:
            click.echo(f"Repeat it with: {os.path.relpath(folder)}/fuzzer {os.path.relpath(finding[1])}", err=True)
    elif save:
        save_corpus(name, folder)
    return status == 0 and not planted


@click.command()
@click.argument("names", nargs=-1, type=click.Choice(list(TARGETS)))
@click.option(
    "--seconds", type=click.IntRange(1, 2**31 - 1), help="Time for each target. Default without --runs: 6 or 60."
)
@click.option(
    "--runs", type=click.IntRange(0, 2**31 - 1), help="Executions of each target. 0 runs only the known inputs."
)
@click.option("--save", is_flag=True, help="Afterwards, minimise the known inputs into tests/fuzz/corpus.")
@click.option("--planted", is_flag=True, help="Put a bug into a copy of the library. The target must find it in 600 s.")
@click.option("--large", is_flag=True, help="Use inputs of up to 1 MiB, for the targets that check time and memory.")
def main(names: tuple[str, ...], seconds: int | None, runs: int | None, save: bool, planted: bool, large: bool) -> None:
    """Fuzzes the named targets, or all of them. A later run continues with the inputs of earlier runs.

    \b
    make fuzz
    make fuzz ARGS="replica records --seconds 3600 --save"
    make fuzz ARGS="frames --planted"
    """
    if (planted or large) and save:
        raise click.UsageError(
            "--planted and --large run without the corpus, so --save would lose inputs. Leave it out."
        )
    eligible = [name for name, target in TARGETS.items() if target.large or not large]
    if not {*names} <= {*eligible}:
        raise click.UsageError(f"only these targets take --large: {', '.join(eligible)}")
    names = names or tuple(name for name in eligible if runs != 0 or not TARGETS[name].nightly)
    if sys.version_info >= (3, 15):
        not_run("fuzzing, because atheris has no build for this Python. Use PYTHON=python3.14")
        return
    if shutil.which(CLANG) is None:
        raise click.ClickException(f"fuzzing needs {CLANG}. On Debian and Ubuntu: apt-get install clang-22 llvm-22")
    if not RUNTIME.exists():
        raise click.ClickException(f"{RUNTIME} is missing. Install a wheel of atheris: pip install atheris")

    def limits(name: str) -> list[str]:
        # A target in Python needs the first seconds for its known inputs.
        usual = 600 if planted else 6 if TARGETS[name].large is None else 60
        return [f"-max_total_time={seconds or (usual if runs is None else 0)}", f"-runs={-1 if runs is None else runs}"]

    click.echo(f"{'target':<10}{'executions':>13}{'CPU s':>8}{'edges':>7}")
    if failed := [name for name in names if not fuzz(name, limits(name), planted, save, large)]:
        raise click.ClickException(f"these targets {'missed their bug' if planted else 'failed'}: {', '.join(failed)}")


if __name__ == "__main__":
    main(prog_name="fuzz")
