"""The target ``write_sets``. The target ``changes`` goes deeper into the rows of a write set."""

from functools import cache

import paxos
from fuzz.app import CUT
from model_checking.explore_write_sets import STORIES, World, log_of, variants
from model_checking.write_set_nodes import machines_of, restore, saved
from paxos.group.system.records import WRITE_SETS_ID
from paxos.typed.state_without_class import StateWithoutClass


@cache
def _first_checkpoint() -> bytes:
    return saved(World().tool)


def seeds() -> list[bytes]:
    """Returns the logs of the model checker's stories."""
    made = []
    for story in variants(*STORIES):
        runs = [values for instance in log_of(story) for id_, values in instance.runs if id_ == WRITE_SETS_ID]
        made.append(CUT.join([value for values in runs for value in values]))
    return made


def write_sets(data: bytes) -> None:
    """The input has the records and receipts of one instance. If a node applies them, it can save and restore its state."""
    node, restored = machines_of(StateWithoutClass()), machines_of(StateWithoutClass())
    restore(node, _first_checkpoint())
    try:
        node.apply(1, [(WRITE_SETS_ID, data.split(CUT))])
    except ValueError, paxos.ConfigError, paxos.UnknownVersion:
        assert node.failed is not None, "an operator can skip the record"
        return
    restore(restored, saved(node))
    assert restored.system.write_set_base == node.system.write_set_base
    assert restored.system.callers.decided() == node.system.callers.decided()
    assert restored.machines[0].digest() == node.machines[0].digest()


TARGETS = {"write_sets": write_sets}
