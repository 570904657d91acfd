"""Some fields are stored or sent under an older name. Data and nodes of earlier releases depend on these keys."""

from __future__ import annotations

import json

import msgspec
import pytest

from paxos.group.backups.backup_format import BackupHead
from paxos.node.archive.archive_format import ArchiveIndex
from paxos.node.joining import _Joined
from paxos.remote.rpc.cluster_identity import Identity
from paxos.remote.rpc.rpcs import RPCS

TOKEN = "ab" * 16


@pytest.mark.parametrize("value", [BackupHead(TOKEN, 1, 0.0, 0), ArchiveIndex(TOKEN), _Joined(TOKEN), Identity(TOKEN)])
def test_the_cluster_token_has_the_key_signature(value: msgspec.Struct) -> None:
    assert json.loads(msgspec.json.encode(value))["signature"] == TOKEN


def test_a_status_sends_bootstrapped_under_the_key_formed() -> None:
    sent = RPCS["STATUS"].encode_result({"bootstrapped": True, "kind_versions": {"bootstrapped": 1}})
    assert sent == b'{"formed":true,"kind_versions":{"bootstrapped":1}}'


def test_a_status_sends_the_space_left_under_its_first_keys() -> None:
    sent = RPCS["STATUS"].encode_result({"growable_bytes": 1, "rewritable_bytes": 2})
    assert sent == b'{"room_to_grow":1,"room_to_change":2}'
