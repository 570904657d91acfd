# cython: language_level=3
"""Reassembles large frames from their pieces."""
from libc.stdint cimport uint8_t, uint32_t
from paxos.native.protocol._types cimport Frame, Piece

cdef enum TransferState:
    TRANSFER_MORE = 0               # the piece was added, but the frame is not complete yet
    TRANSFER_WHOLE = 1              # `data` holds a complete and valid frame until transfer_done is called
    TRANSFER_WRONG = 2              # the piece is wrong; *error is a FrameError, or FRAME_OK if it is out of order

cdef struct Transfer:
    uint8_t *data
    size_t size                     # number of bytes that have arrived
    size_t capacity
    uint32_t total                  # size of the frame that is arriving; 0: no frame is arriving
    uint32_t number                 # number of the latest large frame; the first one on a connection has number 1

cdef inline int piece_lane(const Frame *frame) noexcept nogil:
    """Returns the lane of a verified FRAME_PIECE. Each lane of a connection needs a Transfer."""
    return (<const Piece *>(frame + 1)).lane

# Adds a verified FRAME_PIECE to the frame that is arriving. Returns a TransferState.
cdef int transfer_take(Transfer *t, const Frame *frame, uint32_t max_frame, int *error) noexcept nogil
# Call this when you no longer need the complete frame in `data`. Frees the memory if the frame was very large.
cdef void transfer_done(Transfer *t) noexcept nogil
cdef void transfer_free(Transfer *t) noexcept nogil
