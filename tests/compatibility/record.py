"""Records a directory, a backup, an archive and the recipes of this release, in a new folder beside this file.

Run it once for each release: ``PYTHONPATH=tests:tests/support .venv/bin/python -m promise.record``.
"""

import json
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

import paxos
from compatibility import recipes
from compatibility import shop as shops
from compatibility.service import fill, running
from compatibility.versions import spoken
from ports import free_port
from process_cluster import wait_until


def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


def pack(source: Path, file: Path) -> None:
    with tarfile.open(file, "w:xz") as packed:
        packed.add(source, source.name, filter=anonymous)


def record(folder: Path) -> None:
    folder.mkdir()  # the files of a release are never made again
    with TemporaryDirectory() as scratch:
        directory, archive, code = (Path(scratch, name) for name in ("1", "archive", "code"))
        with shops.loaded(code, shops.FIRST) as shop:
            with running(directory, 1, {1: f"127.0.0.1:{free_port()}"}, shop, archive) as (node, serve):
                noted = fill(node, serve, shop)
                wait_until(lambda: node.status().archive_lag == 0, "the archive has all writes")
            pack(directory, folder / "directory.tar.xz")
            pack(archive, folder / "archive.tar.xz")
            # Only now, because a backup makes checkpoints, and a start from them would not read the values in the log.
            with running(directory, 1, {1: f"127.0.0.1:{free_port()}"}, shop) as (node, _):
                node.admin.backup(folder / "backup.paxos")
    recipes.save(folder)
    noted |= {"versions": spoken()}
    (folder / "noted.json").write_text(json.dumps(noted, indent=2) + "\n")


if __name__ == "__main__":
    record(Path(__file__).resolve().with_name(paxos.__version__))
