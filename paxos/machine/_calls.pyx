# cython: language_level=3
"""The work that is done for each call of a command. See the stub _calls.pyi."""
cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.string cimport memchr, memcmp

from paxos.codec._shapes import first_misfit
from paxos.codec.errors import Malformed, Unavailable, Unstorable

cdef enum:
    CACHED = 1024               # plans
    LONGEST_HEAD = 0x10000      # bytes


def usual_maker(method, makes, encode, form, Py_ssize_t count, general):
    head, shapes, defaults = form.head, form.shapes, form.defaults

    def make(*values, **named):
        if named or len(values) != count:
            return general(*values, **named)
        try:
            data = encode(head, values, defaults)
        except Unstorable:
            data = None
        if data is None or first_misfit(shapes, values) is not None:
            return general(*values)
        call = makes.__new__(makes)
        call.method, call.data = method, data
        return call

    return make


def usual_reader(decode, general):
    def result(data):
        if type(data) is bytes:
            try:
                return decode(data)
            except (Malformed, Unavailable):
                pass
        return general(data)

    return result


@cython.final
cdef class Plan:
    """See the stub _calls.pyi."""

    cdef bytes head
    cdef tuple wanted, shapes
    cdef readonly object method, names, run

    def __init__(self, bytes head not None, method, tuple wanted not None, names, tuple shapes not None, run):
        self.head, self.method, self.wanted, self.names, self.shapes, self.run = head, method, wanted, names, shapes, run


cdef class Decoder:
    """See the stub _calls.pyi."""

    cdef object decode_arguments
    cdef dict plans
    cdef Plan last

    def __init__(self, table):
        self.decode_arguments = table.decode_arguments
        self.plans = {}

    cdef Plan plan_for(self, bytes call):
        cdef Plan plan = self.last
        cdef const char *start = call
        if plan is not None and len(call) >= len(plan.head) and memcmp(start, <const char *>plan.head, len(plan.head)) == 0:
            return plan
        cdef const char *end = <const char *>memchr(start, ord(")"), min(len(call), <Py_ssize_t>LONGEST_HEAD))
        head = PyBytes_FromStringAndSize(start, 0 if end == NULL else end + 1 - start)
        plan = self.plans.get(head)
        if plan is None:
            if len(self.plans) >= CACHED:
                self.plans.clear()
            plan = self.plans[head] = <Plan?>self.new_plan(head)
        self.last = plan
        return plan

    cdef list arguments(self, Plan plan, bytes call):
        cdef list values = self.decode_arguments(call, len(plan.head), plan.wanted)
        misfit = first_misfit(plan.shapes, values)
        if misfit is not None:
            raise self.refusal(plan, misfit)
        return values

    def decode(self, bytes call not None):
        cdef Plan plan = self.plan_for(call)
        return plan, self.arguments(plan, call)

    def apply(self, machine, calls, encode, refused, raised, unsendable):
        cdef list outcomes = [], values
        cdef Plan plan
        for call in calls:
            try:
                plan = self.plan_for(<bytes?>call)
                values = self.arguments(plan, <bytes>call)
            except Malformed as error:
                outcomes.append(refused(error))
                continue
            values.insert(0, machine)
            try:
                result = plan.run(*values)
            except plan.method.raises as error:
                outcomes.append(raised(error))
                continue
            try:
                outcomes.append(encode(result, True))
            except Unstorable as error:
                outcomes.append(unsendable(result, error))
        return outcomes
