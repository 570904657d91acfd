"""Tools for the data directories of stopped nodes. They show logs, find damage in logs and checkpoints, and recover a
cluster that has lost its majority. They never change these directories. They also check and restore backups,
and show the state and the history of a group."""

# stopped_node, log_records, verify     read and check a data directory
# replay, history, moments, rehearsal   rebuild the state of a group, list its commands, and try new code
# backups/, recovery/                   restore from a backup or an archive, or from the surviving nodes
# deploy/, doctor, authority            make frozen copies, check a machine, and make certificates

from paxos.group.backups.backup_file import new_file, save_backup
from paxos.native.protocol.signatures import id_of
from paxos.offline.backups.archive_catalog import ArchivedGroup, ArchiveInfo, Period, is_archive, list_archive
from paxos.offline.backups.archive_reader import group_in_archive
from paxos.offline.backups.backup_reader import fetched_group, group_in_backup
from paxos.offline.backups.restore import restore, verify_backup
from paxos.offline.backups.restore_group import RestoredGroup, restore_group
from paxos.offline.history import HistoryEntry, history
from paxos.offline.json_data import DEEPEST, part_of, state_of, to_json
from paxos.offline.log_records import TYPES, WITH_INSTANCE, Record, Value, value_checksum
from paxos.offline.recovery.new_cluster import NewCluster, check_target, make_cluster
from paxos.offline.recovery.recover import Recovery
from paxos.offline.recovery.recoverable_values import Electorate, Found, LostGroup, OldMember, RecoveryReport, SourceLog
from paxos.offline.replay import GroupSource, OfflineReplica, StoredGroup, machines_of, replica
from paxos.offline.stopped_node import LocatedRecord, Segment, StoppedNode, System, Write
from paxos.offline.verify import Checked, Finding, Report, newest_checkpoint, verify

__all__ = [
    "DEEPEST",
    "TYPES",
    "WITH_INSTANCE",
    "ArchiveInfo",
    "ArchivedGroup",
    "Checked",
    "Electorate",
    "Finding",
    "Found",
    "GroupSource",
    "HistoryEntry",
    "LocatedRecord",
    "LostGroup",
    "NewCluster",
    "OfflineReplica",
    "OldMember",
    "Period",
    "Record",
    "Recovery",
    "RecoveryReport",
    "Report",
    "RestoredGroup",
    "Segment",
    "SourceLog",
    "StoppedNode",
    "StoredGroup",
    "System",
    "Value",
    "Write",
    "check_target",
    "fetched_group",
    "group_in_archive",
    "group_in_backup",
    "history",
    "id_of",
    "is_archive",
    "list_archive",
    "machines_of",
    "make_cluster",
    "new_file",
    "newest_checkpoint",
    "part_of",
    "replica",
    "restore",
    "restore_group",
    "save_backup",
    "state_of",
    "to_json",
    "value_checksum",
    "verify",
    "verify_backup",
]
