# cython: language_level=3
"""Collects calls of ``execute`` with a key. See the stub _keyed.pyi."""
cimport cython

from paxos.machine import commands

cdef object Command = commands.Command

cdef enum:
    LONGEST_KEY = 1024      # see system/keys.py
    EACH = 36               # bytes that a call takes in a batch, beside its value


# No method runs Python code, or makes an object that the garbage collector counts, while it changes the fields. So each
# change is atomic for other threads.
@cython.final
cdef class KeyedCollector:
    """See the stub _keyed.pyi."""

    cdef object batch, timeout, machine, owner
    cdef list requests, values, completions, forms
    cdef Py_ssize_t free_bytes, free_values, longest
    cdef public bint alone

    def __cinit__(self):
        self.alone = True

    def add(self, completion, value, key, timeout, machine):
        if self.batch is None or (type(key) is not str and type(key) is not bytes) or not 0 < len(key) <= LONGEST_KEY:
            return False
        form = owner = None
        if type(value) is Command:
            method = value.method
            form, owner, value = method.result, method.owner, value.data
        if type(value) is not bytes:
            return False
        request = (key, value)
        return owner is self.owner and self.put(request, value, completion, form, timeout, machine)

    def add_checked(self, request, bytes value not None, completion, form, timeout, machine):
        return self.put(request, value, completion, form, timeout, machine)

    cdef bint put(self, request, bytes value, completion, form, timeout, machine) except -1:
        if type(machine) is not int or (type(timeout) is not float and type(timeout) is not int):
            return False            # a comparison of other types may run Python code
        if (self.batch is None or timeout != self.timeout or machine != self.machine or self.free_values <= 0
                or len(value) + EACH > self.free_bytes or len(value) > self.longest):
            return False
        self.requests.append(request)
        self.values.append(value)
        self.completions.append(completion)
        self.forms.append(form)
        self.free_values -= 1
        self.free_bytes -= len(value) + EACH
        return True

    def open(self, batch, double timeout, Py_ssize_t machine, owner, Py_ssize_t free_values, Py_ssize_t free_bytes,
             Py_ssize_t longest):
        cdef list requests = batch.requests, values = batch.values, completions = batch.completions, forms = batch.forms
        earlier = self.batch        # it keeps the old lists alive
        self.requests, self.values, self.completions, self.forms = requests, values, completions, forms
        self.batch, self.timeout, self.machine, self.owner = batch, timeout, machine, owner
        self.free_values, self.free_bytes, self.longest = free_values, free_bytes, longest
        return earlier

    def send(self):
        batch = self.batch
        self.batch = self.requests = self.values = self.completions = self.forms = None
        if batch is not None:
            batch.send()
