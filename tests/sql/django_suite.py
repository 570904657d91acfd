"""Runs Django's own tests on a plain file and on three nodes, and compares the outcome of each test.

``make test-django`` runs this script. It is not part of CI, because it downloads the sources of the installed Django, and
takes some minutes. The exit status is 1 if an outcome differs.
"""

import argparse
import json
import os
import subprocess
import sys
import tarfile
import tempfile
import unittest
from collections import Counter
from pathlib import Path
from typing import Any

import django
from django.test.runner import DiscoverRunner

import paxos.sql
from sql_nodes import SqlNodes, environment

#: Folders of Django's tests: models, queries, transactions, schemas and migrations.
LABELS = (
    "basic", "model_fields", "many_to_many", "many_to_one", "one_to_one", "delete", "update", "bulk_create", "get_or_create",
    "queries", "lookup", "expressions", "aggregation", "annotations", "select_for_update", "multiple_database",
    "transactions", "transaction_hooks", "schema", "constraints", "indexes", "introspection", "migrations",
)  # fmt: skip
ALIASES = ("default", "other")
HERE = Path(__file__).resolve().parent
SETTINGS = """
import paxos.sql
paxos.sql.uri("unix:none", "")  # it registers the layer below SQLite
DATABASES = {databases!r}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
SECRET_KEY = "test"
TEST_RUNNER = "django_suite.Runner"
USE_TZ = False
"""


class Result(unittest.TextTestResult):
    """Writes the outcome of each test to the file in ``$OUTCOMES``."""

    def startTestRun(self) -> None:
        self.outcomes: dict[str, str] = {}

    def addSuccess(self, test: unittest.TestCase) -> None:
        super().addSuccess(test)
        self.outcomes[test.id()] = "passed"

    def stopTestRun(self) -> None:
        others = {
            "left out": self.skipped,
            "expected failure": self.expectedFailures,
            "failed": self.failures + self.errors,
        }
        for outcome, tests in others.items():
            self.outcomes |= {getattr(test, "test_case", test).id(): outcome for test, _ in tests}
        self.outcomes |= {test.id(): "unexpected success" for test in self.unexpectedSuccesses}
        Path(os.environ["OUTCOMES"]).write_text(json.dumps(self.outcomes))


class Runner(DiscoverRunner):
    def get_resultclass(self) -> type[Result]:
        return Result


def download(folder: Path) -> Path:
    """Returns the folder with the tests of the installed Django."""
    wanted = f"django=={django.__version__}"
    subprocess.run(
        [sys.executable, "-m", "pip", "download", "--no-deps", "--no-binary=django", wanted], cwd=folder, check=True
    )
    with tarfile.open(next(folder.glob("*.tar.gz"))) as archive:
        archive.extractall(folder, filter="data")
    return next(folder.glob("*/tests"))


def outcomes(name: str, databases: dict[str, Any], tests: Path, labels: list[str], folder: Path) -> dict[str, str]:
    print(f"-- {name}", flush=True)
    (folder / f"{name}.py").write_text(SETTINGS.format(databases=databases))
    written = folder / f"{name}.json"
    command = [sys.executable, "runtests.py", f"--settings={name}", "--keepdb", "--parallel=1", *labels]
    paths = folder, HERE, HERE.parent / "support"
    subprocess.run(command, cwd=tests, env=environment(*paths, OUTCOMES=str(written)), check=False)
    found: dict[str, str] = json.loads(written.read_text())
    return found


def plain(path: Path) -> dict[str, Any]:
    options = {"transaction_mode": "IMMEDIATE", "init_command": "pragma synchronous=off"}
    return {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": f"{path}.unused",
        "TEST": {"NAME": str(path)},
        "OPTIONS": options,
    }


def replicated(address: str, group: str) -> dict[str, Any]:
    return paxos.sql.django_settings(address, f"{group}.unused") | {"TEST": {"NAME": paxos.sql.uri(address, group)}}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("labels", nargs="*", default=LABELS, help="folders or names of Django's tests")
    parser.add_argument("--tests", type=Path, help="the folder tests of Django's sources, if you have it already")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as top:
        folder = Path(top)
        run = given.tests or download(folder), given.labels, folder
        wanted = outcomes("on_a_file", {alias: plain(folder / alias) for alias in ALIASES}, *run)
        with SqlNodes(folder, f"--set=databases={','.join(ALIASES)}") as nodes:
            found = outcomes("on_nodes", {alias: replicated(nodes.address(1), alias) for alias in ALIASES}, *run)
            with paxos.connect_sync(nodes.address(3)) as client:
                print("instances at node 3:", {alias: client.group(alias).status().applied for alias in ALIASES})
    different = sorted(test for test in wanted.keys() | found.keys() if wanted.get(test) != found.get(test))
    for test in different:
        print(f"{test}: {wanted.get(test, 'not run')} on a file, but {found.get(test, 'not run')} on nodes")
    print(f"Django {django.__version__} on a file: {dict(Counter(wanted.values()))}")
    print(f"Django {django.__version__} on nodes:  {dict(Counter(found.values()))}")
    print(f"{len(different)} of {len(wanted)} tests differ")
    return 1 if different or not wanted else 0


if __name__ == "__main__":
    sys.exit(main())
