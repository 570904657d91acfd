from pathlib import Path

import pytest

from compatibility.versions import FORMATS


@pytest.fixture(params=FORMATS, ids=lambda folder: folder.name)
def recorded(request: pytest.FixtureRequest) -> Path:
    """The folder of each format."""
    return request.param
