"""A moment in the history of a group."""

from __future__ import annotations

from datetime import datetime

__all__ = ["Moment"]

#: An instance, or a time with a zone. The state before a time ends before the first instance whose timestamp has reached it.
Moment = int | datetime
