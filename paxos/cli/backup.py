"""``paxos backup``, ``paxos restore``, and ``paxos verify`` for a backup."""

from __future__ import annotations

import asyncio
import io
import json
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import click

from paxos import BackupFailed, BackupInfo
from paxos.offline import restore, save_backup, verify_backup

from .resp_client import ask, connect_node
from .target import Target
from .verify import looking, refusing

__all__ = ["back_up", "bring_back", "check"]

#: Without ``--json``, the commands name at most this number of missing groups.
SHOWN: Final = 20


@contextmanager
def _tidy_on_sigterm() -> Iterator[None]:
    """Turns SIGTERM into an exception, so that unfinished files are removed."""
    before = signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def back_up(at: Target, file: str, partial: bool, rate: float | None, timeout: float, as_json: bool) -> None:
    """Fetches a backup, and prints what it holds. If the backup goes to stdout, prints to stderr."""
    to = sys.stdout.buffer if file == "-" else file
    words = ["BEGIN", "PARTIAL"] if partial else ["BEGIN"]
    part, asked = io.BytesIO(), 0.0

    async def fetch() -> io.BytesIO:
        return io.BytesIO(await ask(client, at, "BACKUP", *words, timeout=timeout))

    def read(size: int) -> bytes:
        nonlocal part, asked, words
        if data := part.read(size):
            return data
        if rate is not None:
            time.sleep(max(asked + part.tell() / (rate * 1e6) - time.monotonic(), 0))
            asked = time.monotonic()
        part, words = runner.run(fetch()), ["NEXT"]
        progress("the node makes a checkpoint", 1, 1)
        return part.read(size)

    with _tidy_on_sigterm(), asyncio.Runner() as runner, looking() as progress:
        client, _ = runner.run(connect_node(at))
        with closing(client):
            progress("the node makes a checkpoint", 0, 1)
            try:
                info = save_backup(read, to, progress)
            except OSError as error:
                raise BackupFailed(f"stdout: {error.strerror}. The backup is incomplete") from error
    _tell("stdout" if file == "-" else file, info, as_json, err=file == "-")


def check(file: Path, as_json: bool) -> None:
    """Verifies a backup, and prints what it holds. Raises DamagedBackup."""
    with refusing(), looking() as progress:
        info = verify_backup(file, progress)
    _tell(str(file), info, as_json)


def _tell(name: str, info: BackupInfo, as_json: bool, err: bool = False) -> None:
    if as_json:
        click.echo(json.dumps(asdict(info)), err=err)
        if err:  # the JSON names the missing groups there, and more lines would spoil it
            return
    else:
        groups = f", {len(info.instances)} groups" if len(info.instances) > 1 else ""
        click.echo(
            f"{name}: a verified{', PARTIAL' if info.missing else ''} backup of {info.bytes:,} bytes{groups}\n"
            f"begun {datetime.fromtimestamp(info.time, UTC):%Y-%m-%d %H:%M:%S} UTC at node {info.node_id} of the cluster "
            f"{info.signature}",
            err=err,
        )
    for group, why in list(info.missing.items())[:SHOWN]:
        click.echo(f"MISSING {group!r}: {why}", err=True)
    if len(info.missing) > SHOWN:
        click.echo(f"… and {len(info.missing) - SHOWN} more: --json lists all", err=True)


def bring_back(files: tuple[str, ...], cluster: dict[int, str], to: Path, accept_loss: bool, as_json: bool) -> None:
    """Makes the new cluster, and prints the next steps."""
    backups = [sys.stdin.buffer if file == "-" else file for file in files]
    with _tidy_on_sigterm(), refusing(), looking() as progress:
        made = restore(*backups, to=to, nodes=list(cluster), accept_loss=accept_loss, progress=progress)
    if as_json:
        click.echo(json.dumps(asdict(made)))
        return
    click.echo(f"A new cluster was made, signature {made.signature}:")
    for node, path in made.directories.items():
        click.echo(f"  node {node} at {cluster[node]}: {path}")
    if made.lost_groups:
        click.echo(f"LOST groups: {', '.join(map(repr, made.lost_groups))}", err=True)
    addresses = ",".join(f"{node}={address}" for node, address in cluster.items())
    click.echo(
        "Move each directory to its machine. Never copy one twice. Then start your program on it, or:\n"
        f"  paxos serve --id ID --cluster {addresses} --data DIRECTORY --resp HOST:PORT\n"
        "Add --secret FILE or --tls DIR. A backup has no secret and no certificates: `paxos certs` makes new ones."
    )
