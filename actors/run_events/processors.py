"""Run events of a machine that is short of processors."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("processors", Severity.WARNING)
class ProcessorsShort(RunEvent):
    """A participant's processes wait for a processor longer than they run. Each process reports it once."""

    participant: str
    machine: str
    """Equal for the participants of one machine, so that a user reads it once for each."""
    template = (
        "the machine of {participant} is short of processors, which slows the run down: end other programs there, or "
        "start fewer participants"
    )


@event("processors")
class ProcessorWait(RunEvent):
    """The sums of a shortage so far. They are reported ever more rarely, and each replaces the one before."""

    participant: str
    short_s: float
    """Time in which its machine was short of processors."""
    waited_s: float
    """Of that, the time in which it was ready to run and had no processor."""
    template = "{participant} has waited for a processor for {waited_s:.1f} of {short_s:.1f} s"
