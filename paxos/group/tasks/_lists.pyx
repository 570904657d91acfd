# cython: language_level=3
"""The loops over the values of ``execute_many`` and ``propose_many``. See the stub _lists.pyi."""

from paxos.alarm import ends_process


def cuts(values, Py_ssize_t most_bytes, Py_ssize_t most_values, Py_ssize_t large):
    cdef list ends = []
    cdef Py_ssize_t at = 0, size = 0, count = 0, value_size
    most_bytes = min(most_bytes - 4, large) + 4
    for value in values:
        value_size = len(value) + 4
        if count and (size + value_size > most_bytes or count == most_values):
            ends.append(at)
            size = count = 0
        at, size, count = at + 1, size + value_size, count + 1
    ends.append(at)
    return ends


def formed(forms, results):
    cdef list outcomes = []
    cdef Py_ssize_t errors = 0
    for form, result in zip(forms, results, strict=True):
        if form is not None and not isinstance(result, BaseException):
            try:
                result = form(result)
            except BaseException as error:
                if ends_process(error):
                    raise
                result = error
                errors += 1
        outcomes.append(result)
    return outcomes, errors
