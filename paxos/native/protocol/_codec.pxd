# cython: language_level=3
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from paxos.native.protocol._types cimport Effect, Frame, Outbox, Value, ValueHead

# Returns the crc32c of `data`, continued from `crc`. To begin a new checksum, pass 0 as `crc`. Needs no GIL.
cdef uint32_t crc32c(uint32_t crc, const void *data, size_t size) noexcept nogil

cdef enum:
    CRC_JOIN_BYTES = 8192              # below this size, recomputing a crc is no slower than crc_joined

# Returns the crc32c of two concatenated byte strings, given the crc of each. `size` is the length of the second string.
cdef uint32_t crc_joined(uint32_t first, uint32_t second, uint32_t size) noexcept nogil
# Returns crc32c(crc, value.data, value.size). A long value caches its crc, so its bytes are read only once for both its frame and
# its log record. Only one thread may call this function for a given value.
cdef uint32_t crc_with_value(uint32_t crc, const Value *value) noexcept nogil
# Copies the value at the end of a frame that has passed frame_check.
cdef Value *value_of_frame(const Frame *frame, const ValueHead *head) noexcept nogil

cdef enum FrameError:
    FRAME_OK = 0
    FRAME_SHORT = 1                 # more bytes are needed
    FRAME_BAD_MAGIC = 2
    FRAME_BAD_VERSION = 3
    FRAME_BAD_LENGTH = 4
    FRAME_BAD_CRC = 5
    FRAME_BAD_TYPE = 6
    FRAME_BAD_BODY = 7

# Returns the highest version that is in both ranges, or 0 if the ranges have no version in common.
cdef uint32_t common_version(uint32_t oldest, uint32_t newest, uint32_t other_oldest,
                             uint32_t other_newest) noexcept nogil

# Checks the frame at the start of `data` (rule 22). `size` is the number of bytes that have arrived so far.
# The frame must have the given version. Only HELLO and REFUSE frames may have another version. Returns a FrameError:
# FRAME_OK: the first *need bytes are a complete and valid frame.
# FRAME_SHORT: more bytes must arrive. Check again when there are *need bytes.
cdef int frame_check(const uint8_t *data, size_t size, uint8_t version, uint32_t max_frame, size_t *need) noexcept nogil

# Returns the highest round of the ballots in a valid frame, or 0 if the frame has no ballot.
cdef uint64_t frame_round(const Frame *frame) noexcept nogil

# Copies the head of the value in an ACCEPT or a PROMISE_VALUE to *head. Returns the position of the value's bytes in
# the body. For a frame of another type, returns 0 and copies nothing.
cdef size_t value_at(uint8_t type, const uint8_t *body, ValueHead *head) noexcept nogil

# out_effect adds an effect to `out`. out_head adds a head of `size` zero bytes to an effect, and returns its address.
# The address of an effect is valid until the next call of out_effect. The address of a head is valid until the next
# call of out_head.
cdef Effect *out_effect(Outbox *out, int type) noexcept nogil
cdef void *out_head(Outbox *out, Effect *e, size_t size) noexcept nogil
cdef void out_clear(Outbox *out) noexcept nogil          # removes all effects and releases their values
cdef void out_free(Outbox *out) noexcept nogil

# Returns the chain checksum that includes the value of `instance`: crc32c(`chain`, instance, size, kind, bytes of the
# value).
cdef uint32_t chain_next(uint32_t chain, uint64_t instance, const Value *value) noexcept nogil
cdef void value_head(ValueHead *head, const Value *value) noexcept nogil
# Checks the sizes, the kind and the content of a value. Returns 0 if the value is valid, else -1.
cdef int value_check(const ValueHead *head, const uint8_t *data, size_t available) noexcept nogil
# rows_check checks the rows of a membership. members_check checks a whole membership: its head and its rows. Both
# return 0 if the input is valid, else -1. In a valid membership all sizes fit, each node id occurs once, all roles are
# known, all addresses are printable, and at least one member votes.
cdef int rows_check(const uint8_t *data, size_t size, uint32_t count) noexcept nogil
cdef int members_check(const uint8_t *data, size_t size) noexcept nogil
cdef Value *value_copy(const ValueHead *head, const uint8_t *data) noexcept nogil
