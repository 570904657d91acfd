# cython: language_level=3
"""The two queues between the engine's thread and Python. They are designed to need few system calls.

One queue brings *chunks* (the values of one call) and *orders* (all other requests) from Python to the engine. The engine
empties this queue at the start of a round. Python may announce a *burst* of submissions, which the engine then takes together.
Python signals the engine only while the engine sleeps. Therefore, a series of submissions needs only one
system call, and submissions to a busy engine need none.

The other queue brings events from the engine to Python. The engine adds events at the end of a round, or just before a
log write. The engine signals Python only if the last signal is cleared. drain() clears the signal only
after the queue has become empty.

Waking Python costs more than applying a hundred small values. So values that no call at this node waits for wake Python
at most once in `wake_every` ns. The first value after a pause is not delayed.

Applying an instance to a state on disk runs a lot of code. That code is several times as fast while it is in the CPU cache.
So the values of a *patient* group wait DELAY_FACTOR times as long, and more of them are applied in a row.

The engine collects the events of a round in `fresh` without the mutex, and queues_publish moves them to `ring`. The fields named
`seen_*` are the engine's copies of shared fields. _queues.pxd describes all fields and functions.
"""
from libc.errno cimport errno
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdio cimport fprintf, stderr
from libc.stdlib cimport abort, free
from libc.string cimport memcpy, memset, strlen
from posix.fcntl cimport F_WRLCK
from posix.mman cimport MAP_FAILED, MAP_SHARED, PROT_READ, PROT_WRITE, mmap, munmap
from posix.unistd cimport close
from paxos.native._syscalls cimport Wake, boottime, hide_from_forks, lock_range, wake_clear, wake_close, wake_open, wake_signal
from paxos.native._syscalls_maps cimport open_again, store_in_map
from paxos.native.engine._histogram cimport shared_set
from paxos.native.engine._ids cimport ids_free, ids_put, ids_remove
from paxos.native.engine._stalls cimport stalls_note_turn
from paxos.native.protocol._codec cimport crc32c
from paxos.native.protocol._types cimport Value, value_new, value_ref, value_unref, xalloc, xrealloc, xzalloc

cdef extern from "<pthread.h>" nogil:
    int pthread_mutex_init(pthread_mutex_t *mutex, const void *attributes)
    int pthread_mutex_destroy(pthread_mutex_t *mutex)
    int pthread_mutex_lock(pthread_mutex_t *mutex)
    int pthread_mutex_unlock(pthread_mutex_t *mutex)

cdef enum:
    QUEUE_BYTES = 67108864          # maximum bytes of values in the queue to Python; later values stay in the log
    EVENT_OVERHEAD_BYTES = 64       # the event of a queued value counts as this many bytes, in addition to the value
    MAX_CONTROL_EVENTS = 65536      # if more events than this are queued, new log messages are dropped and counted
    ORDER_BYTES = 16777216          # maximum bytes of queued orders. A full queue drops messages to other nodes
    GATHER_BYTES = 131072           # a burst ends early at this many bytes, which justify a log write of their own
    DELAY_FACTOR = 10
    LEASE_BYTES = 24                # size of the file that publishes a lease to other processes
    COALESCE_EVENTS = 4096          # if more events than this are queued, a new EVENT_LEADER replaces the previous one
    PASS_EVERY_NS = 50000000        # ns between two calls of _pass_backlogs, which reads the whole queue
    GROUP_BUCKETS = 1024            # _pass_backlogs treats groups as one if their ids are equal modulo this number


cdef int64_t _boottime(void *context) noexcept nogil:
    return boottime()


cdef void clock_real(Clock *c) noexcept nogil:
    c.context = NULL
    c.now = _boottime


cdef inline void lock(Queues *d) noexcept nogil:
    if pthread_mutex_lock(&d.mutex) != 0:
        fprintf(stderr, "paxos: pthread_mutex_lock failed\n")
        abort()


cdef inline void unlock(Queues *d) noexcept nogil:
    if pthread_mutex_unlock(&d.mutex) != 0:
        fprintf(stderr, "paxos: pthread_mutex_unlock failed\n")
        abort()


cdef void signal(const Wake *w) noexcept nogil:
    if wake_signal(w) != 0:
        fprintf(stderr, "paxos: waking a thread failed (errno %d)\n", errno)
        abort()


cdef void clear_signal(const Wake *w) noexcept nogil:
    if wake_clear(w) != 0:
        fprintf(stderr, "paxos: clearing the signal of a thread failed (errno %d)\n", errno)
        abort()


cdef int queues_init(Queues *d, bint descriptors) noexcept nogil:
    cdef int error
    memset(d, 0, sizeof(Queues))
    d.wake_engine = d.wake_python = Wake(-1, -1)
    error = pthread_mutex_init(&d.mutex, NULL)
    if error:
        return error
    clock_real(&d.clock)
    if descriptors and (wake_open(&d.wake_engine) != 0 or wake_open(&d.wake_python) != 0):
        return errno
    d.ring_size = 1024
    d.ring = <Event *>xalloc(d.ring_size * sizeof(Event))
    d.first.next_seq = d.first.oldest = 1
    return 0


cdef bint queues_add(Queues *d, uint32_t group) noexcept nogil:
    cdef GroupQueue *q
    if queues_group(d, group) != NULL:
        return False
    q = <GroupQueue *>xzalloc(sizeof(GroupQueue))
    q.next_seq = q.oldest = 1
    q.admission.max_wait = d.first.admission.max_wait
    lock(d)
    ids_put(&d.others, group, q)
    unlock(d)
    return True


cdef void withdraw_lease(GroupQueue *q) noexcept nogil:
    """Unmaps and so unlocks the lease file, so readers no longer trust it. This needs no disk access, and cannot fail."""
    if q.lease_file != NULL:
        munmap(q.lease_file, LEASE_BYTES)
        q.lease_file = NULL


cdef int write_lease_file(GroupQueue *q, uint64_t chosen, int64_t until) noexcept nogil:
    """Writes the lease file. Returns 0 or an errno. Readers take no lock: they detect a torn read by the checksum."""
    cdef uint64_t[3] words = [chosen, <uint64_t>until, 0]
    words[2] = crc32c(0, words, 16)
    if store_in_map(q.lease_file, words, LEASE_BYTES):
        return 0
    cdef int code = errno           # the file was truncated, or a copy-on-write file system is full
    withdraw_lease(q)
    return code


cdef void group_free(GroupQueue *q) noexcept nogil:
    withdraw_lease(q)
    free(q.members)
    free(q.proposals)


cdef void queues_remove(Queues *d, uint32_t group) noexcept nogil:
    cdef GroupQueue *q = queues_group(d, group)
    if q == NULL or group == 0:
        return
    lock(d)
    ids_remove(&d.others, group)
    unlock(d)
    d.pending_bytes -= q.pending_bytes
    group_free(q)
    free(q)


cdef void queues_forget(Queues *d) noexcept nogil:
    cdef size_t i
    for i in range(d.others.capacity):
        while d.others.ids[i] != 0:     # a removal may shift another id into this slot
            queues_remove(d, d.others.ids[i])


cdef void queues_free(Queues *d) noexcept nogil:
    cdef size_t i
    cdef uint64_t n
    for i in range(d.inbox_count):
        value_unref(d.inbox[i].chunk)
    for i in range(d.order_count):
        value_unref(d.orders[i].value)
    for i in range(d.fresh_count):
        value_unref(d.fresh[i].value)
        free(d.fresh[i].text)
    n = d.head
    while n < d.tail:
        value_unref(d.ring[n & (d.ring_size - 1)].value)
        free(d.ring[n & (d.ring_size - 1)].text)
        n += 1
    free(d.inbox)
    free(d.taken)
    free(d.orders)
    free(d.ordered)
    free(d.fresh)
    free(d.ring)
    queues_forget(d)
    ids_free(&d.others)
    group_free(&d.first)
    wake_close(&d.wake_engine)
    wake_close(&d.wake_python)
    pthread_mutex_destroy(&d.mutex)
    memset(d, 0, sizeof(Queues))
    d.wake_engine = d.wake_python = Wake(-1, -1)


# ---- engine's thread ----

cdef Event *queues_event(Queues *d, int type, uint32_t group) noexcept nogil:
    cdef Event *e
    if d.fresh_count == d.fresh_size:
        d.fresh_size = d.fresh_size * 2 if d.fresh_size else 256
        d.fresh = <Event *>xrealloc(d.fresh, d.fresh_size * sizeof(Event))
    e = &d.fresh[d.fresh_count]
    d.fresh_count += 1
    memset(e, 0, sizeof(Event))
    e.type = type
    e.group = group
    return e


cdef void queues_chosen(Queues *d, uint32_t group, uint64_t instance, uint32_t chain, Value *value) noexcept nogil:
    cdef Event *e = queues_event(d, EVENT_CHOSEN, group)
    e.instance = instance
    e.a = chain
    e.value = value_ref(value)
    d.fresh_bytes += EVENT_OVERHEAD_BYTES + (value.size if value != NULL else 0)


cdef void queues_peer_message(Queues *d, uint32_t group, uint32_t node, Value *bytes) noexcept nogil:
    cdef Event *e = queues_event(d, EVENT_PEER_MESSAGE, group)
    e.a = node
    e.value = value_ref(bytes)
    d.fresh_bytes += EVENT_OVERHEAD_BYTES + bytes.size


cdef bint queues_have_space(const Queues *d) noexcept nogil:
    return d.seen_bytes + d.fresh_bytes < QUEUE_BYTES


cdef void queues_log(Queues *d, int level, const char *text) noexcept nogil:
    queues_alarm(d, 0, level, text)


cdef void queues_alarm(Queues *d, int kind, int level, const char *text) noexcept nogil:
    cdef Event *e
    cdef size_t size = strlen(text) + 1
    if d.fresh_count >= MAX_CONTROL_EVENTS:
        d.logs_dropped += 1
        return
    e = queues_event(d, EVENT_LOG, 0)
    e.a = <uint64_t>level
    e.b = <uint64_t>kind
    e.text = <char *>xalloc(size)
    memcpy(e.text, text, size)


cdef void queues_step(Queues *d, uint32_t group, const Step *s) noexcept nogil:
    cdef Event *e
    if d.fresh_count >= MAX_CONTROL_EVENTS:
        d.steps_lost += 1
        return
    e = queues_event(d, EVENT_STEP, group)
    e.value = value_new(0, 0, sizeof(Step))
    memcpy(e.value.data, s, sizeof(Step))


cdef void push(Queues *d, const Event *e) noexcept nogil:
    cdef Event *ring
    cdef uint64_t n
    if e.type == EVENT_LOG and d.tail - d.head >= MAX_CONTROL_EVENTS:
        free(e.text)
        d.logs_dropped += 1
        return
    if e.type == EVENT_STEP and d.tail - d.head >= MAX_CONTROL_EVENTS // 2:  # the rest of the queue is reserved for alarms
        value_unref(e.value)
        d.steps_lost += 1
        return
    if e.type == EVENT_LEADER:
        # While Python is stuck, many elections may happen. Python needs only the newest leader.
        if d.tail - d.head >= COALESCE_EVENTS and d.leader_event > d.head:
            if d.ring[(d.leader_event - 1) & (d.ring_size - 1)].group == e.group:
                d.ring[(d.leader_event - 1) & (d.ring_size - 1)] = e[0]
                return
        d.leader_event = d.tail + 1
    if d.tail - d.head == d.ring_size:
        ring = <Event *>xalloc(d.ring_size * 2 * sizeof(Event))
        n = d.head
        while n < d.tail:
            ring[n & (d.ring_size * 2 - 1)] = d.ring[n & (d.ring_size - 1)]
            n += 1
        free(d.ring)
        d.ring = ring
        d.ring_size *= 2
    d.ring[d.tail & (d.ring_size - 1)] = e[0]
    if e.type == EVENT_STEP:
        d.ring[d.tail & (d.ring_size - 1)].a = d.steps_lost
        d.steps_lost = 0
    d.tail += 1


cdef void unlock_and_wake_engine(Queues *d) noexcept nogil:
    """Releases the mutex after new work for the engine was queued. Wakes the engine if it sleeps."""
    cdef bint wake = d.sleeping
    d.sleeping = False
    unlock(d)
    if wake:
        signal(&d.wake_engine)


cdef void copy_for_engine(Queues *d) noexcept nogil:
    """Copies the fields that the engine reads without the mutex."""
    d.seen_bytes = d.bytes
    d.seen_orders = d.order_count > 0 and d.inbox_due == 0
    d.seen_signalled = d.signalled
    d.seen_drain = d.last_drain
    if d.signalled and d.signalled_at > d.last_drain:
        d.seen_drain = d.signalled_at


cdef void queues_publish(Queues *d, const Status *status, bint blocked) noexcept nogil:
    cdef size_t i
    cdef bint wake
    lock(d)
    for i in range(d.fresh_count):
        push(d, &d.fresh[i])
    wake = d.head != d.tail and not d.signalled
    # If no call waits for any of the new events, the wakeup is put off until `due`.
    cdef int64_t due = d.signalled_at + d.wake_every * (DELAY_FACTOR if d.patient == d.fresh_count else 1)
    if d.wake_due:
        due = min(due, d.wake_due)  # earlier events may have an earlier deadline
    d.wake_due = 0
    if wake and d.unawaited == d.fresh_count and clock_now(&d.clock) < due:
        d.wake_due = due
        wake = False
    if wake:
        d.signalled = True
        d.signalled_at = clock_now(&d.clock)
    d.bytes += d.fresh_bytes
    d.blocked = blocked
    d.status = status[0]
    shared_set(&d.first.admission.distance, status.group.distance)
    copy_for_engine(d)
    unlock(d)
    d.fresh_count = 0
    d.fresh_bytes = 0
    d.unawaited = d.patient = 0
    if wake:
        signal(&d.wake_python)


cdef void queues_ping(Queues *d) noexcept nogil:
    cdef bint wake
    lock(d)
    wake = not d.signalled
    if wake:
        d.signalled = True
        d.signalled_at = clock_now(&d.clock)
    copy_for_engine(d)
    unlock(d)
    if wake:
        signal(&d.wake_python)


cdef void queues_oldest(Queues *d, uint64_t segment) noexcept nogil:
    lock(d)
    d.oldest_segment = segment
    unlock(d)


cdef size_t queues_take(Queues *d, Submission **taken, bint *stop) noexcept nogil:
    cdef size_t count = 0
    lock(d)
    d.sleeping = False
    if d.inbox_due == 0 or d.stop or clock_now(&d.clock) >= d.inbox_due:
        count = d.inbox_count
        d.inbox, d.taken = d.taken, d.inbox
        d.inbox_size, d.taken_size = d.taken_size, d.inbox_size
        d.inbox_count = 0
        d.inbox_bytes = 0
        d.inbox_due = 0
    d.seen_due = d.inbox_due
    stop[0] = d.stop
    d.stop = False
    copy_for_engine(d)
    unlock(d)
    taken[0] = d.taken
    return count


cdef size_t queues_orders(Queues *d, Order **taken) noexcept nogil:
    cdef Order *orders
    cdef size_t count, size
    lock(d)
    orders = d.orders
    count = d.order_count
    size = d.order_size
    d.orders = d.ordered
    d.order_size = d.ordered_size
    d.order_count = 0
    d.order_bytes = 0
    unlock(d)
    d.ordered = orders
    d.ordered_size = size
    taken[0] = orders
    return count


cdef bint queues_sleep(Queues *d) noexcept nogil:
    cdef bint idle
    lock(d)
    # Python may have freed space in its queue after the engine last called copy_for_engine(). Then Python will not wake
    # the engine for the values that are still in the log. So the engine must stay awake to deliver them.
    # Work that waits for the end of a burst does not keep the engine awake, if the engine has set its timer for it (`seen_due`).
    idle = ((d.inbox_count + d.order_count == 0 or d.inbox_due == d.seen_due != 0) and not d.stop
            and (d.seen_bytes < QUEUE_BYTES or d.bytes >= QUEUE_BYTES / 2))
    d.sleeping = idle
    unlock(d)
    return idle


cdef bint queues_wanted(const Queues *d) noexcept nogil:
    return d.signalled


# ---- Python's threads ----

cdef inline void add_submission(Queues *d, uint32_t group, int64_t deadline, Value *chunk, uint64_t given_round) noexcept nogil:
    cdef Submission *s
    if d.inbox_count == d.inbox_size:
        d.inbox_size = d.inbox_size * 2 if d.inbox_size else 64
        d.inbox = <Submission *>xrealloc(d.inbox, d.inbox_size * sizeof(Submission))
    s = &d.inbox[d.inbox_count]
    d.inbox_count += 1
    s.group = group
    s.deadline = deadline
    s.chunk = chunk
    s.given_round = given_round
    d.inbox_bytes += chunk.size


cdef void queues_put(Queues *d, uint32_t group, int64_t deadline, Value *chunk) noexcept nogil:
    lock(d)
    add_submission(d, group, deadline, chunk, 0)
    join_burst(d)


cdef bint queues_put_given(Queues *d, uint32_t group, int64_t deadline, Value *chunk) noexcept nogil:
    cdef const GroupQueue *q = queues_group(d, group)
    cdef Event e
    memset(&e, 0, sizeof(Event))
    lock(d)
    cdef const GroupStatus *status = status_of(d, group)
    if status.leader != d.node or status.leader_round != q.given_round or status.holds_requests:
        unlock(d)
        return False
    e.type, e.group, e.instance = EVENT_OWN_REQUEST, group, status.chosen
    e.a, e.b, e.value = q.given_round, q.given_wall, value_ref(chunk)
    push(d, &e)
    add_submission(d, group, deadline, chunk, q.given_round)    # the write set will wake the engine
    unlock(d)
    queues_poke(d)
    return True


cdef void join_burst(Queues *d) noexcept nogil:
    """Like `unlock_and_wake_engine`, but during a burst, a submission or peer message is held until the burst ends."""
    if d.inbox_bytes + d.order_bytes >= GATHER_BYTES:
        d.inbox_due = 0
    elif d.inbox_due:
        unlock(d)                   # no wakeup needed: the burst's first item already woke the engine to set its timer
        return
    elif d.gathering and (d.sleeping or d.inbox_count + d.order_count == 1):
        # Work for which the engine was woken must not wait. If it still sleeps, only `queues_put_given` has added work.
        d.inbox_due = clock_now(&d.clock) + d.gather_for
    unlock_and_wake_engine(d)


cdef void queues_gather(Queues *d, bint begin) noexcept nogil:
    lock(d)
    d.gathering += 1 if begin else -1
    if d.gathering or d.inbox_due == 0:
        unlock(d)
        return
    d.inbox_due = 0
    unlock_and_wake_engine(d)


cdef bint queues_order(Queues *d, uint32_t group, int type, uint32_t node, uint64_t instance, uint32_t chain,
                       Value *value) noexcept nogil:
    cdef Order *o
    lock(d)
    if type == ORDER_PEER_MESSAGE and d.order_bytes + value.size > ORDER_BYTES:
        unlock(d)
        value_unref(value)
        return False
    if d.order_count == d.order_size:
        d.order_size = d.order_size * 2 if d.order_size else 16
        d.orders = <Order *>xrealloc(d.orders, d.order_size * sizeof(Order))
    o = &d.orders[d.order_count]
    d.order_count += 1
    o.type = type
    o.group = group
    o.node = node
    o.instance = instance
    o.chain = chain
    o.value = value
    if value != NULL:
        d.order_bytes += value.size
    if type == ORDER_PEER_MESSAGE:
        join_burst(d)
    else:
        d.inbox_due = 0             # the order must neither wait, nor overtake earlier submissions
        unlock_and_wake_engine(d)
    return True


cdef void queues_poke(Queues *d) noexcept nogil:
    cdef bint wake
    lock(d)
    wake = not d.signalled
    if wake:
        d.signalled = True
        d.signalled_at = clock_now(&d.clock)
    unlock(d)
    if wake:
        signal(&d.wake_python)


cdef void queues_alive(Queues *d) noexcept nogil:
    lock(d)
    d.last_drain = clock_now(&d.clock)
    unlock(d)


cdef inline void _note_turn(Queues *d, int64_t now) noexcept nogil:
    stalls_note_turn(&d.stalls, d.signalled_at if d.signalled else now, now)


cdef void queues_note_turn(Queues *d) noexcept nogil:
    lock(d)
    _note_turn(d, clock_now(&d.clock))
    unlock(d)


cdef void queues_stop(Queues *d) noexcept nogil:
    lock(d)
    d.stop = True
    unlock_and_wake_engine(d)


cdef const GroupStatus *status_of(Queues *d, uint32_t group) noexcept nogil:
    cdef const GroupQueue *q = queues_group(d, group) if group != 0 else NULL
    return &q.status if q != NULL else &d.status.group


cdef bint queues_disk_full(Queues *d, uint32_t group, bint *others) noexcept nogil:
    cdef bint full
    lock(d)
    full = d.status.disk_full
    others[0] = status_of(d, group).others_full
    unlock(d)
    return full


cdef void queues_tell(Queues *d, uint32_t group, const GroupStatus *status) noexcept nogil:
    cdef GroupQueue *q
    lock(d)
    q = queues_group(d, group)
    if q != NULL:                   # otherwise Python has just dropped the group
        q.status = status[0]
        shared_set(&q.admission.distance, status.distance)
    unlock(d)


cdef void queues_lease(Queues *d, uint32_t group, uint64_t chosen, int64_t until) noexcept nogil:
    cdef GroupQueue *q
    lock(d)
    q = queues_group(d, group)
    if q != NULL:
        if q.lease_file != NULL and (until or q.leased_until):
            write_lease_file(q, chosen, until)
        q.leased_chosen = chosen
        q.leased_until = until
    unlock(d)


cdef int queues_share_lease(Queues *d, uint32_t group, int descriptor) noexcept nogil:
    """The caller must hold the GIL. Otherwise another thread could fork now, and the child would keep the lock on the file."""
    cdef GroupQueue *q = queues_group(d, group)
    cdef int code = 0
    if q == NULL or d.clock.now != _boottime:      # other processes cannot read a simulated clock
        return 0
    # The memory map alone keeps the file open and locked. So thousands of groups need no descriptors for their leases.
    cdef int own = open_again(descriptor)
    if own < 0:
        return errno
    cdef void *words = MAP_FAILED
    if lock_range(own, F_WRLCK, 0, 1) == 0:
        words = mmap(NULL, LEASE_BYTES, PROT_READ | PROT_WRITE, MAP_SHARED, own, 0)
    if words == MAP_FAILED:
        code = errno
    close(own)
    if code:
        return code
    hide_from_forks(words, LEASE_BYTES)
    lock(d)
    q.lease_file = <uint64_t *>words
    code = write_lease_file(q, q.leased_chosen, q.leased_until)
    unlock(d)
    return code


cdef int64_t queues_leased(Queues *d, uint32_t group) noexcept nogil:
    cdef int64_t chosen = -1
    cdef const GroupQueue *q
    lock(d)
    q = queues_group(d, group)
    if q != NULL and clock_now(&d.clock) < q.leased_until:
        chosen = <int64_t>q.leased_chosen
    unlock(d)
    return chosen


cdef void queues_members(Queues *d, uint32_t group, uint8_t *members, size_t size) noexcept nogil:
    cdef uint8_t *old = members
    cdef GroupQueue *q
    lock(d)
    q = queues_group(d, group)
    if q != NULL:
        old = q.members
        q.members = members
        q.members_size = size
    unlock(d)
    free(old)


cdef size_t queues_membership(Queues *d, uint32_t group, uint8_t *out) noexcept nogil:
    cdef size_t size = 0
    cdef const GroupQueue *q
    lock(d)
    q = queues_group(d, group)
    if q != NULL and q.members != NULL:
        size = q.members_size
        memcpy(out, q.members, size)
    unlock(d)
    return size


cdef void queues_status(Queues *d, uint32_t group, Status *status) noexcept nogil:
    lock(d)
    status[0] = d.status
    status.group = status_of(d, group)[0]
    status.oldest = d.oldest_segment
    unlock(d)


cdef inline size_t _values_in(const Event *e) noexcept nogil:
    return e.value.count if e.type == EVENT_CHOSEN and e.value != NULL and e.value.count else 1


cdef inline size_t _take_event(Queues *d, const Event *e, Event *taken) noexcept nogil:
    """Copies an event that leaves the queue. Returns the number of its values."""
    taken[0] = e[0]
    if e.type == EVENT_CHOSEN or e.type == EVENT_PEER_MESSAGE:
        d.bytes -= EVENT_OVERHEAD_BYTES + (e.value.size if e.value != NULL else 0)
    return _values_in(e)


cdef size_t _pass_backlogs(Queues *d, size_t most, Event **events, size_t count) noexcept nogil:
    """Lets about `most` values pass the groups that have more than `most` in the queue. Each group keeps its own order.

    Otherwise all groups would wait for one that catches up. Appends to the `count` events, and returns their new number.
    """
    cdef size_t queued[GROUP_BUCKETS]
    cdef size_t values = 0, longest = 0
    cdef uint64_t n, kept = d.head
    cdef Event *e
    memset(queued, 0, sizeof(queued))
    for n in range(d.head, d.tail):
        e = &d.ring[n & (d.ring_size - 1)]
        queued[e.group % GROUP_BUCKETS] += _values_in(e)
        longest = max(longest, queued[e.group % GROUP_BUCKETS])
    if longest <= most:
        return count
    events[0] = <Event *>xrealloc(events[0], (count + most) * sizeof(Event))
    for n in range(d.head, d.tail):
        e = &d.ring[n & (d.ring_size - 1)]
        if values < most and queued[e.group % GROUP_BUCKETS] <= most:
            values += _take_event(d, e, &events[0][count])
            count += 1
        else:
            d.ring[kept & (d.ring_size - 1)] = e[0]
            kept += 1
    d.tail, d.leader_event = kept, 0    # the events have new positions
    return count


cdef size_t queues_pop(Queues *d, int64_t now, size_t most, Event **events) noexcept nogil:
    cdef size_t count = 0, values = 0
    cdef size_t capacity
    cdef bint wake = False
    lock(d)
    d.last_drain = now
    _note_turn(d, now)
    capacity = min(d.tail - d.head, most)
    events[0] = <Event *>xalloc(capacity * sizeof(Event))
    while count < capacity and values < most:
        values += _take_event(d, &d.ring[d.head & (d.ring_size - 1)], &events[0][count])
        d.head += 1
        count += 1
    if d.head != d.tail and d.others.count and now - d.signalled_at >= PASS_EVERY_NS:
        d.signalled_at = now        # the signal stays set, so it counts as a new one
        count = _pass_backlogs(d, most, events, count)
    # Also clear the signal if there were no events: it is sent outside the mutex, so it may arrive after they were drained.
    if d.head == d.tail and (d.signalled or count == 0):
        d.signalled = False
        clear_signal(&d.wake_python)     # hold the mutex here, so that this does not remove the signal of a newer event
    if d.blocked and d.bytes < QUEUE_BYTES / 2:
        d.blocked = False
        wake = d.sleeping
        d.sleeping = False
    unlock(d)
    if wake:
        signal(&d.wake_engine)
    return count
