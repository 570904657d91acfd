"""Programs of other users and in containers: the option ``share``, and a store that they see under another path."""

import asyncio
import contextlib
import ctypes
import errno
import os
import shutil
import socket
import sqlite3
import stat
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

import paxos
import paxos.sql
from nodes import DEADLINE, book
from paxos.cli.app import cli
from paxos.cli.run_settings import load
from paxos.group.system.shared_folders import SharedFolder, prepare_shared
from paxos.sql import Database, Unavailable, presence, session
from paxos.sql.protocol import Locate, Take
from paxos.sql.session import SqlSession
from process_cluster import wait_until
from sql_nodes import SqlNodes
from sql_site import Site, in_child
from stored_pages import corrupt_page

pytestmark = pytest.mark.slow

USER, GROUP = 61001, 61002
#: Only root can give files to any group.
GID = GROUP if os.geteuid() == 0 else os.getegid()
NEW_MOUNTS = 0x20000  # CLONE_NEWNS


@pytest.fixture
def top() -> Iterator[Path]:
    """A folder that other users can enter, under the umask of examples/systemd."""
    before = os.umask(0o077)
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        os.chmod(name, 0o711)
        try:
            yield Path(name).resolve()
        finally:
            session.disconnect()
            os.umask(before)


@pytest.fixture
def site(top: Path) -> Iterator[Site]:
    made = Site(top, share={"shop": GID})
    try:
        with made.stack:
            made.connect().executescript("create table t (n); insert into t values (0)")
            yield made
    finally:
        session.disconnect()
        made.node.close()


def folder_of(site: Site) -> Path:
    return site.path / "data.share" / "shop"


def connect(folder: Path, **options: Any) -> contextlib.closing[paxos.sql.Connection]:
    return contextlib.closing(paxos.sql.connect(f"unix:{folder}/sock", "shop", isolation_level=None, **options))


def increase(folder: Path) -> int:
    with connect(folder) as db:
        return int(db.execute("update t set n = n + 1 returning n").fetchall()[0][0])


def links(site: Site) -> list[Path]:
    return sorted([each for each in (site.path / "data.share").rglob("*") if each.is_file()])


def store_of(site: Site) -> Path:
    return Path(site.session().locate(False).path)


# -- the folder


def test_the_folder_shows_one_database_to_one_group(site: Site) -> None:
    site.node.create_group("private", kind="sql", timeout=DEADLINE)
    site.node.group("shop").admin.set_lease(1, DEADLINE)
    folder, store = folder_of(site), store_of(site)
    wait_until((folder / "0.lease").exists, "the link to the lease")
    found = {each: each.stat() for each in (folder, *folder.rglob("*"))}
    assert {str(each.relative_to(folder)): stat.S_IMODE(status.st_mode) for each, status in found.items()} == {
        ".": 0o710, "sock": 0o660, "0": 0o750, f"0/{store.name}": 0o640, "0.lease": 0o640,
    }  # fmt: skip
    assert {status.st_gid for status in found.values()} == {GID}
    assert os.listdir(folder.parent) == ["shop"]
    assert store.samefile(folder / "0" / store.name)
    assert increase(folder) == 1


def test_the_links_follow_a_repair_a_drop_and_a_new_database(site: Site) -> None:
    site.node.group("shop").admin.set_lease(1, DEADLINE)
    site.node.group("shop").admin.checkpoint()  # a restore replaces the store once more
    folder, old = folder_of(site), store_of(site)
    with connect(folder) as db:
        corrupt_page(old, 1)
        with pytest.raises(Unavailable, match="is corrupt"):
            db.execute("select n from t")
        assert db.execute("select n from t").fetchall() == [(0,)]
    assert links(site) == [folder / "0" / store_of(site).name, folder / "0.lease"]
    assert store_of(site) != old
    site.node.drop_group("shop", timeout=DEADLINE)
    wait_until(lambda: not links(site), "the end of the links")
    site.node.create_group("shop", kind="sql", timeout=DEADLINE)
    with connect(folder) as db:
        db.execute("create table new (n)")


def test_a_start_keeps_the_folders_and_removes_what_has_left_the_option(site: Site) -> None:
    folder = folder_of(site)
    with contextlib.ExitStack() as stack:
        mounted = [os.open(each, os.O_RDONLY) for each in (folder, folder / "0")]
        for each in mounted:
            stack.callback(os.close, each)
        site.node.close()
        (folder / "0" / f"{'0' * 16}.db").touch()  # as after a crash
        site.start()
        assert increase(folder) == 1
        assert os.listdir(mounted[1]) == [store_of(site).name]
        assert os.path.samestat(os.fstat(mounted[0]), folder.stat())
    site.node.close()
    (folder / "0" / f"{'0' * 16}.db").touch()
    (notes := folder.parent / "mine" / "notes.db").parent.mkdir()
    notes.touch()
    site._options["share"] = None
    site.start()
    assert sorted(folder.parent.rglob("*")) == [notes.parent, notes]


@pytest.mark.parametrize("planted", ["a link", "a folder"])
def test_a_folder_that_another_user_has_planted_is_refused(
    top: Path, planted: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (victim := top / "victim").mkdir(0o700)
    if planted == "a link":
        (top / "data.share").symlink_to(victim)
    else:
        (top / "data.share").mkdir()
        (top / "data.share" / "shop").symlink_to(victim)
        monkeypatch.setattr(os, "geteuid", lambda: USER)
    with pytest.raises(paxos.ConfigError, match="belongs to another user"):
        prepare_shared(top / "data", {"shop": SharedFolder(top / "data.share" / "shop", GID)})
    assert (stat.S_IMODE(victim.stat().st_mode), os.listdir(victim)) == (0o700, [])


def test_a_second_process_leaves_the_folder_of_the_running_node(site: Site) -> None:
    before = links(site)
    with pytest.raises(paxos.StorageError, match="in use"):
        paxos.SyncNode.open(site.path / "data", node_id=1, cluster=book(1), kinds={"sql": Database})
    assert links(site) == before != []


def test_a_node_for_asyncio_needs_no_other_socket(top: Path) -> None:
    def work() -> None:
        with connect(top / "data.share" / "shop") as db:
            db.execute("create table t (n)")

    async def main() -> None:
        options: dict[str, Any] = {"cluster": book(1), "kinds": {"sql": Database}, "share": {"shop": str(GID)}}
        async with paxos.Node.open(top / "data", node_id=1, **options) as node:
            await node.create_group("shop", kind="sql", timeout=DEADLINE)
            await asyncio.to_thread(work)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("share", "why"),
    [
        ("shop", "must name a Unix group for each"),
        ({"../shop": 0}, "only letters"),
        ({"sh*": 0}, "only letters"),
        ({"shop": -1}, "neither the name nor the number"),
        ({"shop": "no-such-group"}, "has no group 'no-such-group'"),
        ({"shop": 61003}, "usermod -aG"),
        ({"s" * 100: os.getegid()}, "shorter path"),
    ],
)
def test_a_wrong_option_is_refused_before_any_file_is_made(
    top: Path, monkeypatch: pytest.MonkeyPatch, share: Any, why: str
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: USER)
    with pytest.raises(paxos.ConfigError, match=why):
        Site(top, share=share)
    assert not os.listdir(top)


def test_a_data_directory_on_a_mount_of_its_own_is_refused(top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def link(*_: object) -> None:
        raise OSError(errno.EXDEV, "another mount")

    monkeypatch.setattr(os, "link", link)
    with pytest.raises(paxos.ConfigError, match="one folder higher"):
        Site(top, share={"shop": GID})


def test_the_option_is_a_setting(top: Path) -> None:
    (file := top / "node.toml").write_text('share = { shop = "www-data", wiki = 33 }')
    assert load(file).options["share"] == {"shop": "www-data", "wiki": "33"}


# -- the socket


def test_a_client_of_the_socket_has_only_the_data_of_its_database(site: Site) -> None:
    site.node.create_group("private", kind="sql", timeout=DEADLINE)
    with paxos.connect_sync(f"unix:{folder_of(site)}/sock") as client:
        assert [each.name for each in client.groups()] == ["shop"]
        for call in (
            lambda: client.group("private").read(Locate().encode()),
            lambda: client.group("private").execute(Take(1, 1.0).encode()),
            lambda: client.propose(b"for the first group"),
            lambda: client.create_group("shop", kind="sql"),
            lambda: client.drop_group("shop"),
            lambda: client.group("shop").admin.set_quota(0),
            lambda: client.admin.backup(site.path / "backup"),
        ):
            with pytest.raises(paxos.AccessDenied, match="only for the data of 'shop'"):
                call()


def test_the_users_of_the_other_port_do_not_count_at_the_socket(top: Path) -> None:
    (acl := top / "acl").write_text("user default on nopass ~* +@all\nuser admin on >secret ~* +@all")
    serve = book(1)[1]
    options: dict[str, Any] = {"serve": serve, "access": paxos.Access(acl_file=acl), "share": {"shop": GID}}
    with (
        paxos.SyncNode.open(top / "data", node_id=1, cluster=book(1), kinds={"sql": Database}, **options),
        socket.create_connection(("127.0.0.1", int(serve.rpartition(":")[2])), DEADLINE) as operator,
        socket.socket(socket.AF_UNIX) as program,
    ):

        def ask(sock: socket.socket, *words: bytes) -> bytes:
            sock.sendall(b"*%d\r\n" % len(words) + b"".join([b"$%d\r\n%b\r\n" % (len(each), each) for each in words]))
            return sock.recv(1000)

        program.settimeout(DEADLINE)
        program.connect(f"{top}/data.share/shop/sock")
        assert ask(program, b"AUTH", b"admin", b"secret").startswith(b"-WRONGPASS")
        ask(program, b"AUTH", b"default", b"any")
        assert ask(operator, b"ACL", b"LOAD") == b"+OK\r\n"
        assert ask(program, b"PING") == b"+PONG\r\n"
        assert ask(program, b"ACL", b"LOAD").startswith(b"-NOPERM")


def test_the_commands_work_at_the_socket(site: Site) -> None:
    copy, at = str(site.path / "copy"), ("--at", f"unix:{folder_of(site)}/sock")
    for words in (
        ("export", "shop", copy),
        ("shell", "shop", "delete from t"),
        ("import", "shop", copy, "--replace"),
        ("list",),
    ):
        assert (result := CliRunner().invoke(cli, ["sql", *words, *at])).exit_code == 0, result.output
    assert increase(folder_of(site)) == 1


# -- the program


@pytest.mark.parametrize("boot", [presence.BOOT, "of a container"], ids=["same boot id", "own boot id"])
def test_the_node_sees_the_presence_in_the_shared_folder(site: Site, boot: str) -> None:
    """Otherwise it would neither report the long transaction, nor take the write lock from the idle holder."""
    site.patch.setattr(session, "BOOT", boot)
    with connect(folder_of(site), lock_timeout=5000) as db:
        db.execute("begin immediate")
        other = site.connect(timeout=0)
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            other.execute("update t set n = 5")
        assert site.write_lock().busy
        db.execute("update t set n = 1")
        db.execute("commit")
        increase(folder_of(site))
        other.execute("update t set n = n + 1")
        assert db.execute("select n from t").fetchall() == [(3,)]


@pytest.mark.parametrize("boot", [presence.BOOT, "of another machine"], ids=["same boot id", "other boot id"])
def test_a_copy_of_the_folder_is_refused(site: Site, boot: str) -> None:
    """A clone of a machine has such a copy. The node also sees no lock that is taken through NFS."""
    shutil.copytree(folder_of(site), copy := site.path / "copy", ignore=shutil.ignore_patterns("sock"))
    os.link(folder_of(site) / "sock", copy / "sock")
    site.patch.setattr(session, "BOOT", boot)
    refused(copy, f"on another machine, or {copy}/0/.* is a copy")()


def test_a_network_file_system_that_passes_locks_on_needs_the_boot_id_of_the_node(site: Site) -> None:
    site.patch.setattr("paxos.node.mounts.mounted", lambda: [("/", "ceph")])
    assert increase(folder_of(site)) == 1
    session.disconnect()
    site.patch.setattr(session, "BOOT", "of another machine")
    refused(folder_of(site), "network file system. Run a node on this machine")()


def test_a_flood_of_locks_on_a_folder_leaves_time_for_other_work(top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[int] = []
    pauses: list[float] = []
    monkeypatch.setattr(presence, "byte_is_locked", lambda _, owner: looks.append(owner))
    monkeypatch.setattr(presence, "thread_time", lambda: len(looks) * 0.015)
    line = [presence.WatchedOwner(owner, 1, presence._site(str(top)), 2.0, 1.0, False) for owner in range(256)]
    presence.Watcher(lambda: ([str(top)], line), lambda pause, _: pauses.append(pause), lambda *_: bool).wake()
    assert (len(looks), pauses) == (2, [pytest.approx(0.3)])


def test_reads_under_a_lease_use_the_link(site: Site) -> None:
    site.node.group("shop").admin.set_lease(1, DEADLINE)
    asked, locate = [], SqlSession.locate
    site.patch.setattr(SqlSession, "locate", lambda *arguments: asked.append(1) or locate(*arguments))
    with connect(folder_of(site), reads="lease") as db:

        def is_local() -> bool:
            asked.clear()
            return db.execute("select n from t").fetchall() == [(0,)] and not asked

        wait_until(is_local, "a query without a call")
        site.connect().execute("update t set n = 7")
        assert db.execute("select n from t").fetchall() == [(7,)]


def as_other(
    groups: list[int],
    work: Callable[[], object],
    *mounts: str,
    user: int = USER,
    meanwhile: Callable[[], object] = bool,
) -> None:
    """Runs ``work`` under another user. ``mounts`` has commands that change only its view of the files."""

    def child() -> None:
        assert ctypes.CDLL(None).unshare(NEW_MOUNTS) == 0
        subprocess.run(" && ".join(["mount --make-rprivate /", *mounts]), shell=True, check=True)
        os.setgroups(groups)
        os.setgid(user)
        os.setuid(user)
        work()

    in_child(child, meanwhile)


def refused(folder: Path, why: str) -> Callable[[], None]:
    def work() -> None:
        with pytest.raises(Unavailable, match=why):
            increase(folder)

    return work


@pytest.mark.mounts
def test_another_user_reaches_the_database_and_nothing_else(site: Site) -> None:
    folder, store = folder_of(site), store_of(site)

    def work() -> None:
        assert increase(folder) == 1
        for path, flags in (folder, os.O_RDONLY), (store, os.O_RDONLY), (folder / "0" / store.name, os.O_WRONLY):
            with pytest.raises(PermissionError):
                os.open(path, flags)

    as_other([GROUP], work)


@pytest.mark.mounts
@pytest.mark.long
def test_another_user_is_told_which_right_it_lacks(site: Site) -> None:
    folder = folder_of(site)
    as_other([], refused(folder, f"user {USER}, groups .* may not enter {folder}, .* 0710, .* the group {GROUP}"))
    site.path.chmod(0o700)
    as_other([GROUP], refused(folder, f"may not enter {site.path}, which has the mode 0700.*chmod"))


@pytest.mark.mounts
@pytest.mark.long
def test_a_container_is_told_which_mount_it_lacks(site: Site) -> None:
    site.patch.setattr(session.SqlSession, "pause", lambda *_: False)
    hide = f"mount -t tmpfs tmpfs {site.path}"
    as_other([GROUP], refused(Path("/mnt"), "mount the folder of its socket at /mnt"), hide)
    only_socket = f"mount -t tmpfs tmpfs /mnt && touch /mnt/sock && mount --bind {folder_of(site)}/sock /mnt/sock"
    as_other([GROUP], refused(Path("/mnt"), "mount the whole folder of the socket"), only_socket, hide)


@pytest.mark.mounts
def test_a_container_with_the_whole_volume_ignores_an_old_copy_at_the_path_of_the_node(
    site: Site, tmp_path: Path
) -> None:
    shutil.copytree(site.path / "data", tmp_path / "data")
    site.connect().execute("update t set n = 5")

    def work() -> None:
        with contextlib.closing(paxos.sql.connect("unix:/mnt/s", "shop", isolation_level=None)) as db:
            assert db.execute("update t set n = n + 1 returning n").fetchall() == [(6,)]

    as_other([], work, f"mount --bind -o ro {site.path} /mnt", f"mount --bind {tmp_path} {site.path}", user=0)


@pytest.mark.mounts
@pytest.mark.long
def test_a_container_with_its_own_boot_id_uses_the_database_and_the_node_sees_its_presence(site: Site) -> None:
    (site.path / "id").write_text(f"{uuid.uuid4()}\n")
    script = """if 1:
        import sys, paxos.sql
        db = paxos.sql.connect(sys.argv[1], "shop", isolation_level=None)
        db.execute("update t set n = n + 1")
        print("written", flush=True)
        input()
    """
    mount = 'mount --bind id /proc/sys/kernel/random/boot_id && exec "$@"'
    words = ["unshare", "-m", "sh", "-c", mount, "sh", sys.executable, "-c", script, site.address]
    with subprocess.Popen(words, cwd=site.path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        assert program.stdout is not None
        assert program.stdout.readline() == "written\n"
        site.patch.setattr(presence, "byte_is_locked", looks := Mock(wraps=presence.byte_is_locked))
        holder = site.write_lock().holder
        assert site.connect().execute("update t set n = n + 1 returning n").fetchall() == [(2,)]
        assert holder in [call.args[1] for call in looks.call_args_list]
        program.communicate("\n", DEADLINE)


@pytest.mark.mounts
def test_a_store_of_another_user_beside_the_socket_is_ignored(site: Site) -> None:
    store = store_of(site)
    (forged := site.path / store.relative_to("/")).parent.mkdir(parents=True)
    forged.touch()
    os.chown(forged, USER, USER)
    assert site.session(1).locate(False).path == str(store)


@pytest.mark.mounts
@pytest.mark.long
@pytest.mark.processes
def test_a_container_with_a_read_only_mount_outlasts_a_killed_node(top: Path) -> None:
    folder = top / "1.share" / "shop"
    with SqlNodes(top, "--set=databases=shop", f"--set=share=shop={GROUP}", size=1) as nodes:
        with connect(folder) as db:
            db.executescript("create table t (n); insert into t values (0)")
        node, child = socket.socketpair()

        def work() -> None:
            with connect(Path("/mnt")) as db:
                db.execute("update t set n = n + 1")
                child.sendall(b"written")
                child.recv(100)
                assert db.execute("update t set n = n + 1 returning n").fetchall() == [(2,)]

        def restart() -> None:
            node.settimeout(DEADLINE)
            node.recv(100)
            nodes.kill(1)
            nodes.start(1)
            node.sendall(b"restarted")

        with node, child:
            mounts = f"mount --bind -o ro {folder} /mnt", f"mount -t tmpfs tmpfs {top}"
            as_other([GROUP], work, *mounts, meanwhile=restart)
