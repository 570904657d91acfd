"""Mutants of the code for many groups on one node."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["GROUPS"]

GROUPS: Final[tuple[Mutant, ...]] = (
    Mutant(
        "segment-held-a-sleeping-group",
        "15: a segment is deleted although it holds the promise of a group without work",
        "engine/_prune.pyx:_can_move",
        "    if r.chosen != max(g.covered, r.first_kept):\n        return False\n",
        "",
        hunt="test network/test_groups.py::test_idle_groups_do_not_hold_the_log_back",
    ),
    Mutant(
        "unapplied-values-deleted",
        "26: the log is deleted although no checkpoint and no file has the values that a failed group has not applied",
        "checkpoints/manager.py:_fetch",
        "self.unapplied.begin(self.newest)",
        "self._engine.trim_log_below(self._engine.chosen())",
        hunt="test cluster/test_groups_simulated.py::test_a_group_that_failed_everywhere_does_not_stop_the_others",
    ),
    Mutant(
        "copies-of-a-new-member-are-heard",
        "31: a node takes frames from a copy of a member that the first group does not know yet",
        "protocol/_starts.pyx:starts_newest",
        "            return (s.met[i].number == s.greeted[i] and",
        "            return (True or s.met[i].number == s.greeted[i] and",
        hunt="test cluster/test_old_copies.py::test_copies_of_a_member_that_is_new_to_the_cluster_are_ignored",
    ),
    Mutant(
        "copy-joins-a-group",
        "10: a group takes a new incarnation that the first group has not taken",
        "engine/_member_gossip.pyx:members_join",
        "frame.group != 0 and (",
        "False and (",
        hunt="test cluster/test_groups_simulated.py::test_a_node_that_lost_its_log_joins_the_first_group_first",
    ),
    Mutant(
        "dropped-group-holds-up-others",
        "liveness: a dropped group was making a checkpoint, and new values of all other groups wait for it for ever",
        "engine/_groups.pyx:groups_drop",
        "h.awaits_checkpoint -= g.awaits_checkpoint",
        "pass",
        hunt="test network/test_groups.py::test_the_checkpoint_of_a_dropped_group_holds_up_no_other_group",
    ),
    Mutant(
        "dropped-group-made-again",
        "35: a restart from an older checkpoint makes a dropped group again, which has forgotten its promises",
        "engine/_groups.pyx:groups_make",
        "group_of(h, id) != NULL or groups_dropped(h, id)",
        "group_of(h, id) != NULL",
        hunt="test network/test_groups.py::test_a_dropped_group_never_returns",
    ),
    Mutant(
        "newer-groups-dropped",
        "35: a restart drops all groups that are newer than the checkpoint of the first group",
        "node/groups.py:_follow_checkpoint",
        "self.table.was_dropped(id_)",
        "id_ not in self.table.rows",
        hunt="test node/test_groups.py::test_groups_that_are_newer_than_the_checkpoint_stay",
    ),
    Mutant(
        "places-of-another-table",
        "liveness: a group sends its messages to the nodes that have the same places in the first group",
        "engine/_effects.pyx:node_places",
        "if g == NULL or g.id == 0:",
        "if g == NULL or members != 0:",
        hunt="groups",
    ),
    Mutant(
        "group-sleeps-for-ever",
        "liveness: a group that has slept never has a timeout again",
        "protocol/_sleep.pyx:sleep_end",
        "    r.asleep = False\n",
        "",
        hunt="groups",
    ),
    Mutant(
        "group-starts-with-the-clusters-members",
        "7: a node takes the present members of the cluster for the first members of a group",
        "engine/_groups.pyx:groups_make",
        "    make_replica(h, g, &m)\n",
        "    m = h.formation.members\n    m.version = 0\n    make_replica(h, g, &m)\n",
        hunt="test testing/test_two_groups.py::test_a_late_node_does_not_take_the_clusters_members_for_the_groups",
    ),
    Mutant(
        "wiped-node-votes-in-its-groups",
        "10: a node that has lost its log votes in a group that does not know its new incarnation",
        "engine/_groups.pyx:groups_make",
        "    make_replica(h, g, &m)\n",
        (
            "    m.members[membership_place(&m, h.options.node)].inc_hi = h.formation.inc_hi\n"
            "    m.members[membership_place(&m, h.options.node)].inc_lo = h.formation.inc_lo\n"
            "    make_replica(h, g, &m)\n"
        ),
        imports="from paxos.protocol._membership cimport membership_place\n",
        hunt="test testing/test_two_groups.py::test_a_new_incarnation_does_not_vote_before_each_group_knows_it",
    ),
    Mutant(
        "only-the-first-group-keeps-segments",
        "15: a checkpoint of the first group deletes the votes of a group that sleeps",
        "engine/_prune.pyx:prune_next",
        "    for i in range(h.group_count):\n",
        "    for i in range(1):\n",
        hunt="test testing/test_two_groups.py::test_checkpoints_of_one_group_do_not_delete_the_votes_of_another",
    ),
    Mutant(
        "lease-of-a-group-not-told",
        "21: readers of a group hear too late that this node has lost the lease of the group",
        "engine/_effects.pyx:execute_effects",
        "if g != NULL and (g.replica.members.lease or g.leased):",
        "if g != NULL and g.id == 0 and (g.replica.members.lease or g.leased):",
        hunt="groups",
    ),
    Mutant(
        "new-members-not-asked-for",
        "liveness: a node cannot return to a group whose other members have all been replaced",
        "node/cluster.py:tend_members",
        "        self.steps.find_members()\n",
        "",
        hunt="test cluster/test_groups_simulated.py::test_a_node_returns_to_a_group_whose_other_members_are_new",
    ),
    Mutant(
        "failed-group-holds-the-log-back",
        "liveness: a group whose state machine has failed keeps the log of all groups from getting shorter",
        "checkpoints/manager.py:start_if_due",
        "            self._free_log_of_stopped_group()\n",
        "",
        hunt="test cluster/test_groups_simulated.py::test_a_group_that_failed_on_one_node_does_not_hold_its_log_back",
    ),
    Mutant(
        "joins-the-first-group-only",
        "10: a node that has lost its log asks for its place in the first group only",
        "engine/_groups.pyx:_join",
        "    f.group = g.id\n",
        "",
        hunt="test network/test_groups.py::test_a_node_without_its_log_votes_again_in_all_groups",
    ),
    Mutant(
        "durable-in-another-group",
        "2: a group takes the number of durable records of the first group for its own",
        "engine/_effects.pyx:execute_effects",
        "durable = g.replica.durable if",
        "durable = h.groups[0].replica.durable if",
        hunt="explore groups-write",
    ),
    Mutant(
        "records-of-a-dropped-group-refused",
        "35: a restart takes the records of a dropped group for damage, and all groups lose the log",
        "engine/_round.pyx:host_restore",
        " or groups_dropped(h, group)",
        "",
        hunt="explore groups-drop",
    ),
    Mutant(
        "idle-group-not-logged-again",
        "15: a segment is deleted, and the promise of an idle group in it is not written again",
        "engine/_prune.pyx:_move",
        "        replica_base_again(g.replica, h.now)\n",
        "        pass\n",
        hunt="explore groups-prune",
    ),
    Mutant(
        "dead-node-becomes-a-host",
        "liveness: a group moves to a dead node although another one runs",
        "members/group_members.py:wanted_hosts",
        "node in down, ",
        "",
        hunt="test cluster/test_groups_dead_nodes.py::test_two_dead_nodes_are_removed",
    ),
    Mutant(
        "dead-nodes-wait-for-each-other",
        "liveness: each of two dead nodes stays in a group until the other one votes there",
        "members/group_members.py:next_members",
        "if spare and ",
        "if False and ",
        hunt="test cluster/test_groups_dead_nodes.py::test_two_dead_nodes_are_removed",
    ),
)
