"""Tools for the data directories of stopped nodes. They show logs, find damage in logs and checkpoints, and recover a
cluster that has lost its majority. They never change these directories. They also check and restore backups,
and show the state and the history of a group."""

from paxos.group.backups.backup_file import new_file, save_backup
from paxos.native.protocol.signatures import id_of
from paxos.offline.backups.restore import restore, verify_backup
from paxos.offline.recovery.new_cluster import NewCluster, make_cluster
from paxos.offline.recovery.recover import Recovery
from paxos.offline.recovery.recoverable_values import Electorate, Found, LostGroup, Member, RecoveryReport, Source
from paxos.offline.verify import Checked, Finding, Report, verify

__all__ = [
    "Checked",
    "Electorate",
    "Finding",
    "Found",
    "LostGroup",
    "Member",
    "NewCluster",
    "Recovery",
    "RecoveryReport",
    "Report",
    "Source",
    "id_of",
    "make_cluster",
    "new_file",
    "restore",
    "save_backup",
    "verify",
    "verify_backup",
]
