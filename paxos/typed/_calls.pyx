# cython: language_level=3
"""The work that is done for each call of a command or a query. See the stub _calls.pyi.

A call is a *head*, such as ``pay(account,amount)``, followed by the encoded arguments. A *maker* builds these bytes at the
caller. ``Decoder`` caches a *plan* for each head, which says how to read the arguments and which method to run. ``CommandRunner``
runs each command in a transaction, and returns its *outcome*: the encoded result or exception. ``Answerer`` runs queries.

Releases may differ. ``lacked`` collects the fields that only the caller's class has, or only this one, so that a command cannot
reset them by accident. A call that meets stored data which this release cannot read is *refused*, and changes nothing.

If the class has hooks, ``observe`` begins them before a call. They end only when its outcome is settled; see around.py.
"""
cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.object cimport PyObject
from cpython.sequence cimport PySequence_Fast_ITEMS
from libc.stdint cimport INT64_MAX, int64_t
from libc.string cimport memchr, memcmp
from paxos.typed.codec._shapes cimport first_violation
from paxos.typed._call_context cimport leave_context
from paxos.typed._call_limit cimport CallLimit
from paxos.machine._calls cimport EncodedCall, Query
from paxos.machine._command_timer cimport CommandTimer, command_timer_used
from paxos.typed.tables._journal cimport CALL, TIMER, Journal
from paxos.typed.tables._transaction cimport TableTransaction

import inspect
from functools import partial

from paxos.alarm import is_from_handler, is_from_signal
from paxos.typed.codec.call_codec import LACKED
from paxos.typed.codec.class_codec import withholding
from paxos.typed.codec.errors import Malformed, MissingResource, Unstorable
from paxos.errors import CorruptState, InvalidValue, VersionRefused
from paxos.machine.calls import BUILT_IN_MARK, NOT_AS_BYTES, Permitted
from paxos.typed import outcomes as _outcomes

cdef extern from "Python.h":
    object PyObject_Vectorcall(object function, PyObject **arguments, size_t count, PyObject *names)

cdef dict answering = {}
ANSWERING = answering

cdef enum:
    CACHED_PLANS = 1024         # plans
    LONGEST_HEAD_BYTES = 0x10000
    LONGEST_CACHED_BYTES = 0x800  # bytes of a head
    LONGEST_NAME_BYTES = 256


cdef class MethodOrMaker:
    """See the stub _calls.pyi."""

    cdef dict makers

    def __cinit__(self):
        self.makers = {}

    def __get__(self, machine, owner):
        if machine is not None:
            return self._bound(machine)
        maker = self.makers.get(owner)
        if maker is None:
            maker = self.makers[owner] = self._maker(owner)
        return maker


def usual_maker(method, type makes not None, encode, form, Py_ssize_t count, general):
    head, shapes, defaults = form.head, form.shapes, form.defaults

    def make(*values, **named):
        if named or len(values) != count:
            return general(*values, **named)
        try:
            data = encode(head, values, defaults)
        except Unstorable:
            data = None
        if data is None or first_violation(shapes, values, len(<bytes>data)) is not None:
            return general(*values)
        cdef EncodedCall call = <EncodedCall?>makes.__new__(makes)
        call.method, call.data = method, data
        return call

    return make


def usual_reader(decode, general):
    def result(data):
        if type(data) is bytes:
            try:
                return decode(data)
            except (Malformed, MissingResource):
                pass
        return general(data)

    return result


@cython.final
cdef class CallPlan:
    """See the stub _calls.pyi."""

    cdef bytes head, name
    cdef str label, caller
    cdef tuple wanted, shapes
    cdef object decode_arguments, decode_call
    cdef readonly object method, names, run

    def __init__(self, bytes head not None, method, tuple wanted not None, names, tuple shapes not None, run, str caller not None):
        self.head, self.method, self.wanted, self.names, self.shapes, self.run = head, method, wanted, names, shapes, run
        self.label, self.caller = f"{method.owner.__name__}.{method.name}", caller
        self.name = head.partition(b"(")[0]     # for the log; a built-in command has its user there
        self.decode_arguments, self.decode_call = method.codec.logged.decode_arguments, method.codec.decode_call


cdef class Decoder:
    """See the stub _calls.pyi."""

    cdef dict plans
    cdef CallPlan last

    def __cinit__(self):
        self.plans = {}

    cdef CallPlan plan_for(self, bytes call):
        cdef CallPlan plan = self.last
        cdef const char *start = call
        if plan is not None and len(call) >= len(plan.head) and memcmp(start, <const char *>plan.head, len(plan.head)) == 0:
            return plan
        cdef const char *end = <const char *>memchr(start, ord(")"), min(len(call), <Py_ssize_t>LONGEST_HEAD_BYTES))
        head = PyBytes_FromStringAndSize(start, 0 if end == NULL else end + 1 - start)
        plan = self.plans.get(head)
        if plan is None:
            if len(self.plans) >= CACHED_PLANS:
                self.plans.clear()
            plan = <CallPlan?>self.new_plan(head)
            if len(head) <= LONGEST_CACHED_BYTES:
                self.plans[head] = plan
        if len(call) < len(plan.head) or memcmp(start, <const char *>plan.head, len(plan.head)) != 0:
            raise Malformed("the name of the caller's schema has a value")
        self.last = plan
        return plan

    cdef list arguments(self, CallPlan plan, bytes call, bint is_new):
        cdef list values
        if is_new:
            values = plan.decode_call(call, len(plan.head), plan.wanted, plan.names, plan.shapes)
        else:
            values = plan.decode_arguments(call, len(plan.head), plan.wanted)
        violation = first_violation(plan.shapes, values, len(call) if is_new else -1)
        if violation is not None:
            raise self.refusal(plan, violation)
        return values

    def decode(self, bytes call not None, bint logged=False):
        cdef CallPlan plan = self.plan_for(call)
        return plan, self.arguments(plan, call, not logged)


class NotUndone(SystemError):
    """A transaction has failed, and its changes may remain. The state machine must not be used again."""


@cython.final
cdef class CommandRunner:
    """See the stub _calls.pyi."""

    cdef Decoder calls
    cdef TableTransaction transaction
    cdef Journal journal
    cdef object machine, results, encode, refused, failed, stores_frames, observe
    cdef dict old_callers

    def __init__(self, machine, rules, TableTransaction transaction not None, refused, failed, dict old_callers=None,
                 stores_frames=bool):
        self.machine, self.transaction, self.journal = machine, transaction, transaction.journal
        self.calls, self.results, self.encode = rules.commands, rules.results, rules.results.encode_result
        self.refused, self.failed, self.old_callers, self.stores_frames = refused, failed, old_callers, stores_frames
        self.observe = rules.observe

    def run(self, calls, int64_t until=INT64_MAX, int64_t full_bytes=INT64_MAX):
        cdef set lacked = set()
        outer, LACKED.fields = LACKED.fields, lacked
        try:
            return self.outcomes(calls, lacked, until, full_bytes)
        finally:
            LACKED.fields = outer

    cdef list outcomes(self, calls, set lacked, int64_t until, int64_t full_bytes):
        cdef list outcomes = [], values
        cdef CallPlan plan, timed = None
        cdef CommandTimer command_timer = command_timer_used()
        cdef int64_t begun = 0 if command_timer is None else command_timer.now(command_timer.context), count = 0
        if command_timer is not None:
            command_timer.present_row = None    # `wake` may have left a stale entry
        for call in calls:
            if type(call) is not bytes:
                call = bytes(memoryview(call))
            plan = None
            context = self.transaction.contexts.enter()     # already here, because the decoder may run a `__hash__` of the user
            try:
                plan = self.calls.plan_for(<bytes>call)
                if plan is not timed:
                    if count and command_timer is not None:
                        begun = command_timer.record(timed.label, count, begun)
                    timed, count = plan, 0
                count += 1
                if lacked:
                    lacked.clear()
                values = self.calls.arguments(plan, <bytes>call, True)
                if self.old_callers and plan.caller in self.old_callers:
                    lacked.update(self.old_callers[plan.caller](plan, values))
                values.insert(0, self.machine)
            except BaseException as error:
                self.mark(_name_in(<bytes>call) if plan is None else plan.name)
                _count_failure(plan)
                outcomes.append(self.counted(self.refused(error)) if isinstance(error, Malformed) else self.failure(plan, error))
            else:
                self.mark(plan.name)
                if lacked:
                    self.transaction.lacked = frozenset(lacked)
                outcomes.append(self.outcome(plan, values, call))
            finally:
                leave_context(context)
            if self.journal is not None and self.journal.size >= full_bytes:
                break
            if command_timer is not None and command_timer.now(command_timer.context) >= until:
                break
        if count and command_timer is not None:
            command_timer.record(timed.label, count, begun)
        return outcomes

    cdef inline int mark(self, bytes name) except -1:
        return 0 if self.journal is None else self.journal.begin(CALL, name)

    cdef bytes outcome(self, CallPlan plan, list values, call):
        """Runs a command in a transaction. A result that cannot be sent undoes the command."""
        cdef CallLimit limit = self.transaction.limit
        cdef bytes outcome
        failure = None
        hooks = None if self.observe is None else self.observe(self.transaction, self.machine, plan.label, call, self.failed)
        self.transaction.begin(self.machine)
        try:
            try:
                limit.start()
                result = PyObject_Vectorcall(plan.run, PySequence_Fast_ITEMS(values), <size_t>len(values), NULL)
                codec = _codec_now(self.transaction, self.results)
                try:
                    outcome = self.encode(result) if codec is self.results else codec.encode_result(result)
                except Unstorable as unstorable:
                    outcome = _outcomes.of_command(result, unstorable, partial(_codec_now, self.transaction, self.results))
            finally:
                limit.stop()
            if self.journal is not None:
                self.journal.count(len(outcome))
            self.transaction.commit(self.machine)
        except BaseException as error:
            result, outcome, failure = None, None, error
            self.undo(plan.label, error)
            _count_failure(plan)
            if (refusal := _refusal(self.transaction, error)) is not None:
                return self.counted(_outcomes.refused(f"is refused: {refusal!s:.2000}. Nothing was changed"))
            if isinstance(error, plan.method.raises) and error is not limit.error:
                return self.declared(plan, error)
            return self.failure(plan, error)
        finally:
            if hooks is not None:
                hooks.end(failure)
        return outcome

    cdef undo(self, label, error):
        try:
            _free_variables(error)
            if not self.transaction.is_open():
                raise RuntimeError("it has already ended")
            self.transaction.undo(self.machine)
            if self.transaction.checksum() != self.transaction.checksum_before:
                raise RuntimeError("the sums of its tables differ")
        except Exception as failure:
            raise NotUndone(f"{label} could not be undone: {failure!r}") from failure

    cdef bytes declared(self, CallPlan plan, error):
        try:
            outcome = _outcomes.raised(error, _codec_now(self.transaction, self.results), self.stores_frames())
            if self.journal is not None:
                self.journal.count(len(outcome))
        except Exception as unsendable:
            return self.failure(plan, unsendable)
        return outcome

    cdef bytes failure(self, CallPlan plan, error):
        """Reports an undeclared exception, and returns its outcome (rule 64)."""
        if self.failed is None or is_from_signal(error):
            raise error
        label = type(self.machine).__name__ if plan is None else plan.label
        self.failed(f"{label} has raised {type(error).__name__}", error)
        return self.counted(_outcomes.failed(error, self.results, self.stores_frames()))

    cdef bytes counted(self, bytes outcome):
        """No limit refuses these short outcomes, because each call needs one."""
        if self.journal is not None:
            self.journal.size += len(outcome)
        return outcome

    def wake(self, str name not None, call):
        context = self.transaction.contexts.enter()
        try:
            self.run_wake(name, call)
        finally:
            leave_context(context)

    cdef run_wake(self, str name, call):
        label, failure = f"{type(self.machine).__name__}.{name}", None
        hooks = None if self.observe is None else self.observe(self.transaction, self.machine, label, b"", self.failed)
        (<Journal?>self.journal).begin(TIMER, name.encode())
        self.transaction.begin(self.machine)
        try:
            _limited(self.transaction.limit, call)
            self.transaction.commit(self.machine)
        except BaseException as error:
            failure = error
            self.undo(label, error)
            raise _refusal(self.transaction, error) or error
        finally:
            if hooks is not None:
                hooks.end(failure)

    def ask(self, call):
        context = self.transaction.contexts.enter()
        try:
            return as_query(self.transaction, self.machine, "wake_at", call)
        finally:
            leave_context(context)


cpdef as_query(TableTransaction transaction, machine, str name, call):
    transaction.begin_query(machine)
    try:
        result = _limited(transaction.limit, call)
        transaction.check_query(machine, name)
    except BaseException as error:
        _free_variables(error)
        raise _refusal(transaction, error) or error
    finally:
        transaction.end_query(machine)
    return result


cdef _limited(CallLimit limit, call):
    try:
        limit.start()
        return call()
    finally:
        limit.stop()


cdef _count_failure(CallPlan plan):
    cdef CommandTimer timer = command_timer_used()
    if timer is not None and plan is not None:
        cost = timer.cost_of(plan.label)
        cost.failures += 1


cdef bytes _name_in(bytes call):
    """Returns the name of a call that the class does not accept, for the log."""
    return call[:LONGEST_NAME_BYTES].partition(b"(")[0]


cdef _codec_now(TableTransaction transaction, results):
    """Returns the codec for an outcome. It names the fields whose values the call has passed over so far (rule 85)."""
    if not transaction.codec.hiding:
        return results
    fields = frozenset(transaction.unknown).union(*transaction.unknown_in_attributes.values())
    return withholding(results, fields) if fields else results


cdef _refusal(TableTransaction transaction, error):
    """Returns VersionRefused if a call has met data of another release, whatever its code has made of that (rule 85)."""
    if isinstance(error, VersionRefused):
        return error
    return None if transaction.misread is None or is_from_signal(error) else VersionRefused(transaction.misread)


cdef _free_variables(error):
    """The frames of an error and of its causes may hold all memory, or a generator whose `with` must end before the next call."""
    cdef list chain = [error]
    cdef set seen = set()
    if is_from_signal(error):       # the caller asks again, and needs the variables for that
        return
    while chain:
        error = chain.pop()
        if error is None or id(error) in seen:
            continue
        traceback = error.__traceback__
        while traceback is not None:
            frame, traceback = traceback.tb_frame, traceback.tb_next
            if not frame.f_code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR):     # spare the tasks of the host
                try:
                    frame.clear()
                except RuntimeError:
                    pass            # the frame still runs
        seen.add(id(error))
        chain += [error.__cause__, error.__context__]


cdef inline bint needs_no_copy(value) noexcept:
    cls = type(value)
    return value is None or cls is bytes or cls is int or cls is str or cls is float or cls is bool


@cython.final
cdef class Answerer:
    """See the stub _calls.pyi."""

    cdef Decoder calls
    cdef TableTransaction transaction
    cdef object results, encode, check, refused, observe
    cdef public bint is_at_caller
    cdef public object hook_failed

    def __init__(self, Decoder calls not None, results, check, refused, TableTransaction transaction not None, observe):
        self.transaction, self.observe = transaction, observe
        self.calls, self.results, self.encode, self.check, self.refused = calls, results, results.encode_result, check, refused

    def answer(self, machine, queries):
        cdef list answers = []
        for query in queries:
            if isinstance(query, bytes):        # from another process
                if type(query) is Permitted:
                    query = bytes(memoryview(query))
                elif (<bytes?>query).startswith(BUILT_IN_MARK):
                    raise InvalidValue(NOT_AS_BYTES)
                answers.append(self.run(machine, query, None))
                continue
            if type(query) is not Query or (<Query>query).method.owner is not type(machine):
                self.check(machine, query)
            answers.append(self.run(machine, (<Query?>query).data, (<Query>query).method))
        return answers

    cdef run(self, machine, bytes call, method):
        context = self.transaction.contexts.enter()
        try:
            return self.run_query(machine, call, method)
        finally:
            leave_context(context)

    cdef run_query(self, machine, bytes call, method):
        """Returns the result for a local caller, which passes `method`. For a remote caller, returns the encoded outcome."""
        cdef CallPlan plan
        cdef list values
        try:
            plan = self.calls.plan_for(call)
            values = self.calls.arguments(plan, call, method is None)       # the encoder has checked a local query
        except Malformed as error:
            raise self.refused(machine, error) from None
        cdef object number = <size_t><void *>machine        # same as id(machine)
        cdef CommandTimer timer = None if self.transaction.thread else command_timer_used()
        cdef int64_t begun = 0 if timer is None else timer.now(timer.context)
        hooks = failure = None
        if self.observe is not None and not (self.transaction.thread or self.transaction.queries):
            hooks = self.observe(self.transaction, machine, plan.label, call, self.hook_failed)
        self.transaction.begin_query(machine)
        answering[number] = plan.method
        cdef CallLimit limit = None if self.transaction.thread else self.transaction.limit
        try:
            try:
                if limit is not None:
                    limit.start()
                if len(values) == 1:
                    result = plan.run(machine, values[0])
                else:
                    result = plan.run(machine, *values)
                self.transaction.check_query(machine, plan.label)
                if method is not None and needs_no_copy(result):
                    return result
                codec = _codec_now(self.transaction, self.results)
                try:
                    outcome = self.encode(result) if codec is self.results else codec.encode_result(result)
                except Unstorable as error:
                    outcome = _outcomes.of_query(result, error, partial(_codec_now, self.transaction, self.results))
                    self.transaction.check_query(machine, plan.label)       # a generator has run only now
            finally:
                if limit is not None:
                    limit.stop()
        except BaseException as error:
            failure = error
            if timer is not None:
                _count_failure(plan)
            if self.is_at_caller and is_from_handler(error):
                raise
            if self.is_at_caller and isinstance(error, ImportError):
                raise VersionRefused("only the node may have this module") from None
            _free_variables(error)
            if is_from_signal(error) or isinstance(error, CorruptState):
                raise
            if (refusal := _refusal(self.transaction, error)) is not None:      # a client then asks another node
                raise refusal
            # A caller of another release has other classes. The query's own SystemExit must not end its caller.
            if method is not None and isinstance(machine, method.owner) and not isinstance(error, SystemExit):
                raise
            outcome = _outcomes.raised_by_query(error, _codec_now(self.transaction, self.results))
        finally:
            del answering[number]
            self.transaction.end_query(machine)
            if hooks is not None:
                hooks.end(failure)
            if timer is not None:
                timer.record(plan.label, 1, begun)
        return outcome if method is None else method.result(outcome)


cdef Py_ssize_t _end_of_names(bytes call, Py_ssize_t at, bint has_commas) noexcept:
    cdef const unsigned char *text = call
    while at < len(call) and (b"a" <= text[at] | 0x20 <= b"z" or b"0" <= text[at] <= b"9" or text[at] == b"_" or text[at] >= 0x80
                              or (has_commas and text[at] == b",")):
        at += 1
    return at


def first_without_head(values):
    cdef bytes call, checked = None
    cdef Py_ssize_t at, end = 0
    for value in values:
        call = value if type(value) is bytes else bytes(memoryview(value))
        if checked is not None and len(call) > end and memcmp(<char *>call, <char *>checked, <size_t>end + 1) == 0:
            continue        # it has the head of the last one
        at = _end_of_names(call, 0, False)
        end = _end_of_names(call, at + 1, True)
        if at == 0 or not call.startswith(b"(", at) or not call.startswith(b")", end):
            return value
        checked = call
    return None
