"""Lets others find a participant. Every run imports this file, and any other only if a setting asks for it."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # the registry of messages imports this file, and needs none of these
    from actors.interface.spec import ParticipantSpec
    from actors.messaging.gossip_driver import GossipDriver
    from actors.run_events.base import RunEvent


def announcements(
    spec: ParticipantSpec, lan_address: tuple[str, int], gossip: GossipDriver, report: Callable[[RunEvent], None]
) -> list[Coroutine[Any, Any, None]]:
    """Return the tasks for `mesh.lan_discovery` and `mesh.rendezvous`. They run until they are cancelled."""
    tasks: list[Coroutine[Any, Any, None]] = []
    if spec.mesh.lan_discovery:
        from actors.discovery.lan import keep_announced

        tasks.append(keep_announced(spec.run_id, *lan_address, gossip, report))
    if spec.mesh.rendezvous:
        from actors.discovery.rendezvous import Rendezvous, keep_rendezvous

        tasks.append(keep_rendezvous(Rendezvous(spec.mesh.rendezvous, spec.run_id), gossip, spec.name, report))
    return tasks
