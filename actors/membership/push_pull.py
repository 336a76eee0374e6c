"""Push-pull: two members compare their view hashes, and exchange statements only where their views differ.

Gossip can miss a member, and this exchange repairs that. It runs periodically, on joining, and when a ping shows a
different hash. A *digest* lists the version of every record that the sender knows.

    A -- Sync(hash) --------------------------> B    equal hashes: B answers Sync(hash), and nothing follows
    A <-- Digest ------------------------------ B    identity, incarnation and departure of all members, 17 bytes each
    A -- MissingStatements, RecordRequest ----> B    what B lacks, and a request for what A lacks
    A <-- MissingStatements ------------------- B

memberlist sends its whole state each time.

Revoked invitations are compared in up to 256 *buckets*, each with one entry in the digest:

    member   | first 8 bytes of its id   | incarnation u64             | 1 if dead or left, else 0 |
    bucket   | "revoked" and one byte    | hash of its revocations u64 | 0                         |
"""

from __future__ import annotations

import struct
from collections.abc import Container, Iterable

from actors.membership.state.context import MembershipContext
from actors.membership.state.messages import (
    MAX_BATCH_BYTES,
    MAX_BATCH_STATEMENTS,
    MAX_MESSAGE_BYTES,
    Digest,
    MissingStatements,
    RecordRequest,
    Sync,
)
from actors.membership.state.table import BUCKET_PREFIX, MAX_MEMBERS
from actors.run_events.membership import ViewDiverged

_ENTRY = struct.Struct(">8sQB")
"""The start of an identity, the incarnation, and whether the member has departed."""
_LIVE = 0
_DEPARTED = 1
_DIVERGED_AFTER = 3
"""Push-pulls with a member that a difference must survive before it is reported."""
_MAX_REQUESTED = 4096
_ENOUGH_REVOCATIONS = 1000
"""No further bucket is sent after this many. Their signatures take time to check, and later push-pulls go on."""

assert (MAX_MEMBERS + 256) * _ENTRY.size < MAX_MESSAGE_BYTES


class PushPull:
    """Periodic push-pulls, and additional ones with members whose view hash stays different."""

    def __init__(self, context: MembershipContext) -> None:
        self._context = context
        profile = context.profile
        self.next_at = context.now + profile.push_pull_s * context.rng.uniform(0.2, 1.0)
        self._next_early_at = context.now
        """An additional push-pull does not begin before this."""
        self.views: dict[str, int] = {}
        """The last known view hash of each member."""
        self._differences: dict[str, tuple[float, int]] = {}
        """member -> (since when its hash differs, push-pulls since then)"""
        self.diverged: set[str] = set()
        """Members whose view stays different."""

    def due(self) -> None:
        """Begin the periodic push-pull with a random member."""
        context = self._context
        if context.now < self.next_at:
            return
        interval = context.profile.push_pull_interval(context.member_count)
        self.next_at = context.now + interval * context.rng.uniform(0.8, 1.2)
        for peer in context.random_members(1):
            self.begin(peer)

    def first_message(self) -> Sync:
        """The message that begins a push-pull. It carries this member's record."""
        return Sync(self._context.table.view_hash, False, (self._context.table.local.wire,))

    def begin(self, peer: str) -> None:
        """Compare views with a member. A suspect or dead one also learns what it has to refute."""
        message = self.first_message()
        if failure := self._context.failure_of(peer):
            message.updates += (failure,)
        self._context.send(peer, message)

    def on_view_hash(self, peer: str, view_hash: int) -> None:
        """Record a member's view hash, and begin a push-pull if broadcasts have not removed a difference."""
        context = self._context
        if peer not in self.views and not context.table.is_live(peer):
            return
        self.views[peer] = view_hash
        if view_hash == context.table.view_hash:
            if self._differences:
                self._differences.pop(peer, None)
                self.diverged.discard(peer)
            return
        now = context.now
        profile = context.profile
        since, syncs = self._differences.setdefault(peer, (now, 0))
        # Right after a change, views differ only because its broadcast is still spreading.
        settled = now - context.changed_at > 10 * profile.gossip_s
        if settled and now >= self._next_early_at:
            self._next_early_at = now + profile.probe_interval_s
            self._differences[peer] = (since, syncs + 1)
            self.begin(peer)
        if syncs >= _DIVERGED_AFTER and now - since > profile.diverged_s and peer not in self.diverged:
            self.diverged.add(peer)
            hashes = f"{view_hash:016x}", f"{context.table.view_hash:016x}"
            context.report(ViewDiverged(context.name_of(peer), peer, now - since, *hashes))

    def remove(self, peer: str) -> None:
        """Forget the view of a member that is dead or has left."""
        self.views.pop(peer, None)
        self._differences.pop(peer, None)
        self.diverged.discard(peer)

    # Messages

    def on_sync(self, peer: str, message: Sync) -> None:
        """Answer with a digest if the views differ."""
        context = self._context
        if message.view_hash != context.table.view_hash:
            context.send(peer, Digest(context.table.view_hash, self._entries()))
        elif not message.is_reply:
            context.send(peer, Sync(context.table.view_hash, True))

    def on_digest(self, peer: str, message: Digest) -> None:
        """Send the statements that the peer lacks, and request those that this member lacks."""
        # Entries of the digest are removed from this map, which leaves the members that the peer does not know.
        unlisted = {bytes.fromhex(known[:16]): known for known in self._context.table.records}
        requested: list[bytes] = []
        newer_here: list[str] = []
        differing_buckets = {bucket_id: bucket.digest for bucket_id, bucket in self._context.table.buckets.items()}
        for short_id, incarnation, departed in _ENTRY.iter_unpack(message.entries):
            if short_id.startswith(BUCKET_PREFIX):
                if differing_buckets.get(short_id) == incarnation:
                    del differing_buckets[short_id]
                else:
                    requested.append(short_id)
                continue
            known = unlisted.pop(short_id, None)
            if known is None:
                requested.append(short_id)
                continue
            our_version = self._version(known)
            their_version = (incarnation, min(departed, _DEPARTED))
            if our_version > their_version:
                newer_here.append(known)
            elif our_version < their_version:
                requested.append(short_id)
        newer_here.extend(unlisted.values())
        self._send_revocations(peer, differing_buckets)
        self._send_statements(peer, newer_here)
        for first in range(0, len(requested), _MAX_REQUESTED):
            self._context.send(peer, RecordRequest(b"".join(requested[first : first + _MAX_REQUESTED])))

    def on_record_request(self, peer: str, message: RecordRequest) -> None:
        """Send the statements that the peer asks for."""
        ids = {message.ids[at : at + 8] for at in range(0, len(message.ids), 8)}
        self._send_revocations(peer, ids)
        records = self._context.table.records
        self._send_statements(peer, [known for known in records if bytes.fromhex(known[:16]) in ids])

    def _version(self, peer: str) -> tuple[int, int]:
        """Return (incarnation, departed). The higher pair is newer, so a departure beats its own incarnation."""
        table = self._context.table
        departure = table.departed.get(peer)
        if departure is None:
            return table.records[peer].incarnation, _LIVE
        return departure.incarnation, _DEPARTED

    def _entries(self) -> bytes:
        pack = _ENTRY.pack
        table = self._context.table
        buckets = [pack(bucket_id, bucket.digest, _LIVE) for bucket_id, bucket in table.buckets.items()]
        members = [pack(bytes.fromhex(peer[:16]), *self._version(peer)) for peer in table.records]
        return b"".join(buckets + members)

    def _send_revocations(self, peer: str, bucket_ids: Container[bytes]) -> None:
        """Send a peer the revocations in these buckets, up to a limit.

        Both sides begin with the same buckets, so each exchange makes some of them equal.
        """
        wires: list[bytes] = []
        for bucket_id, bucket in sorted(self._context.table.buckets.items()):
            if bucket_id in bucket_ids and len(wires) < _ENOUGH_REVOCATIONS:
                wires += bucket.wires
        for batch in _batches(wires):
            self._context.send(peer, MissingStatements(batch))

    def _send_statements(self, peer: str, subjects: list[str]) -> None:
        """Send these members' records and deaths. Records go first, since a death needs a known reporter."""
        table = self._context.table
        deaths = [table.departed[subject].statement for subject in subjects if subject in table.departed]
        reporters = [death.reporter for death in deaths if death is not None]
        peers = dict.fromkeys([*subjects, *reporters])  # without repeats, and in the same order in every process
        wires = [table.records[peer].wire for peer in peers if peer in table.records]
        wires += [death.wire for death in deaths if death is not None]
        for batch in _batches(wires):
            self._context.send(peer, MissingStatements(batch))


def _batches(wires: Iterable[bytes]) -> Iterable[tuple[bytes, ...]]:
    """Statements in groups that fit a message."""
    batch: list[bytes] = []
    size = 0
    for wire in wires:
        if batch and (size + len(wire) > MAX_BATCH_BYTES or len(batch) >= MAX_BATCH_STATEMENTS):
            yield tuple(batch)
            batch = []
            size = 0
        batch.append(wire)
        size += len(wire)
    if batch:
        yield tuple(batch)
