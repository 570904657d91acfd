"""The fixture of the tests in this folder."""

from scripted_nodes import net

__all__ = ["net"]
