"""The nodes of ``paxos demo``. They are child processes, and end together with the command."""

import asyncio
import contextlib
import signal
import socket
import subprocess
from pathlib import Path

from paxos.cli.run_settings import is_setting
from paxos.group.tasks.children import RUN_MODULE, environment


def cancel_on_sigterm() -> None:
    """Makes SIGTERM cancel the calling task, as Ctrl-C does. The task can then clean up."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)


def free_ports(count: int) -> list[int]:
    """Returns different free ports of 127.0.0.1, and reserves them for a minute.

    A closed connection stays on each port (TIME_WAIT), so the kernel gives the port to nobody else. A node can listen there,
    because it sets SO_REUSEADDR.
    """
    with contextlib.ExitStack() as stack:
        ports = []
        for _ in range(count):
            sock = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            with socket.create_connection(sock.getsockname()):
                sock.accept()[0].close()
            ports.append(int(sock.getsockname()[1]))
        return ports


def write_settings(directory: Path, nodes: int, more: str = "") -> Path:
    """Writes the settings file that all nodes of a local cluster share, and returns its path."""
    cluster = ", ".join(f'{number} = "127.0.0.1:{port}"' for number, port in enumerate(free_ports(nodes), 1))
    file = directory / "node.toml"
    file.write_text(f'cluster = {{ {cluster} }}\npath = "{{node_id}}"\n{more}')
    return file


class NodeProcess:
    """Runs ``paxos run`` in a child process, which can be killed and restarted."""

    def __init__(self, file: Path, node_id: int, *arguments: str) -> None:
        #: The address for :func:`paxos.connect`, if ``file`` is from :func:`write_settings`.
        self.address = f"unix:{file.absolute().with_name(f'{node_id}.sock')}"
        self.process: subprocess.Popen[bytes] | None = None
        self._log = file.with_name(f"{node_id}.log")
        self._command = [*RUN_MODULE, "paxos", "run", str(file), "--node-id", str(node_id), *arguments]

    @property
    def running(self) -> bool:
        """Whether the process is running."""
        return self.process is not None and self.process.poll() is None

    def start(self, detached: bool) -> None:
        """Starts the process. The new process ends together with this process, unless ``detached`` is True."""
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(
                self._command if detached else [*self._command, "--until-stdin-ends"],
                stdin=subprocess.DEVNULL if detached else subprocess.PIPE,
                stdout=log,
                stderr=log,
                # Ctrl-C sends SIGINT only to this process, which then ends the nodes.
                start_new_session=True,
                # The settings of a real node, such as PAXOS_PATH, must not replace those of the file.
                env={name: value for name, value in environment().items() if not is_setting(name)},
            )

    def kill(self) -> None:
        """Kills the process with SIGKILL, and waits until it has ended."""
        if self.process is not None:
            self.process.kill()
            self.process.communicate()

    def tail(self) -> str:
        """Returns the last lines of the node's log output."""
        return "\n".join(self._log.read_text(errors="replace").splitlines()[-3:])
