"""A node with ``share`` gets another user id. As with ``fsGroup`` of Kubernetes, the files keep their owner."""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.mounts]  # the last one stands for root

VOLUME_GROUP, SHARE_GROUP = 61010, 61011
#: The interpreter may be in a folder that other users cannot enter. So the process keeps the right to read everything.
AS_USER = f"setpriv --regid=0 --groups={VOLUME_GROUP},{SHARE_GROUP} --inh-caps=+dac_read_search --ambient-caps=+dac_read_search"
NODE = f"""
import pathlib, sys, paxos, paxos.sql
volume, address = sys.argv[1:]
options = dict(kinds={{"sql": paxos.sql.Database}}, share={{"shop": {SHARE_GROUP}}}, mirror=False)
with paxos.SyncNode.open(f"{{volume}}/data", node_id=1, cluster={{1: address}}, **options) as node:
    node.wait_ready(60)
    if not node.groups():
        node.create_group("shop", kind="sql", timeout=60)
    db = paxos.sql.connect(f"unix:{{volume}}/data.share/shop/sock", "shop", isolation_level=None, timeout=60)
    db.executescript("create table if not exists t (n); insert into t values (1)")
    print(db.execute("select count(*) from t").fetchone()[0])
    (store,) = pathlib.Path(volume).glob("data.share/shop/0/*.db")
    print(store.stat().st_gid, oct(store.stat().st_mode & 0o777))
    db.close()
"""


@pytest.fixture
def volume() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        yield Path(name)


def hand_over(volume: Path) -> None:
    script = f"chgrp -R {VOLUME_GROUP} .; chmod -R g+rwX .; find . -type d -exec chmod g+s {{}} +"
    subprocess.run(script, shell=True, cwd=volume, check=True)


def test_the_database_is_shared_as_before(volume: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    for rows, user in enumerate([61021, 61022, 61021], 1):
        hand_over(volume)
        command = [*AS_USER.split(), f"--reuid={user}", sys.executable, "-c", NODE, volume, address]
        assert subprocess.check_output(command, text=True).split() == [str(rows), str(SHARE_GROUP), "0o640"]
