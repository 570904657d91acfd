"""Makes frozen copies from an earlier checkout.

A child process imports the checkout, because its modules have the same names as the live ones.
"""

from __future__ import annotations

import pkgutil
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec

from paxos.errors import ConfigError, error_text
from paxos.offline.deploy.extract import Extract
from paxos.offline.deploy.freezing import proven_files, typed_machines
from paxos.typed.releases.imported import file_of, is_installed, own_packages
from paxos.typed.releases.variables import mistakes_in


def _run(*words: str | Path, folder: Path, failure: str) -> str:
    done = subprocess.run(words, cwd=folder, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    if done.returncode:
        raise ConfigError(f"{failure}: {''.join(done.stderr.strip().splitlines()[-1:])}")
    return done.stdout.strip()


def _check_out(revision: str, beside: Path, into: Path) -> Path:
    """Writes the files of a revision into a new folder. Returns the top of the user's repository, which stays as it is."""
    failure = f"--from {revision} is neither a folder nor a git revision"
    top = _run("git", "rev-parse", "--show-toplevel", folder=beside, failure=failure)
    _run(
        "git",
        "archive",
        "-o",
        archive := into.with_suffix(".tar"),
        "--end-of-options",
        revision,
        folder=Path(top),
        failure=failure,
    )
    into.mkdir()
    _run("tar", "-xf", archive, folder=into, failure=f"the files of {revision} cannot be unpacked")
    return Path(top)


def earlier_files(name: str, checkout: str) -> dict[int, tuple[dict[str, bytes], list[str]]]:
    """Returns the copy's files and the mistakes of each state machine of ``MODULE:CLASS`` in an earlier checkout.

    ``checkout`` is a folder or a git revision. This process must have imported the current module. Raises ConfigError.
    """
    file = file_of(name.partition(":")[0])
    path = Path(file.path).resolve()
    above = path.parents[file.name.count(".") + ("__path__" in file.names) :]
    with tempfile.TemporaryDirectory() as scratch:
        if (old := Path(checkout).resolve()).is_dir():
            top = next((each for each in above if (old / path.relative_to(each)).exists()), above[0])
        else:
            top = _check_out(checkout, path.parent, old := Path(scratch, "checkout").resolve())
        folders = [above[0], *(Path(each).resolve() for each in sys.path if not is_installed(f"{each}/"))]
        moved = [old / each.relative_to(top) for each in folders if each.is_relative_to(top)]
        result, failure = Path(scratch, "result"), f"{name} cannot be frozen from {checkout}"
        _run(sys.executable, "-BPm", __name__, name, result, *moved, folder=old, failure=failure)
        return msgspec.json.decode(result.read_bytes(), type=dict[int, tuple[dict[str, bytes], list[str]]])


def _in_child(name: str, result: str, *folders: str) -> None:
    sys.path[:0] = folders
    try:
        machines = typed_machines(pkgutil.resolve_name(name))
        for module in [module for each in machines.values() for module in Extract(type(each)).modules]:
            if not Path(module.file.path).resolve().is_relative_to(Path.cwd()):
                if any(module.name.partition(".")[0] in own_packages(type(each)) for each in machines.values()):
                    raise ConfigError(
                        f"it lacks its release of {module.name}. Run `paxos freeze` in that checkout, with its packages "
                        "installed, and take the folder paxos_frozen from there"
                    )
                raise ImportError(f"it has no module {module.name}")
        found = {id_: (proven_files(each), mistakes_in(type(each))) for id_, each in machines.items()}
        Path(result).write_bytes(msgspec.json.encode(found))
    except (ImportError, AttributeError) as error:
        sys.exit(
            f"{error_text(error)}. If the class had another name or module, run `paxos freeze` in that checkout, and take the "
            "folder paxos_frozen from there"
        )
    except ConfigError as error:
        sys.exit(" ".join(str(error).split()))


if __name__ == "__main__":
    _in_child(*sys.argv[1:])
