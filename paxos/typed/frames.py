"""The last frames of an exception, as plain data that can cross processes. They hold no value, no path and no source line."""

from collections import deque
from traceback import walk_tb
from types import FunctionType, TracebackType
from typing import Any, Final

TRACEBACK_DEPTH: Final = 8
_LONGEST_NAME_CHARS: Final = 60
_TEMPLATE: Final = (lambda: (yield)).__code__  # the frame of a generator has no caller that it would keep alive


def frames_of(error: BaseException) -> list[tuple[str, str, int]]:
    """Returns the module, the function and the line of each of the last frames outside this library, the oldest first."""
    last = deque[tuple[str, str, int]](maxlen=TRACEBACK_DEPTH)
    for frame, line in walk_tb(error.__traceback__):
        module = frame.f_globals.get("__name__")
        if type(module) is str and not module.startswith("paxos."):
            last.append((module[-_LONGEST_NAME_CHARS:], frame.f_code.co_name[:_LONGEST_NAME_CHARS], line or 0))
    return [*last]


def traceback_of(frames: Any) -> TracebackType | None:
    """Makes a real traceback, which loggers and error trackers understand. The ``frames`` may be forged.

    It names no file, because the file in this process may be of another release.
    """
    traceback = None
    for each in reversed(frames[-TRACEBACK_DEPTH:]) if type(frames) is list else ():
        if type(each) is tuple and [*map(type, each)] == [str, str, int] and 0 <= each[2] < 1 << 31:
            module, name, line = each
            code = _TEMPLATE.replace(co_filename=f"<{module} at the node>", co_name=name, co_firstlineno=line)
            traceback = TracebackType(traceback, FunctionType(code, {"__name__": module})().gi_frame, -1, line)
    return traceback
