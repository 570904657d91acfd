# cython: language_level=3
"""Reasons why connecting to a responding peer fails. connect_failures.py has the texts. The protocol does not use them."""
from libc.stdint cimport int64_t

cdef enum:                          # the causes 1 to 7 are those of RefuseReason
    FAILURE_NONE = 0
    FAILURE_SECRET = 100
    FAILURE_ITS_CERTIFICATE = 101
    FAILURE_OWN_CERTIFICATE = 102
    FAILURE_LACKS_TLS = 103
    FAILURE_WANTS_TLS = 104
    FAILURE_NO_NODE = 105
    FAILURE_SILENT = 106
    FAILURE_ONE_WAY = 107
    FAILURE_OLD_COPY = 108          # the peer accepts this node's connection, but this node refuses the peer's
    FAILURE_EXPIRED = 109
    FAILURE_NOT_YET_VALID = 110
    FAILURE_OWN_EXPIRED = 111

cdef enum:
    TLS_ALERT_CODE = 21             # the first byte of a refusal by TLS
    TLS_BEGINS_CODE = 22            # the first byte of a TLS connection. No frame begins with TLS_ALERT_CODE or TLS_BEGINS_CODE
    NOBODY_ID = 0xFFFFFFFF          # `to` in the HELLO of `paxos doctor`. No node has this id, so every node refuses the HELLO

cdef struct ConnectFailure:         # other threads read the fields, with shared_get
    int64_t node
    int64_t cause
    int64_t at                      # time of the last attempt that failed for this cause
