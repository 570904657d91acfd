"""Transfers the files of :mod:`paxos.group.checkpoints.unapplied` from one node to another.

These files hold *copied values*: instances that were cut from the log before a checkpoint covered them.

If a group cannot make checkpoints on any node, some of its instances may be in no log and in no checkpoint. Without them, a new
node could never vote in the group. So the new node fetches the last checkpoint of another node, and the files with the later
values. Its log continues after these files, as it would after a checkpoint.
"""

import itertools
from collections.abc import Callable
from functools import partial

from paxos.errors import StorageError
from paxos.group.checkpoints.transfer import PART_BYTES
from paxos.group.checkpoints.unapplied import Unapplied
from paxos.group.tasks.background import Background
from paxos.group.tasks.messages import AskCopy, CopyPart
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Tasks
from paxos.logger import logger


def send_copy(peers: Peers, background: Background, unapplied: Unapplied, node: int, question: AskCopy) -> None:
    """Answers a request for a part of a file."""
    if (found := unapplied.file_with(question.instance)) is None:
        peers.send(node, CopyPart(question, 0, 0, 0, b""))
        return
    first, end, size = found

    def done(data: bytes | None, error: BaseException | None) -> None:
        if error is not None:
            logger.error("a file with copied values cannot be sent: %s", error)
        peers.send(node, CopyPart(question, first, end, size, data or b""))

    offset = min(question.part * PART_BYTES, size)
    background.run(partial(unapplied.read, first, offset, min(PART_BYTES, size - offset)), done)


async def fetch_copy(
    peers: Peers, tasks: Tasks, unapplied: Unapplied, source: int, instance: int, free: Callable[[], int], rate: float
) -> None:
    """Fetches the file that has ``instance``, and returns when it is durable and verified (rule 26).

    ``free()`` returns the free space on the volume in bytes. ``rate`` is the limit in bytes per second; 0: none. Raises
    StorageError or OSError if the file cannot be fetched.
    """

    async def ask(number: int) -> CopyPart:
        part = await peers.fetch(source, AskCopy(instance, number), CopyPart)
        if part is None or not part.first <= instance < part.end:
            raise StorageError("it does not answer, or no longer has these values")
        if len(part.data) != min(PART_BYTES, part.size - number * PART_BYTES):
            raise StorageError(f"it sends {len(part.data)} bytes for part {number} of a file of {part.size} bytes")
        return part

    head = part = await ask(0)
    if head.size > (available := free()):
        raise StorageError(f"they need {head.size} bytes, but this volume has only {available}: free some space")
    with unapplied.receiving(head.first, head.end) as file:
        for number in itertools.count(1):
            await tasks.submit(partial(file.append, part.data))
            if number * PART_BYTES >= head.size:
                break
            await tasks.sleep(PART_BYTES / rate if rate else 0)
            part = await ask(number)
            if (part.first, part.end, part.size) != (head.first, head.end, head.size):
                raise StorageError("it has another file than before")
        size = await tasks.submit(partial(unapplied.commit, file, head.first, head.end))
        unapplied.add(head.first, head.end, size)
