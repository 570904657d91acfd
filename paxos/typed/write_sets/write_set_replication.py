"""Primary-backup replication: the leader runs each call, and the other nodes copy its changes (rule 86).

:mod:`paxos.group.system.replication` describes the attributes and methods. The steps for each write set are compiled, in
``_write_set_applier.pyx``.
"""

import math
from collections.abc import Mapping
from typing import Final

from paxos.errors import Diverged
from paxos.group.system.agreed import AgreedByWriteSets
from paxos.group.system.caller_table import CallerTable
from paxos.group.system.records import RECEIPT, WRITE_SETS_ID
from paxos.group.system.replication import Replication
from paxos.group.system.results import OtherResults
from paxos.group.system.system_machine import SystemMachine
from paxos.machine.statemachine import StateMachine
from paxos.typed.releases.schema import schema_of
from paxos.typed.tables.stored import tables_in
from paxos.typed.write_sets._write_set_applier import WriteSetApplier

_CAUSE: Final = (
    "The nodes only copy the leader's rows, so the cause is not your commands. It is bad memory, a compiled library that "
    "overwrites memory, or a fault of paxos"
)


class WriteSetReplication(WriteSetApplier, Replication):
    """The applied state of one typed group, on a node or in a tool. Only write sets and restores change it."""

    agreed_class = AgreedByWriteSets
    checkpoint_byte_ns = 20  # the rows are bytes already
    pins_snapshots = True
    log_needs_state = True
    catches_up_at_close = True

    def __init__(self, machines: Mapping[int, StateMachine], system: SystemMachine) -> None:
        bare = system.agreed.machines  # without the wrappers of the simulator
        own_class = schema_of(bare)
        super().__init__(bare, system, "" if own_class is None else own_class.checksum)
        self.consumers = {WRITE_SETS_ID: self}
        self.large = {id_ for id_, machine in bare.items() if tables_in(machine)}
        self.time_limit = max(getattr(machine, "time_limit", None) or math.inf for machine in bare.values())

    def for_fast_path(self, callers: CallerTable) -> None:
        """The leader has filtered out the repeated calls."""

    def is_stray(self, id_: int, values: list[bytes]) -> bool:
        return id_ in self.states

    def is_skippable(self, value: bytes) -> bool:
        """A receipt stays. Without it, the later receipts would get the answers of other callers."""
        return not value.startswith(RECEIPT)

    def explain_divergence(self, error: OtherResults, revision: int) -> Diverged:
        if error.own:
            return Diverged(
                f"{error.what} are not those that this node had before its restart. This node stops applying, but still votes. "
                f"{_CAUSE}. Stop the node, check its machine, and delete only the files checkpoints/shutdown_checksums*. "
                "The next start compares the node with the majority"
            )
        return Diverged(
            f"{error.what} are not those of the majority. This node stops applying, but still votes. {_CAUSE}. Check this "
            "machine, and restart the node: it builds its rows anew. If it stops again, its checkpoint is wrong. Then keep it "
            "running, and let a node with a new id take its place: `paxos member replace`"
        )

    def advice_without_majority(self, last_resort: str, revision: int) -> str:
        return (
            f"{_CAUSE}. Start each voter that is down, and restart the others: they build their rows anew. "
            f"If all stop again, {last_resort}"
        )
