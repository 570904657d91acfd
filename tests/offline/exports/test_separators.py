"""The header decides the separator of a CSV file, and whether a space follows it."""

from pathlib import Path

import pytest

from tests.offline.exports.test_saved_files import Item, read


@pytest.mark.parametrize(
    ("text", "item"),
    [
        ("id, name\n1, Ada\n", Item("Ada")),
        ("id,name, note\n1, Ada, a\n", Item(" Ada", " a")),
        ("id\tname\n1\tAda\nid,a\tBob\n", None),
    ],
    ids=["two columns", "one space in the header", "a row like a header"],
)
def test_the_first_header_decides(text: str, item: Item | None, tmp_path: Path) -> None:
    rows, _ = read(text, name=str(tmp_path / "a.csv"))
    assert rows == {1: item} if item else rows.startswith("line 3: ")


@pytest.mark.parametrize("separator", ",;\t")
def test_a_header_without_the_key_is_quoted_by_its_columns(separator: str, tmp_path: Path) -> None:
    said, _ = read("number,name\n1,Ada\n".replace(",", separator), name=str(tmp_path / "a.csv"))
    assert "only number, name" in said
