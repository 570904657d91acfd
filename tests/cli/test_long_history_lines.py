"""``paxos inspect history`` with rows that are much longer than a line."""

from pathlib import Path
from unittest.mock import patch

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.cli import inspect, main

pytestmark = pytest.mark.slow

LENGTH = 20_000


class Files(paxos.Replicated):
    rows: paxos.Table[int, tuple[bytes, str, list[int], dict[int, int]]]

    @paxos.command
    def fill(self) -> None:
        self.rows[0] = "🙂".encode() * LENGTH, "a" * LENGTH + "needle", [0] * LENGTH, dict.fromkeys(range(LENGTH), 0)
        for number in range(1, 2000):
            self.rows[number] = b"", "", [], {}


def test_only_a_search_and_json_format_whole_rows(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def history(*words: str) -> str:
        assert main(["inspect", "history", "--path", str(tmp_path), "--command", "fill", *words]) == 0
        return capsys.readouterr().out

    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Files) as node:
        node.execute(Files.fill(), timeout=DEADLINE)
    with patch.object(inspect, "_printable", wraps=inspect._printable) as printable:
        line = history()
    assert max(len(call.args[0]) for call in printable.call_args_list) < 2 * LENGTH
    assert line.endswith("🙂… (changes: 2,000)\n")
    assert history("--text", "needle") == line
    assert "needle" in history("--json")
