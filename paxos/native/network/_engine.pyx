# cython: language_level=3
"""The Python class of the engine. It opens, starts, drains and stops the engine. _host contains the engine's loop."""
import logging
import os
import struct
import threading
import weakref

from libc.stdint cimport int64_t, uint32_t, uint64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport free
from paxos.native.network._conn cimport VISITOR_INDEX, Net
from paxos.native.network._connect_failure cimport FAILURE_OLD_COPY, ConnectFailure
from paxos.native.engine._histogram cimport shared_get
from paxos.native.engine._queues cimport (
    ORDER_ADDRESS, ORDER_STEP_LOG, queues_free, queues_init, queues_log, queues_order, queues_stop,
)
from paxos.native.engine._node_engine cimport NodeEngine, value_of
from paxos.native.log._log_thread cimport log_thread_free, log_thread_init, log_thread_run, log_thread_stop
from paxos.native.network._host cimport Native, native_ask, native_init, native_run
from paxos.native.network._net cimport net_abandon, net_free, net_init, net_members
from paxos.native.network._stream cimport stream_renew
from paxos.native.network._tls cimport TlsContext, context_free, context_new
from paxos.native.engine._running cimport CallSlots
from paxos.native.engine._state cimport Host
from paxos.native.protocol._bootstrap cimport STATE_BOOTSTRAPPED, STATE_EMPTY
from paxos.native.protocol._types cimport Membership, xzalloc

from paxos.config import address_text, doubts, own_addresses, parse_address, reachable_from
from paxos.listening import listen
from paxos.errors import ConfigError, NodeClosed
from paxos.native.protocol.cluster_tokens import new_cluster_token

logger = logging.getLogger("paxos")

cdef enum:
    MAX_OUT_BYTES = 67108864        # maximum bytes in the queue for one peer; higher if values may be very large
    FAILURE_LASTS_SECONDS = 10      # seconds for which a failure is reported; enough to cycle through all addresses of a peer
    FRAME_OVERHEAD_BYTES = 1114112  # a frame may exceed its largest value by this much


cdef object start_thread(object target, str name):
    # This is a daemon thread, so that a program can end without close(). Durable data is not lost in this case.
    thread = threading.Thread(target=target, name=name, daemon=True)
    thread.start()
    return thread


_engines = weakref.WeakSet()


def _after_fork():
    for engine in list(_engines):
        (<Engine>engine).abandon()


os.register_at_fork(after_in_child=_after_fork)


cdef class Engine(NodeEngine):
    """One node: its log, its connections and its replica, run by a native thread. See _engine.pyi."""
    cdef Native *native             # `host` points to native.host
    cdef object thread
    cdef object log_thread
    cdef CallSlots slots            # keeps native.calls alive
    cdef object guard               # a lock, so that start() and stop() cannot run at the same time
    cdef object __weakref__
    cdef bint step_log              # true after the engine was told to write the debug log
    cdef bint foreign               # true if this process is a forked child of the process that runs the engine

    def __cinit__(self):
        self.native = <Native *>xzalloc(sizeof(Native))
        self.host = &self.native.host
        native_init(self.native)
        self.guard = threading.Lock()
        _engines.add(self)
        if queues_init(&self.host.queues, True) != 0:
            raise OSError("no descriptor or mutex can be made")

    def __init__(self, directory, node_id, addresses, *, bind=None, segment_size=16 << 20, direct=True, quarantine=True,
                 credentials=None, insecure=False, refuse_new=None, joins=False, wake_every_ns=2_000_000,
                 gather_ns=1_000_000, auto_init=True, **options):
        if self.log is not None or self.stopped:
            raise RuntimeError("an Engine can be opened only once")
        self._configure(node_id, addresses, segment_size=segment_size, **options)
        self.host.queues.wake_every = wake_every_ns
        self.host.queues.gather_for = gather_ns
        book = {node: address_text(*addresses[node]) for node in sorted(addresses)}
        listens_only = reachable_from(addresses[node_id][0]) == "nowhere"
        if credentials is not None:
            context_free(self.context(credentials))     # a wrong file is refused before the log is touched
        sock = None
        where, option = bind, "bind="
        if bind is None:
            where, option = addresses[node_id], "cluster= (on all nodes). To listen on another address than that, use bind="
        try:
            own_addresses(*where)                       # a wrong name is refused before the log is touched
        except (OSError, ValueError) as error:
            raise ConfigError(f"this node cannot listen on {address_text(*where)}: {error}. Correct {option}") from error
        cdef Membership configured = self.host.configured
        try:
            seed, fresh_hi, fresh_lo = struct.unpack(
                ">3Q", os.urandom(8) + (new_cluster_token() if auto_init else bytes(16)))
            self.recover(directory, segment_size, bool(direct), bool(quarantine), seed, fresh_hi, fresh_lo)
            if refuse_new is not None and self.host.bootstrap.state == STATE_EMPTY and not self.host.bootstrap.lost:
                raise ConfigError(refuse_new)
            where_found = "" if listens_only else book[node_id]
            if joins:
                self.host.bootstrap.empty = 0       # so this node takes part in no bootstrap (rule 9)
            sock = listen(where, option, warn=False)    # `doubts` has the warnings for this port
            self.open_net(book, sock, where_found, credentials, insecure)
            # Ask the peers whether this data directory is an old copy (rule 31). If so, give up its log, and open again.
            with nogil:
                native_ask(self.native)
            self.refuse_outgrown()
            if self.host.old_copy_reason[0]:
                self.close_old_copy()
                self.host.configured = configured
                self.recover(directory, segment_size, bool(direct), bool(quarantine), seed, fresh_hi, fresh_lo)
                sock = listen(where, option, warn=False)
                self.open_net(book, sock, where_found, credentials, insecure)
        except BaseException:
            self.release()
            if sock is not None:
                sock.close()
            self.stopped = True
            raise

    cdef TlsContext *context(self, object credentials) except NULL:
        return context_new(credentials, self.host.options.node)

    def renew(self, credentials):
        cdef TlsContext *context = self.context(credentials)
        if self.stopped:            # no race: stop() needs the GIL, so it cannot run between this test and the next call
            context_free(context)
        else:
            stream_renew(&self.native.net, context)

    def add_address(self, uint32_t node, str address not None):
        if not self.stopped:
            queues_order(&self.host.queues, 0, ORDER_ADDRESS, node, 0, 0, value_of(address.encode("ascii") + b"\0"))

    def knows_cluster(self):
        return NodeEngine.knows_cluster(self) or shared_get(&self.native.knows_cluster) != 0

    def watch_calls(self, CallSlots slots not None):
        self.slots, self.native.calls = slots, &slots.watch

    def connect_failures(self):
        cdef ConnectFailure *each
        cdef int i
        found, connected, since = {}, self.peers(), self.now() - FAILURE_LASTS_SECONDS * <int64_t>1_000_000_000
        for i in range(VISITOR_INDEX + 1):
            each = &self.native.net.connect_failures[i]
            node, cause = shared_get(&each.node), shared_get(&each.cause)
            if cause and shared_get(&each.at) > since and (
                    cause == FAILURE_OLD_COPY or not connected.get(node, i != VISITOR_INDEX)):
                found.setdefault(node, cause)
        return found

    cdef int open_net(self, dict book, object sock, str own, object credentials, bint insecure) except -1:
        """Prepares the connections. ``own`` is the address that this node advertises to the other nodes, or ""."""
        cdef Host *h = self.host
        cdef Net *net = &self.native.net
        cdef uint32_t i
        # The queue of a peer has space for at least one window of the largest values of this node, and for any single
        # frame. These values need no extra memory, because a leader keeps them in memory anyway.
        cdef uint64_t most = max(max(<uint64_t>MAX_OUT_BYTES, <uint64_t>h.options.max_frame),
                                 h.options.window * (h.queues.max_chunk + FRAME_OVERHEAD_BYTES))
        listening = sock.getsockname()[0]
        sock.setblocking(False)
        cdef int error = net_init(net, &h.queues, h.options.node, h.options.max_frame, most, sock.fileno(), h.seed)
        sock.detach()               # from here on, net_free() closes this socket
        if error:
            raise OSError(error, os.strerror(error))
        if credentials is not None:
            net.tls = self.context(credentials)
        net.insecure = insecure
        net.links, net.log_write = h.links, &h.log_write
        text = own.encode("ascii")
        snprintf(h.bootstrap.address, sizeof(h.bootstrap.address), "%s", <const char *>text)
        for node, address in book.items():
            text = address.encode("ascii")
            net.configured[net.configured_count].node = node
            snprintf(net.configured[net.configured_count].text, sizeof(net.configured[0].text), "%s",
                     <const char *>text)
            net.configured_count += 1
        net_members(net, &h.bootstrap.members)
        members = sorted([net.peers[i].node for i in range(net.peer_count) if net.peers[i].node != 0])
        # The engine's thread is not running yet, so this thread may write to its queue.
        for said in doubts(h.options.node, {node: parse_address(address) for node, address in book.items()}, listening,
                           h.bootstrap.state == STATE_BOOTSTRAPPED or not h.bootstrap.empty):
            text = said.encode()
            queues_log(&h.queues, 30, text)
        if len(members) == 1 and h.options.priority == 0:
            queues_log(&h.queues, 30, b"this node is alone, and priority=0 keeps it from becoming the leader. So it "
                       b"accepts no values")
        if members != list(book):
            # The option cluster= may name only some of the members. If it names a node that is not a member, the
            # message is a warning.
            text = (f"the members are the nodes {members}. cluster= names {list(book)}, but is used for addresses "
                    "only").encode()
            queues_log(&h.queues, 20 if set(book) <= set(members) else 30, text)
        for i in range(h.bootstrap.members.count):
            node = h.bootstrap.members.members[i].node
            address = (<bytes>h.bootstrap.members.address[i]).decode("ascii")
            if node in book and address and address != book[node]:
                text = (f"node {node} has the address {address} in the membership, which takes precedence over "
                        f"{book[node]} in cluster=").encode()
                queues_log(&h.queues, 30, text)
        return 0

    def __dealloc__(self):
        # While the engine's thread runs, it holds a reference to this object. So the thread has ended by now.
        if self.native != NULL and not self.foreign:
            self.release()
            queues_free(&self.host.queues)
            free(self.native)
            self.native = NULL
            self.host = NULL

    cdef void release(self) noexcept:
        net_free(&self.native.net)
        NodeEngine.release(self)

    cdef abandon(self):
        """Closes the port, the connections and the log that a forked child process has inherited.

        The engine's thread does not run in the child. Without this call, the port and the lock would stay in use after the parent
        process exits.
        """
        self.stopped = self.foreign = True
        self.thread = self.log_thread = None
        net_abandon(&self.native.net)
        log, self.log = self.log, None
        if log is not None:
            log.abandon()

    def start(self, int64_t applied):
        with self.guard:
            if self.stopped:
                raise NodeClosed("this node has been closed")
            if self.thread is not None:
                raise RuntimeError("an Engine can be started only once")
            if self.log is None:
                raise RuntimeError("the Engine has not been opened")
            chain = self.set_applied(applied)
            self.follow_log_level()
            if self.log_thread is None:
                log_thread_init(&self.native.log_thread, self.host.store, &self.host.queues.wake_engine)
                self.log_thread = start_thread(self._write_log, "paxos-log-writer")
            self.thread = start_thread(self._run, f"paxos-{self.host.options.node}")
            return chain

    cdef int follow_log_level(self) except -1:
        """Switches the debug log of the engine on or off, as the log level says.

        The level may change at any time. drain() calls this method at least once a second, even when the engine is
        idle.
        """
        if logger.isEnabledFor(logging.DEBUG) != self.step_log and not self.stopped:
            self.step_log = not self.step_log
            queues_order(&self.host.queues, 0, ORDER_STEP_LOG, 0, self.step_log, 0, NULL)
        return 0

    def _run(self):
        with nogil:
            native_run(self.native)

    def _write_log(self):
        with nogil:
            log_thread_run(&self.native.log_thread)

    def stop(self):
        if self.foreign:
            return
        with self.guard:
            if self.stopped:
                return
            self.stopped = True
            if self.thread is not None:
                queues_stop(&self.host.queues)
                self.thread.join()
                self.thread = None
            if self.log_thread is not None:
                log_thread_stop(&self.native.log_thread)
                self.log_thread.join()
                self.log_thread = None
                log_thread_free(&self.native.log_thread)
            self.release()

    def fileno(self):
        return self.host.queues.wake_python.readable

    cdef int poke_group(self, uint32_t id) except -1:
        # Another thread may still call this after stop(). The descriptor is valid as long as this object exists.
        return 0 if self.foreign else NodeEngine.poke_group(self, id)

    cdef bint drains(self) except -1:
        if self.foreign:                # this is a forked child, and the queued events belong to the parent
            return False
        self.follow_log_level()
        return True

    cpdef ensure_process(self):
        if self.foreign:
            raise NodeClosed("this process is a forked child. The node runs in the parent process, which opened it")
