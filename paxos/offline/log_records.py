"""Decodes and encodes the records of a log; see docs/internals/log-format.md. Recovery has already verified the
checksums of the records."""

import re
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from paxos.group.members.member_table import ALPHA, CHANGE, HEAD, ROLES, ROW
from paxos.group.system import records
from paxos.group.system.answers import AnswerCode
from paxos.native.protocol._codec import checksum
from paxos.status import id_of

#: The name of each type of record, by its number.
TYPES: Final = {
    1: "write",
    2: "identity",
    3: "bootstrap",
    4: "bootstrapped",
    5: "promise",
    6: "accept",
    7: "learn",
    8: "watermark",
    9: "base",
    10: "starts",
    11: "dropped",
}
#: Types of records that belong to one instance.
WITH_INSTANCE: Final = ("accept", "learn", "base")
KINDS: Final = {0: "no-op", 1: "batch", 2: "change", 3: "leader"}
_BESIDE_WRITE_SETS: Final = {
    records.RECEIPT: "the receipt of a request",
    records.GiveBack.PREFIX: "gives requests back",
    records.ValuePart.PREFIX: "a part of a large write set",
    records.JoinParts.PREFIX: "completes a large write set",
}
_NEW_EPOCH: Final = records.RARE + b'{"type":"NewEpoch",'

_BALLOT: Final = struct.Struct("<QQQII")
_WATERMARK: Final = struct.Struct("<QII")
_VALUE: Final = struct.Struct("<IIII")
_IDENTITY: Final = struct.Struct("<QQII")
_START: Final = struct.Struct("<QQQQQII")
_DROPPED: Final = struct.Struct("<II")
_BOOTSTRAP: Final = struct.Struct("<QQII")
_MEMBER: Final = struct.Struct("<IIQQ")
_BASE: Final = struct.Struct("<II")
_CHUNK: Final = struct.Struct("<IIIIQII")
_LEADER: Final = struct.Struct("<IIQQQ")
_CHAIN: Final = struct.Struct("<QII")


def value_checksum(value: bytes) -> str:
    """Returns the checksum of a user's value, as the alarm ``apply-failed`` shows it."""
    return f"{checksum(value):08x}"


def purpose_of(machine: int, data: bytes) -> str:
    """Says what a value is for. Only a replay could tell whether a write set is void."""
    if machine != records.WRITE_SETS_ID:
        return f"state machine {machine}"
    if data.startswith(records.WriteSet.PREFIX) and isinstance(write_set := records.decode(data), records.WriteSet):
        calls = sum(len(each.outcomes) - each.outcomes.count(AnswerCode.NOT_RUN) for each in write_set.requests)
        return f"write set {write_set.id.hex()} on base {write_set.base.hex()}, calls={calls}"
    return _BESIDE_WRITE_SETS.get(data[:4], "a write set that cannot be read")


def shown_hex(machine: int, data: bytes) -> str:
    """Returns a value in hexadecimal. In a NewEpoch record, the letter x replaces the second half of each token."""
    if machine == records.SYSTEM_ID and data.startswith(_NEW_EPOCH):
        data = re.sub(rb'("[0-9a-f]{16})[0-9a-f]{16}"', rb"\1" + b"x" * 16 + b'"', data)
    return data.hex()


def incarnation_text(high: int, low: int) -> str:
    """Returns the two halves of a 128-bit number as 32 hexadecimal digits."""
    return f"{high:016x}{low:016x}"


def ballot_text(round_: int, node: int) -> str:
    """Returns a ballot as ``round.node``, without the incarnation."""
    return f"{round_}.{node}"


@dataclass(frozen=True, slots=True)
class Value:
    """The value of an instance."""

    number: int
    """The kind of the value, as a number: see ``KINDS``."""
    count: int
    data: bytes

    @property
    def kind(self) -> str:
        """One of these:

        - ``no-op``: no content
        - ``batch``: values that users have proposed
        - ``change``: a change of the membership
        - ``leader``: a node has taken over as the leader, or the length of leases was changed
        """
        return KINDS[self.number]

    def chained(self, chain: int, instance: int) -> int:
        """Returns the chain checksum that includes this value. ``chain`` is the checksum of all earlier instances."""
        return checksum(self.data, checksum(_CHAIN.pack(instance, len(self.data), self.number), chain))

    def values(self) -> Iterator[tuple[int, int, bytes]]:
        """Yields the values that users have proposed, each as (node on which it was proposed, id of its state machine,
        bytes)."""
        return ((origin, machine, self.data[span]) for origin, machine, span in self._spans())

    def overwritten(self, change: Callable[[int, bytes], bytes]) -> Value:
        """Returns a copy that has ``change(machine, value)`` in place of each proposed value. The lengths must not change."""
        data = bytearray(self.data)
        for _, machine, span in self._spans():
            memoryview(data)[span] = change(machine, self.data[span])
        return Value(self.number, self.count, bytes(data))

    def _spans(self) -> Iterator[tuple[int, int, slice]]:
        at = 0
        while self.kind == "batch" and at < len(self.data):
            size, count, origin, _, _, machine, _ = _CHUNK.unpack_from(self.data, at)
            at += _CHUNK.size
            end = at + size
            for _ in range(count):
                length = int.from_bytes(self.data[at : at + 4], "little")
                yield origin, machine, slice(at + 4, at + 4 + length)
                at += 4 + length
            at = end

    def change(self) -> dict[str, Any]:
        """Returns the new members, and the version of the membership before the change. Raises ValueError for invalid
        bytes."""
        if len(self.data) < CHANGE.size:
            raise ValueError("is too short")
        version, count = CHANGE.unpack_from(self.data)
        return {"version": version, "members": _rows(self.data[CHANGE.size :], count)}

    def leader(self) -> dict[str, Any]:
        """Returns the node that has taken over as the leader. If the value changes the length of leases, returns the
        node that made this change, and the new length in ns. If the value comes from `paxos recover`, the version of the
        leadership is higher than ``above`` after this value."""
        node, takeover, high, low, number = _LEADER.unpack(self.data)
        fields: dict[str, Any] = {"node": node, "incarnation": incarnation_text(high, low)}
        if takeover:
            return fields | {"above": number} if number else fields
        return fields | {"lease_ns": number}


@dataclass(frozen=True, slots=True)
class Record:
    """A record of the log. ``position`` is segment number * segment size + offset."""

    position: int
    number: int
    """The type of the record, as a number: see ``TYPES``."""
    group: int
    instance: int
    body: bytes

    @property
    def type(self) -> str:
        """The name of the record's type."""
        return TYPES[self.number]

    @property
    def ballot(self) -> tuple[int, int, str] | None:
        """The ballot in the record, as (round, node, incarnation). None if this type of record has no ballot."""
        if self.type not in ("promise", "accept", "base"):
            return None
        round_, high, low, node, _ = _BALLOT.unpack_from(self.body)
        return round_, node, incarnation_text(high, low)

    @property
    def value(self) -> Value | None:
        """The value in the record. None if this type of record has no value, or if the value is malformed."""
        at = _WATERMARK.size + (_BALLOT.size if self.type == "accept" else 0)
        if self.type not in ("accept", "learn") or len(self.body) < at + _VALUE.size:
            return None
        size, count, kind, _ = _VALUE.unpack_from(self.body, at)
        data = self.body[at + _VALUE.size :]
        return Value(kind, count, data) if len(data) == size and kind in KINDS else None

    @property
    def known(self) -> tuple[int, int] | None:
        """The chosen watermark in the record, and the chain checksum of all instances below it. None if this type of
        record has no watermark. Raises struct.error if the body is too short."""
        if self.type == "base":
            return self.instance, _BASE.unpack_from(self.body, _BALLOT.size)[0]
        if self.type not in ("accept", "learn", "watermark"):
            return None
        chosen, chain, _ = _WATERMARK.unpack_from(self.body, _BALLOT.size if self.type == "accept" else 0)
        return chosen, chain

    def dropped(self) -> list[tuple[int, int]]:
        """Returns the ranges of group ids in a DROPPED record, each as (first, last)."""
        return list(_DROPPED.iter_unpack(self.body[: len(self.body) // _DROPPED.size * _DROPPED.size]))

    def fields(self) -> dict[str, Any]:
        """Returns the fields of the body, without the bytes of a value. If the body is malformed, returns only its
        length."""
        try:
            return self._fields()
        except struct.error, ValueError:
            return {"malformed": len(self.body)}

    def _fields(self) -> dict[str, Any]:
        body, type_ = self.body, self.type
        fields: dict[str, Any] = {}
        if (ballot := self.ballot) is not None:
            fields["ballot"] = ballot_text(*ballot[:2])
            fields["incarnation"] = ballot[2]
        if type_ == "identity":
            high, low, node, restart_count = _IDENTITY.unpack(body)
            fields.update(incarnation=incarnation_text(high, low), node=node, restart_count=restart_count)
        elif type_ == "starts":
            fields["starts"] = [
                {"node": node, "incarnation": incarnation_text(high, low), "restart_count": restart_count,
                 "number": f"{number:016x}", "began": began, "position": position}
                for high, low, number, began, position, node, restart_count in _START.iter_unpack(body)
            ]  # fmt: skip
        elif type_ == "dropped":
            fields["groups"] = [{"first": first, "last": last} for first, last in self.dropped()]
        elif type_ == "bootstrap":
            fields.update(bootstrap_fields(body))
        elif type_ == "base":
            chain, was_member = _BASE.unpack_from(body, _BALLOT.size)
            fields.update(chain=f"{chain:08x}", was_member=bool(was_member))
            fields.update(membership_fields(body[_BALLOT.size + _BASE.size :]))
        elif (known := self.known) is not None:
            fields.update(chosen=known[0], chain=f"{known[1]:08x}")
            if (value := self.value) is not None:
                fields.update(kind=value.kind, values=value.count, bytes=len(value.data))
        return fields


def cluster_token_in(body: bytes) -> str:
    """Returns the cluster token in a bootstrap record."""
    return incarnation_text(*_BOOTSTRAP.unpack_from(body)[:2])


def bootstrap_fields(body: bytes) -> dict[str, Any]:
    """Returns the cluster id, alpha and members in a bootstrap record. If the node joined the cluster later, these are
    the members that the cluster had at that time."""
    _, _, alpha, count = _BOOTSTRAP.unpack_from(body)
    if count == 0:
        members = membership_fields(body[_BOOTSTRAP.size :])["members"]
    else:
        members = []
        for index in range(count):
            node, role, inc_high, inc_low = _MEMBER.unpack_from(body, _BOOTSTRAP.size + index * _MEMBER.size)
            members.append({"node": node, "role": role_text(role), "incarnation": incarnation_text(inc_high, inc_low)})
    return {"cluster_id": id_of(cluster_token_in(body)), "alpha": alpha, "members": members}


def role_text(role: int) -> str:
    """The name of a role."""
    return ROLES[role] if role < len(ROLES) else f"role {role}"


def _rows(data: bytes, count: int) -> list[dict[str, Any]]:
    """Decodes a table of members with ``count`` rows. Empty rows are left out."""
    rows, at = [], 0
    for member_index in range(count):
        node, role, high, low, since, instead, size = ROW.unpack_from(data, at)
        at += ROW.size
        address = data[at : at + size]
        at += size
        if node:
            rows.append({
                "node": node, "member_index": member_index, "role": role_text(role), "incarnation": incarnation_text(high, low),
                "since": since, "instead": instead, "address": address.decode("ascii", "backslashreplace"),
            })  # fmt: skip
    if at != len(data):
        raise ValueError("the table and its bytes have different lengths")
    return rows


def membership_fields(data: bytes) -> dict[str, Any]:
    """Decodes a membership, and the leadership that is stored with it.

    In the result, ``before`` has the nodes that vote in the instances below ``in_force``. Raises struct.error or
    ValueError for invalid bytes.
    """
    version, count, alpha, leadership, leader_as_of, lease, in_force, as_of, leader, before = HEAD.unpack_from(data)
    rows = _rows(data[HEAD.size :], count)
    return {
        "version": version, "members": rows, "in_force": in_force, "as_of": as_of,
        "before": [row["node"] for row in rows if before >> row["member_index"] & 1],
        "leader": leader, "leadership": leadership, "leader_as_of": leader_as_of, "lease_ns": lease, "alpha": alpha or ALPHA,
    }  # fmt: skip


# -- encoding, for the logs of a new cluster (see new_cluster.py)


def ballot_bytes(round_: int, node: int = 0) -> bytes:
    """Encodes a ballot. By default, the ballot belongs to no node."""
    return _BALLOT.pack(round_, 0, 0, node, 0)


def bootstrap_bytes(cluster_token: bytes, alpha: int, members: Mapping[int, tuple[int, int]]) -> bytes:
    """Encodes the body of a BOOTSTRAP record. ``members`` maps the id of each node to its incarnation."""
    high, low = int.from_bytes(cluster_token[:8], "big"), int.from_bytes(cluster_token[8:], "big")
    rows = (_MEMBER.pack(node, 0, *incarnation) for node, incarnation in sorted(members.items()))
    return _BOOTSTRAP.pack(high, low, alpha, len(members)) + b"".join(rows)


def leadership_of(membership: bytes) -> int:
    """Returns the leadership version in an encoded membership."""
    version: int = HEAD.unpack_from(membership)[3]
    return version


def membership_bytes(
    version: int,
    members: Mapping[int, tuple[int, int]],
    *,
    leadership: int = 0,
    leader_as_of: int = 0,
    lease: int = 0,
    settled: int,
) -> bytes:
    """Encodes a membership for a BASE record or for the manifest of a checkpoint.

    All members are voters, and their votes count from instance 0 on. The membership has no addresses, so each node uses
    the addresses in its configuration. Changes of the members in instances below ``settled`` have no effect on this
    membership.
    """
    rows = (ROW.pack(node, 0, *incarnation, 0, 0, 0) for node, incarnation in sorted(members.items()))
    before = (1 << len(members)) - 1
    head = (version, len(members), 0, leadership, leader_as_of, lease, max(settled - 1, 0), settled, 0, before)
    return HEAD.pack(*head) + b"".join(rows)


def base_bytes(promised: bytes, chain: int, membership: bytes) -> bytes:
    """Encodes the body of a BASE record for the log of a member."""
    return promised + _BASE.pack(chain, 1) + membership


def watermark_bytes(chosen: int, chain: int) -> bytes:
    """Encodes the body of a WATERMARK record."""
    return _WATERMARK.pack(chosen, chain, 0)


def learn_bytes(instance: int, chain: int, value: Value) -> bytes:
    """Encodes the body of a LEARN record. ``chain`` is the chain checksum of all earlier instances."""
    return watermark_bytes(instance, chain) + _VALUE.pack(len(value.data), value.count, value.number, 0) + value.data


def batch_value(machine: int, values: Sequence[bytes]) -> Value:
    """Returns the value of an instance that contains these values for one state machine. No node has proposed them."""
    data = b"".join(len(value).to_bytes(4, "little") + value for value in values)
    return Value(1, len(values), _CHUNK.pack(len(data), len(values), 0, 0, 0, machine, 0) + data)


def leadership_values(above: int, lease: int) -> list[Value]:
    """Returns two values that give all nodes the same leadership: a version higher than ``above``, and the length of
    leases in ns. They name no node."""
    return [Value(3, 0, _LEADER.pack(0, takeover, 0, 0, number)) for takeover, number in ((1, above), (0, lease))]


def dropped_bytes(first: int, last: int) -> bytes:
    """Encodes the body of a DROPPED record for the groups from ``first`` to ``last``."""
    return _DROPPED.pack(first, last)
