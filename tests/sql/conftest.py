"""The fixtures of the tests in this folder."""

from bare_database import bare, stage
from sql_site import site

__all__ = ["bare", "site", "stage"]
