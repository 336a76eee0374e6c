"""Run events of a machine that is short of processors."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from actors.run_events.base import RunEvent, Severity


@dataclass(frozen=True)
class ProcessorsShort(RunEvent):
    """A participant's processes wait for a processor longer than they run. Each process reports it once."""

    kind: ClassVar[str] = "processors"
    severity: ClassVar[Severity] = Severity.WARNING
    participant: str
    machine: str
    """Equal for the participants of one machine, so that a user reads it once for each."""

    @property
    def sentence(self) -> str:
        """Say what helps."""
        return (
            f"the machine of {self.participant} is short of processors, which slows the run down: end other programs "
            "there, or start fewer participants"
        )


@dataclass(frozen=True)
class ProcessorWait(RunEvent):
    """The sums of a shortage so far. They are reported ever more rarely, and each replaces the one before."""

    kind: ClassVar[str] = "processors"
    participant: str
    short_s: float
    """Time in which its machine was short of processors."""
    waited_s: float
    """Of that, the time in which it was ready to run and had no processor."""

    @property
    def sentence(self) -> str:
        """Give both times."""
        return f"{self.participant} has waited for a processor for {self.waited_s:.1f} of {self.short_s:.1f} s"
