"""Times in which no step can be committed, and steps that the run has to repeat."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from actors.run_events.base import RunEvent, Severity
from actors.run_events.leadership import StepPaused, StepResumed
from actors.run_events.planning import RollbackProposed, RolledBack
from orchestrator.telemetry.incidents.incident import Incident, Notice, about
from orchestrator.telemetry.incidents.run_history import RunHistory

MIN_PAUSE_S = 5.0
"""Shorter pauses are part of what caused them."""


@dataclass
class LongPause(Incident):
    """The run cannot continue."""

    reason: str = ""
    patience_s: ClassVar[float] = MIN_PAUSE_S

    @property
    def sentence(self) -> str:
        """Why, and for how long."""
        if self.ended is None:
            return f"training is paused: {self.reason}"
        end = ", and the run ended before it continued" if self.cut_short else ""
        return f"training was paused for {about(self.ended - self.began)}{end}: {self.reason}"


class Pauses:
    """Follows pauses and rollbacks."""

    def __init__(self, history: RunHistory) -> None:
        self._history = history
        self._pause: LongPause | None = None
        self._shown = False
        self._lost_stages: tuple[int, ...] = ()
        self._rollbacks: set[tuple[int, int]] = set()

    def take(self, at: float, reporter: str, event: RunEvent) -> None:
        """Take an event."""
        match event:
            case StepPaused(reason=reason) if self._history.steps.began:  # before, stages are being built
                if self._pause is None:
                    self._pause, self._shown = LongPause(at, Severity.WARNING), False
                self._pause.reason = reason
            case StepResumed():
                self._end(at)
            case RollbackProposed(stages=stages):
                self._lost_stages = stages
            case RolledBack(step=step, commit=commit) if (step, commit) not in self._rollbacks:
                self._end(at)
                self._rollbacks.add((step, commit))
                self._history.rolled_back_at = at
                self._history.add(Notice(at, Severity.WARNING, ended=at, text=self._rollback(step, commit)))
                self._lost_stages = ()
            case _:
                pass

    def _rollback(self, step: int, commit: int) -> str:
        stages = ", ".join(map(str, self._lost_stages))
        why = f"All replicas of stage {stages} were lost, so the run" if stages else "The run"
        steps = f"step {step} is" if step == commit + 1 else f"steps {commit + 1} to {step} are"
        repeated = f"; {steps} trained again" if step > commit else ""
        return f"{why} went back to the state before step {commit + 1}{repeated}"

    def advance(self, now: float, committed: bool) -> None:
        """Show a pause that lasts, and end it with the next commit."""
        if committed:
            self._end(now)
        elif self._pause is not None and not self._shown and now - self._pause.began >= MIN_PAUSE_S:
            self._shown = True
            self._history.add(self._pause)

    def _end(self, at: float) -> None:
        if self._pause is not None:
            self._pause.ended, self._pause.is_settled = at, True
            if not self._shown and at - self._pause.began >= MIN_PAUSE_S:
                self._history.add(self._pause)
            self._pause = None
