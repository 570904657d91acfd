"""SQLAlchemy's own suite for dialects has the same outcomes with our dialects as with a plain file."""

import subprocess
import sys
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

import pytest

from sql_nodes import environment
from sql_site import Site

pytestmark = [pytest.mark.programs, pytest.mark.nightly, pytest.mark.timeout(1200)]
SUITE = """from sqlalchemy.testing.suite import *
ServerSideCursorsTest._is_server_side = lambda _, cursor: cursor.server_side  # the suite does so only for drivers that it knows
"""


def outcomes(folder: Path, url: str) -> dict[str, str]:
    folder.mkdir()
    (folder / "test_suite.py").write_text(SUITE)
    (folder / "test.cfg").write_text("[sqla_testing]\nrequirement_cls=sqlalchemy_suite:Requirements\nprofile_file=none")
    options = (
        "-q -c test.cfg --tb=native --disable-plugin-autoload -p sqlalchemy_suite --junit-xml=outcomes.xml --dburi"
    )
    command = [sys.executable, "-m", "pytest", *options.split(), url]
    subprocess.run(command, cwd=folder, env=environment(Path(__file__).parent), check=False)
    found = {}
    for test in ElementTree.parse(folder / "outcomes.xml").iter("testcase"):
        group = test.attrib["classname"].removeprefix("test_suite.").partition("_sqlite+")[0]
        found[f"{group}.{test.attrib['name']}"] = " ".join(each.tag for each in test) or "passed"
    return found


@pytest.mark.parametrize(("theirs", "ours"), [("pysqlite", "paxos"), ("aiosqlite", "paxos_async")])
def test_no_outcome_differs(site: Site, tmp_path: Path, theirs: str, ours: str) -> None:
    wanted = outcomes(tmp_path / "file", f"sqlite+{theirs}:///shop.db")
    found = outcomes(tmp_path / "node", f"sqlite+{ours}:///shop?address={site.address}")
    print(f"with a file: {Counter(wanted.values())}, with a node: {Counter(found.values())}")
    assert {test: (wanted.get(test), found.get(test)) for test, _ in wanted.items() ^ found.items()} == {}
    assert Counter(found.values())["passed"] > 1200
    assert site.position() > 500, "the tests have used the replicated database"
