"""The files of the state machines of a simulated node. They are real files, because libraries such as SQLite write them.

The log and the checkpoints are on the simulated disk. The faults of that disk do not reach these files, except for a crash, a
loss of power and the loss of the whole disk.
"""

import os
import random
import shutil
import tempfile
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Final

#: The content of a folder: the bytes of each file by its relative path. None stands for a folder.
type Image = dict[str, bytes | None]

#: A folder in memory. A sync takes no time there.
MEMORY: Final = "/dev/shm"
#: A loss of power reverts a folder to an earlier image. At most this many images are kept.
MOST_IMAGES: Final = 4
#: The instances between two images. Most seeds lose few commits, and some lose many.
GAP_INSTANCES: Final = (1, 2, 4, 16, 48)
#: The gap grows by one instance per this many bytes of state, so that a large state is seldom copied.
BYTES_PER_INSTANCE: Final = 1 << 17


def image_of(directory: Path) -> Image:
    """Returns the present content of a folder. A missing folder is empty."""
    image: Image = {}
    for top, folders, files in os.walk(directory):
        below = os.path.relpath(top, directory)
        image |= {os.path.join(below, name): None for name in folders}
        image |= {os.path.join(below, name): Path(top, name).read_bytes() for name in files}
    return image


def put_image(directory: Path, image: Image) -> None:
    """Replaces a folder. The files are new ones, so no descriptor that is still open can change them."""
    if directory.exists():
        shutil.rmtree(directory)
    directory.mkdir(parents=True)
    for name, data in image.items():
        if data is None:
            (directory / name).mkdir()
        else:
            (directory / name).write_bytes(data)


class TemporaryFolder:
    """A folder in TMPDIR, or else in memory. It is deleted by ``remove``, or when this object is freed."""

    def __init__(self) -> None:
        in_memory = "TMPDIR" not in os.environ and os.access(MEMORY, os.W_OK | os.X_OK)
        self.path = Path(tempfile.mkdtemp(prefix="paxos-sim-", dir=MEMORY if in_memory else None))
        self.remove = weakref.finalize(self, _remove, self.path, os.getpid())


def _remove(path: Path, owner: int) -> None:
    if os.getpid() == owner:  # a forked child leaves the folder to its parent
        shutil.rmtree(path)


class SimFolder:
    """The data directory of one simulated machine. It exists only when a state machine needs it.

    The content of a folder at any earlier moment is a state that a loss of power may leave. So this class keeps some images of
    the folder of each open state machine.
    """

    def __init__(self, path: Path, dice: random.Random) -> None:
        self.path = path
        #: How often a loss of power has brought an earlier image back.
        self.set_back = 0
        #: Optional hook for a disk that tracks syncs: returns a folder's content after a loss of power, instead of an old image.
        self.after_power_loss: Callable[[Path], Image] | None = None
        self._dice = dice
        self._open: dict[Path, Callable[[], object]] = {}  # `close_files` of each open state machine, by its folder
        self._images: dict[Path, list[Image]] = {}
        self._gaps: dict[Path, int] = {}
        self._loses_power = False

    @property
    def in_use(self) -> list[Path]:
        """The folders of the open state machines."""
        return list(self._open)

    def opened(self, directory: Path, close: Callable[[], object]) -> None:
        """Call this before ``open_files``. ``close`` is called if the process ends before ``closed``."""
        self._open[directory] = close
        if not any(directory.iterdir()):
            self._images.pop(directory, None)  # the images are of a state that the node has deleted

    def closed(self, directory: Path) -> None:
        """Call this before ``close_files``. The node may then replace the folder, so the images become invalid."""
        del self._open[directory]
        self._images.pop(directory, None)

    def changed(self, directory: Path) -> None:
        """Call this when a state machine may have changed its files. Takes an image from time to time."""
        images = self._images.setdefault(directory, [])
        self._gaps[directory] = self._gaps.get(directory, 0) - 1
        if images and self._gaps[directory] > 0:
            return
        if len(images) == MOST_IMAGES:
            del images[self._dice.randrange(MOST_IMAGES)]
        images.append(image := image_of(directory))
        size = sum(len(data or b"") for data in image.values())
        self._gaps[directory] = self._dice.choice(GAP_INSTANCES) + size // BYTES_PER_INSTANCE

    def will_lose_power(self, power: bool) -> None:
        """Sets whether the current process will end with a loss of power."""
        self._loses_power = power

    def process_ended(self) -> None:
        """Closes all state machines, but leaves their files as a crash or a loss of power would."""
        power, self._loses_power = self._loses_power, False
        while self._open:
            directory, close = self._open.popitem()
            images = self._images.get(directory, [])
            if power and self.after_power_loss is not None:
                image = self.after_power_loss(directory)
            elif power and (kept := self._dice.randint(0, len(images))) < len(images):
                image = images[kept]
                self.set_back += 1
            else:
                image = image_of(directory)
            close()  # a crashed process could not close its files, so put_image undoes the effect
            put_image(directory, image)
        if power:
            self._images.clear()  # all that is left is durable

    def replace(self, image: Image) -> None:
        """Replaces the whole directory of a node that is down."""
        assert not self._open, "the files of a running node cannot be replaced"
        self._images.clear()
        if image or self.path.exists():
            put_image(self.path, image)
