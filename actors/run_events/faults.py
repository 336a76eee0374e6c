"""Run events of injected faults."""

from __future__ import annotations

from actors.run_events.base import RunEvent, event


@event("fault")
class FaultInjected(RunEvent):
    """A scheduled fault happens now."""

    fault: str
    """The fault, as it is written in the schedule."""
    participant: str
    """The participant's name; empty for the driver."""
    step: int | None = None
    """The step of the fault; None for a fault at a second."""
    phase: str = ""

    @property
    def sentence(self) -> str:
        moment = "" if self.step is None else f" in step {self.step}" + (f", {self.phase}" if self.phase else "")
        return f"{self.fault}: happens to {self.participant or 'the driver'}{moment}"
