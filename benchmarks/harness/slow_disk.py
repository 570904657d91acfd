"""Makes durable writes of node processes slower, with the library ``slow_disk.c``. A file sets the delay of each
node."""

import subprocess
from collections.abc import Iterable
from pathlib import Path

SOURCE = Path(__file__).resolve().parent / "slow_disk.c"


class Delays:
    """Compiles the library into ``folder``. All delays are 0 at first."""

    def __init__(self, folder: Path, nodes: Iterable[int]) -> None:
        library = folder / "slow_disk.so"
        flags = ["-std=gnu23", "-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-Werror"]
        command = ["cc", *flags, "-o", str(library), str(SOURCE), "-ldl"]
        built = subprocess.run(command, capture_output=True, text=True, check=False)
        assert built.returncode == 0, f"slow_disk.c does not compile:\n{built.stderr}"
        self.files = {node: folder / f"delay{node}" for node in nodes}
        for node in self.files:
            self.set(node, 0)
        #: The argument ``each`` of ``Nodes``, which makes the nodes load the library.
        self.settings = {
            node: {"environment": {"LD_PRELOAD": str(library), "SLOW_DISK": str(path)}}
            for node, path in self.files.items()
        }

    def set(self, node: int, microseconds: int) -> None:
        """Sets the delay of a node's disk from now on. The node may be running."""
        path = self.files[node]
        path.touch()
        with path.open("r+b") as file:
            file.write(microseconds.to_bytes(4, "little"))

    def get(self, node: int) -> int:
        return int.from_bytes(self.files[node].read_bytes(), "little")
