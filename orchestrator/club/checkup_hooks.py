"""What `tessera doctor` checks with the ticket of a club."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from orchestrator.club.network.relay_check import relay_finding
from orchestrator.config.run_config import RunConfig
from orchestrator.run.doctor.finding import Finding, Level
from orchestrator.run.doctor.greeting import Greeter


def without_participants(config: RunConfig, addresses: Sequence[str], greeter: Greeter) -> Iterator[Finding]:
    """A ticket's first address may be a relay, which answers also while no member does."""
    if config.mesh.hosted:
        relay = relay_finding(addresses[0], greeter.identity)
        if relay.level is not Level.PROBLEM:
            yield relay
