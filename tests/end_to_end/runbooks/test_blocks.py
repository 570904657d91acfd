"""Each block of run.md and backup.md runs somewhere, unless it needs a cloud. These tests need no machines."""

import ast
import os
import sys
from pathlib import Path

import pytest

from end_to_end.runbooks import __main__ as pages_main
from end_to_end.runbooks import blocks
from sources import TOP, parsed


def test_each_block_runs_somewhere() -> None:
    calls = [
        each
        for each in ast.walk(parsed((TOP / "tests/end_to_end/runbooks/story.py").read_text()))
        if isinstance(each, ast.Call)
    ]
    quotes = [each.args[0] for each in calls if getattr(each.func, "id", "") in ("block", "fill_in")]
    in_story = {blocks.find(each.value) for each in quotes if isinstance(each, ast.Constant)}
    in_test_undo = blocks.find("Seats.book")
    assert 'blocks("I have deleted something")[1]' in (TOP / in_test_undo.reason.removesuffix(" runs it")).read_text()
    in_test_fastapi_page = blocks.find("uvicorn")
    assert 'guide_block("uvicorn", RUN)' in (TOP / in_test_fastapi_page.reason.removesuffix(" runs it")).read_text()
    in_test_docs = {each for each in blocks.ALL if each.reason is None and each.language in ("sh", "python")}
    left = set(blocks.ALL) - in_story - in_test_docs - {in_test_undo, in_test_fastapi_page}
    assert [str(each) for each in left if each.reason != "needs a cloud"] == []
    assert {each.reason for each in in_story} <= {blocks.MARK, None}


def test_a_run_that_the_machine_does_not_allow_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(sys, "argv", ["pages"])
    monkeypatch.setenv("NOT_RUN", str(tmp_path / "summary"))
    assert pages_main.main() == 0
    said = "NOT RUN: the pages for production, because it needs root on Linux\n"
    assert capsys.readouterr().out == (tmp_path / "summary").read_text() == said
