"""The run event of a fault that the setting `faults` injects on purpose, such as a kill at some step."""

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
    """The step of the fault; None for one that is scheduled by time."""
    phase: str = ""

    @property
    def sentence(self) -> str:
        moment = ""
        if self.step is not None:
            moment = f" in step {self.step}" + (f", {self.phase}" if self.phase else "")
        return f"{self.fault}: happens to {self.participant or 'the driver'}{moment}"
