"""The member table: the newest record of each member, who is dead or has left, and the hash of the view.

A *record* is a member's signed description of itself. Pings carry the *view hash*, so two members notice cheaply that
their tables differ, and then repair them by push-pull. Every change of the table updates the hash incrementally.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, field

from actors.membership.state.statements import FailureStatement, MemberRecord

MAX_MEMBERS = 20_000
"""Records kept; further members are refused."""
BUCKET_PREFIX = b"revoked"
"""The id of a `RevocationBucket` is this prefix and one more byte: 8 bytes, like a member's id in a digest."""
_MASK = (1 << 64) - 1


@dataclass(slots=True)
class DepartedMember:
    """When and why a member went out of the view."""

    since: float
    incarnation: int
    """The member returns only with a higher one."""
    statement: FailureStatement | None
    """The statement that it is dead; None if it left by itself."""


@dataclass(slots=True)
class RevocationBucket:
    """The revocations whose names' hashes begin with the same byte. Push-pull compares and sends them together."""

    digest: int = 0
    wires: list[bytes] = field(default_factory=list)


class MemberTable:
    """Records by identity. The view is all members without a departure, this one included."""

    def __init__(self, local: MemberRecord) -> None:
        self.local = local
        """This member's own record."""
        self.records: dict[str, MemberRecord] = {local.peer_id: local}
        self.departed: dict[str, DepartedMember] = {}
        self.live: list[str] = []
        """The other members in the view."""
        self.view_hash = local.digest
        """Sum of the digests of all records in the view and of all revocations, so that their order does not matter."""
        self.revoked: dict[str, bytes] = {}
        """Name of a participant whose invitation the run's owner has revoked -> the signed statement."""
        self.buckets: dict[bytes, RevocationBucket] = {}
        """The same statements, by the id of their bucket."""

    def load(self, records: Iterable[MemberRecord]) -> None:
        """Start with these members in the view."""
        self.records = {record.peer_id: record for record in records}
        self.records[self.local.peer_id] = self.local
        self.live = [peer for peer in self.records if peer != self.local.peer_id]
        self.view_hash = sum(record.digest for record in self.records.values()) & _MASK

    def is_live(self, peer: str) -> bool:
        """Whether this is another member in the view."""
        return peer in self.records and peer not in self.departed and peer != self.local.peer_id

    def set_local(self, record: MemberRecord) -> None:
        """Replace this member's own record."""
        if self.local.peer_id in self.departed:
            del self.departed[self.local.peer_id]
        else:
            self._add_to_hash(-self.local.digest)
        self.local = self.records[record.peer_id] = record
        self._add_to_hash(record.digest)

    def local_left(self, now: float) -> None:
        """Take this member itself out of the view."""
        self.departed[self.local.peer_id] = DepartedMember(now, self.local.incarnation, None)
        self._add_to_hash(-self.local.digest)

    def put(self, record: MemberRecord) -> None:
        """Store a newer record of another member, which puts it into the view."""
        peer = record.peer_id
        old = self.records.get(peer)
        if old is None or self.departed.pop(peer, None) is not None:
            self.live.append(peer)
        else:
            self._add_to_hash(-old.digest)
        self.records[peer] = record
        self._add_to_hash(record.digest)

    def remove(self, peer: str, departure: DepartedMember) -> None:
        """Take a member out of the view; its record stays."""
        self._add_to_hash(-self.records[peer].digest)
        self.live.remove(peer)
        self.departed[peer] = departure

    def revoke(self, name: str, wire: bytes) -> None:
        """Remember that an invitation is revoked."""
        self.revoked[name] = wire
        name_hash = hashlib.blake2b(name.encode(), digest_size=9).digest()
        bucket = self.buckets.setdefault(BUCKET_PREFIX + name_hash[:1], RevocationBucket())
        bucket.digest ^= int.from_bytes(name_hash[1:], "big")
        bucket.wires.append(wire)
        self._add_to_hash(int.from_bytes(hashlib.blake2b(wire, digest_size=8).digest(), "big"))

    def forget(self, peer: str) -> None:
        """Drop the record of a member that is not in the view."""
        del self.departed[peer], self.records[peer]

    def _add_to_hash(self, digest: int) -> None:
        self.view_hash = (self.view_hash + digest) & _MASK
