"""The name, type and meaning of each metric. The site shows these tables on the page docs/reference/metrics.md."""

from typing import Final

#: The metrics of a whole node, without the prefix ``paxos_``.
OF_NODE: Final = {
    "healthy": "1 if the threads of the node work, as /healthz says.",
    "ready": "1 if the node can serve, as /readyz says.",
    "cluster_healthy": "1 if `paxos status` at this node says healthy. It has the answers that the other nodes have given to "
    "the previous scrape, so the first scrape lacks it.",
    "build_info": "1, with the `build` of this node, unless it is unknown. Nodes with the same kinds have the same `kinds_hash`.",
    "alarm_active": "1 while an alarm of this `kind` is active at this node, in any group.",
    "alarms_total": "Alarms since the start, by `kind`.",
    "proposals_total": "Proposals at this node that have ended, by `outcome`: applied, overloaded, unavailable, disk_full, "
    "unknown, failed or refused. A command that raises an exception counts as applied, although its changes are undone.",
    "applied_values_total": "Values that this node has applied, wherever they were proposed.",
    "pending_proposals": "Proposals at this node that are in flight.",
    "pending_bytes": "Size of the proposals at this node that are in flight.",
    "proposal_duration_seconds": "Time from a proposal at this node to its result. Proposals with errors are left out.",
    "round_trip_duration_seconds": "Time from an ACCEPT of this leader until a majority has the instance on disk. Each "
    "group times one instance at a time.",
    "log_write_duration_seconds": "Time to make the log records of one round durable.",
    "apply_duration_seconds": "Time in which the state machines apply all values of one instance.",
    "commands_total": "Commands that this node has run as the leader of any group, by `command`, such as Bank.deposit. "
    "After 256 names, further ones count as other.",
    "command_seconds_total": "Time in which this node has run each `command`. Divide its rate by that of "
    "paxos_commands_total to get the mean duration of a call.",
    "command_failures_total": "Runs of each `command` that have raised an exception, declared or not, or were refused.",
    "queries_total": "Queries that this node has run, by `query`, such as Bank.balance. After 256 names, further ones count as "
    "other. The local reads of clients are left out.",
    "query_seconds_total": "Time in which this node has run each `query`.",
    "query_failures_total": "Runs of each `query` that have raised an exception.",
    "table_rows": "Rows of each `table`, by a stored name such as Bank.accounts, summed over the groups on this node.",
    "table_bytes": "Encoded size of the keys, rows and indexes of each `table`, summed over the groups on this node.",
    "local_reads_total": "Reads of typed classes that the clients of this node have reported, by `outcome`: local if the client "
    "has run the read itself, and otherwise the reason why a node has.",
    "log_written_bytes_total": "Bytes written to the log.",
    "log_size_bytes": "Size of the log, without its spare segments.",
    "disk_free_bytes": "Free space on the volume of the data directory.",
    "disk_full": "1 if the disk has no space for another segment of the log.",
    "scrubbed_bytes_total": "Bytes that the scrub has read again and found intact.",
    "peer_connected": "1 if the connection to the node `peer` is up.",
    "peer_round_trip_seconds": "Round trip to the node `peer`, without the time in queues. 0: not measured.",
    "peer_queued_bytes": "Bytes that wait for the node `peer`, or are on their way to it.",
    "network_sent_bytes_total": "Bytes sent to other nodes.",
    "network_received_bytes_total": "Bytes received from other nodes.",
    "refused_frames_total": "Refused frames and connections, by `reason`.",
    "comparison_lag_seconds": "Age of the oldest state that the nodes have not compared yet.",
    "archive_lag_seconds": "Age of the oldest write that the archive could not restore. 0 also without an archive.",
    "certificate_expiry_time_seconds": "First end of a certificate of any port, in seconds since the epoch. 0: none.",
    "groups": "Groups on this node, with the first one, by `state`: failed, no_leader, behind, checkpoint_failed or ok. "
    "Each group counts for the first state that applies. One that hangs is behind. A group on other nodes counts as "
    "no_leader if this node reaches none of its voters.",
    "groups_missing_voters": "Groups of the cluster that have fewer voters than they want.",
    "led_groups": "Groups whose leader is this node.",
    "omitted_groups": "Groups that have no series of their own, because the node has too many.",
    "max_lag_instances": "The largest lag of any group on this node.",
}

#: The metrics with the label ``group``.
OF_GROUP: Final = {
    "role": "1 for the present `role` of this node: follower, pre-candidate, preparing or leader.",
    "leader_id": "Id of the leader. 0: this node knows none.",
    "ballot_round": "Round of the ballot of the leader.",
    "leadership": "Version of the leadership. It rises each time a leader takes over.",
    "votes": "1 if this node has a vote.",
    "missing_voters": "Voters that the group wants, but does not have.",
    "chosen_instances": "Instances that this node knows to be chosen.",
    "applied_instances": "Instances that this node has applied.",
    "lag_instances": "Instances that any node has reported as chosen, and that this node has not applied.",
    "failed": "1 if this node has stopped applying values.",
    "reads_total": "Reads that this node has answered.",
    "retained_events_bytes": "Size of the events that the group keeps for late subscribers.",
    "retained_events_limit_bytes": "The limit for that size.",
    "subscribers": "Subscriptions that wait for the next event at this node, with those of its clients.",
    "limit_used": "The use of a `limit`, such as keys. The first group also has the limits of the whole node.",
    "limit_allowed": "The use at which that `limit` refuses writes.",
    "state_statistic": "A `statistic` from `local_status` of the state machine, such as store_bytes of a database.",
    "checkpoint_instances": "Instances in the newest checkpoint on this node.",
    "checkpoint_size_bytes": "Size of the newest checkpoint on this node.",
    "checkpoint_failed": "1 if the last checkpoint could not be made.",
    "installed_checkpoints_total": "Checkpoints that this node has fetched from other nodes.",
}


def type_of(name: str) -> str:
    """Returns the type of a metric, which follows from its name."""
    return "counter" if name.endswith("_total") else "histogram" if name.endswith("_duration_seconds") else "gauge"
