"""Voters that the mesh may not know, and would therefore never declare dead.

The committed view survives a restart, and the gossip view does not. If a voter is lost while the others restart, no
member of the new mesh has heard of it. Without a deadline, the run would wait for its parameters for ever.
"""

from __future__ import annotations

from actors.steps.shared.effects import PeerAbsent
from actors.steps.shared.part import Part, on_timer


class AbsentVoters(Part):
    """Asks the mesh about each voter that has been unreachable for long, and is not declared dead."""

    def slot_begun(self) -> None:
        """Watch all unreachable members, since the view may have new ones."""
        for peer in sorted(self._context.view.peers - self._context.peers.reachable):
            self._watch(peer)

    def peer_lost(self, peer: str) -> None:
        """Start the deadline of a member that has become unreachable."""
        self._watch(peer)

    def peer_up(self, peer: str) -> None:
        """Cancel the deadline of a peer that is reachable again."""
        self._context.timeouts.cancel(("absent", peer))

    @on_timer("absent")
    def overdue(self, timer: str, peer: str, text: str) -> None:
        """Ask now, and again later: the mesh may still forget a peer that it knows."""
        if self._is_absent(peer):
            self._context.out.append(PeerAbsent(peer, self._timeout_s))
            self._watch(peer)

    @property
    def _timeout_s(self) -> float:
        return self._context.absence.voter_timeouts * self._context.setup.min_timeout_s

    def _is_absent(self, peer: str) -> bool:
        """Whether a member is neither reachable nor known to be gone.

        Before the first decision, the founders of a run are awaited for as long as they need.
        """
        peers = self._context.peers
        view = self._context.view
        return not (peer in peers.reachable or peer in peers.gone) and view.number > 0 and view.member(peer) is not None

    def _watch(self, peer: str) -> None:
        context = self._context
        if self._is_absent(peer) and not context.timeouts.is_running(("absent", peer)):
            context.timeouts.after(context.now, ("absent", peer), self._timeout_s, "")
