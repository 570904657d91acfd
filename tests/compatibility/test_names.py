"""No public name and no signature changes unnoticed."""

import difflib
from collections.abc import Callable

import click
import pytest

import paxos
from compatibility import names
from paxos.cli.app import cli


def changes() -> list[str]:
    listed = names.FILE.read_text().splitlines()
    return [line for line in difflib.unified_diff(listed, list(names.lines()), n=0) if line[1] not in "+-@"]


def backup_option(name: str) -> click.Parameter:
    return next(
        each for each in cli.get_command(click.Context(cli), "backup").commands["create"].params if name in each.opts
    )


def test_the_public_names_are_the_listed_ones() -> None:
    assert not (changed := changes()), "\n".join([
        "the public interface has changed:",
        *changed,
        "If you want this, run `python tests/compatibility/names.py`, commit names.txt, and describe the change in CHANGELOG.md.",
        "Programs of users may need the lines with a minus: see docs/reference/compatibility.md.",
    ])  # fmt: skip


def test_the_promise_is_small() -> None:
    """Each later release must keep each of these names. Make a new name private or provisional, unless users need it."""
    assert len(names.FILE.read_text().splitlines()) <= 794


@pytest.mark.parametrize(
    ("change", "line"),
    [
        (lambda patch: patch.delattr(paxos.Admin, "resign"), "-paxos.Admin.resign("),
        (lambda patch: patch.setattr(paxos.Event, "color", 1, raising=False), "+paxos.Event.color = 1"),
        (lambda patch: patch.setitem(paxos.Group.abandon.__kwdefaults__, "timeout", 1.0), "+paxos.Group.abandon("),
        (lambda patch: patch.delattr(paxos.Overloaded, "__init__"), "-paxos.Overloaded.expected_wait"),
        (
            lambda patch: patch.setattr(paxos.Access.__dataclass_fields__["tls"], "kw_only", False),
            "+paxos.Access.__init__(",
        ),
        (lambda patch: patch.setattr(backup_option("--rate"), "required", True), "+$ paxos backup create "),
        (lambda patch: patch.setattr(backup_option("--partial"), "is_flag", False), "+$ paxos backup create "),
    ],
    ids=["removed", "added", "default", "attribute", "keyword", "required", "flag"],
)
def test_a_change_is_noticed(monkeypatch: pytest.MonkeyPatch, change: Callable[[object], None], line: str) -> None:
    change(monkeypatch)
    assert any(each.startswith(line) for each in changes())
