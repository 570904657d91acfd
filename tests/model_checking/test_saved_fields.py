"""The model checker reports every new field of a core that it does not save, in each struct of the core."""

import re
from pathlib import Path

import pytest

from model_checking.saved_fields import LEFT_OUT, MEMBERSHIP, REPLICA, SAVED, TOP, TYPES, check_fields

pytestmark = pytest.mark.slow


@pytest.fixture
def sources(tmp_path: Path) -> Path:
    for name in (SAVED, REPLICA, TYPES, MEMBERSHIP):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text((TOP / name).read_text())
    return tmp_path


def edit(path: Path, old: str, new: str) -> None:
    """Replaces a line. Its comment does not count."""
    line = re.compile(rf"^{re.escape(old)}(?: *#.*)?\n", re.MULTILINE)
    text, found = line.subn(lambda _: new, path.read_text())
    assert found == 1, f"{path.name} must have exactly once: {old!r}"
    path.write_text(text)


@pytest.mark.parametrize(
    ("file", "before", "field"),
    [
        # Here, the new field fits into the padding before a field of 8 bytes. So the size of the struct stays the same.
        (REPLICA, "    Prepare owed_prepare", "Replica.added"),
        (REPLICA, "    bint used", "Slot.added"),
        (REPLICA, "    int state", "Pending.added"),
        (REPLICA, "    uint64_t high", "Origin.added"),
        (TYPES, "    char address[32][256]", "Membership.added"),
    ],
)
def test_a_new_field_is_reported_until_it_is_saved(sources: Path, file: str, before: str, field: str) -> None:
    check_fields(sources)
    edit(sources / file, before, f"    uint8_t added[2]                # new\n{before}\n")
    with pytest.raises(ImportError, match=rf"does not know {field}: write and read it in put_core and get_core"):
        check_fields(sources)


def test_a_field_is_known_when_it_is_written_and_read_back(sources: Path) -> None:
    edit(sources / REPLICA, "    Prepare owed_prepare", "    uint8_t added\n    Prepare owed_prepare\n")
    edit(sources / SAVED, "    put(t, r.role)", "    put(t, r.role)\n    put(t, r.added)\n")
    with pytest.raises(ImportError, match=r"writes Replica\.added, and does not read it back"):
        check_fields(sources)
    edit(sources / SAVED, "    r.role = <int>get(t)", "    r.role = <int>get(t)\n    r.added = get(t)\n")
    check_fields(sources)


def test_a_reason_for_a_saved_or_removed_field_is_reported(sources: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(LEFT_OUT, "Replica.role", "it is saved, so it needs no reason")
    monkeypatch.setitem(LEFT_OUT, "Replica.gone", "there is no such field")
    with pytest.raises(ImportError, match=r"LEFT_OUT .* has Replica\.gone, Replica\.role, which is saved or gone"):
        check_fields(sources)
