"""Lets a tool apply the write sets of a typed group without the user's code."""

from types import SimpleNamespace

from paxos.typed.tables.applied_state import AppliedState
from paxos.typed.write_sets.write_set_replication import WriteSetReplication


class StateWithoutClass(AppliedState):
    """Stands in for a typed state machine."""

    @staticmethod
    def _paxos_extension() -> SimpleNamespace:
        return SimpleNamespace(replication_class=WriteSetReplication)  # the rest of an extension is for nodes
