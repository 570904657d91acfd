"""The files that the URL of an archive names."""

import traceback
from pathlib import Path

import pytest

from paxos import ConfigError
from paxos.node.archive.archive_format import Archive


@pytest.mark.parametrize("url", ["saved?key={}", "s3://backups?credentials={}"])
@pytest.mark.parametrize("secret", ["hunter2", "me:hunter2", "AWS_SECRET_ACCESS_KEY=a/hunter2", "hunter2" * 99])
def test_no_error_quotes_a_secret_in_place_of_its_path(url: str, secret: str) -> None:
    with pytest.raises(ConfigError, match="cannot be read") as raised:
        Archive.at(url.format(secret))
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


def test_a_key_from_windows_is_the_same_key(tmp_path: Path) -> None:
    (tmp_path / "clean").write_text("5e" * 32)
    (tmp_path / "windows").write_text("5e" * 32 + "\r\n", "utf-8-sig")
    clean, windows = (Archive.at(f"{tmp_path}/saved?key={tmp_path}/{name}").cipher for name in ("clean", "windows"))
    assert clean is not None
    assert windows is not None
    assert windows.decrypt(clean.encrypt(b"row", "name"), "name") == b"row"
