"""The fixture of the tests in this folder."""

from sql_site import site

__all__ = ["site"]
