"""What a transport reports to the membership protocol, over TCP or in memory."""

from typing import Protocol


class GossipEvents(Protocol):
    """Events of gossip links. Called in the event loop; each must return quickly."""

    def on_gossip(self, peer_id: str, data: bytes) -> None:
        """A message arrived from an authenticated participant of this run."""

    def on_gossip_broken(self, peer_id: str) -> None:
        """The last connection to a peer broke unexpectedly."""

    def on_gossip_unreachable(self, peer_id: str, address: str, refused: bool) -> None:
        """No connection formed.

        peer_id: empty if only an address was known.
        refused: whether the machine answered that no process listens there.
        """
