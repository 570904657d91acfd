# cython: language_level=3
"""The work that is done for each call of ``execute`` without a key. See the stub _batches.pyi."""
cimport cython
from paxos.engine._wakeups cimport Wakeups, complete_in_row

from paxos.machine import commands

cdef object Command = commands.Command


# No method runs Python code, or makes an object that the garbage collector counts, while it changes the fields. So each
# change is atomic for other threads.
@cython.final
cdef class Collector:
    """See the stub _batches.pyi."""

    cdef object batch, timeout, machine, owner
    cdef list values, completions, forms
    cdef Py_ssize_t free_bytes, free_values
    cdef public bint alone

    def __cinit__(self):
        self.alone = True

    def add(self, completion, value, timeout, machine):
        if self.batch is None:
            return False
        form = owner = None
        if type(value) is Command:
            method = value.method
            form, owner, value = method.result, method.owner, value.data
        if type(value) is not bytes or owner is not self.owner:
            return False
        return self.put(completion, value, form, timeout, machine, owner)

    def add_checked(self, completion, bytes value not None, form, timeout, machine):
        return self.put(completion, value, form, timeout, machine, self.owner)

    cdef bint put(self, completion, bytes value, form, timeout, machine, owner) except -1:
        if type(machine) is not int or (type(timeout) is not float and type(timeout) is not int):
            return False            # a comparison of other types may run Python code
        if (self.batch is None or owner is not self.owner or timeout != self.timeout or machine != self.machine
                or self.free_values <= 0 or len(value) + 4 > self.free_bytes):
            return False
        self.values.append(value)
        self.completions.append(completion)
        self.forms.append(form)
        self.free_values -= 1
        self.free_bytes -= len(value) + 4
        return True

    def open(self, batch, list values not None, list completions not None, list forms not None, double timeout,
             Py_ssize_t machine, owner, Py_ssize_t free_values, Py_ssize_t free_bytes):
        earlier = self.batch        # it keeps the old lists alive
        self.batch, self.values, self.completions, self.forms = batch, values, completions, forms
        self.timeout, self.machine, self.owner = timeout, machine, owner
        self.free_values, self.free_bytes = free_values, free_bytes
        return earlier

    def take(self):
        batch = self.batch
        self.batch = self.values = self.completions = self.forms = None
        return batch


@cython.boundscheck(True)
def deliver(list completions not None, list forms not None, list results not None, gather, raised):
    cdef Wakeups wakeups = None
    cdef Py_ssize_t i
    for i in range(len(completions)):
        result, form = results[i], forms[i]
        if form is not None:
            try:
                result = form(result)
            except BaseException as error:
                raised(completions[i], error)
                wakeups = None      # later tasks must wake after this one
                continue
        wakeups = complete_in_row(wakeups, completions[i], result, gather)
