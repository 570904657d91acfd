"""Tools for the data directories of stopped nodes. They show logs, find damage in logs and checkpoints, and recover a
cluster that has lost its majority. They never change these directories. They also check and restore backups."""

from paxos.checkpoints.backup_file import new_file, save_backup
from paxos.offline.judgement import Electorate, Found, LostGroup, Member, RecoveryReport, Source
from paxos.offline.log import Place, Segment, StoppedNode, System, Write
from paxos.offline.newcluster import NewCluster, check_place, make_cluster
from paxos.offline.records import TYPES, WITH_INSTANCE, Record, Value, value_checksum
from paxos.offline.recover import Recovery
from paxos.offline.replay import Replica, StoredGroup, replica
from paxos.offline.restore import restore, verify_backup
from paxos.offline.verify import Checked, Finding, Report, newest_checkpoint, verify

__all__ = [
    "TYPES",
    "WITH_INSTANCE",
    "Checked",
    "Electorate",
    "Finding",
    "Found",
    "LostGroup",
    "Member",
    "NewCluster",
    "Place",
    "Record",
    "Recovery",
    "RecoveryReport",
    "Replica",
    "Report",
    "Segment",
    "Source",
    "StoppedNode",
    "StoredGroup",
    "System",
    "Value",
    "Write",
    "check_place",
    "make_cluster",
    "new_file",
    "newest_checkpoint",
    "replica",
    "restore",
    "save_backup",
    "value_checksum",
    "verify",
    "verify_backup",
]
