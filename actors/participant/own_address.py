"""Updates the address in a participant's gossip record when its internet provider changes that address."""

from __future__ import annotations

from collections.abc import Callable

from actors.messaging.gossip_driver import GossipDriver
from actors.run_events.base import RunEvent
from actors.run_events.participant import AddressChanged
from actors.transport.connections.address import join_address, split_address
from actors.transport.gossip.access_link import OutsideHost


def follow_address(address: str, gossip: GossipDriver, report: Callable[[RunEvent], None]) -> OutsideHost | None:
    """Return what publishes each new host with the port of `address`; None for a participant without an address."""
    if not address:
        return None
    first, port = split_address(address)

    def publish(host: str) -> None:
        gossip.update(addresses=(f"tcp:{join_address(host, port)}",))
        report(AddressChanged(gossip.core.record.name, join_address(host, port)))

    return OutsideHost(
        first, lambda: [peer for peer in gossip.core.live if gossip.core.records[peer].addresses], publish
    )
