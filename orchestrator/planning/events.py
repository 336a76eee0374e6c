"""Run events with the planner's advice."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("averaging", Severity.INFO)
class SlowAveraging(RunEvent):
    """Averaging takes more than a fifth of the run's time, or is expected to."""

    share: float
    measured: bool
    interval: int
    """The advised interval. The bits are advice, too."""
    bits: int
    up_mbps: float = 0.0
    """The uplinks that a prediction has assumed; 0 if it knows them."""
    keeps_bits: bool = False
    """Whether the run has the advised bits already."""
    is_steerable: bool = False
    """Whether `tessera set` can follow the advice while the run trains."""

    @property
    def sentence(self) -> str:
        """Name the share and the settings that have to change."""
        settings = f"averaging.interval={self.interval}" + ("" if self.keeps_bits else f" averaging.bits={self.bits}")
        advice = f"Run `tessera set {settings}`" if self.is_steerable else f"Start or resume the run with {settings}"
        links = f" with uplinks of {self.up_mbps:g} Mbit/s" if self.up_mbps else ""
        return (
            f"averaging {'takes' if self.measured else 'will take about'} {100 * self.share:.0f} % of the time{links}. "
            f"{advice}; `tessera plan` says what that costs in loss"
        )
