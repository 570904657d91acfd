"""Checks that the model checker knows every field of a core.

The functions of ``_saved.pyx`` save a core, and load it again to try the next event. Suppose that they ignored a new
field of ``Replica``. After loading a state, this field would still have its value from the previous state. The results
of the search would then be wrong without any message.

:func:`check_fields` runs when ``_saved`` is imported. It compares the declared fields with the fields that the
functions use:

* If both the saving and the loading functions use a field, the field is part of the state.
* If only the loading functions use a field, the field has the same value in every state.
* If neither use a field, ``LEFT_OUT`` must say why the field does not matter. Otherwise the import fails.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from mutation.mutating import extent, without_comments

__all__ = ["LEFT_OUT", "check_fields"]

TOP: Final = Path(__file__).resolve().parent.parent.parent
SAVED: Final = "tests/model_checking/_saved.pyx"
REPLICA: Final = "paxos/native/protocol/_replica.pxd"
TYPES: Final = "paxos/native/protocol/_types.pxd"
MEMBERSHIP: Final = "paxos/native/protocol/_membership.pyx"


@dataclass(frozen=True)
class Struct:
    """A struct to check.

    ``declared`` is the file with its declaration. ``prefix`` precedes its fields in the functions that save (``write``)
    and load (``read``) it. These functions are in ``file``.
    """

    name: str
    declared: str
    prefix: str
    file: str = SAVED
    write: tuple[str, ...] = ("put_core", "_put_members", "_put_reads", "_put_origins")
    read: tuple[str, ...] = ("get_core", "_get_members", "_get_reads", "_get_origins", "_clear_core")


#: Replica and the structs in it. Ballot and Value are not listed, because all their bytes are saved.
STRUCTS: Final = (
    Struct("Replica", REPLICA, "r."),
    Struct("Slot", REPLICA, "s."),
    Struct("Pending", REPLICA, "p."),
    Struct("Chunk", REPLICA, "c."),
    Struct("Asked", REPLICA, "a."),
    Struct("ReadId", TYPES, "a.read."),
    Struct("Origin", REPLICA, "o."),
    Struct("Prepare", TYPES, "r.owed_prepare."),
    Struct(
        "Membership", TYPES, "m.", MEMBERSHIP, ("membership_write", "_write_rows"), ("membership_read", "_read_rows")
    ),
)

LEFT_OUT: Final[dict[str, str]] = {
    "Replica.options": "it is the same in all states of a node",
    "Replica.alpha": "it is the same in all states of a node",
    "Replica.cluster_token": "it is the same for all nodes and scopes",
    "Replica.restart_count": "_name in _local.pyx sets it",
    "Replica.inc_hi": "_name in _local.pyx sets it",
    "Replica.inc_lo": "_name in _local.pyx sets it",
    "Replica.logged": "host_load in _local.pyx sets it",
    "Replica.self": "membership_self derives it from the members",
    "Replica.outsider": "membership_self derives it from the members",
    "Replica.out": "it is emptied after each event",
    "Replica.broken": "it stays set until the search ends, and changes no step",
    "Replica.counters": "the core only writes them",
    "Replica.slot_capacity": "it only says how much memory `slots` has",
    "Replica.pending_capacity": "it only says how much memory `pending` has",
    "Replica.delivered": "it only influences how much memory `pending` gets",
    "Replica.stamp": "only an engine sets it, and the core treats a stamp as any other bytes of a value",
    "Replica.admitted": "only an engine sets it, and it only delays a change",
    "Replica.links": "no scope measures its links; they only decide when frames are sent",
    "Replica.link_indexes": "no scope measures its links",
    "Slot.in_flight": "no scope measures its links",
    "Slot.arrived": "no scope measures its links",
    "Replica.asleep": "the first group never sleeps",
    "Replica.slept_at": "the first group never sleeps",
    "Replica.quiet_since": "the first group never sleeps",
    "Replica.quiet_at": "the first group never sleeps",
    "Replica.requests": "no scope has requests",
    "Replica.given": "no scope has requests",
    "Replica.last_write_set": "no scope has requests",
    "Replica.python_paused": "no scope has requests",
    "Replica.python_works": "no scope has requests",
    "Replica.host_is_busy": "no scope has requests",
    "Replica.wants_transfer": "no scope has requests",
    "Replica.ask_transfer_at": "no scope has requests",
    "Replica.spared_until": "no scope has requests",
    **dict.fromkeys(
        (
            "Replica.asking", "Replica.quorum_at", "Replica.inherited_at", "Replica.holders", "Replica.share_asked",
            "Replica.share_record", "Replica.share_from", "Replica.share_index", "Replica.share_ballot",
        ),
        "no scope has leases",
    ),
    "Membership.present": "membership_derive makes it from the members",
    "Membership.voters": "membership_derive makes it from the members",
    "Pending.chosen": "only the installation of a checkpoint and the memory of `pending` depend on it",
    "Pending.earliest": "only the installation of a checkpoint depends on it",
    "Prepare.released": "no scope has leases",
    "Prepare.zero": "it is always 0",
}  # fmt: skip


def _fields(text: str, struct: str) -> list[str]:
    """Returns the names of the fields, in the order of their declaration."""
    found = re.search(rf"^cdef struct {struct}:\n((?:    .*\n)+)", text, re.MULTILINE)
    if found is None:
        raise ImportError(
            f"model checker: there is no struct {struct} any more; correct STRUCTS in tests/model_checking/saved_fields.py"
        )
    return [re.split(r"[ *]", line.partition("[")[0])[-1] for line in found[1].splitlines()]


def check_fields(top: Path = TOP) -> None:
    """Checks all fields of STRUCTS.

    Raises ImportError if a field is neither saved nor in LEFT_OUT, or if an entry of LEFT_OUT is out of date. The
    message says what to do.
    """
    texts = {name: without_comments((top / name).read_text()) for name in (SAVED, REPLICA, TYPES, MEMBERSHIP)}
    missing, half, left_out = [], [], set()
    for struct in STRUCTS:
        write, read = (
            "".join(texts[struct.file][slice(*extent(texts[struct.file], function))] for function in functions)
            for functions in (struct.write, struct.read)
        )
        for field in _fields(texts[struct.declared], struct.name):
            name = f"{struct.name}.{field}"
            named = re.compile(rf"(?<![\w.]){re.escape(struct.prefix + field)}\b")
            if named.search(read):
                continue
            if named.search(write):
                half.append(name)
            elif name in LEFT_OUT:
                left_out.add(name)
            else:
                missing.append(name)
    wrong = []
    if missing:
        wrong.append(
            f"the model checker does not know {', '.join(missing)}: write and read it in put_core and get_core of {SAVED} "
            "if the behaviour of the core depends on it, or set it in _clear_core if its value is the same in all "
            "states, or say in LEFT_OUT of tests/model_checking/saved_fields.py why it does not matter"
        )
    if half:
        wrong.append(f"{SAVED} writes {', '.join(half)}, and does not read it back in get_core")
    if stale := sorted(LEFT_OUT.keys() - left_out):
        wrong.append(
            f"LEFT_OUT of tests/model_checking/saved_fields.py has {', '.join(stale)}, which is saved or gone: remove it there"
        )
    if wrong:
        raise ImportError("model checker: " + "; ".join(wrong))
