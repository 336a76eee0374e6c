"""Run events of a live source."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event
from actors.run_events.errors import Traced


@event("round")
class RoundGiven(RunEvent):
    """A live source has given the rows of the next steps."""

    commit: int
    steps: int
    rows: int
    seconds: float
    weights_s: float
    """The part of `seconds` in which the driver has fetched the weights."""
    template = "after step {commit}, the source has given {rows:,} rows for {steps:,} steps in {seconds:.2f} s"


@event("error", Severity.ERROR)
class SourceFailed(Traced, RunEvent):
    """A live source has raised an exception, given a wrong row, or taken too long."""

    exception: str
    """The sentence with which the run fails."""
    template = "{exception}"
