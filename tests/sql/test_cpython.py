"""CPython's own tests of ``sqlite3`` have the same outcomes with replicated databases as with plain files."""

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from sql_nodes import environment
from sql_site import Site

pytestmark = [pytest.mark.programs, pytest.mark.cpython_tests]

IN_MEMORY = "deserialize is refused, because all later commits would stay in memory"
#: The tests that pass only with a plain file, with the reasons. A Python need not have all of them.
DIFFERENT = {
    "test_dbapi.OpenTests.test_database_keyword": "the type of the connection is a subclass",
    "test_dbapi.OpenTests.test_factory_database_arg": "a factory gets the URI of the database, and not the path",
    "test_dbapi.MultiprocessTests.test_ctx_mgr_rollback_if_commit_failed": (
        "its child opens a plain file. It also expects that a reader blocks a commit, which no reader does, as in WAL mode"
    ),
    "test_dbapi.SerializeTests.test_serialize_deserialize": IN_MEMORY,
    "test_dbapi.SerializeTests.test_deserialize_wrong_args": IN_MEMORY,
    "test_dbapi.SerializeTests.test_deserialize_corrupt_database": IN_MEMORY,
    "test_dbapi.ThreadTests.test_check_connection_thread": IN_MEMORY,
}
WARNING = "the DeprecationWarning comes, but names a line of paxos.sql"
DIFFERENT |= {f"test_types.DateTimeTests.test_sqlite_{kind}": WARNING for kind in ("date", "timestamp")}
if sys.version_info < (3, 15):  # later, these calls are errors
    AUTHORIZERS = "", "IllegalType", "LargeInteger", "RaiseException"
    DEPRECATED = (
        "test_factory.ConnectionFactoryTests.test_connection_factory_as_positional_arg",
        "test_hooks.ProgressTests.test_progress_handler_keyword_args",
        "test_hooks.ProgressTests.test_set_progress_handler_keyword_args",
        "test_hooks.TraceCallbackTests.test_trace_keyword_args",
        "test_hooks.TraceCallbackTests.test_set_trace_callback_keyword_args",
        "test_userfunctions.AggregateTests.test_agg_keyword_args",
        "test_userfunctions.FunctionTests.test_func_keyword_args",
        *(f"test_userfunctions.Authorizer{kind}Tests.test_authorizer_keyword_args" for kind in AUTHORIZERS),
    )
    DIFFERENT |= dict.fromkeys(DEPRECATED, WARNING)


def outcomes(folder: Path, *address: str) -> dict[str, str]:
    folder.mkdir()
    command = [sys.executable, Path(__file__).with_name("cpython_suite.py"), "outcomes.json", *address]
    subprocess.run(command, cwd=folder, env=environment(), check=True)
    found: dict[str, str] = json.loads((folder / "outcomes.json").read_text())
    return found


def test_each_difference_is_listed(site: Site, tmp_path: Path) -> None:
    wanted, found = outcomes(tmp_path / "files"), outcomes(tmp_path / "node", site.address)
    print(f"with files: {Counter(wanted.values())}, with a node: {Counter(found.values())}")
    print("failed with files:", [test for test, outcome in wanted.items() if outcome == "failed"])
    different = {test for test in wanted.keys() | found.keys() if wanted.get(test) != found.get(test)}
    assert different == {test for test in DIFFERENT if wanted.get(test) == "passed"}
    assert Counter(found.values())["passed"] > 400
    assert len(site.node.groups()) > 400, "the tests have used replicated databases"
