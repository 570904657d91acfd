# cython: language_level=3
"""Bootstrap: how empty nodes create a cluster, and which nodes may connect to each other (rules 9 and 10).

    EMPTY --all members have said that they are empty--> BOOTSTRAPPING --all hold the bootstrap record durably--> BOOTSTRAPPED

An *incarnation* is the random id of a node's log. The *cluster token* is the random number that tells clusters apart.

**Bootstrapping a cluster.** The member with the lowest id is the coordinator. It logs the bootstrap record. This record
contains the cluster token, alpha, and the members with their incarnations. The coordinator tells other nodes about the
bootstrap only after the record is durable. So after a crash it continues with the same record. No node votes before the
cluster is bootstrapped. The coordinator can begin only while its host provides a cluster token in `fresh_hi` and `fresh_lo`.
With the option `auto_init` the host always provides one; otherwise it does so only during `paxos init` (rule 66).

**Lost logs.** A node reports LOST instead of EMPTY if its corrupt log was quarantined, or if it has checkpoints but no log.
Such a node bootstraps no new cluster. Otherwise, nodes that have all lost their logs would replace the old cluster by a new,
empty one. Only an operator may decide to start a new cluster. A node with the option `join` reports LOST, too: its host
clears its bit in `empty`.

**Joining.** An empty node may find that the other nodes already have a cluster. The empty node has a new incarnation,
so it is not a member yet, even if a member has the same node id. It sends JOIN, gets the cluster token and the members in a
WELCOME, and logs them. Then it begins to learn chosen values. It repeats its JOIN until the cluster has given it the
place of the old incarnation (see _membership).
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset

from paxos.native.protocol._membership cimport (
    membership_first, membership_left, membership_index, membership_read, membership_size, membership_write,
)
from paxos.native.protocol._codec cimport common_version, crc32c, out_effect, out_head
from paxos.native.protocol._types cimport (
    ALPHA, BootstrapHead, EFFECT_BOOTSTRAPPED, EFFECT_LOG, EFFECT_SEND, Effect, FRAME_BOOTSTRAP, FRAME_BOOTSTRAPPED,
    FRAME_BOOTSTRAP_OK, FRAME_HELLO, FRAME_JOIN, FRAME_MAGIC, FRAME_MEMBERS, FRAME_WELCOME, Frame, Hello, Join,
    MAX_MEMBERS, Member, Membership, NO_ROW, RECORD_BOOTSTRAP, RECORD_BOOTSTRAPPED, WIRE_OLDEST, WIRE_VERSION, bit,
)
from paxos.native.protocol._starts cimport starts_proved

cdef enum:
    RETRY_NS = 100000000            # ns after which an unanswered BOOTSTRAP, BOOTSTRAP_OK or JOIN is sent again

if sizeof(Frame) + sizeof(Hello) != HELLO_FRAME_BYTES:
    raise ImportError(f"paxos: a HELLO has {sizeof(Frame) + sizeof(Hello)} bytes, HELLO_FRAME_BYTES says {HELLO_FRAME_BYTES}")


cdef void bootstrap_init(Bootstrap *f, uint32_t node, uint64_t inc_hi, uint64_t inc_lo, uint32_t restart_count,
                         const Membership *configured, uint64_t fresh_hi, uint64_t fresh_lo, bint lost) noexcept nogil:
    cdef uint32_t i
    memset(f, 0, sizeof(Bootstrap))
    f.node = node
    f.inc_hi = inc_hi
    f.inc_lo = inc_lo
    f.restart_count = restart_count
    f.members = configured[0]
    membership_first(&f.members)
    f.fresh_hi = fresh_hi
    f.fresh_lo = fresh_lo
    f.config_crc = fresh_lo == 0        # `auto_init` is part of the crc, so a coordinator with it refuses nodes without it
    for i in range(f.members.count):
        f.members.members[i].inc_hi = 0
        f.members.members[i].inc_lo = 0
        f.config_crc = crc32c(f.config_crc, &f.members.members[i].node, 4)
    f.self = membership_index(&f.members, node)
    f.members.members[f.self].inc_hi = inc_hi
    f.members.members[f.self].inc_lo = inc_lo
    f.lost = lost
    f.empty = bit(f.self) if not lost else 0


cdef bint _is_coordinator(const Bootstrap *f) noexcept nogil:
    return f.self == 0


# ---- frames and records ----

cdef size_t _write_body(const Bootstrap *f, const Membership *m, bint whole, uint8_t *at) noexcept nogil:
    """Writes a BootstrapHead and the members in `m`, and returns the size. `whole` forces the full membership encoding."""
    cdef BootstrapHead head
    head.token_hi = f.token_hi
    head.token_lo = f.token_lo
    head.alpha = ALPHA
    head.count = 0 if whole or m.version != 0 else m.count
    memcpy(at, &head, sizeof(BootstrapHead))
    if head.count == 0:
        membership_write(m, at + sizeof(BootstrapHead))
        return sizeof(BootstrapHead) + membership_size(m)
    memcpy(at + sizeof(BootstrapHead), m.members, m.count * sizeof(Member))
    return sizeof(BootstrapHead) + m.count * sizeof(Member)


cdef size_t _finish_frame(const Bootstrap *f, uint8_t type, size_t body, uint8_t *at) noexcept nogil:
    """Writes the header of a frame whose body is complete. Returns the size of the frame."""
    cdef Frame *frame = <Frame *>at
    memset(frame, 0, sizeof(Frame))
    frame.magic = FRAME_MAGIC
    frame.length = <uint32_t>(sizeof(Frame) + body)
    frame.version = WIRE_VERSION
    frame.type = type
    frame.sender = f.node
    frame.cluster_token = f.token_lo
    frame.inc_hi = f.inc_hi
    frame.inc_lo = f.inc_lo
    frame.crc = crc32c(0, at + 12, frame.length - 12)
    return frame.length


cdef size_t _write_members(const Bootstrap *f, uint8_t type, uint8_t *at) noexcept nogil:
    """Writes a frame with the current members, because the first members may all have left. The fields about the leadership
    are 0, because the receiver learns the leadership from the log."""
    cdef Membership m = f.members
    m.leadership = 0
    m.leader_as_of = 0
    m.lease = 0
    m.leader = 0
    return _finish_frame(f, type, _write_body(f, &m, True, at + sizeof(Frame)), at)


cdef size_t bootstrap_members(const Bootstrap *f, uint8_t *out) noexcept nogil:
    if f.state != STATE_BOOTSTRAPPED or f.durable < f.record or f.members.version == 0:
        return 0
    return _write_members(f, FRAME_MEMBERS, out)


cdef bint bootstrap_newer(const Bootstrap *f, const Frame *frame, bint seeks, Membership *m) noexcept nogil:
    cdef const uint8_t *body = <const uint8_t *>frame + sizeof(Frame)
    cdef BootstrapHead head
    cdef uint32_t self
    memcpy(&head, body, sizeof(BootstrapHead))
    memset(m, 0, sizeof(Membership))
    if (f.state != STATE_BOOTSTRAPPED or head.token_hi != f.token_hi or head.token_lo != f.token_lo
            or membership_read(m, body + sizeof(BootstrapHead),
                               frame.length - sizeof(Frame) - sizeof(BootstrapHead)) != 0):
        return False
    self = membership_index(m, f.node)
    if f.was_member and (self == NO_ROW or m.members[self].inc_hi != f.inc_hi or m.members[self].inc_lo != f.inc_lo):
        return m.version > f.members.version or membership_left(&f.members, m, f.node)
    return seeks and m.version > f.members.version


cdef void _send(Bootstrap *f, uint8_t type, uint32_t peers) noexcept nogil:
    """Sends a frame after the bootstrap record is durable (rule 2)."""
    cdef Effect *e
    cdef uint8_t *at
    cdef Join *join
    if peers == 0:
        return
    e = out_effect(&f.out, EFFECT_SEND)
    at = <uint8_t *>out_head(&f.out, e, MEMBERS_FRAME_BYTES)
    e.peers = peers
    e.after = f.record
    if type == FRAME_JOIN:
        join = <Join *>(at + sizeof(Frame))
        join.inc_hi = f.inc_hi
        join.inc_lo = f.inc_lo
        e.head_size = <uint32_t>_finish_frame(f, type, sizeof(Join), at)
    elif type == FRAME_WELCOME:
        e.head_size = <uint32_t>_write_members(f, type, at)
    else:
        e.head_size = <uint32_t>_finish_frame(f, type, _write_body(f, &f.first, False, at + sizeof(Frame)), at)


cdef void _log_record(Bootstrap *f) noexcept nogil:
    cdef Effect *e = out_effect(&f.out, EFFECT_LOG)
    f.logged += 1
    e.code = RECORD_BOOTSTRAP
    e.after = f.logged
    e.head_size = <uint32_t>_write_body(f, &f.first, False, <uint8_t *>out_head(&f.out, e, MEMBERS_FRAME_BYTES))


cdef void _log_bootstrap(Bootstrap *f) noexcept nogil:
    f.first = f.members
    _log_record(f)
    f.record = f.logged
    f.state = STATE_BOOTSTRAPPING


cdef void _log_bootstrapped(Bootstrap *f) noexcept nogil:
    cdef Effect *e = out_effect(&f.out, EFFECT_LOG)
    f.logged += 1
    e.code = RECORD_BOOTSTRAPPED
    e.after = f.logged
    out_head(&f.out, e, 0)


cdef void _bootstrapped(Bootstrap *f) noexcept nogil:
    _log_bootstrapped(f)
    f.state = STATE_BOOTSTRAPPED
    out_effect(&f.out, EFFECT_BOOTSTRAPPED)


cdef uint8_t bootstrap_version(const Hello *hello) noexcept nogil:
    return <uint8_t>common_version(WIRE_OLDEST, WIRE_VERSION, hello.oldest, hello.newest)


cdef void bootstrap_hello(Bootstrap *f, uint32_t node, uint8_t *out) noexcept nogil:
    cdef Hello *hello = <Hello *>(out + sizeof(Frame))
    cdef uint32_t i
    memset(hello, 0, sizeof(Hello))
    hello.oldest = WIRE_OLDEST
    hello.newest = WIRE_VERSION
    hello.to = node
    hello.restart_count = f.restart_count
    hello.config = f.config_crc
    if f.state == STATE_EMPTY and not f.empty & bit(f.self):
        hello.state = STATE_LOST
    # This node mentions a bootstrap only after the bootstrap record is durable here.
    if f.state != STATE_EMPTY and f.durable >= f.record:
        hello.state = <uint32_t>f.state
        if f.state == STATE_BOOTSTRAPPED:
            hello.config = f.members.version
        hello.token_hi = f.token_hi
        hello.token_lo = f.token_lo
    if f.starts.own_count:
        hello.own = f.starts.own[f.starts.own_count - 1]
    for i in range(f.starts.count):
        if f.starts.entries[i].node == node:
            hello.known = f.starts.entries[i]
    memcpy(hello.address, f.address, sizeof(f.address))
    _finish_frame(f, FRAME_HELLO, sizeof(Hello), out)


cdef bint bootstrap_kin(const Bootstrap *f, const Frame *frame) noexcept nogil:
    cdef const Hello *hello = <const Hello *>(frame + 1)
    return (f.state == STATE_BOOTSTRAPPED and hello.state == STATE_BOOTSTRAPPED and hello.token_hi == f.token_hi
            and hello.token_lo == f.token_lo)


cdef int bootstrap_answered(const Bootstrap *f, const Frame *frame) noexcept nogil:
    cdef const Hello *hello = <const Hello *>(frame + 1)
    if bootstrap_version(hello) == 0:
        return REFUSE_NO_VERSION
    if hello.to != f.node:
        return REFUSE_NOT_FOR_ME
    # A node without a cluster may bootstrap one with this node, or join the cluster of this node.
    if (f.state != STATE_EMPTY and hello.state != STATE_EMPTY and hello.state != STATE_LOST
            and (hello.token_hi != f.token_hi or hello.token_lo != f.token_lo)):
        return REFUSE_OTHER_CLUSTER
    return REFUSE_NONE


# ---- steps ----

cdef void bootstrap_try(Bootstrap *f) noexcept nogil:
    cdef uint32_t i
    if f.fresh_lo == 0:
        return                          # neither `auto_init` nor `paxos init` has allowed a bootstrap (rule 66)
    if f.state != STATE_EMPTY or not _is_coordinator(f) or f.empty != f.members.present or f.met_bootstrapped != 0:
        return
    for i in range(f.members.count):
        # Each member must prove its address. A process on a copy of an empty directory also reports EMPTY, although the real
        # member may belong to a cluster.
        if i != f.self and not starts_proved(&f.starts, f.members.members[i].node):
            return
    f.token_hi = f.fresh_hi
    f.token_lo = f.fresh_lo
    f.bootstrap_ok = 0
    _log_bootstrap(f)


cdef void bootstrap_start(Bootstrap *f, int64_t now) noexcept nogil:
    f.next_send = now + RETRY_NS
    if f.state == STATE_BOOTSTRAPPED:
        out_effect(&f.out, EFFECT_BOOTSTRAPPED)
        return
    bootstrap_try(f)
    # A bootstrap record that was recovered from the log is already durable, so the coordinator can resume the bootstrap.
    bootstrap_durable(f, now, 0)


cdef int _receive_hello(Bootstrap *f, const Frame *frame, const Hello *hello) noexcept nogil:
    cdef uint32_t index = membership_index(&f.members, frame.sender)
    cdef Member *member
    if bootstrap_version(hello) == 0:
        return REFUSE_NO_VERSION
    if hello.to != f.node:
        return REFUSE_NOT_FOR_ME
    if f.state == STATE_BOOTSTRAPPED and hello.state == STATE_BOOTSTRAPPED and not bootstrap_kin(f, frame):
        return REFUSE_OTHER_CLUSTER
    if index == NO_ROW and bootstrap_kin(f, frame) and hello.config > f.members.version:
        return REFUSE_BEHIND
    if index == NO_ROW and f.state == STATE_EMPTY and hello.state == STATE_BOOTSTRAPPED and f.fresh_lo == 0:
        f.empty &= ~bit(f.self)         # this node's cluster exists and has outgrown cluster=, so refuse `paxos init`
    if index == NO_ROW or index == f.self:
        return REFUSE_NOT_MEMBER
    member = &f.members.members[index]
    if f.state == STATE_EMPTY:
        if hello.state != STATE_EMPTY:
            f.empty &= ~bit(index)
            if hello.state == STATE_BOOTSTRAPPED:
                f.met_bootstrapped |= bit(index)
            return REFUSE_NONE
        if hello.config != f.config_crc:
            return REFUSE_OTHER_CONFIG
        member.inc_hi = frame.inc_hi
        member.inc_lo = frame.inc_lo
        f.empty |= bit(index)
        return REFUSE_NONE
    # An empty node with another incarnation may connect, because it will ask to join.
    if (hello.state != STATE_EMPTY and hello.state != STATE_LOST
            and (hello.token_hi != f.token_hi or hello.token_lo != f.token_lo)):
        return REFUSE_OTHER_CLUSTER
    if f.state == STATE_BOOTSTRAPPING and (frame.inc_hi != member.inc_hi or frame.inc_lo != member.inc_lo):
        return REFUSE_OTHER_INCARNATION
    if f.state == STATE_BOOTSTRAPPING and hello.state == STATE_BOOTSTRAPPED:
        _bootstrapped(f)
    return REFUSE_NONE


cdef bint _is_this_bootstrap(const Bootstrap *f, const uint8_t *body) noexcept nogil:
    cdef BootstrapHead head
    memcpy(&head, body, sizeof(BootstrapHead))
    return (f.state != STATE_EMPTY and head.token_hi == f.token_hi and head.token_lo == f.token_lo
            and head.count == f.members.count)


cdef bint _welcomed(Bootstrap *f, const uint8_t *body, size_t size) noexcept nogil:
    """Copies the cluster token and the members from a WELCOME. The members must include this node's id, but with another
    incarnation. Returns False if the frame does not meet these conditions."""
    cdef BootstrapHead head
    cdef Membership members
    cdef uint32_t self
    memcpy(&head, body, sizeof(BootstrapHead))
    memset(&members, 0, sizeof(Membership))
    if (head.alpha != ALPHA or (head.token_hi == 0 and head.token_lo == 0)
            or membership_read(&members, body + sizeof(BootstrapHead), size - sizeof(BootstrapHead)) != 0):
        return False
    self = membership_index(&members, f.node)
    if self == NO_ROW or (members.members[self].inc_hi == f.inc_hi and members.members[self].inc_lo == f.inc_lo):
        return False
    if members.version == 0:
        membership_first(&members)
    f.members = members
    f.self = self
    f.token_hi = head.token_hi
    f.token_lo = head.token_lo
    return True


cdef bint _adopt(Bootstrap *f, const uint8_t *body) noexcept nogil:
    """Copies the cluster token and the members from a BOOTSTRAP. The members must be the configured nodes, and must include this
    incarnation. Returns False if the frame does not meet these conditions."""
    cdef BootstrapHead head
    cdef Membership members
    cdef uint32_t i
    memcpy(&head, body, sizeof(BootstrapHead))
    if head.count != f.members.count or head.alpha != ALPHA or (head.token_hi == 0 and head.token_lo == 0):
        return False
    members = f.members
    memcpy(members.members, body + sizeof(BootstrapHead), head.count * sizeof(Member))
    for i in range(head.count):
        if members.members[i].node != f.members.members[i].node:
            return False
    if members.members[f.self].inc_hi != f.inc_hi or members.members[f.self].inc_lo != f.inc_lo:
        return False
    membership_first(&members)
    if members.voters != members.present:
        return False
    f.members = members
    f.token_hi = head.token_hi
    f.token_lo = head.token_lo
    return True


cdef int bootstrap_receive(Bootstrap *f, int64_t now, const Frame *frame) noexcept nogil:
    cdef const uint8_t *body = <const uint8_t *>frame + sizeof(Frame)
    cdef uint32_t index = membership_index(&f.members, frame.sender)
    if frame.type == FRAME_HELLO:
        return _receive_hello(f, frame, <const Hello *>body)
    if index == NO_ROW or index == f.self:
        return REFUSE_NONE
    if frame.type == FRAME_BOOTSTRAP:
        if index == 0 and f.state == STATE_EMPTY and _adopt(f, body):
            f.bootstrap_ok = 0
            _log_bootstrap(f)
        if _is_this_bootstrap(f, body):
            f.bootstrap_ok |= bit(index)
            _send(f, FRAME_BOOTSTRAP_OK, f.members.present & ~bit(f.self))
            _try_to_finish(f)
    elif frame.type == FRAME_BOOTSTRAP_OK and _is_this_bootstrap(f, body):
        if f.state == STATE_BOOTSTRAPPED:
            _send(f, FRAME_BOOTSTRAPPED, bit(index))
        else:
            f.bootstrap_ok |= bit(index)
            _try_to_finish(f)
    elif frame.type == FRAME_BOOTSTRAPPED and f.state == STATE_BOOTSTRAPPING and _is_this_bootstrap(f, body):
        _bootstrapped(f)
    elif (frame.type == FRAME_JOIN and frame.cluster_token == 0 and f.state == STATE_BOOTSTRAPPED
          and f.durable >= f.record):
        # If the sender has the incarnation of a member but is empty, it has lost its promises. It must not vote under
        # this incarnation again, so it gets no WELCOME.
        if frame.inc_hi != f.members.members[index].inc_hi or frame.inc_lo != f.members.members[index].inc_lo:
            _send(f, FRAME_WELCOME, bit(index))
    elif (frame.type == FRAME_WELCOME and f.state == STATE_EMPTY and f.met_bootstrapped & bit(index)
            and _welcomed(f, body, frame.length - sizeof(Frame))):
        _log_bootstrap(f)
        _bootstrapped(f)
    return REFUSE_NONE


cdef void _try_to_finish(Bootstrap *f) noexcept nogil:
    """Checks whether the cluster is bootstrapped. All members must have reported that they hold the bootstrap record durably.
    Each node checks this itself, because the coordinator may have failed for good."""
    if f.state == STATE_BOOTSTRAPPING and f.bootstrap_ok == f.members.present:
        _bootstrapped(f)
        _send(f, FRAME_BOOTSTRAPPED, f.members.present & ~bit(f.self))


cdef bint bootstrap_admits(const Bootstrap *f, const Frame *frame) noexcept nogil:
    cdef uint32_t index = membership_index(&f.members, frame.sender)
    return f.state == STATE_BOOTSTRAPPED and index != NO_ROW and index != f.self and frame.cluster_token == f.token_lo


cdef void bootstrap_rewrite(Bootstrap *f) noexcept nogil:
    _log_record(f)
    _log_bootstrapped(f)


cdef bint bootstrap_outside(const Bootstrap *f) noexcept nogil:
    return f.state == STATE_BOOTSTRAPPED and not f.was_member and f.self != NO_ROW and (
        f.members.members[f.self].inc_hi != f.inc_hi or f.members.members[f.self].inc_lo != f.inc_lo)


cdef void bootstrap_durable(Bootstrap *f, int64_t now, uint64_t logged) noexcept nogil:
    f.durable = max(f.durable, logged)
    if f.state == STATE_BOOTSTRAPPING and f.durable >= f.record and not f.bootstrap_ok & bit(f.self):
        f.bootstrap_ok |= bit(f.self)
        f.next_send = now + RETRY_NS
        if _is_coordinator(f):
            _send(f, FRAME_BOOTSTRAP, f.members.present & ~f.bootstrap_ok)
        _try_to_finish(f)


cdef void bootstrap_tick(Bootstrap *f, int64_t now) noexcept nogil:
    if now < f.next_send or f.durable < f.record:
        return
    if bootstrap_outside(f) or (f.state == STATE_EMPTY and f.met_bootstrapped):
        f.next_send = now + RETRY_NS
        _send(f, FRAME_JOIN, f.met_bootstrapped if f.state == STATE_EMPTY else f.members.present & ~bit(f.self))
    if f.state != STATE_BOOTSTRAPPING:
        return
    f.next_send = now + RETRY_NS
    if _is_coordinator(f):
        _send(f, FRAME_BOOTSTRAP, f.members.present & ~f.bootstrap_ok)
    else:
        _send(f, FRAME_BOOTSTRAP_OK, f.members.present & ~bit(f.self))


cdef int bootstrap_restore(Bootstrap *f, uint8_t type, const uint8_t *body, uint32_t size) noexcept nogil:
    cdef BootstrapHead head
    cdef Membership members
    cdef uint32_t self
    if type == RECORD_BOOTSTRAPPED:
        if f.state == STATE_EMPTY or size != 0:
            return -1
        f.state = STATE_BOOTSTRAPPED
        return 0
    if type != RECORD_BOOTSTRAP or size < sizeof(BootstrapHead):
        return -1
    memcpy(&head, body, sizeof(BootstrapHead))
    if head.alpha != ALPHA:
        return -1
    # After the bootstrap, the node uses the membership in the log and ignores the configured list (rule 9).
    memset(&members, 0, sizeof(Membership))
    if head.count == 0:
        if membership_read(&members, body + sizeof(BootstrapHead), size - sizeof(BootstrapHead)) != 0:
            return -1
    elif head.count > MAX_MEMBERS or size != sizeof(BootstrapHead) + head.count * sizeof(Member):
        return -1
    else:
        members.count = head.count
        memcpy(members.members, body + sizeof(BootstrapHead), head.count * sizeof(Member))
        membership_first(&members)
    self = membership_index(&members, f.node)
    if self == NO_ROW:
        return -1
    f.members = members
    # If the state is already BOOTSTRAPPED, this record is a copy that bootstrap_rewrite has logged. The state stays BOOTSTRAPPED,
    # because a crash may have cut off the BOOTSTRAPPED record that follows the copy.
    if f.state == STATE_BOOTSTRAPPED:
        return 0 if head.token_hi == f.token_hi and head.token_lo == f.token_lo else -1
    f.first = f.members
    f.self = self
    f.token_hi = head.token_hi
    f.token_lo = head.token_lo
    f.state = STATE_BOOTSTRAPPING
    return 0
