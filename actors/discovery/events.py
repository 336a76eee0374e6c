"""Run events of the search for other participants."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("rendezvous", Severity.WARNING)
class RendezvousUnusable(RunEvent):
    """A participant cannot read or write the file with the run's addresses."""

    participant: str
    reason: str

    @property
    def sentence(self) -> str:
        return f"{self.participant} cannot use the file of addresses (mesh.rendezvous): {self.reason.rstrip('.')}"
