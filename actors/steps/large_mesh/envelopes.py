"""Making, checking and dividing envelopes."""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cache

import msgpack

from actors.steps.consensus.proof import Signatures
from actors.steps.consensus.schema import Channel, Message
from actors.steps.large_mesh.hash_tree import HashTree
from actors.steps.large_mesh.messages import Relayed, Serial, Spread
from actors.steps.large_mesh.tree import EVERY_TAG, tag_of
from actors.steps.shared.step_state import StepContext
from actors.transport.wire.schema import MessageRegistry

WINDOW = 256
"""Later envelopes of an author that may overtake one."""

Item = tuple[bytes, bytes]


@cache
def registry_of(kinds: tuple[type[Message], ...]) -> MessageRegistry:
    """Return what encodes the contents of envelopes."""
    registry = MessageRegistry()
    for kind in kinds:
        if kind.channel is Channel.CONTROL and kind is not Relayed:
            registry.message(kind=kind.__name__.lower())(kind)
    return registry


class SignedItems:
    """A `Spread` whose signature is known to be right."""

    def __init__(self, spread: Spread, hashes: HashTree) -> None:
        self.spread = spread
        self._hashes = hashes
        self.tags = [tag for tag, _ in spread.items]

    def part(self, low: bytes, high: bytes, *, passes_on: bool) -> Spread | None:
        """Return what is for the tags from `low` up to `high`; None if nothing is."""
        whole = self.spread
        start = bisect_left(self.tags, low)
        stop = bisect_left(self.tags, high)
        if start >= stop and not whole.common:
            return None
        first = whole.first + start
        items = whole.items[start:stop]
        proof = self._hashes.proof(first, first + len(items))
        span = (low, high) if passes_on else (b"", b"")
        signed = (whole.author, whole.serial, whole.slot, whole.common, whole.count, whole.signature)
        return Spread(*signed, first, items, proof, whole.level + 1, *span)

    def narrowed(self, part: Spread) -> SignedItems:
        """Return one of its parts, to be divided again."""
        return SignedItems(part, self._hashes)

    def for_peer(self, peer: str) -> Spread | None:
        """Return what is for one participant; None if nothing is."""
        return self.part(tag_of(peer), tag_of(peer) + b"\0", passes_on=False)


class Envelopes:
    """Signs this participant's envelopes, and checks those of others."""

    def __init__(self, context: StepContext, signatures: Signatures) -> None:
        self._context = context
        self._signatures = signatures
        self._made = 0
        self._seen: dict[str, list[tuple[int, ...]]] = {}
        """Author -> the highest serials that have arrived, each with the place of an item, in order."""

    def serial(self) -> Serial:
        """Return that of a new envelope."""
        self._made += 1
        return self._context.me.generation, self._context.process.restart_count, self._made

    def signed(self, unsigned: Relayed, to: str) -> Relayed:
        """Return an envelope of this participant for another one, with its signature."""
        return replace(unsigned, signature=self._signatures.sign(self._relayed_text(unsigned, to)))

    def is_signed(self, relayed: Relayed) -> bool:
        """Whether its author has made an envelope for this participant."""
        text = self._relayed_text(relayed, self._context.me.peer_id)
        return self._signatures.verify(relayed.author, text, relayed.signature)

    def _relayed_text(self, one: Relayed, to: str) -> bytes:
        return self._text(
            "relayed", (one.serial, one.slot, one.path, one.contents, one.repeats, one.attempt, one.detour, to)
        )

    def spread(self, common: Sequence[bytes], items: Sequence[Item]) -> SignedItems:
        """Return an envelope for all members. `items` are ordered by tag."""
        me = self._context.me.peer_id
        slot = self._context.decision.slot
        serial = self.serial()
        hashes = HashTree(len(items), 0, _leaves(items))
        signature = self._signatures.sign(self._text("spread", (serial, slot, common, len(items), hashes.root)))
        spread = Spread(me, serial, slot, tuple(common), len(items), signature, 0, tuple(items), b"", 0, *EVERY_TAG)
        return SignedItems(spread, hashes)

    def checked(self, one: Spread) -> SignedItems | None:
        """Return an envelope if its author has made it."""
        try:
            hashes = HashTree(one.count, one.first, _leaves(one.items), one.proof)
        except ValueError:
            return None
        text = self._text("spread", (one.serial, one.slot, one.common, one.count, hashes.root))
        return SignedItems(one, hashes) if self._signatures.verify(one.author, text, one.signature) else None

    def _text(self, kind: str, fields: tuple[object, ...]) -> bytes:
        head = f"tessera/{kind}/1\n{self._context.setup.run_id}\n".encode()
        return head + hashlib.blake2b(msgpack.packb(fields), digest_size=32).digest()

    def is_new(self, author: str, serial: Serial, item: int = -1) -> bool:
        """Whether a checked envelope, or an item of one, is new here and from the author's newest process.

        Items count one by one: else a copy without them could take the place of the whole.
        """
        key = (*serial, item)
        seen = self._seen.setdefault(author, [])
        member = self._context.view.member(author)
        place = bisect_left(seen, key)
        if seen and (seen[place : place + 1] == [key] or serial[:2] < seen[-1][:2]):
            return False
        if (place == 0 and len(seen) == WINDOW) or (member is not None and serial[0] < member.generation):
            return False
        seen.insert(place, key)
        del seen[:-WINDOW]
        return True

    def forget(self, author: str) -> None:
        """Drop what is kept about a peer that has gone."""
        self._seen.pop(author, None)


def _leaves(items: Iterable[Item]) -> list[bytes]:
    return [len(tag).to_bytes(4) + tag + content for tag, content in items]
