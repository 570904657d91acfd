"""``paxos help`` shows each page that a message names, also from a wheel and without extras."""

import dataclasses
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import paxos
from paxos.cli import main, pages

WITHOUT_EXTRAS = """import sys; sys.modules.update(click=None, rich=None, prometheus_client=None)
from paxos.cli import main; sys.exit(main())"""


def without_extras(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", WITHOUT_EXTRAS, *arguments]
    ascii_only = {**os.environ, "LC_ALL": "C", "PYTHONUTF8": "0"}
    return subprocess.run(command, capture_output=True, encoding="utf-8", env=ascii_only, check=False)


def test_each_page_that_the_package_names_exists() -> None:
    texts = [path.read_text() for path in Path(paxos.__file__).parent.rglob("*.py*") if path.suffix != ".pyc"]
    named = {name for text in texts for name in re.findall(r"`paxos help ([a-z-]+)`", text)}
    assert {"repair", "redis", "guarantees"} <= named <= pages.paths().keys()


def test_the_list_has_the_command_and_the_title_of_each_page(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["help"]) == 0
    listed = capsys.readouterr().out
    assert re.search(r"^paxos help repair +Repair", listed, re.MULTILINE)
    assert without_extras("help").stdout == listed


def test_a_pipe_gets_the_plain_page_with_and_without_extras(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["help", "repair"]) == 0
    page = capsys.readouterr().out
    assert page.startswith("# Repair")
    assert "(`paxos help backup`" in page
    assert without_extras("help", "repair").stdout == page
    assert "×" in without_extras("help", "deploy").stdout  # noqa: RUF001


def test_an_unknown_page_names_the_others(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["help", "../README"]) == 2
    assert "repair" in capsys.readouterr().err
    run = without_extras("help", "nothing")
    assert (run.returncode, "paxos help repair" in run.stderr) == (2, True)
    assert "pip install 'cypaxos[cli]'" in without_extras("status").stderr


@pytest.mark.parametrize("name", pages.paths())
def test_a_page_keeps_its_code_and_has_no_link_to_a_file(name: str) -> None:
    blocks = re.compile(r"^```.*?^```", re.MULTILINE | re.DOTALL)
    page, source = pages.markdown(name), pages.paths()[name].read_text("utf-8")
    assert blocks.findall(page) == [each for each in blocks.findall(source) if not each.startswith("```{")]
    assert not re.findall(r"\]\((?!http)[^) ]+\)|<!--", re.sub(r"`[^`\n]*`", "", blocks.sub("", page)))


def test_the_pages_list_each_alarm_and_each_option() -> None:
    monitor, options = without_extras("help", "monitor").stdout, without_extras("help", "options").stdout
    assert all(f"- `{kind}`: {each.meaning}" in monitor for kind, each in paxos.alarm.HELP.items())
    for cls, prefix in (paxos.Options, ""), (paxos.Access, "access."), (paxos.Tuning, "tuning."):
        names = [field.name for field in dataclasses.fields(cls) if not field.name.startswith("_")]
        assert [name for name in names if f"- `{prefix}{name}`" not in options] == []
    assert "- `election_timeout` (default: 0.3): If a node receives no message from a leader" in options
    assert "Times are in seconds and sizes in bytes" in options
    assert "\n  - ``SyncNode`` calls it" in options


def test_a_terminal_gets_each_word_of_a_table(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("COLUMNS", "50")
    assert main(["help", "repair"]) == 0
    shown = capsys.readouterr().out
    assert "# Repair" not in shown
    assert shown.count("…") == pages.markdown("repair").count("…")


@pytest.mark.parametrize(
    ("link", "shown"),
    [
        ("[a](#whats-next-paxos-run)", """a (this page, section "What's next: `paxos run`")"""),
        ("[a](../tutorial.md)", "a (`paxos help tutorial`)"),
        ("[a](testing.md#two-seeds)", 'a (`paxos help testing`, section "Two seeds")'),
        ("[a](../reference/testing.md#seeds)", "a (`docs/reference/testing.md#seeds`)"),
        ("[`a`](../../examples/web.py)", "`a` (`examples/web.py`)"),
        ("![Three\nnodes](../pictures/x.svg)", "Picture: Three\nnodes (`docs/pictures/x.svg`)"),
        ("[a](https://example.org/b.md)", "[a](https://example.org/b.md)"),
        ("`rows[a](b)`", "`rows[a](b)`"),
    ],
)
def test_a_link_names_its_place(link: str, shown: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "how-to").mkdir()
    (tmp_path / "tutorial.md").touch()
    (tmp_path / "how-to/testing.md").write_text("## Two seeds\n")
    (tmp_path / "how-to/new.md").write_text(f"## What's next: `paxos run`\n{link}")
    monkeypatch.setattr(pages, "_DOCS", tmp_path)
    assert pages.markdown("new").partition("\n")[2] == shown


def test_the_list_of_metrics_needs_no_extra() -> None:
    assert "- `paxos_ready` (gauge): 1 if the node can serve" in without_extras("help", "metrics").stdout
