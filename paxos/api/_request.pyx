# cython: language_level=3, binding=False
"""Blocks whose reads share a confirmation (rule 68). See the stub _request.pyi.

A *confirmation* is a linearizable read that began in the block. Afterwards the node or the client has seen all that was
acknowledged before the block. So a later read only needs a state that is no older than what it has seen: it is a ``SEEN`` read.

The waiters report each write to the block of their caller, and the subscriptions report each event.
"""
cimport cython
from cpython.contextvars cimport get_value
from paxos.group.tasks._forks cimport ProcessBound
from paxos.machine._calls cimport Query

from asyncio import _get_running_loop
from collections import deque

from paxos.group.tasks._pending import BLOCK, SEEN
from paxos.group.tasks.completion import Then
from paxos.syscalls import boottime

CONFIRMED_SECONDS = 0.1


@cython.final
@cython.internal
cdef class Confirmation:
    cdef object source      # the node or the client of its group, or None if the block has read it through several
    cdef bint has_come

    def __call__(self, answer):
        self.has_come = True
        return answer


@cython.final
cdef class RequestBlock(ProcessBound):
    """Threads and finalizers may come between wherever Python code runs."""

    cdef object outer
    cdef list around        # the blocks that were open at the beginning, with the innermost first
    cdef RequestBlock root  # the outermost block, which has the next fields for all; None after the end of this block
    cdef object clock
    cdef object writes      # a deque that is empty unless its first write is in flight; or None
    cdef dict held          # the confirmations; or None
    cdef double until
    cdef bint for_all

    def __init__(self, bint for_all):
        self.for_all = for_all

    def __enter__(self):
        cdef RequestBlock outer = get_value(BLOCK), each
        if self.around is not None:
            raise RuntimeError("a block cannot begin twice. Call paxos.request() in each `with`")
        # A task may outlive its block, and a forked child would never see the end.
        blocks = () if outer is None or outer.is_forked() else (outer, *outer.around)
        self.outer, self.around, self.root = outer, [each for each in blocks if each.root is not None], self
        if self.around:
            each = self.around[0]
            self.root, self.for_all = each.root, self.for_all or each.for_all
            self.end_confirmations()
        else:
            loop = _get_running_loop()
            self.clock = loop.time if hasattr(loop, "random_bytes") else boottime   # only the simulator's loop has that
        BLOCK.set(self)

    def __exit__(self, *error):
        outer, self.outer, self.root = self.outer, None, None
        if get_value(BLOCK) is self:        # a generator may end its block in another context
            BLOCK.set(outer)

    cdef RequestBlock innermost(self):
        cdef RequestBlock each
        if self.root is not None and not self.is_forked():
            return self
        for each in self.around:
            if each.root is not None and not each.is_forked():
                return each

    cpdef end_confirmations(self, write=None):
        if (block := self.innermost()) is not None:
            root = block.root
            if write is not None:       # there are no new ones until it is done, because they might not cover it
                root.writes = root.writes or deque()
                root.writes.append(write)
            root.held = None
            root.is_writing()

    cpdef dict confirmations(self):
        if (block := self.innermost()) is None:
            return None
        root = block.root
        cdef double now = root.clock()
        if root.is_writing():
            return None
        if root.held is None or now >= root.until:      # a read in flight then fills a dict that nobody uses
            root.until, root.held = now + <double>CONFIRMED_SECONDS, {}
        return root.held

    cdef bint is_writing(self) except -1:
        while self.writes:
            if not (first := self.writes[0]).done():
                return True
            if self.writes and self.writes[0] is first:
                self.writes.popleft()
            first = None    # before the next test, because this may run a finalizer
        return False

    def read(self, calls, done, queries, single, consistency, max_staleness, timeout, machine, with_cursor):
        cdef Confirmation confirmation
        queries = tuple(queries)
        # A recipe may learn of a lock or a job by a read. A watch begins with a cursor, and a read without queries is a barrier.
        cdef bint ends = with_cursor or not queries
        for each in <tuple>queries:
            ends = ends or (type(each) is Query and (<Query>each).method.is_of_recipe)
        if ends:
            self.end_confirmations(done)
        elif (block := self.innermost()) is not None and block.for_all and (present := self.confirmations()) is not None:
            name, source = calls.identity()
            if (confirmation := present.get(name)) is None:
                confirmation = present[name] = Confirmation.__new__(Confirmation)
                confirmation.source = source
            if confirmation.source != source:
                confirmation.source = None      # neither source knows what the other one has shown
            elif consistency in ("linearizable", "lease") and max_staleness is None:
                if confirmation.has_come:
                    consistency = SEEN
                elif consistency == "linearizable":     # a lease trusts clocks, and later reads may not
                    done = Then(done, confirmation)
        calls.read(done, queries, single, consistency, max_staleness, timeout, machine, with_cursor)
