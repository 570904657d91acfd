"""Records a directory and a backup of this release, in a new folder beside this file.

Run it once for each release: ``PYTHONPATH=tests:tests/support .venv/bin/python -m promise.record``.
"""

from __future__ import annotations

import json
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

import paxos
from paxos.node.checkpoints import last_checkpoints
from ports import free_port
from promise.service import fill, running
from promise.versions import spoken


def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


def record(folder: Path) -> None:
    folder.mkdir()  # the files of a release are never made again
    # Later releases must read the log, so the close makes no checkpoint.
    last_checkpoints._needs_checkpoint = lambda group: False
    with TemporaryDirectory() as scratch:
        with running(Path(scratch, "1"), 1, {1: f"127.0.0.1:{free_port()}"}) as (node, serve):
            noted = fill(node, serve)
        with tarfile.open(folder / "directory.tar.xz", "w:xz") as archive:
            archive.add(Path(scratch, "1"), "1", filter=anonymous)
        # Only now, because a backup makes checkpoints, and a start from them would not read the values in the log.
        with running(Path(scratch, "1"), 1, {1: f"127.0.0.1:{free_port()}"}) as (node, _):
            node.admin.backup(folder / "backup.paxos")
    (folder / "noted.json").write_text(json.dumps({**noted, "versions": spoken()}, indent=2) + "\n")


if __name__ == "__main__":
    record(Path(__file__).with_name(paxos.__version__))
