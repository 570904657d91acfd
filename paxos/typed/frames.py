"""The last frames and the causes of an exception, as plain data that can cross processes.

A *frame* is a tuple of module, function and line. It holds no value, no path and no source line. A *cause* is a list of its text
and its own frames.
"""

from collections import deque
from traceback import walk_tb
from types import FunctionType, TracebackType
from typing import Any, Final

from paxos.errors import error_text

TRACEBACK_DEPTH: Final = 8
MOST_CAUSE_COUNT: Final = 3
_CAUSE_DEPTH: Final = 3
_LONGEST_NAME_CHARS: Final = 60
_LONGEST_CAUSE_CHARS: Final = 200
_TEMPLATE: Final = (lambda: (yield)).__code__  # the frame of a generator has no caller that it would keep alive


def frames_of(error: BaseException) -> list[tuple[str, str, int]]:
    """Returns the last frames outside this library, the oldest first."""
    last = deque[tuple[str, str, int]](maxlen=TRACEBACK_DEPTH)
    for frame, line in walk_tb(error.__traceback__):
        module = frame.f_globals.get("__name__")
        if type(module) is str and not module.startswith("paxos."):
            last.append((module[-_LONGEST_NAME_CHARS:], frame.f_code.co_name[:_LONGEST_NAME_CHARS], line or 0))
    return [*last]


def causes_of(error: BaseException) -> list[list[object]]:
    """Returns the chain that ``raise ... from`` has made, the direct cause first."""
    causes: list[list[object]] = []
    while (cause := error.__cause__) is not None and len(causes) < MOST_CAUSE_COUNT:
        text = f"{type(cause).__name__}: {error_text(cause)}"[:_LONGEST_CAUSE_CHARS]
        causes.append([text, *frames_of(error := cause)[-_CAUSE_DEPTH:]])
    return causes


def with_history[E: BaseException](error: E, items: Any) -> E:
    """Gives an error the causes and then the frames in ``items``, which may be forged. Each cause is a plain ``Exception``."""
    items = items[-MOST_CAUSE_COUNT - TRACEBACK_DEPTH :] if type(items) is list else []
    effect: BaseException = error
    for text, *frames in [
        each for each in items[:MOST_CAUSE_COUNT] if type(each) is list and each and type(each[0]) is str
    ]:
        cause = Exception(text).with_traceback(_traceback_of(frames))
        object.__setattr__(effect, "__cause__", cause)  # the user's class may be frozen
        effect = cause
    return BaseException.with_traceback(error, _traceback_of(items))


def _traceback_of(frames: list[Any]) -> TracebackType | None:
    """Makes a real traceback, which loggers and error trackers understand.

    It names no file, because the file in this process may be of another release.
    """
    traceback = None
    for each in reversed(frames[-TRACEBACK_DEPTH:]):
        if type(each) is tuple and [*map(type, each)] == [str, str, int] and 0 <= each[2] < 1 << 31:
            module, name, line = each
            code = _TEMPLATE.replace(co_filename=f"<{module}>", co_name=name, co_firstlineno=line)
            traceback = TracebackType(traceback, FunctionType(code, {"__name__": module})().gi_frame, -1, line)
    return traceback
