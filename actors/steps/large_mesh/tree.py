"""The tree of a view. Its root is any voter.

The other members, in the order of their ids, are divided into equal ranges, and each range again. A range's *forwarder*
is the first of its members, by a hash of their names, that can be reached. So a death or a join changes few links, a
dead forwarder has a successor at once, and members whose views differ still cover each range.
"""

from __future__ import annotations

import zlib
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from operator import attrgetter

from actors.steps.consensus.committed_view import CommittedView

TAG = 16
"""Characters at the beginning of a peer id that stand for it in envelopes."""
EVERY_TAG = (b"", b"\xff")
MAX_LEVELS = 8

Usable = Callable[[str], bool]
_PEER_ID = attrgetter("peer_id")


def tag_of(peer: str) -> bytes:
    """Return what stands for a peer in envelopes. Tags have the order of the ids."""
    return peer[:TAG].encode()


@dataclass(frozen=True)
class Branch:
    """A range of the members without a vote."""

    span: tuple[bytes, bytes]
    """The range's lowest tag, and the lowest of the next range."""
    candidates: tuple[str, ...]
    """The range's members, in the order in which they become its forwarder."""

    def forwarder(self, usable: Usable, attempt: int = 0) -> str:
        """Return its forwarder, or for a later attempt one that follows on it; empty if no member is usable."""
        found = ""
        for peer in filter(usable, self.candidates):
            found = peer
            attempt = attempt - 1
            if attempt < 0:
                break
        return found


class Tree:
    """Who passes messages on to whom.

    Args:
        view: its members.
        fanout: children of a forwarder.
    """

    def __init__(self, view: CommittedView, fanout: int) -> None:
        self.view = view
        self._fanout = fanout
        self.voters = tuple(map(_PEER_ID, view.voting))
        self._others = list(view.members)
        for peer in self.voters:
            del self._others[self._place(tag_of(peer), peer)]
        self._branches: dict[tuple[tuple[bytes, bytes], int], Branch] = {}

    def _place(self, tag: bytes, peer: str = "") -> int:
        return bisect_left(self._others, peer or tag.decode("latin-1"), key=_PEER_ID)

    def member(self, tag: bytes) -> str:
        """Return the member that a tag stands for; empty for none."""
        members = self.view.members
        place = bisect_left(members, tag.decode("latin-1"), key=_PEER_ID)
        return members[place].peer_id if place < len(members) and tag_of(members[place].peer_id) == tag else ""

    def within(self, span: tuple[bytes, bytes]) -> list[str]:
        """Return the members without a vote whose tags lie in a span."""
        return list(map(_PEER_ID, self._others[self._place(span[0]) : self._place(span[1])]))

    def spans(self, span: tuple[bytes, bytes], level: int) -> list[tuple[bytes, bytes]]:
        """Return the ranges into which the forwarder of a span divides it; none if it serves all members itself."""
        start = self._place(span[0])
        stop = self._place(span[1])
        size = stop - start
        if size <= self._fanout + (level > 0) or level >= MAX_LEVELS:
            return []
        parts = min(self._fanout, -(-size // self._fanout))
        cuts = [tag_of(self._others[start + size * part // parts].peer_id) for part in range(1, parts)]
        return list(pairwise((span[0], *cuts, span[1])))

    def branch(self, span: tuple[bytes, bytes], level: int) -> Branch:
        """Return a range that lies below this level. Levels begin at opposite ends, so that few serve on two."""
        if (span, level) not in self._branches:
            if len(self._branches) > len(self._others):  # peers name spans
                self._branches.clear()
            members = self._others[self._place(span[0]) : self._place(span[1])]
            members.sort(key=lambda member: zlib.crc32(member.name.encode(), level // 2), reverse=level % 2 == 1)
            self._branches[span, level] = Branch(span, tuple(map(_PEER_ID, members)))
        return self._branches[span, level]

    def above(self, peer: str, usable: Usable, attempt: int = 0) -> list[str]:
        """Return the forwarders between the voters and a participant, the highest first. It need not be a member."""
        found: list[str] = []
        span = EVERY_TAG
        tag = tag_of(peer)
        for level in range(MAX_LEVELS if peer not in self.voters else 0):
            if not (spans := self.spans(span, level)):
                break
            span = next(one for one in spans if tag < one[1])
            if (forwarder := self.branch(span, level).forwarder(usable, attempt)) == peer:
                break
            found += [forwarder] if forwarder else []
        return found

    def path(self, one: str, other: str, usable: Usable, attempt: int = 0) -> list[str]:
        """Return the hops from one participant up to a voter and down to another, which is the last."""
        voters = list(filter(usable, self.voters)) if one not in self.voters and other not in self.voters else []
        top = [voters[(zlib.crc32(one.encode()) + attempt) % len(voters)]] if voters else []
        hops = [one]
        for hop in (*reversed(self.above(one, usable, attempt)), *top, *self.above(other, usable, attempt), other):
            if hop in hops:
                del hops[hops.index(hop) :]
            hops.append(hop)
        return hops[1:]
