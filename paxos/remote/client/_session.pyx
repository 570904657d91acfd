# cython: language_level=3, binding=False
"""The state of one connection to a node, without I/O. The stub _session.pyi explains the public names.

Calls, bytes and the time go in. Bytes, answers and failures come out. :mod:`paxos.remote.client.connection` drives a session with
asyncio, and :mod:`paxos.remote.client.direct` with a blocking socket. :mod:`paxos.remote.server.server` describes the bytes.
"""
cimport cython
from libc.math cimport INFINITY
from paxos.group.tasks._forks cimport ProcessBound
from paxos.remote.rpc._packing cimport header_text, packed, packed_list

from collections import deque

import hiredis

from paxos.errors import AccessDenied, Applied, NotAvailable, OutcomeUnknown, Overloaded, PaxosError, VersionRefused
from paxos.group.calls.deadlines import not_run_in_time
from paxos.group.tasks.completion import complete, complete_raised, complete_with, nanoseconds
from paxos.group.tasks.verdict import Verdict, judged
from paxos.machine.calls import WITHHELD_MARK
from paxos.remote.client import failures
from paxos.remote.client.failures import Failure, Kind, Way, failure_of
from paxos.remote.rpc.cluster_identity import Identity, no_node
from paxos.remote.rpc.replies import Raised, decode_error, encode
from paxos.remote.rpc.tls_contexts import NEEDS_TLS

WRITE_WINDOW_BYTES = 32 << 20
PROBE_ID = 1 << 62
NO_TLS = "this port needs TLS: give connect() tls_ca="

cdef enum:
    LARGE_WRITE_BYTES = 4096
    RECEIVE_BYTES = 65536       # more than a TLS record, so that no bytes stay in a buffer unseen by `poll`

cdef bytes PROBE = packed(("CALL", PROBE_ID, "", "PING", "1", "LEADER"))
cdef Py_ssize_t PROBE_ANSWER_BYTES = len(encode([PROBE_ID, 1]))
cdef str SLOW_NETWORK = "has not answered in time, but data was still on its way. A slow network needs a longer timeout="
cdef object MIXED_BATCH = Kind.MIXED_BATCH, POLL = Kind.POLL, LAST_VERDICT = int(max(Verdict))
cdef object OWN = Way.OWN, LEADER = Way.LEADER, STALE = Way.STALE, SEEN = Way.SEEN


@cython.final
cdef class Call:
    cdef readonly object completion, group, kind, way, moves, forms, route
    cdef readonly str name
    cdef readonly tuple arguments
    cdef readonly ClientSession on, session
    cdef readonly double timeout, extension, hold, until
    cdef readonly bint changes, begun, at_leader, refused
    cdef readonly int tries
    cdef public double made_at
    cdef object number                  # on `session`
    cdef ClientSession withdrawn_on     # whose node knows that the callers have cancelled
    cdef Py_ssize_t window_bytes        # what the call takes of WRITE_WINDOW_BYTES while it is in flight

    def __init__(self, completion, group, str name, timeout, tuple arguments, kind, moves=None, double extension=0, way=OWN,
                 bint begun=False, forms=(), double hold=0, ClientSession on=None):
        self.completion, self.group, self.name, self.arguments, self.kind = completion, group, name, arguments, kind
        self.moves, self.extension, self.way, self.begun, self.forms = moves, extension, way, begun, forms
        self.timeout = timeout if type(timeout) is float and timeout == timeout else nanoseconds(timeout) / 1e9
        self.hold, self.on, self.until, self.changes = hold, on, -INFINITY, kind >= MIXED_BATCH

    def __repr__(self):
        return f"<the call {self.name}>"        # without the arguments, because they may contain a password

    def aim(self, route, bint at_leader):
        self.route, self.at_leader = route, at_leader

    cpdef start(self, double now):
        if self.until == -INFINITY:
            self.until = now + self.timeout

    def count_try(self):
        self.tries += 1

    def renew(self, double now):
        if self.hold:
            self.until = now + self.timeout

    cdef bint restart(self, double now) except -1:
        """Lets a write that has waited for the window begin now, or ends it if its time is over."""
        cdef double left = self.until + self.extension - now
        if left <= 0:
            self.end(not_run_in_time())
            return False
        self.until = now + min(self.timeout, left)
        self.extension = max(left - self.timeout, 0) if self.extension else 0
        return True

    def copy(self):
        cdef Call copy = Call(self.completion, self.group, self.name, self.timeout, self.arguments, Kind.COPY, self.moves)
        copy.way, copy.forms, copy.until, copy.tries = self.way, self.forms, self.until, self.tries
        copy.route, copy.at_leader, copy.session = self.route, self.at_leader, self.session
        self.kind = Kind.LEFT
        return copy

    cpdef lost(self, str text, cause=None, bint is_final=False):
        error = OutcomeUnknown(text) if self.changes else judged(NotAvailable(text), Verdict.AGAIN)
        error.__cause__ = cause
        return judged(error, Verdict.FINAL) if is_final else error

    def refuse(self, error):
        self.refused = True
        self.end(error)

    cpdef end(self, outcome):
        if not isinstance(outcome, Exception):
            complete(self.completion, outcome)
        elif type(outcome) is Raised:           # the exception of the user's own command or query
            complete_raised(self.completion, outcome.unpacked())
        elif isinstance(outcome, Applied) and not self.changes:     # the node cannot encode the answer to a read
            complete_with(self.completion, TypeError(str(outcome)))
        elif type(outcome) is PaxosError:       # an unexpected error at the node; it may have occurred at any step
            complete_with(self.completion, self.lost(str(outcome), outcome, True))
        else:
            complete_with(self.completion, outcome)

    cdef object checked(self, result):
        """Returns the result of a typed read, or an error if it lacks a stored value that the caller's class has (rule 85).

        A node with an older class withholds the fields that it does not know, and marks its answer. `result` is a single
        answer, a list of answers, or such a list and a cursor.
        """
        answers = result if type(result) is list else [result]
        if answers and type(answers[0]) is list:
            answers = answers[0]
        for index in range(min(len(answers), len(self.forms))):
            answer = answers[index]
            # The mark may also be part of a user's value. Only decoding the answer shows whether something is missing.
            if type(answer) is bytes and answer.find(WITHHELD_MARK) >= 0 and self.forms[index] is not None:
                try:
                    self.forms[index](answer)
                except VersionRefused as error:
                    return error
                except Exception:       # the query has raised it, and its caller gets it later
                    continue
        return result


cdef class ClientSession(ProcessBound):
    cdef readonly str address, cluster, end_reason
    cdef readonly dict calls
    cdef readonly bint open, retired, is_usable, crowded
    cdef readonly object node_id, moves
    cdef readonly double heard_at
    cdef public double round_trip
    cdef public object writer
    cdef object clock, buffer, feed, next_reply, has_data
    cdef double patience
    cdef Py_ssize_t number              # of the newest call
    cdef list unflushed                 # the requests that `flush` will write
    cdef dict queued                    # by group: the large writes that wait for the window
    cdef dict window_bytes              # by group: of the large writes in flight; never 0
    cdef bint is_ticking                # whether the driver calls `tick`
    cdef double received_at             # like `heard_at`, without the answers to probes, which show no progress of any call
    cdef double progress_at             # of the last sign of life, part of an incomplete reply, or answer to a follow-up poll
    cdef double busy_since              # since when calls wait without an answer to a probe
    cdef double probed_at               # of the probe that has no answer yet, or infinite

    def __init__(self, str address, clock, double patience=0):
        self.address, self.clock, self.patience, self.end_reason, self.node_id = address, clock, patience, "", 0
        self.calls, self.queued, self.window_bytes, self.unflushed, self.moves = {}, {}, {}, [], 0
        parser, self.buffer = hiredis.Reader(replyError=decode_error), memoryview(bytearray(RECEIVE_BYTES))
        self.feed, self.next_reply, self.has_data = parser.feed, parser.gets, parser.has_data
        self.heard_at = self.received_at = self.progress_at = -INFINITY
        self.probed_at = INFINITY

    def begin(self, writer):
        self.writer, self.open, self.is_usable = writer, True, True

    def accept(self, node, moves):
        self.cluster, self.node_id, self.crowded, self.moves = node.cluster_token, node.node_id, node.crowded, moves

    # -- requests

    cpdef send(self, Call call):
        cdef double now = call.made_at or <double>self.clock()
        group, route, after, call.made_at = call.group, call.route, None, 0
        call.start(now)
        if not self.open:
            return call.end(NotAvailable("the connection to the node has ended"))
        if self.cluster is not None:    # a greeting belongs to no cluster
            if call.moves is None:
                call.moves = self.moves
            elif call.moves != self.moves:
                text = "during the call, the client has moved to a restored or recovered cluster. It is not repeated there"
                return call.end(call.lost(text, None, True))
            if group.moves != self.moves and (outdated := group.enter_cluster(self.moves)) is not None:
                return call.end(outdated)
        if (call.way is STALE or call.way is SEEN) and (shown := route.shown if call.way is STALE else route.seen):
            if shown[0] == self.moves and group.id in (0, shown[1]):    # it holds only in its cluster and its group
                after = shown[1:]
        header = header_text(max(call.until - now, 0), call.extension, group.id, after, call.kind is MIXED_BATCH, call.begun)
        self.number += 1
        number = self.number
        try:
            data = packed_list([b"CALL", number, group.name, call.name, header, *call.arguments])
        except TypeError as error:
            return call.end(TypeError(f"an argument has a wrong type: {error}"))
        if call.changes and len(data) > LARGE_WRITE_BYTES:
            if not self.has_capacity(group.name):
                return self.queued.setdefault(group.name, deque()).append(call)
            call.window_bytes = len(data)
            self.window_bytes[group.name] = self.window_bytes.get(group.name, 0) + len(data)
        if call.way is LEADER and call.session is None:
            route.requests += 1
        cdef bint is_alone = not self.calls
        call.number, call.session, self.calls[number] = number, self, call
        if not self.is_ticking:
            self.is_ticking = True
            self.on_busy()
        if is_alone:
            self.busy_since = now
            self.writer.write(data)
        else:                           # the calls of one iteration of an event loop share a write
            self.unflushed.append(data)
            if len(self.unflushed) == 1:
                self.on_output()

    def flush(self):
        data, self.unflushed = b"".join(self.unflushed), []
        if self.is_forked():
            self.on_fork()
        elif self.open:
            self.writer.write(data)

    cpdef take(self, Call call):
        if self.calls.get(call.number) is not call:
            return
        del self.calls[call.number]
        if call.window_bytes and (left := self.window_bytes.pop(call.group.name) - call.window_bytes):
            self.window_bytes[call.group.name] = left
        call.window_bytes = 0

    cdef bint has_capacity(self, group) except -1:
        """Returns whether a group uses less than its equal part of the window."""
        return self.window_bytes.get(group, 0) * len(self.window_bytes) < WRITE_WINDOW_BYTES

    cpdef list unsent(self):
        return [call for calls in self.queued.values() for call in calls]

    cdef send_queued(self, double now):
        for group in list(self.queued):
            while (calls := self.queued.get(group)) and self.open and self.has_capacity(group):
                call = calls.popleft()
                if not calls:
                    del self.queued[group]
                if (<Call>call).restart(now):
                    self.send(call)

    # -- replies

    def get_buffer(self, sizehint):
        if self.is_forked():            # a child that runs the inherited loop must not take the parent's answers
            self.on_fork()
        return self.buffer

    def buffer_updated(self, Py_ssize_t nbytes):
        cdef double now = self.clock(), earlier = self.received_at
        self.heard_at = self.received_at = now
        self.feed(self.buffer, 0, nbytes)
        while self.open:
            try:
                reply = self.next_reply()
            except (hiredis.ProtocolError, TypeError, MemoryError) as error:    # also for a list as a key, or a huge length
                reply = error
            if reply is False:
                if self.has_data():      # a large reply is arriving
                    self.progress_at = now
                break
            if type(reply) is int:
                if reply == 0:          # a sign of life
                    self.progress_at = now
                elif reply in self.calls:       # this write has stalled
                    (<Call>self.calls[reply]).extension = 0
            elif type(reply) is not list or not _has_header(reply):
                self.end(_end_reason(reply))
            elif (call := self.calls.get((<list>reply)[0])) is not None:
                self.receive_answer(call, reply, now)
            elif reply[0] == PROBE_ID:
                self.busy_since, self.probed_at = now, INFINITY
                if nbytes <= PROBE_ANSWER_BYTES:
                    self.received_at = earlier
                if reply[1] == 0:
                    self.report_no_leader(now)
            elif reply[0] == 0:
                try:
                    self.on_identity(Identity.of(reply[1]))
                except PaxosError as error:
                    self.end(str(error))
            if not self.has_data():
                break
        if self.queued:
            self.send_queued(now)
        if self.retired and not self.calls:
            self.end()

    cdef receive_answer(self, Call call, list reply, double now):
        answer, route = reply[1], call.route
        ClientSession.take(self, call)
        if len(reply) > 3 and reply[3] and not call.group.id and call.group.name:
            call.group.id = reply[3]
        if len(reply) > 4 and route is not None:
            position = self.moves, reply[3], reply[4]
            # No Python code runs between a comparison and its assignment, so the threads of the lines cannot race.
            if route.seen is None or position > route.seen:
                route.seen = position
            if call.at_leader and (route.shown is None or position > route.shown):
                route.shown = position
        if call.forms:
            answer = call.checked(answer)
        if isinstance(answer, Exception) and type(answer) is not Raised:
            if len(reply) > 2 and reply[2]:
                judged(answer, Verdict(reply[2]))
            self.on_failure(call, failure_of(answer, call.at_leader), answer)
        else:
            if call.on is not None:
                self.progress_at = now
            self.on_answer(call, answer)

    cpdef on_answer(self, Call call, answer):
        call.end(answer)

    cdef report_no_leader(self, double now):
        for call in list(self.calls.values()):
            # A call stays for its last second, so that it gets the reason from a node.
            has_time = call.until + call.extension + call.hold > now + failures.SILENT_SECONDS
            if has_time and self.calls.get((<Call>call).number) is call:
                self.on_failure(call, Failure.NO_LEADER, "it knows no leader")

    # -- time

    def tick(self, bint probes):
        self.check(probes)
        self.is_ticking = bool(self.calls or self.queued)
        return self.is_ticking

    cpdef check(self, bint probes):
        cdef double now = self.clock(), second = failures.SILENT_SECONDS, waited
        cdef double hand_over = failures.HAND_OVER_SECONDS, grace = failures.GRACE_SECONDS
        cdef Call call
        if probes and self.calls and self.open and self.cluster is not None:
            waited = now - self.busy_since
            if self.probed_at == INFINITY and (waited >= second or (waited >= failures.QUERY_SECONDS and self.has_query())):
                self.probed_at = now
                self.writer.write(PROBE)
        cdef double quiet_since = max(self.received_at, self.busy_since)
        cdef bint is_silent = self.open and now >= max(self.probed_at, quiet_since + second) + second + self.round_trip
        for call in list(self.calls.values()):
            waited = now - call.until + call.timeout
            if self.calls.get(call.number) is not call:
                continue
            if call.at_leader and call.route.leader_id != self.node_id and waited >= hand_over + self.round_trip:
                self.fail(call, Failure.BROKEN, "another node leads now")
            elif now >= self.deadline(call) + grace:
                why = SLOW_NETWORK if now < self.progress_at + grace else f"has not answered within {call.timeout:g} s"
                self.fail(call, Failure.LATE, why)
            elif is_silent or (call.at_leader and not call.changes and waited >= max(call.timeout / 2, hand_over)):
                self.on_failure(call, Failure.SILENT, "it has fallen silent")   # the own node needs no Python at the leader
            elif call.extension and call.withdrawn_on is not self and self.open:
                self.withdraw_if_cancelled(call)
        if self.queued:
            self.check_queued(now, grace)
        if self.retired and not self.calls:
            self.end()

    cdef bint has_query(self) except -1:
        return any([(<Call>call).kind is Kind.QUERY for call in self.calls.values()])

    cdef withdraw_if_cancelled(self, Call call):
        """Lets the node drop an attempt that still waits in its queue. The attempt gets its answer in any case (rule 91)."""
        is_cancelled = getattr(call.completion, "is_cancelled", None)
        if is_cancelled is not None and is_cancelled():
            call.withdrawn_on = self
            self.writer.write(packed((b"CALL", 1 + PROBE_ID, b"", b"PING", b"1", b"WITHDRAW", call.number)))

    cdef double deadline(self, Call call) noexcept:
        """Progress restarts the library's own timeouts, but never a caller's timeout."""
        cdef double until = min(self.received_at + call.timeout, call.until + call.extension)
        if call.kind is POLL:
            until = self.progress_at + call.timeout
        return max(until, call.until) + call.hold + self.round_trip + self.patience

    cdef check_queued(self, double now, double grace):
        cdef Call call
        calls, late, self.queued = self.unsent(), [], {}
        for call in calls:
            if now < call.until + call.extension:
                self.queued.setdefault(call.group.name, deque()).append(call)
            else:
                late.append(call)
        for call in late:               # only now, because a completion may write again
            call.end(not_run_in_time())
        if any([now >= self.deadline(call) + grace for call in self.unsent()]):
            self.retire()               # the node is silent, and these calls have time for another one

    cdef fail(self, Call call, failure, str why):
        self.take(call)
        self.on_failure(call, failure, why)

    # -- the end

    cpdef retire(self):
        self.retired, self.is_usable = True, False
        if not self.calls:
            self.end()
        calls, self.queued = self.unsent(), {}
        for call in calls:
            if (<Call>call).restart(self.clock()):
                self.on_failure(call, Failure.UNSENT, "")

    cpdef end(self, str why=""):
        self.end_reason, self.is_usable = self.end_reason or why, False
        if self.open:
            self.open = False
            self.on_end()

    def lose(self, str why):
        self.open, self.writer = False, None
        self.retire()
        for call in list(self.calls.values()):
            self.fail(call, Failure.BROKEN, self.end_reason or why)


cdef str _end_reason(reply):
    if isinstance(reply, (AccessDenied, NotAvailable, Overloaded)):     # the node refuses the connection
        return str(reply)
    return NO_TLS if isinstance(reply, PaxosError) and str(reply) == NEEDS_TLS else no_node(reply)


cdef bint _has_header(list reply) except -1:
    """Returns whether a list has the form of a reply: a number, an answer, and perhaps a verdict and further numbers."""
    for index in range(len(reply)):
        if index != 1 and type(reply[index]) is not int:
            return False
    return len(reply) == 2 or (len(reply) > 2 and 0 <= reply[2] <= LAST_VERDICT)
