"""Run events about the evaluations that a driver starts on a schedule."""

from __future__ import annotations

from actors.run_events.base import RunEvent, Severity, event
from orchestrator.environment.output.evaluations import Figure

SHOWN_FIGURES = 6


@event("evaluation", Severity.INFO)
class Evaluated(RunEvent):
    """The tasks have their scores. The run has trained on meanwhile, so several commits may have answered."""

    first_commit: int
    commit: int
    figures: tuple[Figure, ...]

    @property
    def sentence(self) -> str:
        """The commits, and the first figures."""
        same = self.first_commit == self.commit
        commits = f"step {self.commit}" if same else f"steps {self.first_commit} to {self.commit}"
        shown = ", ".join(
            f"{figure.task} {figure.metric} {figure.value:.4g}" for figure in self.figures[:SHOWN_FIGURES]
        )
        more = ", and more" if len(self.figures) > SHOWN_FIGURES else ""
        return f"evaluation after {commits}: {shown}{more}"


@event("evaluation", Severity.WARNING)
class EvaluationFailed(RunEvent):
    """An evaluation has ended without scores. The next one is tried as usual."""

    commit: int
    reason: str
    template = "the evaluation that began after step {commit} has no result: {reason}"


@event("evaluation", Severity.WARNING)
class EvaluationSkipped(RunEvent):
    """An evaluation is due while an earlier one still runs."""

    running: int
    template = (
        "evaluations are skipped while the one that began after step {running} still runs. Raise "
        "telemetry.eval_every, or set telemetry.eval_limit"
    )


@event("evaluation", Severity.WARNING)
class CheckpointsNotEvaluated(RunEvent):
    """Checkpoints that were due for an evaluation were not written, or not kept for long enough."""

    first: int
    last: int
    template = (
        "the evaluations from step {first} to step {last} are skipped, since the run has outpaced them or their "
        "checkpoints. Raise telemetry.eval_every, or set telemetry.eval_limit"
    )
