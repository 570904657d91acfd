"""Uses a node under freezegun: ``python frozen_diary.py STEP YEAR PORT``.

The time is frozen from STEP on: the ``import`` of the library, the ``class``, or the ``calls``. The STEP ``never`` repeats the
calls on the data of an earlier run, so it needs the same schema, bytes and checksums.
"""

import sys
import time
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from typing import Any

from freezegun import freeze_time

STEP, YEAR, PORT = sys.argv[1:] if __name__ == "__main__" else ("never", "2001", "")
BEGUN, DEADLINE = time.time(), 60
freezer = freeze_time(f"{YEAR}-02-03 04:05:06")
if STEP == "import":
    freezer.start()

import paxos  # noqa: E402
from paxos.recipes import Lock  # noqa: E402

if STEP == "class":
    freezer.start()


@dataclass
class Note:
    at: datetime
    days: set[date]
    extra: Any
    due: date = date(2000, 1, 1)


class Diary(Lock):
    notes: paxos.Table[tuple[date, datetime], Note]
    by_time = paxos.Index[Note]("notes", "at", unique=True)
    last: date = date(2000, 1, 1)

    @paxos.command
    def write(self, note: Note) -> datetime:
        self.notes[date.today(), datetime.now()] = note
        self.last = date.today()
        return datetime.now(UTC)

    @paxos.query
    def find(self, at: datetime) -> tuple[Note, list[tuple[date, datetime]], date]:
        return self.by_time[at], list(self.notes.keys(prefix=(at.date(),))), self.last

    @paxos.query
    def agreed_time(self) -> float:
        return self.paxos.now

    @paxos.query
    def accepts_time_as_day(self) -> bool:
        try:
            self.notes.get((datetime.now(), datetime.now()))
        except TypeError:
            return False
        return True


def write_and_find(group: paxos.SyncGroup) -> bytes:
    """Returns the bytes of the command."""
    at = datetime(int(YEAR), 2, 3, 4, 5, 6, tzinfo=UTC)
    note = Note(at, {at.date() + timedelta(days) for days in range(9)}, [at, at.date()])
    assert group.execute(Diary.write(note), key="once", timeout=DEADLINE) == at
    assert group.read(Diary.find(at), timeout=DEADLINE) == (note, [(at.date(), at.replace(tzinfo=None))], at.date())
    assert not group.read(Diary.accepts_time_as_day(), timeout=DEADLINE)
    assert abs(group.read(Diary.agreed_time(), timeout=DEADLINE) - BEGUN) < 3600
    return Diary.write(note).data


def opened() -> paxos.SyncNode:
    return paxos.SyncNode.open("data", node_id=1, cluster={1: f"127.0.0.1:{PORT}"}, state_machine=Diary, serve="unix:s")


def main() -> None:
    with opened() as node, paxos.connect_sync("unix:s", timeout=DEADLINE) as client:
        if STEP == "calls":
            freezer.start()
        for group in (node, client):
            command = write_and_find(group)
            assert group.execute(Lock.acquire("door", b"dead", 0.1), timeout=DEADLINE)
            with Lock.on(group, "door", lease=DEADLINE, timeout=DEADLINE):  # needs the timer of the node
                pass
            with group.events("nothing") as events:
                assert events.get(0.01) is None
        node.admin.checkpoint()
        with freeze_time("2200-01-01") as clock, Lock.on(client, "door", lease=DEADLINE, timeout=DEADLINE):
            clock.tick(timedelta(days=1))  # does not end the lease
    if STEP != "never":
        freezer.stop()
    with opened() as node:
        assert write_and_find(node) == command
    print(command.hex())


if __name__ == "__main__":
    main()
