"""Tells conftest.py whether the tests with the marker ``python315`` can run."""

import sys


def missing() -> str | None:
    return None if sys.version_info >= (3, 15) else "this Python is older"
