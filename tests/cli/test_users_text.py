"""Names and the texts of exceptions stay text: in advice for a shell, in the log and at a terminal."""

import logging
import re
import subprocess
from pathlib import Path

import click
import pytest

import paxos
from paxos.cli import admin, app
from paxos.cli.output import Output
from paxos.group.system.group_table import GroupRow
from paxos.group.system.timers import how_to_resume

NAMES = ["acme #2", "old; echo more", "two  spaces", "--force", "-", "it's", "$HOME", "*", "~", "a`b`"]
FORGED = "\x1b]0;title\x07\r\n2027-01-01 00:00:00,000 CRITICAL paxos: forged"


def given_to(command, message):
    """Lets a real shell split the advice in a message, and returns what the command gets from these words."""
    line = re.search(f"`paxos admin {command} (.*)`", message)[1]
    words = subprocess.check_output(["sh", "-c", f"printf '%s\\n' {line}"], text=True).splitlines()
    return click.Command(command, params=admin.command.commands[command].params).make_context(command, words).params


@pytest.mark.parametrize("name", NAMES)
def test_advice_that_is_pasted_into_a_shell_names_its_group(name, capfd):
    @click.command()
    def fail():
        raise paxos.NotAvailable(GroupRow(1, name, "notes", 0, (), True, (), (), restoring=True).taken())

    assert app.run([], fail) == 1
    dropped = given_to("drop", capfd.readouterr().err)
    assert (dropped["group"], dropped["force"]) == (name, False)
    assert given_to("resume", how_to_resume(name))["group"] == name


def test_no_advice_has_a_name_or_a_path_without_quotes():
    command = r"paxos (admin|member|sql|run|backup|import|export|sim) [-\w ]*\{(self\.)?_?(name|group|path|file)\b"
    sources = Path(paxos.__file__).parent.rglob("*.py")
    assert [path.name for path in sources if re.search(command, path.read_text())] == []


def assert_stays_text(log):
    assert "forged" in log
    assert not re.search(r"[\x1b\x07\r]|^2027-01-01", log, re.MULTILINE)


def test_the_text_of_an_exception_forges_nothing_in_the_log_of_a_program(caplog):
    logging.getLogger("paxos").error("failed: %s", FORGED, exc_info=RuntimeError(FORGED))
    assert_stays_text("\n".join(map(logging.Formatter().format, caplog.records)))


def test_the_log_of_paxos_run_also_guards_the_records_of_other_loggers(capfd):
    output = Output()
    output.handle(logging.makeLogRecord({"msg": FORGED, "levelno": logging.ERROR}))
    output.end()
    assert_stays_text(capfd.readouterr().err)


def test_a_broken_str_in_a_record_is_left_to_the_handler(monkeypatch, capsys):
    class Broken:
        def __str__(self):
            raise ZeroDivisionError

    logger = logging.getLogger("paxos")
    monkeypatch.setattr(logger, "handlers", [logging.StreamHandler()])
    monkeypatch.setattr(logger, "propagate", False)
    logger.error("failed: %s", Broken())
    assert "ZeroDivisionError" in capsys.readouterr().err
