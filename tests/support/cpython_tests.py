"""Tells conftest.py whether the tests with the marker ``cpython_tests`` can run."""

import importlib.util
import sysconfig


def missing() -> str | None:
    if importlib.util.find_spec("test") and importlib.util.find_spec("test.test_sqlite3"):
        return None
    return f"this Python lacks them. Debian/Ubuntu: sudo apt-get install libpython{sysconfig.get_python_version()}-testsuite"
