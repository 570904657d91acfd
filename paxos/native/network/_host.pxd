# cython: language_level=3
"""A node on a real network: its Host, its connections, and the loop of its thread."""
from libc.stdint cimport int64_t
from paxos.native.network._conn cimport Net
from paxos.native.engine._running cimport Watch
from paxos.native.engine._state cimport Host
from paxos.native.log._log_thread cimport LogThread

cdef struct Native:
    Host host                       # must be the first field: a pointer to the Host is also a pointer to the Native
    Net net
    LogThread log_thread
    Watch *calls                    # the running calls, or NULL
    int64_t knows_cluster           # whether a peer has shown this empty node that its cluster exists; read with shared_get

# Sets the hooks of the Host, so that it sends its frames through `net`. The caller must initialize `net` and the
# queues.
cdef void native_init(Native *n) noexcept nogil
# Before a node takes part in the protocol, it exchanges HELLOs with all other members (rule 31). This function waits for their
# HELLOs for at most one election timeout (two with TLS), plus up to FAR_ANSWER_SECONDS if the peers may be far away. Afterwards,
# host.old_copy_reason says whether the data directory is an old copy.
cdef void native_ask(Native *n) noexcept nogil
# Runs the loop until the node is told to stop.
cdef void native_run(Native *n) noexcept nogil
