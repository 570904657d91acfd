# cython: language_level=3, binding=False
"""The steps that each request of a client takes at a node. server.py explains them, and the stub _dispatch.pyi the names."""
cimport cython
from cpython.object cimport PyObject
from cpython.sequence cimport PySequence_Fast_ITEMS
from cpython.weakref cimport PyWeakref_NewRef
from paxos.remote.rpc._packing cimport RequestHeader, packed_list, packed_reply, size_if_bytes

from collections import deque

from paxos.errors import Applied, PartialOutcome, PaxosError, ValueTooLarge, VersionRefused, error_repr
from paxos.group.tasks.verdict import verdict_of
from paxos.remote.rpc import rights
from paxos.remote.rpc.replies import MAX_VALUE_BYTES, Outcomes, Raised, encode, final, size_of, unsent
from paxos.remote.server._resp_parser import ProtocolError
from paxos.remote.server.budgets import MANY_COMMANDS, SECONDS_PER_BYTE
from paxos.remote.server.bursts import BURST_GROUPS
from paxos.remote.server.permits import hidden
from paxos.typed.outcomes import without_frames

cdef extern from "Python.h":
    object PyObject_Vectorcall(function, PyObject **args, size_t count, PyObject *names)

cdef enum:
    UNCHARGED_BYTES = 16384
    BYTES_PER_CALL = 1024
    BYTES_PER_ARGUMENT = 64
    MOST_CALLS_AT_ONCE = 1024           # that one connection starts before it yields to the event loop

cdef enum Word:
    NUMBER = 1
    GROUP, NAME, HEADER, ARGUMENTS

cdef double SAMPLE_SECONDS = 0.05, TRIAL_SECONDS = 2, LONGEST_PAUSE_SECONDS = 10, IDLE_SECONDS = 0.1, LONGEST_WAIT_SECONDS = 0.01
cdef double LEAST_WRITES = 3, LEAST_GAIN = 1.03     # in flight during a sample; of the throughput in a trial
cdef double FIRST_WAITS = 3, MOST_WAITS = 8         # the credit of a trial, as multiples of its longest wait

FEW_BYTES, CALL_BYTES, REPLY_BYTES, RESULT_BYTES = UNCHARGED_BYTES, 64 << 20, 4 << 20, 2 * MAX_VALUE_BYTES
cdef object is_number = bytes.isdigit
cdef bytes READ = rights.READ, WRITE = rights.WRITE, EVERYBODY = rights.EVERYBODY
# Calls with these rights are cancelled when their connection closes. Otherwise each new connection could leave behind a full
# budget of calls that have no time limit.
cdef frozenset CANCELLABLE = frozenset({WRITE, rights.ANY_USER, rights.CREATE})


cpdef Py_ssize_t size_of_call(list args) except -1:
    cdef Py_ssize_t size = 0
    for arg in args:
        size += len(<bytes?>arg) + BYTES_PER_ARGUMENT
    return size


@cython.final
cdef class ReplyOutbox:
    cdef Dispatcher connection          # None: it has ended
    cdef object loop, todo, transport, account
    cdef public object writer
    cdef bint is_on_one_thread
    cdef cython.pymutex lock            # for the remaining fields
    cdef list replies
    cdef bint flushes_soon
    cdef readonly Py_ssize_t asked, held, buffered

    def __init__(self, Dispatcher connection, loop, bint is_on_one_thread, writer):
        self.connection, self.loop, self.is_on_one_thread, self.writer = connection, loop, is_on_one_thread, writer
        self.todo, self.transport, self.account, self.replies = connection._todo, connection.transport, connection.account, []

    def close(self):
        self.connection = None
        cdef Py_ssize_t budget = RESULT_BYTES
        with self.lock:
            self.held += budget

    cpdef answer(self, bytes data, Py_ssize_t cost):
        cdef bint at_once, was_due
        if len(data) > BYTES_PER_CALL and self.held + len(data) > UNCHARGED_BYTES:
            self.account.add_reply(len(data))       # throttles the reads of other connections, too
        with self.lock:
            self.asked -= cost
            self.held += len(data)
            self.replies.append(data)
            # A flush counts all calls that wait. One for each reply to a pipeline would take quadratic time.
            at_once, was_due = self.is_on_one_thread and not self.asked and not self.todo, self.flushes_soon
            self.flushes_soon = was_due or not at_once
        if at_once:
            self.flush()
        elif not was_due:
            (self.loop.call_soon if self.is_on_one_thread else self.loop.call_soon_threadsafe)(self.flush)

    cpdef flush(self):
        cdef list replies = []
        with self.lock:
            self.flushes_soon = False
            replies, self.replies = self.replies, replies
        cdef Dispatcher connection = self.connection
        if connection is None:
            return self.account.report_left_behind(self.asked)
        if self.transport.is_closing():
            return
        cdef bytes data = b"".join(replies)
        replies = None                  # frees large replies before the transport copies them
        if data:
            self.writer.write(data)
        cdef Py_ssize_t buffered = self.transport.get_write_buffer_size()
        with self.lock:
            self.held += buffered - self.buffered - len(data)
            self.buffered = buffered
        if self.account.charged_bytes or buffered or self.todo:
            connection._report_bytes()
        if self.todo or not connection._reading:    # there may be capacity now for the calls that wait
            connection._take_commands_soon()


def machine_of(group, machine, classes, values):
    proposals = group.proposals
    into = proposals.choice.of_request(classes, bool(values), machine)
    if check := getattr(proposals.machines.get(into), "_paxos_check_client", None):       # see KvStateMachine
        check(values)
    return into


def large_answers(size):
    return ValueTooLarge(
        f"the answers to this read have at least {size} bytes, and at most {RESULT_BYTES} bytes may wait for one client. "
        "Read less in one call"
    )


@cython.final
cdef class _HasEnded:
    """Like `done` of a call, but without side effects."""

    cdef object call                    # a weak reference

    def __call__(self):
        return (alive := self.call()) is None or (<ServedCall>alive).has_ended


@cython.final
cdef class ServedCall:
    cdef readonly Dispatcher connection
    cdef readonly RequestHeader header
    cdef readonly object group
    cdef readonly bytes number
    cdef public double advanced_at
    cdef public object applied
    cdef public bint is_withdrawn
    cdef list args                      # None after the end
    cdef GroupCommit counted_by
    cdef object run, reference, __weakref__
    cdef Py_ssize_t cost
    cdef bint has_ended, is_read, is_cancellable, names_position

    cpdef start(self, group, reply, timeout):
        if self.has_ended:
            return
        self.group, self.applied = group, group.applier.applied
        cdef list words = self.args[ARGUMENTS - 4:]
        words[0], words[1], words[2], words[3] = self, group, reply, timeout
        PyObject_Vectorcall(self.run, PySequence_Fast_ITEMS(words), len(words), NULL)

    cdef begin(self, bint is_for_groups):
        """Finds the group, and starts the call there."""
        try:
            if is_for_groups and (self.args[GROUP] or self.header.group_id):
                self.connection._run_in_named_group(self, self.args)
            else:
                self.start(self.connection.server.runtime.first, self, self.header.timeout)
        except Exception as error:
            self.set_exception(error)

    def refer_to(self, reference):
        self.reference = reference
        return reference

    def done(self):
        cdef Dispatcher connection = self.connection
        if self.has_ended:
            return True
        if self.is_read and (connection.outbox.held >= REPLY_BYTES or connection.account.share.must_defer_reads):
            if not connection.gone:
                connection._todo.append(self.args)
            self.end(b"")
        elif self.is_cancellable and connection.gone:
            self.end(b"")
        return self.has_ended

    def set_result(self, result, /):
        cdef Py_ssize_t size, bytes_left = <Py_ssize_t>RESULT_BYTES - self.connection.outbox.held
        if READ not in self.connection.user.commands:
            result = without_frames(result)
        if type(result) is bytes and len(<bytes>result) <= max(bytes_left, BYTES_PER_CALL):
            return self.send(b"$%d\r\n%b\r\n" % (len(<bytes>result), result), 0)
        if type(result) is Outcomes:
            fits = 0 <= size_if_bytes(result) <= bytes_left
            return self.send(packed_list(<list>result) if fits else result.encode(bytes_left, self.connection.shown), 0)
        try:
            result = final(result)
            if (size := size_of(result)) > max(bytes_left, BYTES_PER_CALL):
                result = large_answers(size) if self.is_read else Applied(
                    f"the node has a result of {size} bytes, but does not send it: at most {RESULT_BYTES} bytes may wait for "
                    "one client. Have fewer such calls in flight, or let them return less"
                )
            data = encode(result)
        except (Applied, RecursionError) as error:
            data = encode(unsent(error))
        self.send(data, 0)

    def set_exception(self, error, /):
        if isinstance(error, PartialOutcome):
            return self.set_result(Outcomes.of_partial(error))
        if not isinstance(error, (PaxosError, TypeError)):
            self.connection.server.warn(f"a call of {self.connection.address} has failed with {error_repr(error)}")
        self.send(encode(self.connection.shown(error)), verdict_of(error))

    def set_raised(self, error, /):
        if self.is_read and type(error) is VersionRefused:      # the client will ask a node with another class
            return self.set_exception(error)
        may_see = self.is_read or self.connection.user.reads_all
        self.send(encode(Raised.of(error) if may_see else hidden(PaxosError, error)), 0)

    cdef send(self, bytes data, int verdict):
        group = self.group
        group_id = self.reference.id if self.reference is not None else 0 if group is None else group.id
        if self.connection.owes_cluster:
            self.connection.name_cluster()
        if self.names_position and group is not None and group.id == group_id:
            numbers = verdict, group_id, group.applier.applied + 1      # as `visible_instances`
        else:
            numbers = (verdict, group_id) if verdict or group_id else ()
        self.end(packed_reply(self.number, data, numbers))

    cdef end(self, bytes data):
        cost, self.cost, self.has_ended, self.args = self.cost, 0, True, None
        if self.counted_by is not None:
            self.counted_by.writes -= 1
            self.counted_by = None
        self.connection.outbox.answer(data, cost)


@cython.final
cdef class GroupCommit:
    """See the stub _dispatch.pyi."""

    cdef object loop, timer
    cdef list held
    cdef Py_ssize_t writes, expected    # those without an answer; their peak since the last release
    cdef Py_ssize_t sampled, crowding   # the writes of the sample; the sum of `writes` at their arrivals
    cdef double arrived_at, since       # of the last write; of the sample or the trial
    cdef double credit                  # the seconds that the trial may still lose. Above 0 only during a trial
    cdef double interval, longest_wait  # between two writes of the sample; of a held write
    cdef double pause, next_trial_at

    def __init__(self, loop):
        self.loop, self.held = loop, []

    cdef add(self, ServedCall call, double now):
        gap, self.arrived_at, call.counted_by = now - self.arrived_at, now, self
        self.writes += 1
        self.expected = max(self.expected, self.writes)
        if gap > IDLE_SECONDS:
            self.pause = self.next_trial_at = 0
        if self.credit > 0:
            self.earn(self.interval - gap, now)
        else:
            self.sample(gap, now)
        if self.credit <= 0 and not self.held:
            return call.begin(True)
        self.held.append(call)
        if self.credit <= 0 or len(self.held) >= self.expected:
            self.release()
        elif self.timer is None:
            self.timer = self.loop.call_later(self.longest_wait, self.time_out)

    cdef void sample(self, double gap, double now) noexcept:
        """Measures the writes while none is held. Begins a trial after a sample of many concurrent ones."""
        self.sampled, self.crowding = self.sampled + 1, self.crowding + self.writes
        if gap <= LONGEST_WAIT_SECONDS:
            if now - self.since < SAMPLE_SECONDS:
                return
            if now >= self.next_trial_at and self.crowding >= LEAST_WRITES * self.sampled:
                mean_gap = (now - self.since) / self.sampled
                self.longest_wait = min(2 * mean_gap * self.crowding / self.sampled, LONGEST_WAIT_SECONDS)     # Little's law
                self.interval, self.credit, self.expected = mean_gap / LEAST_GAIN, FIRST_WAITS * self.longest_wait, self.writes
        self.since, self.sampled, self.crowding = now, 0, 0

    cdef void earn(self, double seconds, double now) noexcept:
        self.credit = min(self.credit + seconds, MOST_WAITS * self.longest_wait)
        if self.credit == MOST_WAITS * self.longest_wait:
            self.pause = 0
        if self.credit <= 0 or now - self.since > TRIAL_SECONDS:
            self.credit, self.since, self.next_trial_at = 0, now, now + self.pause
            self.pause = min(2 * self.pause + SAMPLE_SECONDS, LONGEST_PAUSE_SECONDS)

    def time_out(self):
        self.earn(-self.longest_wait, self.loop.time())
        self.release()

    cdef release(self):
        while self.held:
            if not (call := <ServedCall>self.held.pop(0)).done():
                call.begin(True)
        if self.timer is not None:
            self.timer.cancel()
        self.timer, self.expected = None, self.writes


cdef class Dispatcher:
    cdef readonly object server, _todo
    cdef public object user, account, transport, signs, _reader, _tunnel
    cdef public ReplyOutbox outbox
    cdef public bint gone, owes_cluster, _taking, _reading, _loading_users
    cdef dict handlers
    cdef object buffer
    cdef GroupCommit group_commit
    cdef bint may_hold                  # whether its writes of this step may wait for others. No other user is active then

    def __init__(self, server, dict handlers):
        self.server, self.handlers, self.buffer, self._todo = server, handlers, server.buffer, deque()
        self.group_commit = server.group_commit

    def get_buffer(self, sizehint):
        unauthenticated = self.account.unauthenticated
        return self.buffer if unauthenticated is None else self.buffer[:unauthenticated.bytes_left]

    def buffer_updated(self, Py_ssize_t nbytes):
        cdef bint known = self.account.unauthenticated is None
        if known and nbytes > UNCHARGED_BYTES:
            self.account.add_estimated_work(nbytes * SECONDS_PER_BYTE)
        if known and self._tunnel is None:      # this fast path saves a copy and two calls
            self._reader.feed(self.buffer[:nbytes])
            Dispatcher._take_commands(self)
        else:
            self.data_received(bytes(self.buffer[:nbytes]))

    cdef object handler_of(self, list args):
        is_call = len(args) >= ARGUMENTS and args[0] == b"CALL" and is_number(args[NUMBER])
        return self.handlers.get(args[NAME]) if is_call else None

    cdef bint has_capacity(self) except -1:
        """Whether the next call may start. If it is a write that must wait for the next burst, also registers for that burst."""
        paused_writers = self.account.share.paused_writers
        if paused_writers is not None and self._todo and (handler := self.handler_of(self._todo[0])) and handler[0] == WRITE:
            paused_writers[self._take_commands_soon] = None
            return False
        return self.outbox.held < REPLY_BYTES and self.outbox.asked < CALL_BYTES and not self._loading_users

    cpdef _take_commands(self):
        """Runs one step of the connection: parses commands, starts them, charges the user, and pauses or resumes the socket."""
        todo, is_closing, account, reader = self._todo, self.transport.is_closing, self.account, self._reader
        unauthenticated = account.unauthenticated
        self._taking = True

        # 1. Ask for a time slice. A user that has the node to itself needs none. `most` is 0 if the connection must wait.
        cdef bint paced = (self.server.budgets.sole_user is not account.share or account.step_is_heavy) and not unauthenticated
        cdef Py_ssize_t most = account.begin_step(MOST_CALLS_AT_ONCE) if paced else MOST_CALLS_AT_ONCE
        self.may_hold = not paced and self.outbox.is_on_one_thread

        # 2. Parse the commands that have arrived.
        cdef list arrived = []
        cdef Py_ssize_t unparsed_bytes = reader.held if todo or not most else 0
        try:
            if len(todo) < most:
                arrived = reader.commands(unauthenticated.commands_left if unauthenticated else most)
                todo.extend(arrived)
                unparsed_bytes = reader.held
                if unparsed_bytes or not arrived:
                    self.signs.arriving()
        except ProtocolError as error:
            self._refuse(str(error))

        # 3. Start them. They are already in memory, so they wait only for a time slice, not for the user's byte budget.
        cdef Py_ssize_t count = 0 if not most and account in account.share.waiting_for_time else len(todo)
        # The step ends after a call that makes it heavy. A long pipeline is heavy from the start, and is not split.
        cdef bint stops_when_heavy = most > 0 and not account.step_is_heavy
        for _ in range(min(count, MOST_CALLS_AT_ONCE)):
            if is_closing() or not self.has_capacity() or (stops_when_heavy and account.step_is_heavy):
                break
            self.run(todo.popleft())
        self._taking = False

        # 4. Charge the user.
        if account.unauthenticated is not None:
            self._limit_unauthenticated(self.user, len(arrived))
        if paced:
            account.end_step(len(arrived))
        elif count > MANY_COMMANDS:
            self.server.budgets.begin_rounds()
        if account.charged_bytes or todo or unparsed_bytes + self.outbox.asked > UNCHARGED_BYTES:
            self._report_bytes()

        # 5. Keep reading unless a call has to wait, so that the node notices when the client has gone.
        cdef bint reading = not (todo or self._reader.more or account.is_waiting)
        if not (reading and self._reading) and not is_closing():
            self._pause(not reading)
            if not reading:
                self._take_commands_soon()

    cpdef _take_commands_soon(self):
        if not (self._taking or self.account.is_waiting) and self.has_capacity():
            self._taking = True
            self.server.loop.call_soon(self._take_commands)

    cdef run(self, list args):
        """Starts one command. For a CALL, it checks the user's limits and rights first. An error becomes the reply."""
        if (handler := self.handler_of(args)) is None:
            return self._run_plain_command(args)
        cdef ServedCall call = ServedCall.__new__(ServedCall)
        cdef bytes right = (<tuple>handler)[0]
        account, user = self.account, self.user
        call.connection, call.args, call.run, call.number = self, args, (<tuple>handler)[1], args[NUMBER]
        call.is_read, call.is_cancellable = args[NAME] == b"READ", right in CANCELLABLE
        call.cost, call.names_position = size_of_call(args) + BYTES_PER_CALL, right == READ or right == WRITE
        with self.outbox.lock:
            self.outbox.asked += call.cost
        try:
            # The connection does not count for its user yet, or that user had too many connections at the last call.
            if user is not account.user and right != EVERYBODY and (refusal := account.assign_user(user)) is not None:
                raise refusal
            share = account.share
            if share.left_behind_bytes:
                self._check_left_behind(right, args)
            # A read or a write needs no further checks if the user has that right for all groups.
            if not (user.keys and call.names_position and right in user.unchecked):
                self._authorize(right, args)
                call.names_position |= args[NAME] == b"READY"       # a later stale read must show this state
            call.header = RequestHeader.__new__(RequestHeader)
            call.header.read(args[HEADER])
            if right == WRITE:
                self.begin_write(call, share)
            else:
                call.begin(right != EVERYBODY)      # only a user may learn which groups exist
        except Exception as error:
            call.set_exception(error)

    cdef begin_write(self, ServedCall call, share):
        if call.header.extension:
            if not (attempts := <dict?>self.signs.attempts):
                self.signs.start()
            call.advanced_at, attempts[call.number] = self.server.loop.time(), call
        # A share outlasts its connections. It must not hold a huge name, or a call, which keeps the node alive.
        cdef _HasEnded has_ended = _HasEnded.__new__(_HasEnded)
        cdef dict burst = share.burst
        has_ended.call = PyWeakref_NewRef(call, None)
        cdef bytes name = call.args[GROUP]
        burst[name[:300] if name else name] = has_ended
        if len(burst) >= BURST_GROUPS:
            self.server.end_burst(share)
        if self.may_hold and call.header.extension >= 1 and call.cost <= UNCHARGED_BYTES:
            return self.group_commit.add(call, call.advanced_at)
        if self.group_commit.held:      # writes begin in the order of their arrival
            self.group_commit.release()
        call.begin(True)

    def _send_life_sign(self, number):
        if not self.gone and (number != b"0" or self.outbox.held < REPLY_BYTES):
            self.outbox.answer(b":%b\r\n" % number, 0)
