"""Decides when lost voters are removed automatically, so that a run without a quorum can go on.

The caller polls a participant, passes its view to `RemovalWatch.look`, and has the returned `Removal` signed with the
owner's key. The logic is pure, so simulations use it too.

No rule can tell dead voters from a partition, so this one runs only if the owner has asked for it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from actors.interface.status import VoteStatus

MAX_GAP_S = 60.0
"""After a longer gap between two polls, the wait begins again: the run may have had its quorum meanwhile."""


@dataclass(frozen=True)
class Removal:
    """A removal of lost members that the run's owner should sign."""

    view_number: int
    lost: tuple[VoteStatus, ...]
    """All lost members. Non-voters are included, because they might otherwise replace a lost committee."""

    @property
    def voters(self) -> dict[str, int]:
        """Peer id -> generation, as in `RemoveVoters`."""
        return {member.peer_id: member.generation for member in self.lost}


class RemovalWatch:
    """Names the lost members once for each view that has had no quorum for `after_s` seconds.

    If that brings no quorum back, because more were lost or a named one has returned, the wait begins again for the
    members that are lost then.
    """

    def __init__(self, after_s: float) -> None:
        self._after_s = after_s
        self._view = -1
        self._looked_at = 0.0
        self._since: float | None = None
        """When the quorum was first seen to be missing."""
        self._signed: set[frozenset[str]] = set()
        """The sets of voters whose removal was signed in this view."""

    def look(
        self, now: float, view_number: int, quorum: int, votes: Sequence[VoteStatus], others: Sequence[VoteStatus] = ()
    ) -> Removal | None:
        """Record one participant's view of the voters, and return the removal that is due, if any.

        Args:
            now: seconds of a clock that does not jump.
            view_number: of its committed view. One that lags behind an earlier look is ignored.
            quorum: votes that a decision needs.
            votes: the voters of that view.
            others: its members without a vote.
        """
        if view_number <= 0 or view_number < self._view:  # founders are awaited for as long as they need
            return None
        if view_number > self._view:
            self._view = view_number
            self._since = None
            self._signed = set()
        if now - self._looked_at > MAX_GAP_S:
            self._since = None
        self._looked_at = now
        if sum(not vote.lost for vote in votes) >= quorum:
            self._since = None
            return None
        if self._since is None:
            self._since = now
        removal = Removal(view_number, tuple(member for member in (*votes, *others) if member.lost))
        is_anyone_left = len(removal.lost) < len(votes) + len(others)
        if now - self._since < self._after_s or frozenset(removal.voters) in self._signed or not is_anyone_left:
            return None
        self._since = now
        self._signed.add(frozenset(removal.voters))
        return removal
