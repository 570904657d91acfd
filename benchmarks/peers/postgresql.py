"""Starts and stops the servers of PostgreSQL."""

import asyncio
import contextlib
import os
import signal
from pathlib import Path

from paxos.cli.bench import STEP_SECONDS, BenchFailed

from .clusters import Cluster

#: PostgreSQL refuses to run as root. The user nobody gets root's access to files, because the checkout may be in /root.
NOT_ROOT = (
    *("setpriv", "--reuid=nobody", "--securebits=+no_setuid_fixup"),
    *("--inh-caps=+dac_override", "--ambient-caps=+dac_override"),
)


def syncs_statement(version: int) -> str:
    """Returns the statement that counts the syncs of a server's log, from version 15 on."""
    return (
        "select wal_sync from pg_stat_wal"
        if version < 18
        else "select sum(fsyncs) from pg_stat_io where object = 'wal'"
    )


class PostgreSQL(Cluster):
    """A primary and two standbys, on the ports 1 to 3. They have no passwords, so they use sockets in a private folder."""

    #: Like a majority of three nodes, a commit waits for two disks. No checkpoint falls into a window.
    settings = (
        "synchronous_standby_names=ANY 1 (node2, node3)",
        "synchronous_commit=on",
        "shared_buffers=256MB",
        "max_wal_size=4GB",
        "listen_addresses=",
    )

    async def _start(self, name: str, *arguments: str) -> asyncio.subprocess.Process:
        program = str(Path(self.command[0]).with_name(name))
        return await self.spawn(*arguments, command=[*(NOT_ROOT if os.geteuid() == 0 else ()), program])

    async def _run(self, name: str, *arguments: str, tries: int = 1) -> None:
        for _ in range(tries):
            process = await self._start(name, "--username=postgres", *arguments)
            await process.communicate()
            self._processes.remove(process)
            if process.returncode == 0:
                return
            await asyncio.sleep(0.1)
        raise BenchFailed(f"{name} has ended with the status {process.returncode}")

    async def start(self) -> None:
        sockets = self._sockets.name
        for number in 1, 2, 3:
            data = f"-D{self.directory / str(number)}"
            if number == 1:
                await self._run("initdb", data, "--auth=trust", "--no-locale")
            else:
                await self._run("pg_basebackup", data, f"-h{sockets}", "-p1", "--write-recovery-conf", "-cfast")
            settings = (f"--{setting}" for setting in (*self.settings, f"cluster_name=node{number}"))
            await self._start("postgres", data, f"-k{sockets}", f"-p{number}", *settings)
            await self._run("pg_isready", f"-h{sockets}", f"-p{number}", tries=int(10 * STEP_SECONDS))

    async def stop(self) -> None:
        # After SIGKILL, a server would leave its children and its shared memory behind.
        for server in self._processes[:3]:
            with contextlib.suppress(ProcessLookupError):  # it may have ended already
                server.send_signal(signal.SIGQUIT)
            await server.wait()
        await super().stop()
