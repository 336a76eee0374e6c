"""Run events about the traces of torch.profiler."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event


@event("profiler", Severity.INFO)
class TracesStored(RunEvent):
    """The traces of a step are in the report's folder."""

    step: int
    """Counted from 1, as in the setting."""
    count: int
    folder: str
    template = "the profiler's traces of step {step} are in {folder}, one for each rank ({count})"


@event("profiler", Severity.WARNING)
class TracesMissing(RunEvent):
    """Some ranks that have worked on a step have not delivered its trace."""

    step: int
    participants: tuple[str, ...]
    reason: str
    template = "the profiler's traces of step {step} are missing from {participants}: {reason}"


@event("profiler", Severity.WARNING)
class StepsNotProfiled(RunEvent):
    """Some of the chosen steps are outside the run."""

    steps: tuple[int, ...]
    first: int
    last: int
    template = "telemetry.profile_steps has {steps}, but this run trains only steps {first} to {last}"
