# cython: language_level=3
"""Hides the `ContextVar`s of other code from a command, a query or a timer. See the stub _call_context.pyi.

A copy of a `Context` is cheap, but a new decimal context is not. So the calls at a node share one, until a call changes it in
place. Its bytes show such a change. That needs no knowledge of their layout, and is much faster than reading its attributes.
"""
cimport cython
from cpython.object cimport Py_TYPE, PyObject
from libc.string cimport memcmp

import decimal
from contextvars import Context, ContextVar

from paxos.logger import NODE_ID
from paxos.machine.context import copy_decimal_context

cdef extern from "Python.h":
    object PyContext_Copy(object context)
    int PyContext_Enter(object context) except -1

IN_CALL = ContextVar("paxos-in-call", default=False)


cdef inline const char *_fields_of(value) noexcept:
    """Skips the head of an object, because its reference count changes."""
    return <const char *><PyObject *>value + sizeof(PyObject)


cdef bytes _copy_fields(value):
    if hasattr(value, "__dict__"):      # a Python without the C module of `decimal` keeps the settings there
        return None
    return _fields_of(value)[:Py_TYPE(value).tp_basicsize - <Py_ssize_t>sizeof(PyObject)]


cdef inline bint _has_fields(value, bytes fields) except -1:
    return fields is not None and memcmp(_fields_of(value), <const char *>fields, <size_t>len(fields)) == 0


@cython.final
cdef class CallContexts:
    def __init__(self, of_opener=None, node_id=0):
        self.of_opener, self.node_id = of_opener, node_id

    def new(self):
        context = Context()
        context.run(IN_CALL.set, True)
        context.run(NODE_ID.set, self.node_id or NODE_ID.get())
        context.run(decimal.setcontext, copy_decimal_context() if self.of_opener is None else self.of_opener.copy())
        return context

    cdef object enter(self):
        """Enters the context for one call, and returns it for `leave_context`. Use it on the applying thread only."""
        if not _has_fields(self.shared, self.unchanged):
            self.template = self.new()
            if self.of_opener is not None:
                self.shared = self.template.run(decimal.getcontext)
                self.unchanged = _copy_fields(self.shared)
        context = PyContext_Copy(self.template)
        PyContext_Enter(context)
        return context
