"""Records the files of a new format in a new folder below ``formats/``. Merge the code of the format first, and then run:

PYTHONPATH=tests:tests/support .venv/bin/python -m compatibility.record
"""

import hashlib
import json
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

from compatibility import layouts, recipes
from compatibility import shop as shops
from compatibility.cluster import NODES, new_cluster
from compatibility.service import DEADLINE, KINDS, fill, purge, running
from compatibility.versions import PRESENT, spoken
from ports import free_port
from process_cluster import wait_until
from sources import TOP


def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


def pack(file: Path, *sources: Path) -> None:
    with tarfile.open(file, "x:xz") as packed:
        for source in sources:
            packed.add(source, source.name, filter=anonymous)


def record_crash(folder: Path, release: Path) -> None:
    """Records the directories and the archive of a cluster that was killed under load, and two exports of its first group."""
    with new_cluster() as cluster:
        cluster.crash(release)
        pack(folder / "crash.tar.xz", *[cluster.folder / str(name) for name in (*NODES, "archive", "acks")])
        exports = [cluster.folder / name for name in ("export.jsonl", "export.sqlite")]
        for file in exports:
            words = [sys.executable, "-P", "-m", "paxos", "export", file, "--path", cluster.folder / "1"]
            subprocess.run(words, env=os.environ | {"PYTHONPATH": str(release)}, check=True)
        pack(folder / "exports.tar.xz", *exports)


def record(folder: Path) -> None:
    with TemporaryDirectory() as scratch:
        directory, archive, code = (Path(scratch, name) for name in ("1", "archive", "code"))
        with shops.loaded(code, shops.FIRST) as shop:
            cluster = {1: f"127.0.0.1:{free_port()}"}
            with running(directory, 1, cluster, shop, archive, kinds={"counter": KINDS["counter"]}) as (node, _):
                node.wait_ready(DEADLINE)
                node.admin.upgrade(timeout=DEADLINE)
                purge(node)
            with running(directory, 1, cluster, shop, archive) as (node, serve):
                node.wait_ready(DEADLINE)
                noted = fill(node, serve, shop)
                wait_until(lambda: node.status().archive_lag == 0, "the archive has all writes")
            pack(folder / "directory.tar.xz", directory)
            pack(folder / "archive.tar.xz", archive)
            # Only now, because a backup makes checkpoints, and a start from them would not read the values in the log.
            with running(directory, 1, {1: f"127.0.0.1:{free_port()}"}, shop) as (node, _):
                node.admin.backup(folder / "backup.paxos")
    record_crash(folder, TOP)
    recipes.save(folder)
    (folder / "layouts.json").write_bytes(layouts.encoded())
    noted |= {"versions": spoken()}
    (folder / "noted.json").write_text(json.dumps(noted, indent=2) + "\n")
    (folder / "commit").write_bytes(subprocess.check_output(["git", "log", "-1", "--format=%H", "paxos"], cwd=TOP))
    seal(folder)


def seal(folder: Path) -> None:
    lines = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in sorted(folder.iterdir())]
    (folder / "SHA256SUMS").write_text("".join(lines))


def main() -> None:
    if PRESENT.exists():
        raise SystemExit(
            f"{PRESENT} exists, and a format is never recorded again. If stored bytes have changed, raise NEWEST_FORMAT "
            "first: see CONTRIBUTING.md"
        )
    if subprocess.check_output(["git", "status", "--porcelain", "paxos"], cwd=TOP):
        raise SystemExit(
            "Commit the changes in paxos/ first, and merge them: `make nightly` builds the commit of each format"
        )
    with TemporaryDirectory() as scratch:  # a failure must leave no folder
        record(Path(scratch))
        shutil.copytree(scratch, PRESENT)
    print(f"Commit {PRESENT}")


if __name__ == "__main__":
    main()
